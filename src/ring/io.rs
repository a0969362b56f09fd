//! The inputs and outputs of the ring state machine: its entire interface to the outside world.
//!
//! The *driver* is the code that runs the machine: `node`, or the simulation in tests. The *gate* is the driver's
//! check, before each request, that this node may still act on its lease. In names, `Copy` means a replica or a full
//! sync. An `epoch` is the owner's, unless its comment says otherwise.

use std::collections::BTreeSet;
use std::time::Duration;

use super::event::{Event, Origin};
use super::failure::StepFailure;
use crate::coord::{CasError, Key, MemberFacts, Record, Revision, Update, WatchScope};
use crate::service::Release;
use crate::types::{Consistency, Epoch, NodeId, NodeName, PartitionId, Time};

/// Correlates an action with the input that reports its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct OpId(pub(crate) u64);

/// An owner's request that the handoff target claim a partition. The target already has all of the owner's state.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Offer {
    /// The partition.
    pub(crate) partition: PartitionId,
    /// The owner's epoch.
    pub(crate) epoch: Epoch,
    /// The revision of the owner's claim, which the target's compare-and-set must expect.
    pub(crate) revision: Revision,
    /// The current owner.
    pub(crate) from: NodeId,
    /// The nodes with the state, for the target's claim to record: the in-sync set, or the target and an unreplicated
    /// owner, which keeps its state while the claim lists it. Empty if only the target will have the state.
    pub(crate) replicas: Vec<NodeId>,
}

/// The replica membership that a partition's owner must enforce. Sent in full whenever any part changes.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct CopySet {
    /// The recorded set, the owner first.
    pub(crate) in_sync: Vec<NodeId>,
    /// The set being written to replace it. Until the outcome is known, every write must reach both sets.
    pub(crate) pending: Option<Vec<NodeId>>,
    /// Replicas that are to catch up.
    pub(crate) learners: Vec<NodeId>,
    /// The configured replication factor, against which consistency levels are evaluated.
    pub(crate) factor: usize,
    /// The default consistency level for requests.
    pub(crate) consistency: Consistency,
}

/// An input to the state machine.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Input {
    /// Time has passed.
    Wake,
    /// The ring's records at the start of the watch or after a relist. Applied atomically.
    RingSnapshot(Vec<Update>),
    /// One record of the ring changed.
    RingChange(Update),
    /// The leases in the watch's scope, and whether that scope is `all` of them.
    LeaseSnapshot { all: bool, leases: Vec<Update> },
    /// One lease changed.
    LeaseChange(Update),
    /// A compare-and-set completed.
    Cas { op: OpId, result: Result<Revision, CasError> },
    /// A hook returned.
    Hook { op: OpId, result: Result<(), StepFailure> },
    /// The requests of a partition that was parked at `epoch` are no longer executing.
    Idle { partition: PartitionId, epoch: Epoch },
    /// A handoff is waiting for calls in the service, so its time limit starts again.
    Busy { partition: PartitionId, epoch: Epoch },
    /// The service is flushing, so the time limits of the handoffs' `on_release` hooks start again.
    Flushing,
    /// An [`Action::Refill`] has ended.
    Refilled(RefillRequest, RefillOutcome),
    /// How long a planned handoff waits for the partition's running jobs. Zero, for no wait, until this is given.
    JobGrace(Duration),
    /// No job is running any more in the grace that this [`Action::BeginGrace`] began.
    JobsEnded { op: OpId, partition: PartitionId },
    /// The queue of requests parked for a handoff has reached three quarters of its limit.
    Pressure { partition: PartitionId },
    /// The transfer of a partition's state has failed, or the handoff's target has acknowledged this many bytes.
    Transferred { partition: PartitionId, epoch: Epoch, result: Result<u64, StepFailure> },
    /// Recovery of a partition ended. The result has the survivors with all of this node's writes, which may omit this
    /// node itself, or the reason why this node has no usable replica.
    Recovered { partition: PartitionId, epoch: Epoch, result: Result<Vec<NodeId>, String> },
    /// Recovery of a partition ended without a result, but this node's replica may still be needed.
    RecoveryYielded { partition: PartitionId, epoch: Epoch, cause: YieldCause },
    /// This node began to receive a full sync, and so holds a replica that may not be wanted here.
    CopyBegun { partition: PartitionId },
    /// A follower has caught up.
    ///
    /// For a learner, this is reported once, when it has nearly all writes.
    ///
    /// For a node that is being added (it is in the pending set but not the recorded one), it is reported again after
    /// each [`Action::Replicate`] that lists it that way, once the node has every write made before that action. It
    /// already has them if every write has waited for it since the first report.
    ///
    /// `op` is the last `Replicate` before this report. A node that was added again since then must catch up again.
    CaughtUp { partition: PartitionId, epoch: Epoch, node: NodeId, op: OpId },
    /// A member or learner is not acknowledging replication messages. A member that cannot catch up from the log
    /// `needs_full_sync`.
    Silent { partition: PartitionId, epoch: Epoch, node: NodeId, needs_full_sync: bool },
    /// A silent member is acknowledging messages again.
    Heard { partition: PartitionId, epoch: Epoch, node: NodeId },
    /// A peer offers a partition, whose state has fully arrived. Yields [`Action::AnswerOffer`].
    Offered { op: OpId, offer: Offer },
    /// The target rejected an offer. Acceptance is observed through the target's claim instead.
    OfferRefused { partition: PartitionId, epoch: Epoch, reason: String },
    /// The connection that carries requests and claims went up or down.
    Connection(bool),
    /// The store was recreated or rolled back, or `meta` names another generation.
    StoreReset(String),
    /// Drain and leave, with the intention to return if the settings say so.
    Drain,
    /// Drain and leave permanently.
    DrainForGood,
    /// [`Action::LetGo`] has finished: this draining node has released all its subscriptions.
    LetGone,
    /// Drain and leave because of an unrecoverable local failure.
    GiveUp(String),
    /// A drain made progress at this time, from which its timeout counts.
    DrainProgress(Time),
    /// The nodes that are running. A drain releases no partition without a successor while one of them may return.
    Running(BTreeSet<NodeName>),
    /// Lose all partitions and end the incarnation, for this reason.
    Withdraw(String),
    /// The facts to announce in the member record.
    Facts(MemberFacts),
    /// The degraded nodes, which get no new assignments.
    Degraded(BTreeSet<NodeName>),
    /// A partition on this node has changed, and the ring is still marked as unused.
    FirstChange,
    /// The nodes whose write-ahead log fails. They leave the in-sync sets that can spare them.
    FailingLogs(BTreeSet<NodeName>),
    /// The nodes whose service cannot execute requests. They hand off their partitions, but keep their replicas.
    UnableToServe(BTreeSet<NodeName>),
    /// The highest revision that the store is known to have reached.
    StoreRevision(Revision),
    /// The lease and member records of these nodes are being deleted, which no watch reports. If that fails, the next
    /// watch delivers them again.
    RecordsDeleted(Vec<NodeName>),
}

impl Input {
    /// Whether the input may change what is known of members, leases or plans.
    pub(crate) fn concerns_membership(&self) -> bool {
        let is_claim = |update: &Update| matches!(update.key, Key::Own(_));
        match self {
            Self::RingChange(update) => !is_claim(update),
            Self::RingSnapshot(updates) => !updates.iter().all(is_claim),
            Self::LeaseSnapshot { .. } | Self::LeaseChange(_) | Self::Cas { .. } => true,
            Self::Connection(_) | Self::RecordsDeleted(_) => true,
            _ => false,
        }
    }
}

/// How an incarnation ended.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum IncarnationOutcome {
    /// The node drained: it owns nothing and gave up its lease.
    Left,
    /// The drain timed out, and the lease was given up.
    DrainIncomplete,
    /// The node was evicted. It may restart as a new incarnation.
    Evicted,
    /// The store was recreated or rolled back. The node may restart in a new generation.
    StoreReset(String),
    /// The name is held by a live process.
    NameLive {
        /// Which incarnation holds it.
        holder: NodeId,
    },
    /// A hook reached its time limit, and the lease was given up. The process must exit, because the hook may still be
    /// running.
    HookHung,
    /// The node left because of an unrecoverable failure, and gave up its lease.
    GaveUp(String),
}

/// An effect for the driver to perform. The actions of one step are executed in order, and none of them blocks on I/O.
#[derive(Debug, Clone, PartialEq)]
#[allow(clippy::large_enum_variant)] // An action lives for one step, so a box would only add an allocation.
pub(crate) enum Action {
    /// Compare-and-set a record.
    Cas {
        /// Identifies the resulting [`Input::Cas`].
        op: OpId,
        key: Key,
        expected: Revision,
        record: Record,
        /// Whether to use the heartbeat connection rather than the data connection.
        heartbeat: bool,
        /// Subscribe to this partition's subject first, on the same connection, so that the acknowledgement also
        /// confirms the subscription.
        subscribe: Option<PartitionId>,
        /// How long to wait for the acknowledgement.
        timeout: Duration,
    },
    /// Watch these leases from now on. Yields [`Input::LeaseSnapshot`].
    WatchLeases(WatchScope),
    /// Allow this node to act until the given time.
    OpenGate(Time),
    /// Stop this node from acting.
    CloseGate,
    /// Update the routing table with a partition's owner, if it has one.
    Route { partition: PartitionId, owner: Option<(NodeId, Epoch)> },
    /// Park the partition's requests. Yields [`Input::Idle`] once none is executing.
    Park { partition: PartitionId, epoch: Epoch },
    /// Execute requests for the partition, under the grant of this epoch.
    Serve { partition: PartitionId, epoch: Epoch },
    /// Forward the partition's requests to its owner, parked ones first.
    Forward { partition: PartitionId },
    /// Revoke the partition's grant.
    Revoke { partition: PartitionId },
    /// Unsubscribe from the partition's subject without losing a message.
    Unsubscribe { partition: PartitionId },
    /// Restore any state received in a handoff, then call `on_own`. Yields [`Input::Hook`].
    OnOwn { op: OpId, grants: Vec<(PartitionId, Epoch)>, origin: Origin },
    /// Call `on_release`; yields [`Input::Hook`].
    OnRelease { op: OpId, grants: Vec<(PartitionId, Epoch)>, why: Release },
    /// Set the replica membership of a partition that this node owns. `op` increases with each such action.
    Replicate { op: OpId, partition: PartitionId, epoch: Epoch, copies: CopySet },
    /// Recover a partition after a takeover, before serving it.
    ///
    /// Every survivor, starting with this node, promises to reject earlier epochs. This node adopts the longest replica
    /// and sends the others the writes they lack. Yields [`Input::Recovered`] within a time limit, with the survivors
    /// that responded. A survivor that would need a full sync is left out rather than cleared, because its replica
    /// still has every committed write.
    ///
    /// `epoch` is the new one, and the `survivors` are the live nodes that the claim lists, this node first. With
    /// `terms`, this may yield [`Input::RecoveryYielded`] instead.
    Recover { partition: PartitionId, epoch: Epoch, survivors: Vec<NodeId>, terms: Option<RecoveryTerms> },
    /// On a non-owner, say whether the plan or the claim of this epoch wants a replica here.
    ///
    /// An unwanted replica is dropped if only owners of earlier epochs have replicated to it, and retained if one of a
    /// later epoch has. If this epoch's owner has, that owner is asked first, because it may be adding this node to the
    /// in-sync set right now. Its reply counts only if nothing else arrived from it in the meantime.
    Copy { partition: PartitionId, epoch: Epoch, wanted: bool },
    /// Start no more of the partition's jobs in this epoch. Yields [`Input::JobsEnded`].
    BeginGrace { op: OpId, partition: PartitionId, epoch: Epoch },
    /// Start the partition's jobs again, because it stays here for now.
    CancelGrace { partition: PartitionId },
    /// Send a handoff's target the entries that its replica lacks. Yields [`Input::Refilled`] within a time limit.
    Refill(RefillRequest),
    /// Say whether this node may have to take the partition over, so that its replica is not evicted meanwhile.
    Vacancy { partition: PartitionId, is_vacant: bool },
    /// Stream the partition's state to the target, or wait until the target has it. Yields [`Input::Transferred`].
    ///
    /// The machine sets no deadline for a stream. The driver must fail it once `snapshot` has produced nothing for
    /// `hook_limit`, or a chunk has gone unacknowledged for `move_timeout`.
    ///
    /// A target that is `in_sync` is sent no state; the owner waits for every member to acknowledge the tail.
    Transfer { partition: PartitionId, epoch: Epoch, to: NodeId, in_sync: bool },
    /// Tell the target that it may claim; may yield [`Input::OfferRefused`].
    SendOffer { to: NodeId, offer: Offer },
    /// Accept a peer's offer, or give the reason for its rejection.
    AnswerOffer { op: OpId, result: Result<(), String> },
    /// Release every subscription through which plain NATS clients, which have no router, reach this node, then make
    /// sure that all peers know the current owners. Yields [`Input::LetGone`].
    LetGo { peers: Vec<NodeId> },
    /// Discard the service's state for the partition.
    Discard { partition: PartitionId },
    /// Publish an event.
    Emit(Event),
    /// End this incarnation.
    Finish(IncarnationOutcome),
}

/// The conditions for finishing a takeover, in a stateful ring.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct RecoveryTerms {
    /// The survivors that have every acknowledged write, whatever the state of their disks.
    pub(crate) confirmed: BTreeSet<NodeId>,
    /// How many survivors must answer if no confirmed one does, including this node.
    pub(crate) answers_needed: usize,
    /// Whether the new members must first prove that their replicas are on disk.
    pub(crate) awaits_disks: bool,
}

/// Why a node gives up a takeover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum YieldCause {
    /// This survivor has a better replica.
    Outranked(NodeId),
    /// Too few survivors have answered. The text is for the log.
    Unanswered(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct RefillRequest {
    pub(crate) op: OpId,
    pub(crate) partition: PartitionId,
    pub(crate) epoch: Epoch,
    pub(crate) to: NodeId,
    /// The target must take the partition even if it has no room.
    pub(crate) is_forced: bool,
    /// Whether its progress counts as [`Input::DrainProgress`].
    pub(crate) extends_drain: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum RefillOutcome {
    Done,
    NoRoom,
    Failed(String),
}
