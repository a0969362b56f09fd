//! The lifecycle of one partition on this node: claiming, starting, serving, releasing and losing it. Start at
//! [`reconcile`].
//!
//! The claim in the store is authoritative; `PartitionPhase` is this node's progress relative to it. Every change of
//! owner is one compare-and-set at the last seen revision. A write that timed out may still land, so requests stay
//! parked until a later revision is seen or the write is definitely acknowledged or rejected.
//!
//! Each file uses only earlier ones:
//!
//! - `eligibility`: which nodes outside the in-sync set have every acknowledged write.
//! - `listed`: whether enough members and eligible nodes are back for a takeover.
//! - `removal`: which failed members leave the in-sync set.
//! - `successor`: where a partition goes if its planned owner has no room for it.
//! - `replica_set`: the in-sync set and learners.
//! - `keeper`: the node that holds an unreplicated partition's state until a new owner has started.
//! - `probation`: limiting handoffs to a node whose hooks keep failing.
//! - `refill`: sending the target of a handoff the entries that it has evicted.
//! - `completeness`: which survivors lack no entries.
//! - `exclusion`: the backoff from a partition that failed to start.
//! - `release`: releasing or losing a partition.
//! - `recovery`: collecting the survivors' state after a takeover.
//! - `claim`: writing a claim and settling its outcome.
//! - `takeover`: deciding whether to claim an unowned partition.
//! - `grace`: waiting for a partition's running jobs before its handoff.
//! - `handoff`: transferring a partition to another node.
//! - `followers`: reports about followers' progress.
//! - `start`: beginning to serve once `on_own` has succeeded.
//! - `hooks`: the service's `on_own` calls, and the results and time limits of all hooks.

mod claim;
mod completeness;
mod eligibility;
mod exclusion;
pub(super) mod followers;
pub(super) mod grace;
pub(super) mod handoff;
pub(super) mod hooks;
mod keeper;
mod listed;
pub(super) mod probation;
pub(super) mod recovery;
pub(super) mod refill;
pub(super) mod release;
mod removal;
pub(super) mod replica_set;
mod start;
pub(super) mod successor;
pub(super) mod takeover;

use super::pacing;
use super::state::{MachineState, PartitionPhase};
use crate::coord::{CasError, Revision};
use crate::ring::io::OpId;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, PartitionId};

/// Moves one partition a step towards the plan.
pub(super) fn reconcile(state: &mut MachineState, partition: PartitionId) {
    match &state.slot(partition).phase {
        PartitionPhase::NotOwned => {
            exclusion::shorten_for_drain(state, partition);
            takeover::consider_claiming(state, partition);

            if matches!(state.slot(partition).phase, PartitionPhase::NotOwned) {
                replica_set::publish_replica_wanted(state, partition);
            }
        }
        PartitionPhase::Keeping if keeper::is_me(state, partition) => takeover::consider_resuming(state, partition),
        PartitionPhase::Keeping => {
            release::drop_kept_state(state, partition);
            takeover::consider_claiming(state, partition);
        }
        PartitionPhase::Claiming(_) => claim::advance(state, partition),
        PartitionPhase::Confirming { .. } => start::advance(state, partition),
        PartitionPhase::Serving { epoch, revision } => {
            let epoch = *epoch;
            let revision = *revision;
            let revision = replica_set::adopt_change(state, partition, epoch, revision);

            if is_superseded(state, partition, revision) {
                release::lose_partition(state, partition);
            } else if state.identity.replicates {
                reconcile_owned(state, partition, epoch, revision);
            } else {
                handoff::begin_if_planned(state, partition, epoch, revision);
            }
        }
        PartitionPhase::Owned { revision, .. } | PartitionPhase::Starting { revision, .. } => {
            let revision = *revision;
            if is_superseded(state, partition, revision) {
                release::lose_partition(state, partition);
            }
        }
        PartitionPhase::Recovering { .. } => recovery::advance(state, partition),
        PartitionPhase::Moving(_) => handoff::advance(state, partition),
        PartitionPhase::Releasing { .. } => release::advance(state, partition),
        PartitionPhase::LostWhileStarting { .. } | PartitionPhase::Losing { .. } => {}
    }

    completeness::track_vacancy(state, partition);
}

/// Moves a partition that this node serves, and its in-sync set, towards the plan.
fn reconcile_owned(state: &mut MachineState, partition: PartitionId, epoch: Epoch, revision: Revision) {
    replica_set::choose_learners(state, partition);
    replica_set::cancel_obsolete_change(state, partition);

    if state.slot(partition).replication.change.is_some() {
        replica_set::send_change(state, partition);
    } else {
        let next = replica_set::next_set(state, partition);
        let must_remove_member = replica_set::has_removable_member(state, partition);
        if !must_remove_member {
            replica_set::expire_silences(state, partition);
        }

        // An unresponsive member would stall the handoff.
        if replica_set::has_unfit_member(state, partition) {
            grace::cancel(state, partition, epoch);
        } else {
            handoff::begin_if_planned(state, partition, epoch, revision);
        }

        let serving = matches!(state.slot(partition).phase, PartitionPhase::Serving { .. });
        // Start only with enough lease time left to learn the outcome, because until then every write must reach
        // both sets.
        if let Some(next) = next
            && serving
            && state.may_claim()
            && (must_remove_member || !pacing::defer_set_change(state, partition))
        {
            replica_set::begin_change(state, partition, revision, next);
        }
    }

    replica_set::publish(state, partition);
}

/// Whether a later revision of the claim no longer names this node as its holder. If so, this node's lease has
/// already ended and it cannot act, although it may not know that yet. See `tests/sim/guards.md`.
fn is_superseded(state: &MachineState, partition: PartitionId, revision: Revision) -> bool {
    let later = state.view.claims.get(&partition).filter(|seen| seen.revision > revision);
    later.is_some_and(|seen| !seen.record.holder().is_some_and(|id| state.is_me(id)))
}

/// Passes the result of a claim write to the phase that awaits it, if any still does.
pub(super) fn cas_done(state: &mut MachineState, op: OpId, result: &Result<Revision, CasError>) {
    let retry_at = state.now + state.timing.beat();
    let Some(partition) = state.slots.write_done(op) else { return };

    let slot = state.slot(partition);
    let awaited = match &slot.phase {
        PartitionPhase::Claiming(claiming) => claiming.op,
        PartitionPhase::Releasing { op, .. } => *op,
        PartitionPhase::Recovering { held_claim, .. } => held_claim.as_ref().and_then(|held_claim| held_claim.op),
        PartitionPhase::Confirming { change, .. } => change.op,
        PartitionPhase::Serving { .. } => slot.replication.change.as_ref().and_then(|change| change.op),
        _ => None,
    };

    if awaited != Some(op) {
        return;
    }

    match &mut state.slots[partition.index()].phase {
        PartitionPhase::Claiming(claiming) => {
            claiming.op = None;

            match result {
                Ok(revision) => claim::won(state, partition, *revision),
                Err(CasError::Conflict) if !claiming.is_conflict_inconclusive() => claim::lost(state, partition),
                Err(CasError::Unknown(_)) if !guard::holds(Guard::UnsettledClaim) => claim::lost(state, partition),
                // The watch shows who won.
                Err(CasError::Conflict) => claiming.retry_at = retry_at,
                Err(_) => {
                    claiming.unsettled = true;
                    claiming.retry_at = retry_at;
                }
            }
        }
        PartitionPhase::Releasing { op, retry_at: at, .. } => {
            *op = None;
            *at = retry_at;

            if let Ok(revision) = result {
                release::finish_release(state, partition, *revision);
            }
        }
        PartitionPhase::Recovering { .. } => recovery::cas_done(state, partition, result),
        PartitionPhase::Confirming { .. } => start::cas_done(state, partition, result),
        PartitionPhase::Serving { .. } => replica_set::change_done(state, partition, result),
        _ => {}
    }
}
