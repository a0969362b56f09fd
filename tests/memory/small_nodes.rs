//! Planned moves lose no entries to a node with less memory.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use nats_ring::admin::{Admin, DrainOptions};
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::internals::health::Usage;
use nats_ring::internals::types::guard::{Guard, without};
use nats_ring::node::RejoinSettings;
use nats_ring::testing::{TestNode, TestRing, TestRingBuilder};
use nats_ring::types::OnLoss;
use nats_ring::types::{Factor, RandomSource};
use nats_ring::{Bytes, NodeName, PartitionId};
use tempfile::TempDir;

const ENTRIES: usize = 2000;
const MEGABYTE: u64 = 1_000_000;
const MAX_VALUE_BYTES: usize = 4096;
/// About three partitions fit, so the first full syncs evict nothing.
const SMALL: u64 = 600_000;
/// A third of the entries fit, but not half of them.
const MEDIUM: u64 = 1_100_000;
const LARGE: u64 = 64 * MEGABYTE;
/// Until then, they take half of a small node's memory.
const REQUEST_IDS_EXPIRE_AFTER: Duration = Duration::from_secs(61);

/// From this seed on, the store is slow, so that plans change while handoffs are in flight.
const FIRST_SLOW_SEED: u64 = 1_000_000;
const ENTRIES_LOST: &str = "entries were lost";

struct Fixture {
    ring: TestRing,
    admin: Admin,
}

impl Fixture {
    /// A ring of 16 partitions with 2 MB of entries.
    async fn filled(seed: u64, nodes: &[&str], replicas: u8) -> Self {
        Self::filled_from(TestRing::builder().seed(seed), nodes, replicas).await
    }

    async fn filled_from(builder: TestRingBuilder, nodes: &[&str], replicas: u8) -> Self {
        let ring = builder.partitions(16).build();
        for node in nodes {
            add(&ring, node, LARGE).await;
        }

        let store = Arc::new(ring.store().clone());
        let admin = Admin::over("test-ring".parse().unwrap(), store, Arc::new(ring.bus())).await.unwrap();
        admin.set_replicas(Factor::new(replicas).unwrap()).await.unwrap();
        ring.settled().await;

        let fixture = Self { ring, admin };
        fixture.store("key", ENTRIES).await;
        fixture.ring.advance(REQUEST_IDS_EXPIRE_AFTER).await;

        fixture
    }

    async fn store(&self, prefix: &str, count: usize) {
        let value = Bytes::from(format!("\"{}\"", "x".repeat(1000)));
        for number in 0..count {
            self.cache().set(format!("{prefix}-{number}").into(), value.clone(), None).await.unwrap();
        }
    }

    fn cache(&self) -> CacheClient {
        CacheClient::new(self.ring.caller(), Limits { max_value_bytes: MAX_VALUE_BYTES })
    }

    async fn join(&self, node: &str, memory_bytes: u64) {
        add(&self.ring, node, memory_bytes).await;
        self.ring.advance(Duration::from_secs(10)).await;
        self.ring.settled().await;
    }

    async fn stop(&self, nodes: impl Iterator<Item = &str>, stop: Stop) {
        if stop == Stop::AllAtOnce {
            try_join_all(nodes.map(|node| self.ring.leave(node))).await.unwrap();
            return;
        }

        for node in nodes {
            match stop {
                Stop::Crash => self.ring.crash(node).await,
                _ => self.ring.leave(node).await.unwrap(),
            }
        }
    }

    async fn missing(&self) -> usize {
        let mut missing = 0;
        for number in 0..ENTRIES {
            let reply = self.cache().get(format!("key-{number}").into()).await.unwrap();
            missing += usize::from(reply.found.is_none());
        }

        missing
    }

    /// The node and the text of each active `memory-short`, once the nodes have been monitored for long enough.
    async fn memory_alerts(&self) -> Vec<(String, String)> {
        for node in self.ring.nodes() {
            self.ring.node(node.as_str()).monitor_by(|_| Usage::default());
        }

        self.ring.advance(Duration::from_secs(90)).await;
        let mut alerts = self.ring.node("a").health().alerts;
        alerts.retain(|alert| alert.is_active() && alert.name == "memory-short");

        alerts.into_iter().map(|alert| (alert.node.unwrap().to_string(), alert.detail)).collect()
    }

    fn owned(&self, node: &str) -> usize {
        self.ring.node(node).status().owned()
    }
}

fn with_files(folder: &TempDir, has_log: bool) -> TestRingBuilder {
    let rejoin = RejoinSettings { keep: Some(folder.path().to_owned()), ..RejoinSettings::default() };
    TestRing::builder().rejoin_settings(rejoin).keep_every(has_log.then_some(Duration::from_secs(60)))
}

async fn add(ring: &TestRing, node: &str, memory_bytes: u64) {
    add_weighted(ring, node, memory_bytes, 1).await;
}

async fn add_weighted(ring: &TestRing, node: &str, memory_bytes: u64, weight: u32) {
    let config = CacheConfig { memory_bytes, max_value_bytes: MAX_VALUE_BYTES, node: NodeName::new(node).unwrap() };
    let service = Arc::new(CacheService::new(config, ring.clock()));
    let node = ring.add_node(TestNode::new(node).weight(weight), service.clone()).await;
    let cache = CacheClient::new(Arc::new(node.clone()), Limits { max_value_bytes: MAX_VALUE_BYTES });

    tokio::spawn(service.clone().run_sweeper());
    tokio::spawn(service.run_repair(cache, move || node.copies_held()));
}

/// How a ring with data directories stops, before it starts again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stop {
    SmallestFirst,
    AllAtOnce,
    Crash,
}

/// Nodes of random sizes join and leave a ring that keeps one large node. With an odd seed, all nodes then restart from
/// their files, in a random order. The ring must settle with all entries.
async fn run_random_moves(seed: u64) -> Result<(), String> {
    const STEPS: usize = 6;
    const SIZES: [u64; 6] = [SMALL, SMALL, MEDIUM, MEDIUM, 8 * MEGABYTE, LARGE];

    let random = RandomSource::seeded(seed);
    let below = |bound: usize| random.number() as usize % bound;
    let replicas = 1 + below(3) as u8;
    let stop = (seed % 2 == 1).then(|| [Stop::SmallestFirst, Stop::AllAtOnce, Stop::Crash][below(3)]);

    let folder = tempfile::tempdir().unwrap();
    let builder = stop.map_or_else(TestRing::builder, |stop| with_files(&folder, stop == Stop::Crash));
    let fixture = Fixture::filled_from(builder.seed(seed), &["large"], replicas).await;
    let store_delay = Duration::from_millis(if seed >= FIRST_SLOW_SEED { 150 } else { 0 });

    let mut joined: Vec<(String, u64)> = Vec::new();
    let mut history = format!("seed {seed}, {replicas} replicas");

    for step in 0..STEPS {
        if !joined.is_empty() && below(3) == 0 {
            let (node, _) = joined.swap_remove(below(joined.len()));
            history += &format!("; {node} leaves");
            fixture.ring.leave(&node).await.unwrap();
        } else {
            let node = format!("node-{step}");
            let memory_bytes = SIZES[below(SIZES.len())];
            history += &format!("; {node} joins with {memory_bytes} bytes");

            add(&fixture.ring, &node, memory_bytes).await;
            fixture.ring.set_store_delay(&node, Duration::ZERO, store_delay);
            joined.push((node, memory_bytes));
        }

        // Short pauses make the moves of several steps overlap.
        let pause = Duration::from_millis([0, 100, 1000, 10_000][below(4)]);
        history += &format!(", {pause:?}");
        fixture.ring.advance(pause).await;
    }

    fixture.ring.advance(Duration::from_secs(10)).await;

    if let Some(stop) = stop {
        history += &format!("; {stop:?}");
        joined.push(("large".to_owned(), LARGE));
        joined.sort_by_key(|(_, memory_bytes)| *memory_bytes);

        fixture.admin.set_on_loss(OnLoss::Wait).await.unwrap();
        fixture.ring.advance(Duration::from_secs(2)).await;
        fixture.stop(joined.iter().map(|(node, _)| node.as_str()), stop).await;

        while !joined.is_empty() {
            let (node, memory_bytes) = joined.swap_remove(below(joined.len()));
            let pause = Duration::from_secs([0, 3, 45][below(3)]);
            history += &format!("; {node} returns, {pause:?}");

            add(&fixture.ring, &node, memory_bytes).await;
            fixture.ring.set_store_delay(&node, Duration::ZERO, store_delay);
            fixture.ring.advance(pause).await;
        }
    }

    fixture.ring.settles_within(Duration::from_secs(90)).await.map_err(|error| format!("{history}: {error}"))?;

    match fixture.missing().await {
        0 => Ok(()),
        missing => Err(format!("{history}: {missing} {ENTRIES_LOST}")),
    }
}

/// Uses a new runtime, whose end stops the ring.
fn run_seed(seed: u64) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(run_random_moves(seed))
}

/// `SMALL_NODE_SEEDS=1000` runs more.
#[test]
fn moves_among_nodes_of_random_sizes_lose_no_entries() {
    // A full sync has evicted entries that the node was about to own, or a small survivor has taken over.
    const REGRESSIONS: [u64; 7] = [37, 61, 119, 131, 171, 201, 1_000_007];

    let count = std::env::var("SMALL_NODE_SEEDS").map_or(12, |count| count.parse().unwrap());
    let seeds = (0..count).chain(FIRST_SLOW_SEED..FIRST_SLOW_SEED + count).chain(REGRESSIONS);
    let failures = Vec::from_iter(seeds.filter_map(|seed| run_seed(seed).err()));

    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn each_guard_for_small_nodes_has_a_seed_that_fails_without_it() {
    for guard in [Guard::ShareFitsFirst, Guard::EvictedGainsNothing, Guard::SyncSparesOwned, Guard::CompleteTakesOver] {
        let _disabled = without(&[guard]);
        let loses_entries = |seed| run_seed(seed).is_err_and(|failure| failure.ends_with(ENTRIES_LOST));

        assert!((0..100).any(loses_entries), "no seed needs {}", guard.name());
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_too_small_takes_only_the_partitions_that_fit_at_its_join_and_in_a_drain() {
    for (seed, replicas) in (0..6).zip([1, 2, 3].into_iter().cycle()) {
        let fixture = Fixture::filled(seed, &["a", "b"], replicas).await;

        fixture.join("small", SMALL).await;
        let owned = fixture.owned("small");
        assert_eq!(fixture.missing().await, 0, "seed {seed}");

        // Its share is five, and partitions differ in size.
        assert!((3..=4).contains(&owned), "seed {seed}: {owned}");

        let plan = fixture.ring.node("a").status().plan_version;
        fixture.ring.advance(Duration::from_secs(60)).await;
        assert_eq!(fixture.ring.node("a").status().plan_version, plan, "seed {seed}");

        fixture.ring.leave("a").await.unwrap();
        fixture.ring.settled().await;
        assert_eq!((fixture.missing().await, fixture.owned("b")), (0, 16 - owned), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_smaller_node_whose_share_fits_gets_that_share() {
    for replicas in [1, 2, 3] {
        let fixture = Fixture::filled(0, &["a", "b", "c"], replicas).await;
        fixture.join("smaller", 8 * MEGABYTE).await;

        assert_eq!((fixture.missing().await, fixture.owned("smaller")), (0, 4), "{replicas} replicas");
    }
}

/// Its files hold only the entries that fitted, so loading them evicts nothing.
#[tokio::test(start_paused = true)]
async fn a_small_node_that_resumes_from_its_files_is_sent_the_entries_that_they_lack() {
    let folder = tempfile::tempdir().unwrap();
    let fixture = Fixture::filled_from(with_files(&folder, false), &["a", "b"], 3).await;
    fixture.join("small", SMALL).await;

    for (memory_bytes, owned) in [(SMALL, 3), (LARGE, 5)] {
        fixture.ring.leave("small").await.unwrap();
        fixture.join("small", memory_bytes).await;
        assert_eq!((fixture.missing().await, fixture.owned("small")), (0, owned));

        fixture.ring.advance(Duration::from_secs(200)).await;
        assert_eq!((fixture.missing().await, fixture.owned("small")), (0, owned));
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_restart_of_the_ring_a_small_node_leaves_its_incomplete_replicas_to_the_large_one() {
    for stop in [Stop::SmallestFirst, Stop::AllAtOnce, Stop::Crash] {
        for (on_loss, delay_secs) in [(OnLoss::Accept, 0), (OnLoss::Accept, 3), (OnLoss::Wait, 200)] {
            let (fixture, _folder) = stopped_ring(on_loss, stop).await;

            add(&fixture.ring, "small", SMALL).await;
            fixture.ring.advance(Duration::from_secs(delay_secs)).await;
            fixture.join("large", LARGE).await;

            assert_eq!(fixture.missing().await, 0, "{on_loss:?} after {delay_secs} s, {stop:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_small_node_serves_what_it_has_if_the_large_one_is_given_up() {
    for stop in [Stop::SmallestFirst, Stop::AllAtOnce, Stop::Crash] {
        for on_loss in [OnLoss::Accept, OnLoss::Wait] {
            let (fixture, _folder) = stopped_ring(on_loss, stop).await;
            add(&fixture.ring, "small", SMALL).await;
            fixture.ring.advance(Duration::from_secs(60)).await;

            if on_loss == OnLoss::Wait {
                assert_eq!(fixture.owned("small"), if stop == Stop::SmallestFirst { 0 } else { 3 });
                fixture.admin.forget(&NodeName::new("large").unwrap()).await.unwrap();
            }

            fixture.ring.settled().await;
            assert!(fixture.missing().await < ENTRIES, "{on_loss:?}, {stop:?}");
        }
    }
}

/// A large and a small node, both with all partitions in their files.
async fn stopped_ring(on_loss: OnLoss, stop: Stop) -> (Fixture, TempDir) {
    let folder = tempfile::tempdir().unwrap();
    let fixture = Fixture::filled_from(with_files(&folder, stop == Stop::Crash), &["large"], 2).await;
    fixture.admin.set_on_loss(on_loss).await.unwrap();

    fixture.join("small", SMALL).await;
    fixture.stop(["small", "large"].into_iter(), stop).await;

    (fixture, folder)
}

#[tokio::test(start_paused = true)]
async fn a_small_owner_hands_off_to_a_large_node_with_room_even_if_that_node_has_once_evicted() {
    let fixture = Fixture::filled(0, &["first"], 1).await;
    fixture.join("large", 4 * MEGABYTE).await;
    fixture.ring.leave("first").await.unwrap();

    fixture.store("other", 2 * ENTRIES).await;
    assert!(fixture.missing().await > 0);

    for number in 0..2 * ENTRIES {
        fixture.cache().delete(format!("other-{number}").into()).await.unwrap();
    }

    fixture.ring.advance(Duration::from_secs(10)).await;
    fixture.store("key", ENTRIES).await;
    fixture.ring.advance(REQUEST_IDS_EXPIRE_AFTER).await;

    add(&fixture.ring, "leaving", MEDIUM).await;
    fixture.join("staying", MEDIUM).await;
    assert_eq!((fixture.owned("leaving"), fixture.owned("staying")), (5, 5));

    fixture.ring.leave("leaving").await.unwrap();
    fixture.ring.settled().await;
    assert_eq!(fixture.missing().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_full_sync_evicts_nothing_that_a_smaller_node_owns() {
    let fixture = Fixture::filled(0, &["a", "b"], 1).await;
    fixture.join("smaller", MEDIUM).await;
    assert_eq!(fixture.owned("smaller"), 5);

    fixture.ring.leave("a").await.unwrap();
    fixture.ring.settled().await;

    assert_eq!((fixture.missing().await, fixture.owned("smaller")), (0, 7));
}

#[tokio::test(start_paused = true)]
async fn a_drain_does_not_start_while_a_node_does_not_report_its_memory() {
    let fixture = Fixture::filled(0, &["a", "b", "c"], 2).await;
    fixture.ring.pause("c");

    let error = fixture.admin.drain(&NodeName::new("a").unwrap(), DrainOptions::default()).await.err().unwrap();
    assert_eq!(error.code(), "no_answer");
    assert!(error.to_string().contains("node 'c'"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_last_large_node_is_not_safe_to_stop_but_drains_without_delay() {
    let fixture = Fixture::filled(0, &["a"], 2).await;
    fixture.join("small", SMALL).await;

    let safety = fixture.admin.safe_to_stop(&NodeName::new("a").unwrap()).await.unwrap();
    assert_eq!(Vec::from_iter(safety.reasons.iter().map(|reason| reason.code)), ["not_enough_memory"]);

    let figures = "node 'small' would own 2.1 MiB of entries but has room for 512.7 KiB";
    assert!(safety.reasons[0].message.contains(figures), "{safety:?}");

    let rejection = fixture.admin.drain(&NodeName::new("a").unwrap(), DrainOptions::default()).await.err().unwrap();
    assert_eq!(rejection.code(), "nobody_else");

    let started = fixture.ring.elapsed();
    fixture.ring.leave("a").await.unwrap();

    assert!(fixture.ring.elapsed() - started < Duration::from_secs(5));
    assert_eq!(fixture.owned("small"), 16);
}

#[tokio::test(start_paused = true)]
async fn nodes_that_decline_partitions_do_not_block_a_rolling_restart() {
    for replicas in [1, 2] {
        let fixture = Fixture::filled(0, &["a", "b"], replicas).await;
        fixture.join("tiny-1", SMALL / 2).await;
        fixture.join("tiny-2", SMALL / 2).await;
        assert!(fixture.owned("tiny-1") < 4 && fixture.owned("tiny-2") < 4);

        fixture.admin.wait_for_convergence(Duration::from_secs(10)).await.unwrap();

        for node in ["tiny-1", "a"] {
            let safety = fixture.admin.safe_to_stop(&NodeName::new(node).unwrap()).await.unwrap();
            assert!(safety.safe, "{safety:?}");
        }

        fixture.ring.leave("a").await.unwrap();
        assert_eq!(fixture.missing().await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn request_ids_on_a_node_that_declines_partitions_do_not_block_a_stop() {
    let fixture = Fixture::filled(0, &["a", "b"], 2).await;
    fixture.join("tiny", SMALL / 2).await;
    fixture.store("key", ENTRIES).await;

    let safety = fixture.admin.safe_to_stop(&NodeName::new("a").unwrap()).await.unwrap();
    assert!(safety.safe, "{safety:?}");
}

#[tokio::test(start_paused = true)]
async fn a_full_owner_keeps_a_declined_partition_only_while_it_evicts_nothing() {
    let fixture = Fixture::filled(0, &["first"], 1).await;
    fixture.join("full", 2 * MEGABYTE).await;
    fixture.ring.leave("first").await.unwrap();
    fixture.ring.advance(Duration::from_secs(10)).await;

    let missing = fixture.missing().await;
    assert!(missing > 0);

    fixture.join("small", SMALL).await;
    assert_eq!(fixture.missing().await, missing);
    assert!(fixture.owned("small") < 8);

    for round in 0..8 {
        fixture.store(&format!("round-{round}"), ENTRIES / 2).await;
        fixture.ring.advance(Duration::from_secs(5)).await;
    }

    assert_eq!(fixture.owned("small"), 8);
}

#[tokio::test(start_paused = true)]
async fn a_node_leaves_room_for_the_request_ids_that_come_with_its_partitions() {
    let fixture = Fixture::filled(0, &["a", "b"], 1).await;
    fixture.store("key", ENTRIES).await;
    fixture.store("key", ENTRIES).await;

    fixture.join("small", SMALL).await;
    assert_eq!(fixture.missing().await, 0);
    assert!(fixture.owned("small") > 0);
}

#[tokio::test(start_paused = true)]
async fn a_large_replica_takes_over_before_a_small_one() {
    let fixture = Fixture::filled(0, &["a", "b"], 3).await;
    fixture.join("small", SMALL).await;

    fixture.ring.crash("a").await;
    fixture.ring.settled().await;

    assert_eq!(fixture.missing().await, 0);
}

#[tokio::test(start_paused = true)]
async fn pins_to_a_node_that_is_too_small_take_effect_only_as_far_as_they_fit() {
    let fixture = Fixture::filled(0, &["a", "b"], 3).await;
    fixture.join("small", SMALL).await;

    for partition in 0..8 {
        fixture.admin.pin(PartitionId::new(partition), &NodeName::new("small").unwrap()).await.unwrap();
    }

    fixture.ring.advance(Duration::from_secs(20)).await;
    assert_eq!((fixture.missing().await, fixture.owned("small")), (0, 3));
}

#[tokio::test(start_paused = true)]
async fn an_alert_names_a_node_whose_share_does_not_fit_and_its_weight_ends_the_alert() {
    let fixture = Fixture::filled(0, &["a", "b"], 2).await;
    fixture.join("small", SMALL).await;

    let alerts = fixture.memory_alerts().await;
    let [(node, detail)] = &alerts[..] else { panic!("{alerts:?}") };
    assert_eq!(node, "small");

    let (_, advice) =
        detail.split_once("it would fit with --weight 1, if the weights of the other nodes were ").unwrap();
    let weight: u32 = advice.strip_suffix(" times as high").unwrap().parse().unwrap();

    let safety = fixture.admin.safe_to_stop(&NodeName::new("small").unwrap()).await.unwrap();
    assert!(safety.safe, "{safety:?}");
    fixture.ring.leave("small").await.unwrap();

    for node in ["a", "b"] {
        fixture.ring.leave(node).await.unwrap();
        add_weighted(&fixture.ring, node, LARGE, weight).await;
        fixture.ring.settled().await;
    }

    fixture.join("small", SMALL).await;
    assert_eq!((fixture.memory_alerts().await, fixture.missing().await), (Vec::new(), 0));
}

#[tokio::test(start_paused = true)]
async fn a_stop_that_would_make_the_other_nodes_evict_is_not_safe_but_loses_no_entry() {
    let fixture = Fixture::filled(0, &["first"], 3).await;
    for node in ["a", "b", "c", "d"] {
        add(&fixture.ring, node, 2_200_000).await;
    }

    fixture.ring.settled().await;
    fixture.ring.leave("first").await.unwrap();
    fixture.ring.settled().await;

    let safety = fixture.admin.safe_to_stop(&NodeName::new("a").unwrap()).await.unwrap();
    let messages = Vec::from_iter(safety.reasons.iter().map(|reason| reason.message.as_str()));
    assert!(messages.concat().contains("would hold 2.1 MiB with its replicas but has room for 2."), "{messages:?}");

    fixture.ring.leave("a").await.unwrap();
    fixture.ring.settled().await;
    assert_eq!(fixture.missing().await, 0);
}
