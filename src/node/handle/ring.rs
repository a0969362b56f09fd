//! The handle to a running node, used by services and front ends.
//!
//! The handle reads the node's state through watch channels, which outlive each incarnation. Start at
//! `Ring::start_with_checkpoints`. `report` and `monitor` add the methods for status and health.

use std::any::Any;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;

use super::network::NodeNetwork;
use super::queries::{Queries, QueryContext};
use super::self_probe::SelfProbe;
use crate::journal::{Journal, JournalPage, JournalQuery};
use crate::node::base::{LeaveSignal, NodeParts, RingShape, Withdrawal, log_panic};
use crate::node::driver::{NodeCommand, NodeError, NodeRunner};
use crate::node::events::EventSender;
use crate::node::membership::{IncarnationView, RingIdentity, SharedMachine, in_sync_lookup, initial_config, meta};
use crate::node::persistence::{PersistenceAlert, RetainedCell};
use crate::ring::Event;
#[cfg(feature = "http")]
use crate::rpc::subject::{self, Intent};
use crate::rpc::{
    Bus, CallError, CallOptions, Caller, OneCall, Reply, Route, RouteTable, RoutedCall, Router, RouterParts,
};
use crate::service::{Gate, ServiceError};
use crate::types::{ErrorCode, NodeId, NodeName, PartitionCount, PartitionId, ReadFrom, RingName, Time};

/// Time allowed for writing the journal's last entries after the node has ended. It covers the 2 s wait for a lost
/// acknowledgement, followed by recreating the stream and sending the entries again.
pub(super) const JOURNAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of the node's main task, or `None` while it is running.
type NodeExit = Option<Result<(), NodeError>>;

/// A node of a ring, running in the background. Cheap to clone; when the last clone is dropped, the node drains.
///
/// [`NodeBuilder::start`](crate::NodeBuilder::start) returns it.
///
/// ```no_run
/// # async fn example(ring: nats_ring::Ring) -> Result<(), nats_ring::BoxError> {
/// ring.ready().await?;
/// println!("partition {} is local: {}", ring.partition_for("user:1"), ring.owns_key("user:1"));
///
/// // Runs on the key's owner, whichever node that is.
/// let reply = ring.call("user:1", "add", "1").await?;
///
/// // Hands off this node's partitions, then leaves.
/// ring.shutdown().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Ring {
    pub(super) inner: Arc<RingInner>,
}

/// A [`Ring`] that does not keep its node alive. Cheap to clone.
///
/// ```no_run
/// # fn example(ring: nats_ring::Ring) {
/// let weak = ring.downgrade();
/// tokio::spawn(async move {
///     while let Some(owned) = weak.upgrade().map(|ring| ring.status().owned()) {
///         println!("{owned} partitions");
///         tokio::time::sleep(std::time::Duration::from_secs(10)).await;
///     }
/// });
/// # }
/// ```
#[derive(Clone)]
pub struct WeakRing {
    /// Always a `RingInner`. With the type erased, the compiler need not prove that every part of a node is `Send` and
    /// `Sync`, which took two seconds for each `async_trait` method of a type that holds a `WeakRing`.
    inner: Weak<dyn Any + Send + Sync>,
}

impl WeakRing {
    /// Returns a strong handle, if one still exists.
    pub fn upgrade(&self) -> Option<Ring> {
        let inner = self.inner.upgrade()?.downcast().ok()?;
        Some(Ring { inner })
    }
}

pub(super) struct RingInner {
    pub(super) parts: Arc<NodeParts>,
    pub(super) shape: RingShape,
    pub(super) router: Arc<Router>,
    pub(super) events: EventSender,
    pub(super) view: watch::Receiver<IncarnationView>,
    /// The current incarnation's gate, which is open while the lease allows the node to act. Each incarnation sends a
    /// new gate.
    pub(super) gates: watch::Receiver<Arc<Gate>>,
    commands: watch::Sender<NodeCommand>,
    pub(super) withdrawal: Withdrawal,
    ended: watch::Receiver<NodeExit>,
    pub(super) started: Time,
    pub(super) journal: OnceLock<NodeJournal>,
    /// Unset for an in-memory node.
    pub(super) self_probe: OnceLock<Arc<SelfProbe>>,
    /// `None` for an in-memory node.
    pub(super) network: Option<NodeNetwork>,
    pub(super) persistence_alert: PersistenceAlert,
    /// Whether the node is not ready yet because of its `roll_call`.
    pub(super) is_calling_roll: AtomicBool,
    /// Cancelled once a drain has been announced.
    pub(super) shutting_down: CancellationToken,
    queries: Arc<QueryContext>,
}

/// A node's access to the journal.
pub(super) struct NodeJournal {
    pub(super) reader: Journal,
    /// Cancelled when the writer has finished. `None` if this node does not write to the journal.
    pub(super) writer_finished: Option<CancellationToken>,
    /// The reason that the last write failed, until a write succeeds.
    pub(super) write_error: watch::Receiver<Option<String>>,
}

impl Ring {
    /// Creates or validates the ring's metadata and starts the node. [`Ring::status`] reports when it is serving.
    ///
    /// # Errors
    ///
    /// [`NodeError::Meta`] if the ring was created with different settings, or its bucket cannot be used.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) async fn start(parts: NodeParts) -> Result<Self, NodeError> {
        Self::start_with_checkpoints(parts, None, None).await
    }

    /// Like `start`, with a write-ahead log and checkpoints every `checkpoint_interval`, if set.
    pub(crate) async fn start_with_checkpoints(
        parts: NodeParts,
        checkpoint_interval: Option<Duration>,
        network: Option<NodeNetwork>,
    ) -> Result<Self, NodeError> {
        let parts = Arc::new(parts);
        let persistence_alert = PersistenceAlert::default();
        let (persistence, ring_file) =
            NodeRunner::open_persistence(&parts, checkpoint_interval, &persistence_alert).await?;
        let agreed = meta::agree_at_startup(&parts, ring_file.as_ref()).await?;
        let shape = agreed.shape.clone();
        let table = RouteTable::new(parts.ring.clone(), shape.partitions);
        let clock = Arc::clone(&parts.clock);

        let router = Arc::new(
            Router::new(RouterParts {
                bus: Arc::clone(&parts.bus),
                table,
                clock: Arc::clone(&clock),
                chance: parts.chance.clone(),
                key_hash: shape.key_hash,
                partitions: shape.partitions,
            })
            .with_process(parts.process.clone())
            .with_observer(Arc::clone(&parts.observer)),
        );

        let events = EventSender::new(parts.ring.clone(), parts.node.clone());
        let (view_sender, view) = watch::channel(IncarnationView::default());
        router.set_in_sync_lookup(in_sync_lookup(view.clone()));

        let (gate_sender, gates) = watch::channel(Gate::closed(Arc::clone(&clock)));
        let (commands, command_receiver) = watch::channel(NodeCommand::Run);
        let (ended_sender, ended) = watch::channel(None);
        let queries = Arc::new(QueryContext::default());
        let withdrawal = Withdrawal::default();
        let identity = RingIdentity::new(shape.clone(), parts.service.builtin_hooks().exclusive_kind);
        let leave = LeaveSignal::default();
        let identity_task =
            parts.process.spawn(identity.clone().serve(Arc::clone(&parts.bus), parts.ring.clone(), view.clone()));

        let runner = NodeRunner {
            ring_identity: identity,
            parts: Arc::clone(&parts),
            router: Arc::clone(&router),
            events: events.clone(),
            view: view_sender,
            gates: gate_sender,
            commands: command_receiver,
            queries: queries.clone(),
            leave: leave.clone(),
            withdrawal: withdrawal.clone(),
            withdrawal_in_force: withdrawal.latest(),
            network: network.as_ref().map(NodeNetwork::subscribe),
            retained: RetainedCell::default(),
            persistence,
        };

        let started = clock.now();
        let network_at_exit = network.clone();
        let main_task = parts.process.spawn_main(runner.run(agreed, ring_file));
        parts.process.spawn(async move {
            let joined = main_task.await;
            identity_task.abort();

            let result = match joined {
                Ok(Some(result)) => result,
                Ok(None) => return,
                Err(panic) => Err(NodeError::GaveUp(format!("the node's main loop stopped: {panic}"))),
            };

            let result = match network_at_exit {
                Some(network) => network.final_result(result),
                None => result,
            };

            ended_sender.send_replace(Some(result));
        });

        if initial_config::needs_comparison(&parts) {
            parts.process.spawn(initial_config::compare(Arc::clone(&parts), view.clone()));
        }

        let inner = RingInner {
            parts,
            shape,
            router,
            events,
            view,
            gates,
            commands,
            withdrawal,
            ended,
            started,
            journal: OnceLock::new(),
            self_probe: OnceLock::new(),
            network,
            is_calling_roll: AtomicBool::new(false),
            shutting_down: CancellationToken::new(),
            persistence_alert,
            queries,
        };

        let ring = Self { inner: Arc::new(inner) };
        let _ = ring.inner.queries.ring.set(ring.downgrade());

        if let Some(network) = ring.inner.network.clone() {
            ring.spawn_background("connection watch", network.leave_when_closed(leave));
        }

        Ok(ring)
    }

    /// Waits until the node holds its lease, is in the plan, and has loaded the routing table. Calls need not wait for
    /// this, because they wait for the key's owner themselves.
    ///
    /// The node's replicas may still be syncing. For a readiness probe that paces a rolling restart, use
    /// [`Status::not_ready`](crate::node::Status::not_ready) instead.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node ended first, for example because its name is in use.
    pub async fn ready(&self) -> Result<(), NodeError> {
        let mut view = self.inner.view.clone();
        loop {
            view.mark_unchanged();

            // Check `has_joined` first, because building a status is expensive.
            let machine = self.shared_machine();
            let joined = machine.is_some_and(|machine| machine.lock().has_joined());
            if joined && self.serving_status().not_ready.is_none() {
                return Ok(());
            }

            tokio::select! {
                biased;
                exit = self.wait() => {
                    return exit.and_then(|()| Err(NodeError::GaveUp("the node has left the ring".to_owned())));
                }
                // The node's main task updates the view several times a second, until the node ends.
                _ = view.changed() => {}
            }
        }
    }

    /// Asks the node to hand off its partitions and leave. Returns immediately; see [`Ring::wait`].
    pub fn drain(&self) {
        self.inner.commands.send_replace(NodeCommand::Drain);
    }

    /// Gives up all partitions without a handoff, and stays out of the ring until [`Ring::rejoin`]. Use it when the
    /// service has lost its state or cannot work.
    ///
    /// The service gets `on_release(Lost)` and `discard`, its replicas are dropped, and other nodes take over as after
    /// a crash. This returns once those hooks have finished or the node has ended, so do not await it in a hook. The
    /// node still routes [calls](Ring::call). It reports `reason` in its status and in the `service-down` alert;
    /// calling this again only replaces the reason.
    pub async fn withdraw(&self, reason: impl Into<String>) {
        tokio::select! {
            biased;
            () = self.inner.withdrawal.withdraw(reason.into()) => {}
            () = self.ended() => {}
        }
    }

    /// Lets a withdrawn node join again. It receives partitions at new epochs. Does nothing on any other node.
    pub fn rejoin(&self) {
        self.inner.withdrawal.rejoin();
    }

    /// Reports that a drain will follow, so that operators no longer count on this node.
    #[cfg(feature = "cli")]
    pub(crate) fn announce_drain(&self) {
        self.inner.shutting_down.cancel();
    }

    /// Whether a drain has been announced.
    #[cfg(feature = "cli")]
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.inner.shutting_down.is_cancelled()
    }

    /// Waits until the node has ended.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if it ended for any reason other than a clean leave.
    pub async fn wait(&self) -> Result<(), NodeError> {
        let mut ended = self.inner.ended.clone();
        match ended.wait_for(Option::is_some).await {
            Ok(result) => result.clone().unwrap_or(Ok(())),
            Err(_) => Err(NodeError::GaveUp("the node's task has stopped".to_owned())),
        }
    }

    /// Drains and waits until the node has left.
    ///
    /// # Errors
    /// As [`Ring::wait`].
    pub async fn shutdown(&self) -> Result<(), NodeError> {
        self.drain();
        let exit = self.wait().await;
        self.flush_journal().await;

        exit
    }

    /// Installs the handler for queries. Only the first call has an effect. See [`Queries`] for an example.
    pub fn answer_queries(&self, queries: Arc<dyn Queries>) {
        let _ = self.inner.queries.handler.set(queries);
    }

    /// Returns a handle that does not keep the node alive. Use it in services and anything else that the node owns.
    pub fn downgrade(&self) -> WeakRing {
        WeakRing { inner: Arc::<RingInner>::downgrade(&self.inner) }
    }

    /// Subscribes to future events. A slow subscriber loses the oldest events and receives their count.
    pub fn events(&self) -> broadcast::Receiver<Arc<Event>> {
        self.inner.events.subscribe()
    }

    /// Announces the ring's identity to every reachable node that uses the same ring name, so that two different rings
    /// with one name are detected.
    pub(super) async fn announce(&self) {
        let RingInner { parts, shape, .. } = &*self.inner;
        RingIdentity::new(shape.clone(), parts.service.builtin_hooks().exclusive_kind)
            .announce(&*parts.bus, &parts.ring)
            .await;
    }

    /// The node's current or last incarnation, or `None` before its first lease. It identifies the lease that a
    /// supervising process must end if this one dies.
    pub fn node_id(&self) -> Option<NodeId> {
        self.inner.view.borrow().machine.as_ref()?.lock().id()
    }

    /// The node's core NATS connection, which the cache's change feed and watches need.
    pub fn bus(&self) -> Arc<dyn Bus> {
        Arc::clone(&self.inner.parts.bus)
    }

    pub(crate) fn ring_name(&self) -> &RingName {
        &self.inner.parts.ring
    }

    /// This node's name.
    pub fn name(&self) -> &NodeName {
        &self.inner.parts.node
    }

    /// The partition of a key.
    pub fn partition_for(&self, key: impl AsRef<[u8]>) -> PartitionId {
        self.inner.router.partition(key.as_ref())
    }

    /// The owner of a key's partition, according to the local routing table.
    pub fn node_for(&self, key: impl AsRef<[u8]>) -> Option<NodeId> {
        self.inner.router.table().route(self.partition_for(key)).map(|route| route.owner)
    }

    /// Whether this node currently owns the key, according to its local state.
    pub fn owns_key(&self, key: impl AsRef<[u8]>) -> bool {
        self.inner.router.serves(self.partition_for(key))
    }

    /// The partitions this node owns.
    pub fn owned_partitions(&self) -> Vec<PartitionId> {
        let status = self.status();
        status
            .partitions
            .iter()
            .filter(|entry| entry.owner.as_ref() == Some(&status.node))
            .map(|entry| entry.partition)
            .collect()
    }

    /// Calls the key's owner, local or remote, with a payload in the service's own encoding. See [`RoutedCall`] for
    /// timeouts.
    ///
    /// ```no_run
    /// # async fn example(ring: nats_ring::node::Ring) -> Result<(), nats_ring::rpc::CallError> {
    /// let count = ring.call("user:1", "add", "1").await?;
    /// let seen = ring.call("user:1", "get", "").read().await?;
    /// # Ok(()) }
    /// ```
    pub fn call<'a>(&'a self, key: impl AsRef<[u8]>, operation: &'a str, payload: impl Into<Bytes>) -> RoutedCall<'a> {
        RoutedCall::new(self, key.as_ref(), operation, payload.into())
    }

    /// Checks that some member offers the operation to plain clients. A front end must do so before it calls an
    /// operation that its client has named.
    #[cfg(feature = "cli")]
    pub(crate) fn check_operation(&self, operation: &str) -> Result<(), ServiceError> {
        crate::rpc::server::check_offered(&*self.inner.parts.service, self.inner.router.table(), operation, &[])
    }

    /// The partition's owner and epoch.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn route(&self, partition: PartitionId) -> Option<Route> {
        self.inner.router.table().route(partition)
    }

    /// The partition's in-sync set as known to this node, with the owner first.
    pub fn replicas(&self, partition: PartitionId) -> Vec<NodeName> {
        if !self.inner.shape.partitions.contains(partition) {
            return Vec::new();
        }

        let machine = self.shared_machine();
        machine.map(|machine| machine.lock().copies_report(partition).in_sync).unwrap_or_default()
    }

    /// The partitions that other nodes own and of which this node has an in-sync replica, as far as it knows.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn copies_held(&self) -> Vec<PartitionId> {
        let machine = self.shared_machine();
        let Some(machine) = machine else { return Vec::new() };

        machine.lock().followed()
    }

    /// The ring's default read preference at *eventual* consistency.
    #[cfg(feature = "http")]
    pub(crate) fn reads_from(&self) -> ReadFrom {
        self.inner.router.table().read_preference()
    }

    /// Reads a page of the ring's journal, which includes the entries of all nodes.
    ///
    /// # Errors
    /// [`ServiceError`](crate::ServiceError) if the query is invalid, or the journal cannot be read.
    pub async fn journal(&self, query: &JournalQuery) -> Result<JournalPage, ServiceError> {
        let in_memory = || ServiceError::new(ErrorCode::NotFound, "a ring that runs without NATS has no journal");
        self.inner.journal.get().ok_or_else(in_memory)?.reader.read(query).await
    }

    /// Waits briefly for the last entries to be written after the node has ended.
    pub(crate) async fn flush_journal(&self) {
        if let Some(writer_finished) = self.inner.journal.get().and_then(|journal| journal.writer_finished.as_ref()) {
            let _ = tokio::time::timeout(JOURNAL_FLUSH_TIMEOUT, writer_finished.cancelled()).await;
        }
    }

    /// Messages dropped because a subscription's reader was too slow.
    #[cfg(feature = "http")]
    pub(crate) fn dropped_messages(&self) -> u64 {
        self.inner.parts.bus.dropped()
    }

    /// Number of requests that this node has resent because no response arrived.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn resends(&self) -> u64 {
        self.inner.router.resends()
    }

    /// The ring's identity and partitioning, as they were when this node started.
    ///
    /// ```no_run
    /// # fn example(ring: nats_ring::Ring) {
    /// for partition in ring.shape().partitions.ids() {
    ///     println!("{partition}: {:?}", ring.replicas(partition));
    /// }
    /// # }
    /// ```
    pub fn shape(&self) -> &RingShape {
        &self.inner.shape
    }

    /// Whether a request from this node to itself over NATS completes in time. This is the only quick way to detect a
    /// half-open connection, which gives neither responses nor errors.
    #[cfg(feature = "http")]
    pub(crate) async fn reaches_itself(&self, timeout: Duration) -> bool {
        let machine = self.shared_machine();
        let Some(me) = machine.and_then(|machine| machine.lock().id()) else { return false };

        let parts = &self.inner.parts;
        let subject = Intent::Status.at(&subject::node(&parts.ring, &me));
        parts.bus.request(&subject, Vec::new(), Bytes::new(), timeout).await.is_ok()
    }

    /// Returns the records of ended leases that have not been written for `retention`, and removes them from the state
    /// machine's view. The ring's bucket is not changed.
    #[cfg(feature = "testing")]
    pub(crate) fn take_stale(&self, retention: Duration) -> Vec<crate::ring::StaleRecords> {
        let Some(machine) = self.shared_machine() else { return Vec::new() };
        let stale = machine.lock().stale_records(retention);

        machine.defer(crate::ring::StaleRecords::deleted(&stale));
        stale
    }

    /// Whether the key's owner is a sidecar without state. `None` if the owner is not known.
    #[cfg(feature = "cli")]
    pub(crate) fn is_owned_by_sidecar(&self, key: &[u8]) -> Option<bool> {
        let owner = self.node_for(key)?;

        self.shared_machine()?.lock().is_plain_sidecar(&owner)
    }

    /// Whether no member is known to be anything else than a sidecar without state.
    #[cfg(feature = "cli")]
    pub(crate) fn has_only_sidecars(&self) -> bool {
        let peers = self.shared_machine().and_then(|machine| machine.lock().peer_services());

        peers.iter().flatten().all(|(_, facts)| facts.is_plain_sidecar())
    }

    /// The facts that a member announces.
    #[cfg(feature = "http")]
    pub(crate) fn facts_of(&self, node: &NodeName) -> Option<crate::coord::MemberFacts> {
        self.shared_machine()?.lock().facts_of(node).cloned()
    }

    /// Whether this node has a valid lease, or is within the time for which it may serve without one.
    pub(crate) fn may_serve(&self) -> bool {
        let gate = self.inner.gates.borrow();

        !gate.margin().is_zero() || !gate.suspension_margin().is_zero()
    }

    /// The operations of the requests that wait for their key on this node, oldest first.
    pub(crate) fn queued_operations(&self, key: &[u8]) -> Vec<String> {
        let server = self.inner.router.server();

        server.map(|server| server.queued_operations(self.partition_for(key), key)).unwrap_or_default()
    }

    /// The state machine of the current or last incarnation.
    pub(super) fn shared_machine(&self) -> Option<SharedMachine> {
        self.inner.view.borrow().machine.clone()
    }

    /// The time limit for one execution on this node.
    pub(crate) fn call_timeout(&self) -> Duration {
        self.inner.parts.limits.execution
    }

    /// Resolves when the node has ended. Does not keep the node alive.
    pub(crate) fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut ended = self.inner.ended.clone();
        async move { drop(ended.wait_for(Option::is_some).await) }
    }

    /// Spawns a task that spans incarnations and runs until the node ends.
    pub(crate) fn spawn_background(&self, task: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let ended = self.ended();
        self.inner.parts.process.spawn(async move {
            tokio::select! {
                biased;
                () = ended => {}
                () = log_panic(task, work) => {}
            }
        });
    }
}

#[async_trait]
impl Caller for Ring {
    async fn call(&self, key: Bytes, operation: &str, payload: Bytes, timeout: Duration) -> Result<Reply, CallError> {
        self.inner.router.call(key, operation, payload, timeout).await
    }

    async fn call_with(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        options: CallOptions,
    ) -> Result<Reply, CallError> {
        self.inner.router.call_owner(key, operation, payload, options).await
    }

    async fn read_from(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        (preference, timeout): (ReadFrom, Duration),
    ) -> Result<(Reply, Option<Duration>), CallError> {
        self.inner.router.read(key, operation, payload, preference, timeout).await
    }

    fn partitions(&self) -> Option<PartitionCount> {
        self.inner.router.partitions()
    }

    fn partition_of(&self, key: &[u8]) -> Option<PartitionId> {
        self.inner.router.partition_of(key)
    }

    fn owns(&self, partition: PartitionId) -> bool {
        self.inner.router.owns(partition)
    }

    fn local_router(&self) -> Option<&dyn Any> {
        self.inner.router.local_router()
    }

    async fn call_many(&self, calls: Vec<OneCall>, timeout: Duration) -> Vec<Result<Reply, CallError>> {
        self.inner.router.call_many(calls, timeout).await
    }

    async fn call_many_within(
        &self,
        calls: &[OneCall],
        timeout: Duration,
        max_bytes: usize,
    ) -> Vec<Option<Result<Reply, CallError>>> {
        self.inner.router.call_many_within(calls, timeout, max_bytes).await
    }
}
