//! The read-only methods of [`Machine`]: status reports, and what the driver needs to know about the ring.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Machine;
use super::coordinator::{crash_loops, failure_detector, gc, reservations};
use super::generation::fencing;
use super::initial_sync;
use super::partition::{grace, refill, successor, takeover};
use super::state::{HandoffStep, MachineState, PartitionPhase, Stage};
use super::succession;
use crate::coord::describe_dispute;
use crate::coord::{Claim, ClaimState, LeaseState, Member, MemberState, PlanRecord, Revision, RingConfig, WatchScope};
use crate::ring::io::RefillRequest;
use crate::ring::lease::OwnLease;
use crate::ring::metadata_backup::MetadataBackup;
use crate::ring::settings::{Identity, PreviousMembership};
use crate::ring::status::{
    CopiesReport, MemberStatus, MoveStatus, Participation, PartitionState, PartitionWait, ReservationStatus,
};
use crate::ring::view::{Revisioned, View};
use crate::types::{
    Consistency, Epoch, NodeId, NodeName, PartitionId, ReadFrom, ReplicationSettings, ServiceFacts, Time,
};

impl Machine {
    /// The ID of this incarnation, or `None` before it has its lease.
    pub(crate) fn id(&self) -> Option<NodeId> {
        self.state.id()
    }

    /// Whether an earlier incarnation has recently had this node's name.
    pub(crate) fn has_reused_name(&self) -> bool {
        self.state.has_reused_name
    }

    /// Whether this node has its lease and is in the plan.
    pub(crate) fn has_joined(&self) -> bool {
        self.state.has_joined()
    }

    pub(crate) fn participation(&self) -> Participation {
        Participation {
            start: self.state.lease.as_ref().map_or(0, |lease| lease.incarnation.start),
            has_metadata: self.state.ring_seen,
            has_joined: self.state.has_joined(),
            is_draining: self.state.is_draining(),
            is_over: self.is_over(),
        }
    }

    /// The version of the newest plan seen, or zero.
    pub(crate) fn plan_version(&self) -> u64 {
        self.state.view.plan.as_ref().map_or(0, |plan| plan.record.version)
    }

    pub(crate) fn replication_settings(&self) -> ReplicationSettings {
        self.state.view.config_in_force().replication_settings()
    }

    /// How many live replicas each partition should have.
    pub(crate) fn attainable_replicas(&self) -> usize {
        attainable_replicas(&self.state.view)
    }

    /// All known members, by name.
    pub(crate) fn members(&self) -> Vec<MemberStatus> {
        member_statuses(&self.state)
    }

    /// The incarnations of the members that are `active` or `draining`.
    pub(crate) fn serving_members(&self) -> impl Iterator<Item = NodeId> {
        let members = self.state.view.members.iter();
        let serving = members
            .filter(|(node, seen)| matches!(member_state(&self.state, node, &seen.record), "active" | "draining"));

        serving.map(|(node, seen)| NodeId { node: node.clone(), incarnation: seen.record.incarnation })
    }

    /// The handoffs from this node that have a target.
    pub(crate) fn moves(&self) -> Vec<MoveStatus> {
        move_statuses(&self.state)
    }

    /// The replica assignments reserved for nodes that may return.
    pub(crate) fn reservations(&self) -> Vec<ReservationStatus> {
        reservations::statuses(&self.state)
    }

    /// The partition's newest claim seen.
    pub(crate) fn claim(&self, partition: PartitionId) -> Option<&Claim> {
        self.state.view.claims.get(&partition).map(|seen| &seen.record)
    }

    pub(crate) fn partition_state(&self, partition: PartitionId) -> PartitionState {
        partition_state(&self.state, partition)
    }

    /// Whether any partition's in-sync set has several members.
    pub(crate) fn has_followers(&self) -> bool {
        let mut claims = self.state.identity.partitions.ids().filter_map(|partition| self.claim(partition));
        claims.any(|claim| claim.replicas.len() > 1)
    }

    /// Reports the replicas of a partition.
    pub(crate) fn copies_report(&self, partition: PartitionId) -> CopiesReport {
        let names = |ids: &[NodeId]| ids.iter().map(|id| id.node.clone()).collect();
        let claim = self.claim(partition);
        let replication = &self.state.slot(partition).replication;

        CopiesReport {
            in_sync: claim.map(|claim| names(&claim.replicas)).unwrap_or_default(),
            live: claim.map_or(0, |claim| claim.replicas.iter().filter(|id| self.state.view.is_planned(id)).count()),
            learners: replication.learners().map(|(id, caught_up)| (id.node.clone(), caught_up)).collect(),
        }
    }

    /// Reports the wait of each partition that cannot be taken over, even if some replica survives.
    pub(crate) fn partition_waits(&self) -> Vec<(PartitionId, PartitionWait)> {
        takeover::all_waits(&self.state)
    }

    #[cfg(any(feature = "http", test))]
    pub(crate) fn partition_wait(&self, partition: PartitionId) -> Option<PartitionWait> {
        takeover::wait_of(&self.state, partition)
    }

    /// The state that the next incarnation needs from this one and its predecessors.
    pub(crate) fn previous_membership(&self) -> Option<PreviousMembership> {
        fencing::previous_membership(&self.state)
    }

    /// The initial scope of the lease watch.
    pub(crate) fn first_scope(&self) -> WatchScope {
        WatchScope::Leases(vec![self.state.identity.node.clone()])
    }

    /// The longest lease among the nodes that may be acting.
    pub(crate) fn longest_lease(&self) -> Duration {
        fencing::longest_lease(&self.state)
    }

    /// How long this node may serve with its followers' confirmation once its gate has closed.
    pub(crate) fn max_suspension(&self) -> Duration {
        fencing::max_suspension(&self.state)
    }

    /// Whether a handoff still waits for this refill.
    pub(crate) fn awaits_refill(&self, request: &RefillRequest) -> bool {
        refill::is_running(&self.state, request)
    }

    pub(crate) fn next_gc_round(&self, retention: Duration) -> gc::GcRound {
        gc::next_round(&self.state, retention)
    }

    /// All records that can safely be deleted.
    #[cfg(feature = "testing")]
    pub(crate) fn stale_records(&self, retention: Duration) -> Vec<gc::StaleRecords> {
        gc::find_stale(&self.state, retention)
    }

    /// Whether the incarnation has lost its lease or is giving it up.
    pub(crate) fn is_over(&self) -> bool {
        matches!(self.state.stage, Stage::Over | Stage::Losing { .. } | Stage::GivingUp { .. })
    }

    /// When this node's lease was last acknowledged, if it had one.
    pub(crate) fn lease_acked_at(&self) -> Option<Time> {
        self.state.lease.as_ref().map(OwnLease::acked_at)
    }

    /// This incarnation's UUID and its number of lease renewals.
    pub(crate) fn renewals(&self) -> Option<(uuid::Uuid, u64)> {
        self.state.lease.as_ref().map(|lease| (lease.incarnation.id, lease.beat))
    }

    pub(crate) fn plan(&self) -> Option<&PlanRecord> {
        self.state.current_plan()
    }

    /// The number of partitions that a member of the plan owns or replicates.
    pub(crate) fn replicas_on(&self, node: &NodeName) -> usize {
        self.state.view.plan_member(node).map_or(0, |id| self.state.view.listed_count(id))
    }

    /// Whether this node keeps the partition because its planned owner has no room for it.
    #[cfg(feature = "testing")]
    pub(crate) fn is_declined(&self, partition: PartitionId) -> bool {
        successor::is_declined(&self.state, partition)
    }

    /// The number of partitions owned here that the plan assigns to other nodes, unless those have no room for them, or
    /// the move is only waiting for jobs.
    pub(crate) fn pending_handoffs(&self) -> usize {
        let state = &self.state;
        let is_owned = |partition: &PartitionId| state.view.holder(*partition).is_some_and(|id| state.is_me(id));
        let is_planned_elsewhere = |partition: &PartitionId| {
            state.view.planned_owner(*partition).is_some_and(|node| *node != state.identity.node)
        };

        let due = state.slots.active().filter(is_planned_elsewhere).filter(is_owned);
        let is_excused = |partition| successor::is_declined(state, partition) || grace::is_only_delay(state, partition);

        due.filter(|partition| !is_excused(*partition)).count()
    }

    /// The node that the plan assigns the partition to.
    #[cfg(feature = "http")]
    pub(crate) fn planned_owner(&self, partition: PartitionId) -> Option<&NodeName> {
        self.state.view.planned_owner(partition)
    }

    /// The number of partitions with fewer live replicas than are attainable. Cheap enough to call every second.
    pub(crate) fn under_replicated(&self) -> usize {
        let wanted = attainable_replicas(&self.state.view);
        let partition_count = usize::from(self.state.identity.partitions.get());
        let complete = self.state.view.sets_with_planned_members(wanted);

        if wanted == 0 { 0 } else { partition_count.saturating_sub(complete) }
    }

    /// Whether the ring must be marked as used before it acknowledges a change.
    pub(crate) fn is_unused(&self) -> bool {
        succession::is_unused(&self.state)
    }

    /// Describes the operator's choices, if a node has returned with the files of an earlier ring.
    pub(crate) fn describe_dispute(&self) -> Option<String> {
        succession::rival(&self.state).map(|rival| describe_dispute(&rival.node))
    }

    /// Describes the partitions that serve nothing until more nodes run, if there are any.
    pub(crate) fn describe_unavailability(&self) -> Option<String> {
        let plan = self.state.current_plan().filter(|_| self.has_joined() && self.state.is_replicating())?;

        if let Some(dispute) = self.describe_dispute() {
            return Some(dispute);
        }

        let waits = self.partition_waits();
        if !waits.is_empty() {
            let absent = BTreeSet::from_iter(waits.iter().flat_map(|(_, wait)| &wait.absent).map(NodeName::as_str));
            let absent = Vec::from_iter(absent).join(", ");

            return Some(format!("{} partitions wait for the data of these nodes: {absent}", waits.len()));
        }

        let level = plan.config.consistency;
        let needed = level.replicas_needed(plan.config.factor().get());
        let running = plan.members.len();

        if running >= needed {
            return self.describe_failing_logs(needed);
        }

        let shortage = format!("consistency {level} needs {needed} nodes, but the ring has {running}");
        let members = self.state.view.members.iter().filter(|(_, seen)| seen.record.remains());
        let stopped = members.map(|(node, _)| node).filter(|node| self.state.view.plan_member(node).is_none());
        let stopped = Vec::from_iter(stopped.map(NodeName::as_str)).join(", ");

        if stopped.is_empty() {
            return Some(format!("{shortage}; start more nodes"));
        }

        Some(format!("{shortage}; start {stopped}, or run 'nats-ring forget NODE' for each that will not return"))
    }

    /// A ring that syncs acknowledges no change while fewer than `needed` logs work.
    fn describe_failing_logs(&self, needed: usize) -> Option<String> {
        let names = self.planned_members().map(|id| &id.node);
        let (failing, working): (Vec<_>, Vec<_>) =
            names.partition(|node| self.state.coordination.failing_logs.contains(*node));

        if working.len() >= needed || !self.all_members_sync() {
            return None;
        }

        let failing = Vec::from_iter(failing.into_iter().map(NodeName::as_str)).join(", ");
        Some(format!("changes are rejected until these nodes can write to their disks: {failing}"))
    }

    /// On the coordinator, describes the nodes that keep failing soon after they start, if there are any.
    pub(crate) fn describe_crash_loops(&self) -> Option<String> {
        self.state.coordination.coordinating.then(|| crash_loops::describe(&self.state))?
    }

    /// On the coordinator, lists the members by lease duration, if the durations differ.
    pub(crate) fn describe_lease_difference(&self) -> Option<String> {
        self.state.coordination.coordinating.then(|| failure_detector::describe_lease_difference(&self.state.view))?
    }

    /// Whether this node accepts no handoff at `now`, because its hooks keep failing.
    #[cfg(feature = "testing")]
    pub(crate) fn is_backing_off(&self, now: Time) -> bool {
        super::partition::probation::is_backing_off(&self.state, now)
    }

    /// The partitions whose syncs a node that has just joined must wait for, or `None` if this node has not joined.
    pub(crate) fn awaited_partitions(&self) -> Option<impl Iterator<Item = PartitionId>> {
        initial_sync::awaited_partitions(&self.state)
    }

    /// How often held claims name this node, as owner or as replica, or `None` if it is not draining.
    pub(crate) fn claims_to_drain(&self) -> Option<usize> {
        if !self.state.is_draining() {
            return None;
        }

        let me = self.id()?;
        let held = self.state.view.claims.values().map(|seen| &seen.record).filter(|claim| claim.holder().is_some());
        Some(held.flat_map(|claim| claim.replicas.iter().chain([&claim.owner])).filter(|id| **id == me).count())
    }

    /// The learners of all partitions owned here.
    pub(crate) fn learners(&self) -> Vec<(PartitionId, NodeName)> {
        let learners_of = |partition| {
            self.state.slot(partition).replication.learners().map(move |(id, _)| (partition, id.node.clone()))
        };

        self.state.identity.partitions.ids().flat_map(learners_of).collect()
    }

    /// The ring configuration in force.
    pub(crate) fn config(&self) -> RingConfig {
        self.state.view.config_in_force()
    }

    /// Whether the user has chosen no consistency level.
    #[cfg(feature = "http")]
    pub(crate) fn follows_size(&self) -> bool {
        self.state.view.config.as_ref().is_none_or(|seen| seen.record.follows_size())
    }

    /// Whether the node's last seen lease is marked as evicted.
    pub(crate) fn was_evicted(&self, node: &NodeName) -> bool {
        self.state.view.leases.get(node).is_some_and(|seen| seen.record.state == LeaseState::Evicted)
    }

    /// The TTL of entries stored without one, and whether reads renew it.
    pub(crate) fn default_ttl(&self) -> (Option<Duration>, bool) {
        let config = self.state.view.config_in_force();
        (config.default_ttl_ms.map(Duration::from_millis), config.sliding)
    }

    /// The default read preference for *eventual* reads.
    pub(crate) fn read_from(&self) -> ReadFrom {
        self.state.view.config_in_force().read_from
    }

    /// Changes whenever the plan, a member's record or the holder of a lease does.
    pub(crate) fn membership_version(&self) -> u64 {
        self.state.view.membership_version
    }

    /// The facts that a member announces.
    pub(crate) fn facts_of(&self, node: &NodeName) -> Option<&crate::coord::MemberFacts> {
        self.state.view.facts_of(node)
    }

    /// The members that have no write-ahead log.
    pub(crate) fn members_without_log(&self) -> impl Iterator<Item = NodeId> {
        let members = self.state.view.members.iter().filter(|(_, seen)| !seen.record.facts.has_write_ahead_log);
        members.map(|(node, seen)| NodeId { node: node.clone(), incarnation: seen.record.incarnation })
    }

    /// Whether every member of the plan acknowledges only synced writes. No other node can own a partition.
    pub(crate) fn all_members_sync(&self) -> bool {
        let syncs = |id: &NodeId| self.facts_of(&id.node).is_none_or(|facts| facts.service.syncs());

        self.planned_members().all(syncs)
    }

    /// The members of the plan.
    pub(crate) fn planned_members(&self) -> impl Iterator<Item = &NodeId> {
        self.state.view.plan.iter().flat_map(|plan| &plan.record.members).map(|member| &member.id)
    }

    pub(crate) fn has_current_plan(&self) -> bool {
        self.state.plan_is_current()
    }

    /// The other members of the plan that are not known to be gone. `None` until a plan has been seen.
    pub(crate) fn live_peers(&self) -> Option<impl Iterator<Item = &NodeId>> {
        let is_live_peer = |id: &&NodeId| id.node != self.state.identity.node && !self.state.view.is_gone(id);
        self.state.view.plan.is_some().then(|| self.planned_members().filter(is_live_peer))
    }

    /// For each in-sync set that includes this node, its other members. Empty unless the ring keeps several replicas.
    pub(crate) fn fellow_replicas(&self) -> Vec<Vec<NodeId>> {
        let view = &self.state.view;
        let has_several = view.plan.as_ref().is_some_and(|plan| plan.record.config.factor().get() > 1);
        if !has_several || !self.state.identity.replicates {
            return Vec::new();
        }

        let sets = view.claims.values().map(|seen| &seen.record.replicas);
        let own_sets = sets.filter(|set| set.iter().any(|id| self.state.is_me(id)));

        own_sets.map(|set| set.iter().filter(|id| !self.state.is_me(id)).cloned().collect()).collect()
    }

    /// Whether this node waits for another one to put it in the plan.
    pub(crate) fn awaits_admission(&self) -> bool {
        !self.has_joined() && !self.state.coordination.coordinating
    }

    /// The facts about the services of the other members that have not left. A member that has failed still counts.
    /// `None` until a member record has been seen.
    pub(crate) fn peer_services(&self) -> Option<BTreeMap<NodeName, ServiceFacts>> {
        let members = &self.state.view.members;
        let mut services = BTreeMap::new();

        for (node, seen) in members {
            if *node != self.state.identity.node && seen.record.state != MemberState::Left {
                services.insert(node.clone(), seen.record.facts.service.clone());
            }
        }

        (!members.is_empty()).then_some(services)
    }

    /// `None` if this incarnation of the member is not known.
    #[cfg(feature = "cli")]
    pub(crate) fn is_plain_sidecar(&self, id: &NodeId) -> Option<bool> {
        let record = &self.state.view.members.get(&id.node)?.record;

        (record.incarnation == id.incarnation).then(|| record.facts.service.is_plain_sidecar())
    }

    /// The operations of the other members that are in the plan or have joined since it was written.
    pub(crate) fn live_peer_operations(&self) -> impl Iterator<Item = &str> {
        let view = &self.state.view;
        let peers = view.members.iter().filter(move |(node, seen)| {
            let is_new = view.plan.as_ref().is_none_or(|plan| seen.revision > plan.revision);
            let is_live = seen.record.state != MemberState::Left && (is_new || view.plan_member(node).is_some());

            is_live && **node != self.state.identity.node
        });

        peers.flat_map(|(_, seen)| &seen.record.facts.operations).map(String::as_str)
    }

    /// The default consistency level.
    pub(crate) fn consistency(&self) -> Consistency {
        self.state.view.config_in_force().consistency
    }

    /// The partitions whose claims list this node's name after the owner's.
    pub(crate) fn followed(&self) -> Vec<PartitionId> {
        let Identity { node, partitions, .. } = &self.state.identity;
        let claims = self.state.view.claims.iter().filter(|(partition, _)| partitions.contains(**partition));
        let followed = claims.filter(|(_, seen)| seen.record.replicas.iter().skip(1).any(|id| id.node == *node));

        followed.map(|(partition, _)| *partition).collect()
    }

    /// The partition's in-sync set, including its owner.
    pub(crate) fn in_sync_set(&self, partition: PartitionId) -> Vec<NodeId> {
        self.state.view.claims.get(&partition).map(|seen| seen.record.replicas.clone()).unwrap_or_default()
    }

    /// The records for the next incarnation to remember.
    pub(crate) fn backup(&self) -> MetadataBackup {
        self.state.restoring.backup.clone().merge_view(&self.state.view)
    }

    /// A value that changes whenever the remembered records do.
    pub(crate) fn backup_version(&self) -> (u64, Option<Revision>) {
        let plan = self.state.view.plan.as_ref();
        let config = self.state.view.config.as_ref();
        let members = self.state.view.members.values().map(|seen| seen.revision);
        let revisions = members.chain(plan.map(|seen| seen.revision)).chain(config.map(|seen| seen.revision));

        (self.state.view.claims_version, revisions.max())
    }

    /// Whether the partition must not start from this node's files, because they may be stale.
    pub(crate) fn rejects_files(&self, partition: PartitionId) -> bool {
        self.state.restoring.rejected_files.contains(&partition)
    }

    /// Whether this incarnation ended because its replicas came from an old copy of the node's files.
    pub(crate) fn has_outdated_files(&self) -> bool {
        self.state.restoring.has_outdated_files
    }

    /// Whether this stateful node has not joined the generation, and knows only an earlier one.
    pub(crate) fn is_returning(&self) -> bool {
        succession::is_returning(&self.state)
    }

    /// Whether this incarnation ended because other nodes serve older state than this node's.
    pub(crate) fn is_overtaken(&self) -> bool {
        self.state.restoring.is_overtaken
    }

    /// Whether a held claim of `epoch` or later has this incarnation in its in-sync set.
    pub(crate) fn is_in_sync_since(&self, partition: PartitionId, epoch: Epoch) -> bool {
        let claim = self.claim(partition);
        let held = claim.filter(|claim| claim.state == ClaimState::Held && claim.epoch >= epoch);

        held.is_some_and(|claim| claim.replicas.iter().any(|id| self.state.is_me(id)))
    }

    /// Whether the partition has a claim that names no incarnation of this node.
    pub(crate) fn claim_omits_me(&self, partition: PartitionId) -> bool {
        let claim = self.claim(partition);
        claim.is_some_and(|claim| {
            self.state.view.listed(partition).chain([&claim.owner]).all(|id| id.node != self.state.identity.node)
        })
    }
}

fn member_statuses(state: &MachineState) -> Vec<MemberStatus> {
    let owned = owned_counts(&state.view);
    let coordinator =
        if state.coordination.coordinating { state.id() } else { failure_detector::current_coordinator(state) };
    let status = |(node, seen): (&NodeName, &Revisioned<Member>)| MemberStatus {
        node: node.clone(),
        state: member_state(state, node, &seen.record),
        zone: seen.record.zone.clone(),
        weight: seen.record.weight,
        http: seen.record.http.clone(),
        version: seen.record.facts.release.clone(),
        owned: owned.get(node).copied().unwrap_or(0),
        coordinator: coordinator.as_ref().is_some_and(|id| id.node == *node),
    };

    state.view.members.iter().map(status).collect()
}

fn owned_counts(view: &View) -> BTreeMap<NodeName, usize> {
    let mut owned = BTreeMap::new();
    for (id, count) in view.held_by() {
        *owned.entry(id.node.clone()).or_default() += count;
    }

    owned
}

fn member_state(state: &MachineState, node: &NodeName, member: &Member) -> &'static str {
    let view = &state.view;
    let planned = view.plan_member(node).is_some_and(|id| id.incarnation == member.incarnation);
    let evicted = view
        .leases
        .get(node)
        .is_some_and(|seen| seen.record.incarnation == member.incarnation && seen.record.state == LeaseState::Evicted);

    // Most nodes watch few leases, and see no eviction. But members are ordered by `since`, so one that is no younger
    // than a planned one has had its turn to be planned, unless it is held back.
    let was_planned = view.youngest_planned.is_some_and(|youngest| member.since <= youngest);
    match member.state {
        MemberState::Left => "left",
        _ if evicted => "unreachable",
        MemberState::Draining if planned => "draining",
        MemberState::Active if planned => "active",
        _ if was_planned && crash_loops::kept_out_of_plan_until(state, node).is_none() => "unreachable",
        _ => "joining",
    }
}

fn partition_state(state: &MachineState, partition: PartitionId) -> PartitionState {
    let claim = state.view.claims.get(&partition).map(|seen| &seen.record);
    let holder = claim.and_then(|claim| claim.holder());

    match (&state.slot(partition).phase, holder) {
        (PartitionPhase::Moving(handoff), _) if matches!(handoff.step, HandoffStep::Refilling { .. }) => {
            PartitionState::Serving
        }
        (PartitionPhase::Moving(_), _) => PartitionState::Moving,
        (PartitionPhase::Recovering { .. } | PartitionPhase::Owned { .. } | PartitionPhase::Starting { .. }, _) => {
            PartitionState::Starting
        }
        (_, None) => PartitionState::Unowned,
        // A handoff is being abandoned or the partition released. Requests are parked until the store confirms it.
        (phase, Some(id)) if state.is_me(id) && !matches!(phase, PartitionPhase::Serving { .. }) => {
            PartitionState::Starting
        }
        // An earlier incarnation of this node.
        (_, Some(id)) if id.node == state.identity.node && !state.is_me(id) => PartitionState::Orphaned,
        // Restored after metadata loss. The plan that lists its owner may be a restored one too.
        (_, Some(_)) if claim.is_some_and(|claim| claim.generation < state.identity.generation) => {
            PartitionState::Orphaned
        }
        // The owner is gone according to the plan, or to its lease if no plan says so yet.
        (_, Some(id)) if !state.is_me(id) && (state.view.is_gone(id) || !state.view.is_planned(id)) => {
            PartitionState::Orphaned
        }
        // The successor serves only after it has recovered the other replicas' writes.
        (_, Some(_)) if claim.is_some_and(|claim| claim.state == ClaimState::Recovering) => PartitionState::Starting,
        (_, Some(_)) => PartitionState::Serving,
    }
}

/// The replication factor, limited to the number of members that are not draining. One if any member does not
/// replicate.
fn attainable_replicas(view: &View) -> usize {
    let members = view.plan.as_ref().map_or(&[][..], |plan| &plan.record.members);
    if !members.iter().all(|member| member.replicates) {
        return 1;
    }

    let staying = members.iter().filter(|member| !member.draining).count();
    view.config_in_force().factor().get().min(staying)
}

fn move_statuses(state: &MachineState) -> Vec<MoveStatus> {
    let status = |partition: PartitionId| match &state.slot(partition).phase {
        PartitionPhase::Moving(handoff) => Some(MoveStatus {
            partition,
            to: handoff.to.as_ref()?.node.clone(),
            step: match handoff.step {
                HandoffStep::Refilling { .. } => "refilling",
                HandoffStep::Parking { .. } => "parking",
                HandoffStep::Releasing { .. } => "releasing",
                HandoffStep::Transferring => "transferring",
                HandoffStep::Offering => "switching",
            },
            elapsed: state.now.since(handoff.started),
        }),
        _ => None,
    };

    state.identity.partitions.ids().filter_map(status).collect()
}
