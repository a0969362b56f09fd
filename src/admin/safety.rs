//! Decides whether the ring has converged, and whether a node can be stopped without harm. Nothing is written.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;

use super::bucket::{LeaseObservation, RingBucket, into_entries, watch_closed};
use super::bucket_view::BucketView;
use super::error::AdminError;
use super::failing_logs;
use super::node_reports::{collect_memory, mark_shutting_down};
use super::overview::{effective_replicas, live_replicas, overview};
use super::preview::{below_consistency_without, fewer_replicas_without, other_members, stranded_by};
use super::projection::{MemoryReports, declines_partitions, objection_to_stop};
use super::types::{NodeState, Overview, PartitionMove, Reason, Safety};
use crate::coord::LeaseState;
use crate::rpc::Bus;
use crate::types::{Consistency, NodeId, NodeName, PartitionId};

/// Maximum number of partitions listed in one message.
const MAX_LISTED: usize = 8;
/// A declined handoff leaves no trace in the bucket, so a wait asks the nodes this often.
const MEMORY_QUERY_INTERVAL: Duration = Duration::from_secs(3);

/// Observes the leases, then collects the reasons not to stop `node`.
pub(super) async fn safe_to_stop(bucket: &RingBucket, bus: &dyn Bus, node: &NodeName) -> Result<Safety, AdminError> {
    let leases = bucket.read().await?.leases;
    let live = leases.values().filter(|lease| lease.state == LeaseState::Live);
    let longest_lease = live.map(|lease| Duration::from_millis(lease.lease_ms)).max().unwrap_or_default();
    let (mut view, observation) = bucket.observe_leases(longest_lease).await?;

    if !view.known_nodes().contains(node) {
        return Err(AdminError::UnknownNode { node: node.clone(), known: view.known_nodes() });
    }

    mark_shutting_down(bus, bucket, &mut view, node).await;
    let memory = collect_memory(bus, bucket, &view).await;
    let mut snapshot = overview(&bucket.ring, &view, &observation);

    discount_declined(&mut snapshot, &memory.reports);

    let mut reasons = convergence_blockers(&snapshot, Some(node));

    if let Some(id) = view.live_incarnation(node) {
        let stranded = stranded_by(&view, &id)?;
        let is_last_node = other_members(&view, node).iter().all(|member| member.draining);
        if !stranded.is_empty() || is_last_node {
            let affected = if is_last_node { "the partitions".to_owned() } else { describe_partitions(&stranded) };
            let message = format!("no other node can take over {affected} from '{node}', so data would be lost");
            reasons.push(Reason { code: "nobody_else", message });
        }

        reasons.extend(sole_replica_reason(&view, &id));

        let is_for_good = false;
        let objection = objection_to_stop(&view, &memory.reports, node, is_for_good)?;
        reasons.extend(objection.map(|message| Reason { code: "not_enough_memory", message }));
        reasons.extend(consistency_reason(&view, node)?);
        reasons.extend(failing_logs::objection(&view, &memory.log_problems, node));

        if reasons.is_empty()
            && let Some(silent) = memory.missing_node()
        {
            let message = format!("node '{silent}' did not report its memory, so the entries may not fit");
            reasons.push(Reason { code: "suspect", message });
        }
    }

    Ok(Safety { node: node.clone(), safe: reasons.is_empty(), reasons })
}

/// Watches the bucket for up to `limit`, until nothing blocks convergence.
pub(super) async fn wait_for_convergence(
    bucket: &RingBucket,
    bus: &dyn Bus,
    limit: Duration,
) -> Result<Overview, AdminError> {
    let (mut view, mut changes) = bucket.read_and_watch().await?;
    let mut last_reason = String::new();
    let mut reports = MemoryReports::new();
    let mut query_timer = Box::pin(tokio::time::sleep(MEMORY_QUERY_INTERVAL));

    let converge = async {
        loop {
            let mut snapshot = overview(&bucket.ring, &view, &LeaseObservation::default());
            discount_declined(&mut snapshot, &reports);

            let reason =
                convergence_blockers(&snapshot, None).into_iter().next().or_else(|| replica_sync_reason(&snapshot));
            let Some(reason) = reason else { return Ok(snapshot) };

            last_reason = reason.message;

            tokio::select! {
                biased;
                () = &mut query_timer => {
                    reports = collect_memory(bus, bucket, &view).await.reports;
                    query_timer.set(tokio::time::sleep(MEMORY_QUERY_INTERVAL));
                }
                item = changes.next() => {
                    into_entries(item.ok_or_else(watch_closed)?)?.iter().for_each(|entry| _ = view.apply(entry));
                }
            }
        }
    };

    let converged = tokio::time::timeout(limit, converge).await;
    converged.unwrap_or(Err(AdminError::Restless { limit, reason: last_reason }))
}

/// Removes the moves to nodes that have no room. They wait until such a node has more memory or a lower weight, which
/// takes restarts.
fn discount_declined(snapshot: &mut Overview, reports: &MemoryReports) {
    let is_declined =
        |pending: &mut PartitionMove| pending.to.as_ref().is_some_and(|to| declines_partitions(reports, to));
    let declined: BTreeSet<PartitionId> =
        snapshot.moves.extract_if(.., is_declined).map(|pending| pending.partition).collect();

    // The owner stays in the in-sync set, although the plan may not list it.
    snapshot.copying.retain(|partition| !declined.contains(partition));
}

/// Reports partitions whose only live in-sync replica is on this node, unless the ring is unreplicated.
fn sole_replica_reason(view: &BucketView, id: &NodeId) -> Option<Reason> {
    let config = view.effective_config();
    let is_sole_replica = |partition: &PartitionId| {
        let replicas = live_replicas(view, *partition);
        replicas.contains(&id) && replicas.len() == 1
    };

    let at_risk: Vec<PartitionId> = view.partitions().ids().filter(is_sole_replica).collect();
    if at_risk.is_empty() || effective_replicas(view, &config) == 1 {
        return None;
    }

    let message = format!("'{}' has the only in-sync replica of {}", id.node, describe_partitions(&at_risk));
    Some(Reason { code: "only_copy", message })
}

/// Reports partitions that would reject requests at the ring's consistency level without this node.
fn consistency_reason(view: &BucketView, node: &NodeName) -> Result<Option<Reason>, AdminError> {
    let affected = below_consistency_without(view, node)?;
    let level = view.effective_config().consistency;
    let message = format!(
        "without '{node}', too few replicas of {} would remain for consistency {level}",
        describe_partitions(&affected)
    );

    Ok((!affected.is_empty()).then_some(Reason { code: "not_enough_replicas", message }))
}

/// Reports partitions that serve requests at `quorum` now, and would reject them without this node. That is only a
/// warning, because the ring does not know whether any client asks for a higher level than its default.
pub(super) fn quorum_warning(view: &BucketView, node: &NodeName) -> Result<Option<Reason>, AdminError> {
    let config = view.effective_config();
    let needed = Consistency::Quorum.replicas_needed(config.factor().get());
    if config.consistency != Consistency::Eventual || needed == 1 {
        return Ok(None);
    }

    let mut affected = fewer_replicas_without(view, node, needed)?;
    affected.retain(|partition| live_replicas(view, *partition).len() >= needed);

    let message = format!(
        "without '{node}', requests that ask for quorum, such as those for locks, fail for {} until another node \
         joins; to prevent such stops, run 'nats-ring consistency quorum'",
        describe_partitions(&affected)
    );

    Ok((!affected.is_empty()).then_some(Reason { code: "not_enough_replicas", message }))
}

/// Reports partitions whose in-sync set differs from the plan.
pub(super) fn replica_sync_reason(snapshot: &Overview) -> Option<Reason> {
    let message = || format!("replicas of {} are being synced or dropped", describe_partitions(&snapshot.copying));
    (!snapshot.copying.is_empty()).then(|| Reason { code: "copying", message: message() })
}

/// Lists the reasons why the ring has not converged, other than in-sync sets that differ from the plan (see
/// `replica_sync_reason`). Node `except` is allowed to be draining.
pub(super) fn convergence_blockers(snapshot: &Overview, except: Option<&NodeName>) -> Vec<Reason> {
    let mut reasons = Vec::new();
    let mut add_reason = |code, message: String| reasons.push(Reason { code, message });

    if snapshot.plan_version == 0 {
        add_reason("no_plan", "the ring has no plan yet".to_owned());
    } else if !snapshot.plan_current {
        add_reason("replanning", "the plan does not reflect the latest configuration yet".to_owned());
    }

    if !snapshot.unowned.is_empty() {
        add_reason("unowned", format!("there is no owner for {}", describe_partitions(&snapshot.unowned)));
    }

    if !snapshot.orphaned.is_empty() {
        add_reason("orphaned", format!("the owner of {} is down", describe_partitions(&snapshot.orphaned)));
    }

    let has_owner = |pending: &&PartitionMove| {
        !snapshot.unowned.contains(&pending.partition) && !snapshot.orphaned.contains(&pending.partition)
    };

    let moving: Vec<PartitionId> = snapshot.moves.iter().filter(has_owner).map(|pending| pending.partition).collect();
    if !moving.is_empty() {
        add_reason("moving", format!("a handoff is pending for {}", describe_partitions(&moving)));
    }

    for node in &snapshot.nodes {
        let name = &node.node;
        let must_not_drain = except != Some(&node.node);
        match node.state {
            NodeState::Joining => add_reason("joining", format!("node '{name}' is joining")),
            NodeState::Draining if must_not_drain => add_reason("draining", format!("node '{name}' is draining")),
            NodeState::Suspect => add_reason("suspect", format!("node '{name}' is not renewing its lease")),
            _ => {}
        }
    }

    reasons
}

fn describe_partitions(partitions: &[PartitionId]) -> String {
    let listed: Vec<String> = partitions.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    let omitted = partitions.len().saturating_sub(MAX_LISTED);
    let suffix = if omitted == 0 { String::new() } else { format!(" and {omitted} more") };

    format!("partition{} {}{suffix}", if partitions.len() == 1 { "" } else { "s" }, listed.join(", "))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::coord::{Claim, ClaimState, Lease, Member, MemberState, Meta, PlanRecord, Revision, RingConfig};
    use crate::types::{Consistency, Epoch, Generation, Incarnation, KeyHash, PartitionCount, RingName};

    fn id(name: &str) -> NodeId {
        NodeId { node: NodeName::new(name).unwrap(), incarnation: Incarnation { start: 1, id: Uuid::from_u128(7) } }
    }

    fn meta(generation: u64) -> Meta {
        let partitions = PartitionCount::new(1).unwrap();
        Meta::new(Uuid::nil(), Generation::new(generation), partitions, KeyHash::default())
    }

    /// Live nodes `a` and `b`, both planned for partition 0, with `replicas` as its in-sync set.
    fn two_nodes(replicas: &[&str], replicates: bool) -> BucketView {
        let mut view = BucketView::default();
        for (name, since) in [("a", 1), ("b", 2)] {
            let node = id(name).node;
            let incarnation = id(name).incarnation;
            let lease = Lease { incarnation, state: LeaseState::Live, beat: 1, lease_ms: 1000, resumed: None };
            let member = Member {
                incarnation,
                since: Revision(since),
                state: MemberState::Active,
                zone: None,
                weight: 1,
                http: None,
                facts: crate::coord::MemberFacts::default(),
                excluded: Vec::new(),
                replicates,
                return_ms: 0,
            };

            view.leases.insert(node.clone(), lease);
            view.members.insert(node, member);
        }

        let owner = id(replicas[0]);
        let rows = vec![vec![owner.node.clone(), id(if replicas[0] == "a" { "b" } else { "a" }).node]];
        let generation = Generation::new(1);
        let members = view.live_members();
        let version = 1;
        let config = RingConfig::default();
        let gone = Vec::new();
        let kept = Vec::new();
        let plan =
            PlanRecord { version, author: id("a"), generation, members, gone, rows, config, kept, resumed_from: None };

        view.plan = Some(plan);
        let epoch = Epoch::new(4);
        let replicas = replicas.iter().map(|name| id(name)).collect();
        let claim = Claim::new(generation, epoch, owner, replicas, ClaimState::Held);

        view.claims.insert(PartitionId::new(0), claim);
        view
    }

    #[test]
    fn node_with_the_only_in_sync_replica_is_not_safe_to_stop() {
        let reason = |view: &BucketView, node: &str| sole_replica_reason(view, &id(node)).map(|reason| reason.message);
        let one_in_sync = two_nodes(&["a"], true);
        assert_eq!(reason(&one_in_sync, "a").unwrap(), "'a' has the only in-sync replica of partition 0");
        assert_eq!(reason(&one_in_sync, "b"), None, "it has none");

        let mut both_in_sync = two_nodes(&["b", "a"], true);
        assert_eq!((reason(&both_in_sync, "a"), reason(&both_in_sync, "b")), (None, None));

        both_in_sync.leases.get_mut(&id("b").node).unwrap().state = LeaseState::Evicted;
        assert_eq!(reason(&both_in_sync, "a"), None, "the only node needs no second replica");
        assert_eq!(
            reason(&two_nodes(&["a"], false), "a"),
            None,
            "an unreplicated ring has one replica of each partition"
        );
    }

    #[test]
    fn a_drain_is_not_approved_on_a_lagging_view_that_still_shows_a_departed_node() {
        let mut approved = crate::coord::ApprovedDrains { revision: Revision(1), nodes: vec![id("a")] };
        let mut current = two_nodes(&["b"], true);
        current.leases.get_mut(&id("a").node).unwrap().state = LeaseState::Left;
        current.meta = Some(meta(1));
        crate::admin::drain::approve(&mut approved, &mut current, &id("c")).unwrap();

        let mut lagging = two_nodes(&["b", "a"], true);
        lagging.meta = Some(meta(1));
        let result = crate::admin::drain::approve(&mut approved, &mut lagging, &id("b"));

        assert!(matches!(result, Err(AdminError::NobodyElse { .. })), "{result:?}");
    }

    #[test]
    fn consistency_level_limits_stops_only_in_a_replicated_ring() {
        let is_blocked = |replicates, consistency| {
            let mut view = two_nodes(&["a", "b"], replicates);
            view.plan.as_mut().unwrap().config.consistency = consistency;
            consistency_reason(&view, &id("a").node).unwrap().is_some()
        };

        assert_eq!(Consistency::ALL.map(|level| is_blocked(true, level)), [false, true, true]);
        assert_eq!(Consistency::ALL.map(|level| is_blocked(false, level)), [false; 3]);
    }

    #[test]
    fn a_stop_that_ends_quorum_gets_a_warning_unless_it_is_rejected_or_quorum_has_ended_already() {
        let is_warned = |in_sync: &[&str], consistency| {
            let mut view = two_nodes(in_sync, true);
            view.plan.as_mut().unwrap().config.consistency = consistency;
            quorum_warning(&view, &id("b").node).unwrap().is_some()
        };

        assert_eq!(Consistency::ALL.map(|level| is_warned(&["a", "b"], level)), [true, false, false]);
        assert!(!is_warned(&["a"], Consistency::Eventual));
    }

    #[test]
    fn restored_claims_and_owners_without_a_lease_are_orphaned() {
        let orphaned_and_owned = |generation, has_lease: bool| {
            let mut view = two_nodes(&["a", "b"], true);
            view.meta = Some(meta(generation));
            view.leases.retain(|node, _| has_lease || *node != id("a").node);

            let snapshot = overview(&RingName::new("r").unwrap(), &view, &LeaseObservation::default());
            let is_blocked = convergence_blockers(&snapshot, None).iter().any(|reason| reason.code == "orphaned");
            assert_eq!(is_blocked, !snapshot.orphaned.is_empty());

            (snapshot.orphaned.len(), snapshot.nodes.iter().map(|node| node.owned).sum::<usize>())
        };

        assert_eq!(orphaned_and_owned(1, true), (0, 1));

        for (generation, has_lease) in [(1, false), (2, false), (2, true)] {
            assert_eq!(orphaned_and_owned(generation, has_lease), (1, 0), "{generation} {has_lease}");
        }
    }

    #[test]
    fn overview_reports_replicas_that_differ_from_the_plan() {
        let ring = RingName::new("r").unwrap();
        let snapshot = |view: &BucketView| overview(&ring, view, &LeaseObservation::default());
        let one_in_sync = snapshot(&two_nodes(&["a"], true));
        let partition = &one_in_sync.partitions[0];
        let names = |names: &[&str]| names.iter().map(|name| id(name).node).collect::<Vec<_>>();
        assert_eq!((&partition.replicas, &partition.learners), (&names(&["a"]), &names(&["b"])));
        assert!(partition.under_replicated && one_in_sync.copies_wanted == 2);
        assert_eq!((one_in_sync.copying.len(), replica_sync_reason(&one_in_sync).unwrap().code), (1, "copying"));

        let both_in_sync = snapshot(&two_nodes(&["a", "b"], true));
        assert!(
            !both_in_sync.partitions[0].under_replicated
                && both_in_sync.copying.is_empty()
                && replica_sync_reason(&both_in_sync).is_none()
        );

        let mut surplus = two_nodes(&["a", "b"], true);
        surplus.plan.as_mut().unwrap().rows[0].pop();
        assert_eq!(snapshot(&surplus).copying, [PartitionId::new(0)], "a replica is to be dropped");

        let unreplicated = snapshot(&two_nodes(&["a"], false));
        assert_eq!(
            (unreplicated.copies_wanted, unreplicated.partitions[0].learners.len(), unreplicated.copying.len()),
            (1, 0, 0)
        );
        assert!(!unreplicated.partitions[0].under_replicated);
    }
}
