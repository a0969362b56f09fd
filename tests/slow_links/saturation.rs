//! More load than the links can carry slows writers down. It neither drops replicas nor multiplies the traffic.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, stream};

use crate::common::proxy::MBIT;
use crate::ring::{NODES, ProxiedRing, Write};

/// The age of the oldest `eventual` write that a crash may lose: about a second.
const LOSS_BOUND: Duration = Duration::from_millis(1500);

async fn assert_burst_is_absorbed(consistency: &str) {
    const CLIENTS: usize = 24;
    const VALUES: usize = 96;
    let value = Bytes::from(vec![b'v'; 500_000]);
    let key = |number: usize| format!("large-{number}");

    let ring = ProxiedRing::start(&format!("burst-{consistency}")).await;
    let barrier_keys = ring.key_in_each_partition().await;
    let mut routed = 0;
    for number in 0..VALUES {
        routed += usize::from(!ring.owns(number % NODES, &key(number)).await);
    }

    let dropped = ring.watch_dropped_replicas().await;
    let sent_before = ring.sent_bytes();
    ring.links.iter().for_each(|link| link.set_bandwidth(Some(100 * MBIT)));
    let put = async |number| ring.put(number % NODES, &key(number), value.clone(), consistency).await;
    let writes: Vec<Write> = stream::iter(0..VALUES).map(put).buffer_unordered(CLIENTS).collect().await;

    let stored = writes.iter().filter(|write| write.is_acknowledged()).count();
    let unexpected = writes.iter().filter(|write| !write.failed_with("overloaded"));
    let errors: Vec<_> = unexpected.filter_map(|write| write.error.as_ref()).collect();
    println!("{consistency}: {stored} of {VALUES} stored, {} failed other than as overloaded", errors.len());

    // A partition replicates in order, so these writes end after all of the burst has been sent.
    ring.store_strong(barrier_keys).await;
    let sent_bytes = ring.sent_bytes() - sent_before;
    let needed_bytes = ((routed + stored * (NODES - 1)) * value.len()) as u64;
    let dropped = dropped.lock().unwrap().len();
    println!("{consistency}: sent {sent_bytes} bytes, needed {needed_bytes}; {dropped} partitions dropped a replica");

    assert!(errors.is_empty(), "{} writes failed, the first with {}", errors.len(), errors[0]);
    assert!(stored >= VALUES / 2, "only {stored} of {VALUES} values were stored");
    assert!(sent_bytes <= needed_bytes * 3 / 2, "sent {sent_bytes} bytes, needed {needed_bytes}");
    assert_eq!(dropped, 0, "partitions dropped a replica");

    ring.links.iter().for_each(|link| link.set_bandwidth(None));
    assert_eq!(ring.lost(0, &writes).await.len(), 0, "acknowledged writes were lost");
}

#[tokio::test]
async fn a_burst_of_large_eventual_writes_drops_no_replica_and_is_not_multiplied() {
    assert_burst_is_absorbed("eventual").await;
}

#[tokio::test]
async fn a_burst_of_large_quorum_writes_drops_no_replica_and_is_not_multiplied() {
    assert_burst_is_absorbed("quorum").await;
}

#[tokio::test]
async fn a_crash_behind_a_saturated_link_loses_about_a_second_of_eventual_writes() {
    const OWNER: usize = 1;
    const CLIENTS: usize = 8;
    let value = Bytes::from(vec![b'v'; 50_000]);

    // Writes to the node's own keys reach it without crossing its link, so only backpressure can slow them down.
    let ring = ProxiedRing::start("lag").await;
    let candidates = stream::iter(0..3000).map(|number| format!("lag-{number}"));
    let keys: Vec<_> = candidates.filter_map(async |key| ring.owns(OWNER, &key).await.then_some(key)).collect().await;

    ring.links[OWNER].set_bandwidth(Some(20 * MBIT));
    let has_crashed = Cell::new(false);
    let put = async |key: String| {
        // The clients offer four times what the link can replicate, and do not run out of keys.
        tokio::time::sleep(Duration::from_millis(80)).await;
        ring.put(OWNER, &key, value.clone(), "eventual").await
    };
    let load = stream::iter(keys.into_iter().take_while(|_| !has_crashed.get())).map(put).buffer_unordered(CLIENTS);
    let (writes, crashed_at) = tokio::join!(load.collect::<Vec<_>>(), async {
        tokio::time::sleep(Duration::from_secs(9)).await;
        let crashed_at = Instant::now();
        ring.cut_power(OWNER);
        has_crashed.set(true);
        crashed_at
    });

    let stored = writes.iter().filter(|write| write.is_acknowledged()).count();
    let lost = ring.lost(0, &writes).await;
    let oldest = lost.iter().map(|write| crashed_at.saturating_duration_since(write.ended)).max().unwrap_or_default();
    println!("lost {} of {stored} acknowledged writes, the oldest from {oldest:.2?} before the crash", lost.len());
    assert!(oldest <= LOSS_BOUND, "a write was lost that had been acknowledged {oldest:.2?} before the crash");
    assert!(stored >= 50, "only {stored} writes were acknowledged, where the link can replicate 225");
}
