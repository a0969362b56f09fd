//! A node that is slow before it fails must not take the data of its healthy replicas with it.

use std::time::Duration;

use tokio::time::sleep;

use super::ring::ProxiedRing;
use crate::common::proxy::Link;

const SLOW_NODE: usize = 1;
const HEALTHY_NODE: usize = 2;
/// Short enough to keep the lease, and long enough to make replicas look late.
const ROUND_TRIP: Duration = Duration::from_millis(440);
const SLOW_TIME: Duration = Duration::from_secs(7);

async fn assert_nothing_is_lost(ring: &ProxiedRing, failure: impl Future<Output = ()>) {
    let stored = ring.store_strong((0..300).map(|number| format!("stored-{number}"))).await;

    ring.links[SLOW_NODE].set(Link::Slow(ROUND_TRIP / 2));
    let (written, ()) = tokio::join!(ring.write_new_keys(Duration::from_millis(20), SLOW_TIME), async {
        sleep(SLOW_TIME).await;
        failure.await;
    });

    let strong = ring.lost(HEALTHY_NODE, &stored).await.len();
    let quorum = ring.lost(HEALTHY_NODE, &written).await.len();
    assert!(strong + quorum == 0, "lost {strong} of {} strong writes, and {quorum} quorum writes", stored.len());
}

#[tokio::test]
async fn no_acknowledged_write_is_lost_when_a_slow_node_loses_power() {
    let ring = ProxiedRing::start("power").await;
    assert_nothing_is_lost(&ring, async { ring.cut_power(SLOW_NODE) }).await;
}

#[tokio::test]
async fn no_acknowledged_write_is_lost_when_a_slow_node_stalls() {
    let ring = ProxiedRing::start("stall").await;
    let stall = async {
        ring.links[SLOW_NODE].set(Link::Stalled);
        sleep(Duration::from_secs(5)).await;

        // On a busy machine, the eviction can take longer than that.
        ring.wait_replaced(SLOW_NODE, HEALTHY_NODE).await;
        ring.links[SLOW_NODE].set(Link::Open);
    };

    assert_nothing_is_lost(&ring, stall).await;
}
