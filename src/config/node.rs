//! [`Config`]: a node's validated settings, with their defaults.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::error::ConfigError;
use super::http_login::HttpLogin;
use super::layers::ResolvedSettings;
use super::nats::NatsConfig;
use super::parse::{self, Parsed};
use super::store::StoreConfig;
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
    /// Where this node saves its replicas for the next start; `None` disables persistence.
    pub data_dir: Option<PathBuf>,
    /// JetStream replicas of the ring's bucket. Defaults to 3 on a cluster, otherwise 1.
    pub kv_replicas: Option<usize>,
    /// How long to wait for NATS at startup.
    pub wait: Duration,
    /// Format of log lines.
    pub log_format: LogFormat,
    /// Snapshot interval, which also enables the write-ahead log. If `None`, replicas are saved only on drain.
    pub(crate) snapshot_interval: Option<Duration>,
    /// Whether a parent process supervises the node and reports its crash.
    pub(crate) supervise: bool,
    /// File that records the node's current incarnation.
    pub(crate) life_file: Option<PathBuf>,
    /// On shutdown, how long to fail `/ready` but keep serving, so that load balancers can remove the node.
    pub(crate) drain_delay: Duration,
    /// Credentials required from HTTP clients.
    pub(crate) http_login: HttpLogin,
    /// The file of named tokens that HTTP clients may present instead.
    pub(crate) http_tokens: Option<PathBuf>,
    /// Whether other machines and web pages may reach the node without a login, and a sidecar's worker.
    pub(crate) is_unprotected: bool,
    /// Certificate and key files, if HTTP uses TLS.
    pub(crate) http_tls: Option<(PathBuf, PathBuf)>,
    /// The items of `cors-origin`. The HTTP layer validates them.
    pub(crate) cors_origins: Vec<String>,
    /// The items of `allowed-host`. The HTTP layer validates them.
    pub(crate) allowed_hosts: Vec<String>,
    /// Whether the node serves the web UI.
    pub(crate) ui: bool,
    /// Size in bytes and maximum staleness of the near cache for HTTP reads. `None` disables it.
    pub(crate) near_cache: Option<(u64, Duration)>,
    /// Backing databases.
    pub(crate) stores: Vec<StoreConfig>,
    /// Retention of the event journal. `None` disables the journal.
    pub(crate) journal: Option<Duration>,
    /// CPU or memory use above which the node receives no new partitions. `None` disables the check.
    pub(crate) degraded_above_percent: Option<u8>,
    /// The URL that spans are posted to.
    pub(crate) otlp: Option<String>,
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
    pub fn new(settings: &ResolvedSettings) -> Result<Self, ConfigError> {
        let config = Self {
            nats: NatsConfig::new(settings.nats()?)?,
            node: settings.value("node", parse::name)?,
            http: settings.value("http", parse::http_address)?,
            partitions: settings.value("partitions", parse::partitions)?,
            key_hash: settings.value("key-hash", parse::key_hash)?,
            platform: settings.value("platform", parse::name)?,
            zone: settings.optional("zone", parse::zone)?,
            weight: settings.value("weight", parse::weight)?,
            lease: settings.value("lease", parse::lease)?,
            memory_bytes: settings.value("memory", parse::memory)?,
            replicas: settings.optional("replicas", parse::replicas)?,
            consistency: settings.optional("consistency", parse::consistency)?,
            on_loss: settings.optional("on-loss", parse::on_loss)?,
            copy_parallel: settings.value("copy-parallel", parse::copy_parallel)?,
            copy_bytes_per_second: settings.value("copy-rate", parse::copy_rate)?,
            return_delay: settings.value("return-delay", parse::return_delay)?,
            evicted_delay: settings.value("evicted-delay", parse::return_delay)?,
            data_dir: settings.optional("data-dir", parse::directory)?,
            kv_replicas: settings.optional("kv-replicas", parse::kv_replicas)?,
            wait: settings.value("wait", parse::wait)?,
            log_format: settings.value("log-format", parse_log_format)?,
            snapshot_interval: settings.optional("snapshot-interval", parse::snapshot_interval)?,
            http_login: HttpLogin::new(settings)?,
            http_tokens: settings.text("http-tokens")?.map(|file| parse::key_file("http-tokens", &file)).transpose()?,
            is_unprotected: settings.value("unprotected", parse::boolean)?,
            http_tls: http_tls(settings)?,
            near_cache: near_cache(settings)?,
            stores: settings.store_configs()?,
            journal: settings.optional("journal", parse::journal)?,
            degraded_above_percent: settings.value("degraded-above", parse::degraded_above)?,
            otlp: settings.optional("otlp", parse::otlp)?,
            supervise: settings.value("supervise", parse::boolean)?,
            life_file: settings.optional("life-file", parse::file)?,
            drain_delay: settings.value("drain-delay", parse::drain_delay)?,
            ui: settings.value("ui", parse::boolean)?,
            cors_origins: list_items(settings.text("cors-origin")?.as_deref()),
            allowed_hosts: list_items(settings.text("allowed-host")?.as_deref()),
        };

        if config.snapshot_interval.is_some() && config.data_dir.is_none() {
            return Err(ConfigError::Requires { field: "snapshot-interval", needed: "--data-dir" });
        }

        Ok(config)
    }

    /// Whether HTTP clients need credentials.
    pub(crate) fn has_login(&self) -> bool {
        !matches!(self.http_login, HttpLogin::None) || self.http_tokens.is_some()
    }
}

fn http_tls(settings: &ResolvedSettings) -> Result<Option<(PathBuf, PathBuf)>, ConfigError> {
    match (settings.text("http-cert")?, settings.text("http-key")?) {
        (None, None) => Ok(None),
        (Some(certificate), Some(key)) => {
            Ok(Some((parse::key_file("http-cert", &certificate)?, parse::key_file("http-key", &key)?)))
        }
        _ => Err(ConfigError::invalid("http-cert", "…", "set both http-cert and http-key (PEM files)")),
    }
}

fn near_cache(settings: &ResolvedSettings) -> Result<Option<(u64, Duration)>, ConfigError> {
    if settings.text("near-cache")?.is_none() && settings.text("max-staleness")?.is_some() {
        return Err(ConfigError::Requires { field: "max-staleness", needed: "--near-cache, such as 64MiB" });
    }

    let max_staleness = settings.value("max-staleness", parse::max_staleness)?;
    let max_bytes = settings.optional("near-cache", parse::near_cache)?;

    Ok(max_bytes.filter(|bytes| *bytes > 0).map(|bytes| (bytes, max_staleness)))
}

fn list_items(list: Option<&str>) -> Vec<String> {
    list.into_iter().flat_map(|list| list.split(',')).map(|item| item.trim().to_owned()).collect()
}

fn parse_log_format(text: &str) -> Parsed<LogFormat> {
    match text {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err("expected text or json".to_owned()),
    }
}
