//! Periodically copies state from the ring state machine to other parts of this node.
//!
//! The routing table learns which partitions cannot be taken over, so that requests for them fail fast with a
//! reason. The replica manager receives the ring-wide settings, and the gate its suspension limit. In the other
//! direction, the machine learns that a drain is making progress.
//!
//! The service receives the labels that the other members announce.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::drain_progress::{DrainProgress, SyncId};
use super::view::SharedMachine;
use crate::node::handoff::TransferActivity;
use crate::node::replication::ReplicaManager;
use crate::ring::io::Input;
use crate::ring::{PartitionWait, WaitKind};
use crate::rpc::{Loss, LossEnd, RouteTable};
use crate::service::Gate;
use crate::service::Service;
use crate::types::{CollectByInsertion, NodeName, PartitionId, ServiceFacts, Time};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Polling state. The routing table may list losses from the previous incarnation, so the first poll always updates it.
#[derive(Debug)]
pub(in crate::node) struct StatePublisher {
    next_poll_at: Time,
    membership_version: Option<u64>,
    max_suspension: Duration,
    table_has_losses: bool,
    /// Whether the wait for a second node has been logged.
    awaits_second_node: bool,
    drain: DrainProgress,
    transfers: TransferActivity,
    peer_services: Option<BTreeMap<NodeName, ServiceFacts>>,
    gates: watch::Receiver<Arc<Gate>>,
}

impl StatePublisher {
    pub(in crate::node) fn new(now: Time, gates: watch::Receiver<Arc<Gate>>) -> Self {
        Self {
            next_poll_at: now,
            membership_version: None,
            max_suspension: Duration::ZERO,
            table_has_losses: true,
            awaits_second_node: false,
            drain: DrainProgress::default(),
            transfers: TransferActivity::default(),
            peer_services: None,
            gates,
        }
    }

    /// Where state transfers record their progress, which extends a drain.
    pub(in crate::node) fn transfer_activity(&self) -> TransferActivity {
        self.transfers.clone()
    }

    pub(in crate::node) fn poll(
        &mut self,
        now: Time,
        machine: &SharedMachine,
        table: &RouteTable,
        replicas: Option<&ReplicaManager>,
        service: &dyn Service,
    ) {
        // The first facts of the peers cannot wait for the interval, in which the node may begin to serve.
        if self.peer_services.is_none() {
            self.publish_peers(machine, service);
        }

        if now < self.next_poll_at {
            return;
        }
        self.next_poll_at = now + POLL_INTERVAL;

        let version = machine.lock().membership_version();
        if self.membership_version.replace(version) != Some(version) {
            self.publish_peers(machine, service);
            self.max_suspension = machine.lock().max_suspension();
        }

        // This is repeated, because a closed gate ignores an increase.
        self.gates.borrow().set_suspension_limit(self.max_suspension);

        let waiting = {
            let machine = machine.lock();

            if let Some(replicas) = replicas {
                replicas.prune_restored(&machine);
                replicas.confirm_fallbacks(&machine);
                replicas.facts().refresh(&machine);
            }

            table.set_read_preference(machine.read_from());
            machine.partition_waits()
        };
        if let Some(replicas) = replicas {
            self.extend_drain_on_progress(now, machine, replicas);
        }
        if service.builtin_hooks().membership.is_some_and(|hooks| hooks.is_flushing()) {
            machine.defer(Input::DrainProgress(now));
            machine.defer(Input::Flushing);
        }

        self.log_wait(&waiting);

        if !waiting.is_empty() || self.table_has_losses {
            self.table_has_losses = !waiting.is_empty();
            table.set_lost(
                waiting.into_iter().map(|(partition, wait)| (partition, loss(&wait, now))).collect_by_insertion(),
            );
        }
    }

    fn log_wait(&mut self, waiting: &[(PartitionId, PartitionWait)]) {
        let partitions = waiting.iter().filter(|(_, wait)| matches!(wait.kind, WaitKind::SecondNode { .. })).count();
        let was_logged = std::mem::replace(&mut self.awaits_second_node, partitions > 0);

        if partitions > 0 && !was_logged {
            tracing::warn!(partitions, "partitions wait for a second node with a replica; the ring's status names it");
        }
    }

    fn publish_peers(&mut self, machine: &SharedMachine, service: &dyn Service) {
        let Some(peers) = machine.lock().peer_services() else { return };
        if self.peer_services.as_ref() == Some(&peers) {
            return;
        }

        if let Some(hooks) = service.builtin_hooks().membership {
            hooks.set_peer_facts(&peers);
        }

        self.peer_services = Some(peers);
    }

    fn extend_drain_on_progress(&mut self, now: Time, machine: &SharedMachine, replicas: &ReplicaManager) {
        // Taken first, so that transfers from before the drain are forgotten.
        let transfers = self.transfers.take();
        let Some(claims) = machine.lock().claims_to_drain() else { return };

        let learners = machine.lock().learners();
        let with_bytes = |sync: SyncId| {
            let bytes = replicas.full_sync_progress(sync.0, &sync.1)?.bytes;
            Some((sync, bytes))
        };

        let has_transferred = self.drain.advance_transfers(transfers);
        if self.drain.advance(claims, learners.into_iter().filter_map(with_bytes)) || has_transferred {
            machine.defer(Input::DrainProgress(now));
        }
    }
}

fn loss(wait: &PartitionWait, now: Time) -> Loss {
    let end = match wait.kind {
        WaitKind::EmptyStart { left } => LossEnd::EmptyStart(now + left),
        WaitKind::Acceptance => LossEnd::Acceptance,
        WaitKind::SecondNode { .. } => LossEnd::SecondNode,
    };

    Loss { nodes: wait.absent.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", "), end }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::ring::{Identity, Machine, Timing};
    use crate::service::{Grant, Request, ServiceError};
    use crate::types::{Clock, Generation, ManualClock, PartitionCount};

    struct Silent;

    #[async_trait::async_trait]
    impl Service for Silent {
        async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
            Ok(Bytes::new())
        }
    }

    #[test]
    fn a_suspension_limit_that_grew_while_the_gate_was_closed_applies_once_it_opens() {
        let partitions = PartitionCount::new(1).unwrap();
        let identity = Identity {
            node: NodeName::new("a").unwrap(),
            incarnation_id: uuid::Uuid::nil(),
            generation: Generation::new(1),
            partitions,
            zone: None,
            weight: 1,
            http: None,
            facts: crate::coord::MemberFacts::default(),
            replicates: true,
            former: None,
        };
        let timing = Timing::for_lease(Duration::from_secs(3));
        let machine = SharedMachine::new(Machine::new(identity, timing, Time::ZERO));
        let table = RouteTable::new("ring".parse().unwrap(), partitions);

        let clock = Arc::new(ManualClock::default());
        let gate = Gate::closed(clock.clone());
        let gates = watch::Sender::new(gate.clone());
        let mut publisher = StatePublisher::new(clock.now(), gates.subscribe());
        publisher.poll(clock.now(), &machine, &table, None, &Silent);

        clock.advance(POLL_INTERVAL);
        gate.open_until(clock.now() + POLL_INTERVAL);
        assert_eq!(gate.suspension_margin(), POLL_INTERVAL);

        publisher.poll(clock.now(), &machine, &table, None, &Silent);
        let limit = machine.lock().max_suspension();

        assert!(!limit.is_zero());
        assert_eq!(gate.suspension_margin(), POLL_INTERVAL + limit);
    }
}
