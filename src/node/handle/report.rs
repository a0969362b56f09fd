//! Converts the state machine's report into the node's [`Status`].
//!
//! The report is built on demand, under the machine's lock. `margin` is the lease margin throughout: how much longer
//! the node may act without another heartbeat. Start at `Ring::status`.

use std::collections::BTreeMap;
use std::time::Duration;

use super::network::NodeNetwork;
use super::ring::Ring;
use crate::node::base::{
    LearnerStatus, LossWait, MemberStatus, MoveStatus, PartitionState, PartitionStatus, Phase, ReservationStatus,
    ShortOfMemory, Status, Suspended,
};
use crate::node::replication::{FullSyncProgress, MemoryShortage, ReplicaManager};
use crate::ring::{CopiesReport, MachineReport, OwnershipStatus, PartitionWait, ReservationReport, Wait, WaitReport};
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

    /// If the partition has no replica that can take over, what it waits for. Otherwise `None`.
    #[doc(hidden)]
    pub fn waits(&self, partition: PartitionId) -> Option<LossWait> {
        if !self.inner.shape.partitions.contains(partition) {
            return None;
        }

        let wait = self.shared_machine()?.lock().partition_wait(partition)?;
        Some(loss_wait(&self.inner.parts.ring, wait))
    }

    /// The node's suspension state, or `None` if it is not suspended.
    pub fn suspended(&self) -> Option<Suspended> {
        let margin = self.inner.gates.borrow().margin();
        let report = margin.is_zero().then(|| self.inner.view.borrow().report())?;
        (phase(&report, margin) == Phase::Suspended).then(|| suspended(&report, self.suspension_margin()))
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
        let mut report = self.inner.view.borrow().brief_report();
        let phase = phase(&report, self.inner.gates.borrow().margin());
        self.correct_if_outside(&mut report, phase);

        let mut others = report.members.iter().filter(|member| member.node != *self.name());
        others.any(|member| matches!(member.state, "active" | "joining"))
    }

    fn correct_if_outside(&self, report: &mut MachineReport, phase: Phase) {
        let inner = &self.inner;
        let withdrawal = inner.withdrawal.latest();
        let is_outside = withdrawal.reason.is_some() || (phase == Phase::Joining && withdrawal.number > 0);

        if is_outside && !inner.router.health().has_other_participant(self.name(), inner.parts.clock.now()) {
            mark_all_failed(report);
        }
    }

    /// Describes the initial sync while it is incomplete.
    fn initial_sync_reason(&self) -> Option<String> {
        let view = self.inner.view.borrow().clone();
        let machine = view.machine?;
        let replicas = view.replicas?;
        let machine = machine.lock();

        if replicas.facts().check_initial_sync(&machine) {
            return None;
        }

        let awaited = machine.awaited_partitions().map_or(0, Iterator::count);
        Some(format!("syncing replicas: {awaited} of {} partitions remain", self.inner.shape.partitions.get()))
    }

    /// Like `status`, but the node counts as ready as soon as it can serve requests, even during its initial sync
    /// or if it can only route them.
    pub(crate) fn serving_status(&self) -> Status {
        let inner = &self.inner;
        let view = inner.view.borrow().clone();
        let mut report = view.report();
        let margin = inner.gates.borrow().margin();
        let phase = phase(&report, margin);
        let connected = inner.parts.bus.is_connected();
        let suspended = (phase == Phase::Suspended).then(|| suspended(&report, self.suspension_margin()));
        let withdrawn = inner.withdrawal.latest().reason.map(|reason| format!("withdrawn: {reason}"));

        self.correct_if_outside(&mut report, phase);

        let waits = view.machine.as_ref().map(|machine| machine.lock().partition_waits()).unwrap_or_default();
        let waits = waits.into_iter().map(|(partition, wait)| (partition, loss_wait(&inner.parts.ring, wait)));

        Status {
            ring: inner.parts.ring.clone(),
            node: inner.parts.node.clone(),
            start: report.start,
            zone: inner.parts.zone.clone(),
            phase,
            uptime: inner.parts.clock.now().since(inner.started),
            plan_version: report.plan_version,
            members: report.members.iter().map(member_status).collect(),
            partitions: partitions(
                &report,
                &waits.collect_by_insertion(),
                view.replicas.as_deref(),
                inner.shape.partitions.ids(),
            ),
            moves: moves(&report),
            rules: report.rules,
            places_kept: report.places_kept.iter().map(reservation_status).collect(),
            copied_bytes: view.replicas.as_ref().map_or(0, |manager| manager.full_sync_bytes()),
            difference_bytes: view.replicas.as_ref().map_or(0, |manager| manager.catch_up_bytes()),
            lease_margin: margin,
            suspended,
            not_ready: match (not_ready(&report, phase, suspended, connected), inner.self_probe.get()) {
                _ if withdrawn.is_some() => withdrawn,
                (reason, Some(self_probe)) if phase != Phase::Left => self_probe.not_ready(report.start, reason),
                (reason, _) => reason,
            },
        }
    }
}

/// Corrects the view of a withdrawn node, which watches no leases. When the last members fail, the plan keeps them,
/// because no node is left to replace it.
fn mark_all_failed(report: &mut MachineReport) {
    for member in report.members.iter_mut().filter(|member| matches!(member.state, "active" | "draining")) {
        member.state = "unreachable";
        member.coordinator = false;
    }

    for (_, _, ownership) in report.partitions.iter_mut().filter(|(owner, ..)| owner.is_some()) {
        *ownership = OwnershipStatus::Orphaned;
    }
}

/// Describes a suspended node. However much of the suspension margin remains, the node can serve only if it has joined,
/// is not draining, and some partition has a follower.
fn suspended(report: &MachineReport, remaining: Duration) -> Suspended {
    let has_followers = report.copies.iter().any(|replicas| replicas.in_sync.len() > 1);
    let remaining = if has_followers && report.joined && !report.draining { remaining } else { Duration::ZERO };
    Suspended { serves_with_copies: !remaining.is_zero(), remaining_seconds: rounded_seconds(remaining) }
}

/// Converts to seconds, rounded to a tenth.
fn rounded_seconds(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 10.0).round() / 10.0
}

pub(super) fn phase(report: &MachineReport, margin: Duration) -> Phase {
    match report {
        _ if report.over => Phase::Left,
        // No lease has been acquired yet.
        _ if report.start == 0 => Phase::Joining,
        _ if margin.is_zero() => Phase::Suspended,
        _ if report.draining => Phase::Draining,
        _ if report.joined => Phase::Active,
        _ => Phase::Joining,
    }
}

/// Why the node is not ready, if it is not. A suspended node that still serves with its followers' confirmation counts
/// as ready. It rejects requests for partitions without followers as not executed.
fn not_ready(report: &MachineReport, phase: Phase, suspended: Option<Suspended>, connected: bool) -> Option<String> {
    let reason = match phase {
        Phase::Suspended if suspended.is_some_and(|suspended| suspended.serves_with_copies) => return None,
        Phase::Suspended if !connected => "suspended, and not connected to NATS",
        Phase::Suspended if report.draining => {
            "suspended while draining: no heartbeat was acknowledged for 3/4 of a lease"
        }
        Phase::Joining if !report.table_seen => "the ring's metadata has not been loaded yet",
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

fn member_status(member: &crate::ring::MemberReport) -> MemberStatus {
    MemberStatus {
        node: member.node.clone(),
        state: member.state,
        zone: member.member.zone.clone(),
        weight: member.member.weight,
        http: member.member.http.clone(),
        version: member.member.facts.release.clone(),
        owned: member.owned,
        coordinator: member.coordinator,
    }
}

fn reservation_status(report: &ReservationReport) -> ReservationStatus {
    // Rounded to milliseconds.
    let remaining_seconds = (report.remaining.as_secs_f64() * 1000.0).round() / 1000.0;
    ReservationStatus { node: report.node.clone(), places: report.places, remaining_seconds }
}

fn partitions(
    report: &MachineReport,
    waits: &BTreeMap<PartitionId, LossWait>,
    manager: Option<&ReplicaManager>,
    ids: impl Iterator<Item = PartitionId>,
) -> Vec<PartitionStatus> {
    // The report is empty before the first incarnation, so pad it to one element per partition.
    let unknown = (None, Epoch::ZERO, OwnershipStatus::Unowned);
    let no_replicas = CopiesReport::default();
    let owners = report.partitions.iter().cloned().chain(std::iter::repeat(unknown));

    let status = |(partition, (owner, epoch, ownership)): (PartitionId, (Option<NodeName>, Epoch, OwnershipStatus))| {
        let state = match ownership {
            OwnershipStatus::Unowned => PartitionState::Unowned,
            OwnershipStatus::Starting => PartitionState::Starting,
            OwnershipStatus::Serving => PartitionState::Serving,
            OwnershipStatus::Moving => PartitionState::Moving,
            OwnershipStatus::Orphaned => PartitionState::Orphaned,
        };

        let replica_set = report.copies.get(partition.index()).unwrap_or(&no_replicas);
        PartitionStatus {
            partition,
            owner,
            epoch,
            state,
            replicas: replica_set.in_sync.clone(),
            learners: replica_set
                .learners
                .iter()
                .map(|(node, caught_up)| learner_status(partition, node, *caught_up, manager))
                .collect(),
            short_of_memory: short_of_memory(partition, manager),
            under_replicated: replica_set.live < report.copies_wanted,
            waits: waits.get(&partition).cloned(),
        }
    };

    ids.zip(owners).map(status).collect()
}

fn loss_wait(ring: &RingName, wait: PartitionWait) -> LossWait {
    let wait = match wait {
        PartitionWait::Lost(WaitReport { wait: Wait::EmptyStart { left }, lost }) => {
            LossWait::until_empty_start(lost, rounded_seconds(left))
        }
        PartitionWait::Lost(WaitReport { wait: Wait::Acceptance, lost }) => LossWait::until_accepted(lost),
        PartitionWait::SecondNode { awaited, remaining } => {
            LossWait::until_second_node(ring, awaited, remaining.map(rounded_seconds))
        }
    };

    LossWait { hint: ring.add_to_commands(&wait.hint), ..wait }
}

fn learner_status(
    partition: PartitionId,
    node: &NodeName,
    caught_up: bool,
    manager: Option<&ReplicaManager>,
) -> LearnerStatus {
    let progress = manager.and_then(|manager| manager.full_sync_progress(partition, node));
    LearnerStatus {
        node: node.clone(),
        caught_up,
        copied_bytes: progress.map_or(0, |progress| progress.bytes),
        total_bytes: progress.and_then(FullSyncProgress::total_bytes),
        bytes_per_second: progress.and_then(FullSyncProgress::bytes_per_second),
        remaining_seconds: progress.and_then(FullSyncProgress::remaining).map(|remaining| remaining.as_secs_f64()),
    }
}

fn short_of_memory(partition: PartitionId, manager: Option<&ReplicaManager>) -> Vec<ShortOfMemory> {
    let shortages = manager.map(|manager| manager.memory_shortages(partition)).unwrap_or_default();
    let status = |(node, progress): (NodeName, FullSyncProgress)| {
        let MemoryShortage { evicted, bound_bytes } = progress.shortage?;
        Some(ShortOfMemory { node, evicted, wanted_bytes: progress.estimate().unwrap_or(progress.bytes), bound_bytes })
    };

    shortages.into_iter().filter_map(status).collect()
}

fn moves(report: &MachineReport) -> Vec<MoveStatus> {
    let status = |handoff: &crate::ring::MoveReport| {
        Some(MoveStatus {
            partition: handoff.partition,
            to: handoff.to.clone()?,
            step: handoff.step,
            elapsed: handoff.elapsed,
        })
    };

    report.moves.iter().filter_map(status).collect()
}
