//! More load than the links can carry slows writers down. It neither drops replicas nor multiplies the traffic.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, stream};

use super::ring::{NODES, ProxiedRing, Write};
use crate::common::proxy::{Link, MBIT};

/// The age of the oldest `eventual` write that a crash may lose: about a second.
const LOSS_BOUND: Duration = Duration::from_millis(1500);
/// The node whose link is slow.
const OWNER: usize = 1;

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

async fn assert_large_responses_harm_no_write(command: &str) {
    let ring = ProxiedRing::start(command).await;
    let keys = ring.key_in_each_partition().await;
    for key in &keys {
        assert_eq!(ring.put(0, key, vec![b'v'; 300_000].into(), "strong").await.error, None);
    }

    let dropped = ring.watch_dropped_replicas().await;
    ring.links.iter().for_each(|link| link.set_bandwidth(Some(16 * MBIT)));
    let client = async_nats::ConnectOptions::new()
        .request_timeout(Some(Duration::from_secs(60)))
        .connect(ring.cluster.server.url())
        .await
        .unwrap();
    let read = async |key| client.request(format!("cache-platform.key.{command}.{key}"), Bytes::new()).await.unwrap();
    let reads = stream::iter(keys.iter().cycle().take(400)).map(read).buffer_unordered(128).collect::<Vec<_>>();
    let (responses, writes) =
        tokio::join!(reads, ring.write_new_keys(Duration::from_millis(50), Duration::from_secs(4)));

    let (served, rejected): (Vec<_>, Vec<_>) = responses.iter().partition(|response| response.payload.len() >= 300_000);
    println!("{} of 400 reads served", served.len());
    assert_eq!(writes.iter().find_map(|write| write.error.as_ref()), None);
    assert_eq!(dropped.lock().unwrap().len(), 0, "partitions dropped a replica");
    assert!(served.len() >= 30, "only {} reads were served", served.len());
    for response in rejected {
        assert!(String::from_utf8_lossy(&response.payload).contains("overloaded"), "{response:?}");
    }
}

#[tokio::test]
async fn large_reads_of_plain_clients_fail_no_write_and_drop_no_replica() {
    assert_large_responses_harm_no_write("get").await;
}

#[tokio::test]
async fn large_responses_that_cannot_be_dropped_fail_no_write_and_drop_no_replica() {
    assert_large_responses_harm_no_write("get-or-set").await;
}

#[tokio::test]
async fn the_first_burst_of_large_routed_reads_does_not_block_the_owners_writes() {
    let ring = ProxiedRing::start("routed").await;
    let candidates = stream::iter(ring.key_in_each_partition().await);
    let keys: Vec<_> = candidates.filter_map(async |key| ring.owns(OWNER, &key).await.then_some(key)).collect().await;
    assert_eq!(ring.put(0, &keys[0], vec![b'v'; 500_000].into(), "strong").await.error, None);

    // All responses together would take 13 s.
    ring.links[OWNER].set_bandwidth(Some(20 * MBIT));
    let path = format!("/v1/keys/{}?consistency=quorum", keys[0]);
    let mut reads = stream::iter(0..64).map(|_| ring.endpoint_passes(0, &path)).buffer_unordered(64);
    let is_served = reads.by_ref().any(std::future::ready).await;
    assert!(is_served);

    let (_, write) = tokio::join!(reads.count(), ring.put(0, &keys[1], "small".into(), "quorum"));
    assert_eq!(write.error, None);
}

/// Writes `keys` through `OWNER` for 9 s, and cuts its power. Returns the number of acknowledged writes.
async fn assert_crash_loses_about_a_second(
    ring: &ProxiedRing,
    keys: Vec<String>,
    clients: usize,
    value_bytes: usize,
) -> usize {
    let value = Bytes::from(vec![b'v'; value_bytes]);
    let has_crashed = Cell::new(false);
    let put = async |key: String| {
        // The clients offer at least four times what the link can replicate, and do not run out of keys.
        tokio::time::sleep(Duration::from_millis(80)).await;
        ring.put(OWNER, &key, value.clone(), "eventual").await
    };
    let load = stream::iter(keys.into_iter().take_while(|_| !has_crashed.get())).map(put).buffer_unordered(clients);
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

    stored
}

#[tokio::test]
async fn a_crash_behind_a_saturated_link_loses_about_a_second_of_eventual_writes() {
    // Writes to the node's own keys reach it without crossing its link, so only backpressure can slow them down.
    let ring = ProxiedRing::start("lag").await;
    let candidates = stream::iter(0..3000).map(|number| format!("lag-{number}"));
    let keys: Vec<_> = candidates.filter_map(async |key| ring.owns(OWNER, &key).await.then_some(key)).collect().await;

    ring.links[OWNER].set_bandwidth(Some(20 * MBIT));
    let stored = assert_crash_loses_about_a_second(&ring, keys, 8, 50_000).await;
    assert!(stored >= 50, "only {stored} writes were acknowledged, where the link can replicate 225");
}

#[tokio::test]
async fn a_crash_loses_about_a_second_even_if_replication_queues_behind_routed_writes() {
    let ring = ProxiedRing::start("queued").await;
    let keys = (0..10_000).map(|number| format!("queued-{number}")).collect();

    ring.links[OWNER].set_bandwidth_each(Some(MBIT), None);
    let stored = assert_crash_loses_about_a_second(&ring, keys, 24, 10_000).await;
    assert!(stored >= 20, "only {stored} writes were acknowledged, where the link can carry 84");
}

#[tokio::test]
async fn a_draining_node_does_not_flood_its_link_to_end_its_subscriptions() {
    let ring = ProxiedRing::start("drain").await;
    ring.links[OWNER].set_bandwidth(Some(20 * MBIT));
    ring.links[OWNER].set(Link::Slow(Duration::from_millis(100)));
    let sent_before = ring.links[OWNER].bytes_to_server();

    ring.cluster.nodes[OWNER].drain(Duration::from_secs(60)).await;

    let sent_bytes = ring.links[OWNER].bytes_to_server() - sent_before;
    println!("sent {sent_bytes} bytes");
    assert!(sent_bytes < 4_000_000, "an empty node sent {sent_bytes} bytes");
}
