//! Tests how a ring reacts to the conditions that only services of this crate can report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::Monitor;
use crate::admin::Admin;
use crate::health::{AlertKind, HealthReport, Usage, Vitals};
use crate::service::{Grant, Request, Service, ServiceError};
use crate::testing::TestRing;
use crate::types::{Epoch, Factor, NodeName, PartitionId};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Reporter(Mutex<Vitals>);

#[async_trait::async_trait]
impl Service for Reporter {
    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::new())
    }

    fn replicates(&self) -> bool {
        true
    }

    fn vitals(&self) -> Vitals {
        self.0.lock().clone()
    }
}

/// A ring of 12 partitions.
struct Fixture {
    ring: TestRing,
    admin: Admin,
    services: BTreeMap<&'static str, Arc<Reporter>>,
}

impl Fixture {
    async fn start(names: &[&'static str], replicas: u8) -> Self {
        let ring = TestRing::builder().partitions(12).build();
        let mut services = BTreeMap::new();
        for name in names {
            let service = Arc::<Reporter>::default();
            ring.add_node(*name, service.clone()).await.monitor_by(|_| Usage::default());
            services.insert(*name, service);
        }

        let store = Arc::new(ring.store().clone());
        let admin = Admin::over("test-ring".parse().unwrap(), store, Arc::new(ring.bus())).await.unwrap();
        admin.set_replicas(Factor::new(replicas).unwrap()).await.unwrap();
        ring.advance(SECOND * 10).await;
        ring.settled().await;

        Self { ring, admin, services }
    }

    fn set_down(&self, name: &str, is_down: bool) {
        self.services[name].0.lock().unable_to_serve = is_down.then(|| "the worker has exited".to_owned());
    }

    async fn owned_after<const N: usize>(&self, seconds: u32, names: [&str; N]) -> [usize; N] {
        self.ring.advance(SECOND * seconds).await;
        names.map(|name| self.ring.node(name).status().owned())
    }

    /// Changes with every plan and every move.
    async fn assignment(&self) -> (u64, BTreeMap<PartitionId, (NodeName, Epoch)>) {
        (self.ring.node("b").status().plan_version, self.ring.owners().await)
    }

    fn replicas(&self) -> Vec<Vec<NodeName>> {
        let partitions = self.ring.node("b").status().partitions.into_iter();
        let mut sets = Vec::from_iter(partitions.map(|partition| partition.replicas));
        sets.iter_mut().for_each(|set| set.sort());

        sets
    }

    fn active_alert(&self, kind: AlertKind) -> Option<String> {
        let mut alerts = self.ring.node("b").health().alerts.into_iter();
        alerts.find(|alert| alert.is_active() && alert.name == kind.name()).map(|alert| alert.detail)
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_serve_hands_off_its_partitions_and_regains_them_when_it_can() {
    for replicas in [1, 2, 3] {
        let fixture = Fixture::start(&["a", "b", "c"], replicas).await;
        let sets = fixture.replicas();
        let start = fixture.ring.node("a").status().start;

        fixture.set_down("a", true);
        let [a, b, c] = fixture.owned_after(4, ["a", "b", "c"]).await;
        assert_eq!((a, b + c), (0, 12), "{replicas} replicas");
        assert!(replicas == 2 || b == c, "{b} and {c}");
        assert!(replicas == 1 || fixture.replicas() == sets);

        let status = fixture.ring.node("a").status();
        assert_eq!(status.start, start);
        assert_eq!(status.not_ready.unwrap(), "service down: the worker has exited");
        assert_eq!(fixture.active_alert(AlertKind::ServiceDown).unwrap(), "the worker has exited");

        let assignment = fixture.assignment().await;
        fixture.ring.advance(SECOND * 60).await;
        assert_eq!(fixture.assignment().await, assignment);

        fixture.set_down("a", false);
        assert_eq!(fixture.owned_after(10, ["a", "b", "c"]).await, [4, 4, 4]);
        assert_eq!(fixture.ring.node("a").status().not_ready, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_service_is_reported_at_once_although_other_changes_must_wait() {
    let fixture = Fixture::start(&["a"], 1).await;
    let node = fixture.ring.node("a");
    let now = fixture.ring.clock().now();

    // The state just after a report in a ring of 100 nodes.
    let mut monitor = Monitor::new(&node, None);
    monitor.earliest_report_at = now + SECOND * 10;
    monitor.next_report_at = now + SECOND * 50;
    assert!(monitor.check(&node, now, Usage::default()).is_none());

    fixture.set_down("a", true);
    let message = monitor.check(&node, now + SECOND, Usage::default()).unwrap();
    let report: HealthReport = serde_json::from_slice(&message.payload).unwrap();

    assert_eq!(report.unable_to_serve.unwrap(), "the worker has exited");
}

#[tokio::test(start_paused = true)]
async fn nothing_moves_while_a_service_keeps_failing_or_no_node_can_serve() {
    for replicas in [1, 3] {
        let fixture = Fixture::start(&["a", "b"], replicas).await;
        fixture.set_down("a", true);
        assert_eq!(fixture.owned_after(4, ["a", "b"]).await, [0, 12]);

        let owners = fixture.ring.owners().await;
        for is_down in [false, true, false, true] {
            fixture.set_down("a", is_down);
            fixture.ring.advance(SECOND * 3).await;
        }

        fixture.set_down("b", true);
        fixture.ring.advance(SECOND * 30).await;
        assert_eq!(fixture.ring.owners().await, owners);
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_and_a_takeover_use_a_node_that_cannot_serve_if_there_is_no_other() {
    let fixture = Fixture::start(&["a", "b", "c"], 3).await;
    fixture.set_down("a", true);
    fixture.set_down("b", true);
    assert_eq!(fixture.owned_after(4, ["a", "b", "c"]).await, [0, 0, 12]);

    fixture.ring.leave("c").await.unwrap();
    assert_eq!(fixture.owned_after(1, ["a", "b"]).await, [6, 6]);

    fixture.ring.crash("a").await;
    assert_eq!(fixture.owned_after(10, ["b"]).await, [12]);
}

#[tokio::test(start_paused = true)]
async fn a_pause_does_not_keep_partitions_on_a_node_that_cannot_serve() {
    let fixture = Fixture::start(&["a", "b"], 1).await;
    fixture.admin.pause().await.unwrap();

    fixture.set_down("a", true);
    assert_eq!(fixture.owned_after(4, ["a", "b"]).await, [0, 12]);
}

#[tokio::test(start_paused = true)]
async fn quota_pressure_and_a_stall_raise_their_alerts() {
    let fixture = Fixture::start(&["a", "b"], 3).await;
    let quota_pressure = Some("partition 3 is nearly full".to_owned());
    let state_stall = Some("a timer keeps failing".to_owned());
    let vitals = Vitals { quota_pressure, state_stall, ..Vitals::default() };

    *fixture.services["a"].0.lock() = vitals.clone();
    fixture.ring.advance(SECOND * 12).await;
    assert_eq!(fixture.active_alert(AlertKind::StateQuota), vitals.quota_pressure);
    assert_eq!(fixture.active_alert(AlertKind::StateStalled), vitals.state_stall);
}
