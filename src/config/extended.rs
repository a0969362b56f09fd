//! Node settings that are not in [`Settings`](super::Settings) and [`Config`]. Callers construct those public structs
//! with literals, so adding fields to them would be a breaking change.

use std::path::PathBuf;
use std::time::Duration;

use super::error::{ConfigError, REQUIRES_DATA_DIR, REQUIRES_NEAR_CACHE};
use super::layers::ResolvedSettings;
use super::node::Config;
use super::parse;
use super::store::StoreConfig;

/// The extended settings, validated.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct ExtendedConfig {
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

/// Credentials required from HTTP clients.
/// Not `Debug`, because it holds secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) enum HttpLogin {
    #[default]
    None,
    Token(String),
    UserPassword(String, String),
}

fn list_items(list: Option<&str>) -> Vec<String> {
    list.into_iter().flat_map(|list| list.split(',')).map(|item| item.trim().to_owned()).collect()
}

impl ExtendedConfig {
    /// Validates the settings, including their dependencies on `config`.
    ///
    /// # Errors
    /// Returns [`ConfigError::Invalid`] for the first invalid setting.
    pub(crate) fn new(settings: &ResolvedSettings, config: &Config) -> Result<Self, ConfigError> {
        let given = settings.text("snapshot-interval")?.unwrap_or_default();

        // `ConfigError::Invalid` identifies settings by their old names: `keep-every` is `--snapshot-interval`, and
        // `watched` is `--supervise`. Likewise, `config.keep` is `--data-dir`.
        let snapshot_interval = settings.optional("keep-every", parse::snapshot_interval)?;
        if snapshot_interval.is_some() && config.keep.is_none() {
            return Err(ConfigError::invalid("keep-every", given, REQUIRES_DATA_DIR));
        }

        let invalid_redacted = |field, limit| Err(ConfigError::invalid(field, "…", limit));

        let is_printable_ascii =
            |text: &str| !text.is_empty() && text.bytes().all(|byte| (b' '..=b'~').contains(&byte));

        // Secrets from files and variables often end with a newline.
        let token = settings.text("http-token")?.map(|token| token.trim().to_owned());
        let http_login = match (token, settings.text("http-user")?, settings.text("http-password")?) {
            (None, None, None) => HttpLogin::None,
            (Some(token), None, None) if is_printable_ascii(&token) => HttpLogin::Token(token),
            (None, Some(user), Some(password)) if !user.contains(':') => HttpLogin::UserPassword(user, password),
            (Some(_), ..) => {
                return invalid_redacted(
                    "http-token",
                    "expected printable ASCII characters; cannot be combined with http-user or http-password",
                );
            }
            _ => return invalid_redacted("http-user", "set both http-user (without a colon) and http-password"),
        };

        let http_tokens =
            settings.text("http-tokens")?.map(|file| parse::key_file("http-tokens", &file)).transpose()?;

        let http_tls = match (settings.text("http-cert")?, settings.text("http-key")?) {
            (None, None) => None,
            (Some(certificate), Some(key)) => {
                Some((parse::key_file("http-cert", &certificate)?, parse::key_file("http-key", &key)?))
            }
            _ => return invalid_redacted("http-cert", "set both http-cert and http-key (PEM files)"),
        };

        if settings.text("near-cache")?.is_none()
            && let Some(given) = settings.text("max-staleness")?
        {
            return Err(ConfigError::invalid("max-staleness", given, REQUIRES_NEAR_CACHE));
        }

        let max_staleness = settings.value("max-staleness", parse::max_staleness)?;
        let near_cache = settings.optional("near-cache", parse::near_cache)?;
        Ok(Self {
            stores: settings.store_configs()?,
            journal: settings.optional("journal", parse::journal)?,
            near_cache: near_cache.filter(|bytes| *bytes > 0).map(|bytes| (bytes, max_staleness)),
            degraded_above_percent: settings.value("degraded-above", parse::degraded_above)?,
            otlp: settings.optional("otlp", parse::otlp)?,
            snapshot_interval,
            supervise: settings.value("watched", parse::boolean)?,
            life_file: settings.optional("life-file", parse::file)?,
            drain_delay: settings.value("drain-delay", parse::drain_delay)?,
            ui: settings.value("ui", parse::boolean)?,
            http_login,
            http_tokens,
            http_tls,
            cors_origins: list_items(settings.text("cors-origin")?.as_deref()),
            allowed_hosts: list_items(settings.text("allowed-host")?.as_deref()),
        })
    }
}
