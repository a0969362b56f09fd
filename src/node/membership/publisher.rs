//! Periodically copies state from the ring state machine to other parts of this node.
//!
//! The routing table learns which partitions have lost every replica, so that requests for them fail fast with a
//! reason. The replica manager receives the ring-wide settings.

use std::time::Duration;

use super::view::SharedMachine;
use crate::node::replication::ReplicaManager;
use crate::ring::{Wait, WaitReport};
use crate::rpc::{Loss, RouteTable};
use crate::types::{NodeName, Time};

/// The first release that supports tags and invalidation, as (major, minor).
const FIRST_RELEASE_WITH_TAGS: (u32, u32) = (0, 2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Polling state. The routing table may list losses from the previous incarnation, so the first poll always updates it.
#[derive(Debug)]
pub(in crate::node) struct StatePublisher {
    next_poll_at: Time,
    table_has_losses: bool,
}

impl StatePublisher {
    pub(in crate::node) fn new(now: Time) -> Self {
        Self { next_poll_at: now, table_has_losses: true }
    }

    pub(in crate::node) fn poll(
        &mut self,
        now: Time,
        machine: &SharedMachine,
        table: &RouteTable,
        replicas: Option<&ReplicaManager>,
    ) {
        if now < self.next_poll_at {
            return;
        }
        self.next_poll_at = now + POLL_INTERVAL;
        let (waiting, outdated_member, (default_ttl, is_sliding), consistency) = {
            let machine = machine.lock();
            replicas.inspect(|replicas| replicas.prune_restored(&machine));
            table.set_read_preference(machine.read_from());
            (
                machine.all_waits(),
                machine.member_older_than(FIRST_RELEASE_WITH_TAGS),
                machine.default_ttl(),
                machine.consistency(),
            )
        };
        if let Some(replicas) = replicas {
            replicas.facts().set(outdated_member, default_ttl, is_sliding, consistency);
        }
        if !waiting.is_empty() || self.table_has_losses {
            self.table_has_losses = !waiting.is_empty();
            table.set_lost(waiting.into_iter().map(|(partition, report)| (partition, loss(&report, now))).collect());
        }
    }
}

fn loss(WaitReport { wait, lost }: &WaitReport, now: Time) -> Loss {
    let nodes = lost.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ");
    let until = match wait {
        Wait::EmptyStart { left: remaining } => Some(now + *remaining),
        Wait::Acceptance => None,
    };
    Loss { nodes, starts_empty_at: until }
}
