//! Safety invariants, checked from outside the machine against request execution, store writes and hook calls.
//!
//! Shared by the `world` simulation and the `explore` model checker. Start at `Checker`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::coord::{Claim, ClaimState, Lease, LeaseState};
use crate::ring::io::{Offer, OpId, RefillRequest};
use crate::ring::machine::Machine;
use crate::types::{Epoch, Incarnation, NodeId, NodeName, PartitionId};

/// `Err` describes the violated invariant.
pub(super) type Checked = Result<(), String>;

/// Read access to the authoritative contents of the store.
pub(super) trait GroundTruth {
    fn claim(&self, partition: PartitionId) -> Option<&Claim>;
    fn lease(&self, node: &NodeName) -> Option<&Lease>;
}

/// The last hook called for one partition in one run of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
enum LastHookCall {
    #[default]
    None,
    Owned {
        epoch: Epoch,
        ok: bool,
    },
    Released {
        epoch: Epoch,
    },
}

#[derive(Debug, Clone, Default, Hash)]
struct Hooks {
    calls: LastHookCall,
    running: Option<OpId>,
}

/// (process, run of the process, partition).
pub(super) type HookKey = (usize, u32, PartitionId);

/// The history against which later events are checked.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Checker {
    executed_by: BTreeMap<(PartitionId, Epoch), Incarnation>,
    /// Every offer sent, as (partition, epoch, owner, target).
    offered: BTreeSet<(PartitionId, Epoch, NodeId, NodeId)>,
    /// The same, without the target.
    offered_epochs: BTreeSet<(PartitionId, Epoch, NodeId)>,
    /// Every completed refill, as (partition, epoch, target).
    refilled: BTreeSet<(PartitionId, Epoch, NodeId)>,
    hooks: BTreeMap<HookKey, Hooks>,
    /// The partitions of each running hook call, by (process, run, operation).
    running: BTreeMap<(usize, u32, OpId), Vec<PartitionId>>,
}

impl Checker {
    /// Checks that at most one node executes, that it matches the claim, and that no two incarnations share an epoch.
    /// Must hold at every moment.
    pub(super) fn check_single_owner(
        &mut self,
        partition: PartitionId,
        mut executing: impl Iterator<Item = (NodeId, Epoch)>,
        truth: &impl GroundTruth,
    ) -> Checked {
        let Some((id, epoch)) = executing.next() else { return Ok(()) };

        if let Some((other, other_epoch)) = executing.next() {
            return Err(format!("partition {partition}: {id} e{epoch} and {other} e{other_epoch} can both execute"));
        }

        let claim = truth.claim(partition);
        if !claim.is_some_and(|claim| claim.holder() == Some(&id) && claim.epoch == epoch) {
            return Err(format!("partition {partition}: {id} executes at e{epoch}, the claim is {claim:?}"));
        }

        let first = *self.executed_by.entry((partition, epoch)).or_insert(id.incarnation);
        if first != id.incarnation {
            return Err(format!("partition {partition}: e{epoch} executed by two incarnations"));
        }

        Ok(())
    }

    /// Checks a claim write: epochs increase, and a held claim passes to another node only if it was offered to that
    /// node or its owner is gone.
    pub(super) fn check_claim_transition(
        &self,
        truth: &impl GroundTruth,
        partition: PartitionId,
        after: &Claim,
    ) -> Checked {
        let Some(before) = truth.claim(partition) else {
            let first = after.epoch == Epoch::new(1);
            return if first {
                Ok(())
            } else {
                Err(format!("partition {partition}: the first epoch is {}", after.epoch))
            };
        };

        if after.state == ClaimState::Released {
            let own = before.holder() == Some(&after.owner) && before.epoch == after.epoch;
            return if own { Ok(()) } else { Err(format!("partition {partition}: {before:?} released as {after:?}")) };
        }

        let same = before.holder() == Some(&after.owner) && before.epoch == after.epoch;
        if same && (before.state == ClaimState::Recovering || before.replicas != after.replicas) {
            let first = after.replicas.first() == Some(&after.owner) && after.state == ClaimState::Held;
            return if first { Ok(()) } else { Err(format!("partition {partition}: {before:?} changed to {after:?}")) };
        }

        if after.epoch != before.epoch.next() {
            return Err(format!("partition {partition}: epoch {} after {}", after.epoch, before.epoch));
        }

        let Some(holder) = before.holder().filter(|holder| **holder != after.owner) else { return Ok(()) };

        let offer = (partition, before.epoch, holder.clone(), after.owner.clone());
        let gone = truth
            .lease(&holder.node)
            .is_some_and(|lease| lease.state != LeaseState::Live || lease.incarnation != holder.incarnation);

        if gone || self.offered.contains(&offer) {
            return Ok(());
        }

        Err(format!("partition {partition}: {} took e{} from {holder}, which lives", after.owner, after.epoch))
    }

    pub(super) fn offered(&mut self, partition: PartitionId, epoch: Epoch, from: NodeId, to: NodeId) {
        self.offered_epochs.insert((partition, epoch, from.clone()));
        self.offered.insert((partition, epoch, from, to));
    }

    pub(super) fn refilled(&mut self, request: &RefillRequest) {
        self.refilled.insert((request.partition, request.epoch, request.to.clone()));
    }

    /// Checks an offer between two nodes that support refills.
    pub(super) fn check_refilled(&self, offer: &Offer, to: &NodeId) -> Checked {
        if self.refilled.contains(&(offer.partition, offer.epoch, to.clone())) {
            return Ok(());
        }

        Err(format!("partition {}: e{} is offered to {to} without a refill", offer.partition, offer.epoch))
    }

    pub(super) fn on_own(&mut self, hook_key: HookKey, epoch: Epoch, op: OpId) -> Checked {
        let (process, run_id, partition) = hook_key;
        let hooks = self.hooks.entry(hook_key).or_default();
        let is_allowed = match hooks.calls {
            LastHookCall::None => true,
            LastHookCall::Released { epoch: last } => epoch > last,
            LastHookCall::Owned { epoch: last, ok } => !ok && epoch >= last,
        };

        if !is_allowed || hooks.running.is_some() {
            return Err(format!("{hook_key:?}: on_own e{epoch} after {hooks:?}"));
        }

        *hooks = Hooks { calls: LastHookCall::Owned { epoch, ok: false }, running: Some(op) };
        self.running.entry((process, run_id, op)).or_default().push(partition);
        Ok(())
    }

    pub(super) fn on_release(&mut self, hook_key: HookKey, epoch: Epoch, op: OpId) -> Checked {
        let (process, run_id, partition) = hook_key;
        let hooks = self.hooks.entry(hook_key).or_default();
        let owned = matches!(hooks.calls, LastHookCall::Owned { epoch: last, .. } if last == epoch);

        if !owned || hooks.running.is_some() {
            return Err(format!("{hook_key:?}: on_release e{epoch} after {hooks:?}"));
        }

        *hooks = Hooks { calls: LastHookCall::Released { epoch }, running: Some(op) };
        self.running.entry((process, run_id, op)).or_default().push(partition);
        Ok(())
    }

    pub(super) fn hook_ended(&mut self, process: usize, run_id: u32, op: OpId, success: bool) {
        for partition in self.running.remove(&(process, run_id, op)).unwrap_or_default() {
            let hooks = self.hooks.entry((process, run_id, partition)).or_default();
            hooks.running = None;

            if let LastHookCall::Owned { ok, .. } = &mut hooks.calls {
                *ok = success;
            }
        }
    }

    /// Checks that a partition is served only after `on_own` succeeded at this epoch, and never at an epoch that was
    /// already offered.
    pub(super) fn served(&self, hook_key: HookKey, epoch: Epoch, id: &NodeId) -> Checked {
        let hooks = self.hooks.get(&hook_key).cloned().unwrap_or_default();
        if hooks.calls != (LastHookCall::Owned { epoch, ok: true }) || hooks.running.is_some() {
            return Err(format!("{hook_key:?}: served at e{epoch} after {hooks:?}"));
        }

        if self.offered_epochs.contains(&(hook_key.2, epoch, id.clone())) {
            return Err(format!("{hook_key:?}: e{epoch} is served again after it was offered"));
        }

        Ok(())
    }

    /// Checks that a finished machine has no running hook and has called `on_release` for every partition it owned.
    pub(super) fn check_all_released(&self, process: usize, run_id: u32) -> Checked {
        let is_of_run = |hook_key: &HookKey| hook_key.0 == process && hook_key.1 == run_id;
        let unreleased = self.hooks.iter().find(|(hook_key, hooks)| {
            is_of_run(hook_key)
                && (hooks.running.is_some() || matches!(hooks.calls, LastHookCall::Owned { ok: true, .. }))
        });

        unreleased.map_or(Ok(()), |(hook_key, hooks)| Err(format!("{hook_key:?}: over, and left at {hooks:?}")))
    }

    pub(super) fn forget_run(&mut self, process: usize, run_id: u32) {
        self.hooks.retain(|hook_key, _| (hook_key.0, hook_key.1) != (process, run_id));
        self.running.retain(|hook_key, _| (hook_key.0, hook_key.1) != (process, run_id));
    }

    /// Drops history from before the claim's current epoch. Any later event that contradicts that history also
    /// contradicts the claim.
    pub(super) fn forget_before(&mut self, partition: PartitionId, epoch: Epoch) {
        self.executed_by
            .retain(|(entry_partition, entry_epoch), _| *entry_partition != partition || *entry_epoch >= epoch);
        self.offered
            .retain(|(entry_partition, entry_epoch, ..)| *entry_partition != partition || *entry_epoch >= epoch);
        self.refilled
            .retain(|(entry_partition, entry_epoch, _)| *entry_partition != partition || entry_epoch.next() >= epoch);
        self.offered_epochs
            .retain(|(entry_partition, entry_epoch, _)| *entry_partition != partition || entry_epoch.next() >= epoch);
    }
}

/// Checks a lease write: a live lease ends only when its holder releases it, or after `lease_duration` without a
/// renewal (by the fastest clock).
pub(super) fn check_lease_transition(
    before: &Lease,
    after: &Lease,
    silent: Duration,
    lease_duration: Duration,
) -> Checked {
    let same = before.incarnation == after.incarnation;
    if same && before.state != LeaseState::Live {
        return Err(format!("lease {before:?} followed by {after:?}"));
    }

    if !same && after.incarnation.start <= before.incarnation.start {
        return Err(format!("start number {} after {}", after.incarnation.start, before.incarnation.start));
    }

    let taken = before.state == LeaseState::Live && (!same || after.state == LeaseState::Evicted);
    if taken && silent < lease_duration {
        return Err(format!("{before:?} was ended as {after:?} after {silent:?} of silence"));
    }

    Ok(())
}

/// Whether the machine runs a release that sends and accepts refills.
pub(super) fn supports_refills(machine: &Machine) -> bool {
    machine.state.identity.facts.takes_refills
}
