//! Per-partition state, with dirty tracking of the partitions that need reconciling.
//!
//! Reconciling a partition depends only on its slot, its claim, the plan and what the lease permits. If none of these
//! has changed and no deadline is due, the partition is skipped, so the cost of a step depends on what changed and not
//! on the number of partitions. For the same reason, aggregates such as the number of handoffs are maintained
//! incrementally.
//!
//! Mutable indexing marks a slot as touched.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::{Index, IndexMut};

use super::partition::{PartitionPhase, PartitionSlot};
use crate::ring::io::OpId;
use crate::ring::settings::Timing;
use crate::types::{NodeId, PartitionCount, PartitionId, Time};

/// One [`PartitionSlot`] per partition. A *touched* slot is reconciled in the next pass.
#[derive(Debug, Clone)]
pub(crate) struct Slots {
    all: Vec<PartitionSlot>,
    partitions: PartitionCount,
    touched: BTreeSet<PartitionId>,
    all_touched: bool,
    /// Partitions whose handoff cannot start because the limit on concurrent handoffs is reached. Reconciled as soon as
    /// there is room.
    waiting: BTreeSet<PartitionId>,
    /// Partitions not claimed for lack of lease time. Reconciled when the lease's permissions change.
    unclaimed: BTreeSet<PartitionId>,
    /// Each partition's next deadline, as of its last reconciliation.
    wakes: Vec<Option<Time>>,
    /// The same deadlines, ordered by time.
    due: BTreeSet<(Time, PartitionId)>,
    index: SlotIndex,
    pub(crate) probation: Probation,
}

/// Failed starts, which limit the handoffs to a node across all partitions.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Probation {
    /// The partitions that have failed to start on this node since one last started.
    pub(crate) failed: BTreeSet<PartitionId>,
    /// When this node accepts its next handoff, while it is on probation.
    pub(crate) accepts_at: Time,
    /// Other nodes that have rejected offers because they are on probation.
    pub(crate) targets: BTreeMap<NodeId, TargetBackoff>,
}

/// The spacing of handoffs to one node.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct TargetBackoff {
    pub(crate) rejections: u32,
    pub(crate) next_at: Time,
    /// The number of the partition after the one that was last offered.
    pub(crate) first_in_turn: u32,
}

/// Indexes derived from the slots.
#[derive(Debug, Clone, Default)]
struct SlotIndex {
    /// The number of handoffs in progress.
    moving: usize,
    /// Partitions in any phase but `NotOwned`.
    active: BTreeSet<PartitionId>,
    /// The partition of each write in flight. An entry stays until its result arrives, even if that no longer matters.
    writes: BTreeMap<OpId, PartitionId>,
    /// The partitions of each running hook call.
    hooks: BTreeMap<OpId, Vec<PartitionId>>,
    /// Partitions for which `exclude` has ever been called. The exclusion may have expired.
    excluded: BTreeSet<PartitionId>,
}

impl Slots {
    pub(crate) fn new(partitions: PartitionCount) -> Self {
        let all: Vec<PartitionSlot> = partitions.ids().map(|_| PartitionSlot::default()).collect();
        Self {
            wakes: vec![None; all.len()],
            all,
            partitions,
            touched: BTreeSet::new(),
            all_touched: true,
            waiting: BTreeSet::new(),
            unclaimed: BTreeSet::new(),
            due: BTreeSet::new(),
            index: SlotIndex::default(),
            probation: Probation::default(),
        }
    }

    pub(crate) fn touch(&mut self, partition: PartitionId) {
        self.touched.insert(partition);
    }

    pub(crate) fn touch_all(&mut self) {
        self.all_touched = true;
    }

    /// Touches the partitions affected by a change in the lease's permissions.
    pub(crate) fn touch_lease_dependent(&mut self) {
        self.touched.extend(&self.index.active);
        self.touched.append(&mut self.unclaimed);
    }

    /// Touches the partitions whose deadlines have passed, or all of them if `touch_all` was called.
    pub(crate) fn touch_due(&mut self, now: Time) {
        while let Some((_, partition)) = self.due.first().copied().filter(|(at, _)| *at <= now) {
            self.wake_at(partition, None);
            self.touched.insert(partition);
        }

        if std::mem::take(&mut self.all_touched) {
            self.touched.extend(self.partitions.ids());
        }
    }

    /// Takes the next partition after `after` to reconcile, in ascending order. Partitions waiting to start a handoff
    /// are included while fewer than `max_handoffs` are in progress.
    pub(crate) fn next_touched(&mut self, after: Option<PartitionId>, max_handoffs: usize) -> Option<PartitionId> {
        let first = |set: &BTreeSet<PartitionId>| match after {
            Some(after) => set.range((Excluded(after), Unbounded)).next().copied(),
            None => set.first().copied(),
        };

        let has_room = self.index.moving < max_handoffs;
        let waiting = has_room.then(|| first(&self.waiting)).flatten();
        let next = first(&self.touched).into_iter().chain(waiting).min()?;

        self.touched.remove(&next);
        self.waiting.remove(&next);
        Some(next)
    }

    /// Marks a partition as waiting for the number of handoffs to fall below the limit.
    pub(crate) fn wait_for_handoff_slot(&mut self, partition: PartitionId) {
        self.waiting.insert(partition);
    }

    /// Marks a partition as waiting for enough lease time to claim it.
    pub(crate) fn wait_for_lease(&mut self, partition: PartitionId) {
        self.unclaimed.insert(partition);
    }

    /// Schedules the next deadlines of partitions that have just been reconciled.
    pub(crate) fn reschedule(&mut self, partitions: &[PartitionId], now: Time, timing: &Timing) {
        for partition in partitions {
            self.wake_at(*partition, self.all[partition.index()].next_wake(timing, now));
        }
    }

    fn wake_at(&mut self, partition: PartitionId, wake: Option<Time>) {
        let previous = std::mem::replace(&mut self.wakes[partition.index()], wake);
        if previous != wake {
            previous.iter().for_each(|at| _ = self.due.remove(&(*at, partition)));
            self.due.extend(wake.map(|at| (at, partition)));
        }
    }

    /// The earliest deadline of any partition.
    pub(crate) fn next_wake(&self, timing: &Timing, now: Time) -> Option<Time> {
        let touched_wakes =
            self.touched.iter().filter_map(|partition| self.all[partition.index()].next_wake(timing, now));
        let later = (Excluded((now, PartitionId::new(u16::MAX))), Unbounded);
        touched_wakes.chain(self.due.range(later).next().map(|(at, _)| *at)).min()
    }

    /// Sets the phase, maintains the indexes and returns the previous phase. Any change to or from `NotOwned` or
    /// `Moving` must go through here.
    pub(crate) fn set_phase(&mut self, partition: PartitionId, phase: PartitionPhase) -> PartitionPhase {
        let is_not_owned = |phase: &PartitionPhase| matches!(phase, PartitionPhase::NotOwned);
        let is_moving = |phase: &PartitionPhase| matches!(phase, PartitionPhase::Moving(_));
        let not_owned = is_not_owned(&phase);
        let moving = is_moving(&phase);
        let previous = std::mem::replace(&mut self[partition.index()].phase, phase);

        match (is_not_owned(&previous), not_owned) {
            (true, false) => _ = self.index.active.insert(partition),
            (false, true) => _ = self.index.active.remove(&partition),
            _ => {}
        }

        self.index.moving = self.index.moving + usize::from(moving) - usize::from(is_moving(&previous));
        previous
    }

    /// The number of handoffs in progress.
    pub(crate) fn moving(&self) -> usize {
        self.index.moving
    }

    /// Whether any partition is being claimed or has yet to finish `on_own`.
    pub(crate) fn is_any_starting(&self) -> bool {
        self.index.active.iter().any(|partition| {
            matches!(
                self.all[partition.index()].phase,
                PartitionPhase::Claiming(_) | PartitionPhase::Owned { .. } | PartitionPhase::Starting { .. }
            )
        })
    }

    /// The partitions in any phase but `NotOwned`.
    pub(crate) fn active(&self) -> impl Iterator<Item = PartitionId> {
        self.index.active.iter().copied()
    }

    pub(crate) fn all_not_owned(&self) -> bool {
        self.index.active.is_empty()
    }

    pub(crate) fn write_sent(&mut self, op: OpId, partition: PartitionId) {
        self.index.writes.insert(op, partition);
    }

    pub(crate) fn write_done(&mut self, op: OpId) -> Option<PartitionId> {
        self.index.writes.remove(&op)
    }

    /// Records a hook call for `partitions`, which must be in ascending order.
    pub(crate) fn hook_called(&mut self, op: OpId, partitions: Vec<PartitionId>) {
        self.index.hooks.insert(op, partitions);
    }

    pub(crate) fn hook_done(&mut self, op: OpId) -> Vec<PartitionId> {
        let partitions = self.partitions_in_hook(op);
        self.index.hooks.remove(&op);
        partitions
    }

    /// The partitions for which this hook call is still running.
    pub(crate) fn partitions_in_hook(&self, op: OpId) -> Vec<PartitionId> {
        let called = self.index.hooks.get(&op).into_iter().flatten();
        called
            .copied()
            .filter(|partition| self.all[partition.index()].hook().is_some_and(|(_, hook)| hook.op == op))
            .collect()
    }

    /// Stops this node from taking the partition before `until`, after it failed to start or recover it.
    pub(crate) fn exclude(&mut self, partition: PartitionId, until: Time) {
        self[partition.index()].excluded_until = Some(until);
        self.index.excluded.insert(partition);
    }

    pub(crate) fn excluded(&self, now: Time) -> impl Iterator<Item = PartitionId> {
        self.index.excluded.iter().copied().filter(move |partition| self.all[partition.index()].is_excluded(now))
    }
}

/// Queries of the indexes, whose results `validate` compares with the slots.
#[cfg(feature = "guard-switches")]
impl Slots {
    pub(crate) fn is_indexed_as_active(&self, partition: PartitionId) -> bool {
        self.index.active.contains(&partition)
    }

    pub(crate) fn is_write_indexed(&self, op: OpId, partition: PartitionId) -> bool {
        self.index.writes.get(&op) == Some(&partition)
    }

    pub(crate) fn is_hook_indexed(&self, op: OpId, partition: PartitionId) -> bool {
        self.index.hooks.get(&op).is_some_and(|partitions| partitions.binary_search(&partition).is_ok())
    }
}

impl Hash for Slots {
    /// Omits the derived fields.
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self { all, partitions, touched, all_touched, waiting, unclaimed, wakes, due: _, index: _, probation } =
            self;
        (all, partitions, touched, all_touched, waiting, unclaimed, wakes, probation).hash(state);
    }
}

impl Index<usize> for Slots {
    type Output = PartitionSlot;

    fn index(&self, index: usize) -> &PartitionSlot {
        &self.all[index]
    }
}

impl IndexMut<usize> for Slots {
    fn index_mut(&mut self, index: usize) -> &mut PartitionSlot {
        self.touched.extend(u16::try_from(index).map(PartitionId::new));
        &mut self.all[index]
    }
}
