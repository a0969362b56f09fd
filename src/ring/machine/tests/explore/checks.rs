//! Checks a model state for safety (at most one node executes each partition) and for convergence.

use super::state::{PARTITIONS, State};
use crate::coord::{Key, Record};
use crate::ring::machine::tests::harness;
use crate::ring::status::WaitKind;
use crate::types::PartitionId;

impl State {
    /// Checks that at most one node executes each partition, and that the store names it as the owner.
    pub(super) fn check_safety(&mut self) -> Result<(), String> {
        for partition in PARTITIONS.ids() {
            let executing: Vec<_> = self.nodes.iter().filter_map(|node| node.executes(partition, self.now)).collect();
            if !executing.is_empty() {
                self.checker.make_mut().check_single_owner(partition, executing.into_iter(), &*self.kv)?;
            }
        }

        Ok(())
    }

    /// The reason why the ring has not converged, if any.
    pub(super) fn unconverged_reason(&self) -> Option<String> {
        if self.writes.iter().any(|write| !write.stray) {
            return Some("a write is in flight".to_owned());
        }

        let live = || self.nodes.iter().filter(|node| node.machine.is_some());
        for node in live() {
            let in_flight = !node.ring.is_empty() || !node.leases.is_empty() || !node.inbox.is_empty();
            if node.paused || in_flight || node.is_due(self.now) {
                return Some(format!("{} is paused, or has an input in flight", node.name));
            }
        }

        // With no live node, there is nothing to wait for.
        live().next()?;

        for node in live() {
            if let Some(reason) = harness::unsettled_reason(node.machine.as_ref()?) {
                return Some(format!("{} {reason}", node.name));
            }
        }

        PARTITIONS.ids().find_map(|partition| self.misplaced(partition))
    }

    fn misplaced(&self, partition: PartitionId) -> Option<String> {
        let owner = self.nodes.iter().find_map(|node| node.executes(partition, self.now));
        let Some((Key::Plan, (_, Record::Plan(plan)))) = self.kv.records.get_key_value(&Key::Plan) else {
            return Some("no plan".to_owned());
        };

        // The wait before an empty start is too long for the model.
        let mut waits = self.nodes.iter().filter_map(|node| node.machine.as_ref()?.partition_wait(partition));
        if waits.any(|wait| !matches!(wait.kind, WaitKind::SecondNode { .. })) {
            return None;
        }

        let planned = plan.rows[partition.index()].first();
        let is_as_planned = owner.is_some() && owner.as_ref().map(|(id, _)| &id.node) == planned;
        (!is_as_planned).then(|| format!("partition {partition}: planned for {planned:?}, executed by {owner:?}"))
    }
}
