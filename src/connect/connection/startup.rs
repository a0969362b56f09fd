//! Waits for the server and for JetStream when a connection is first opened, and distinguishes permanent failures from
//! those that are worth retrying.

use std::error::Error;
use std::time::Duration;

use async_nats::jetstream::context::{AccountErrorKind, Context, ContextBuilder};
use async_nats::{Client, ConnectErrorKind};
use tokio::time::Instant;

use crate::connect::link::{ConnectionEvents, ServerChoice};
use crate::connect::options::{ConnectError, ResolvedOptions, format_addresses, is_plain_text, tls_failure};
use crate::connect::raw::login_error;
use crate::connect::raw::protocol::is_connection_limit;

/// Pause between two attempts at the first connection.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between log messages while waiting.
const REPORT_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for one JetStream request at startup.
const JETSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
const NO_TLS: &str = "the server has no TLS";
const NO_HANDSHAKE: &str = "the server did not complete the handshake: it has no TLS, lacks handshake_first for \
                            --nats-tls-first, or is at its max_connections";

/// Retries until a server accepts the connection, rejects it permanently, or `max_wait` elapses.
pub(super) async fn connect_with_retry(
    max_wait: Duration,
    resolved: &ResolvedOptions,
    choice: &ServerChoice,
    client_options: async_nats::ConnectOptions,
) -> Result<Client, ConnectError> {
    let ResolvedOptions { credentials, addresses, .. } = resolved;
    let servers = format_addresses(addresses);
    let started = Instant::now();
    let mut log = WaitLog::new(format!("waiting for NATS at {servers}"));
    // Remembered, because a full server sometimes resets the connection before anything is read.
    let mut limit_error = None;

    loop {
        let error = match client_options.clone().connect(choice.initial_order().await).await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };

        let servers = servers.clone();
        let mut reason = error.to_string();

        if is_auth_failure(&error) {
            return Err(ConnectError::Authorization { servers, kind: format!("{credentials:?}") });
        }

        // A full server sends its error in place of the TLS handshake, and closes the connection.
        let may_be_full = is_plain_text(&error) || reason.contains("tls handshake eof");
        if !may_be_full && let Some(reason) = tls_failure(&error) {
            return Err(ConnectError::Tls { servers, reason });
        }

        if !may_be_full && error.kind() == ConnectErrorKind::Tls {
            // The client's own text suggests options of its API, which users of this crate cannot set.
            let reason = if reason.contains("does not offer it") { NO_TLS.to_owned() } else { reason };
            return Err(ConnectError::Tls { servers, reason });
        }

        if error.kind() == ConnectErrorKind::TimedOut || reason.contains("got nothing") {
            // A TLS-first server waits for the client's handshake, so it appears to hang until it closes the
            // connection.
            reason.push_str("; a server with handshake_first needs --nats-tls-first");
        }

        // The client reports only the last address that it tried, which may be a dead server beside a full one.
        let rejection = match (server_error(&error), choice.current()) {
            (None, Some(responding)) if addresses.len() > 1 => login_error(&responding, resolved).await,
            (rejection, _) => rejection,
        };

        if let Some(text) = rejection.filter(|text| is_connection_limit(text)) {
            limit_error = Some(ConnectError::Client(format!(
                "NATS at {servers} has reached a connection limit ({text}): close other connections, or raise \
                 max_connections of the server or the account; a node needs three"
            )));
        } else if may_be_full {
            limit_error.get_or_insert(ConnectError::Tls { servers: servers.clone(), reason: NO_HANDSHAKE.to_owned() });
        }

        if started.elapsed() >= max_wait {
            return Err(limit_error.unwrap_or(ConnectError::Unreachable { servers, waited: max_wait, reason }));
        }

        log.progress(&reason);
        pause(started + max_wait).await;
    }
}

/// Whether the server rejected the credentials, so that a retry is pointless.
fn is_auth_failure(error: &async_nats::ConnectError) -> bool {
    if matches!(error.kind(), ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication) {
        return true;
    }

    // Matches errors such as "user authentication revoked". An authentication timeout only means that the server is
    // slow.
    server_error(error).is_some_and(|text| text.contains("authentication") && !text.contains("timeout"))
}

/// The server's reason for rejecting the connection, in lower case.
fn server_error(error: &async_nats::ConnectError) -> Option<String> {
    let server_error = error.source()?.downcast_ref::<async_nats::ServerError>()?;
    Some(server_error.to_string().to_lowercase())
}

/// The JetStream API of `domain`, or else of the connected server.
pub(super) fn jetstream_context(client: &Client, domain: Option<&str>, timeout: Duration) -> Context {
    let builder = ContextBuilder::new().timeout(timeout);
    match domain {
        Some(domain) => builder.domain(domain).build(client.clone()),
        None => builder.build(client.clone()),
    }
}

/// Whether a response is from JetStream itself, and not from a server that cannot reach it.
pub(super) fn is_account_info(response: &[u8]) -> bool {
    #[derive(serde::Deserialize)]
    struct Response {
        error: Option<serde::de::IgnoredAny>,
    }

    matches!(serde_json::from_slice(response), Ok(Response { error: None }))
}

/// How long to wait for JetStream.
#[derive(Clone, Copy)]
pub(super) struct JetStreamWait {
    /// Servers respond during an election, so this points to a wrong domain or to a server without JetStream.
    pub(super) without_responders: Duration,
    pub(super) otherwise: Duration,
}

/// Waits for JetStream by requesting the account statistics, the cheapest request that needs it to work.
pub(super) async fn check_jetstream(
    client: &Client,
    events: &ConnectionEvents,
    servers: &str,
    domain: Option<&str>,
    limits: JetStreamWait,
    started: Instant,
) -> Result<(), ConnectError> {
    let jetstream = jetstream_context(client, domain, JETSTREAM_TIMEOUT);
    let mut log = WaitLog::new(format!("waiting for JetStream at {servers}"));
    loop {
        let error = match jetstream.query_account().await {
            Ok(_) => return Ok(()),
            Err(error) => error,
        };

        let servers = servers.to_owned();

        // Permission violations are reported asynchronously, not in the response.
        if let Some(reason) = events.permissions_violation() {
            return Err(ConnectError::Forbidden { servers, reason });
        }

        let has_responders = error.kind() != AccountErrorKind::JetStreamUnavailable;
        let max_wait = if has_responders { limits.otherwise } else { limits.without_responders };

        // The request may arrive before the servers of a cluster, or a leaf node and its hub, have found each other.
        let server = client.server_info();
        let may_be_starting = server.jetstream || server.cluster.is_some() || domain.is_some();
        match error.kind() {
            AccountErrorKind::JetStreamUnavailable if !may_be_starting => {
                return Err(ConnectError::NoJetStream { servers });
            }
            AccountErrorKind::JetStream(error)
                if error.error_code() == async_nats::jetstream::ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT =>
            {
                return Err(ConnectError::NoJetStream { servers });
            }
            _ if started.elapsed() >= max_wait => {
                let reason = domain.map_or_else(|| error.to_string(), |domain| format!("domain '{domain}': {error}"));
                return Err(ConnectError::JetStreamNotReady { servers, waited: max_wait, reason });
            }
            _ => log.progress(&error.to_string()),
        }

        pause(started + max_wait).await;
    }
}

/// Waits for the next attempt, but not past `deadline`.
async fn pause(deadline: Instant) {
    tokio::time::sleep_until(deadline.min(Instant::now() + RETRY_INTERVAL)).await;
}

/// Logs progress while waiting: immediately, then every `REPORT_INTERVAL`.
struct WaitLog {
    message: String,
    last_logged: Option<Instant>,
}

impl WaitLog {
    fn new(message: String) -> Self {
        Self { message, last_logged: None }
    }

    fn progress(&mut self, reason: &str) {
        if self.last_logged.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            self.last_logged = Some(Instant::now());
            tracing::info!(reason, "{}", self.message);
        }
    }
}
