//! Keeps a stateful node unready until every member of the plan has shown that it is alive. Start at [`start`].
//!
//! A node that has just been killed stays in the plan until its lease ends. Its replacement has few replicas or none
//! until then, so it would seem to be in sync, and an orchestrator would kill the next node.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::ring::{Ring, WeakRing};
use crate::node::ingress::LIVENESS_PROBE;
use crate::rpc::subject::{self, Intent};
use crate::types::{NodeId, Time};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// A dead member is evicted within this many leases. One that is still silent then is alive behind a network fault.
const LEASES_MAX: u32 = 3;

pub(super) fn start(ring: &Ring) {
    ring.inner.is_calling_roll.store(true, Ordering::Relaxed);
    ring.spawn_background("roll call", run(ring.downgrade()));
}

async fn run(ring: WeakRing) {
    let mut roll_call = RollCall::default();

    while let Some(ring) = ring.upgrade() {
        if roll_call.advance(&ring).await {
            return ring.inner.is_calling_roll.store(false, Ordering::Relaxed);
        }

        drop(ring);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Default)]
struct RollCall {
    alive: BTreeSet<NodeId>,
    /// Set when this node has joined.
    deadline: Option<Time>,
}

impl RollCall {
    /// Probes the silent members. Returns `true` once there are none, and this node has the replicas of that plan.
    async fn advance(&mut self, ring: &Ring) -> bool {
        let Some((silent, is_synced)) = self.read_plan(ring) else { return false };
        if silent.is_empty() {
            return is_synced;
        }

        let responses = join_all(silent.into_iter().map(|peer| probe(ring, peer))).await;
        self.alive.extend(responses.into_iter().flatten());

        false
    }

    /// The members that are still awaited, and whether this node has its replicas. `None` until it has joined.
    fn read_plan(&mut self, ring: &Ring) -> Option<(Vec<NodeId>, bool)> {
        let now = ring.inner.parts.clock.now();
        let machine = ring.shared_machine()?;
        let machine = machine.lock();

        let is_synced = machine.awaited_partitions()?.next().is_none();
        let deadline = *self.deadline.get_or_insert(now + machine.longest_lease() * LEASES_MAX);
        let is_awaited = |id: &&NodeId| id.node != *ring.name() && !self.alive.contains(id) && now < deadline;

        Some((machine.planned_members().filter(is_awaited).cloned().collect(), is_synced))
    }
}

/// Returns the peer if it responds.
async fn probe(ring: &Ring, peer: NodeId) -> Option<NodeId> {
    let subject = Intent::Call.at(&subject::node(ring.ring_name(), &peer));
    let response = ring.bus().request(&subject, Vec::new(), Bytes::from_static(LIVENESS_PROBE), PROBE_TIMEOUT).await;

    response.is_ok().then_some(peer)
}
