//! Read-only status reports of the machine's state.

use std::time::Duration;

use super::Machine;
use super::away::PlacesReport;
use super::life::Stage;
use super::moves::HandoffStep;
use super::partition::PartitionPhase;
use crate::coord::{ClaimState, LeaseState, Member, MemberState};
use crate::types::{Consistency, CopyRules, Epoch, NodeId, NodeName, PartitionId, ReadFrom};

/// A partition's status, as seen by this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It has no owner.
    Unowned,
    /// It is claimed but not yet being served.
    Starting,
    /// Its owner is serving it.
    Serving,
    /// This node owns it and is handing it off.
    Moving,
    /// Its owner is gone.
    Orphaned,
}

/// An outgoing handoff.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveReport {
    /// The partition.
    pub partition: PartitionId,
    /// The target, or `None` if the partition is being released with no successor.
    pub to: Option<NodeName>,
    /// The current step.
    pub step: &'static str,
    /// Time since the handoff began.
    pub elapsed: Duration,
}

/// A member, as this node knows it.
#[derive(Debug, Clone, PartialEq)]
pub struct MemberReport {
    /// Its name.
    pub node: NodeName,
    /// `joining`, `active`, `draining`, `left`, `unreachable`.
    pub state: &'static str,
    /// Its member record.
    pub member: Member,
    /// How many partitions it owns.
    pub owned: usize,
    /// Whether it is the coordinator.
    pub coordinator: bool,
}

/// A partition's replicas, as seen by this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopiesReport {
    /// The set its claim records, the owner first.
    pub in_sync: Vec<NodeName>,
    /// How many of those are members of the plan in the same incarnation.
    pub live: usize,
    /// The set being written to replace it. Known only on the owner.
    pub pending: Option<Vec<NodeName>>,
    /// Each learner, and whether it has caught up. Known only on the owner.
    pub learners: Vec<(NodeName, bool)>,
}

/// What a partition is waiting for after losing all its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// It restarts empty once its old set, if merely isolated, can no longer be serving.
    EmptyStart {
        /// The estimated remaining wait.
        left: Duration,
    },
    /// It waits indefinitely for an operator to accept the loss.
    Acceptance,
}

/// The state of a partition that has lost all its replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitReport {
    /// What it is waiting for.
    pub wait: Wait,
    /// The nodes that its claim lists as replicas, all of which are gone.
    pub lost: Vec<NodeName>,
}

/// A snapshot of this node's status and its view of the ring.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Report {
    /// Start number; zero before this node has its lease.
    pub start: u64,
    /// Whether it has its lease and is in the plan.
    pub joined: bool,
    /// Whether it has a lease but currently may not act.
    pub suspended: bool,
    /// Whether it is draining.
    pub draining: bool,
    /// Whether the incarnation has ended or is ending.
    pub over: bool,
    /// How long it may act without a further heartbeat.
    pub lease_margin: Duration,
    /// The plan's version.
    pub plan_version: u64,
    /// Members by name.
    pub members: Vec<MemberReport>,
    /// The owner, epoch and status of each partition.
    pub partitions: Vec<(Option<NodeName>, Epoch, Standing)>,
    /// The replicas of each partition.
    pub copies: Vec<CopiesReport>,
    /// The partitions that have lost all their replicas.
    pub waits: Vec<(PartitionId, WaitReport)>,
    /// The configured replication settings.
    pub rules: CopyRules,
    /// The replication factor, capped at the number of non-draining members.
    pub copies_wanted: usize,
    /// Replica assignments reserved for nodes that may return.
    pub places_kept: Vec<PlacesReport>,
    /// Outgoing handoffs.
    pub moves: Vec<MoveReport>,
    /// Whether the ring's initial state has been read.
    pub table_seen: bool,
}

impl Machine {
    /// Returns this node's current status and view of the ring.
    pub fn report(&self) -> Report {
        Report {
            partitions: self.identity.partitions.ids().map(|p| self.partition_report(p)).collect(),
            copies: self.identity.partitions.ids().map(|p| self.copies_report(p)).collect(),
            waits: self.all_waits(),
            places_kept: self.reservation_reports(),
            moves: self.move_reports(),
            ..self.brief_report()
        }
    }

    /// Like `report`, without the per-partition details.
    pub(crate) fn brief_report(&self) -> Report {
        Report {
            start: self.lease.as_ref().map_or(0, |lease| lease.incarnation.start),
            joined: self.id().is_some_and(|id| self.view.plan_member(&id.node) == Some(&id)),
            suspended: self.lease.is_some() && !self.may_act(),
            draining: self.is_draining(),
            over: matches!(self.stage, Stage::Over | Stage::Losing { .. } | Stage::GivingUp { .. }),
            lease_margin: self.lease_margin(),
            plan_version: self.view.plan.as_ref().map_or(0, |plan| plan.record.version),
            members: self.member_reports(),
            rules: self.view.config_in_force().copy_rules(),
            copies_wanted: self.copies_wanted(),
            table_seen: self.ring_seen,
            ..Report::default()
        }
    }

    fn member_reports(&self) -> Vec<MemberReport> {
        let owned = self.owned_counts();
        let coordinator = if self.is_coordinating() { self.id() } else { self.coordinator() };
        let report = |(node, seen): (&NodeName, &crate::ring::view::Revisioned<Member>)| MemberReport {
            node: node.clone(),
            state: self.member_state(node, &seen.record),
            member: seen.record.clone(),
            owned: owned.get(node).copied().unwrap_or(0),
            coordinator: coordinator.as_ref().is_some_and(|id| id.node == *node),
        };
        self.view.members.iter().map(report).collect()
    }

    fn member_state(&self, node: &NodeName, member: &Member) -> &'static str {
        let planned = self.view.plan_member(node).is_some_and(|id| id.incarnation == member.incarnation);
        let evicted = self.view.leases.get(node).is_some_and(|seen| {
            seen.record.incarnation == member.incarnation && seen.record.state == LeaseState::Evicted
        });
        let was_planned = self.view.plan.as_ref().is_some_and(|plan| {
            plan.record.members.iter().map(|m| m.since).max().is_some_and(|youngest| member.since <= youngest)
        });
        match member.state {
            MemberState::Left => "left",
            _ if evicted => "unreachable",
            MemberState::Draining if planned => "draining",
            MemberState::Active if planned => "active",
            _ if was_planned => "unreachable",
            _ => "joining",
        }
    }

    fn partition_report(&self, partition: PartitionId) -> (Option<NodeName>, Epoch, Standing) {
        let claim = self.view.claims.get(&partition).map(|seen| &seen.record);
        let epoch = claim.map_or(Epoch::ZERO, |claim| claim.epoch);
        let holder = claim.and_then(|claim| claim.holder());
        let standing = match (&self.slot(partition).phase, holder) {
            (PartitionPhase::Moving(_), _) => Standing::Moving,
            (PartitionPhase::Recovering { .. } | PartitionPhase::Owned { .. } | PartitionPhase::Starting { .. }, _) => {
                Standing::Starting
            }
            (_, None) => Standing::Unowned,
            // A handoff is being abandoned or the partition released. Requests are parked until the store confirms it.
            (phase, Some(id)) if self.is_me(id) && !matches!(phase, PartitionPhase::Serving { .. }) => {
                Standing::Starting
            }
            // An earlier incarnation of this node.
            (_, Some(id)) if id.node == self.identity.node && !self.is_me(id) => Standing::Orphaned,
            // The owner is gone according to the plan, or to its lease if no plan says so yet.
            (_, Some(id)) if !self.is_me(id) && (self.view.is_gone(id) || !self.is_planned(id)) => Standing::Orphaned,
            // The successor serves only after it has recovered the other replicas' writes.
            (_, Some(_)) if claim.is_some_and(|claim| claim.state == ClaimState::Recovering) => Standing::Starting,
            (_, Some(_)) => Standing::Serving,
        };
        (holder.map(|id| id.node.clone()), epoch, standing)
    }

    /// The number of partitions owned here that the plan assigns to other nodes.
    pub(crate) fn moves_due(&self) -> usize {
        let owned = self.view.claims.iter().filter(|(_, seen)| seen.record.holder().is_some_and(|id| self.is_me(id)));
        owned
            .filter(|(id, _)| self.view.planned_owner(**id).is_some_and(|planned| *planned != self.identity.node))
            .count()
    }

    /// The number of partitions with fewer live replicas than are attainable. Cheap enough to call every second.
    pub(crate) fn under_replicated(&self) -> usize {
        let (wanted, all) = (self.copies_wanted(), usize::from(self.identity.partitions.get()));
        let unplanned: Vec<&NodeId> = self.view.named().filter(|id| !self.is_planned(id)).collect();
        let sets = self.view.claims.values().map(|seen| &seen.record.replicas);
        let whole = sets.filter(|set| set.iter().filter(|id| !unplanned.contains(id)).count() >= wanted).count();
        if wanted == 0 { 0 } else { all.saturating_sub(whole) }
    }

    /// The ring configuration in force.
    pub(crate) fn config(&self) -> crate::coord::RingConfig {
        self.view.config_in_force()
    }

    /// Whether the node's last seen lease is marked as evicted.
    pub(crate) fn was_evicted(&self, node: &NodeName) -> bool {
        self.view.leases.get(node).is_some_and(|seen| seen.record.state == LeaseState::Evicted)
    }

    /// The TTL of entries stored without one, and whether reads renew it.
    pub(crate) fn default_ttl(&self) -> (Option<Duration>, bool) {
        let config = self.view.config_in_force();
        (config.default_ttl_ms.map(Duration::from_millis), config.sliding)
    }

    /// The default read preference for *eventual* reads.
    pub(crate) fn read_from(&self) -> ReadFrom {
        self.view.config_in_force().read_from
    }

    /// A member that runs a version older than `release` (major, minor), if any.
    pub(crate) fn outdated(&self, release: (u32, u32)) -> Option<NodeName> {
        let plan = self.view.plan.as_ref()?;
        let is_older = |node: &NodeName| {
            let version = self.view.members.get(node).map_or("", |seen| seen.record.version.as_str());
            let mut numbers = version.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
            (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < release
        };
        plan.record.members.iter().map(|member| &member.id.node).find(|node| is_older(node)).cloned()
    }

    /// The default consistency level.
    pub(crate) fn consistency(&self) -> Consistency {
        self.view.config_in_force().consistency
    }

    /// The partition's in-sync set, including its owner.
    pub(crate) fn holders(&self, partition: PartitionId) -> Vec<NodeId> {
        self.view.claims.get(&partition).map(|seen| seen.record.replicas.clone()).unwrap_or_default()
    }

    /// Reports the replicas of a partition.
    pub fn copies_report(&self, partition: PartitionId) -> CopiesReport {
        let names = |ids: &[NodeId]| ids.iter().map(|id| id.node.clone()).collect();
        let claim = self.view.claims.get(&partition).map(|seen| &seen.record);
        let copies = &self.slot(partition).replication;
        CopiesReport {
            in_sync: claim.map(|claim| names(&claim.replicas)).unwrap_or_default(),
            live: claim.map_or(0, |claim| claim.replicas.iter().filter(|id| self.is_planned(id)).count()),
            pending: copies.change.as_ref().map(|change| names(&change.claim.replicas)),
            learners: copies.learners().map(|(id, caught_up)| (id.node.clone(), caught_up)).collect(),
        }
    }

    /// Whether it has its lease and is in the plan.
    pub fn has_joined(&self) -> bool {
        self.id().is_some_and(|id| self.is_planned(&id))
    }

    fn copies_wanted(&self) -> usize {
        let members = self.view.plan.as_ref().map_or(&[][..], |plan| &plan.record.members);
        if !members.iter().all(|member| member.replicates) {
            return 1;
        }
        let staying = members.iter().filter(|member| !member.draining).count();
        self.view.config_in_force().factor().get().min(staying)
    }

    pub(super) fn is_planned(&self, id: &NodeId) -> bool {
        self.view.plan_member(&id.node) == Some(id)
    }

    fn move_reports(&self) -> Vec<MoveReport> {
        let report = |partition: PartitionId| match &self.slot(partition).phase {
            PartitionPhase::Moving(moving) => Some(MoveReport {
                partition,
                to: moving.to.as_ref().map(|id| id.node.clone()),
                step: match moving.step {
                    HandoffStep::Parking { .. } => "parking",
                    HandoffStep::Releasing { .. } => "releasing",
                    HandoffStep::Transferring => "transferring",
                    HandoffStep::Offering => "switching",
                },
                elapsed: self.now.since(moving.started),
            }),
            _ => None,
        };
        self.identity.partitions.ids().filter_map(report).collect()
    }
}
