//! Builds the node's [`Status`].
//!
//! The status is built on demand, mostly under the machine's lock. `margin` is the lease margin throughout: how much longer
//! the node may act without another heartbeat. Start at `Ring::status`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::network::NodeNetwork;
use super::ring::Ring;
use crate::node::base::{LearnerStatus, LossWait, PartitionStatus, Phase, ShortOfMemory, Status, Suspended};
use crate::node::replication::{FullSyncProgress, MemoryShortage, ReplicaManager};
use crate::ring::status::{MemberStatus, PartitionState};
use crate::ring::{Machine, Participation, PartitionWait, WaitKind};
use crate::rpc::status::SHUTTING_DOWN;
use crate::types::CollectByInsertion;
use crate::types::{Epoch, NodeName, PartitionId, RingName};

impl Ring {
    /// Whether this node currently accepts no handoff, because its hooks keep failing.
    #[cfg(feature = "testing")]
    pub(crate) fn is_backing_off(&self) -> bool {
        self.shared_machine().is_some_and(|machine| machine.lock().is_backing_off(self.inner.parts.clock.now()))
    }

    /// Whether this node keeps the partition because its planned owner has no room for it.
    #[cfg(feature = "testing")]
    pub(crate) fn is_declined(&self, partition: PartitionId) -> bool {
        self.shared_machine().is_some_and(|machine| machine.lock().is_declined(partition))
    }

    /// Whether the lease of `node` was ended by another node or by its supervising process. Only the coordinator knows
    /// this for all nodes.
    pub(crate) fn was_evicted(&self, node: &NodeName) -> bool {
        self.shared_machine().is_some_and(|machine| machine.lock().was_evicted(node))
    }

    /// Whether reads renew the ring's default TTL, as far as this node knows.
    #[cfg(feature = "cli")]
    pub(crate) fn has_sliding_ttl(&self) -> bool {
        self.shared_machine().is_some_and(|machine| matches!(machine.lock().default_ttl(), (Some(_), true)))
    }

    /// The planned owner of each served partition in `status` that has another owner.
    #[cfg(feature = "http")]
    pub(crate) fn planned_moves(&self, status: &Status) -> BTreeMap<PartitionId, NodeName> {
        let Some(machine) = self.shared_machine() else { return BTreeMap::new() };

        let machine = machine.lock();
        let target = |PartitionStatus { partition, owner, .. }: &PartitionStatus| {
            let planned = machine.planned_owner(*partition).filter(|planned| Some(*planned) != owner.as_ref())?;
            Some((*partition, planned.clone()))
        };

        status
            .partitions
            .iter()
            .filter(|partition| status.is_served(partition))
            .filter_map(target)
            .collect_by_insertion()
    }

    /// The ring's settings, as far as this node knows.
    #[cfg(feature = "http")]
    pub(crate) fn config(&self) -> crate::coord::RingConfig {
        self.shared_machine().map(|machine| machine.lock().config()).unwrap_or_default()
    }

    /// Whether the user has chosen no consistency level.
    #[cfg(feature = "http")]
    pub(crate) fn follows_size(&self) -> bool {
        self.shared_machine().is_none_or(|machine| machine.lock().follows_size())
    }

    /// If the partition has no replica that can take over, what it waits for. Otherwise `None`.
    #[cfg(feature = "http")]
    pub(crate) fn waits(&self, partition: PartitionId) -> Option<LossWait> {
        if !self.inner.shape.partitions.contains(partition) {
            return None;
        }

        let wait = self.shared_machine()?.lock().partition_wait(partition)?;
        Some(loss_wait(&self.inner.parts.ring, wait))
    }

    /// The node's suspension state, or `None` if it is not suspended.
    pub fn suspended(&self) -> Option<Suspended> {
        let margin = self.inner.gates.borrow().margin();
        let participation = margin.is_zero().then(|| self.inner.view.borrow().query(Machine::participation))?;

        (phase(participation, margin) == Phase::Suspended).then(|| self.describe_suspension(participation))
    }

    /// However much of the suspension margin remains, the node can serve only if it has joined, is not draining, and
    /// some partition has a follower.
    fn describe_suspension(&self, participation: Participation) -> Suspended {
        let has_followers = self.inner.view.borrow().query(Machine::has_followers);
        let may_serve = has_followers && participation.has_joined && !participation.is_draining;
        let remaining = if may_serve { self.suspension_margin() } else { Duration::ZERO };

        Suspended { serves_with_copies: !remaining.is_zero(), remaining_seconds: rounded_seconds(remaining) }
    }

    /// How much longer this node may serve without a valid lease, by having its followers confirm each request. Zero
    /// while disconnected.
    fn suspension_margin(&self) -> Duration {
        let connected = self.inner.parts.bus.is_connected();
        if connected { self.inner.gates.borrow().suspension_margin() } else { Duration::ZERO }
    }

    /// A snapshot of this node's current view of the ring.
    pub fn status(&self) -> Status {
        let mut status = self.serving_status();
        let is_drain_due = self.inner.shutting_down.is_cancelled() && status.phase == Phase::Active;
        let shutting_down = is_drain_due.then(|| SHUTTING_DOWN.to_owned());
        let reason = self.inner.router.health().reason_for_not_serving(self.name());
        let network_fault = self.inner.network.as_ref().and_then(NodeNetwork::not_ready);
        let service_down = reason.map(|reason| format!("service down: {reason}"));

        status.not_ready = shutting_down
            .or(network_fault)
            .or(status.not_ready)
            .or(service_down)
            .or_else(|| self.initial_sync_reason());
        status
    }

    /// Whether any other member is active or joining. `false` if this is the only node, or all are draining. Each
    /// release asks this, so it does not build a status.
    pub(crate) fn others_remain(&self) -> bool {
        let (participation, mut members) =
            self.inner.view.borrow().query(|machine| (machine.participation(), machine.members()));
        let phase = phase(participation, self.inner.gates.borrow().margin());

        if self.have_all_members_failed(phase) {
            mark_unreachable(&mut members);
        }

        let mut others = members.iter().filter(|member| member.node != *self.name());
        others.any(|member| matches!(member.state, "active" | "joining"))
    }

    /// Whether this node is withdrawn, and hears from no member. It watches no leases then, and when the last members
    /// fail, the plan keeps them, because no node is left to replace it.
    fn have_all_members_failed(&self, phase: Phase) -> bool {
        let inner = &self.inner;
        let withdrawal = inner.withdrawal.latest();
        let is_outside = withdrawal.reason.is_some() || (phase == Phase::Joining && withdrawal.number > 0);

        is_outside && !inner.router.health().has_other_participant(self.name(), inner.parts.clock.now())
    }

    /// Describes the operator's choices, if a node has returned with the files of an earlier ring.
    #[cfg(feature = "http")]
    pub(crate) fn describe_dispute(&self) -> Option<String> {
        let dispute = self.shared_machine()?.lock().describe_dispute()?;

        Some(self.ring_name().add_to_commands(&dispute))
    }

    /// Describes the initial sync while it is incomplete.
    fn initial_sync_reason(&self) -> Option<String> {
        let view = self.inner.view.borrow().clone();
        let machine = view.machine?;
        let replicas = view.replicas?;
        let machine = machine.lock();

        if replicas.facts().check_initial_sync(&machine) && !self.inner.is_calling_roll.load(Ordering::Relaxed) {
            return None;
        }

        let awaited = machine.awaited_partitions().map_or(0, Iterator::count);
        if awaited == 0 {
            return Some("waiting for every other member to respond, or to lose its lease".to_owned());
        }

        Some(format!("syncing replicas: {awaited} of {} partitions remain", self.inner.shape.partitions.get()))
    }

    /// Like `status`, but the node counts as ready as soon as it can serve requests, even during its initial sync
    /// or if it can only route them.
    pub(crate) fn serving_status(&self) -> Status {
        let inner = &self.inner;
        let view = inner.view.borrow().clone();

        let locked = view.machine.as_ref().map(|machine| machine.lock());
        let machine = locked.as_deref();
        let participation = machine.map(Machine::participation).unwrap_or_default();
        let plan_version = machine.map_or(0, Machine::plan_version);
        let rules = machine.map(Machine::replication_settings).unwrap_or_default();
        let moves = machine.map(Machine::moves).unwrap_or_default();
        let places_kept = machine.map(Machine::reservations).unwrap_or_default();
        let mut members = machine.map(Machine::members).unwrap_or_default();
        let mut partitions = self.partition_statuses(machine);
        drop(locked);

        let margin = inner.gates.borrow().margin();
        let phase = phase(participation, margin);
        let connected = inner.parts.bus.is_connected();
        let suspended = (phase == Phase::Suspended).then(|| self.describe_suspension(participation));
        let withdrawn = inner.withdrawal.latest().reason.map(|reason| format!("withdrawn: {reason}"));

        if self.have_all_members_failed(phase) {
            mark_unreachable(&mut members);
            mark_orphaned(&mut partitions);
        }

        if let Some(manager) = &view.replicas {
            partitions.iter_mut().for_each(|partition| add_sync_progress(partition, manager));
        }

        Status {
            ring: inner.parts.ring.clone(),
            node: inner.parts.node.clone(),
            start: participation.start,
            zone: inner.parts.zone.clone(),
            phase,
            uptime: inner.parts.clock.now().since(inner.started),
            plan_version,
            members,
            partitions,
            moves,
            rules,
            places_kept,
            copied_bytes: view.replicas.as_ref().map_or(0, |manager| manager.full_sync_bytes()),
            difference_bytes: view.replicas.as_ref().map_or(0, |manager| manager.catch_up_bytes()),
            lease_margin: margin,
            suspended,
            not_ready: match (not_ready(participation, phase, suspended, connected), inner.self_probe.get()) {
                _ if withdrawn.is_some() => withdrawn,
                (reason, Some(self_probe)) if phase != Phase::Left => self_probe.not_ready(participation.start, reason),
                (reason, _) => reason,
            },
        }
    }

    /// The status of every partition, without the progress of its full syncs.
    fn partition_statuses(&self, machine: Option<&Machine>) -> Vec<PartitionStatus> {
        let partitions = self.inner.shape.partitions.ids();
        let Some(machine) = machine else { return partitions.map(unknown_partition).collect() };

        let replicas_wanted = machine.attainable_replicas();
        let mut waits: BTreeMap<_, _> = machine.partition_waits().into_iter().collect_by_insertion();

        let status = |partition| {
            let claim = machine.claim(partition);
            let replicas = machine.copies_report(partition);

            PartitionStatus {
                partition,
                owner: claim.and_then(|claim| claim.holder()).map(|id| id.node.clone()),
                epoch: claim.map_or(Epoch::ZERO, |claim| claim.epoch),
                state: machine.partition_state(partition),
                replicas: replicas.in_sync,
                learners: replicas.learners.into_iter().map(|(node, caught_up)| learner(node, caught_up)).collect(),
                short_of_memory: Vec::new(),
                under_replicated: replicas.live < replicas_wanted,
                waits: waits.remove(&partition).map(|wait| loss_wait(&self.inner.parts.ring, wait)),
            }
        };

        partitions.map(status).collect()
    }
}

fn mark_unreachable(members: &mut [MemberStatus]) {
    for member in members.iter_mut().filter(|member| matches!(member.state, "active" | "draining")) {
        member.state = "unreachable";
        member.coordinator = false;
    }
}

fn mark_orphaned(partitions: &mut [PartitionStatus]) {
    for partition in partitions.iter_mut().filter(|partition| partition.owner.is_some()) {
        partition.state = PartitionState::Orphaned;
    }
}

/// Converts to seconds, rounded to a tenth.
fn rounded_seconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 10.0).round() / 10.0
}

pub(super) fn phase(participation: Participation, margin: Duration) -> Phase {
    match participation {
        _ if participation.is_over => Phase::Left,
        // No lease has been acquired yet.
        _ if participation.start == 0 => Phase::Joining,
        _ if margin.is_zero() => Phase::Suspended,
        _ if participation.is_draining => Phase::Draining,
        _ if participation.has_joined => Phase::Active,
        _ => Phase::Joining,
    }
}

/// Why the node is not ready, if it is not. A suspended node that still serves with its followers' confirmation counts
/// as ready. It rejects requests for partitions without followers as not executed.
fn not_ready(
    participation: Participation,
    phase: Phase,
    suspended: Option<Suspended>,
    connected: bool,
) -> Option<String> {
    let reason = match phase {
        Phase::Suspended if suspended.is_some_and(|suspended| suspended.serves_with_copies) => return None,
        Phase::Suspended if !connected => "suspended, and not connected to NATS",
        Phase::Suspended if participation.is_draining => {
            "suspended while draining: no heartbeat was acknowledged for 3/4 of a lease"
        }
        Phase::Joining if !participation.has_metadata => "the ring's metadata has not been loaded yet",
        Phase::Joining => "not in the plan yet",
        Phase::Suspended => {
            "suspended: no heartbeat was acknowledged, and either no replicas can confirm responses or ten leases \
             have passed"
        }
        Phase::Draining => "draining",
        Phase::Left => "no longer in the ring",
        Phase::Active if !connected => "not connected to NATS",
        Phase::Active => return None,
    };

    Some(reason.to_owned())
}

/// A partition's status before the node's first incarnation.
fn unknown_partition(partition: PartitionId) -> PartitionStatus {
    PartitionStatus {
        partition,
        owner: None,
        epoch: Epoch::ZERO,
        state: PartitionState::Unowned,
        replicas: Vec::new(),
        learners: Vec::new(),
        short_of_memory: Vec::new(),
        under_replicated: false,
        waits: None,
    }
}

fn loss_wait(ring: &RingName, PartitionWait { absent, kind }: PartitionWait) -> LossWait {
    let wait = match kind {
        WaitKind::EmptyStart { left } => LossWait::until_empty_start(absent, rounded_seconds(left)),
        WaitKind::Acceptance => LossWait::until_accepted(absent),
        WaitKind::SecondNode { remaining } => LossWait::until_second_node(ring, absent, remaining.map(rounded_seconds)),
    };

    LossWait { hint: ring.add_to_commands(&wait.hint), ..wait }
}

/// A learner that has no full sync.
fn learner(node: NodeName, caught_up: bool) -> LearnerStatus {
    LearnerStatus {
        node,
        caught_up,
        copied_bytes: 0,
        total_bytes: None,
        bytes_per_second: None,
        remaining_seconds: None,
    }
}

fn add_sync_progress(status: &mut PartitionStatus, manager: &ReplicaManager) {
    for learner in &mut status.learners {
        let Some(progress) = manager.full_sync_progress(status.partition, &learner.node) else { continue };

        learner.copied_bytes = progress.bytes;
        learner.total_bytes = progress.total_bytes();
        learner.bytes_per_second = progress.bytes_per_second();
        learner.remaining_seconds = progress.remaining().map(|remaining| remaining.as_secs_f64());
    }

    let shortage = |(node, progress): (NodeName, FullSyncProgress)| {
        let MemoryShortage { evicted, bound_bytes } = progress.shortage?;
        Some(ShortOfMemory { node, evicted, wanted_bytes: progress.estimate().unwrap_or(progress.bytes), bound_bytes })
    };

    status.short_of_memory = manager.memory_shortages(status.partition).into_iter().filter_map(shortage).collect();
}
