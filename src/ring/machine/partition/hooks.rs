//! Calls the service's hooks, handles their results and enforces their time limits.
//!
//! The calls for one partition never overlap and are made in epoch order. The partition's phase records which hook is
//! running.

use std::collections::BTreeMap;

use super::moves::{HandoffStep, Move};
use super::partition::{PartitionPhase, RunningHook};
use super::{Action, Event, Machine, OpId, Outcome};
use crate::ring::event::{Origin, RESTORE_FAILED};
use crate::service::Release;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, PartitionId};

impl Machine {
    pub(super) fn start_hook(&mut self) -> RunningHook {
        RunningHook { op: self.op(), since: self.now, reported: false }
    }

    /// Calls `on_own` for the partitions acquired in this step, batched by origin. Deferred while suspended, because
    /// another node may own them by now.
    pub(super) fn flush_hooks(&mut self, partitions: &[PartitionId]) {
        if !self.may_act() && guard::holds(Guard::NoHookWhileSuspended) {
            return;
        }
        let mut batches: BTreeMap<u8, (Origin, Vec<(PartitionId, Epoch)>)> = BTreeMap::new();
        for partition in partitions.iter().copied() {
            if let PartitionPhase::Owned { epoch, origin, .. } = self.slot(partition).phase {
                batches.entry(origin as u8).or_insert((origin, Vec::new())).1.push((partition, epoch));
            }
        }
        for (origin, grants) in batches.into_values() {
            self.call_on_own(origin, grants);
        }
    }

    pub(super) fn call_on_own(&mut self, origin: Origin, grants: Vec<(PartitionId, Epoch)>) {
        let hook = self.start_hook();
        self.slots.hook_called(hook.op, grants.iter().map(|(partition, _)| *partition).collect());
        for (partition, _) in &grants {
            let phase = &mut self.slots[partition.index()].phase;
            if let PartitionPhase::Owned { epoch, revision, origin }
            | PartitionPhase::Starting { epoch, revision, origin, .. } = *phase
            {
                *phase = PartitionPhase::Starting { hook, epoch, revision, origin };
            }
        }
        self.out.push(Action::OnOwn { op: hook.op, grants, origin });
    }

    pub(super) fn hook_done(&mut self, op: OpId, result: Result<(), String>) {
        let concerned = self.slots.hook_done(op);
        if let Err(reason) = &result
            && let Some((hook, _)) = concerned.first().and_then(|p| self.slot(*p).hook())
        {
            // Handoff state is restored as part of the `on_own` action.
            let hook = if reason.starts_with(RESTORE_FAILED) { "restore" } else { hook };
            self.emit(Event::HookFailed { hook, partitions: concerned.clone(), reason: reason.clone() });
        }
        if result.is_err() && concerned.len() > 1 && self.retry_one_by_one(&concerned) {
            return;
        }
        let mut lost = Vec::new();
        for partition in concerned {
            match self.slot(partition).phase.clone() {
                PartitionPhase::Starting { epoch, revision, origin, .. } => match &result {
                    Ok(()) => self.serve(partition, epoch, revision, origin),
                    Err(_) => self.release_after_failed_start(partition, epoch, revision),
                },
                PartitionPhase::LostWhileStarting { epoch, .. } => lost.push((partition, epoch)),
                PartitionPhase::Moving(_) => self.move_released(partition),
                PartitionPhase::Losing { .. } => self.become_non_owner(partition),
                _ => {}
            }
        }
        self.call_lost(lost);
        self.check_losses_done();
    }

    /// Retries a failed batch with one call per partition, so that only the failing ones are released. This is safe
    /// because the hook is idempotent.
    pub(super) fn retry_one_by_one(&mut self, partitions: &[PartitionId]) -> bool {
        let mut again = Vec::new();
        for partition in partitions {
            match self.slot(*partition).phase {
                PartitionPhase::Starting { epoch, origin, .. } => again.push((*partition, epoch, origin)),
                _ => return false,
            }
        }
        for (partition, epoch, origin) in again {
            self.call_on_own(origin, vec![(partition, epoch)]);
        }
        true
    }

    pub(super) fn call_lost(&mut self, grants: Vec<(PartitionId, Epoch)>) {
        if grants.is_empty() {
            return;
        }
        let hook = self.start_hook();
        self.slots.hook_called(hook.op, grants.iter().map(|(partition, _)| *partition).collect());
        for (partition, epoch) in &grants {
            self.set_phase(*partition, PartitionPhase::Losing { hook });
            self.emit(Event::Released { partition: *partition, epoch: *epoch, why: Release::Lost });
        }
        self.out.push(Action::OnRelease { op: hook.op, grants, why: Release::Lost });
    }

    pub(super) fn check_losses_done(&mut self) {
        if self.slots.none_active() {
            self.all_losses_notified();
        }
    }

    /// Reports a slow hook, and gives up the lease if a hook reaches its time limit.
    pub(super) fn check_hook(&mut self, partition: PartitionId) {
        let Some((name, hook)) = self.slot(partition).hook().map(|(name, hook)| (name, *hook)) else { return };
        let running = self.now.since(hook.since);
        if running >= self.timing.hook_limit && guard::holds(Guard::HookLimit) {
            let partitions = self.slots.with_hook(hook.op);
            self.emit(Event::HookHung { hook: name, partitions, limit: self.timing.hook_limit });
            self.give_up(Outcome::HookHung);
        } else if running >= self.timing.hook_slow && !hook.reported {
            let partitions = self.slots.with_hook(hook.op);
            for p in &partitions {
                self.mark_reported(*p);
            }
            self.emit(Event::HookSlow { hook: name, partitions, running });
        }
    }

    pub(super) fn mark_reported(&mut self, partition: PartitionId) {
        match &mut self.slots[partition.index()].phase {
            PartitionPhase::Starting { hook, .. }
            | PartitionPhase::LostWhileStarting { hook, .. }
            | PartitionPhase::Losing { hook } => {
                hook.reported = true;
            }
            PartitionPhase::Moving(Move { step: HandoffStep::Releasing { hook }, .. }) => hook.reported = true,
            _ => {}
        }
    }
}
