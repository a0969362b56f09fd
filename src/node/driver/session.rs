//! The event loop of one incarnation: feeds inputs to the ring state machine and executes its actions.
//!
//! Watches, compare-and-set tasks, hooks and peers send inputs through one bounded channel. Commands, timers and
//! notices from the node's request `Server` also wake the loop. The loop must never wait for anything else, because a
//! stalled loop does not renew the lease. Start at `SessionLoop::run`.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::executor::Executor;
use super::memory::MemoryTracker;
use super::operations::OperationsTracker;
use crate::connect::SUBSCRIPTION_CAPACITY;
use crate::coord::{MemberFacts, Position, StoreIdentity, WatchScope};
use crate::node::base::{LeaveSignal, NodeParts, RingShape, Supervisor, Withdrawal, WithdrawalRequest};
use crate::node::events::EventSender;
use crate::node::handoff::{Hooks, Offers, Staging};
use crate::node::ingress::{
    DrainHandler, Ingress, LocalQueries, MALFORMED_LOG_INTERVAL, MAX_ASYNC_QUERIES, ReadFailover, Subscriptions,
    own_subject,
};
use crate::node::membership::{
    GcSchedule, IncarnationView, SharedMachine, StatePublisher, WatchSlot, WatchTask, gc, in_sync_lookup, owner_syncs,
    stream_check,
};
use crate::node::persistence::{RetainedCell, RetainedReplicas, Wal, discard, write_checkpoints, write_log};
use crate::node::replication::{ReplicaManager, ReplicaReads};
use crate::ring::io::{Action, Input};
use crate::ring::{Identity, IncarnationOutcome, Inheritance, Machine, MetadataBackup, StaleRecords, Timing};
use crate::rpc::micro::{EndpointInfo, KEY_SUBJECT, MicroService, ServiceInfo};
use crate::rpc::server::{Notice, Notices, Server, ServerParts, own_operations};
use crate::rpc::{NetworkStatus, Router, subject};
use crate::service::Gate;
use crate::types::{Epoch, NodeId, Throttle, Time};

/// Capacity of the input channel. Senders wait when it is full.
const INPUT_CAPACITY: usize = 4096;
/// Maximum inputs handled per loop iteration.
const MAX_INPUTS_PER_ITERATION: usize = 64;
/// Interval between deadline checks while requests are parked.
const PARKED_EXPIRY_INTERVAL: Duration = Duration::from_millis(50);
/// Time allowed for tasks to stop.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The inputs and dependencies of one incarnation.
pub(super) struct Session {
    pub(super) parts: Arc<NodeParts>,
    pub(super) shape: RingShape,
    pub(super) first_epoch: Option<Epoch>,
    pub(super) previous_lease: Duration,
    /// Identifies the store as this incarnation found it. A different value means that it was recreated or rolled back.
    pub(super) store_identity: StoreIdentity,
    /// The highest store revision seen.
    pub(super) position: Position,
    /// This node's name, incarnation ID and settings, for the state machine.
    pub(super) node_identity: Identity,
    /// The facts in `node_identity`, which hold for the whole incarnation.
    pub(super) facts: MemberFacts,
    /// The ring's metadata as earlier incarnations saw it.
    pub(super) backup: MetadataBackup,
    pub(super) timing: Timing,
    pub(super) router: Arc<Router>,
    pub(super) events: EventSender,
    pub(super) view: watch::Sender<IncarnationView>,
    /// Publishes this incarnation's gate, which is open while the lease allows the node to act.
    pub(super) gates: watch::Sender<Arc<Gate>>,
    pub(super) commands: watch::Receiver<NodeCommand>,
    pub(super) queries: Arc<dyn LocalQueries>,
    /// Triggered by an operator's drain request over NATS.
    pub(super) leave: LeaveSignal,
    pub(super) withdrawal: Withdrawal,
    /// The request under which this incarnation runs.
    pub(super) withdrawal_in_force: WithdrawalRequest,
    /// `None` for an in-memory node.
    pub(super) network: Option<watch::Receiver<NetworkStatus>>,
    pub(super) hooks: Arc<Hooks>,
    /// Supplies the initial replicas, and receives those retained at the end.
    pub(super) retained: RetainedCell,
    /// The write-ahead log and its checkpoint interval.
    pub(super) wal: Option<(Arc<Wal>, Duration)>,
}

/// A command from the node's handle.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(in crate::node) enum NodeCommand {
    #[default]
    Run,
    /// Hand off all partitions and leave.
    Drain,
}

impl Session {
    /// Runs the incarnation to its end.
    pub(super) async fn run(self) -> IncarnationOutcome {
        let now = self.parts.clock.now();
        let inheritance = Inheritance {
            first_epoch: self.first_epoch,
            previous_lease: self.previous_lease,
            backup: self.backup.clone(),
            missing_replicas: RetainedReplicas::missing_from_files(&self.retained, &self.shape),
            versions: RetainedReplicas::versions_in(&self.retained),
            rebooted: self.wal.as_ref().map(|(wal, _)| wal.rebooted.partitions()).unwrap_or_default(),
            saved_by: RetainedReplicas::saver(&self.retained),
        };

        let machine = Machine::inheriting(self.node_identity.clone(), self.timing.clone(), now, inheritance);
        let machine = SharedMachine::new(machine);
        if let Some(jobs) = self.parts.service.builtin_hooks().jobs {
            machine.defer(Input::JobGrace(jobs.grace()));
        }

        self.view.send_replace(IncarnationView { machine: Some(machine.clone()), replicas: None });

        let (inputs, receiver) = mpsc::channel(INPUT_CAPACITY);
        let publisher = StatePublisher::new(now, self.gates.subscribe());
        let stop = CancellationToken::new();

        let supervisor = Supervisor::new(
            self.parts.process.clone(),
            stop.clone(),
            Arc::clone(&self.parts.clock),
            inputs.clone(),
            self.events.clone(),
        );

        self.spawn_watch(&supervisor, WatchScope::Ring, WatchSlot::default(), &inputs);
        self.watch_connection(&supervisor, &inputs);

        let mut event_loop = SessionLoop {
            executor: None,
            lease_watch: WatchSlot::default(),
            commands: self.commands.clone(),
            operations: OperationsTracker::default(),
            memory: MemoryTracker::default(),
            session: self,
            machine,
            receiver,
            inputs,
            supervisor,
            notices: Arc::new(Notices::default()),
            drain_requested: false,
            is_seeking_lease: false,
            is_admitted: false,
            gc: GcSchedule::new(now),
            publisher,
        };

        let outcome = event_loop.run().await;
        event_loop.close(&outcome).await;
        outcome
    }

    fn spawn_watch(&self, supervisor: &Supervisor, scope: WatchScope, slot: WatchSlot, inputs: &mpsc::Sender<Input>) {
        let stop_watch = slot.stop.clone();
        let task = Arc::new(WatchTask {
            store: Arc::clone(&self.parts.store),
            scope,
            slot,
            identity: self.store_identity.clone(),
            position: self.position.clone(),
            rng: self.parts.chance.clone(),
            inputs: inputs.clone(),
        });

        supervisor.supervise_until(stop_watch, "watch", move || {
            let task = Arc::clone(&task);
            async move {
                task.run().await;
                // The incarnation is ending, so stay pending to avoid a restart by the supervisor.
                std::future::pending().await
            }
        });
    }

    fn is_yielding(&self) -> bool {
        self.network.as_ref().is_some_and(|network| network.borrow().is_yielding)
    }

    /// To the machine, a node that yields is disconnected: it stops renewing its lease, and a healthy node evicts it.
    fn watch_connection(&self, supervisor: &Supervisor, inputs: &mpsc::Sender<Input>) {
        let mut connected = self.parts.connected.clone();
        let mut network = self.network.clone();
        let inputs = inputs.clone();

        supervisor.spawn(async move {
            loop {
                let is_yielding = network.as_ref().is_some_and(|network| network.borrow().is_yielding);
                let is_usable = *connected.borrow_and_update() && !is_yielding;
                if inputs.send(Input::Connection(is_usable)).await.is_err() {
                    return;
                }

                let yield_changed = async {
                    network.as_mut()?.wait_for(|status| status.is_yielding != is_yielding).await.ok().map(drop)
                };

                tokio::select! {
                    biased;
                    Ok(()) = connected.changed() => {}
                    Some(()) = yield_changed => {}
                    else => return,
                }
            }
        });
    }

    /// Ends replication. Depending on the outcome, retains the replicas for the next incarnation or process.
    async fn close_replicas(&self, replicas: &ReplicaManager, outcome: &IncarnationOutcome) {
        let rejoin = &self.parts.returning;
        let should_retain = match outcome {
            // A claim may list an evicted node as eligible, and so rely on its files.
            IncarnationOutcome::Evicted if self.wal.is_some() && self.facts.recovers_disks => true,
            IncarnationOutcome::Evicted => !rejoin.delay.is_zero(),
            // `keep` is the data directory, where the replicas will be saved.
            IncarnationOutcome::Left | IncarnationOutcome::DrainIncomplete => {
                rejoin.keep.is_some() && !self.leave.is_permanent()
            }
            // After metadata loss, the ring recovers from the data that the nodes hold.
            IncarnationOutcome::StoreReset(_) => true,
            _ => false,
        };

        let (followers, mut unusable) = replicas.close();
        let mut retained = RetainedReplicas::default();

        if should_retain {
            retained = RetainedReplicas::new(&self.shape, followers);
        } else {
            unusable.extend(followers.into_keys());
        }

        match outcome {
            IncarnationOutcome::Evicted => discard(&*self.parts.service, unusable).await,
            // Freed later, concurrently with agreeing on the next generation.
            IncarnationOutcome::StoreReset(_) => retained = retained.with_unusable(unusable),
            _ => {}
        }

        *self.retained.lock() = retained;
    }
}

/// The running state of a [`Session`].
struct SessionLoop {
    session: Session,
    machine: SharedMachine,
    /// `None` until the lease is acquired.
    executor: Option<Executor>,
    /// The handle with which the current watch on leases is replaced.
    lease_watch: WatchSlot,
    receiver: mpsc::Receiver<Input>,
    inputs: mpsc::Sender<Input>,
    supervisor: Supervisor,
    /// The server's reports about parked partitions.
    notices: Arc<Notices>,
    commands: watch::Receiver<NodeCommand>,
    drain_requested: bool,
    is_seeking_lease: bool,
    /// Whether this incarnation has been in the plan, or has coordinated.
    is_admitted: bool,
    /// When `run_maintenance` is next due.
    gc: GcSchedule,
    /// Passes lost partitions to the routing table, and ring-wide settings to the replica manager.
    publisher: StatePublisher,
    operations: OperationsTracker,
    memory: MemoryTracker,
}

impl SessionLoop {
    async fn run(&mut self) -> IncarnationOutcome {
        let mut withdrawal_changed =
            pin!(self.session.withdrawal.after(self.session.withdrawal_in_force.number).fuse());
        let mut batch = Vec::with_capacity(MAX_INPUTS_PER_ITERATION);
        // These join the batch's first step, so that no deadline is judged without them.
        let mut readings = Vec::new();

        loop {
            self.seek_lease_if_allowed();

            let sleep = self.time_to_next_wake();
            let was_draining = self.drain_requested;
            tokio::select! {
                // Biased, to keep simulations deterministic. No branch starves another: a command arrives once, and
                // notices stop when their moves end.
                biased;
                changed = self.commands.changed(), if !self.drain_requested => {
                    // A dropped handle also drains the node.
                    self.drain_requested = changed.is_err() || *self.commands.borrow() == NodeCommand::Drain;
                    if self.drain_requested {
                        self.stop_dropping_replicas();
                        batch.push(Input::Drain);
                    }
                }
                () = self.session.leave.requested.cancelled(), if !self.drain_requested => {
                    self.drain_requested = true;
                    if self.session.leave.is_permanent() {
                        self.announce_facts();
                        batch.push(Input::DrainForGood);
                    } else {
                        self.stop_dropping_replicas();
                        batch.push(Input::Drain);
                    }
                }
                () = &mut withdrawal_changed => {
                    let reason = self.session.withdrawal.latest().reason.unwrap_or_default();
                    batch.push(Input::Withdraw(format!("withdrawn: {reason}")));
                }
                notices = self.notices.next() => batch.extend(notices.into_iter().map(notice_to_input)),
                _ = self.receiver.recv_many(&mut batch, MAX_INPUTS_PER_ITERATION) => {}
                () = tokio::time::sleep(sleep) => {}
            }

            if self.drain_requested && !was_draining {
                self.follow_owner_syncs();
            }

            if self.drain_requested && self.session.parts.service.waits_for_successor() {
                let running = self.session.router.health().reporting(self.session.parts.clock.now());
                self.machine.defer(Input::Running(running));
            }

            // Every step handles all due timers, so `Wake` is needed only without other input.
            if batch.is_empty() {
                batch.push(Input::Wake);
            }

            readings.push(Input::StoreRevision(self.session.position.get()));
            self.extend_busy_handoffs(&mut readings);
            self.follow_operations();
            self.follow_memory();

            for input in batch.drain(..) {
                let actions = self.machine.step(self.session.parts.clock.now(), readings.drain(..).chain([input]));
                self.update_queue_groups();

                if let Some(outcome) = self.execute(actions) {
                    return outcome;
                }
            }

            self.memory.publish_vacant(&*self.session.parts.service);
            let has_queued_inputs = !self.receiver.is_empty();

            if let Some(executor) = &mut self.executor {
                executor.end_iteration(has_queued_inputs);
            }

            self.follow_sync_settings();
            self.run_maintenance();
            let replicas = self.executor.as_ref().map(|executor| &*executor.replicas);
            let Session { parts, router, .. } = &self.session;

            self.publisher.poll(parts.clock.now(), &self.machine, router.table(), replicas, &*parts.service);

            // Wake the tasks waiting for readiness.
            self.session.view.send_modify(|_| {});
        }
    }

    /// The machine acquires no lease until it has seen the leases, so a node that is withdrawn or yields only follows
    /// the routes.
    fn seek_lease_if_allowed(&mut self) {
        if self.is_seeking_lease || self.session.withdrawal_in_force.reason.is_some() || self.session.is_yielding() {
            return;
        }

        let first_scope = self.machine.lock().first_scope();
        self.watch_leases(first_scope);
        self.is_seeking_lease = true;
    }

    /// A node that keeps crashing or cannot reach the others would lose its share of the plain clients' requests.
    fn update_queue_groups(&mut self) {
        let Some(executor) = &self.executor else { return };

        self.is_admitted = self.is_admitted || !self.machine.lock().awaits_admission();
        executor.subscriptions.set_held_back(!self.is_admitted || self.session.is_yielding());
    }

    /// Keeps handoffs, and a drain, from timing out while they wait for calls in the service. The server bounds that
    /// wait.
    fn extend_busy_handoffs(&self, readings: &mut Vec<Input>) {
        for (partition, epoch) in self.notices.take_busy() {
            readings.push(Input::Busy { partition, epoch });
            self.publisher.transfer_activity().record((partition, epoch));
        }
    }

    /// Follows changes in the operations of this node's service and of the other members.
    fn follow_operations(&mut self) {
        let Session { parts, router, .. } = &self.session;
        if !self.operations.poll(parts.clock.now(), &*parts.service) {
            return;
        }

        self.announce_facts();
        OperationsTracker::share_peer_operations(&self.machine.lock(), router.table());

        if let Some(executor) = &self.executor {
            executor.subscriptions.open_operations(&parts.ring, self.operations.operations());
        }
    }

    /// A node that restarts from its files expects its partitions back. A replica of one that another node has taken
    /// meanwhile must not displace owned entries.
    fn cancel_expectation(&self, action: &Action) {
        let parts = &self.session.parts;

        if let Action::Route { partition, owner: Some((owner, _)) } = action
            && owner.node != parts.node
            && let Some(hooks) = parts.service.builtin_hooks().memory
        {
            hooks.cancel_expectation(*partition);
        }
    }

    /// An owner that does not sync acknowledges writes that this node's paused log lacks.
    fn follow_sync_settings(&self) {
        if let Some((wal, _)) = &self.session.wal
            && self.session.facts.service.syncs()
        {
            let ring_syncs = self.machine.lock().all_members_sync();
            wal.set_ring_syncs(ring_syncs);
        }
    }

    fn follow_memory(&mut self) {
        let parts = &self.session.parts;

        if self.memory.poll(parts.clock.now(), &*parts.service) {
            self.announce_facts();
        }
    }

    fn announce_facts(&self) {
        let operations = self.operations.operations().iter().map(|operation| (*operation).to_owned()).collect();
        let memory = self.memory.announced();
        let leaves_for_good = self.session.facts.recovers_disks && self.session.leave.is_permanent();
        let facts = MemberFacts { operations, memory, leaves_for_good, ..self.session.facts.clone() };

        self.machine.defer(Input::Facts(facts));
    }

    /// Periodic maintenance: reports streams that capture the ring's subjects and, on the coordinator, removes the
    /// records of long-stopped nodes.
    fn run_maintenance(&mut self) {
        let Some(retention) = self.gc.due(self.session.parts.clock.now()) else { return };
        let parts = &self.session.parts;
        let operations = parts.service.operations().into_iter().chain(parts.queries.iter().copied()).collect();
        self.supervisor.spawn(stream_check::log_if_present(Arc::clone(&parts.store), parts.ring.clone(), operations));

        let round = self.machine.lock().next_gc_round(retention);
        self.machine.defer(StaleRecords::deleted(&round.to_delete));
        self.supervisor.spawn(gc::run_round(Arc::clone(&self.session.parts.store), round));
    }

    /// Stops dropping unassigned replicas if the node has a data directory (`returning.keep`), where it will save them
    /// for its next process.
    fn stop_dropping_replicas(&self) {
        if let Some(executor) = self.executor.as_ref()
            && self.session.parts.returning.keep.is_some()
        {
            executor.replicas.retain_replicas();
        }
    }

    /// Extends the drain while the owners of the followed partitions make progress with their full syncs.
    fn follow_owner_syncs(&self) {
        let Session { parts, shape, timing, .. } = &self.session;
        let parts = Arc::clone(parts);
        let machine = self.machine.clone();

        self.supervisor.spawn(owner_syncs::extend_drain(parts, machine, shape.partitions, timing.drain_timeout));
    }

    fn time_to_next_wake(&self) -> Duration {
        let now: Time = self.session.parts.clock.now();
        let max_sleep = self.session.parts.clock.longest_sleep();
        let max_sleep = self.operations.time_to_next_poll(now).map_or(max_sleep, |time| time.min(max_sleep));

        self.machine.lock().next_wake().map_or(max_sleep, |wake_at| wake_at.since(now)).min(max_sleep)
    }

    /// Executes the actions in order, and returns the outcome if one of them ends the incarnation.
    fn execute(&mut self, actions: Vec<Action>) -> Option<IncarnationOutcome> {
        for action in actions {
            self.cancel_expectation(&action);

            match action {
                Action::Finish(outcome) => return Some(outcome),
                Action::Emit(event) => self.session.events.emit(event),
                Action::WatchLeases(scope) => self.watch_leases(scope),
                Action::Vacancy { partition, is_vacant } => self.memory.set_vacancy(partition, is_vacant),
                action => {
                    if self.executor.is_none() {
                        let me = self.machine.lock().id();
                        self.executor = me.map(|me| self.start_serving(me));
                    }

                    match &mut self.executor {
                        Some(executor) => {
                            if let Action::Discard { partition } = action
                                && self.machine.lock().rejects_files(partition)
                            {
                                executor.replicas.reject_restored(partition);
                            }

                            if matches!(action, Action::Recover { .. }) {
                                executor.replicas.facts().refresh_members(&self.machine.lock());
                            }

                            executor.execute(action);
                        }
                        None => self.execute_without_lease(action),
                    }
                }
            }
        }

        None
    }

    /// Executes an action before the lease is held, when the only write is that of the lease itself. Routes must be
    /// applied now, because the machine emits each only once.
    fn execute_without_lease(&self, action: Action) {
        match action {
            Action::Route { partition, owner } => self.session.router.table().update([(partition, owner)]),
            Action::Cas { op, key, expected, record, timeout, .. } => {
                let store = Arc::clone(&self.session.parts.heartbeat_store);
                let inputs = self.inputs.clone();
                let position = self.session.position.clone();

                self.supervisor.spawn(async move {
                    let result = store.cas(&key.text(), expected, record.encode(), timeout).await;
                    _ = result.as_ref().map(|revision| position.saw(*revision));
                    let _ = inputs.send(Input::Cas { op, result }).await;
                });
            }
            _ => {}
        }
    }

    /// Replaces the watch on leases with one that has the given scope.
    fn watch_leases(&mut self, scope: WatchScope) {
        self.lease_watch = self.lease_watch.next();
        self.session.spawn_watch(&self.supervisor, scope, self.lease_watch.clone(), &self.inputs);
    }

    /// Starts the server, replication and subscriptions once the lease is held.
    fn start_serving(&mut self, me: NodeId) -> Executor {
        let session = &self.session;
        let parts = &session.parts;
        let max_suspension = self.machine.lock().max_suspension();
        let gate = Gate::with_suspension(Arc::clone(&parts.clock), max_suspension);

        session.gates.send_replace(Arc::clone(&gate));
        let server = Server::new(ServerParts {
            me: me.clone(),
            partitions: session.shape.partitions,
            service: Arc::clone(&parts.service),
            bus: Arc::clone(&parts.bus),
            gate: Arc::clone(&gate),
            clock: Arc::clone(&parts.clock),
            process: parts.process.clone(),
            table: session.router.table().clone(),
            limits: parts.limits.clone(),
            notices: Arc::clone(&self.notices),
            observer: Arc::clone(&parts.observer),
        });

        let staging = Arc::new(Staging::new(Arc::clone(&parts.clock), parts.staging_bytes, &parts.timing));
        let replicas = self.start_replication(&me);
        session.view.send_modify(|view| view.replicas = Some(Arc::clone(&replicas)));

        let reads = ReplicaReads::new(
            Arc::clone(&replicas),
            Arc::clone(&gate),
            &parts.timing,
            in_sync_lookup(session.view.subscribe()),
            Arc::clone(&parts.observer),
            Arc::downgrade(&session.router),
        );

        session.router.set_local_replicas(Some(Arc::clone(&reads) as _));
        let ingress = Arc::new(Ingress {
            server: Arc::clone(&server),
            service: Arc::clone(&parts.service),
            bus: Arc::clone(&parts.bus),
            clock: Arc::clone(&parts.clock),
            key_hash: session.shape.key_hash,
            partitions: session.shape.partitions,
            staging: Arc::clone(&staging),
            replica_manager: Arc::clone(&replicas),
            reads,
            read_failover: ReadFailover::new(
                Arc::clone(&session.router),
                Arc::clone(&parts.bus),
                Arc::clone(&parts.clock),
            ),
            inputs: self.inputs.clone(),
            offers: Offers::default(),
            queries: session.queries.clone(),
            query_permits: Arc::new(Semaphore::new(MAX_ASYNC_QUERIES)),
            query_names: parts.queries.clone(),
            operations: own_operations(&*parts.service),
            table: session.router.table().clone(),
            me: me.clone(),
            network: session.network.clone(),
            drain_handler: DrainHandler::new(me.clone(), session.leave.clone(), parts),
            tasks: self.supervisor.clone(),
            micro: self.micro_service(&me),
            malformed_throttle: Throttle::new(MALFORMED_LOG_INTERVAL),
        });

        server.set_micro_service(Arc::clone(&ingress.micro));
        self.listen(&me, &ingress);
        session.router.set_server(Some(Arc::clone(&server)));

        let executor = Executor {
            parts: Arc::clone(parts),
            shape: session.shape.clone(),
            position: session.position.clone(),
            me,
            machine: self.machine.clone(),
            hooks: Arc::clone(&session.hooks),
            subscriptions: Subscriptions::new(Arc::clone(&ingress), parts.process.clone()),
            ingress,
            gate,
            supervisor: self.supervisor.clone(),
            table: session.router.table().clone(),
            pending_routes: Vec::new(),
            pending_refills: Vec::new(),
            grants: HashMap::new(),
            received_state: HashMap::new(),
            transfers: HashMap::new(),
            transfer_activity: self.publisher.transfer_activity(),
            leave_tasks: HashMap::new(),
            replicas,
            partitions_changed: false,
        };

        executor.subscriptions.open_plain(&parts.ring);
        executor
    }

    /// Creates the replica manager from the retained replicas, and starts the tasks of the write-ahead log.
    fn start_replication(&self, me: &NodeId) -> Arc<ReplicaManager> {
        let session = &self.session;
        let parts = &session.parts;

        let retained = RetainedReplicas::take(&session.retained, &session.shape);
        let wal = session.wal.as_ref().map(|(wal, _)| Arc::clone(wal));
        if let Some(wal) = &wal {
            wal.begin(&session.shape, me.incarnation.id, &retained.partitions());
        }

        let replicas = ReplicaManager::new(
            parts,
            me.clone(),
            session.shape.partitions,
            self.supervisor.clone(),
            self.inputs.clone(),
            session.events.clone(),
            retained,
            wal,
        );
        replicas.prune_restored(&self.machine.lock());

        if self.machine.lock().is_unused() {
            let replicas = Arc::clone(&replicas);
            let inputs = self.inputs.clone();

            self.supervisor.spawn(async move {
                replicas.facts().first_change().await;
                let _ = inputs.send(Input::FirstChange).await;
            });
        }

        if let Some((wal, checkpoint_interval)) = session.wal.clone() {
            let replicas = Arc::clone(&replicas);
            let parts = Arc::clone(parts);
            let shape = session.shape.clone();
            let sync_wal = Arc::clone(&wal);
            let sync_parts = Arc::clone(&parts);

            self.supervisor.supervise("disk", move || write_log(Arc::clone(&sync_wal), Arc::clone(&sync_parts)));
            self.supervisor.supervise("snapshot writer", move || {
                let replicas = Arc::clone(&replicas);
                let position = move |partition| replicas.position(partition);
                write_checkpoints(Arc::clone(&wal), position, Arc::clone(&parts), shape.clone(), checkpoint_interval)
            });
        }
        replicas
    }

    /// Describes the endpoints for plain NATS clients as a micro service, listed by `nats micro ls`.
    fn micro_service(&self, me: &NodeId) -> Arc<MicroService> {
        let parts = &self.session.parts;
        let operations = own_operations(&*parts.service);
        let endpoint = |name: &str| EndpointInfo {
            name: name.to_owned(),
            subject: subject::entry(&parts.ring, name),
            queue_group: subject::QUEUE.to_owned(),
            metadata: BTreeMap::from([(KEY_SUBJECT.to_owned(), subject::keyed_operation(&parts.ring, name))]),
        };

        let metadata = BTreeMap::from([
            ("node".to_owned(), me.node.to_string()),
            ("start".to_owned(), me.incarnation.start.to_string()),
        ]);

        MicroService::new(ServiceInfo {
            name: parts.ring.to_string(),
            id: format!("{}-{}", me.node, me.incarnation.start),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            description: format!("nats-ring '{}', node {}", parts.ring, me.node),
            metadata,
            endpoints: operations.iter().chain(&parts.queries).map(|name| endpoint(name)).collect(),
        })
    }

    /// Starts the tasks that read this node's own subject, serve discovery and expire parked requests.
    fn listen(&self, me: &NodeId, ingress: &Arc<Ingress>) {
        let node_subject = own_subject(&self.session.parts.ring, me);
        let bus = Arc::clone(&self.session.parts.bus);
        let reader = Arc::clone(ingress);

        self.supervisor.supervise("node subject", move || {
            let bus = Arc::clone(&bus);
            let ingress = Arc::clone(&reader);
            let node_subject = node_subject.clone();

            async move {
                let messages = bus
                    .subscribe(&node_subject, None, SUBSCRIPTION_CAPACITY)
                    .await
                    .map_err(|error| error.to_string())?;

                ingress.read_own(messages).await;
                Ok(())
            }
        });

        let described = Arc::clone(ingress);
        self.supervisor.supervise("discovery", move || {
            let ingress = Arc::clone(&described);
            async move {
                let accepts_key =
                    |name: &str| !ingress.query_names.contains(&name) || ingress.queries.accepts_key(name);
                ingress.micro.serve(&*ingress.bus, accepts_key).await.map_err(|error| error.to_string())
            }
        });

        let server = Arc::clone(&ingress.server);
        self.supervisor.supervise("deadlines", move || {
            let server = Arc::clone(&server);
            async move {
                loop {
                    server.wait_for_parked().await;
                    tokio::time::sleep(PARKED_EXPIRY_INTERVAL).await;
                    server.expire_parked().await;
                }
            }
        });
    }

    /// Stops everything that the incarnation started.
    async fn close(self, outcome: &IncarnationOutcome) {
        self.session.router.set_server(None);
        self.session.router.set_local_replicas(None);

        let replicas = self.executor.as_ref().map(|executor| Arc::clone(&executor.replicas));

        if let Some(executor) = self.executor {
            executor.close().await;
        }

        self.session.view.send_modify(|_| {});
        self.supervisor.close(CLOSE_TIMEOUT).await;

        if let Some(replicas) = replicas {
            self.session.close_replicas(&replicas, outcome).await;
        }
    }
}

fn notice_to_input(notice: Notice) -> Input {
    match notice {
        Notice::Idle(partition, epoch) => Input::Idle { partition, epoch },
        Notice::Pressure(partition) => Input::Pressure { partition },
    }
}
