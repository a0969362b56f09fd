//! The ring's members and `config` as a starting node of a stateful ring finds them. They show how far the node may
//! trust its own files, and the data that replaces them.

use std::collections::BTreeMap;

use crate::coord::{Key, Member, MemberFacts, Record, RingConfig, Update};
use crate::ring::MetadataBackup;
use crate::types::{Capability, NodeId, NodeName};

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
    /// Whether a takeover compares the files of two nodes, so that old ones do no harm.
    pub(in crate::node) fn compares_files(&self) -> bool {
        let is_capable = |member: &Member| MemberFacts::of(member).has(Capability::DiskRecovery);
        let mut members = self.members.values().filter(|member| !member.is_forgotten());

        self.config.as_ref().is_some_and(needs_second_replica) && members.all(is_capable)
    }

    /// Whether one node alone may have resumed a partition since this node wrote `saved`. That is so if a node with a
    /// replica was forgotten or has run without its files, or if one replica has become sufficient.
    pub(in crate::node) fn may_have_ended_wait(&self, me: &NodeName, saved: &MetadataBackup) -> bool {
        let has_lost_data = |id: &NodeId| {
            let member = self.members.get(&id.node);
            member.is_some_and(|member| member.is_forgotten() || !member.incarnation.continues(&id.incarnation))
        };

        let is_forgotten = self.members.get(me).is_some_and(Member::is_forgotten);
        let is_lowered = saved.config.as_ref().is_some_and(needs_second_replica)
            && self.config.as_ref().is_some_and(|config| !needs_second_replica(config));

        is_forgotten || is_lowered || saved.in_sync_nodes().any(has_lost_data)
    }
}

fn needs_second_replica(config: &RingConfig) -> bool {
    config.consistency.replicas_needed(config.factor().get()) > 1
}
