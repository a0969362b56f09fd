//! A node's flags and environment variables, and their merge with the settings file.

use std::path::PathBuf;

use clap::Args;

use super::memory_limit;
use super::renamed_args::RenamedArgs;
use crate::cli::common::exit::CliError;
use crate::cli::common::help_headings::{HTTP, MEMORY, NATS, OBSERVABILITY, RING};
use crate::cli::common::nats_args::NatsArgs;
use crate::config::{Config, ConfigError, ExtendedConfig, ExtendedSettings, Settings, quoted, secret_or_file};
use crate::http::{BrowserPolicy, BrowserPolicyError};

/// Values are strings, so that flags and the settings file share their validation and error messages.
#[derive(Args)]
pub(in crate::cli) struct ServeArgs {
    /// Settings file (.toml, .yaml or .json) with flag names as keys
    #[arg(long, env = "NATS_RING_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    nats: NatsArgs,
    /// How long to wait for NATS at startup [default: 30s]
    #[arg(long, env = "NATS_RING_WAIT", value_name = "DURATION", help_heading = NATS)]
    wait: Option<String>,
    /// Replicas of the ring's metadata bucket: 1, 3 or 5 [default: 3 on a JetStream cluster, otherwise 1]
    #[arg(long, env = "NATS_RING_KV_REPLICAS", value_name = "COUNT", help_heading = NATS)]
    #[arg(allow_negative_numbers = true)]
    kv_replicas: Option<String>,
    /// Listen address: :PORT for loopback, 0.0.0.0:PORT for all interfaces, :0 for any free port [default: :8080]
    #[arg(long, env = "NATS_RING_HTTP", value_name = "ADDRESS", help_heading = HTTP)]
    http: Option<String>,
    /// Require this bearer token, except for /health and /ready [default: no authentication]
    #[arg(long, env = "NATS_RING_HTTP_TOKEN", value_name = "TOKEN", help_heading = HTTP, hide_env_values = true)]
    http_token: Option<String>,
    /// File containing the bearer token
    #[arg(long, env = "NATS_RING_HTTP_TOKEN_FILE", value_name = "FILE", help_heading = HTTP)]
    http_token_file: Option<String>,
    /// Require basic authentication as this user; requires --http-password
    #[arg(long, env = "NATS_RING_HTTP_USER", value_name = "USER", help_heading = HTTP)]
    http_user: Option<String>,
    /// Password for --http-user. Prefer the variable: other users of the machine can see flags
    #[arg(long, env = "NATS_RING_HTTP_PASSWORD", value_name = "PASSWORD", help_heading = HTTP, hide_env_values = true)]
    http_password: Option<String>,
    /// File containing the password for --http-user
    #[arg(long, env = "NATS_RING_HTTP_PASSWORD_FILE", value_name = "FILE", help_heading = HTTP)]
    http_password_file: Option<String>,
    /// Serve HTTPS with this certificate (PEM); requires --http-key [default: plain HTTP]
    #[arg(long, env = "NATS_RING_HTTP_CERT", value_name = "FILE", help_heading = HTTP)]
    http_cert: Option<String>,
    /// Private key (PEM) for --http-cert
    #[arg(long, env = "NATS_RING_HTTP_KEY", value_name = "FILE", help_heading = HTTP)]
    http_key: Option<String>,
    /// Let web pages of these origins use the API, such as `https://shop.example`; comma-separated, or * for all
    /// [default: none]
    #[arg(long, env = "NATS_RING_CORS_ORIGIN", value_name = "ORIGINS", help_heading = HTTP)]
    cors_origin: Vec<String>,
    /// Accept only these names, and any IP address, in the Host header, against DNS rebinding; comma-separated
    /// [default: any name]
    #[arg(long, env = "NATS_RING_ALLOWED_HOST", value_name = "NAMES", help_heading = HTTP)]
    allowed_host: Vec<String>,
    /// For `dev`: the value of --allowed-host if no flag, variable or settings file gives one
    #[arg(long, hide = true, value_name = "NAMES")]
    default_allowed_host: Option<String>,
    /// Serve the web UI at /ui [default: true]
    #[arg(long, env = "NATS_RING_UI", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", help_heading = HTTP)]
    ui: Option<String>,
    /// On shutdown, fail /ready but keep serving for this long, so load balancers can remove the node [default: 0s]
    #[arg(long, env = "NATS_RING_DRAIN_DELAY", value_name = "DURATION", help_heading = HTTP)]
    drain_delay: Option<String>,
    /// Node name, unique within the ring [default: node-1]
    #[arg(long, env = "NATS_RING_NODE", value_name = "NAME", help_heading = RING)]
    node: Option<String>,
    /// Ring name and NATS subject prefix [default: cache-platform]
    #[arg(long, env = "NATS_RING_PLATFORM", value_name = "NAME", help_heading = RING)]
    platform: Option<String>,
    /// Number of partitions, fixed at ring creation [default: 64]
    #[arg(long, env = "NATS_RING_PARTITIONS", value_name = "COUNT", help_heading = RING, allow_negative_numbers = true)]
    partitions: Option<String>,
    /// Key hash, fixed at ring creation: xxh3, or nats to match NATS subject mappings [default: xxh3]
    #[arg(long, env = "NATS_RING_KEY_HASH", value_name = "HASH", help_heading = RING)]
    key_hash: Option<String>,
    /// Replicas per partition in a new ring, including the owner's: 1 to 7. Change later with `nats-ring replicas`
    /// [default: 3]
    #[arg(long, env = "NATS_RING_REPLICAS", value_name = "COUNT", help_heading = RING, allow_negative_numbers = true)]
    replicas: Option<String>,
    /// Default consistency of a new ring: eventual, quorum or strong. Change later with `nats-ring consistency`
    /// [default: eventual]
    #[arg(long, env = "NATS_RING_CONSISTENCY", value_name = "LEVEL", help_heading = RING)]
    consistency: Option<String>,
    /// Policy of a new ring when a partition loses all replicas: accept (restart it empty) or wait. Change later with
    /// `nats-ring on-loss` [default: accept]
    #[arg(long, env = "NATS_RING_ON_LOSS", value_name = "POLICY", help_heading = RING)]
    on_loss: Option<String>,
    /// Failure zone; replicas are spread across zones [default: none]
    #[arg(long, env = "NATS_RING_ZONE", value_name = "ZONE", help_heading = RING)]
    zone: Option<String>,
    /// This node's share of the partitions, relative to other nodes [default: 1]
    #[arg(long, env = "NATS_RING_WEIGHT", value_name = "NUMBER", help_heading = RING, allow_negative_numbers = true)]
    weight: Option<String>,
    /// How long other nodes wait for a heartbeat before taking over, 1s to 60s [default: 3s]
    #[arg(long, env = "NATS_RING_LEASE", value_name = "DURATION", help_heading = RING)]
    lease: Option<String>,
    /// Maximum concurrent full syncs sent by this node, 1 to 64 [default: 4]
    #[arg(long, env = "NATS_RING_COPY_PARALLEL", value_name = "COUNT", help_heading = RING)]
    #[arg(allow_negative_numbers = true)]
    copy_parallel: Option<String>,
    /// Total bandwidth limit for those full syncs, in bytes per second [default: 100MB]
    #[arg(long, env = "NATS_RING_COPY_RATE", value_name = "SIZE", help_heading = RING)]
    copy_rate: Option<String>,
    /// A node that returns within this time receives only the writes it missed instead of a full sync; 0s disables this
    /// [default: 30s]
    #[arg(long, env = "NATS_RING_RETURN_DELAY", value_name = "DURATION", help_heading = RING)]
    return_delay: Option<String>,
    /// If this node is evicted from the ring (frozen or partitioned), wait this long before reassigning its replicas
    /// [default: 0s]
    #[arg(long, env = "NATS_RING_EVICTED_DELAY", value_name = "DURATION", help_heading = RING)]
    evicted_delay: Option<String>,
    #[command(flatten)]
    renamed: RenamedArgs,
    /// File that records the node's current incarnation, for `nats-ring ended` [default: none]
    #[arg(long, env = "NATS_RING_LIFE_FILE", value_name = "FILE", help_heading = RING)]
    life_file: Option<String>,
    /// Memory limit for entries and replicas; the process may use 20% or 64 MiB more [default: 1GiB, or less to fit
    /// a container]
    #[arg(long, env = "NATS_RING_MEMORY", value_name = "SIZE", help_heading = MEMORY)]
    memory: Option<String>,
    /// Size of the local cache for keys owned by other nodes, in addition to --memory. Its reads may be stale [default:
    /// off]
    #[arg(long, env = "NATS_RING_NEAR_CACHE", value_name = "SIZE", help_heading = MEMORY)]
    near_cache: Option<String>,
    /// Maximum staleness of reads from the near cache, 100ms to 1m [default: 1s]
    #[arg(long, env = "NATS_RING_MAX_STALENESS", value_name = "DURATION", help_heading = MEMORY)]
    max_staleness: Option<String>,
    /// Assign no new partitions to this node while its CPU or memory use is above this percentage; `never` disables the
    /// check [default: 90%]
    #[arg(long, env = "NATS_RING_DEGRADED_ABOVE", value_name = "PERCENT", help_heading = MEMORY)]
    degraded_above: Option<String>,
    /// text or json; RUST_LOG sets the log level [default: text]
    #[arg(long, env = "NATS_RING_LOG_FORMAT", value_name = "FORMAT", help_heading = OBSERVABILITY)]
    log_format: Option<String>,
    /// Record events in a JetStream stream with this retention, for `nats-ring journal`. The node that creates the
    /// stream sets the retention [default: off]
    #[arg(long, env = "NATS_RING_JOURNAL", value_name = "DURATION", help_heading = OBSERVABILITY)]
    journal: Option<String>,
    /// Send traces to this OpenTelemetry collector, such as `http://localhost:4318` [default: off]
    #[arg(long, env = "NATS_RING_OTLP", value_name = "URL", help_heading = OBSERVABILITY)]
    otlp: Option<String>,
}

/// A node's unvalidated settings from one or more sources.
#[derive(Clone)]
pub(in crate::cli) struct NodeSettings {
    pub(super) settings: Settings,
    pub(in crate::cli) extended: ExtendedSettings,
}

impl NodeSettings {
    pub(in crate::cli) fn get(&self, name: &str) -> Option<&str> {
        self.settings.get(name).or(self.extended.get(name))
    }

    /// The default of `--memory`, if the container's limit lowers it.
    pub(super) fn container_memory(&self) -> Option<String> {
        memory_limit::container_default(self.extended.near_cache_bytes())
    }

    /// Validates the settings and applies the defaults.
    ///
    /// # Errors
    /// [`CliError`] if a setting is invalid.
    pub(super) fn into_config(mut self) -> Result<(Config, ExtendedConfig), CliError> {
        self.settings.memory = self.settings.memory.take().or_else(|| self.container_memory());
        let config = Config::new(self.settings)?;
        let extended = self.extended.check(&config)?;
        browser_policy(&extended)?;
        Ok((config, extended))
    }
}

/// The policy that `--cors-origin` and `--allowed-host` describe.
///
/// # Errors
/// [`ConfigError::Invalid`] for the first invalid origin or name.
pub(super) fn browser_policy(extended: &ExtendedConfig) -> Result<BrowserPolicy, ConfigError> {
    let invalid = |field, given: &str, error: BrowserPolicyError| ConfigError::Invalid {
        field,
        given: quoted(given),
        limit: error.to_string(),
    };
    let mut policy = BrowserPolicy::default();
    for origin in &extended.cors_origins {
        policy = policy.allow_origin(origin).map_err(|error| invalid("cors-origin", origin, error))?;
    }
    for name in &extended.allowed_hosts {
        policy = policy.allow_host(name).map_err(|error| invalid("allowed-host", name, error))?;
    }
    Ok(policy)
}

/// The result of [`ServeArgs::merge`].
pub(in crate::cli) struct MergedSettings {
    /// The flags and variables, over the settings file.
    pub(in crate::cli) merged: NodeSettings,
    /// The settings file alone.
    pub(super) file: NodeSettings,
}

impl ServeArgs {
    /// Merges the flags with the settings file.
    ///
    /// # Errors
    /// [`CliError`] if the settings file or a file with a secret cannot be used.
    pub(in crate::cli) fn merge(self) -> Result<MergedSettings, CliError> {
        let no_file = || Ok((Settings::default(), ExtendedSettings::default()));
        let (from_file, extended_from_file) = self.config.as_deref().map_or_else(no_file, Settings::read_file)?;
        let file = NodeSettings { settings: from_file.clone(), extended: extended_from_file.clone() };
        let joined = |items: Vec<String>| (!items.is_empty()).then(|| items.join(","));
        let extended = ExtendedSettings {
            snapshot_interval: self.renamed.snapshot_interval?,
            supervise: self.renamed.supervise?,
            life_file: self.life_file,
            drain_delay: self.drain_delay,
            http_token: secret_or_file("http-token", self.http_token, self.http_token_file)?,
            http_user: self.http_user,
            http_password: secret_or_file("http-password", self.http_password, self.http_password_file)?,
            http_cert: self.http_cert,
            http_key: self.http_key,
            cors_origin: joined(self.cors_origin),
            allowed_host: joined(self.allowed_host),
            ui: self.ui,
            near_cache: self.near_cache,
            max_staleness: self.max_staleness,
            journal: self.journal,
            degraded_above: self.degraded_above,
            otlp: self.otlp,
            stores: Vec::new(),
        }
        .or(extended_from_file)
        .or(ExtendedSettings { allowed_host: self.default_allowed_host, ..ExtendedSettings::default() });
        let from_flags = Settings {
            node: self.node,
            http: self.http,
            partitions: self.partitions,
            key_hash: self.key_hash,
            platform: self.platform,
            zone: self.zone,
            weight: self.weight,
            lease: self.lease,
            memory: self.memory,
            replicas: self.replicas,
            consistency: self.consistency,
            on_loss: self.on_loss,
            copy_parallel: self.copy_parallel,
            copy_rate: self.copy_rate,
            return_delay: self.return_delay,
            evicted_delay: self.evicted_delay,
            // `Settings` uses the old name of `--data-dir`.
            keep: self.renamed.data_dir?,
            kv_replicas: self.kv_replicas,
            wait: self.wait,
            log_format: self.log_format,
            ..self.nats.settings()?
        };
        Ok(MergedSettings { merged: NodeSettings { settings: from_flags.or(from_file), extended }, file })
    }
}
