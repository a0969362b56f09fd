//! Periodically publishes state from the ring state machine.
//!
//! The routing table learns which partitions have lost every replica, so that requests for them fail fast with a
//! reason. The replica manager receives the ring-wide settings.

use std::time::Duration;

use super::view::SharedMachine;
use crate::node::replication::ReplicaManager;
use crate::ring::{Wait, WaitReport};
use crate::rpc::{Loss, RouteTable};
use crate::types::{NodeName, Time};

/// The first release that supports tags and invalidation.
const TAGS_RELEASE: (u32, u32) = (0, 2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Polling state. The routing table may list losses from the previous incarnation, so the first poll always updates it.
#[derive(Debug)]
pub(in crate::node) struct StatePublisher {
    next: Time,
    table_has_losses: bool,
}

impl StatePublisher {
    pub(in crate::node) fn from(now: Time) -> Self {
        Self { next: now, table_has_losses: true }
    }

    pub(in crate::node) fn poll(
        &mut self,
        now: Time,
        machine: &SharedMachine,
        table: &RouteTable,
        replicas: Option<&ReplicaManager>,
    ) {
        if now < self.next {
            return;
        }
        self.next = now + POLL_INTERVAL;
        let (waiting, outdated, (default_ttl, is_sliding), consistency) = {
            let machine = machine.lock();
            replicas.inspect(|replicas| replicas.prune_restored(&machine));
            table.set_reads_from(machine.read_from());
            (machine.all_waits(), machine.member_older_than(TAGS_RELEASE), machine.default_ttl(), machine.consistency())
        };
        if let Some(replicas) = replicas {
            replicas.facts().set(outdated, default_ttl, is_sliding, consistency);
        }
        if !waiting.is_empty() || self.table_has_losses {
            self.table_has_losses = !waiting.is_empty();
            table.set_lost(waiting.into_iter().map(|(partition, report)| (partition, loss(&report, now))).collect());
        }
    }
}

fn loss(WaitReport { wait, lost }: &WaitReport, now: Time) -> Loss {
    let with = lost.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ");
    let until = match wait {
        Wait::EmptyStart { left } => Some(now + *left),
        Wait::Acceptance => None,
    };
    Loss { nodes: with, until }
}
