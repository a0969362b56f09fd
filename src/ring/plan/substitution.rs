//! Adjusts a plan so that nodes that are *unable to serve*, such as a sidecar whose worker is down, own no partition
//! that another node could own.
//!
//! Ownership passes to another replica where possible. No data moves then, and the node keeps its replicas. As in a
//! drain, this overrides pins, cordons and a pause.

use std::collections::{BTreeMap, BTreeSet};

use crate::coord::{Claim, PlanMember, RingConfig};
use crate::types::{NodeName, PartitionId};

/// Chooses other owners than the nodes that are `unable`.
pub(crate) struct OwnerSubstitution<'a> {
    pub(crate) unable: &'a BTreeSet<NodeName>,
    pub(crate) frozen: &'a BTreeSet<NodeName>,
    pub(crate) members: &'a [PlanMember],
    pub(crate) config: &'a RingConfig,
}

/// How suitable a member is as a partition's owner. Lower is better, and earlier fields matter more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_unable: bool,
    gains_despite_cordon: bool,
    is_outside_row: bool,
    needs_handoff: bool,
    needs_full_sync: bool,
    /// Partitions per million units of weight, if the member got this one too.
    load: u64,
}

impl OwnerSubstitution<'_> {
    /// Replaces the planned owner in each row that has an unsuitable one. `claim` returns a partition's claim.
    pub(crate) fn apply<'a>(&self, rows: &mut [Vec<NodeName>], claim: impl Fn(PartitionId) -> Option<&'a Claim>) {
        if self.unable.is_empty() {
            return;
        }

        let mut owned = BTreeMap::<NodeName, u64>::new();
        for owner in rows.iter().filter_map(|row| row.first()) {
            *owned.entry(owner.clone()).or_default() += 1;
        }

        for (partition, row) in (0..).map(PartitionId::new).zip(rows) {
            if !row.first().is_some_and(|planned| self.unable.contains(planned)) {
                continue;
            }

            if let Some(owner) = self.choose(partition, row, claim(partition), &owned) {
                *owned.entry(owner.id.node.clone()).or_default() += 1;
                self.put_first(row, owner);
            }
        }
    }

    /// The best member that can serve. If there is none, the current owner, because a move would not help.
    fn choose(
        &self,
        partition: PartitionId,
        row: &[NodeName],
        claim: Option<&Claim>,
        owned: &BTreeMap<NodeName, u64>,
    ) -> Option<&PlanMember> {
        let holds = |member: &PlanMember| claim.and_then(Claim::holder) == Some(&member.id);
        let may_gain = |node: &NodeName| !self.unable.contains(node) && !self.frozen.contains(node);
        let is_eligible = |member: &&PlanMember| {
            !member.draining && !member.excluded.contains(&partition) && (holds(member) || may_gain(&member.id.node))
        };

        let rank = |member: &&PlanMember| {
            let node = &member.id.node;
            let count = owned.get(node).copied().unwrap_or(0) + 1;

            Rank {
                is_unable: self.unable.contains(node),
                gains_despite_cordon: self.config.cordoned.contains(node) && !holds(member),
                is_outside_row: !row.contains(node),
                needs_handoff: !holds(member),
                needs_full_sync: !claim.is_some_and(|claim| claim.replicas.contains(&member.id)),
                load: count * 1_000_000 / u64::from(member.weight.max(1)),
            }
        };

        self.members.iter().filter(is_eligible).min_by_key(rank)
    }

    /// Makes `owner` the row's planned owner. If it is new to the row, it replaces a node of its own zone, so that no
    /// zone is lost, or else the planned owner.
    fn put_first(&self, row: &mut [NodeName], owner: &PlanMember) {
        let shares_zone =
            |node: &NodeName| self.members.iter().any(|member| member.id.node == *node && member.zone == owner.zone);
        let own_index = row.iter().position(|node| *node == owner.id.node);
        let index = own_index.or_else(|| row.iter().position(shares_zone)).unwrap_or(0);

        row[index] = owner.id.node.clone();
        row.swap(0, index);
        row[1..].sort_unstable();
    }
}
