//! Connection options (servers, credentials, TLS and timeouts), the supported server versions, and connection errors.
//!
//! Converts user-supplied text into `async_nats` options. An unusable field yields a [`ConnectError`] that names it.
//! No error or `Debug` output contains a secret. Start at `ConnectOptions::client_options`.

mod error;
mod tls;
mod version;

use std::path::PathBuf;
use std::time::Duration;

use async_nats::ServerAddr;

#[cfg(feature = "nkeys")]
use crate::host::text_file;
pub use error::{ConnectError, SERVER_VERSION_MIN};
pub use tls::Tls;
pub(super) use tls::tls_failure;
pub(crate) use version::{check_version, key_loss_warning};

/// Credentials for authenticating to NATS.
///
/// ```
/// use nats_ring::{ConnectOptions, Credentials};
///
/// let mut options = ConnectOptions::new(["nats://localhost:4222"]);
/// options.credentials = Credentials::UserPassword { user: "ring".into(), password: "secret".into() };
/// assert_eq!(format!("{:?}", options.credentials), "user and password"); // never the secret
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Credentials {
    /// No authentication.
    #[default]
    None,
    /// User name and password.
    UserPassword {
        /// The user.
        user: String,
        /// The user's password.
        password: String,
    },
    /// A token.
    Token(String),
    /// A `.creds` file: JWT and seed. Needs the `nkeys` feature.
    CredsFile(PathBuf),
    /// An nkey seed. Needs the `nkeys` feature.
    NkeySeed(String),
}

impl std::fmt::Debug for Credentials {
    /// Names the kind, never the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::UserPassword { .. } => "user and password",
            Self::Token(_) => "token",
            Self::CredsFile(_) => "creds file",
            Self::NkeySeed(_) => "nkey seed",
        })
    }
}

/// Options for connecting to NATS.
///
/// ```
/// use std::time::Duration;
///
/// use nats_ring::ConnectOptions;
///
/// let options = ConnectOptions {
///     name: "checkout".to_owned(),
///     wait: Duration::from_secs(5),
///     ..ConnectOptions::new(["nats://localhost:4222", "nats://localhost:4223"])
/// };
/// assert_eq!(options.servers.len(), 2);
/// ```
#[derive(Clone)]
pub struct ConnectOptions {
    /// Servers of one cluster; each entry may hold several, comma-separated.
    pub servers: Vec<String>,
    /// Credentials. Unless `None`, they override any in the server URLs.
    pub credentials: Credentials,
    /// TLS settings.
    pub tls: Tls,
    /// Prefix of reply subjects, in place of `_INBOX`. Needed by accounts that restrict each user to its own inbox.
    pub inbox_prefix: Option<String>,
    /// Name of the connection, as server monitoring shows it.
    pub name: String,
    /// How long to wait for an unreachable server, or for a cluster that has no leader yet.
    pub wait: Duration,
    /// Timeout for one connection attempt to one server.
    pub connection_timeout: Duration,
    /// Maximum delay between reconnect attempts. The first attempt is immediate.
    pub reconnect_delay_max: Duration,
    /// Interval between pings to an idle server. The connection is dropped after three unanswered pings.
    pub ping_interval: Duration,
    /// Maximum number of unread messages buffered per subscription. Further messages are dropped.
    pub subscription_capacity: usize,
}

impl std::fmt::Debug for ConnectOptions {
    /// Leaves out the servers' URLs: they may hold a password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConnectOptions")
            .field("credentials", &self.credentials)
            .field("tls", &self.tls)
            .field("wait", &self.wait)
            .finish_non_exhaustive()
    }
}

impl ConnectOptions {
    /// Options for these servers, with defaults for everything else.
    pub fn new<S: Into<String>>(servers: impl IntoIterator<Item = S>) -> Self {
        Self {
            servers: servers.into_iter().map(Into::into).collect(),
            credentials: Credentials::None,
            tls: Tls::default(),
            inbox_prefix: None,
            name: env!("CARGO_PKG_NAME").to_owned(),
            wait: Duration::from_secs(30),
            connection_timeout: Duration::from_secs(2),
            reconnect_delay_max: Duration::from_millis(500),
            ping_interval: Duration::from_secs(2),
            subscription_capacity: 16 * 1024,
        }
    }

    /// Returns the server URLs as given but without credentials, for display and for reuse in suggested commands.
    #[cfg(feature = "cli")]
    pub(crate) fn servers_without_users(&self) -> String {
        let urls = self.servers.iter().flat_map(|entry| entry.split(','));
        let stripped = urls.map(|text| match (text.split_once("://"), text.rsplit_once('@')) {
            (Some((scheme, _)), Some((_, host))) => format!("{scheme}://{host}"),
            (None, Some((_, host))) => host.to_owned(),
            (_, None) => text.to_owned(),
        });
        stripped.collect::<Vec<_>>().join(",")
    }

    /// Parses the server list into one address per server.
    fn addresses(&self) -> Result<Vec<ServerAddr>, ConnectError> {
        let urls =
            self.servers.iter().flat_map(|entry| entry.split(',')).map(str::trim).filter(|text| !text.is_empty());
        let addresses = urls
            .map(|text| {
                text.parse::<ServerAddr>()
                    .map_err(|error| ConnectError::BadUrl { url: redacted(text), reason: error.to_string() })
            })
            .collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            let reason = "no server was given".to_owned();
            return Err(ConnectError::BadUrl { url: self.servers.join(","), reason });
        }
        Ok(addresses)
    }

    /// Returns the addresses without credentials, and the credentials to use: the explicit ones, or else those in the
    /// URLs. The two are separated because `async_nats` does not log in with the user and password in a URL, but writes
    /// both to its log.
    pub(super) fn resolve(&self) -> Result<(Vec<ServerAddr>, Credentials), ConnectError> {
        let addresses = self.addresses()?;
        let mut from_urls: Vec<Credentials> = addresses.iter().filter_map(url_credentials).collect();
        from_urls.dedup();
        if let (Credentials::None, [_, _, ..]) = (&self.credentials, &from_urls[..]) {
            let reason =
                "the server URLs name different users: give one set of credentials separately from the URLs".to_owned();
            return Err(ConnectError::BadUrl { url: format_addresses(&addresses), reason });
        }
        let credentials = match (&self.credentials, from_urls.pop()) {
            (Credentials::None, Some(from_urls)) => from_urls,
            (explicit, _) => explicit.clone(),
        };
        let addresses = addresses.iter().map(without_user).collect::<Result<_, _>>()?;
        Ok((addresses, credentials))
    }

    /// Builds the `async_nats` options, except those that need per-connection state.
    pub(super) async fn client_options(
        &self,
        credentials: &Credentials,
        addresses: &[ServerAddr],
    ) -> Result<async_nats::ConnectOptions, ConnectError> {
        let reconnect_delay_max = self.reconnect_delay_max;
        let mut options = async_nats::ConnectOptions::new()
            .name(&self.name)
            .connection_timeout(self.connection_timeout)
            .ping_interval(self.ping_interval)
            .subscription_capacity(self.subscription_capacity)
            .reconnect_delay_callback(move |attempt| reconnect_delay(attempt, reconnect_delay_max));
        if let Some(prefix) = &self.inbox_prefix {
            options = options.custom_inbox_prefix(prefix);
        }
        // If one URL requires TLS, require it for all servers, including those discovered through that one.
        let required = self.tls.required || addresses.iter().any(ServerAddr::tls_required);
        let options = Tls { required, ..self.tls.clone() }.apply_to(options)?;
        with_credentials(credentials, options).await
    }
}

async fn with_credentials(
    credentials: &Credentials,
    options: async_nats::ConnectOptions,
) -> Result<async_nats::ConnectOptions, ConnectError> {
    Ok(match credentials {
        Credentials::None => options,
        Credentials::UserPassword { user, password } => options.user_and_password(user.clone(), password.clone()),
        Credentials::Token(token) => options.token(token.clone()),
        #[cfg(not(feature = "nkeys"))]
        Credentials::NkeySeed(_) | Credentials::CredsFile(_) => {
            let reason = format!(
                "credentials ({credentials:?}) need the \"nkeys\" feature of the {} crate",
                env!("CARGO_PKG_NAME")
            );
            return Err(ConnectError::Client(reason));
        }
        #[cfg(feature = "nkeys")]
        Credentials::NkeySeed(seed) => options.nkey(seed.clone()),
        #[cfg(feature = "nkeys")]
        Credentials::CredsFile(file) => {
            let fail = |reason| ConnectError::CredsFile { file: file.display().to_string(), reason };
            let text = text_file::read(file).map_err(fail)?;
            options.credentials(&text).map_err(|error| fail(error.to_string()))?
        }
    })
}

/// Formats addresses for messages: host and port, never a password.
pub(super) fn format_addresses(addresses: &[ServerAddr]) -> String {
    let urls: Vec<_> = addresses.iter().map(|address| format!("{}:{}", address.host(), address.port())).collect();
    urls.join(", ")
}

/// Extracts credentials from the `user:password@` or `token@` part of a URL.
fn url_credentials(address: &ServerAddr) -> Option<Credentials> {
    let decode = |text: &str| percent_encoding::percent_decode_str(text).decode_utf8_lossy().into_owned();
    let user = decode(address.username()?);
    Some(match address.password() {
        Some(password) => Credentials::UserPassword { user, password: decode(password) },
        None => Credentials::Token(user),
    })
}

fn without_user(address: &ServerAddr) -> Result<ServerAddr, ConnectError> {
    if address.username().is_none() && address.password().is_none() {
        return Ok(address.clone());
    }
    let host = if address.host().contains(':') { format!("[{}]", address.host()) } else { address.host().to_owned() };
    let url = format!("{}://{host}:{}", address.scheme(), address.port());
    url.parse().map_err(|error: std::io::Error| ConnectError::BadUrl { url, reason: error.to_string() })
}

/// Removes the part of a URL that may contain a password.
fn redacted(text: &str) -> String {
    match text.rsplit_once('@') {
        Some((_, host)) => format!("…@{host}"),
        None => text.to_owned(),
    }
}

/// No delay for the first attempt, then exponential backoff from 10 ms to `max_delay`, with jitter so that the nodes of
/// a ring do not all reconnect at once.
pub(super) fn reconnect_delay(attempt: usize, max_delay: Duration) -> Duration {
    if attempt <= 1 {
        return Duration::ZERO;
    }
    let doublings = u32::try_from(attempt - 2).unwrap_or(u32::MAX).min(10);
    let delay = Duration::from_millis(10 << doublings).min(max_delay);
    delay.mul_f64(rand::random_range(0.5..=1.0))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_comma_separated_list_becomes_one_address_per_server() {
        let options = ConnectOptions::new(["nats://a:1, b:2", "c"]);
        assert_eq!(format_addresses(&options.addresses().unwrap()), "a:1, b:2, c:4222");
    }

    #[test]
    fn servers_are_displayed_without_credentials() {
        let stripped =
            ConnectOptions::new(["nats://me:s/e@c@a:1,tls://token@b", "c:2,nats://d"]).servers_without_users();
        assert_eq!(stripped, "nats://a:1,tls://b,c:2,nats://d");
        assert_eq!(ConnectOptions::new(["me:secret@a:1"]).servers_without_users(), "a:1");
    }

    #[test]
    fn a_bad_url_is_named_without_its_password() {
        let error = ConnectOptions::new(["http://me:secret@host"]).addresses().unwrap_err();
        assert!(matches!(&error, ConnectError::BadUrl { url, .. } if url == "…@host"), "{error}");
        assert!(matches!(ConnectOptions::new([" , "]).addresses(), Err(ConnectError::BadUrl { .. })));
    }

    #[test]
    fn url_credentials_are_used_unless_explicit_ones_are_given() {
        let url = "tls://me:p%40ss@[::1]:4333,nats://me:p%40ss@b,c";
        let (addresses, credentials) = ConnectOptions::new([url]).resolve().unwrap();
        let urls: Vec<_> = addresses.iter().map(ServerAddr::as_url_str).collect();
        assert_eq!(urls, ["tls://[::1]:4333", "nats://b:4222", "nats://c"]);
        assert!(credentials == Credentials::UserPassword { user: "me".to_owned(), password: "p@ss".to_owned() });
        let token = ConnectOptions::new(["nats://secret@a"]);
        assert!(token.resolve().unwrap().1 == Credentials::Token("secret".to_owned()));
        let explicit = Credentials::Token("given".to_owned());
        let options = ConnectOptions { credentials: explicit.clone(), ..ConnectOptions::new([url]) };
        assert!(options.resolve().unwrap().1 == explicit);
    }

    #[test]
    fn conflicting_url_credentials_are_rejected_without_leaking_them() {
        let error = ConnectOptions::new(["nats://me:one@a,nats://me:two@b"]).resolve().unwrap_err();
        assert!(matches!(&error, ConnectError::BadUrl { url, .. } if url == "a:4222, b:4222"), "{error}");
    }

    #[test]
    fn the_reconnect_delay_starts_at_zero_and_never_exceeds_its_bound() {
        let max_delay = Duration::from_millis(50);
        assert_eq!(reconnect_delay(1, max_delay), Duration::ZERO);
        assert!((2..100).all(|attempt| reconnect_delay(attempt, max_delay) <= max_delay));
    }
}
