//! One NATS connection, with its inbox, which receives replies, and its link monitor, which tracks whether it is up.
//!
//! A `Connection` exists only after the server's version has been checked. Start at `Connection::open`. `startup` waits
//! for the server, and `failover` later moves a pair of connections off a server that is isolated from its cluster.

mod failover;
mod startup;

use std::sync::Arc;
use std::time::Duration;

use async_nats::Client;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::connect::link::{self, ConnectionEvents, LinkMonitor};
use crate::connect::options::{ConnectError, ConnectOptions, check_version, format_addresses};
use crate::connect::request::Inbox;
pub(super) use failover::spawn_failover_monitor;
use startup::{check_jetstream, connect_with_retry};

/// How long to wait for JetStream on a client supplied by the caller.
const SUPPLIED_CLIENT_WAIT: Duration = Duration::from_secs(30);
/// Polling interval for permission violations.
const DENIAL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A connection to a supported NATS server. Cheap to clone; closed when the last clone is dropped.
///
/// ```no_run
/// use nats_ring::ConnectOptions;
/// use nats_ring::connect::Connection;
///
/// # async fn example() -> Result<(), nats_ring::BoxError> {
/// let connection = Connection::open(&ConnectOptions::new(["nats://localhost:4222"])).await?;
/// println!("NATS {} accepts {} bytes", connection.server_version(), connection.max_payload());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Connection {
    inner: Arc<ConnectionInner>,
}

struct ConnectionInner {
    client: Client,
    inbox: Inbox,
    link: LinkMonitor,
    events: Arc<ConnectionEvents>,
    startup_timeout: Duration,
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
        let (addresses, _) = options.resolve()?;
        let servers = format_addresses(&addresses);
        check_jetstream(connection.client(), &connection.inner.events, &servers, options.wait, started).await?;
        Ok(connection)
    }

    /// Like `open`, but does not check JetStream. Use it for requests to nodes, which can respond while JetStream is
    /// unavailable.
    ///
    /// # Errors
    /// As [`Connection::open`].
    pub async fn open_core(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let (addresses, credentials) = options.resolve()?;
        let events = ConnectionEvents::new(&options.name);
        let client_options = events.install(options.client_options(&credentials, &addresses).await?);

        let client = connect_with_retry(options.wait, &credentials, &addresses, client_options).await?;
        check_version(&client.server_info().version)?;
        Self::start(client, events, options.wait).await
    }

    /// Wraps a client that the caller created and may continue to use.
    pub(super) async fn from_client(client: Client, name: &str) -> Result<Self, ConnectError> {
        check_version(&client.server_info().version)?;
        let (events, wait) = (ConnectionEvents::new(name), SUPPLIED_CLIENT_WAIT);
        // A client does not reveal the address that it dialled.
        check_jetstream(&client, &events, "the supplied client's address", wait, Instant::now()).await?;
        Self::start(client, events, wait).await
    }

    /// Starts the inbox and the link monitor of a client that has passed its checks.
    async fn start(client: Client, events: Arc<ConnectionEvents>, wait: Duration) -> Result<Self, ConnectError> {
        let inbox = Inbox::open(client.clone(), Arc::clone(&events)).await;
        let inbox = inbox.map_err(|error| ConnectError::Client(format!("NATS client: {error}")))?;
        let link = LinkMonitor::start(client.clone(), Arc::clone(&events));
        let clustered = client.server_info().cluster.is_some();
        Ok(Self { inner: Arc::new(ConnectionInner { client, inbox, link, events, startup_timeout: wait, clustered }) })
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
    pub(crate) fn startup_timeout(&self) -> Duration {
        self.inner.startup_timeout
    }

    pub(crate) fn client(&self) -> &Client {
        &self.inner.client
    }

    pub(crate) fn inbox(&self) -> &Inbox {
        &self.inner.inbox
    }

    /// Completes once the server has reported a permission violation that mentions `subject`. A denied request itself
    /// gets no response.
    pub(crate) async fn wait_for_denial(&self, subject: &str) {
        while !self.inner.events.permissions_violation().is_some_and(|message| message.contains(subject)) {
            tokio::time::sleep(DENIAL_POLL_INTERVAL).await;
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
