//! Starts serving a partition whose `on_own` has succeeded. Start at [`finish`].
//!
//! If the claim lists a keeper, it is first rewritten without it. Requests stay parked until that write is settled.

use super::{keeper, probation, release, replica_set};
use crate::coord::{CasError, Key, Record, Revision};
use crate::ring::event::{Event, Origin};
use crate::ring::io::Action;
use crate::ring::machine::state::{ClaimChange, MachineState, PartitionPhase};
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, PartitionId};

/// Serves the partition, or begins to remove its keeper from the claim.
pub(super) fn finish(
    state: &mut MachineState,
    partition: PartitionId,
    epoch: Epoch,
    revision: Revision,
    origin: Origin,
) {
    state.slots[partition.index()].start_failures = 0;
    probation::start_succeeded(state);

    let has_keeper = keeper::of_own_claim(state, partition).is_some() && guard::holds(Guard::NeverServed);
    let seen = match state.view.claims.get(&partition) {
        Some(seen) if has_keeper => seen,
        _ => return serve(state, partition, epoch, revision, origin),
    };

    let claim = seen.record.with_set(vec![seen.record.owner.clone()], Vec::new());
    let change = Box::new(ClaimChange::new(revision, claim, state.now));
    state.set_phase(partition, PartitionPhase::Confirming { change, origin });
}

/// Serves or loses the partition once a later revision of the claim is seen, or sends the write when due.
pub(super) fn advance(state: &mut MachineState, partition: PartitionId) {
    let PartitionPhase::Confirming { change, origin } = &state.slot(partition).phase else { return };

    if let Some(seen) = state.view.claims.get(&partition)
        && seen.revision > change.expected
    {
        let is_own = seen.record.has_same_ownership(&change.claim);
        let epoch = change.claim.epoch;
        let revision = seen.revision;
        let origin = *origin;

        return match is_own {
            true => serve(state, partition, epoch, revision, origin),
            false => release::lose_partition(state, partition),
        };
    }

    if !replica_set::is_due(state, change) {
        return;
    }

    let op = state.next_op();
    let timeout = state.timing.lease / 2;

    if let PartitionPhase::Confirming { change, .. } = &mut state.slots[partition.index()].phase {
        change.op = Some(op);
        state.actions.push(change.write(partition, timeout));
        state.slots.write_sent(op, partition);
    }
}

/// Handles the result of the write. An error settles nothing, because an earlier attempt may have landed.
pub(super) fn cas_done(state: &mut MachineState, partition: PartitionId, result: &Result<Revision, CasError>) {
    let retry_at = state.now + state.timing.beat();
    let PartitionPhase::Confirming { change, .. } = &mut state.slots[partition.index()].phase else { return };

    change.op = None;
    change.retry_at = retry_at;

    if let Ok(revision) = result {
        let claim = change.claim.clone();
        state.view.apply(Key::Own(partition), *revision, Record::Own(claim));
        advance(state, partition);
    }
}

fn serve(state: &mut MachineState, partition: PartitionId, epoch: Epoch, revision: Revision, origin: Origin) {
    state.set_phase(partition, PartitionPhase::Serving { epoch, revision });
    state.actions.push(Action::Serve { partition, epoch });
    state.emit(Event::Owned { partition, epoch, origin });
}
