//! `eventual` writes accumulate on a busy link, for a bounded time, and nothing that waits for replication is delayed.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nats_ring::Ring;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::internals::testing::{Observed, Observer};
use nats_ring::testing::TestRing;
use nats_ring::types::{Consistency, NodeName};

const LIMITS: Limits = Limits { max_value_bytes: 1 << 17 };
const MILLISECOND: Duration = Duration::from_millis(1);
/// The bound in `docs/reference/guarantees.md`.
const AT_RISK_MAX_MS: usize = 10;

#[derive(Default)]
struct ReplicationMessages(AtomicUsize);

impl Observer for ReplicationMessages {
    fn saw(&self, _: Duration, what: &Observed<'_>) {
        if matches!(what, Observed::Published { message, .. } if message.subject.ends_with(".copy")) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Three nodes, and a client of the first that writes only that node's keys.
struct Writer {
    ring: TestRing,
    messages: Arc<ReplicationMessages>,
    nodes: Vec<(Ring, Arc<CacheService>)>,
    cache: CacheClient,
    keys: Vec<Bytes>,
}

impl Writer {
    async fn start() -> Self {
        let messages = Arc::new(ReplicationMessages::default());
        let ring = TestRing::builder().partitions(12).observer(messages.clone()).build();

        let mut nodes = Vec::new();
        for name in ["owner", "second", "third"] {
            let node = NodeName::new(name).unwrap();
            let config = CacheConfig { memory_bytes: 64 << 20, max_value_bytes: LIMITS.max_value_bytes, node };
            let cache = Arc::new(CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng()));
            nodes.push((ring.add_node(name, cache.clone()).await, cache));
        }

        ring.settled().await;
        ring.advance(Duration::from_secs(5)).await;
        messages.0.store(0, Ordering::Relaxed);

        let owner = &nodes[0].0;
        let keys = (0..).map(|n| Bytes::from(format!("key-{n}"))).filter(|key| owner.owns_key(key)).take(200).collect();
        let cache = CacheClient::new(Arc::new(owner.clone()), LIMITS);

        Self { ring, messages, nodes, cache, keys }
    }

    async fn write(&self, number: usize) {
        self.cache.set(self.keys[number].clone(), "1".into(), None).await.unwrap();
    }

    /// The entries that both followers have.
    fn replicated(&self) -> usize {
        self.nodes[1..].iter().map(|(_, cache)| cache.stats().entries as usize).min().unwrap()
    }

    /// Leaves the links busy, with one write waiting for the next round.
    async fn make_links_busy(&self) {
        for number in 0..2 {
            self.write(number).await;
            self.ring.advance(MILLISECOND).await;
        }

        assert_eq!(self.replicated(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_link_sends_a_write_at_once() {
    let writer = Writer::start().await;

    for number in 0..5 {
        writer.write(number).await;
        writer.ring.advance(MILLISECOND).await;
        assert_eq!(writer.replicated(), number + 1);

        writer.ring.advance(20 * MILLISECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_link_sends_fewer_messages_and_no_write_stays_at_risk_beyond_the_bound() {
    let writer = Writer::start().await;

    for number in 0..200 {
        writer.write(number).await;
        writer.ring.advance(MILLISECOND).await;

        let at_risk = number + 1 - writer.replicated();
        assert!(at_risk < AT_RISK_MAX_MS / 2, "{at_risk} writes, one per millisecond, have a single replica");
    }

    writer.ring.advance(MILLISECOND * AT_RISK_MAX_MS as u32 / 2).await;
    assert_eq!(writer.replicated(), 200);

    let per_follower = writer.messages.0.load(Ordering::Relaxed) / 2;
    assert!(per_follower <= 200 / 4 + 1, "{per_follower} messages");
}

#[tokio::test(start_paused = true)]
async fn a_quorum_write_does_not_wait_for_the_interval_and_carries_the_accumulated_writes() {
    // The first key's partition is not queued on the links, and the second's is.
    for number in [2, 1] {
        let writer = Writer::start().await;
        writer.make_links_busy().await;

        let began = writer.ring.elapsed();
        let quorum = writer.cache.clone().with_consistency(Consistency::Quorum);
        quorum.set(writer.keys[number].clone(), "2".into(), None).await.unwrap();

        assert_eq!(writer.ring.elapsed(), began);
        assert_eq!(writer.replicated(), number + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_quorum_read_of_an_accumulated_write_does_not_wait_for_the_interval() {
    let writer = Writer::start().await;
    writer.make_links_busy().await;

    let began = writer.ring.elapsed();
    let quorum = writer.cache.clone().with_consistency(Consistency::Quorum);
    assert!(quorum.get(writer.keys[1].clone()).await.unwrap().found.is_some());
    assert_eq!(writer.ring.elapsed(), began);
}

#[tokio::test(start_paused = true)]
async fn large_writes_do_not_accumulate() {
    let writer = Writer::start().await;
    writer.make_links_busy().await;

    let value = format!("\"{}\"", "v".repeat(100_000));
    writer.cache.set(writer.keys[2].clone(), value.into(), None).await.unwrap();
    writer.ring.advance(MILLISECOND).await;

    assert_eq!(writer.replicated(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_drain_loses_no_accumulated_write() {
    let writer = Writer::start().await;
    writer.make_links_busy().await;

    writer.ring.leave("owner").await.unwrap();
    assert_eq!(writer.replicated(), 2);
}
