//! Connection options (servers, credentials, TLS and timeouts), the supported server versions, and connection errors.
//!
//! Converts user-supplied text into `async_nats` options. An unusable field yields a [`ConnectError`] that names it.
//! No error or `Debug` output contains a secret. Start at `ResolvedOptions::new`.

mod error;
mod login;
mod resolved;
mod tls;
mod tls_context;
mod version;

use std::path::PathBuf;
use std::time::Duration;

use async_nats::ServerAddr;

use crate::host::redact;
use crate::types::Backoff;

pub use error::ConnectError;
pub(super) use resolved::ResolvedOptions;
pub use tls::Tls;
pub(super) use tls::{is_plain_text, tls_failure};
pub(crate) use version::{ServerVersion, check_version, key_loss_warning, parse_version};

/// Delay before the second reconnect attempt.
const RECONNECT_DELAY_FIRST: Duration = Duration::from_millis(10);
/// Time limit for reading credentials or certificates again before a connection attempt.
const REREAD_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// A `.creds` file: JWT and seed. It is read again for every connection attempt. Needs the `nkeys` feature.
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
    /// Servers of one cluster; each entry may hold several, comma-separated. WebSocket URLs are rejected.
    ///
    /// `nats://leaf:4222?domain=hub` uses the JetStream of the domain `hub` in place of the server's own.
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
    /// Interval between pings to an idle server. The connection is dropped after three unanswered pings. The default of
    /// 2 s is halved if several servers are given.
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

    /// Checks the URLs and the files without connecting.
    #[cfg(feature = "cli")]
    pub(crate) async fn check(&self) -> Result<(), ConnectError> {
        ResolvedOptions::new(self).await.map(drop)
    }

    /// Parses the server list into one address per server.
    fn addresses(&self) -> Result<Vec<ServerAddr>, ConnectError> {
        let urls =
            self.servers.iter().flat_map(|entry| entry.split(',')).map(str::trim).filter(|text| !text.is_empty());
        let addresses = urls.map(parse_address).collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            let reason = "no server was given".to_owned();
            return Err(ConnectError::BadUrl { url: self.servers.join(","), reason });
        }

        Ok(addresses)
    }

    /// Returns the addresses without credentials, and the credentials to use: the explicit ones, or else those in the
    /// URLs. The two are separated because `async_nats` does not log in with the user and password in a URL, but writes
    /// both to its log.
    fn resolve(&self) -> Result<(Vec<ServerAddr>, Credentials), ConnectError> {
        let addresses = self.addresses()?;
        let mut from_urls: Vec<Credentials> = addresses.iter().filter_map(url_credentials).collect();
        from_urls.dedup();

        if matches!(self.credentials, Credentials::None) && from_urls.len() > 1 {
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

    /// The JetStream domain that the URLs name with `?domain=`.
    fn domain(&self) -> Result<Option<String>, ConnectError> {
        let addresses = self.addresses()?;
        let bad_url = |reason: &str| ConnectError::BadUrl { url: format_addresses(&addresses), reason: reason.into() };
        let is_name = |name: &&str| {
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };

        let mut domain = None;
        for (_, query) in addresses.iter().filter_map(|address| address.as_url_str().split_once('?')) {
            let name = query.strip_prefix("domain=").filter(is_name);
            let name = name.ok_or_else(|| bad_url("the only parameter is ?domain=NAME, for a JetStream domain"))?;
            if domain.replace(name).is_some_and(|other| other != name) {
                return Err(bad_url("the server URLs name different JetStream domains"));
            }
        }

        Ok(domain.map(str::to_owned))
    }
}

fn parse_address(text: &str) -> Result<ServerAddr, ConnectError> {
    let bad_url = |reason: String| ConnectError::BadUrl { url: redact::url(text), reason };
    let address = text.parse::<ServerAddr>().map_err(|error| bad_url(error.to_string()))?;

    // The client would treat such a URL as `nats://`, and so send the credentials of a `wss://` URL unencrypted.
    if address.is_websocket() {
        let reason = "WebSocket URLs are not supported: use the server's client port, with tls:// for encryption";
        return Err(bad_url(reason.to_owned()));
    }

    Ok(address)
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

/// No delay for the first attempt, then exponential backoff from 10 ms to `max_delay`, with jitter so that the nodes of
/// a ring do not all reconnect at once.
pub(super) fn reconnect_delay(attempt: usize, max_delay: Duration) -> Duration {
    if attempt <= 1 {
        return Duration::ZERO;
    }

    let doublings = u32::try_from(attempt - 2).unwrap_or(u32::MAX);
    let delay = Backoff::new(RECONNECT_DELAY_FIRST.min(max_delay), max_delay).delay_after(doublings);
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
        assert!(matches!(&error, ConnectError::BadUrl { url, .. } if url == "http://…@host"), "{error}");
        assert!(matches!(ConnectOptions::new([" , "]).addresses(), Err(ConnectError::BadUrl { .. })));
    }

    #[test]
    fn websocket_urls_are_rejected_by_name() {
        for url in ["ws://a", "nats://a,WSS://me:secret@b:443"] {
            let message = ConnectOptions::new([url]).resolve().unwrap_err().to_string();
            assert!(message.contains("WebSocket URLs are not supported") && !message.contains("secret"), "{message}");
        }
    }

    #[test]
    fn the_urls_name_at_most_one_domain() {
        let domain = |urls: &str| ConnectOptions::new([urls]).domain();
        assert_eq!(domain("nats://me:a%3Fb@a"), Ok(None));
        assert_eq!(domain("nats://me:pw@a:1?domain=hub,b,c?domain=hub"), Ok(Some("hub".to_owned())));

        for invalid in ["a?domain=hub,b?domain=edge", "a?domain=", "a?domain=a.b", "a?domian=hub"] {
            assert!(matches!(domain(invalid), Err(ConnectError::BadUrl { .. })), "{invalid}");
        }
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
