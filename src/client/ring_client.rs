//! `RingClient`: connects to an existing ring and routes calls by key. It never writes to the ring's bucket.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::error::ClientError;
use super::parts::ClientParts;
use super::routing::Routing;
use crate::connect::{Connection, Nats, despite_elections};
use crate::coord::nats::{NatsStore, bucket_probe};
use crate::rpc::nats::NatsBus;
use crate::rpc::{CallError, CallOptions, Caller, ConnectivityMonitor, OneCall, Reply, Resend, RoutedCall};
use crate::types::{BootClock, NodeId, PartitionCount, PartitionId, RandomSource, ReadFrom, RingName};

/// Timeout for the initial load of the partition owners.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `close` waits for the background task.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Calls the owners of a ring's keys without joining the ring.
///
/// The client watches the ring's claims, so a call reaches the owner in one hop. It keeps working across reconnects,
/// partition moves and recreation of the ring.
///
/// Cheap to clone. The background task stops when the last clone is dropped, or on [`RingClient::close`].
///
/// ```no_run
/// use nats_ring::{ConnectOptions, RingClient, RingName};
///
/// # async fn example() -> Result<(), nats_ring::BoxError> {
/// let nats = ConnectOptions::new(["nats://localhost:4222"]);
/// let client = RingClient::connect(nats, RingName::new("counters")?).await?;
/// let reply = client.call("user:1", "add", "1").await?;
/// println!("{} responded with {:?}", reply.node, reply.payload);
/// client.close().await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct RingClient {
    inner: Arc<RingClientInner>,
}

struct RingClientInner {
    ring: RingName,
    routing: Arc<Routing>,
    stop: CancellationToken,
    tasks: TaskTracker,
    _stop_on_drop: DropGuard,
}

impl RingClient {
    /// Connects to the named ring, either with a new connection ([`crate::connect::ConnectOptions`]) or over shared
    /// [`crate::connect::Connections`].
    ///
    /// # Errors
    /// Returns [`ClientError::NoSuchRing`] if no node has created the ring; a client never creates one. Also fails if
    /// NATS or the ring's metadata is unusable.
    pub async fn connect(nats: impl Into<Nats>, ring: RingName) -> Result<Self, ClientError> {
        let connection = match nats.into() {
            Nats::Own(options) => Connection::open(&options).await?,
            Nats::Shared(connections) => connections.data().clone(),
        };

        Self::connect_over(&connection, &ring).await
    }

    pub(crate) async fn connect_over(connection: &Connection, ring: &RingName) -> Result<Self, ClientError> {
        let connect = || Self::connect_once(connection, ring.clone());

        despite_elections(connection, connect, |error| matches!(error, ClientError::Store { .. })).await
    }

    async fn connect_once(connection: &Connection, ring: RingName) -> Result<Self, ClientError> {
        let found = NatsStore::find(connection, &ring).await;
        let store = found
            .map_err(|error| ClientError::Store { ring: ring.clone(), reason: error.to_string() })?
            .ok_or_else(|| ClientError::no_such_ring(&ring))?;

        let parts = ClientParts {
            ring,
            store: Arc::new(store),
            bus: Arc::new(NatsBus::new(connection.clone())),
            clock: Arc::new(BootClock),
            chance: RandomSource::real(),
        };

        Self::start_on(parts, Some(connection)).await
    }

    /// Creates a client from its dependencies. Returns once the partition owners are loaded.
    ///
    /// # Errors
    /// As [`RingClient::connect`].
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) async fn start(parts: ClientParts) -> Result<Self, ClientError> {
        Self::start_on(parts, None).await
    }

    /// `connection` is `None` for a client in memory.
    async fn start_on(parts: ClientParts, connection: Option<&Connection>) -> Result<Self, ClientError> {
        let ring = parts.ring.clone();
        let found = parts.find_ring().await?.ok_or_else(|| ClientError::no_such_ring(&ring))?;
        let routing = Routing::new(parts, &found.meta);
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let follow_ring = Arc::clone(&routing).keep_following(found);
        let task_stop = stop.clone();

        let monitor = connection.and_then(|connection| {
            ConnectivityMonitor::spawn_for_client(
                connection,
                &ring,
                bucket_probe(connection, &ring),
                Arc::clone(&routing),
            )
        });

        tasks.spawn(async move {
            task_stop.run_until_cancelled(follow_ring).await;
            drop(monitor);
        });
        tasks.close();

        let client = Self {
            inner: Arc::new(RingClientInner { ring, routing, _stop_on_drop: stop.clone().drop_guard(), stop, tasks }),
        };

        match tokio::time::timeout(FIRST_READ_TIMEOUT, client.inner.routing.wait_until_loaded()).await {
            Ok(()) => Ok(client),
            Err(_) => {
                let reason = format!("partition owners were not loaded within {FIRST_READ_TIMEOUT:?}");
                Err(ClientError::Store { ring: client.inner.ring.clone(), reason })
            }
        }
    }

    /// The ring's name.
    pub fn ring(&self) -> &RingName {
        &self.inner.ring
    }

    /// How many partitions the ring has.
    pub fn partitions(&self) -> PartitionCount {
        self.inner.routing.partitions()
    }

    /// The partition of a key.
    pub fn partition_for(&self, key: impl AsRef<[u8]>) -> PartitionId {
        self.inner.routing.router().partition(key.as_ref())
    }

    /// The last known owner of a key's partition, or `None` if it has no owner.
    pub fn node_for(&self, key: impl AsRef<[u8]>) -> Option<NodeId> {
        let router = self.inner.routing.router();
        router.table().route(router.partition(key.as_ref())).map(|route| route.owner)
    }

    /// The last known owner and epoch of a partition, or `None` if it has no owner.
    #[cfg(feature = "internals")]
    pub fn route(&self, partition: PartitionId) -> Option<crate::rpc::Route> {
        self.inner.routing.router().table().route(partition)
    }

    /// Calls the key's owner, with a payload in [`Form::Native`](crate::Form::Native). See [`RoutedCall`] for the
    /// timeout and retries.
    ///
    /// ```no_run
    /// # async fn example(client: nats_ring::client::RingClient) -> Result<(), nats_ring::rpc::CallError> {
    /// let count = client.call("user:1", "add", "1").await?;
    /// let seen = client.call("user:1", "get", "").read().await?;
    /// # Ok(()) }
    /// ```
    pub fn call<'a>(&'a self, key: impl AsRef<[u8]>, operation: &'a str, payload: impl Into<Bytes>) -> RoutedCall<'a> {
        RoutedCall::new(self, key.as_ref(), operation, payload.into())
    }

    /// Number of times this client has resent a request that may already have been executed, for example after getting
    /// no response.
    pub fn resends(&self) -> u64 {
        self.inner.routing.router().resends()
    }

    fn closed_error(&self, partition: PartitionId) -> CallError {
        CallError::Unavailable { partition, waited: Duration::ZERO, reason: "this client was closed".to_owned() }
    }

    /// Stops the background task and waits up to 2 s for it. Later calls fail; in-flight calls are not affected.
    pub async fn close(&self) {
        self.inner.stop.cancel();
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.inner.tasks.wait()).await;
    }
}

#[async_trait]
impl Caller for RingClient {
    async fn call(&self, key: Bytes, operation: &str, payload: Bytes, timeout: Duration) -> Result<Reply, CallError> {
        self.call_with(key, operation, payload, CallOptions { timeout, resend: Resend::Never }).await
    }

    async fn call_with(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        options: CallOptions,
    ) -> Result<Reply, CallError> {
        let router = self.inner.routing.router();

        if self.inner.stop.is_cancelled() {
            return Err(self.closed_error(router.partition(&key)));
        }

        router.call_owner(key, operation, payload, options).await
    }

    async fn read_from(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        options: (ReadFrom, Duration),
    ) -> Result<(Reply, Option<Duration>), CallError> {
        let router = self.inner.routing.router();

        if self.inner.stop.is_cancelled() {
            return Err(self.closed_error(router.partition(&key)));
        }

        router.read_from(key, operation, payload, options).await
    }

    fn partitions(&self) -> Option<PartitionCount> {
        self.inner.routing.router().partitions()
    }

    fn partition_of(&self, key: &[u8]) -> Option<PartitionId> {
        Some(self.partition_for(key))
    }

    fn client_router(&self) -> Option<Arc<dyn std::any::Any + Send + Sync>> {
        if self.inner.stop.is_cancelled() { None } else { Some(self.inner.routing.router()) }
    }

    async fn call_many(&self, calls: Vec<OneCall>, timeout: Duration) -> Vec<Result<Reply, CallError>> {
        let router = self.inner.routing.router();

        if self.inner.stop.is_cancelled() {
            return calls.iter().map(|call| Err(self.closed_error(router.partition(&call.key)))).collect();
        }

        router.call_many(calls, timeout).await
    }
}
