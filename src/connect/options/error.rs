//! Errors from connecting to NATS. Each message is one line that includes the remedy.

use std::time::Duration;

/// Oldest supported server version, as (major, minor, patch). In older clusters, compare-and-set was observed to accept
/// two concurrent writers.
pub(crate) const SERVER_VERSION_MIN: (u64, u64, u64) = (2, 11, 0);

/// Failure to establish a usable connection.
///
/// ```no_run
/// use nats_ring::{ConnectError, ConnectOptions, Connections};
///
/// # async fn example() -> Result<(), nats_ring::BoxError> {
/// match Connections::open(&ConnectOptions::new(["nats://localhost:4222"])).await {
///     Ok(connections) => println!("max_payload is {}", connections.max_payload()),
///     Err(ConnectError::Unreachable { servers, .. }) => println!("{servers} is down: try again later"),
///     Err(error) => return Err(error.into()),
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// A server's URL cannot be used.
    #[error("invalid NATS server URL '{url}': {reason}; expected nats://host:port, or several separated by commas")]
    BadUrl {
        /// The rejected URL, without its password.
        url: String,
        /// Why the URL is invalid.
        reason: String,
    },
    /// The credentials file cannot be used.
    #[error("cannot use credentials file '{file}': {reason}")]
    CredsFile {
        /// The file's path.
        file: String,
        /// Why the file is unusable.
        reason: String,
    },
    /// A TLS certificate or key file cannot be used.
    #[error("cannot use TLS file '{file}': {reason}; check --nats-ca, --nats-cert and --nats-key")]
    TlsFile {
        /// The file's path.
        file: String,
        /// Why the file is unusable.
        reason: String,
    },
    /// No server responded in time.
    #[error(
        "no NATS server reachable at {servers} within {waited:?} ({reason}): check the addresses, or start one with \
         'nats-server -js -a 127.0.0.1 -sd nats'"
    )]
    Unreachable {
        /// The servers that were tried.
        servers: String,
        /// How long connecting was attempted.
        waited: Duration,
        /// The last attempt's error.
        reason: String,
    },
    /// The server rejected the credentials. Not retried.
    #[error("NATS at {servers} rejected the credentials ({kind}): check user, password, token, nkey or creds file")]
    Authorization {
        /// The servers that were tried.
        servers: String,
        /// Which kind of credentials was given.
        kind: String,
    },
    /// The user is authenticated but lacks a required permission. Not retried.
    #[error(
        "NATS at {servers} denied a required permission: {reason}; give the user the permissions listed in \
         docs/guides/security.md"
    )]
    Forbidden {
        /// The servers that were tried.
        servers: String,
        /// The server's error message.
        reason: String,
    },
    /// TLS negotiation failed. Not retried.
    #[error(
        "TLS with {servers} failed: {reason}; check the certificates, host names and --nats-ca, and that the server \
         has TLS enabled"
    )]
    Tls {
        /// The servers that were tried.
        servers: String,
        /// The NATS client's error message.
        reason: String,
    },
    /// The server is older than 2.11.0.
    #[error(
        "NATS server {found} is too old: upgrade it to {}.{}.{} or later",
        SERVER_VERSION_MIN.0, SERVER_VERSION_MIN.1, SERVER_VERSION_MIN.2
    )]
    ServerTooOld {
        /// The server's version.
        found: String,
    },
    /// The server runs without JetStream.
    #[error(
        "NATS at {servers} has no JetStream: start it with 'nats-server -js -a 127.0.0.1 -sd nats', or enable \
         JetStream for the account"
    )]
    NoJetStream {
        /// The servers that were tried.
        servers: String,
    },
    /// JetStream did not become ready in time.
    #[error(
        "JetStream at {servers} not ready within {waited:?} ({reason}): is a majority of its servers running? At a \
         leaf node, add ?domain=NAME to the URL"
    )]
    JetStreamNotReady {
        /// The servers that were tried.
        servers: String,
        /// How long JetStream was waited for.
        waited: Duration,
        /// The last attempt's error.
        reason: String,
    },
    /// The server is reachable but unusable for another reason, which the message gives with its remedy.
    #[error("{0}")]
    Client(String),
}
