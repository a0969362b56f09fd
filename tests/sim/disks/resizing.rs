//! Rings with the default settings, which begin with one node and grow and shrink between the episodes.

use std::sync::Arc;
use std::time::Duration;

use nats_ring::admin::{Admin, DrainOptions};
use nats_ring::types::NodeName;

use super::{DiskRing, NODES_MAX};
use crate::workers::{LEASE, Verdict};

/// The promise about one bad disk needs this many.
const NODES_FOR_EPISODES: usize = 3;
/// A level that was lowered rises again after 10 s.
const TIME_TO_RISE: Duration = Duration::from_secs(11);

/// Shrinks the ring to any size, and then grows it to one that must survive a bad disk.
pub(super) async fn shrink_and_grow(ring: &DiskRing) -> Verdict {
    let smallest = 1 + ring.rng.up_to(NODES_FOR_EPISODES as u64 - 1) as usize;
    let largest = NODES_FOR_EPISODES + ring.rng.up_to((NODES_MAX - NODES_FOR_EPISODES) as u64) as usize;

    while ring.names().len() > smallest {
        remove_any_node(ring).await?;
        ring.become_whole().await?;
    }

    assert_serving(ring).await?;

    while ring.names().len() < largest {
        let name = ring.join().await;
        ring.workload.note(format!("{name} has joined"));
        ring.wait_up_to(LEASE * 2).await;
    }

    ring.become_whole().await?;
    ring.ring.advance(TIME_TO_RISE).await;

    Ok(())
}

async fn assert_serving(ring: &DiskRing) -> Verdict {
    let read = async |node: &nats_ring::Ring| Ok(node.call("any", "read", "").read().await.map(drop)?);

    crate::workers::retry(ring, "a ring that has shrunk serves", read).await
}

/// Drains a node for good, or forgets it after a crash.
async fn remove_any_node(ring: &DiskRing) -> Verdict {
    let name = ring.choose(&ring.names()).unwrap();
    let node = NodeName::new(&name).unwrap();

    let store = Arc::new(ring.ring.store().clone());
    let admin = Admin::over("test-ring".parse().unwrap(), store, Arc::new(ring.ring.bus())).await.unwrap();
    let failed = |error| format!("a node can be removed: {name}: {error}");

    if ring.rng.hits(0.5) {
        ring.workload.note(format!("{name} drains for good"));

        let options = DrainOptions { for_good: true, ..DrainOptions::default() };
        let _steps = admin.drain(&node, options).await.map_err(failed)?;

        return ring.drain(&name).await;
    }

    ring.workload.note(format!("{name} crashes, and is forgotten"));
    ring.crash(&name).await;
    ring.ring.advance(LEASE * 3).await;

    admin.forget(&node).await.map(drop).map_err(failed)
}
