//! The ring's members and `config` as a starting node of a stateful ring finds them. They show how far the node may
//! trust its own files, and the data that replaces them.

use std::collections::BTreeMap;

use crate::coord::{Key, Member, Record, RingConfig, Update};
use crate::ring::MetadataBackup;
use crate::types::{NodeId, NodeName};

/// The default stands for a cache.
#[derive(Debug, Default)]
pub(in crate::node) struct RingAtStart {
    members: BTreeMap<NodeName, Member>,
    config: Option<RingConfig>,
}

impl From<Vec<Update>> for RingAtStart {
    fn from(records: Vec<Update>) -> Self {
        let mut ring = Self::default();

        for update in records {
            match (update.key, update.record) {
                (Key::Member(node), Record::Member(member)) => _ = ring.members.insert(node, member),
                (_, Record::Config(config)) => ring.config = config.ok(),
                _ => {}
            }
        }

        ring
    }
}

impl RingAtStart {
    /// Whether files stay valid after a run without them. A stopped member of a release before 0.8 has left files for
    /// which that does not hold.
    pub(in crate::node) fn keeps_files_of_earlier_runs(&self) -> bool {
        let mut members = self.members.values().filter(|member| !member.is_forgotten());

        !self.members.is_empty() && members.all(|member| member.facts.recovers_disks)
    }

    /// The other nodes that may know a boot clock, whether or not they still run.
    pub(in crate::node) fn clock_keepers(&self, me: &NodeName) -> Vec<NodeId> {
        let keepers = self.members.iter().filter(|(node, member)| *node != me && member.facts.keeps_boot_clocks);

        keepers.map(|(node, member)| NodeId { node: node.clone(), incarnation: member.incarnation }).collect()
    }

    pub(in crate::node) fn is_forgotten(&self, node: &NodeName) -> bool {
        self.members.get(node).is_some_and(Member::is_forgotten)
    }

    /// Whether one node alone may have resumed a partition since this node wrote `saved`.
    pub(in crate::node) fn may_have_ended_wait(&self, me: &NodeName, saved: &MetadataBackup) -> bool {
        let is_lowered = saved.config.as_ref().is_some_and(RingConfig::needs_second_replica)
            && self.config.as_ref().is_some_and(|config| !config.needs_second_replica());

        is_lowered || self.is_forgotten(me) || saved.in_sync_nodes().any(|id| self.may_have_lacked_data(id))
    }

    /// Whether the node may have been forgotten, or have run without its files, since this incarnation.
    fn may_have_lacked_data(&self, id: &NodeId) -> bool {
        let Some(member) = self.members.get(&id.node) else { return false };

        match member.incarnation.start.saturating_sub(id.incarnation.start) {
            0 => member.is_forgotten() || member.facts.has_failed_disk,
            1 => {
                let was_forgotten = member.is_forgotten() || member.facts.was_forgotten;
                was_forgotten || !member.incarnation.continues(&id.incarnation)
            }
            // Nothing is known about the incarnations in between.
            _ => true,
        }
    }
}
