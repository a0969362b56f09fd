//! Opens NATS connections, and checks in one place that the server is suitable.
//!
//! [`ConnectOptions`] produce a [`Connection`], on which the `coord::nats` and `rpc::nats` adapters are built.
//! [`Connections`] is the pair that a node needs, and can be shared within a process. Start at `Connection::open`.
#![allow(clippy::disallowed_methods)] // Real time is fine here: these timers never decide ownership.

mod acknowledgement;
mod bundle;
mod error;
mod inbox;
mod link;
mod listener;
mod options;
mod pair;
mod server_change;
mod tls;
mod told;
mod version;
mod waiting;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::context::{AccountErrorKind, ContextBuilder};
use async_nats::{Client, ConnectErrorKind, ServerAddr};
use tokio::sync::watch;
use tokio::time::Instant;

/// The NATS client, in the version that [`Connections::from_clients`] takes.
pub use async_nats;
pub(crate) use bundle::{Bundler, Outbound, SEND_TIMEOUT};
pub use error::{ConnectError, SERVER_VERSION_MIN};
pub(crate) use inbox::Inbox;
pub(crate) use listener::{Listener, ListenerSubscription, RawMessage};
pub use options::{ConnectOptions, Credentials};
pub use pair::{Connections, Nats, SUBSCRIPTION_CAPACITY};
pub use tls::Tls;
use told::ConnectionEvents;
pub(crate) use version::{check_version, loses_keys};
pub(crate) use waiting::{ExpectedResponder, InboxError};

/// How long to wait for JetStream on a client supplied by the caller.
const OWN_CLIENT_WAIT: Duration = Duration::from_secs(30);
/// Pause between two attempts at the first connection.
const RETRY_EVERY: Duration = Duration::from_millis(250);
/// Interval between log messages while waiting.
const REPORT_EVERY: Duration = Duration::from_secs(3);
/// Polling interval for permission violations.
const FORBIDDEN_EVERY: Duration = Duration::from_millis(10);
/// Timeout for one JetStream request at startup.
const JETSTREAM_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to a supported NATS server. Cheap to clone; closed when the last clone is dropped.
#[derive(Clone)]
pub struct Connection {
    inner: Arc<ConnectionInner>,
}

struct ConnectionInner {
    client: Client,
    inbox: Inbox,
    link: link::LinkMonitor,
    events: Arc<ConnectionEvents>,
    wait: Duration,
    clustered: bool,
}

impl Connection {
    /// Connects and checks the server's version and JetStream. Retries for up to `options.wait`.
    ///
    /// # Errors
    /// Returns a [`ConnectError`] whose message gives the problem and its remedy.
    pub async fn open(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let started = Instant::now();
        let connection = Self::open_core(options).await?;
        let servers = options::format_addresses(&options.login()?.0);
        check_jetstream(connection.client(), &connection.inner.events, &servers, options.wait, started).await?;
        Ok(connection)
    }

    /// Like `open`, but does not check JetStream. Use it for requests to nodes, which can respond while JetStream is
    /// unavailable.
    ///
    /// # Errors
    /// As [`Connection::open`].
    pub async fn open_core(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let (addresses, login) = options.login()?;
        let events = ConnectionEvents::new(&options.name);
        let client_options = events.install(options.client_options(&login, &addresses).await?);

        let client = connect_with_retry(options.wait, &login, &addresses, client_options).await?;
        check_version(&client.server_info().version)?;
        let inbox = Inbox::open(client.clone(), Arc::clone(&events)).await;
        let inbox = inbox.map_err(|error| ConnectError::Client(format!("NATS client: {error}")))?;
        let link = link::LinkMonitor::follow(client.clone(), Arc::clone(&events));
        let clustered = client.server_info().cluster.is_some();
        Ok(Self { inner: Arc::new(ConnectionInner { client, inbox, link, events, wait: options.wait, clustered }) })
    }

    /// Wraps a client that the caller created and may continue to use.
    async fn over(client: Client, name: &str) -> Result<Self, ConnectError> {
        check_version(&client.server_info().version)?;
        let (events, wait) = (ConnectionEvents::new(name), OWN_CLIENT_WAIT);
        check_jetstream(&client, &events, name, wait, Instant::now()).await?;
        let inbox = Inbox::open(client.clone(), Arc::clone(&events)).await;
        let inbox = inbox.map_err(|error| ConnectError::Client(format!("NATS client: {error}")))?;
        let link = link::LinkMonitor::follow(client.clone(), Arc::clone(&events));
        let clustered = client.server_info().cluster.is_some();
        Ok(Self { inner: Arc::new(ConnectionInner { client, inbox, link, events, wait, clustered }) })
    }

    /// Version of the connected server.
    pub fn server_version(&self) -> String {
        self.inner.client.server_info().version
    }

    /// Largest message that the server accepts, in bytes, including headers.
    pub fn max_payload(&self) -> usize {
        self.inner.client.max_payload()
    }

    /// The server's JetStream domain, if it has one.
    pub(crate) fn domain(&self) -> Option<String> {
        self.inner.client.server_info().domain.filter(|domain| !domain.is_empty())
    }

    /// Whether the first server connected to is part of a cluster.
    pub(crate) fn is_clustered(&self) -> bool {
        self.inner.clustered
    }

    /// Whether messages can be sent right now.
    pub fn is_connected(&self) -> bool {
        link::is_connected(&self.inner.client)
    }

    /// Watches whether the connection is up. A change that reads `true` means that it was lost and restored.
    pub fn connected(&self) -> watch::Receiver<bool> {
        self.inner.link.watch()
    }

    /// How long the caller allowed for the server to become available at startup.
    pub(crate) fn wait(&self) -> Duration {
        self.inner.wait
    }

    pub(crate) fn client(&self) -> &Client {
        &self.inner.client
    }

    pub(crate) fn inbox(&self) -> &Inbox {
        &self.inner.inbox
    }

    /// Completes once the server has reported a permission violation that mentions `what`. A denied request itself gets
    /// no response.
    pub(crate) async fn wait_for_denial(&self, what: &str) {
        while !self.inner.events.permissions_violation().is_some_and(|message| message.contains(what)) {
            tokio::time::sleep(FORBIDDEN_EVERY).await;
        }
    }

    /// How often the client reported that a subscription's messages were dropped unread.
    pub(crate) fn slow_consumers(&self) -> u64 {
        self.inner.events.slow_consumers()
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("connected", &self.is_connected()).finish_non_exhaustive()
    }
}

/// Retries until a server accepts the connection, rejects it permanently, or `wait` elapses.
async fn connect_with_retry(
    wait: Duration,
    login: &Credentials,
    addresses: &[ServerAddr],
    client_options: async_nats::ConnectOptions,
) -> Result<Client, ConnectError> {
    let (servers, started) = (options::format_addresses(addresses), Instant::now());
    let mut report = WaitLog::new(format!("waiting for NATS at {servers}"));
    loop {
        let error = match client_options.clone().connect(addresses).await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };
        let (servers, mut reason) = (servers.clone(), error.to_string());
        if is_auth_failure(&error) {
            return Err(ConnectError::Authorization { servers, kind: format!("{login:?}") });
        }
        if let Some(reason) = tls::failure(&error) {
            return Err(ConnectError::Tls { servers, reason });
        }
        if error.kind() == ConnectErrorKind::Tls {
            return Err(ConnectError::Tls { servers, reason });
        }
        if error.kind() == ConnectErrorKind::TimedOut || reason.contains("got nothing") {
            // A TLS-first server waits for the client's handshake, so it appears to hang until it closes the
            // connection.
            reason.push_str("; a server with handshake_first needs --nats-tls-first");
        }
        if started.elapsed() >= wait {
            return Err(ConnectError::Unreachable { servers, waited: wait, reason });
        }
        report.progress(&reason);
        pause(started + wait).await;
    }
}

/// Whether the server rejected the credentials, so that a retry is pointless.
fn is_auth_failure(error: &async_nats::ConnectError) -> bool {
    if matches!(error.kind(), ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication) {
        return true;
    }
    let server_error = error.source().and_then(|source| source.downcast_ref::<async_nats::ServerError>());
    // Matches errors such as "user authentication revoked". An authentication timeout only means that the server is
    // slow.
    server_error
        .map(|server_error| server_error.to_string().to_lowercase())
        .is_some_and(|server_error| server_error.contains("authentication") && !server_error.contains("timeout"))
}

/// Waits for JetStream by requesting the account statistics, the cheapest request that needs it to work.
async fn check_jetstream(
    client: &Client,
    events: &ConnectionEvents,
    servers: &str,
    wait: Duration,
    started: Instant,
) -> Result<(), ConnectError> {
    let jetstream = ContextBuilder::new().timeout(JETSTREAM_TIMEOUT).build(client.clone());
    let mut report = WaitLog::new(format!("waiting for JetStream at {servers}"));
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
        // In a cluster, the request may arrive before the servers have found each other.
        let server = client.server_info();
        let starting = server.jetstream || server.cluster.is_some();
        match error.kind() {
            AccountErrorKind::JetStreamUnavailable if !starting => return Err(ConnectError::NoJetStream { servers }),
            AccountErrorKind::JetStream(error)
                if error.error_code() == async_nats::jetstream::ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT =>
            {
                return Err(ConnectError::NoJetStream { servers });
            }
            _ if started.elapsed() >= wait => {
                return Err(ConnectError::JetStreamNotReady { servers, waited: wait, reason: error.to_string() });
            }
            _ => report.progress(&error.to_string()),
        }
        pause(started + wait).await;
    }
}

/// Waits for the next attempt, but not past `deadline`.
async fn pause(deadline: Instant) {
    tokio::time::sleep_until(deadline.min(Instant::now() + RETRY_EVERY)).await;
}

/// Logs progress while waiting: immediately, then every `REPORT_EVERY`.
struct WaitLog {
    what: String,
    last: Option<Instant>,
}

impl WaitLog {
    fn new(what: String) -> Self {
        Self { what, last: None }
    }

    fn progress(&mut self, reason: &str) {
        if self.last.is_none_or(|at| at.elapsed() >= REPORT_EVERY) {
            self.last = Some(Instant::now());
            tracing::info!(reason, "{}", self.what);
        }
    }
}
