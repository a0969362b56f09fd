//! What the machine knows, for people and programs to look at.

use std::time::Duration;

use super::Machine;
use super::away::PlacesReport;
use super::life::Stage;
use super::moves::Step;
use super::partition::Phase;
use crate::coord::{ClaimState, LeaseState, Member, MemberState};
use crate::types::{Consistency, CopyRules, Epoch, NodeId, NodeName, PartitionId, ReadFrom};

/// Where a partition stands, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Nobody owns it.
    Unowned,
    /// Claimed here, not served yet.
    Starting,
    /// Owned.
    Serving,
    /// Owned here, on its way to another node.
    Moving,
    /// Its owner is gone.
    Orphaned,
}

/// A move away from this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveReport {
    /// What.
    pub partition: PartitionId,
    /// Where to; `None`: back to nobody.
    pub to: Option<NodeName>,
    /// How far.
    pub step: &'static str,
    /// For how long.
    pub elapsed: Duration,
}

/// A member, as this node knows it.
#[derive(Debug, Clone, PartialEq)]
pub struct MemberReport {
    /// Its name.
    pub node: NodeName,
    /// `joining`, `active`, `draining`, `left`, `unreachable`.
    pub state: &'static str,
    /// What it says of itself.
    pub member: Member,
    /// How many partitions it owns.
    pub owned: usize,
    /// Whether it writes the plan.
    pub coordinator: bool,
}

/// Who has copies of a partition, as this node knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopiesReport {
    /// The set its claim records, the owner first.
    pub in_sync: Vec<NodeName>,
    /// How many of these are members of the plan as the same start.
    pub live: usize,
    /// The set that its owner, this node, is recording instead.
    pub pending: Option<Vec<NodeName>>,
    /// Who is brought up to date by its owner, this node, and whether it has everything.
    pub learners: Vec<(NodeName, bool)>,
}

/// What a partition waits for that all its copies are lost of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// It starts empty, once a set that is merely cut off can go on by itself no more.
    EmptyStart {
        /// From now, as far as this node can tell.
        left: Duration,
    },
    /// Operators are to accept the loss; for ever.
    Acceptance,
}

/// A partition that waits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitReport {
    /// For what.
    pub wait: Wait,
    /// Who had a copy, by its claim: all of them are gone.
    pub lost: Vec<NodeName>,
}

/// Everything at once.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Report {
    /// Start number; zero before this node has its lease.
    pub start: u64,
    /// Whether it has its lease and is in the plan.
    pub joined: bool,
    /// Whether its lease ran out for now.
    pub suspended: bool,
    /// Whether it is on its way out.
    pub draining: bool,
    /// Whether it is out.
    pub over: bool,
    /// How long it may act without a further heartbeat.
    pub lease_margin: Duration,
    /// The plan's version.
    pub plan_version: u64,
    /// Members by name.
    pub members: Vec<MemberReport>,
    /// Owner, epoch and standing of each partition.
    pub partitions: Vec<(Option<NodeName>, Epoch, Standing)>,
    /// Copies of each partition.
    pub copies: Vec<CopiesReport>,
    /// What partitions wait for of which every copy is lost.
    pub waits: Vec<(PartitionId, WaitReport)>,
    /// What is asked for of copies.
    pub rules: CopyRules,
    /// How many copies of each partition there can be of those asked for: not more than members that stay.
    pub copies_wanted: usize,
    /// Whose places among the copies are kept, because they may come back.
    pub places_kept: Vec<PlacesReport>,
    /// Moves away from here.
    pub moves: Vec<MoveReport>,
    /// Whether the state of the ring was read.
    pub table_seen: bool,
}

impl Machine {
    /// What this node knows right now.
    pub fn report(&self) -> Report {
        Report {
            partitions: self.who.partitions.ids().map(|p| self.partition_report(p)).collect(),
            copies: self.who.partitions.ids().map(|p| self.copies_report(p)).collect(),
            waits: self.all_waits(),
            places_kept: self.places_reports(),
            moves: self.move_reports(),
            ..self.brief_report()
        }
    }

    /// The same without what is said of each partition.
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
        let owned = self.names_by_count();
        let coordinator = if self.is_coordinating() { self.id() } else { self.coordinator() };
        let report = |(node, seen): (&NodeName, &crate::ring::view::Seen<Member>)| MemberReport {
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
            (Phase::Moving(_), _) => Standing::Moving,
            (Phase::Recovering { .. } | Phase::Owned { .. } | Phase::Starting { .. }, _) => Standing::Starting,
            (_, None) => Standing::Unowned,
            // A move is given up, or the partition given back: until the store has said so, requests are held back.
            (phase, Some(id)) if self.is_me(id) && !matches!(phase, Phase::Serving { .. }) => Standing::Starting,
            // A process before this one.
            (_, Some(id)) if id.node == self.who.node && !self.is_me(id) => Standing::Orphaned,
            // By its lease, before there is a plan that says so, or by the plan.
            (_, Some(id)) if !self.is_me(id) && (self.view.is_gone(id) || !self.is_planned(id)) => Standing::Orphaned,
            // Whoever takes it over from a lost owner serves once it has what the other copies have.
            (_, Some(_)) if claim.is_some_and(|claim| claim.state == ClaimState::Recovering) => Standing::Starting,
            (_, Some(_)) => Standing::Serving,
        };
        (holder.map(|id| id.node.clone()), epoch, standing)
    }

    /// How many partitions are owned here that the plan gives to others.
    pub(crate) fn moves_due(&self) -> usize {
        let owned = self.view.claims.iter().filter(|(_, seen)| seen.record.holder().is_some_and(|id| self.is_me(id)));
        owned.filter(|(id, _)| self.view.planned_owner(**id).is_some_and(|planned| *planned != self.who.node)).count()
    }

    /// How many partitions have fewer live copies than there can be. Cheap enough to be asked every second.
    pub(crate) fn under_replicated(&self) -> usize {
        let (wanted, all) = (self.copies_wanted(), usize::from(self.who.partitions.get()));
        let unplanned: Vec<&NodeId> = self.view.named().filter(|id| !self.is_planned(id)).collect();
        let sets = self.view.claims.values().map(|seen| &seen.record.replicas);
        let whole = sets.filter(|set| set.iter().filter(|id| !unplanned.contains(id)).count() >= wanted).count();
        if wanted == 0 { 0 } else { all.saturating_sub(whole) }
    }

    /// What operators have asked for.
    pub(crate) fn config(&self) -> crate::coord::RingConfig {
        self.view.config_in_force()
    }

    /// Whether its lease was ended for it, as far as is known here.
    pub(crate) fn was_evicted(&self, node: &NodeName) -> bool {
        self.view.leases.get(node).is_some_and(|seen| seen.record.state == LeaseState::Evicted)
    }

    /// How long entries live that are stored without a time to live, and whether reads renew that.
    pub(crate) fn default_ttl(&self) -> (Option<Duration>, bool) {
        let config = self.view.config_in_force();
        (config.default_ttl_ms.map(Duration::from_millis), config.sliding)
    }

    /// Who answers reads at *eventual*, where the request does not say.
    pub(crate) fn read_from(&self) -> ReadFrom {
        self.view.config_in_force().read_from
    }

    /// A member whose program is of a release before this one, `major.minor`, if there is one.
    pub(crate) fn outdated(&self, release: (u32, u32)) -> Option<NodeName> {
        let plan = self.view.plan.as_ref()?;
        let is_older = |node: &NodeName| {
            let version = self.view.members.get(node).map_or("", |seen| seen.record.version.as_str());
            let mut numbers = version.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
            (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < release
        };
        plan.record.members.iter().map(|member| &member.id.node).find(|node| is_older(node)).cloned()
    }

    /// The consistency of requests that do not say it.
    pub(crate) fn consistency(&self) -> Consistency {
        self.view.config_in_force().consistency
    }

    /// Who has a copy of the partition in sync, its owner included.
    pub(crate) fn holders(&self, partition: PartitionId) -> Vec<NodeId> {
        self.view.claims.get(&partition).map(|seen| seen.record.replicas.clone()).unwrap_or_default()
    }

    /// Who has copies of a partition.
    pub fn copies_report(&self, partition: PartitionId) -> CopiesReport {
        let names = |ids: &[NodeId]| ids.iter().map(|id| id.node.clone()).collect();
        let claim = self.view.claims.get(&partition).map(|seen| &seen.record);
        let copies = &self.slot(partition).copies;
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
            Phase::Moving(moving) => Some(MoveReport {
                partition,
                to: moving.to.as_ref().map(|id| id.node.clone()),
                step: match moving.step {
                    Step::Parking { .. } => "parking",
                    Step::Releasing { .. } => "releasing",
                    Step::Transferring => "transferring",
                    Step::Offering => "switching",
                },
                elapsed: self.now.since(moving.started),
            }),
            _ => None,
        };
        self.who.partitions.ids().filter_map(report).collect()
    }
}
