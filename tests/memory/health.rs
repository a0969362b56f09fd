//! Health monitoring: each alert is raised by its condition and resolved when that ends, and degraded nodes are spared
//! extra load. For database alerts, see `backing_writes`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::health::{Alert, AlertKind};
use nats_ring::internals::health::Usage;
use nats_ring::node::FullSyncLimits;
use nats_ring::testing::{TestNode, TestRing};
use nats_ring::types::ReadFrom;
use nats_ring::{BoxError, Bytes, Chunks, Event, Grant, Request, Service, ServiceError, async_trait};

const SECOND: Duration = Duration::from_secs(1);
const IDLE: Usage = Usage { cpu: 0.0, memory: 0.0 };
const BUSY: Usage = Usage { cpu: 0.97, ..IDLE };

/// A ring with simulated resource usage. All queries go to `node-1`.
struct Monitored {
    ring: TestRing,
    usage: Arc<Mutex<BTreeMap<String, Usage>>>,
}

impl Monitored {
    async fn of(nodes: usize) -> Self {
        Self::copying(nodes, FullSyncLimits::default()).await
    }

    async fn copying(nodes: usize, copying: FullSyncLimits) -> Self {
        let all =
            Self { ring: TestRing::builder().partitions(12).full_sync_limits(copying).build(), usage: Arc::default() };
        for number in 1..=nodes {
            all.add(&format!("node-{number}"), "a").await;
        }

        all.ring.advance(SECOND * 10).await;
        all
    }

    async fn add(&self, name: &str, zone: &str) {
        let ring = &self.ring;
        let config = CacheConfig { memory_bytes: 8 << 20, max_value_bytes: 1 << 16, node: name.parse().unwrap() };
        self.add_with(
            name,
            zone,
            Arc::new(CacheService::new_in(config, ring.clock(), ring.process(), ring.fork_rng())),
        )
        .await;
    }

    async fn add_with(&self, name: &str, zone: &str, service: Arc<dyn Service>) {
        let usage = Arc::clone(&self.usage);
        let own = name.to_owned();
        let node = self.ring.add_node(TestNode::new(name).zone(zone), service).await;

        node.monitor_by(move |_| usage.lock().unwrap().get(&own).copied().unwrap_or(IDLE));
    }

    fn uses(&self, name: &str, usage: Usage) {
        self.usage.lock().unwrap().insert(name.to_owned(), usage);
    }

    fn cache(&self) -> CacheClient {
        CacheClient::new(Arc::new(self.ring.node("node-1")), Limits::default())
    }

    async fn fill(&self, entries: usize) {
        for key in 0..entries {
            self.cache().set(key.to_string().into(), "1".repeat(10_000).into(), None).await.unwrap();
        }
    }

    fn alerts(&self) -> Vec<Alert> {
        self.ring.node("node-1").health().alerts
    }

    async fn until(&self, kind: AlertKind, is_active: bool) -> Alert {
        for _ in 0..400 {
            let first = self.alerts().into_iter().find(|alert| alert.name == kind.name());
            if let Some(alert) = first.filter(|alert| alert.is_active() == is_active) {
                return alert;
            }

            self.ring.advance(SECOND).await;
        }

        panic!("{kind:?} is to be active: {is_active}; there are {:?}", self.alerts());
    }

    /// Advances 15 s, asserts that no partition is under-replicated, and returns how many partitions each given node
    /// owns.
    async fn shares<const N: usize>(&self, numbers: [usize; N]) -> [usize; N] {
        self.ring.advance(SECOND * 15).await;
        assert_eq!(self.ring.node("node-1").status().under_replicated(), 0);
        numbers.map(|number| self.ring.node(&format!("node-{number}")).status().owned())
    }
}

#[tokio::test(start_paused = true)]
async fn startup_rolling_restart_and_one_crash_raise_no_alert() {
    let all = Monitored::of(4).await;
    for name in ["node-2", "node-3"] {
        all.ring.leave(name).await.unwrap();
        all.add(name, "a").await;
        all.ring.settled().await;
    }

    all.ring.crash("node-4").await;
    all.ring.advance(SECOND * 120).await;
    assert_eq!((all.alerts(), all.ring.node("node-1").health().load.len()), (Vec::new(), 3));
}

#[tokio::test(start_paused = true)]
async fn cluster_unhealthy_is_active_while_most_nodes_are_down_and_emits_events() {
    let all = Monitored::of(3).await;
    let mut events = all.ring.node("node-1").events();
    all.ring.crash("node-2").await;
    all.ring.crash("node-3").await;

    let alert = all.until(AlertKind::ClusterUnhealthy, true).await;
    assert_eq!((alert.node, &*alert.detail), (None, "1 of 3 nodes are active"));

    all.add("node-2", "a").await;
    all.until(AlertKind::ClusterUnhealthy, false).await;

    let told = std::iter::from_fn(|| events.try_recv().ok()).filter_map(|event| match *event {
        Event::AlertRaised { alert, .. } => Some((alert, true)),
        Event::AlertResolved { alert, .. } => Some((alert, false)),
        _ => None,
    });

    assert_eq!(told.collect::<Vec<_>>(), [true, false].map(|is| (AlertKind::ClusterUnhealthy, is)));
}

#[tokio::test(start_paused = true)]
async fn failed_nodes_that_others_have_replaced_do_not_make_the_cluster_unhealthy() {
    let all = Monitored::of(3).await;

    for number in 2..=7 {
        all.ring.crash(&format!("node-{number}")).await;
        all.ring.advance(SECOND * 15).await;
        all.add(&format!("node-{}", number + 2), "a").await;
        all.ring.advance(SECOND * 15).await;
    }

    for node in ["node-1", "node-9"] {
        let alerts = all.ring.node(node).health().alerts;
        assert!(alerts.iter().all(|alert| alert.name != AlertKind::ClusterUnhealthy.name()), "{node}: {alerts:?}");
    }

    all.ring.crash("node-8").await;
    all.ring.crash("node-9").await;
    assert_eq!(all.until(AlertKind::ClusterUnhealthy, true).await.detail, "1 of 3 nodes are active");
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_a_survivor_does_not_end_cluster_unhealthy() {
    let all = Monitored::of(5).await;

    for node in ["node-3", "node-4", "node-5"] {
        all.ring.crash(node).await;
    }

    all.until(AlertKind::ClusterUnhealthy, true).await;
    all.ring.leave("node-2").await.unwrap();
    all.add("node-2", "a").await;
    all.ring.advance(SECOND * 30).await;

    for node in ["node-1", "node-2"] {
        let alerts = all.ring.node(node).health().alerts;
        let is_active =
            alerts.iter().any(|alert| alert.name == AlertKind::ClusterUnhealthy.name() && alert.is_active());
        assert!(is_active, "{node}: {alerts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn split_brain_risk_is_active_until_a_third_node_joins() {
    let all = Monitored::of(1).await;
    all.add("node-2", "b").await;
    all.until(AlertKind::SplitBrainRisk, true).await;
    assert_eq!(all.alerts().len(), 1, "both raise it, and it is listed once");

    all.add("node-3", "c").await;
    all.until(AlertKind::SplitBrainRisk, false).await;
}

#[tokio::test(start_paused = true)]
async fn slow_full_sync_raises_under_replicated_but_not_move_stuck() {
    let all = Monitored::copying(1, FullSyncLimits { bytes_per_second: 30_000, ..FullSyncLimits::default() }).await;
    all.fill(400).await;
    all.add("node-2", "a").await;
    all.until(AlertKind::UnderReplicated, true).await;
    all.until(AlertKind::UnderReplicated, false).await;
    assert_eq!(all.alerts().len(), 1, "{:?}", all.alerts());
}

/// A service whose snapshots, and therefore handoffs, fail while the flag is set.
struct Clinging(AtomicBool);

#[async_trait]
impl Service for Clinging {
    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    async fn snapshot(&self, _: &Grant, _: usize) -> Result<Chunks, BoxError> {
        if self.0.load(Ordering::SeqCst) {
            Err("the disk is broken".into())
        } else {
            Ok(Box::pin(futures::stream::empty()))
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failing_handoffs_raise_move_stuck_and_degrade_the_node() {
    let all = Monitored::of(0).await;
    let service = Arc::new(Clinging(AtomicBool::new(true)));
    all.add_with("node-1", "a", Arc::clone(&service) as _).await;
    all.ring.settled().await;
    all.add_with("node-2", "a", Arc::clone(&service) as _).await;
    assert!(all.until(AlertKind::NodeDegraded, true).await.detail.contains("the disk is broken"));

    all.until(AlertKind::MoveStuck, true).await;
    service.0.store(false, Ordering::SeqCst);
    all.until(AlertKind::MoveStuck, false).await;
    all.until(AlertKind::NodeDegraded, false).await;
}

#[tokio::test(start_paused = true)]
async fn lease_margin_low_is_active_while_heartbeats_fail() {
    let all = Monitored::of(3).await;
    all.ring.set_jetstream_silent(true);
    all.until(AlertKind::LeaseMarginLow, true).await;
    all.ring.set_jetstream_silent(false);
    all.until(AlertKind::LeaseMarginLow, false).await;
}

#[tokio::test(start_paused = true)]
async fn memory_short_is_active_near_the_limit_and_under_heavy_eviction() {
    let all = Monitored::of(1).await;
    all.uses("node-1", Usage { memory: 0.95, ..IDLE });
    assert!(all.until(AlertKind::MemoryShort, true).await.detail.contains("95 %"));

    all.uses("node-1", IDLE);
    all.until(AlertKind::MemoryShort, false).await;
    all.fill(2000).await;

    let again = all.until(AlertKind::MemoryShort, true).await;
    assert!(again.times == 2 && again.detail.contains("live entries were evicted"), "{again:?}");

    all.until(AlertKind::MemoryShort, false).await;
}

#[tokio::test(start_paused = true)]
async fn hot_key_names_the_key_until_it_is_cold() {
    let all = Monitored::of(1).await;
    for _ in 0..25 {
        for _ in 0..1500 {
            all.cache().get("star".into()).await.unwrap();
        }

        all.ring.advance(SECOND).await;
    }

    assert!(all.until(AlertKind::HotKey, true).await.detail.ends_with("for 'star'"));
    all.until(AlertKind::HotKey, false).await;
}

#[tokio::test(start_paused = true)]
async fn degraded_node_sheds_partitions_and_gains_none_until_it_recovers() {
    let all = Monitored::of(3).await;
    all.uses("node-2", BUSY);
    assert_eq!(all.until(AlertKind::NodeDegraded, true).await.node.unwrap().as_str(), "node-2");

    all.add("node-4", "a").await;
    assert_eq!(all.shares([1, 2, 3, 4]).await, [3; 4]);

    all.ring.crash("node-3").await;
    assert_eq!(all.shares([2]).await, [3]);

    all.uses("node-2", IDLE);
    all.until(AlertKind::NodeDegraded, false).await;
    assert_eq!(all.shares([1, 2, 4]).await, [4; 3]);
}

#[tokio::test(start_paused = true)]
async fn no_node_is_spared_when_most_are_degraded_and_a_dead_nodes_alert_resolves() {
    let all = Monitored::of(4).await;
    ["node-2", "node-3", "node-4"].iter().for_each(|name| all.uses(name, BUSY));
    all.ring.advance(SECOND * 15).await;
    all.ring.crash("node-4").await;
    assert_eq!(all.shares([1, 2, 3]).await, [4; 3]);
    assert_eq!(all.alerts().iter().map(Alert::is_active).collect::<Vec<_>>(), [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn reads_from_any_replica_avoid_a_loaded_node() {
    let all = Monitored::of(3).await;
    let cache = all.cache().with_reads_from(ReadFrom::Any);
    for (cpu, answering) in [(0.3, &["node-1", "node-2", "node-3"][..]), (0.7, &["node-1", "node-3"])] {
        all.uses("node-2", Usage { cpu, ..IDLE });
        all.ring.advance(SECOND * 5).await;

        let mut nodes = BTreeSet::new();
        for key in 0..100 {
            nodes.insert(cache.read(key.to_string().into()).await.unwrap().0.node.to_string());
        }

        assert_eq!(Vec::from_iter(nodes), answering);
    }
}

#[tokio::test(start_paused = true)]
async fn degraded_node_still_gets_replicas_needed_to_span_two_zones() {
    let all = Monitored::of(4).await;
    all.add("node-5", "b").await;
    all.add("node-6", "b").await;
    all.ring.advance(SECOND * 15).await;
    all.uses("node-5", BUSY);
    all.until(AlertKind::NodeDegraded, true).await;
    all.ring.crash("node-6").await;
    assert_eq!(all.shares([5]).await, [2]);

    for partition in all.ring.node("node-1").status().partitions {
        assert!(partition.replicas.iter().any(|node| node.as_str() == "node-5"), "{partition:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn request_ids_dropped_is_active_while_a_retry_could_run_twice() {
    let all = Monitored::of(0).await;
    let config = CacheConfig { memory_bytes: 8 << 20, max_value_bytes: 1024, node: "node-1".parse().unwrap() };
    let service = Arc::new(CacheService::new_in(config, all.ring.clock(), all.ring.process(), all.ring.fork_rng()));

    tokio::spawn(Arc::clone(&service).run_sweeper());
    all.add_with("node-1", "a", service).await;
    all.ring.settled().await;

    for number in 0..10_000 {
        let cache = all.cache().with_request_id(number.to_string());
        cache.set("key".into(), "1".into(), None).await.unwrap();
    }

    let alert = all.until(AlertKind::RequestIdsDropped, true).await;
    assert!(alert.detail.contains("instead of 60 s"), "{alert:?}");

    all.until(AlertKind::RequestIdsDropped, false).await;
}
