//! Calls the service's hooks, handles their results and enforces their time limits.
//!
//! The calls for one partition never overlap and are made in epoch order. The partition's phase records which hook is
//! running.

use std::collections::BTreeMap;

use super::{handoff, release, start};
use crate::ring::event::{Event, Origin};
use crate::ring::failure::{FailureKind, StepFailure};
use crate::ring::io::{Action, OpId};
use crate::ring::machine::state::{Handoff, HandoffStep, MachineState, PartitionPhase, Slots};
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, PartitionId};

/// Calls `on_own` for the partitions acquired in this step, batched by origin. Deferred while suspended, because
/// another node may own them by now.
pub(crate) fn start_owned(state: &mut MachineState, partitions: &[PartitionId]) {
    if !state.may_act() && guard::holds(Guard::NoHookWhileSuspended) {
        return;
    }

    let mut batches: BTreeMap<u8, (Origin, Vec<(PartitionId, Epoch)>)> = BTreeMap::new();
    for partition in partitions.iter().copied() {
        if let PartitionPhase::Owned { epoch, origin, .. } = state.slot(partition).phase {
            let (_, grants) = batches.entry(origin as u8).or_insert((origin, Vec::new()));
            grants.push((partition, epoch));
        }
    }

    for (origin, grants) in batches.into_values() {
        call_on_own(state, origin, grants);
    }
}

fn call_on_own(state: &mut MachineState, origin: Origin, grants: Vec<(PartitionId, Epoch)>) {
    let hook = state.start_hook();
    state.slots.hook_called(hook.op, grants.iter().map(|(partition, _)| *partition).collect());

    for (partition, _) in &grants {
        let phase = &mut state.slots[partition.index()].phase;

        if let PartitionPhase::Owned { epoch, revision, origin }
        | PartitionPhase::Starting { epoch, revision, origin, .. } = *phase
        {
            *phase = PartitionPhase::Starting { hook, epoch, revision, origin };
        }
    }

    state.actions.push(Action::OnOwn { op: hook.op, grants, origin });
}

/// Handles the result of a hook call, for each partition that it covered.
pub(crate) fn hook_done(state: &mut MachineState, op: OpId, result: Result<(), StepFailure>) {
    let partitions = state.slots.hook_done(op);
    let has_restore_failed = result.as_ref().is_err_and(|failure| failure.kind == FailureKind::Restore);

    if let Err(StepFailure { reason, .. }) = &result
        && let Some((hook, _)) = partitions.first().and_then(|partition| state.slot(*partition).hook())
    {
        // Handoff state is restored as part of the `on_own` action.
        let hook = if has_restore_failed { "restore" } else { hook };
        state.emit(Event::HookFailed { hook, partitions: partitions.clone(), reason: reason.clone() });
    }

    if result.is_err() && partitions.len() > 1 && state.may_act() && retry_one_by_one(state, &partitions) {
        return;
    }

    let mut lost = Vec::new();
    for partition in partitions {
        match state.slot(partition).phase.clone() {
            PartitionPhase::Starting { epoch, revision, origin, .. } => match &result {
                Ok(()) => start::finish(state, partition, epoch, revision, origin),
                Err(_) => release::after_failed_start(state, partition, epoch, revision, origin),
            },
            // `on_own` was not called, so `on_release` must not be.
            PartitionPhase::LostWhileStarting { .. } if has_restore_failed => {
                release::become_non_owner(state, partition);
            }
            PartitionPhase::LostWhileStarting { epoch, .. } => lost.push((partition, epoch)),
            PartitionPhase::Moving(_) => handoff::release_hook_done(state, partition),
            PartitionPhase::Losing { .. } => release::become_non_owner(state, partition),
            _ => {}
        }
    }

    release::notify_lost(state, lost);
}

/// Retries a failed batch with one call per partition, so that only the failing ones are released. This is safe
/// because the hook is idempotent. Returns `false`, and retries nothing, unless every partition is still starting.
fn retry_one_by_one(state: &mut MachineState, partitions: &[PartitionId]) -> bool {
    let mut retries = Vec::new();
    for partition in partitions {
        match state.slot(*partition).phase {
            PartitionPhase::Starting { epoch, origin, .. } => retries.push((*partition, epoch, origin)),
            _ => return false,
        }
    }

    for (partition, epoch, origin) in retries {
        call_on_own(state, origin, vec![(partition, epoch)]);
    }

    true
}

/// Reports a slow or hung hook. Returns whether it has reached its time limit, so that the lease must be given up.
#[must_use]
pub(crate) fn check_time_limit(state: &mut MachineState, partition: PartitionId) -> bool {
    let Some((name, hook)) = state.slot(partition).hook().map(|(name, hook)| (name, *hook)) else { return false };

    let running = state.now.since(hook.since);
    if running >= state.timing.hook_limit && guard::holds(Guard::HookLimit) {
        let partitions = state.slots.partitions_in_hook(hook.op);
        state.emit(Event::HookHung { hook: name, partitions, limit: state.timing.hook_limit });
        return true;
    }

    if running >= state.timing.hook_slow && !hook.reported {
        let partitions = state.slots.partitions_in_hook(hook.op);
        for partition in &partitions {
            mark_reported(&mut state.slots, *partition);
        }

        state.emit(Event::HookSlow { hook: name, partitions, running });
    }

    false
}

/// Restarts the time limit of each handoff's `on_release` that has been reported as slow.
pub(crate) fn extend_releases(state: &mut MachineState) {
    let now = state.now;

    for partition in state.identity.partitions.ids() {
        let is_slow = state.slot(partition).hook().is_some_and(|(_, hook)| hook.reported);

        if is_slow
            && let PartitionPhase::Moving(handoff) = &mut state.slots[partition.index()].phase
            && let HandoffStep::Releasing { hook } = &mut handoff.step
        {
            // Time in a hook does not count against the handoff.
            handoff.deadline = handoff.deadline + now.since(hook.since);
            hook.since = now;
        }
    }
}

fn mark_reported(slots: &mut Slots, partition: PartitionId) {
    match &mut slots[partition.index()].phase {
        PartitionPhase::Starting { hook, .. }
        | PartitionPhase::LostWhileStarting { hook, .. }
        | PartitionPhase::Losing { hook } => {
            hook.reported = true;
        }
        PartitionPhase::Moving(Handoff { step: HandoffStep::Releasing { hook }, .. }) => hook.reported = true,
        _ => {}
    }
}
