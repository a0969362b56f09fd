//! Checks that each plan is balanced and minimal, against an independently computed optimum.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use nats_ring::internals::coord::{Member, MemberState, PlanRecord};
use nats_ring::internals::ring::plan::{Candidate, CurrentRow, PlanInput};
use nats_ring::types::{NodeId, NodeName, PartitionCount};

use super::{Held, ensure};
use crate::optimum::{View, owners_by_flow, owners_cost};

const FOLLOWS: &str = "each plan is made from the one before";
const KEEPS: &str = "a plan drops nobody who holds its lease";
const BALANCED: &str = "a plan is balanced and minimal";
const SAFE: &str = "places are kept only where enough copies remain";

/// Tracks when the planner's inputs last changed, to decide whether it can have seen them all.
#[derive(Default)]
pub(crate) struct Plans {
    pub(crate) latest: Option<PlanRecord>,
    changed: Duration,
    /// Nodes that have announced that they are leaving.
    leaving: HashSet<NodeId>,
    /// Watch lag without faults.
    lag: Duration,
    pub(crate) judged: u32,
}

impl Plans {
    pub(crate) fn new(lag: Duration) -> Self {
        Self { lag, ..Self::default() }
    }

    /// Records a write of a member record.
    pub(crate) fn announced(&mut self, node: &NodeName, member: &Member) {
        if member.state == MemberState::Left {
            self.leaving.insert(NodeId { node: node.clone(), incarnation: member.incarnation });
        }
    }

    /// Checks that members of the previous plan stay in the next one while they hold a lease, unless they are leaving.
    pub(crate) fn keeps_who_lives(&self, plan: &PlanRecord, lives: impl Fn(&NodeId) -> bool) -> Held {
        let before = self.latest.iter().filter(|before| before.generation == plan.generation);
        let mut members = before.flat_map(|before| &before.members).map(|member| &member.id);
        let dropped = members.find(|id| {
            let kept = plan.members.iter().any(|member| member.id == **id);
            !kept && lives(id) && !self.leaving.contains(*id)
        });

        ensure(dropped.is_none(), KEEPS, || format!("plan {} by {} is without {dropped:?}", plan.version, plan.author))
    }

    /// Records a write to one of the planner's inputs.
    pub(crate) fn input_changed(&mut self, at: Duration) {
        self.changed = at;
    }

    /// Checks a plan write. Optimality is checked only if the author must have seen the whole store and the run is
    /// `calm`, so that no node appears suspended.
    pub(crate) fn wrote<'a>(
        &mut self,
        plan: PlanRecord,
        holder: impl Fn(usize) -> Option<&'a NodeId>,
        (calm, sent): (bool, Duration),
    ) -> Held {
        let before = self.latest.as_ref().filter(|before| before.generation == plan.generation);
        let next = before.is_none_or(|before| plan.version == before.version + 1);
        ensure(next, FOLLOWS, || format!("version {} after {:?}", plan.version, before.map(|before| before.version)))?;
        places_are_safe(&plan)?;

        let knew = sent >= self.changed + self.lag + Duration::from_millis(2);
        let held = if calm && knew {
            self.judged += 1;
            is_best(&plan, holder)
        } else {
            Ok(())
        };

        self.latest = Some(plan);
        held
    }
}

/// Checks rows with a reserved assignment: a majority of the replicas, and at least two, must be planned, and no other
/// node may fill the vacancy.
fn places_are_safe(plan: &PlanRecord) -> Held {
    let factor = plan.config.factor().get();
    let stays = |node: &NodeName| plan.members.iter().any(|member| member.id.node == *node && !member.draining);
    let vacant = |p: usize| {
        let kept = plan.kept.iter().filter(|places| !stays(&places.id.node));
        kept.filter(|places| places.partitions.iter().any(|partition| partition.index() == p)).count()
    };

    let unsafe_row = plan.rows.iter().enumerate().find(|(p, row)| {
        let vacant = vacant(*p);
        vacant > 0 && (row.len() < 2 || row.len() <= factor / 2 || row.len() + vacant > factor)
    });

    ensure(unsafe_row.is_none(), SAFE, || format!("{unsafe_row:?} of {factor}: {plan:?}"))
}

/// Checks that the plan's owners have minimal cost.
pub(crate) fn is_best<'a>(plan: &PlanRecord, holder: impl Fn(usize) -> Option<&'a NodeId>) -> Held {
    let candidate = |member: &nats_ring::internals::coord::PlanMember| Candidate {
        node: member.id.node.clone(),
        zone: member.zone.clone(),
        weight: member.weight,
        draining: member.draining,
        frozen: false,
        cordoned: plan.config.cordoned.contains(&member.id.node),
        excluded: member.excluded.iter().copied().collect(),
    };

    let candidates: Vec<Candidate> = plan.members.iter().map(candidate).collect();
    let members: BTreeMap<_, _> = plan.members.iter().map(|member| (&member.id.node, &member.id)).collect();
    let owner = |p| holder(p).filter(|id| members.get(&id.node) == Some(id)).map(|id| id.node.clone());
    let current: Vec<CurrentRow> =
        (0..plan.rows.len()).map(|p| CurrentRow { owner: owner(p), replicas: Vec::new() }).collect();
    let Some(partitions) = u16::try_from(plan.rows.len()).ok().and_then(PartitionCount::new) else { return Ok(()) };

    let pins = &plan.config.pins;
    let paused = plan.config.paused;
    let absent = &[];
    let input = PlanInput { partitions, replicas: 1, candidates: &candidates, current: &current, paused, pins, absent };
    let view = View::new(input);

    if view.eligible.is_empty() {
        return Ok(());
    }

    let number = |name: &nats_ring::types::NodeName| view.eligible.iter().position(|node| node.node == *name);
    let owners: Vec<Option<usize>> = plan.rows.iter().map(|row| row.first().and_then(number)).collect();
    let cost = owners_cost(&view, &owners);
    let least = owners_by_flow(&input);

    ensure(cost == least, BALANCED, || format!("plan {} costs {cost}, the optimum {least}: {plan:?}", plan.version))
}
