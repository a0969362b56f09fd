//! One NATS connection, with its inbox, which receives replies, and its link monitor, which tracks whether it is up.
//!
//! A `Connection` exists only after the server's version has been checked. Start at `Connection::open`. `startup` waits
//! for the server. `probing` tests servers, `server_change` moves to one, and `heartbeat_watch` does so for heartbeats.
//! `payload_query` follows the account's `max_payload`, and `recovery` acts on the server's notices.
//! `server_pool` remembers the discovered servers.
//! `client_thread` keeps the client library's blocking reads off the caller's runtime.

mod client_thread;
mod heartbeat_watch;
mod payload_query;
mod probing;
mod recovery;
mod server_change;
mod server_pool;
mod startup;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_nats::Client;
use async_nats::jetstream::Context;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::connect::link::{
    self, ConnectionEvents, LinkMonitor, PayloadLimit, Resubscribe, ResubscribeRequests, ServerChoice,
};
use crate::connect::options::{ConnectError, ConnectOptions, ResolvedOptions, check_version, format_addresses};
use crate::connect::request::Inbox;
use crate::types::run_catching_panic;
use client_thread::ClientThread;
use futures::FutureExt;
pub(super) use heartbeat_watch::spawn_heartbeat_watch;
use payload_query::PayloadQuery;
use server_pool::retain_discovered_servers;
use startup::{JetStreamWait, check_jetstream, connect_with_retry, is_account_info, jetstream_context};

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
    /// `None` for a supplied client.
    resolved: Option<Arc<ResolvedOptions>>,
    /// `None` for a supplied client.
    server_choice: Option<Arc<ServerChoice>>,
    /// Why the connection last left a faulty server, and when.
    departure: Mutex<Option<(String, Instant)>>,
    /// When a scout last met a connection limit.
    last_full_at: Mutex<Option<tokio::time::Instant>>,
    bucket_failures: AtomicU64,
    watch_messages: AtomicU64,
    payload_limit: PayloadLimit,
    payload_limit_outdated: Arc<Notify>,
    clustered: bool,
    /// Replaces the startup timeout in the waits for JetStream.
    cluster_timeout: OnceLock<Duration>,
    tasks: Mutex<JoinSet<()>>,
}

/// What a connection has received so far.
#[derive(Clone, Copy)]
pub(crate) struct Traffic {
    pub(crate) bytes: u64,
    /// Without those that watches on a bucket have read, so it can decrease.
    pub(crate) messages: u64,
    pub(crate) responses: u64,
}

impl Connection {
    /// Connects and checks the server's version and JetStream. Retries for up to `options.wait`.
    ///
    /// # Errors
    /// Returns a [`ConnectError`] whose message gives the problem and its remedy.
    pub async fn open(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let started = Instant::now();
        let (connection, resolved) = Self::connect(options).await?;
        connection.wait_for_jetstream(started).await?;
        connection.follow_reported_payload_limit(resolved);

        Ok(connection)
    }

    /// Like `open`, but waits for the JetStream of a cluster for `cluster_timeout`, now and later.
    #[cfg(feature = "cli")]
    pub(crate) async fn open_patiently(
        options: &ConnectOptions,
        cluster_timeout: Duration,
    ) -> Result<Self, ConnectError> {
        let started = Instant::now();
        let (connection, resolved) = Self::connect(options).await?;

        if connection.is_clustered() {
            connection.inner.cluster_timeout.get_or_init(|| cluster_timeout);
        }

        connection.wait_for_jetstream(started).await?;
        connection.follow_reported_payload_limit(resolved);

        Ok(connection)
    }

    /// Like `open`, but does not check JetStream. Use it for requests to nodes, which can respond while JetStream is
    /// unavailable.
    ///
    /// # Errors
    /// As [`Connection::open`].
    pub async fn open_core(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let (connection, resolved) = Self::connect(options).await?;

        // Without a round trip, the client may not have read the account's limit yet.
        let query = connection.payload_query(resolved);
        let is_known = query.run_once().await.is_some();
        connection.follow_payload_limit(query, is_known);

        Ok(connection)
    }

    fn payload_query(&self, resolved: Arc<ResolvedOptions>) -> PayloadQuery {
        PayloadQuery {
            client: self.inner.client.clone(),
            resolved,
            limit: self.inner.payload_limit.clone(),
            outdated: Arc::clone(&self.inner.payload_limit_outdated),
        }
    }

    /// Starts from the limit that the client reports, which includes the account's after the first round trip.
    fn follow_reported_payload_limit(&self, resolved: Arc<ResolvedOptions>) {
        self.inner.payload_limit.set_announced(self.inner.client.max_payload());
        self.follow_payload_limit(self.payload_query(resolved), true);
    }

    fn follow_payload_limit(&self, query: PayloadQuery, is_known: bool) {
        let connected = self.connected();

        self.spawn(async move {
            while run_catching_panic("max_payload query", query.follow(connected.clone(), is_known)).await {}
        });
    }

    /// Like `open`, for a connection whose messages are too small for the account's payload limit to matter.
    pub(super) async fn open_for_heartbeats(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let started = Instant::now();
        let (connection, _) = Self::connect(options).await?;
        connection.wait_for_jetstream(started).await?;

        Ok(connection)
    }

    async fn connect(options: &ConnectOptions) -> Result<(Self, Arc<ResolvedOptions>), ConnectError> {
        let resolved = Arc::new(ResolvedOptions::new(options).await?);
        let events = ConnectionEvents::new(&options.name, options.inbox_prefix.as_deref());
        let choice = ServerChoice::new(Arc::clone(&resolved));
        let thread =
            if resolved.client_reads_system_certificates() { Some(ClientThread::start().await?) } else { None };

        // The client may outlive this connection, so the client is what keeps its thread running.
        let client_options =
            events.install(resolved.client_options()?, Arc::clone(&resolved), Arc::clone(&choice), thread.clone());
        let max_wait = options.wait;
        let target = Arc::clone(&resolved);
        let first_choice = Arc::clone(&choice);
        let connecting = async move { connect_with_retry(max_wait, &target, &first_choice, client_options).await };

        let client = match thread {
            Some(thread) => thread.run(connecting).await??,
            None => connecting.await?,
        };

        let connection = Self::start(client, events, Some(Arc::clone(&resolved)), Some(choice)).await?;
        connection.spawn(retain_discovered_servers(connection.client().clone(), connection.connected()));

        Ok((connection, resolved))
    }

    /// Wraps a client that the caller created and may continue to use.
    pub(super) async fn from_client(client: Client, name: &str) -> Result<Self, ConnectError> {
        let connection = Self::start(client, ConnectionEvents::new(name, None), None, None).await?;
        connection.wait_for_jetstream(Instant::now()).await?;
        Ok(connection)
    }

    /// Checks the server's version, and starts the client's inbox and background tasks.
    async fn start(
        client: Client,
        events: Arc<ConnectionEvents>,
        resolved: Option<Arc<ResolvedOptions>>,
        server_choice: Option<Arc<ServerChoice>>,
    ) -> Result<Self, ConnectError> {
        let server = client.server_info();
        check_version(&server.version)?;

        let payload_limit = PayloadLimit::new(client.clone());
        let inbox = Inbox::open(client.clone(), payload_limit.clone(), Arc::clone(&events)).await;
        let inner = ConnectionInner {
            inbox: inbox.map_err(|error| ConnectError::Client(format!("NATS client: {error}")))?,
            link: LinkMonitor::start(client.clone(), Arc::clone(&events)),
            clustered: server.cluster.is_some() || resolved.as_ref().is_some_and(|resolved| resolved.domain.is_some()),
            cluster_timeout: OnceLock::new(),
            client,
            events,
            resolved,
            server_choice,
            departure: Mutex::default(),
            last_full_at: Mutex::default(),
            bucket_failures: AtomicU64::new(0),
            watch_messages: AtomicU64::new(0),
            payload_limit,
            payload_limit_outdated: Arc::default(),
            tasks: Mutex::default(),
        };

        let connection = Self { inner: Arc::new(inner) };
        let weak = Arc::downgrade(&connection.inner);
        let events = Arc::clone(&connection.inner.events);

        connection.spawn(async move {
            while run_catching_panic("connection recovery", recovery::recover(&weak, &events)).await {}
        });

        Ok(connection)
    }

    async fn wait_for_jetstream(&self, started: Instant) -> Result<(), ConnectError> {
        let servers = match self.resolved_options() {
            Some(resolved) => format_addresses(&resolved.addresses),
            // A client does not reveal the address that it dialled.
            None => "the supplied client's address".to_owned(),
        };

        let domain = self.configured_domain();
        let limits = JetStreamWait { without_responders: self.startup_timeout(), otherwise: self.jetstream_timeout() };
        let check = || check_jetstream(self.client(), &self.inner.events, &servers, domain, limits, started);

        self.on_server_that_answers(&self.jetstream_probe("INFO", is_account_info), check).await
    }

    /// Runs `task` until the connection is dropped.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.inner.tasks.lock().spawn(task.boxed());
    }

    /// Version of the connected server.
    pub fn server_version(&self) -> String {
        self.inner.client.server_info().version
    }

    /// Largest message that the server accepts from this user, in bytes, including headers. It follows changes of the
    /// limit.
    pub fn max_payload(&self) -> usize {
        self.inner.payload_limit.bytes()
    }

    /// Records the payload limit that was announced to another connection with the same credentials.
    pub(super) fn on_announced_max_payload(&self, bytes: usize) {
        if bytes != self.max_payload() {
            self.inner.payload_limit.set_announced(bytes);
            self.inner.payload_limit_outdated.notify_one();
        }
    }

    /// `None` for a supplied client.
    pub(super) fn resolved_options(&self) -> Option<&Arc<ResolvedOptions>> {
        self.inner.resolved.as_ref()
    }

    /// The JetStream domain that the URLs name.
    pub(crate) fn configured_domain(&self) -> Option<&str> {
        self.resolved_options()?.domain.as_deref()
    }

    /// The JetStream domain in use, if it has a name.
    pub(crate) fn domain(&self) -> Option<String> {
        let of_server = || self.inner.client.server_info().domain.filter(|domain| !domain.is_empty());
        self.configured_domain().map(str::to_owned).or_else(of_server)
    }

    /// The JetStream API of that domain.
    pub(crate) fn jetstream(&self, timeout: Duration) -> Context {
        jetstream_context(self.client(), self.configured_domain(), timeout)
    }

    /// Whether there are several servers: the first one connected to is part of a cluster, or the URLs name a domain.
    pub(crate) fn is_clustered(&self) -> bool {
        self.inner.clustered
    }

    /// Whether a reconnect may lead to another server.
    pub(crate) fn has_other_servers(&self) -> bool {
        self.is_clustered() || self.resolved_options().is_some_and(|resolved| resolved.addresses.len() > 1)
    }

    pub(crate) fn server_name(&self) -> String {
        self.inner.client.server_info().server_name
    }

    pub(crate) fn traffic(&self) -> Traffic {
        let statistics = self.inner.client.statistics();
        let watch_messages = self.inner.watch_messages.load(Ordering::Relaxed);

        Traffic {
            bytes: statistics.in_bytes.load(Ordering::Relaxed),
            messages: statistics.in_messages.load(Ordering::Relaxed).saturating_sub(watch_messages),
            responses: self.inner.inbox.arrivals(),
        }
    }

    pub(crate) fn record_watch_message(&self) {
        self.inner.watch_messages.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a write or a watch got no response from a ring's bucket, which may be this server's fault.
    pub(crate) fn record_bucket_failure(&self) {
        self.inner.bucket_failures.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn bucket_failures(&self) -> u64 {
        self.inner.bucket_failures.load(Ordering::Relaxed)
    }

    pub(crate) fn record_departure(&self, description: String) {
        *self.inner.departure.lock() = Some((description, Instant::now()));
    }

    /// Describes why the connection left a faulty server, if it did so within this time.
    pub(crate) fn departure_within(&self, max_age: Duration) -> Option<String> {
        let (description, at) = self.inner.departure.lock().clone()?;
        (at.elapsed() < max_age).then_some(description)
    }

    /// Whether messages can be sent right now.
    pub fn is_connected(&self) -> bool {
        link::is_connected(&self.inner.client) && !self.is_closed()
    }

    /// Whether the client's task has ended, so that it will never reconnect.
    pub(super) fn is_closed(&self) -> bool {
        self.inner.events.is_closed()
    }

    /// Waits until [`Self::is_closed`] holds.
    pub(super) async fn closed(&self) {
        self.inner.events.closed().await;
    }

    pub(super) fn name(&self) -> &str {
        self.inner.events.connection()
    }

    /// Watches whether the connection is up. A change that reads `true` means that it was lost and restored.
    pub fn connected(&self) -> watch::Receiver<bool> {
        self.inner.link.watch()
    }

    /// How long the caller allowed for the server to become available at startup.
    pub(crate) fn startup_timeout(&self) -> Duration {
        self.resolved_options().map_or(SUPPLIED_CLIENT_WAIT, |resolved| resolved.options.wait)
    }

    /// How long a client waits for JetStream to work.
    pub(crate) fn jetstream_timeout(&self) -> Duration {
        self.cluster_timeout().unwrap_or_else(|| self.startup_timeout())
    }

    /// The longer wait for JetStream, if the connection was opened patiently to a cluster.
    pub(crate) fn cluster_timeout(&self) -> Option<Duration> {
        self.inner.cluster_timeout.get().copied()
    }

    /// Whether a failure of JetStream may end by itself. A request for a bucket or a journal that NATS has denied
    /// fails in the same way as one that gets no response.
    pub(crate) fn may_be_electing(&self) -> bool {
        let names_store = |reason: String| reason.contains("KV_") || reason.contains(".journal-");
        let is_denied = self.inner.events.permissions_violation().is_some_and(names_store);

        self.is_clustered() && !is_denied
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

    /// The requests to subscribe to `subject` again, after the server has rejected or removed that subscription.
    pub(crate) fn resubscribe_requests(&self, subject: &str) -> ResubscribeRequests {
        self.inner.events.resubscribe_requests(subject)
    }

    /// Reports that the server does not have this connection's subscription to `subject`. If no error has said so, as
    /// with a supplied client, others may be missing too, and the connection reconnects.
    pub(crate) fn on_missing_subscription(&self, subject: &str, reason: String) {
        let is_known = self.inner.events.lost_subscriptions().reason(&Resubscribe::Subject(subject.into())).is_some();
        if !is_known {
            self.inner.events.on_lost(Resubscribe::All, reason);
        }
    }

    /// Why an inbox, or a subscription to a subject that starts with `prefix`, is currently missing.
    pub(super) fn lost_subscription(&self, prefix: &str) -> Option<String> {
        self.inner.events.lost_subscriptions().reason_under(prefix)
    }

    /// The node subject to which the server has rejected a publish in the last few seconds, if any.
    pub(crate) fn denied_publish(&self) -> Option<String> {
        self.inner.events.denied_publish()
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
