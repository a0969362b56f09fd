//! This node's state for one partition: its phase, and the claim write, hook or handoff in progress.

use super::replica_set::{ClaimChange, ReplicaSetState};
use crate::coord::{Claim, Revision};
use crate::ring::event::Origin;
use crate::ring::io::{OpId, RecoveryTerms, RefillOutcome};
use crate::ring::settings::Timing;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, NodeId, Time};

/// This node's state for one partition.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) enum PartitionPhase {
    /// Not the owner, with nothing in progress.
    #[default]
    NotOwned,
    /// Not the owner, but the claim lists this node as the keeper, so the service still holds the partition's state.
    Keeping,
    /// The claim is being written, and requests are parked.
    Claiming(Claiming),
    /// Collecting state from the survivors, then recording the set of those that have it. `held_claim` is that write,
    /// once the set is known.
    Recovering { epoch: Epoch, revision: Revision, origin: Origin, held_claim: Option<Box<ClaimChange>> },
    /// The claim is held. `on_own` is deferred to the end of this step, to be batched.
    Owned { epoch: Epoch, revision: Revision, origin: Origin },
    /// `on_own` is running.
    Starting { hook: RunningHook, epoch: Epoch, revision: Revision, origin: Origin },
    /// `on_own` has succeeded, and the keeper is being removed from the claim.
    Confirming { change: Box<ClaimChange>, origin: Origin },
    /// Requests are executed.
    Serving { epoch: Epoch, revision: Revision },
    /// A handoff is in progress.
    Moving(Handoff),
    /// The claim is being written as released, with no successor.
    Releasing { op: Option<OpId>, expected: Revision, claim: Claim, retry_at: Time },
    /// Lost while `on_own` is running. `on_release` must wait for it.
    LostWhileStarting { hook: RunningHook, epoch: Epoch },
    /// The partition is lost and `on_release` is running: for the loss, or for a handoff that the loss interrupted.
    Losing { hook: RunningHook },
}

/// A claim being written.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Claiming {
    pub(crate) op: Option<OpId>,
    pub(crate) expected: Revision,
    pub(crate) claim: Claim,
    /// The terms of the takeover that follows a recovering claim.
    pub(crate) terms: Option<RecoveryTerms>,
    pub(crate) origin: Origin,
    /// An attempt ended without a definite result, so the store may have applied it or may yet do so.
    pub(crate) unsettled: bool,
    pub(crate) retry_at: Time,
    /// The handoff that this claim abandons, if any. If the target wins instead, the handoff completes after all.
    pub(crate) abandoned: Option<Handoff>,
}

impl Claiming {
    /// Whether a conflict is inconclusive. An earlier attempt may have won; or, when taking a partition back, a
    /// store leader change may have caused the conflict, so it does not prove that another node won.
    pub(crate) fn is_conflict_inconclusive(&self) -> bool {
        self.unsettled || (self.origin == Origin::Abandoned && guard::holds(Guard::ConflictOfAbandoned))
    }
}

#[derive(Debug, Clone, Copy, Hash)]
pub(crate) struct RunningHook {
    pub(crate) op: OpId,
    pub(crate) since: Time,
    /// It has been reported as slow.
    pub(crate) reported: bool,
}

/// An outgoing handoff.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Handoff {
    /// The target, or `None` if the last node is leaving and releases the partition.
    pub(crate) to: Option<NodeId>,
    pub(crate) epoch: Epoch,
    pub(crate) revision: Revision,
    pub(crate) step: HandoffStep,
    pub(crate) started: Time,
    /// When the handoff is abandoned, unless it [waits for the service](Self::waits_for_service).
    pub(crate) deadline: Time,
    pub(crate) bytes: u64,
    /// The target is an in-sync replica, so no state is sent.
    pub(crate) in_sync: bool,
}

impl Handoff {
    /// Whether the current step runs a refill, `on_release` or `snapshot`. It may then take as long as that does. The
    /// driver fails a refill or a transfer that stops making progress.
    pub(crate) fn waits_for_service(&self) -> bool {
        match self.step {
            HandoffStep::Refilling { .. } | HandoffStep::Releasing { .. } => true,
            HandoffStep::Transferring => self.to.is_some() && !self.in_sync,
            HandoffStep::Parking { .. } | HandoffStep::Offering => false,
        }
    }
}

/// The current step of a handoff.
#[derive(Debug, Clone, Hash)]
pub(crate) enum HandoffStep {
    /// The target is sent the entries that it has evicted, while requests are still served.
    Refilling { op: OpId, outcome: Option<RefillOutcome> },
    /// New requests are parked while running ones finish. `idle` is set once none is running.
    Parking { idle: bool },
    /// `on_release(Handoff)` is running.
    Releasing { hook: RunningHook },
    /// The state is streamed to the target.
    Transferring,
    /// The target may claim the partition, so this epoch is never served again.
    Offering,
}

/// The wait for a partition's running jobs before its handoff.
#[derive(Debug, Clone, Copy, Hash)]
pub(crate) struct Grace {
    pub(crate) op: OpId,
    /// The grace ends with this epoch's ownership.
    pub(crate) epoch: Epoch,
    pub(crate) until: Time,
}

/// Everything that this node tracks for one partition.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct PartitionSlot {
    pub(crate) phase: PartitionPhase,
    /// Earliest start of the next handoff.
    pub(crate) move_retry_at: Time,
    pub(crate) move_failures: u32,
    /// No job starts while this is set, even after its time has passed.
    pub(crate) grace: Option<Grace>,
    /// How many graces have begun during the drain.
    pub(crate) drain_graces: u32,
    /// When to check again whether a handoff may start, if its target is on probation or has no room.
    pub(crate) next_turn_at: Option<Time>,
    /// A claim at this revision was rejected. Retry only at a later revision or after this time.
    pub(crate) rejected_at: Option<(Revision, Time)>,
    /// After a failed start or recovery, this node does not take the partition until this time.
    pub(crate) excluded_until: Option<Time>,
    pub(crate) start_failures: u32,
    /// Whether the last of those failures followed a handoff to this node.
    pub(crate) failed_in_handoff: bool,
    pub(crate) replication: ReplicaSetState,
}

impl PartitionSlot {
    pub(crate) fn is_excluded(&self, now: Time) -> bool {
        self.excluded_until.is_some_and(|until| now < until)
    }

    pub(crate) fn hook(&self) -> Option<(&'static str, &RunningHook)> {
        match &self.phase {
            PartitionPhase::Starting { hook, .. } | PartitionPhase::LostWhileStarting { hook, .. } => {
                Some(("on_own", hook))
            }
            PartitionPhase::Losing { hook } => Some(("on_release", hook)),
            PartitionPhase::Moving(Handoff { step: HandoffStep::Releasing { hook }, .. }) => Some(("on_release", hook)),
            _ => None,
        }
    }

    /// The partition's next deadline after `now`.
    pub(crate) fn next_wake(&self, timing: &Timing, now: Time) -> Option<Time> {
        let hook = self.hook().map(|(_, hook)| {
            let after = if hook.reported { timing.hook_limit } else { timing.hook_slow.min(timing.hook_limit) };
            hook.since + after
        });

        let phase = match &self.phase {
            PartitionPhase::Claiming(claiming) if claiming.op.is_none() => Some(claiming.retry_at),
            PartitionPhase::Releasing { op: None, retry_at, .. } => Some(*retry_at),
            PartitionPhase::Confirming { change, .. } if change.op.is_none() => Some(change.retry_at),
            PartitionPhase::Moving(handoff) if !handoff.waits_for_service() => Some(handoff.deadline),
            PartitionPhase::Serving { .. } => Some(self.move_retry_at),
            PartitionPhase::NotOwned | PartitionPhase::Keeping => self.excluded_until,
            PartitionPhase::Recovering { held_claim: Some(held_claim), .. } if held_claim.op.is_none() => {
                Some(held_claim.retry_at)
            }
            _ => None,
        };

        let rejected = self.rejected_at.map(|(_, until)| until);
        [hook, phase, rejected, self.next_turn_at, self.grace.map(|grace| grace.until)]
            .into_iter()
            .flatten()
            .chain(self.replication.wakes())
            .filter(|at| *at > now)
            .min()
    }
}
