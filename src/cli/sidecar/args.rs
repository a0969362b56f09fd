//! A sidecar's flags: its own, and those of a node that do not concern the cache.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Arg, Args};

use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::help_headings::STREAM;
use crate::cli::serve::{NodeSettings, ServeArgs};
use crate::sidecar::WorkerUrl;

pub(in crate::cli) const EXAMPLES: &str = "\
The worker is an HTTP server in any language. The sidecar calls it when partitions move, for each
request to a key that it owns and, with --consume, for each message of a stream.

Examples:
  nats-ring sidecar --worker http://127.0.0.1:9000 --platform orders --node w1
  nats-ring sidecar --worker http://127.0.0.1:9000 --platform orders --node w1 -- python3 worker.py
  nats-ring sidecar --worker http://127.0.0.1:9000 --platform billing --node w1 --consume ORDERS";

/// The settings that a sidecar hides and rejects. `keep` is `data-dir`.
const CACHE_SETTINGS: &str = "memory near-cache max-staleness replicas consistency on-loss copy-parallel copy-rate \
                              return-delay evicted-delay data-dir keep snapshot-interval";

#[derive(Args)]
#[command(mut_args(adapt_node_flag))]
pub(in crate::cli) struct SidecarArgs {
    #[command(flatten)]
    pub(super) worker: WorkerArgs,
    #[command(flatten)]
    pub(super) node: ServeArgs,
}

fn adapt_node_flag(flag: Arg) -> Arg {
    match flag.get_long().unwrap_or_default() {
        "platform" => flag.help("Ring name and NATS subject prefix; required"),
        "wait" => flag.help("How long to wait for NATS, and for the worker to start [default: 30s]"),
        "key-hash" => {
            flag.help("Key hash, fixed at ring creation: xxh3 or nats [default: xxh3, or nats with --consume]")
        }
        name if CACHE_SETTINGS.split(' ').any(|setting| setting == name) => flag.hide(true),
        _ => flag,
    }
}

#[derive(Args)]
pub(super) struct WorkerArgs {
    /// The worker's address
    #[arg(long, env = "NATS_RING_WORKER", value_name = "URL")]
    pub(super) worker: WorkerUrl,
    /// Give up the partitions when the worker has failed its health checks for this long, 1s to 1h
    #[arg(long, env = "NATS_RING_WORKER_TIMEOUT", value_name = "DURATION", default_value = "3s", value_parser = timeout)]
    pub(super) worker_timeout: Duration,
    /// Time limit for one hook of the worker, such as own or snapshot, 1s to 1h
    #[arg(long, env = "NATS_RING_HOOK_TIMEOUT", value_name = "DURATION", default_value = "30s", value_parser = timeout)]
    pub(super) hook_timeout: Duration,
    /// Pass the messages of this JetStream stream to the workers, in order per key
    #[arg(long, env = "NATS_RING_CONSUME", value_name = "STREAM")]
    pub(super) consume: Option<String>,
    #[command(flatten)]
    pub(super) stream: ConsumeArgs,
    /// Start the worker with this command, and restart it when it fails. It receives PORT and SIDECAR_URL
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
}

#[derive(Args)]
#[group(requires = "consume", multiple = true)]
pub(super) struct ConsumeArgs {
    /// Maximum number of messages that the worker handles at once
    #[arg(long, env = "NATS_RING_CONCURRENCY", value_name = "COUNT", default_value = "64", help_heading = STREAM)]
    pub(super) concurrency: usize,
    /// Failed attempts after which a message is dead-lettered or blocks its key
    #[arg(long, env = "NATS_RING_MAX_ATTEMPTS", value_name = "COUNT", default_value = "5", help_heading = STREAM)]
    pub(super) max_attempts: u32,
    /// Delay before the first retry of a message; it doubles, up to 10s
    #[arg(long, env = "NATS_RING_RETRY_DELAY", value_name = "DURATION", default_value = "100ms", help_heading = STREAM)]
    #[arg(value_parser = humantime::parse_duration)]
    pub(super) retry_delay: Duration,
    /// Time limit for one attempt to handle a message
    #[arg(long, env = "NATS_RING_MESSAGE_TIMEOUT", value_name = "DURATION", default_value = "30s", help_heading = STREAM)]
    #[arg(value_parser = humantime::parse_duration)]
    pub(super) message_timeout: Duration,
    /// Move a message that keeps failing to this subject of another stream [default: it blocks its key]
    #[arg(long, env = "NATS_RING_DEAD_LETTER", value_name = "SUBJECT", help_heading = STREAM)]
    pub(super) dead_letter: Option<String>,
    /// Raise an alert when a partition is more than this many messages behind
    #[arg(long, env = "NATS_RING_LAG_ALERT", value_name = "COUNT", default_value = "10000", help_heading = STREAM)]
    pub(super) lag_alert: u64,
}

fn timeout(text: &str) -> Result<Duration, &'static str> {
    let range = Duration::from_secs(1)..=Duration::from_secs(3600);
    humantime::parse_duration(text)
        .ok()
        .filter(|timeout| range.contains(timeout))
        .ok_or("expected a duration from 1s to 1h")
}

impl WorkerArgs {
    /// Rejects the node settings that do not suit this sidecar.
    pub(super) fn check(&self, settings: &NodeSettings) -> Result<(), CliError> {
        let message = if let Some(name) = CACHE_SETTINGS.split(' ').find(|name| settings.get(name).is_some()) {
            format!("--{} applies only to cache nodes: remove it", name.replace("keep", "data-dir"))
        } else if !settings.extended.stores.is_empty() {
            "[store] applies only to cache nodes: remove it from the settings file".to_owned()
        } else if settings.get("platform").is_none() {
            "a sidecar needs the name of its ring: add --platform NAME".to_owned()
        } else if self.consume.is_some() && settings.get("key-hash").is_some_and(|hash| hash.trim() != "nats") {
            "--consume needs the hash of the stream's subject transform: use --key-hash nats".to_owned()
        } else {
            return Ok(());
        };
        Err(CliError::new(Code::Usage, message))
    }
}
