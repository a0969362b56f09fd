//! Settings that came after the first release: what programs write out as [`Settings`] and [`Config`] has no more fields since.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use super::store::{self, StoreConfig, StoreSettings};
use super::{Config, ConfigError, parse};

macro_rules! added {
    ($($field:ident $name:literal $what:literal),* $(,)?) => {
        /// The same as texts.
        #[derive(Clone, Default, PartialEq, Eq)]
        pub(crate) struct AddedSettings {
            $(#[doc = $what] pub(crate) $field: Option<String>,)*
            /// The databases behind the cache; only files have them.
            pub(crate) stores: Vec<StoreSettings>,
        }

        impl AddedSettings {
            /// Those of a file, by the flags' names.
            pub(crate) const NAMES: &[&str] = &[$($name),*];

            pub(crate) fn set(&mut self, name: &str, text: Option<String>) {
                match name {
                    $($name => self.$field = text,)*
                    _ => {}
                }
            }

            /// These, and those of `lower` where there is none here.
            pub(crate) fn or(self, mut lower: Self) -> Self {
                lower.forget_other_logins(&self);
                let stores = if self.stores.is_empty() { lower.stores } else { self.stores };
                Self { $($field: self.$field.or(lower.$field),)* stores }
            }
        }
    };
}

added! {
    keep_every "snapshot-interval" "How often copies are written down whole.",
    watched "supervise" "Whether a small process watches the node.",
    life_file "life-file" "Where the node says which life it is in.",
    drain_delay "drain-delay" "How long a node goes on as it is once it is asked to end.",
    http_token "http-token" "What whoever asks over HTTP has to show.",
    http_user "http-user" "Or as whom,",
    http_password "http-password" "with which password.",
    http_cert "http-cert" "Certificate of the node's HTTP.",
    http_key "http-key" "Its private key.",
    near_cache "near-cache" "What the node keeps of what it read from others.",
    max_staleness "max-staleness" "How old its answers may be.",
    journal "journal" "For how long what happens is written down.",
    degraded_above "degraded-above" "From which utilisation on the node is degraded.",
    otlp "otlp" "Where spans are sent.",
}

/// Checked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Added {
    /// How often copies are written down whole, and everything that changes at once; `None`: only as the node drains.
    pub(crate) keep_every: Option<Duration>,
    /// Whether a small process watches the node, to tell the others once it has died.
    pub(crate) watched: bool,
    /// The file in which the node says which life it is in, if any.
    pub(crate) life_file: Option<PathBuf>,
    /// How long a node that is asked to end goes on as it is, but for `/ready`, so that load balancers leave it first.
    pub(crate) drain_delay: Duration,
    /// What whoever asks over HTTP has to show.
    pub(crate) http_login: HttpLogin,
    /// Certificate and key of the node's HTTP, where it is encrypted.
    pub(crate) http_tls: Option<(PathBuf, PathBuf)>,
    /// How many bytes of what was read over HTTP from other nodes are kept, and how old an answer may be; `None`: nothing is.
    pub(crate) near_cache: Option<(u64, Duration)>,
    /// What is behind the cache.
    pub(crate) stores: Vec<StoreConfig>,
    /// What happens is written into a stream that keeps it so long; `None`: it is not.
    pub(crate) journal: Option<Duration>,
    /// In percent; `None`: it never is.
    pub(crate) degraded_above_percent: Option<u8>,
    /// The URL that spans are posted to.
    pub(crate) otlp: Option<String>,
}

/// What whoever asks over HTTP has to show.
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

impl AddedSettings {
    /// 0 for what cannot be read, which the check refuses.
    pub(crate) fn near_cache_bytes(&self) -> u64 {
        parse::optional("near-cache", self.near_cache.clone(), parse::near_cache).ok().flatten().unwrap_or(0)
    }

    /// A way to log in over HTTP replaces the other one of a layer below.
    fn forget_other_logins(&mut self, upper: &Self) {
        if upper.http_token.is_some() {
            (self.http_user, self.http_password) = (None, None);
        }
        if upper.http_user.is_some() || upper.http_password.is_some() {
            self.http_token = None;
        }
    }

    /// Checks them beside the others.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] where one cannot be used.
    pub(crate) fn check(self, config: &Config) -> Result<Added, ConfigError> {
        let given = self.keep_every.clone().unwrap_or_default();
        let keep_every = parse::optional("keep-every", self.keep_every, parse::keep_every)?;
        if keep_every.is_some() && config.keep.is_none() {
            let limit = "requires --data-dir".to_owned();
            return Err(ConfigError::Invalid { field: "keep-every", given, limit });
        }
        let half = |field, limit: &str| {
            let (given, limit) = ("…".to_owned(), limit.to_owned());
            Err(ConfigError::Invalid { field, given, limit })
        };
        let is_sendable = |text: &str| !text.is_empty() && text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        // Files and variables with a secret often end with a new line.
        let token = self.http_token.map(|token| token.trim().to_owned());
        let http_login = match (token, self.http_user, self.http_password) {
            (None, None, None) => HttpLogin::None,
            (Some(token), None, None) if is_sendable(&token) => HttpLogin::Token(token),
            (None, Some(user), Some(password)) if !user.contains(':') => HttpLogin::UserPassword(user, password),
            (Some(_), ..) => {
                return half(
                    "http-token",
                    "expected printable ASCII characters; cannot be combined with http-user or http-password",
                );
            }
            _ => return half("http-user", "set both http-user (without a colon) and http-password"),
        };
        let http_tls = match (self.http_cert, self.http_key) {
            (None, None) => None,
            (Some(certificate), Some(key)) => Some((parse::path(&certificate), parse::path(&key))),
            _ => return half("http-cert", "set both http-cert and http-key (PEM files)"),
        };
        if self.near_cache.is_none()
            && let Some(given) = self.max_staleness.clone()
        {
            let limit = "requires --near-cache, such as 64MiB".to_owned();
            return Err(ConfigError::Invalid { field: "max-staleness", given, limit });
        }
        let max_staleness = parse::given("max-staleness", self.max_staleness, "1s", parse::max_staleness)?;
        let near_cache = parse::optional("near-cache", self.near_cache, parse::near_cache)?;
        Ok(Added {
            stores: store::checked(self.stores)?,
            journal: parse::optional("journal", self.journal, parse::journal)?,
            near_cache: near_cache.filter(|bytes| *bytes > 0).map(|bytes| (bytes, max_staleness)),
            degraded_above_percent: parse::given("degraded-above", self.degraded_above, "90%", parse::degraded_above)?,
            otlp: parse::optional("otlp", self.otlp, parse::otlp)?,
            keep_every,
            watched: parse::given("watched", self.watched, "true", parse::truth)?,
            life_file: parse::optional("life-file", self.life_file, parse::file)?,
            drain_delay: parse::given("drain-delay", self.drain_delay, "0s", parse::drain_delay)?,
            http_login,
            http_tls,
        })
    }
}
