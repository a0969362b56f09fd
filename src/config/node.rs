//! [`Config`]: a node's validated settings, with their defaults.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::error::ConfigError;
use super::nats::NatsConfig;
use super::parse::{self, Parsed};
use super::settings::Settings;
use crate::types::{Consistency, Factor, KeyHash, NodeName, OnLoss, PartitionCount, RingName};

/// Format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// All settings of a node.
#[derive(Clone, PartialEq, Eq)]
pub struct Config {
    /// This node's name.
    pub node: NodeName,
    /// NATS servers, credentials and TLS settings.
    pub nats: NatsConfig,
    /// HTTP listen address. Port 0 picks a free port.
    pub http: SocketAddr,
    /// Number of partitions in the ring.
    pub partitions: PartitionCount,
    /// Hash function that maps keys to partitions.
    pub key_hash: KeyHash,
    /// Name of the ring.
    pub platform: RingName,
    /// Failure zone, if any.
    pub zone: Option<String>,
    /// Share of the partitions, relative to other nodes.
    pub weight: u32,
    /// Lease duration: how long other nodes wait before taking over from this one.
    pub lease: Duration,
    /// Memory limit of the cache.
    pub memory_bytes: u64,
    /// Replicas per partition. A ring-wide setting, used when this node creates the ring.
    pub replicas: Option<Factor>,
    /// Default consistency level. Used when this node creates the ring.
    pub consistency: Option<Consistency>,
    /// Policy for a partition that loses all replicas. Used when this node creates the ring.
    pub on_loss: Option<OnLoss>,
    /// Maximum number of concurrent full syncs that this node sends.
    pub copy_parallel: usize,
    /// Combined rate limit of those full syncs.
    pub copy_bytes_per_second: u64,
    /// How long an offline node's replica assignments, and the writes that it misses, are retained for its return. Zero
    /// disables this.
    pub return_delay: Duration,
    /// How long this node's replicas stay assigned to it after it is evicted.
    pub evicted_delay: Duration,
    /// `--data-dir`: where this node saves its replicas for the next start; `None` disables persistence.
    pub keep: Option<PathBuf>,
    /// JetStream replicas of the ring's bucket. Defaults to 3 on a cluster, otherwise 1.
    pub kv_replicas: Option<usize>,
    /// How long to wait for NATS at startup.
    pub wait: Duration,
    /// Format of log lines.
    pub log_format: LogFormat,
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("node", &self.node)
            .field("platform", &self.platform)
            .field("nats", &self.nats)
            .field("http", &self.http)
            .field("partitions", &self.partitions.get())
            .finish_non_exhaustive()
    }
}

impl Config {
    /// Validates the settings and applies defaults.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] for the first invalid setting.
    pub fn new(settings: Settings) -> Result<Self, ConfigError> {
        let nats = NatsConfig::new(settings.clone())?;
        Ok(Self {
            nats,
            node: parse::or_default("node", settings.node, "node-1", parse::name)?,
            http: parse::or_default("http", settings.http, ":8080", parse::http_address)?,
            partitions: settings
                .partitions
                .map_or(Ok(PartitionCount::DEFAULT), |text| parse::checked("partitions", &text, parse::partitions))?,
            key_hash: settings
                .key_hash
                .map_or(Ok(KeyHash::default()), |text| parse::checked("key-hash", &text, parse::key_hash))?,
            platform: parse::or_default("platform", settings.platform, "cache-platform", parse::name)?,
            zone: parse::optional("zone", settings.zone, parse::zone)?,
            weight: parse::or_default("weight", settings.weight, "1", parse::weight)?,
            lease: parse::or_default("lease", settings.lease, "3s", parse::lease)?,
            memory_bytes: parse::or_default("memory", settings.memory, "1GiB", parse::memory)?,
            replicas: parse::optional("replicas", settings.replicas, parse::replicas)?,
            consistency: parse::optional("consistency", settings.consistency, parse::consistency)?,
            on_loss: parse::optional("on-loss", settings.on_loss, parse::on_loss)?,
            copy_parallel: parse::or_default("copy-parallel", settings.copy_parallel, "4", parse::copy_parallel)?,
            copy_bytes_per_second: parse::or_default("copy-rate", settings.copy_rate, "100MB", parse::copy_rate)?,
            return_delay: parse::or_default("return-delay", settings.return_delay, "30s", parse::return_delay)?,
            evicted_delay: parse::or_default("evicted-delay", settings.evicted_delay, "0s", parse::return_delay)?,
            keep: parse::optional("keep", settings.keep, parse::directory)?,
            kv_replicas: parse::optional("kv-replicas", settings.kv_replicas, parse::kv_replicas)?,
            wait: parse::or_default("wait", settings.wait, "30s", parse::wait)?,
            log_format: parse::or_default("log-format", settings.log_format, "text", parse_log_format)?,
        })
    }
}

fn parse_log_format(text: &str) -> Parsed<LogFormat> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err("expected text or json".to_owned()),
    }
}
