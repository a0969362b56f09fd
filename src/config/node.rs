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
            node: parse::setting("node", settings.node, parse::name)?,
            http: parse::setting("http", settings.http, parse::http_address)?,
            partitions: parse::setting("partitions", settings.partitions, parse::partitions)?,
            key_hash: parse::setting("key-hash", settings.key_hash, parse::key_hash)?,
            platform: parse::setting("platform", settings.platform, parse::name)?,
            zone: parse::optional("zone", settings.zone, parse::zone)?,
            weight: parse::setting("weight", settings.weight, parse::weight)?,
            lease: parse::setting("lease", settings.lease, parse::lease)?,
            memory_bytes: parse::setting("memory", settings.memory, parse::memory)?,
            replicas: parse::optional("replicas", settings.replicas, parse::replicas)?,
            consistency: parse::optional("consistency", settings.consistency, parse::consistency)?,
            on_loss: parse::optional("on-loss", settings.on_loss, parse::on_loss)?,
            copy_parallel: parse::setting("copy-parallel", settings.copy_parallel, parse::copy_parallel)?,
            copy_bytes_per_second: parse::setting("copy-rate", settings.copy_rate, parse::copy_rate)?,
            return_delay: parse::setting("return-delay", settings.return_delay, parse::return_delay)?,
            evicted_delay: parse::setting("evicted-delay", settings.evicted_delay, parse::return_delay)?,
            keep: parse::optional("keep", settings.keep, parse::directory)?,
            kv_replicas: parse::optional("kv-replicas", settings.kv_replicas, parse::kv_replicas)?,
            wait: parse::setting("wait", settings.wait, parse::wait)?,
            log_format: parse::setting("log-format", settings.log_format, parse_log_format)?,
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
