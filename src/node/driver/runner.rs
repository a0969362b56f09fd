//! A node's main task: runs successive incarnations, and rejoins after eviction or metadata loss.
//!
//! Each incarnation is a `Session` with a new state machine. It inherits `CarriedState`, the retained replicas and the
//! queues of pending service hook calls from the previous one. Start at `NodeRunner::run`.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use uuid::Uuid;

use super::node_persistence::{DataDirError, FinalState, NodePersistence, keeps_boot_clocks};
use super::session::{NodeCommand, Session};
use crate::coord::Choices;
use crate::coord::{MemberFacts, end_lease};
use crate::node::base::InitialRingSettings;
use crate::node::base::{LeaveSignal, NodeParts, RingShape, Withdrawal, WithdrawalRequest, catch_panic_sync};
use crate::node::events::EventSender;
use crate::node::handoff::Hooks;
use crate::node::ingress::LocalQueries;
use crate::node::membership::failed_disk;
use crate::node::membership::{AgreedMeta, IncarnationView, KnownRing, MetaError, RingIdentity, meta, rivalry};
use crate::node::persistence::{PersistenceAlert, RetainedCell, RetainedReplicas, RingFile};
use crate::ring::{Identity, IncarnationOutcome, Machine, MetadataBackup, PreviousMembership, Timing};
use crate::rpc::{NetworkStatus, Router};
use crate::service::Gate;
use crate::types::{Backoff, Incarnation, NodeId, Time};
use crate::types::{BootClock, HostClocks};

/// Backoff range for retrying an unusable store.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Why a node ended without leaving cleanly.
///
/// ```no_run
/// use nats_ring::NodeError;
///
/// # async fn example(ring: nats_ring::Ring) {
/// match ring.wait().await {
///     Ok(()) => println!("left the ring"),
///     Err(NodeError::NameLive { holder }) => eprintln!("{} is already running", holder.node),
///     Err(error) => eprintln!("the node stopped: {error}"),
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// The ring's metadata is incompatible with this node's settings or cannot be accessed.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// Another running process has this node's name.
    #[error(
        "node name '{}' is in use by a running node (start {}): choose another name with --node, or stop that \
         process first",
        holder.node, holder.incarnation.start
    )]
    NameLive {
        /// The incarnation that holds the name.
        holder: NodeId,
    },
    /// The drain did not finish, or could not save replicas that the next start needs. Other nodes take over the
    /// remaining partitions.
    #[error(
        "the drain did not finish in time, or could not save its replicas; other nodes take over the remaining \
         partitions, and data that only this node held is lost unless it was saved with --data-dir"
    )]
    DrainIncomplete,
    /// A service hook timed out.
    #[error("a service hook timed out; the node gave up its lease")]
    HookHung,
    /// The node stopped for the given reason, usually because a background task kept failing or the data directory
    /// could not be read.
    #[error("{0}; the node has stopped")]
    GaveUp(String),
}

impl From<DataDirError> for NodeError {
    fn from(error: DataDirError) -> Self {
        match error {
            DataDirError::InUse(holder) => Self::NameLive { holder },
            DataDirError::Io(error) => Self::GaveUp(format!("cannot use the data directory: {error}")),
        }
    }
}

/// A short name that all processes on this machine share until it reboots. `None` without a boot ID.
fn machine_name() -> Option<String> {
    let boot_id = BootClock.boot_id();
    let (first_group, _) = boot_id.split_once('-')?;

    Some(format!("machine-{first_group}"))
}

/// The state of a node's main task.
pub(in crate::node) struct NodeRunner {
    pub(in crate::node) parts: Arc<NodeParts>,
    pub(in crate::node) router: Arc<Router>,
    pub(in crate::node) events: EventSender,
    pub(in crate::node) view: watch::Sender<IncarnationView>,
    /// Publishes each incarnation's gate, which is open while the lease allows the node to act.
    pub(in crate::node) gates: watch::Sender<Arc<Gate>>,
    pub(in crate::node) commands: watch::Receiver<NodeCommand>,
    pub(in crate::node) queries: Arc<dyn LocalQueries>,
    pub(in crate::node) leave: LeaveSignal,
    pub(in crate::node) withdrawal: Withdrawal,
    /// The last request to withdraw or rejoin that has taken effect.
    pub(in crate::node) withdrawal_in_force: WithdrawalRequest,
    /// `None` for an in-memory node.
    pub(in crate::node) network: Option<watch::Receiver<NetworkStatus>>,
    /// The ring identity served to other nodes.
    pub(in crate::node) ring_identity: RingIdentity,
    /// Replicas retained between incarnations.
    pub(in crate::node) retained: RetainedCell,
    pub(in crate::node) persistence: NodePersistence,
}

/// State passed from one incarnation to the next.
#[derive(Default)]
struct CarriedState {
    /// ID of the incarnation whose replicas are retained.
    incarnation_id: Option<Uuid>,
    previous_membership: Option<PreviousMembership>,
    /// The ring's metadata as this node last saw it, for restoring it after metadata loss.
    backup: MetadataBackup,
    /// The start number of this process's first incarnation, once that has ended.
    first_start: Option<u64>,
    /// Whether an operator had forgotten this node when the process started.
    was_forgotten: bool,
    /// When the lease was last acknowledged.
    last_renewal: Time,
}

impl NodeRunner {
    /// Locks the node's data directory, if it has one, and reads the ring file in it.
    pub(in crate::node) async fn open_persistence(
        parts: &Arc<NodeParts>,
        checkpoint_interval: Option<Duration>,
        alert: &PersistenceAlert,
    ) -> Result<(NodePersistence, Option<RingFile>), NodeError> {
        let opened = NodePersistence::open(Arc::clone(parts), checkpoint_interval, alert.clone()).await;

        if matches!(opened, Err(DataDirError::Io(_))) {
            failed_disk::announce(parts).await;
        }

        Ok(opened?)
    }

    /// Runs incarnations until the node leaves or fails.
    pub(in crate::node) async fn run(
        mut self,
        mut agreed: AgreedMeta,
        ring_file: Option<RingFile>,
    ) -> Result<(), NodeError> {
        let Some(mut carried) = self.load(&agreed, ring_file).await? else { return Ok(()) };

        // The partition count is the same in every generation.
        let hooks = Hooks::new(Arc::clone(&self.parts.service), agreed.shape.partitions);
        let mut has_handed_off = false;
        let left = loop {
            let session = Box::pin(self.new_session(&agreed, &carried, &hooks).run());
            let outcome = self.persistence.run_with(session, &agreed, self.view.subscribe()).await;

            if self.machine_has(Machine::has_outdated_files) {
                tracing::warn!("replicas on disk ignored: other nodes saw this node run after they were saved");
                self.persistence.reject_loaded_files().await;
                RetainedReplicas::drop_all(&self.retained, &*self.parts.service).await;
            }

            if self.machine_has(Machine::is_overtaken)
                && let Err(error) = self.contest(&agreed.shape, &carried).await
            {
                break Err(error.into());
            }

            if let Err(error) = self.apply_withdrawal(&hooks, &agreed.shape).await {
                break Err(error);
            }

            carried = self.carry_over(&agreed.shape, &carried);

            match outcome {
                IncarnationOutcome::Left => {
                    let is_replaced = |id| !carried.backup.depends_on_predecessor(&id);
                    has_handed_off = self.machine_has(|machine| machine.id().is_some_and(is_replaced));
                    break Ok(());
                }
                IncarnationOutcome::DrainIncomplete => break Err(NodeError::DrainIncomplete),
                IncarnationOutcome::NameLive { holder } => break Err(NodeError::NameLive { holder }),
                IncarnationOutcome::HookHung => break Err(NodeError::HookHung),
                IncarnationOutcome::GaveUp(reason) => break Err(NodeError::GaveUp(reason)),
                IncarnationOutcome::Evicted if self.is_leaving() => break Ok(()),
                IncarnationOutcome::Evicted => {}
                // Even a leaving node joins the next generation, to announce that it is leaving. Otherwise the ring
                // would wait for it.
                IncarnationOutcome::StoreReset(reason) => {
                    tracing::warn!(reason, "ring metadata was lost or rolled back; resuming under a new generation");

                    // Other nodes act on the lost metadata until they see the new generation, so do not wait for the
                    // service to free its data first.
                    let freeing = RetainedReplicas::free_unusable(&self.retained, &*self.parts.service);
                    let (first_agreement, ()) = tokio::join!(self.agree_after_reset(&agreed.shape, &carried), freeing);

                    // Agree again: the store may have been replaced again while no watch was open.
                    let agreement = match first_agreement {
                        Ok(Some(_)) => self.agree_after_reset(&agreed.shape, &carried).await,
                        ended => ended,
                    };

                    let Ok(Some(next)) = agreement else { break agreement.map(drop).map_err(NodeError::from) };

                    // The next start moves the files aside.
                    if next.has_abandoned_files {
                        break Err(NodeError::GaveUp("an operator has given up this node's state".to_owned()));
                    }

                    if let Some(reason) = self.void_reason(&agreed.shape, &next, &carried) {
                        tracing::warn!("{reason}; dropping this node's data");
                        RetainedReplicas::drop_all(&self.retained, &*self.parts.service).await;
                        carried = CarriedState::default();
                    }

                    self.ring_identity.set(next.shape.clone());
                    agreed = next;
                }
            }
        };

        let has_state = self.parts.service.builtin_hooks().exclusive_kind.is_some();
        let is_saved = match &left {
            // It has lost its lease before or during the drain, and its files may have the only replicas.
            Ok(()) if self.leave.is_permanent() && has_state && !has_handed_off => {
                self.persistence.close().await;
                false
            }
            Ok(()) if self.leave.is_permanent() => {
                self.persistence.remove_files().await;
                true
            }
            // Saving would date the files to a generation that may lack their state.
            Ok(()) if self.machine_has(Machine::is_returning) => self.persistence.close().await,
            Ok(()) | Err(NodeError::DrainIncomplete) => {
                let CarriedState { incarnation_id: incarnation, previous_membership, backup, .. } = carried;
                let replicas = RetainedReplicas::take_all(&self.retained);
                self.persistence.save(&agreed, FinalState { incarnation, replicas, previous_membership, backup }).await
            }
            Err(_) => {
                self.persistence.close().await;
                false
            }
        };

        left.and(if is_saved { Ok(()) } else { Err(NodeError::DrainIncomplete) })
    }

    /// Puts the latest request to withdraw or rejoin into effect, after an incarnation has ended.
    async fn apply_withdrawal(&mut self, hooks: &Hooks, shape: &RingShape) -> Result<(), NodeError> {
        let request = self.withdrawal.latest();
        let timing = &self.parts.timing;

        if request.number == self.withdrawal_in_force.number {
            return Ok(());
        }

        let machine = self.view.borrow().machine.clone();

        // The incarnation's gate is closed for good, so others need not wait for its lease. On failure, it expires.
        if let Some(id) = machine.and_then(|machine| machine.lock().id()) {
            let _ = tokio::time::timeout(timing.lease, end_lease(&*self.parts.store, &id, timing.lease / 2)).await;
        }

        let partitions: Vec<_> = shape.partitions.ids().collect();
        let drop_state = hooks.enqueue(&partitions, RetainedReplicas::drop_all(&self.retained, &*self.parts.service));
        tokio::time::timeout(timing.hook_limit, drop_state).await.map_err(|_| NodeError::HookHung)?;
        self.withdrawal.complete(request.number);
        self.withdrawal_in_force = request;

        Ok(())
    }

    /// Loads the previous process's files. They cannot be judged without its lease, so this retries for as long as the
    /// store is unavailable. Returns `None`, with the files untouched, if the node is asked to leave meanwhile.
    async fn load(
        &mut self,
        agreed: &AgreedMeta,
        ring_file: Option<RingFile>,
    ) -> Result<Option<CarriedState>, NodeError> {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        let leases = loop {
            match self.persistence.leases().await {
                Ok(leases) => break leases,
                Err(error) => tracing::warn!(%error, "cannot check the files against this node's last lease; retrying"),
            }

            if self.is_leaving() {
                return Ok(None);
            }

            tokio::time::sleep(backoff.next_delay()).await;
        };

        let is_voided = |ring_file: &RingFile| {
            let was = ring_file.previous_membership.as_ref().map(|membership| membership.was);
            agreed.voided.iter().any(|id| id.node == self.parts.node && Some(id.incarnation) == was)
        };

        let is_of_this_ring =
            |ring_file: &RingFile| ring_file.meta.nonce == agreed.shape.nonce && !agreed.has_abandoned_files;

        let ring_file = ring_file.filter(|ring_file| is_of_this_ring(ring_file) && !is_voided(ring_file));
        let (previous_membership, backup) =
            ring_file.map(|ring_file| (ring_file.previous_membership, ring_file.backup)).unwrap_or_default();
        let was_forgotten = leases.ring.is_forgotten(&self.parts.node);
        self.persistence.wait_for_disk().await;

        let loaded = self.persistence.load(agreed, leases, previous_membership.as_ref(), &backup).await;
        if loaded.is_err() {
            failed_disk::announce(&self.parts).await;
        }

        let loaded = loaded.map_err(DataDirError::Io)?;
        let incarnation_id = loaded.incarnation();

        *self.retained.lock() = loaded;
        RetainedReplicas::free_unusable(&self.retained, &*self.parts.service).await;
        Ok(Some(CarriedState {
            incarnation_id,
            previous_membership,
            backup,
            first_start: None,
            was_forgotten,
            last_renewal: Time::ZERO,
        }))
    }

    /// Why the node's data and remembered records are void under `next`, if they are.
    fn void_reason(&self, shape: &RingShape, next: &AgreedMeta, carried: &CarriedState) -> Option<&'static str> {
        if next.shape.nonce != shape.nonce {
            return Some("a different ring with the same name has replaced this one");
        }

        let is_me = |id: &NodeId| id.node == self.parts.node && Some(id.incarnation.id) == carried.incarnation_id;
        next.voided.iter().any(is_me).then_some("this node started on outdated ring metadata")
    }

    /// Whether `condition` holds for the machine of the latest incarnation.
    fn machine_has(&self, condition: impl Fn(&Machine) -> bool) -> bool {
        let machine = self.view.borrow().machine.clone();
        machine.is_some_and(|machine| condition(&machine.lock()))
    }

    fn is_leaving(&self) -> bool {
        *self.commands.borrow() == NodeCommand::Drain || self.leave.requested.is_cancelled()
    }

    /// Agrees with the other nodes on the next generation after metadata loss, retrying for as long as the store is
    /// unavailable. Returns `None` if the node is asked to leave meanwhile, which is safe because it owns nothing.
    async fn agree_after_reset(
        &self,
        shape: &RingShape,
        carried: &CarriedState,
    ) -> Result<Option<AgreedMeta>, MetaError> {
        let known = self.known_ring(shape, carried);
        let agree = || async {
            self.parts.store.ensure().await.map_err(|error| MetaError::Store(error.to_string()))?;
            meta::agree(&self.parts, Some(&known)).await
        };

        self.retry_on_store(agree).await
    }

    /// Stops the ring, which lacks this node's state. Succeeds if an operator has given that state up meanwhile.
    async fn contest(&self, shape: &RingShape, carried: &CarriedState) -> Result<(), MetaError> {
        let known = self.known_ring(shape, carried);

        self.retry_on_store(|| rivalry::contest(&self.parts, shape.generation, &known, true)).await.map(drop)
    }

    fn known_ring(&self, shape: &RingShape, carried: &CarriedState) -> KnownRing {
        KnownRing {
            shape: shape.clone(),
            config: carried.backup.config.clone(),
            members: carried.previous_membership.as_ref().map_or(0, |membership| membership.members.len()),
            saved: carried.backup.clone(),
            last_renewal: Some(carried.last_renewal),
            longest_lease: self.view.borrow().longest_lease(),
        }
    }

    /// Retries for as long as the store is unavailable. Returns `None` if the node is asked to leave meanwhile.
    async fn retry_on_store<T, F>(&self, attempt: impl Fn() -> F) -> Result<Option<T>, MetaError>
    where
        F: Future<Output = Result<T, MetaError>>,
    {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            match attempt().await {
                Err(MetaError::Store(reason) | MetaError::Refused(reason)) => {
                    tracing::warn!(reason, "cannot use the ring's bucket yet; retrying");
                }
                result => return result.map(Some),
            }

            if self.is_leaving() {
                return Ok(None);
            }

            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// The node's timing, including how long other nodes should wait for its return.
    fn timing(&self) -> Timing {
        let rejoin = &self.parts.returning;
        let replicates = self.parts.service.replicates();
        let delay_if = |applies: bool, delay: Duration| if applies { delay } else { Duration::ZERO };

        Timing {
            returns_after_leaving: delay_if(replicates && rejoin.keep.is_some(), rejoin.delay),
            returns_after_eviction: delay_if(replicates, rejoin.evicted_delay),
            ..self.parts.timing.clone()
        }
    }

    /// Collects the state that the ended incarnation passes to the next.
    fn carry_over(&self, shape: &RingShape, carried: &CarriedState) -> CarriedState {
        let machine = self.view.borrow().machine.clone();
        let Some(machine) = machine else { return CarriedState::default() };

        let machine = machine.lock();
        let has_replicas = self.parts.service.replicates() && RetainedReplicas::belongs_to(&self.retained, shape);
        let latest_id = machine.id().map(|id| id.incarnation.id).or(carried.incarnation_id);

        CarriedState {
            incarnation_id: if has_replicas { latest_id } else { None },
            previous_membership: machine.previous_membership(),
            backup: machine.backup(),
            first_start: carried.first_start.or(machine.id().map(|id| id.incarnation.start)),
            was_forgotten: carried.was_forgotten,
            last_renewal: machine.lease_acked_at().unwrap_or(carried.last_renewal),
        }
    }

    fn facts(&self, carried: &CarriedState) -> MemberFacts {
        let service = &self.parts.service;
        let hooks = service.builtin_hooks();
        let has_memory_limit = catch_panic_sync(|| service.memory()).unwrap_or_default().is_some();

        let mut facts = MemberFacts::of_release(env!("CARGO_PKG_VERSION"));
        facts.service = hooks.facts();
        facts.has_write_ahead_log = self.persistence.wal().is_some();
        facts.takes_refills = has_memory_limit && hooks.memory.is_some();

        if self.parts.zone.is_none() && service.replicates() && !self.parts.process.is_simulated() {
            facts.machine = machine_name();
        }

        if hooks.exclusive_kind.is_some() {
            let InitialRingSettings { consistency, on_loss, .. } = self.parts.created_with;

            facts.choices = Some(Choices { consistency, on_loss });
            facts.recovers_disks = true;
            facts.keeps_boot_clocks = keeps_boot_clocks(&self.parts);
            facts.first_start = carried.first_start;
            facts.was_forgotten = carried.was_forgotten;
        }

        facts
    }

    fn new_session(&self, agreed: &AgreedMeta, carried: &CarriedState, hooks: &Arc<Hooks>) -> Session {
        let AgreedMeta { shape, identity, position, .. } = agreed;
        let parts = &self.parts;
        let facts = self.facts(carried);
        let random_id = parts.chance.uuid();
        let id =
            carried.incarnation_id.map_or(random_id, |previous_id| Incarnation::inheriting_id(previous_id, random_id));

        Session {
            parts: Arc::clone(parts),
            shape: shape.clone(),
            first_epoch: agreed.first_epoch,
            previous_lease: agreed.previous_lease,
            store_identity: identity.clone(),
            // The highest store revision seen. Shared across incarnations, to detect a rollback while no watch is open.
            position: position.clone(),
            node_identity: Identity {
                node: parts.node.clone(),
                incarnation_id: Incarnation::id_with_lease(id, parts.timing.lease),
                generation: shape.generation,
                partitions: shape.partitions,
                zone: parts.zone.clone(),
                weight: parts.weight,
                http: parts.http.clone(),
                facts: facts.clone(),
                replicates: parts.service.replicates(),
                former: carried.previous_membership.clone(),
            },
            facts,
            backup: carried.backup.clone(),
            timing: self.timing(),
            router: Arc::clone(&self.router),
            events: self.events.clone(),
            view: self.view.clone(),
            gates: self.gates.clone(),
            commands: self.commands.clone(),
            queries: self.queries.clone(),
            leave: self.leave.clone(),
            withdrawal: self.withdrawal.clone(),
            withdrawal_in_force: self.withdrawal_in_force.clone(),
            network: self.network.clone(),
            hooks: Arc::clone(hooks),
            retained: Arc::clone(&self.retained),
            wal: self.persistence.wal(),
        }
    }
}
