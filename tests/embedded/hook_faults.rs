//! Slow and failing hooks do not cost a service its state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nats_ring::health::AlertKind;
use nats_ring::node::PartitionState;
use nats_ring::testing::TestRing;
use nats_ring::{NodeError, PartitionId, Ring, Timing};

use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::recorder::Embedded;
use crate::faulty_counters::{Fault, FaultyCounters, Hook};

const LIMIT: Duration = Duration::from_secs(60);
const PARTITIONS: u16 = 8;
/// Longer than the default `move_timeout`.
const SLOW: Fault = Fault::Slow(Duration::from_secs(4));

/// A node that owns all partitions, each with one counter at 1, and the service of a second node that has yet to join.
struct CounterRing {
    embedded: Embedded,
    first: Ring,
    old: Arc<FaultyCounters>,
    new: Arc<FaultyCounters>,
    keys: BTreeMap<PartitionId, String>,
    _cluster: Cluster,
}

impl CounterRing {
    async fn start(service: fn() -> Arc<FaultyCounters>) -> Self {
        let cluster = Cluster::start();

        // An eviction would lose unreplicated state, so the lease must outlast the stalls of a busy machine.
        let timing = Timing { backoff_max: Duration::from_secs(2), ..Timing::for_lease(Duration::from_secs(15)) };
        let embedded = Embedded { timing, partitions: PARTITIONS, ..Embedded::fast(cluster.server.connect_options()) };
        let old = service();
        let new = service();
        let first = embedded.start("first", old.clone()).await;

        serves(&first, 8).await;
        let keys = (0..1000).map(|number| format!("key-{number}"));
        let keys: BTreeMap<_, _> = keys.map(|key| (first.partition_for(&key), key)).collect();
        assert_eq!(keys.len(), usize::from(PARTITIONS));

        for key in keys.values() {
            first.call(key, "add", "").timeout(LIMIT).await.unwrap();
        }

        Self { embedded, first, old, new, keys, _cluster: cluster }
    }

    async fn join(&self) -> Ring {
        self.embedded.start("second", self.new.clone()).await
    }

    async fn assert_counts_intact(&self, ring: &Ring) {
        for (partition, key) in &self.keys {
            let count =
                eventually(LIMIT, "the partition is served", || async { ring.call(key, "get", "").read().await });
            assert_eq!(count.await.payload, "1", "partition {partition}");
        }
    }

    async fn assert_balances_intact(&self, second: &Ring) {
        serves(second, 4).await;
        serves(&self.first, 4).await;
        self.assert_counts_intact(second).await;
    }
}

async fn serves(ring: &Ring, partitions: usize) {
    eventually(LIMIT, &format!("{} serves {partitions} partitions", ring.name()), || async {
        let mut served = ring.status().partitions;
        served.retain(|entry| entry.owner.as_ref() == Some(ring.name()) && entry.state == PartitionState::Serving);
        if served.len() == partitions { Ok(()) } else { Err(served) }
    })
    .await;
}

async fn was_called(service: &FaultyCounters, hook: Hook, times: usize) {
    eventually(LIMIT, &format!("{hook:?} was called {times} times"), || async {
        let calls = service.calls(hook);
        if calls >= times { Ok(()) } else { Err(calls) }
    })
    .await;
}

/// Waits until `observer` sees the `hook-failing` alert of `node` in the given state, and returns its detail.
async fn alert(observer: &Ring, node: &Ring, is_active: bool) -> String {
    eventually(LIMIT, &format!("the alert's activity is {is_active}"), || async {
        let alerts = observer.health().alerts;
        let found = alerts.iter().find(|alert| {
            alert.name == AlertKind::HookFailing.name()
                && alert.node.as_ref() == Some(node.name())
                && alert.is_active() == is_active
        });

        found.map(|alert| alert.detail.clone()).ok_or_else(|| format!("{alerts:?}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_hook_delays_the_move_and_loses_nothing() {
    let cases = [Hook::OnRelease, Hook::Snapshot, Hook::Restore, Hook::OnOwn].map(async |hook| {
        let fixture = CounterRing::start(FaultyCounters::new).await;
        let is_old_owners = matches!(hook, Hook::OnRelease | Hook::Snapshot);
        if is_old_owners { &fixture.old } else { &fixture.new }.inject(hook, SLOW);

        let second = fixture.join().await;
        fixture.assert_balances_intact(&second).await;
        eventually(LIMIT, "the old owner has discarded the partitions that moved", || async {
            let held = fixture.old.partitions_held();
            if held == 4 { Ok(()) } else { Err(held) }
        })
        .await;
    });

    futures::future::join_all(cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_start_partitions_loses_no_state_raises_an_alert_and_is_retried() {
    let cases = [
        (FaultyCounters::new as fn() -> _, Hook::Restore, Fault::Error, "restore: "),
        (FaultyCounters::new, Hook::Restore, Fault::Panic, "restore: "),
        (FaultyCounters::new, Hook::OnOwn, Fault::Error, "on_own: "),
        (FaultyCounters::new, Hook::OnOwn, Fault::Panic, "on_own: "),
        (FaultyCounters::replicated, Hook::OnOwn, Fault::Error, "on_own: "),
    ];

    let cases = cases.map(async |(service, hook, fault, named)| {
        let fixture = CounterRing::start(service).await;
        fixture.new.inject(hook, fault);

        let second = fixture.join().await;
        was_called(&fixture.new, hook, 4).await;
        fixture.assert_counts_intact(&fixture.first).await;

        let detail = alert(&fixture.first, &second, true).await;
        assert!(detail.contains(named) && detail.contains("injected"), "{detail}");

        fixture.new.heal();
        fixture.assert_balances_intact(&second).await;
        alert(&second, &second, false).await;
    });

    futures::future::join_all(cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draining_owner_stays_until_a_failing_successor_has_started() {
    let cases = [FaultyCounters::new, FaultyCounters::replicated].map(async |service| {
        let fixture = CounterRing::start(service).await;
        fixture.new.inject(Hook::OnOwn, Fault::Error);

        let second = fixture.join().await;
        was_called(&fixture.new, Hook::OnOwn, 1).await;
        fixture.first.drain();
        was_called(&fixture.new, Hook::OnOwn, 12).await;
        fixture.assert_counts_intact(&second).await;
        fixture.new.heal();
        fixture.first.wait().await.unwrap();
        serves(&second, 8).await;
        fixture.assert_counts_intact(&second).await;
    });

    futures::future::join_all(cases).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_owner_resumes_with_its_state_after_restore_hangs() {
    let mut fixture = CounterRing::start(FaultyCounters::new).await;
    fixture.embedded.timing.hook_limit = Duration::from_secs(1);
    fixture.new.inject(Hook::Restore, Fault::Hang);

    let second = fixture.join().await;
    assert_eq!(tokio::time::timeout(LIMIT, second.wait()).await.unwrap(), Err(NodeError::HookHung));

    serves(&fixture.first, 8).await;
    fixture.assert_counts_intact(&fixture.first).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_keeps_its_state_if_on_own_fails_after_an_abandoned_handoff() {
    let fixture = CounterRing::start(FaultyCounters::new).await;
    let calls = fixture.old.calls(Hook::OnOwn);
    fixture.old.inject(Hook::Snapshot, Fault::Error);
    fixture.old.inject(Hook::OnOwn, Fault::Error);

    let second = fixture.join().await;
    was_called(&fixture.old, Hook::OnOwn, calls + 1).await;
    fixture.old.heal();
    fixture.assert_balances_intact(&second).await;
}

#[tokio::test(start_paused = true)]
async fn a_hanging_snapshot_is_cancelled_at_the_hook_limit() {
    let ring = TestRing::builder().partitions(2).build();
    let old = FaultyCounters::new();
    let new = FaultyCounters::new();
    let first = ring.add_node("first", old.clone()).await;

    ring.settled().await;
    let keys = || (0..20).map(|number| format!("key-{number}"));
    for key in keys() {
        first.call(key, "add", "").await.unwrap();
    }

    old.inject(Hook::Snapshot, Fault::Hang);
    ring.add_node("second", new.clone()).await;
    ring.advance(Duration::from_secs(29)).await;
    assert_eq!((old.calls(Hook::Snapshot), first.status().moves.len()), (1, 1));

    old.heal();
    ring.advance(Duration::from_secs(5)).await;
    assert_eq!(new.partitions_held(), 1);

    for key in keys() {
        assert_eq!(first.call(key, "get", "").await.unwrap().payload, "1");
    }
}

/// Simulated time makes the rates exact.
#[tokio::test(start_paused = true)]
async fn a_failing_node_is_retried_one_partition_at_a_time_with_backoff() {
    let ring = TestRing::builder().partitions(64).build();
    let old = FaultyCounters::new();
    let new = FaultyCounters::new();

    ring.add_node("first", old.clone()).await;
    ring.settled().await;
    new.inject(Hook::Restore, Fault::Error);

    let second = ring.add_node("second", new.clone()).await;
    ring.advance(Duration::from_secs(300)).await;

    let counts = || (new.calls(Hook::Restore), old.calls(Hook::OnRelease));
    let before = counts();

    for _ in 0..300 {
        let (attempts, _) = counts();
        ring.advance(Duration::from_secs(1)).await;
        assert!(counts().0 <= attempts + 1);
    }

    let attempts = counts().0 - before.0;
    let pauses = counts().1 - before.1;
    assert!((2..=20).contains(&attempts) && pauses <= 60, "{attempts} attempts and {pauses} pauses in five minutes");

    new.heal();
    ring.advance(Duration::from_secs(180)).await;
    assert_eq!(second.owned_partitions().len(), 32);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_replaced_during_restore_does_not_call_on_own() {
    let ring = TestRing::builder().partitions(2).build();
    let old = FaultyCounters::new();
    let new = FaultyCounters::new();
    let first = ring.add_node("first", old.clone()).await;

    ring.settled().await;

    for number in 0..20 {
        first.call(format!("key-{number}"), "add", "").await.unwrap();
    }

    new.inject(Hook::Restore, Fault::Slow(Duration::from_secs(15)));
    ring.add_node("second", new.clone()).await;
    ring.advance(Duration::from_secs(3)).await;
    ring.cut("second");
    ring.advance(Duration::from_secs(20)).await;
    assert_eq!((new.calls(Hook::Restore), new.calls(Hook::OnOwn)), (1, 0));
    assert_eq!(first.owned_partitions().len(), 2);

    ring.heal("second");
    ring.advance(Duration::from_secs(5)).await;
    assert_eq!(new.calls(Hook::OnRelease), 0);
}
