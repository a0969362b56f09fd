//! Decides which nodes are too small to take a partition without losing its entries.
//!
//! A node is compared with the partition's owner, and with the largest node that is not full. Otherwise two small
//! nodes would pass partitions to each other, although a third has room for them. That node may also be restarting.

use std::collections::BTreeMap;

use super::member_facts::MemberFacts;
use super::member_memory::MemberMemory;
use super::records::{Member, PlanMember};
use crate::types::NodeName;
use crate::types::guard::{self, Guard};

/// The memory that the nodes of a ring have announced.
pub(crate) struct RingMemory<'a> {
    by_node: BTreeMap<&'a NodeName, MemberMemory>,
    /// The highest limit among the nodes that stay or return, and are not full, or zero.
    spare_limit_bytes: u64,
}

impl<'a> RingMemory<'a> {
    /// `records` may include those of former members.
    pub(crate) fn new(records: impl IntoIterator<Item = (&'a NodeName, &'a Member)>, members: &[PlanMember]) -> Self {
        let is_draining = BTreeMap::from_iter(members.iter().map(|member| (&member.id.node, member.draining)));
        let mut memory = Self { by_node: BTreeMap::new(), spare_limit_bytes: 0 };

        for (node, record) in records {
            let Some(announced) = MemberFacts::of(record).memory else { continue };
            memory.by_node.insert(node, announced);

            let remains = is_draining.get(node).map_or(record.is_present_or_expected(), |is_draining| !is_draining);
            if remains && !announced.is_full {
                memory.spare_limit_bytes = memory.spare_limit_bytes.max(announced.limit_bytes);
            }
        }

        memory
    }

    pub(crate) fn has_any_evicted(&self) -> bool {
        self.by_node.values().any(|memory| memory.has_evicted)
    }

    /// Whether `node` may lack entries of `owner`'s partitions for which a larger node has room.
    pub(crate) fn is_too_small(&self, node: &NodeName, owner: &NodeName) -> bool {
        let has_evicted = self.memory_if_smaller(node, owner).is_some_and(|memory| memory.has_evicted);
        has_evicted && guard::holds(Guard::EvictedGainsNothing)
    }

    /// Whether `node` may yet turn out to be too small, because it has not held all that this plan assigns to it.
    pub(crate) fn is_unproven(&self, node: &NodeName, owner: &NodeName, plan_version: u64) -> bool {
        let Some(memory) = self.memory_if_smaller(node, owner) else { return false };

        !memory.has_evicted && memory.synced_plan != Some(plan_version) && guard::holds(Guard::ShareFitsFirst)
    }

    fn memory_if_smaller(&self, node: &NodeName, owner: &NodeName) -> Option<&MemberMemory> {
        let memory = self.by_node.get(node)?;
        let larger_limit_bytes = self.by_node.get(owner)?.limit_bytes.max(self.spare_limit_bytes);

        (node != owner && memory.limit_bytes < larger_limit_bytes).then_some(memory)
    }
}
