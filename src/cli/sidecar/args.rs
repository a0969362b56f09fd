//! A sidecar's flags: its own, and those of a node that do not concern the cache.

use std::ffi::OsString;

use clap::{Arg, Args};

use crate::cli::common::help_headings::STATE;
use crate::cli::common::setting_flags::setting_flags;
use crate::cli::serve::ServeArgs;
use crate::config::{SettingScope, find_setting};

pub(in crate::cli) const EXAMPLES: &str = "\
The worker is an HTTP server in any language. The sidecar calls it when partitions move, for each
request to a key that it owns and, with --consume, for each message of a stream. With --state, the
ring keeps each key's state, and the worker only computes the next one.

Examples:
  nats-ring sidecar --state --worker http://127.0.0.1:9000 --platform carts --node w1 -- python3 app.py
  nats-ring sidecar --worker http://127.0.0.1:9000 --platform orders --node w1
  nats-ring sidecar --worker http://127.0.0.1:9000 --platform orders --node w1 -- python3 worker.py
  nats-ring sidecar --worker http://127.0.0.1:9000 --platform billing --node w1 --consume ORDERS";

#[derive(Args)]
#[command(args(setting_flags(|setting| setting.scope == SettingScope::Sidecar)), mut_args(adapt_node_flag))]
pub(in crate::cli) struct SidecarArgs {
    /// Start the worker with this command, and restart it when it fails. It receives PORT, SIDECAR_URL and
    /// SIDECAR_TOKEN
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
    #[command(flatten)]
    pub(super) node: ServeArgs,
}

fn adapt_node_flag(flag: Arg) -> Arg {
    match flag.get_long().unwrap_or_default() {
        "platform" => flag.help("Ring name and NATS subject prefix; required"),
        "wait" => flag.help("How long to wait for NATS, and for the worker to start [default: 30s]"),
        "key-hash" => {
            flag.help("Key hash, fixed at ring creation: xxh3 or nats [default: xxh3, or nats for a prepared stream]")
        }
        "memory" => flag.help("Memory limit for state and its replicas [default: 1GiB, or less to fit a container]").help_heading(STATE),
        "data-dir" => flag.help("Keep a write-ahead log and snapshots here (unencrypted), so that state survives a restart of all nodes [default: nats-ring-data]").help_heading(STATE),
        "snapshot-interval" => flag.help("Longest time from a change to a snapshot, 10s to 1h [default: a day]").help_heading(STATE),
        "on-loss" => flag.help("Policy of a new ring when a partition loses all replicas: accept (restart it empty) or wait [default: wait, or accept with --temporary]").help_heading(STATE),
        "consistency" => flag.help("Level of a new ring: eventual, quorum or strong [default: quorum once the ring has enough nodes]").help_heading(STATE),
        name => match find_setting(name).map(|setting| setting.scope) {
            Some(SettingScope::CacheNode) => flag.hide(true),
            Some(SettingScope::ReplicatingNode) => flag.help_heading(STATE),
            _ => flag,
        },
    }
}
