//! `TestRing`: runs nodes on in-memory fakes and controls their lifecycle.
//!
//! Each node runs in its own simulated `Process`, so it can be frozen or killed. `member` builds the fakes of one node,
//! and `fault_injection` has the methods for network and store faults. Start at `TestRing::try_add_node`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

use super::builder::{TestNode, TestRingBuilder, node_name};
use super::clock::SimulatedClock;
use super::environment::SimEnvironment;
use super::faults::FaultKind;
use super::link::Link;
use super::member::{NodeControls, TestMember, build_fakes, observed_bus};
use super::observer::ProcessChange;
use super::settle;
use crate::coord::mem::MemStore;
use crate::coord::{Key, Record, end_lease};
use crate::node::{NodeError, NodeParts, Ring};
use crate::rpc::mem::{MemBus, MemSwitch};
use crate::rpc::{Bus, CallError, CallOptions, Caller, Message, Reply, RequestError, Resend, subject};
use crate::service::Service;
use crate::types::{Clock, Epoch, KeyHash, NodeName, PartitionId, Process, RandomSource, ReadFrom};

/// Interval, in simulated time, between checks of whether the ring has settled.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Extra time that [`TestRing::settled`] allows beyond ten leases, and [`TestRing::leave`] beyond the drain timeout.
const EXTRA_WAIT: Duration = Duration::from_secs(60);
/// How long [`TestRing::leave`] waits for a node that keeps extending its drain.
const LONGEST_DRAIN: Duration = Duration::from_secs(24 * 60 * 60);
/// Request timeout of a plain client.
const PLAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a supervisor tries to end the lease of a crashed node.
const END_LEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of yields to wait for killed tasks to end.
const KILL_YIELDS_MAX: usize = 1000;

/// An in-memory ring whose time advances only while the test waits. See the [module](super).
///
/// # Examples
/// ```no_run
/// # use std::sync::Arc;
/// # use std::time::Duration;
/// # use nats_ring::testing::*;
/// # async fn example(new_service: fn() -> Arc<dyn nats_ring::Service>) {
/// let ring = TestRing::new();
/// for name in ["node-1", "node-2", "node-3"] {
///     ring.add_node(name, new_service()).await;
/// }
/// ring.settled().await;
///
/// ring.crash("node-2").await;
/// ring.settled().await;
/// assert!(ring.owners().await.values().all(|(owner, _)| owner.as_str() != "node-2"));
/// # }
/// ```
pub struct TestRing {
    settings: TestRingBuilder,
    pub(super) env: Arc<SimEnvironment>,
    /// The simulated NATS server, which routes messages between the buses of all nodes and clients.
    pub(super) switch: MemSwitch,
    members: TestMembers,
    /// The number of processes started so far under each name.
    process_counts: Mutex<BTreeMap<NodeName, u32>>,
    /// The NATS outage that affects all connections.
    outage: Mutex<Link>,
    rng: RandomSource,
    /// Records cached by the last settle check.
    records: Mutex<settle::RecordCache>,
}

/// A node that has its fakes, and has not started.
pub(crate) struct PendingNode {
    pub(crate) parts: NodeParts,
    controls: NodeControls,
}

/// The nodes that have neither crashed nor left, by name.
type TestMembers = Arc<Mutex<BTreeMap<NodeName, TestMember>>>;

/// A ring did not settle in time. Returned by [`TestRing::settles_within`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the ring did not settle within {within:?} of simulated time: {reason}")]
pub struct Unsettled {
    /// The time allowed.
    pub within: Duration,
    /// The first condition that was unmet at the timeout.
    pub reason: String,
}

impl TestRing {
    /// Creates an empty ring with the default settings.
    ///
    /// # Panics
    /// See [`TestRingBuilder::build`].
    #[allow(clippy::new_without_default)] // Needs a runtime and pauses its clock, so no `Default`.
    pub fn new() -> Self {
        Self::builder().build()
    }

    /// Returns a builder for a ring with custom settings.
    pub fn builder() -> TestRingBuilder {
        TestRingBuilder::default()
    }

    pub(super) fn from_settings(settings: TestRingBuilder, clock: SimulatedClock) -> Self {
        let rng = RandomSource::seeded(settings.seed);
        let env = SimEnvironment::new(clock, MemStore::new(rng.number()), rng.fork(), settings.observer.clone());
        let switch = MemSwitch::with_process(rng.number(), env.process.clone());
        let members = TestMembers::default();
        let process_counts = Mutex::default();
        let outage = Mutex::new(Link::Up);

        Self { settings, env, switch, members, process_counts, outage, rng, records: Mutex::default() }
    }

    /// Starts a node with this service. It owns partitions once the ring has [settled](TestRing::settled). Reusing the
    /// name of a node that crashed, left or stopped simulates a restart.
    ///
    /// # Panics
    /// If a node of this name is running, or the node fails to start. See [`TestRing::try_add_node`].
    pub async fn add_node(&self, node: impl Into<TestNode>, service: Arc<dyn Service>) -> Ring {
        let node = node.into();
        let name = node.name.clone();
        match self.try_add_node(node, service).await {
            Ok(ring) => ring,
            Err(error) => panic!("node {name} did not start: {error}"),
        }
    }

    /// Like [`TestRing::add_node`], but returns startup errors, for example when the store is unavailable.
    ///
    /// # Errors
    /// [`NodeError`] if the node could not agree on the ring's settings. A real process would exit.
    ///
    /// # Panics
    /// If a node of this name is running.
    pub async fn try_add_node(&self, node: impl Into<TestNode>, service: Arc<dyn Service>) -> Result<Ring, NodeError> {
        let pending = self.prepare_node(node.into(), service).await;
        self.start_node(pending).await
    }

    pub(crate) async fn prepare_node(&self, node: TestNode, service: Arc<dyn Service>) -> PendingNode {
        let name = node.name.clone();
        let ended = self.members().get(&name).map(TestMember::has_ended);
        assert!(ended != Some(false), "node {name} is already running");

        if ended.is_some() {
            // The previous process stopped by itself but is still in `members`. Remove it; this counts no fault.
            self.crash(name.as_str()).await;
        }

        let number = self.next_process_number(&name);
        let (parts, mut controls) =
            build_fakes(&self.settings, &self.env, &self.switch, node, number, service, self.rng.fork());
        controls.set_outage(self.outage());
        controls.report(ProcessChange::Started);

        PendingNode { parts, controls }
    }

    pub(crate) async fn start_node(&self, pending: PendingNode) -> Result<Ring, NodeError> {
        let PendingNode { parts, mut controls } = pending;
        let name = parts.node.clone();

        let ring = Ring::start_with_checkpoints(parts, self.settings.node.checkpoint_interval, None).await?;

        // An outage may have begun or ended during startup, when the node was not yet in `members`.
        controls.set_outage(self.outage());
        self.members().insert(name, TestMember::new(ring.clone(), controls));
        Ok(ring)
    }

    pub(crate) fn ring_name(&self) -> &crate::types::RingName {
        &self.settings.name
    }

    pub(crate) fn partition_count(&self) -> crate::types::PartitionCount {
        self.settings.node.partitions
    }

    pub(crate) fn has_write_ahead_log(&self) -> bool {
        self.settings.node.checkpoint_interval.is_some() && self.settings.node.rejoin_settings.keep.is_some()
    }

    /// The clock that `node` will read, with its drift.
    pub(crate) fn clock_of(&self, node: &TestNode) -> Arc<dyn Clock> {
        Arc::new(self.env.clock.of_node(node.clock_rate, node.boot))
    }

    fn records(&self) -> MutexGuard<'_, settle::RecordCache> {
        self.records.lock()
    }

    fn next_process_number(&self, name: &NodeName) -> u32 {
        let mut process_counts = self.process_counts.lock();
        let number = process_counts.entry(name.clone()).or_default();
        *number += 1;

        *number
    }

    pub(super) fn members(&self) -> MutexGuard<'_, BTreeMap<NodeName, TestMember>> {
        self.members.lock()
    }

    pub(super) fn with_member<T>(&self, name: &str, action: impl FnOnce(&mut TestMember) -> T) -> T {
        let mut members = self.members();
        match members.get_mut(&node_name(name)) {
            Some(member) => action(member),
            None => {
                let running: Vec<String> = members.keys().map(ToString::to_string).collect();
                drop(members);
                panic!("node {name} is not running; running nodes: {}", running.join(", "))
            }
        }
    }

    /// Returns the handle of a node.
    ///
    /// # Panics
    /// If no node of this name is running. The same applies to the other methods that take a node name.
    pub fn node(&self, name: &str) -> Ring {
        self.with_member(name, |member| member.ring.clone())
    }

    /// The names of all nodes that have neither crashed nor left.
    pub fn nodes(&self) -> Vec<NodeName> {
        self.members().keys().cloned().collect()
    }

    /// The names of all running nodes that are not frozen, wedged or affected by a link fault.
    pub fn participating_nodes(&self) -> Vec<NodeName> {
        self.members().iter().filter(|(_, member)| member.is_participating()).map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn participating_rings(&self) -> Vec<Ring> {
        self.members().values().filter(|member| member.is_participating()).map(|member| member.ring.clone()).collect()
    }

    /// Advances simulated time, running everything that becomes due.
    pub async fn advance(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    /// Simulated time since the ring was built.
    pub fn elapsed(&self) -> Duration {
        self.env.clock.elapsed()
    }

    /// Simulated time, for services that take a clock.
    pub fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(self.env.clock.clone())
    }

    /// Waits until every partition is owned and served as planned, no handoff is in progress, and all nodes agree.
    /// Frozen, isolated and stopped nodes count as gone, so this waits until they are replaced. It does not wait for
    /// handoffs to a node that is backing off because its hooks keep failing.
    ///
    /// # Panics
    /// After ten leases plus one minute of simulated time, with the unmet condition. See [`TestRing::settles_within`].
    pub async fn settled(&self) {
        let within = self.settings.node.timing.lease * 10 + EXTRA_WAIT;
        if let Err(unsettled) = self.settles_within(within).await {
            panic!("{unsettled}");
        }
    }

    /// Like [`TestRing::settled`], with an explicit timeout.
    ///
    /// # Errors
    /// [`Unsettled`], with the unmet condition.
    pub async fn settles_within(&self, within: Duration) -> Result<(), Unsettled> {
        let deadline = self.elapsed() + within;
        loop {
            let Err(reason) = self.check_settled() else { return Ok(()) };

            if self.elapsed() >= deadline {
                return Err(Unsettled { within, reason });
            }

            self.advance(SETTLE_POLL_INTERVAL).await;
        }
    }

    fn check_settled(&self) -> Result<(), String> {
        let nodes = self.participating_rings();

        if nodes.is_empty() {
            return Err("the ring has no participating node".to_owned());
        }

        let records = std::mem::take(&mut *self.records());
        let mut checker = settle::SettleCheck { store: self.store(), records };
        let result = checker.check(self.settings.node.partitions, &nodes);

        *self.records() = checker.records;
        result
    }

    /// The owner and epoch of each partition, according to the store. Unowned partitions are omitted.
    pub async fn owners(&self) -> BTreeMap<PartitionId, (NodeName, Epoch)> {
        let mut owners = BTreeMap::new();
        for partition in self.settings.node.partitions.ids() {
            if let Some(claim) = settle::claim(self.store(), partition).await
                && let Some(holder) = claim.holder()
            {
                owners.insert(partition, (holder.node.clone(), claim.epoch));
            }
        }

        owners
    }

    /// The partition of a key.
    pub fn partition_for(&self, key: &[u8]) -> PartitionId {
        let key_hash: KeyHash = self.settings.node.key_hash;
        key_hash.partition(key, self.settings.node.partitions)
    }

    /// Drains a node as SIGTERM does, and waits until it has left.
    ///
    /// # Errors
    /// [`NodeError`] if the node stopped for another reason.
    ///
    /// # Panics
    /// If the node is frozen or has a bug: it has neither left nor renewed its lease long after the drain timeout, or
    /// is still draining after a simulated day.
    pub async fn leave(&self, name: &str) -> Result<(), NodeError> {
        let ring = self.with_member(name, |member| {
            member.report(ProcessChange::Leaving);
            member.ring.clone()
        });

        let limit = self.settings.node.timing.drain_timeout + EXTRA_WAIT;
        let began = self.elapsed();
        let lease_key = Key::Lease(node_name(name)).text();

        // Progress extends a drain, and a node that is running ends a stalled one by itself.
        let result = loop {
            let lease = self.store().value(&lease_key);

            if let Ok(result) = tokio::time::timeout(limit, ring.shutdown()).await {
                break result;
            }

            let is_running = self.store().value(&lease_key) != lease;
            let waited = self.elapsed() - began;
            assert!(is_running, "node {name} has not left within {waited:?} of simulated time; is it frozen?");
            assert!(waited < LONGEST_DRAIN, "node {name} is still draining after {waited:?} of simulated time");
        };

        drop(ring);

        // The node has stopped, so this only ends its remaining tasks and removes it from `members`.
        self.crash(name).await;
        result
    }

    /// Kills a node as SIGKILL does: no hook is called, and its lease expires. Existing handles to the node stop
    /// working.
    pub async fn crash(&self, name: &str) {
        let process = self.with_member(name, |member| {
            if !member.has_ended() {
                self.env.count_fault(FaultKind::Crash);
                member.report(ProcessChange::Crashed);
            }

            member.controls.kill();
            member.process.clone()
        });

        self.members().remove(&node_name(name));

        for _ in 0..KILL_YIELDS_MAX {
            if process.tasks() == 0 {
                return;
            }

            tokio::task::yield_now().await;
        }

        panic!("{} tasks of node {name} have not ended; does the service block its thread?", process.tasks());
    }

    /// Like `crash`, but a supervisor sees the exit and ends the node's lease.
    pub async fn crash_supervised(&self, name: &str) {
        let supervised =
            self.with_member(name, |member| member.ring.node_id().map(|node_id| (node_id, member.supervisor_store())));
        self.crash(name).await;

        if let Some((node_id, store)) = supervised {
            self.env.process.spawn(async move {
                // If this fails, the lease expires normally.
                let _ = end_lease(&store, &node_id, END_LEASE_TIMEOUT).await;
            });
        }
    }

    /// Freezes a node as SIGSTOP does: its tasks stop, but its clock keeps running.
    pub fn pause(&self, name: &str) {
        self.with_member(name, |member| member.set_frozen(true));
    }

    /// Ends [`TestRing::pause`].
    pub fn resume(&self, name: &str) {
        self.with_member(name, |member| member.set_frozen(false));
    }

    /// Stops a node's main loop, as a bug might, while its other tasks continue. The node keeps serving but stops
    /// renewing its lease.
    pub fn wedge(&self, name: &str) {
        self.with_member(name, |member| member.set_wedged(true));
    }

    /// Ends [`TestRing::wedge`].
    pub fn unwedge(&self, name: &str) {
        self.with_member(name, |member| member.set_wedged(false));
    }

    /// Disconnects a node from the store and all other nodes, visibly to both ends. See [`TestRing::set_link`] for
    /// partial faults.
    pub fn cut(&self, name: &str) {
        self.set_link(name, Link::Down);
    }

    /// Ends [`TestRing::cut`].
    pub fn heal(&self, name: &str) {
        self.set_link(name, Link::Up);
    }

    /// Returns a caller that sends requests through any running, fully connected node.
    pub fn caller(&self) -> Arc<dyn Caller> {
        let members = Arc::clone(&self.members);
        let pick = Box::new(move || participating_node(&members));

        Arc::new(AnyNode { pick })
    }

    /// Sends a request to `<ring>.<operation>` as a plain NATS client, and waits up to 5 s for the response.
    ///
    /// # Errors
    /// If no node responds.
    pub async fn plain(&self, operation: &str, payload: impl Into<Bytes> + Send) -> Result<Bytes, RequestError> {
        self.plain_message(operation, payload).await.map(|response| response.payload)
    }

    /// Like `plain`, but returns the whole message, including headers.
    ///
    /// # Errors
    /// See [`TestRing::plain`].
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) async fn plain_message(
        &self,
        operation: &str,
        payload: impl Into<Bytes> + Send,
    ) -> Result<Message, RequestError> {
        let subject = subject::entry(&self.settings.name, operation);
        self.bus().request(&subject, Vec::new(), payload.into(), PLAIN_TIMEOUT).await
    }

    /// Opens a new client connection to the ring's bus.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn bus(&self) -> MemBus {
        observed_bus(&self.env, &self.switch, None, self.env.clock.clone())
    }

    /// The switch that connects all of the ring's buses. Use it to drop messages.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn switch(&self) -> &MemSwitch {
        &self.switch
    }

    /// The ring's store. Use it to fail writes, stall watches, and simulate rollback or loss.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn store(&self) -> &MemStore {
        &self.env.store
    }

    /// The simulated process for services such as the cache. It runs blocking work inline, in a deterministic order.
    pub fn process(&self) -> Process {
        self.env.process.clone()
    }

    /// An RNG derived from the ring's seed, for services and workloads. Drawing from it does not affect the ring.
    pub fn fork_rng(&self) -> RandomSource {
        self.rng.fork()
    }

    pub(super) fn outage(&self) -> Link {
        *self.outage.lock()
    }

    pub(super) fn record_outage(&self, link: Link) {
        *self.outage.lock() = link;
    }

    /// The names of all nodes ever added.
    pub(super) fn all_names(&self) -> Vec<NodeName> {
        self.process_counts.lock().keys().cloned().collect()
    }

    /// The names of nodes that are running, or appear in a claim or the plan.
    pub(super) async fn names_in_use(&self) -> BTreeSet<NodeName> {
        let mut used: BTreeSet<NodeName> = self.nodes().into_iter().collect();
        for partition in self.settings.node.partitions.ids() {
            used.extend(settle::claim(self.store(), partition).await.map(|claim| claim.owner.node));
        }

        if let Some(Record::Plan(plan)) = settle::record(self.store(), Key::Plan).await {
            let planned = plan.members.into_iter().map(|member| member.id.node);
            used.extend(planned.chain(plan.gone.into_iter().map(|id| id.node)));
        }

        used
    }
}

impl fmt::Debug for TestRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestRing")
            .field("nodes", &self.nodes())
            .field("elapsed", &self.elapsed())
            .finish_non_exhaustive()
    }
}

impl Drop for TestRing {
    /// Kills all nodes. Their tasks end when the runtime next polls them.
    fn drop(&mut self) {
        let mut members = std::mem::take(&mut *self.members());
        members.values_mut().for_each(|member| member.controls.kill());
        self.env.process.kill();
    }
}

/// Sends calls through any running, fully connected node.
struct AnyNode {
    /// Hides the nodes' types from the methods below, which compile slowly otherwise: see `WeakRing`.
    pick: Box<dyn Fn() -> Box<dyn Caller> + Send + Sync>,
}

#[async_trait]
impl Caller for AnyNode {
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
        (self.pick)().call_with(key, operation, payload, options).await
    }

    async fn read_from(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        options: (ReadFrom, Duration),
    ) -> Result<(Reply, Option<Duration>), CallError> {
        (self.pick)().read_from(key, operation, payload, options).await
    }
}

fn participating_node(members: &TestMembers) -> Box<dyn Caller> {
    let members = members.lock();
    let member = members.values().find(|member| member.is_participating());
    let member = member.unwrap_or_else(|| panic!("cannot make the call: the ring has no participating node"));

    Box::new(member.ring.clone())
}
