//! Node settings that are not in [`Settings`](super::Settings) and [`Config`]. Callers construct those public structs
//! with literals, so adding fields to them would be a breaking change.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::error::ConfigError;
use super::node::Config;
use super::parse;
use super::store::{self, StoreConfig, StoreSettings};

/// Defines `ExtendedSettings` from rows of: field name, key in a settings file, description.
macro_rules! extended_settings {
    ($($field:ident $name:literal $doc:literal),* $(,)?) => {
        /// The extended settings as unvalidated strings.
        #[derive(Clone, Default, PartialEq, Eq)]
        pub(crate) struct ExtendedSettings {
            $(#[doc = $doc] pub(crate) $field: Option<String>,)*
            /// Backing databases. Only a settings file can define them.
            pub(crate) stores: Vec<StoreSettings>,
        }

        impl ExtendedSettings {
            /// Keys in a settings file, which match the flag names.
            pub(crate) const NAMES: &[&str] = &[$($name),*];

            pub(crate) fn get(&self, name: &str) -> Option<&str> {
                match name {
                    $($name => self.$field.as_deref(),)*
                    _ => None,
                }
            }

            pub(crate) fn set(&mut self, name: &str, text: Option<String>) {
                match name {
                    $($name => self.$field = text,)*
                    _ => {}
                }
            }

            /// Merges two sources of settings, such as flags and a file, taking values from `lower` only where `self`
            /// has none.
            pub(crate) fn or(self, mut lower: Self) -> Self {
                lower.clear_overridden_logins(&self);
                let stores = if self.stores.is_empty() { lower.stores } else { self.stores };
                Self { $($field: self.$field.or(lower.$field),)* stores }
            }
        }
    };
}

extended_settings! {
    snapshot_interval "snapshot-interval" "Interval between snapshots of the replicas.",
    supervise "supervise" "Whether a parent process supervises the node.",
    life_file "life-file" "File that records the node's current incarnation.",
    drain_delay "drain-delay" "Time between a shutdown signal and the drain.",
    http_token "http-token" "Bearer token that HTTP clients must send.",
    http_user "http-user" "User name for HTTP basic authentication.",
    http_password "http-password" "Password for HTTP basic authentication.",
    http_cert "http-cert" "Certificate file for HTTPS.",
    http_key "http-key" "Private key file for HTTPS.",
    cors_origin "cors-origin" "Origins whose web pages may use the HTTP API, comma-separated.",
    allowed_host "allowed-host" "Host names that the HTTP API accepts, comma-separated.",
    ui "ui" "Whether the node serves the web UI.",
    near_cache "near-cache" "Size of the near cache.",
    max_staleness "max-staleness" "Maximum staleness of a near cache hit.",
    journal "journal" "Retention time of the journal.",
    degraded_above "degraded-above" "Utilisation above which the node is degraded.",
    otlp "otlp" "URL of the OTLP collector.",
}

/// The extended settings, validated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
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
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) enum HttpLogin {
    #[default]
    None,
    Token(String),
    UserPassword(String, String),
}

impl fmt::Debug for HttpLogin {
    /// Names the kind, never the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Token(_) => "token",
            Self::UserPassword(..) => "user and password",
        })
    }
}

fn list_items(list: Option<&str>) -> Vec<String> {
    list.into_iter().flat_map(|list| list.split(',')).map(|item| item.trim().to_owned()).collect()
}

impl ExtendedSettings {
    /// Returns 0 if the value is unset or invalid. `check` reports invalid values.
    pub(crate) fn near_cache_bytes(&self) -> u64 {
        parse::optional("near-cache", self.near_cache.clone(), parse::near_cache).ok().flatten().unwrap_or(0)
    }

    /// Clears this source's HTTP token if `upper`, which takes precedence, sets a user or password, and vice versa.
    fn clear_overridden_logins(&mut self, upper: &Self) {
        if upper.http_token.is_some() {
            (self.http_user, self.http_password) = (None, None);
        }
        if upper.http_user.is_some() || upper.http_password.is_some() {
            self.http_token = None;
        }
    }

    /// Validates the settings, including their dependencies on `config`.
    ///
    /// # Errors
    /// Returns [`ConfigError::Invalid`] for the first invalid setting.
    pub(crate) fn check(self, config: &Config) -> Result<ExtendedConfig, ConfigError> {
        let given = self.snapshot_interval.clone().unwrap_or_default();
        // `ConfigError::Invalid` identifies settings by their old names: `keep-every` is `--snapshot-interval`, and
        // `watched` is `--supervise`. Likewise, `config.keep` is `--data-dir`.
        let snapshot_interval = parse::optional("keep-every", self.snapshot_interval, parse::snapshot_interval)?;
        if snapshot_interval.is_some() && config.keep.is_none() {
            let limit = "requires --data-dir".to_owned();
            return Err(ConfigError::Invalid { field: "keep-every", given, limit });
        }
        let invalid_redacted = |field, limit: &str| {
            let (given, limit) = ("…".to_owned(), limit.to_owned());
            Err(ConfigError::Invalid { field, given, limit })
        };
        let is_printable_ascii =
            |text: &str| !text.is_empty() && text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        // Secrets from files and variables often end with a newline.
        let token = self.http_token.map(|token| token.trim().to_owned());
        let http_login = match (token, self.http_user, self.http_password) {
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
        let http_tls = match (self.http_cert, self.http_key) {
            (None, None) => None,
            (Some(certificate), Some(key)) => {
                Some((parse::key_file("http-cert", &certificate)?, parse::key_file("http-key", &key)?))
            }
            _ => return invalid_redacted("http-cert", "set both http-cert and http-key (PEM files)"),
        };
        if self.near_cache.is_none()
            && let Some(given) = self.max_staleness.clone()
        {
            let limit = "requires --near-cache, such as 64MiB".to_owned();
            return Err(ConfigError::Invalid { field: "max-staleness", given, limit });
        }
        let max_staleness = parse::or_default("max-staleness", self.max_staleness, "1s", parse::max_staleness)?;
        let near_cache = parse::optional("near-cache", self.near_cache, parse::near_cache)?;
        Ok(ExtendedConfig {
            stores: store::checked(self.stores)?,
            journal: parse::optional("journal", self.journal, parse::journal)?,
            near_cache: near_cache.filter(|bytes| *bytes > 0).map(|bytes| (bytes, max_staleness)),
            degraded_above_percent: parse::or_default(
                "degraded-above",
                self.degraded_above,
                "90%",
                parse::degraded_above,
            )?,
            otlp: parse::optional("otlp", self.otlp, parse::otlp)?,
            snapshot_interval,
            supervise: parse::or_default("watched", self.supervise, "true", parse::boolean)?,
            life_file: parse::optional("life-file", self.life_file, parse::file)?,
            drain_delay: parse::or_default("drain-delay", self.drain_delay, "0s", parse::drain_delay)?,
            ui: parse::or_default("ui", self.ui, "true", parse::boolean)?,
            http_login,
            http_tls,
            cors_origins: list_items(self.cors_origin.as_deref()),
            allowed_hosts: list_items(self.allowed_host.as_deref()),
        })
    }
}
