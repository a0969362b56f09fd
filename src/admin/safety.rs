//! Decides whether the ring has converged, and whether a node can be stopped without harm. Nothing is written.

use std::time::Duration;

use futures::StreamExt;

use super::bucket::{LeaseObservation, RingBucket, entries, watch_closed};
use super::bucket_view::BucketView;
use super::error::AdminError;
use super::overview::{effective_replicas, live_replicas, overview};
use super::preview::{other_members, stranded_by};
use super::types::{NodeState, Overview, PartitionMove, Reason, Safety};
use crate::coord::LeaseState;
use crate::types::{NodeId, NodeName, PartitionId};

/// Maximum number of partitions listed in one message.
const MAX_LISTED: usize = 8;

/// Observes the leases, then collects the reasons not to stop `node`.
pub(super) async fn safe_to_stop(bucket: &RingBucket, node: &NodeName) -> Result<Safety, AdminError> {
    let leases = bucket.read().await?.leases;
    let live = leases.values().filter(|lease| lease.state == LeaseState::Live);
    let longest = live.map(|lease| Duration::from_millis(lease.lease_ms)).max().unwrap_or_default();
    let (state, observed) = bucket.observe(longest).await?;
    if !state.known_nodes().contains(node) {
        return Err(AdminError::UnknownNode { node: node.clone(), known: state.known_nodes() });
    }
    let mut reasons = convergence_blockers(&overview(&bucket.ring, &state, &observed), Some(node));
    if let Some(id) = state.live(node) {
        let stranded = stranded_by(&state, &id)?;
        let alone = other_members(&state, node).iter().all(|member| member.draining);
        if !stranded.is_empty() || alone {
            let what = if alone { "the partitions".to_owned() } else { describe_partitions(&stranded) };
            let message = format!("no other node can take over {what} from '{node}', so data would be lost");
            reasons.push(Reason { code: "nobody_else", message });
        }
        reasons.extend(sole_replica_reason(&state, &id));
    }
    Ok(Safety { node: node.clone(), safe: reasons.is_empty(), reasons })
}

/// Watches the bucket for up to `limit`, until nothing blocks convergence.
pub(super) async fn wait_for_convergence(bucket: &RingBucket, limit: Duration) -> Result<Overview, AdminError> {
    let (mut state, mut items) = bucket.follow().await?;
    let mut last_reason = String::new();
    let converge = async {
        loop {
            let snapshot = overview(&bucket.ring, &state, &LeaseObservation::default());
            let reason =
                convergence_blockers(&snapshot, None).into_iter().next().or_else(|| replica_sync_reason(&snapshot));
            let Some(reason) = reason else { return Ok(snapshot) };
            last_reason = reason.message;
            let item = items.next().await.ok_or_else(watch_closed)?;
            entries(item)?.iter().for_each(|entry| _ = state.apply(entry));
        }
    };
    let converged = tokio::time::timeout(limit, converge).await;
    converged.unwrap_or(Err(AdminError::Restless { limit, reason: last_reason }))
}

/// Reports partitions whose only live in-sync replica is on this node, unless the ring is unreplicated.
fn sole_replica_reason(state: &BucketView, id: &NodeId) -> Option<Reason> {
    let config = state.config_in_force();
    let alone = |partition: &PartitionId| {
        let replicas = live_replicas(state, *partition);
        replicas.contains(&id) && replicas.len() == 1
    };
    let only: Vec<PartitionId> = state.partitions().ids().filter(alone).collect();
    if only.is_empty() || effective_replicas(state, &config) == 1 {
        return None;
    }
    let message = format!("'{}' has the only in-sync replica of {}", id.node, describe_partitions(&only));
    Some(Reason { code: "only_copy", message })
}

/// Reports partitions whose in-sync set differs from the plan.
pub(super) fn replica_sync_reason(snapshot: &Overview) -> Option<Reason> {
    let message = || format!("replicas of {} are being synced or dropped", describe_partitions(&snapshot.copying));
    (!snapshot.copying.is_empty()).then(|| Reason { code: "copying", message: message() })
}

/// Lists the reasons why the ring has not converged, ignoring replicas. Node `except` is allowed to be draining.
pub(super) fn convergence_blockers(snapshot: &Overview, except: Option<&NodeName>) -> Vec<Reason> {
    let mut reasons = Vec::new();
    let mut because = |code, message: String| reasons.push(Reason { code, message });
    if snapshot.plan_version == 0 {
        because("no_plan", "the ring has no plan yet".to_owned());
    } else if !snapshot.plan_current {
        because("replanning", "the plan does not reflect the latest configuration yet".to_owned());
    }
    if !snapshot.unowned.is_empty() {
        because("unowned", format!("there is no owner for {}", describe_partitions(&snapshot.unowned)));
    }
    if !snapshot.orphaned.is_empty() {
        because("orphaned", format!("the owner of {} is down", describe_partitions(&snapshot.orphaned)));
    }
    let owned =
        |p: &&PartitionMove| !snapshot.unowned.contains(&p.partition) && !snapshot.orphaned.contains(&p.partition);
    let moving: Vec<PartitionId> = snapshot.moves.iter().filter(owned).map(|m| m.partition).collect();
    if !moving.is_empty() {
        because("moving", format!("a handoff is pending for {}", describe_partitions(&moving)));
    }
    for node in &snapshot.nodes {
        let (name, other) = (&node.node, except != Some(&node.node));
        match node.state {
            NodeState::Joining => because("joining", format!("node '{name}' is joining")),
            NodeState::Draining if other => because("draining", format!("node '{name}' is draining")),
            NodeState::Suspect => because("suspect", format!("node '{name}' is not renewing its lease")),
            _ => {}
        }
    }
    reasons
}

fn describe_partitions(partitions: &[PartitionId]) -> String {
    let named: Vec<String> = partitions.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    let more = partitions.len().saturating_sub(MAX_LISTED);
    let more = if more == 0 { String::new() } else { format!(" and {more} more") };
    format!("partition{} {}{more}", if partitions.len() == 1 { "" } else { "s" }, named.join(", "))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::coord::{Claim, ClaimState, Lease, Member, MemberState, PlanRecord, Revision, RingConfig};
    use crate::types::{Epoch, Generation, Incarnation, RingName};

    fn id(name: &str) -> NodeId {
        NodeId { node: NodeName::new(name).unwrap(), incarnation: Incarnation { start: 1, id: Uuid::from_u128(7) } }
    }

    /// Live nodes `a` and `b`, both planned for partition 0, with `replicas` as its in-sync set.
    fn state(replicas: &[&str], replicates: bool) -> BucketView {
        let mut state = BucketView::default();
        for (name, since) in [("a", 1), ("b", 2)] {
            let (node, incarnation) = (id(name).node, id(name).incarnation);
            let lease = Lease { incarnation, state: LeaseState::Live, beat: 1, lease_ms: 1000, resumed: None };
            let (zone, http, version) = (None, None, "0.1.0".to_owned());
            let (since, excluded, weight) = (Revision(since), Vec::new(), 1);
            let member = Member {
                incarnation,
                since,
                state: MemberState::Active,
                zone,
                weight,
                http,
                version,
                excluded,
                replicates,
                return_ms: 0,
            };
            state.leases.insert(node.clone(), lease);
            state.members.insert(node, member);
        }
        let owner = id(replicas[0]);
        let rows = vec![vec![owner.node.clone(), id(if replicas[0] == "a" { "b" } else { "a" }).node]];
        let generation = Generation::new(1);
        let members = state.live_members();
        let (version, config, gone, kept) = (1, RingConfig::default(), Vec::new(), Vec::new());
        let plan = PlanRecord { version, author: id("a"), generation, members, gone, rows, config, kept };
        state.plan = Some(plan);
        let (epoch, replicas) = (Epoch::new(4), replicas.iter().map(|name| id(name)).collect());
        let claim = Claim { generation, epoch, owner, replicas, state: ClaimState::Held };
        state.claims.insert(PartitionId::new(0), claim);
        state
    }

    #[test]
    fn node_with_the_only_in_sync_replica_is_not_safe_to_stop() {
        let reason =
            |state: &BucketView, node: &str| sole_replica_reason(state, &id(node)).map(|reason| reason.message);
        let one = state(&["a"], true);
        assert_eq!(reason(&one, "a").unwrap(), "'a' has the only in-sync replica of partition 0");
        assert_eq!(reason(&one, "b"), None, "it has none");
        let mut both = state(&["b", "a"], true);
        assert_eq!((reason(&both, "a"), reason(&both, "b")), (None, None));
        both.leases.get_mut(&id("b").node).unwrap().state = LeaseState::Evicted;
        assert_eq!(reason(&both, "a"), None, "the only node needs no second replica");
        assert_eq!(reason(&state(&["a"], false), "a"), None, "an unreplicated ring has one replica of each partition");
    }

    #[test]
    fn overview_reports_replicas_that_differ_from_the_plan() {
        let ring = RingName::new("r").unwrap();
        let snapshot = |state: &BucketView| overview(&ring, state, &LeaseObservation::default());
        let one = snapshot(&state(&["a"], true));
        let partition = &one.partitions[0];
        let names = |names: &[&str]| names.iter().map(|name| id(name).node).collect::<Vec<_>>();
        assert_eq!((&partition.replicas, &partition.learners), (&names(&["a"]), &names(&["b"])));
        assert!(partition.under_replicated && one.copies_wanted == 2);
        assert_eq!((one.copying.len(), replica_sync_reason(&one).unwrap().code), (1, "copying"));
        let both = snapshot(&state(&["a", "b"], true));
        assert!(
            !both.partitions[0].under_replicated && both.copying.is_empty() && replica_sync_reason(&both).is_none()
        );
        let mut surplus = state(&["a", "b"], true);
        surplus.plan.as_mut().unwrap().rows[0].pop();
        assert_eq!(snapshot(&surplus).copying, [PartitionId::new(0)], "a replica is to be dropped");
        let none = snapshot(&state(&["a"], false));
        assert_eq!((none.copies_wanted, none.partitions[0].learners.len(), none.copying.len()), (1, 0, 0));
        assert!(!none.partitions[0].under_replicated);
    }
}
