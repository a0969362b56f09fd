//! Planned moves wait for running jobs.

use futures::future::join_all;
use nats_ring::NodeError;
use nats_ring::node::FullSyncLimits;
use nats_ring::testing::TestRing;
use nats_ring::types::Consistency;
use serde_json::json;

use super::fixture::{Fixture, MILLISECOND, SECOND, THREE};
use super::jobs::{jobs_of, results_of, start_job};

const KEY: &str = "key";

fn keys() -> Vec<String> {
    (0..90).map(|number| format!("key-{number}")).collect()
}

async fn start_jobs(fixture: &Fixture, label: &str) {
    for key in keys() {
        start_job(fixture, &key, label, json!({"operation": "other", "label": label, "sleep_ms": 15_000})).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_rolling_restart_repeats_no_job_and_all_partitions_wait_at_once() {
    let fixture = Fixture::new(64);
    fixture.start(&THREE).await;

    for name in THREE {
        start_jobs(&fixture, "drain").await;

        let started_at = fixture.ring.elapsed();
        fixture.ring.leave(name).await.unwrap();
        assert!(fixture.ring.elapsed() - started_at < SECOND * 18);

        start_jobs(&fixture, "join").await;
        fixture.start(&[name]).await;
        fixture.ring.advance(SECOND * 20).await;
    }

    assert_eq!(["drain", "join"].map(|label| fixture.handler.runs(label).len()), [3 * keys().len(); 2]);
    assert_eq!(results_of(&fixture, "key-0").await.len(), 6);
}

#[tokio::test(start_paused = true)]
async fn calls_continue_during_the_grace_and_new_jobs_wait_without_an_alert() {
    let fixture = Fixture::new(1);
    fixture.start_with(&THREE, |service| service.job_grace(SECOND * 600)).await;
    start_job(&fixture, KEY, "long", json!({"label": "long", "sleep_ms": 200_000})).await;

    let call_meanwhile = async {
        fixture.ring.advance(SECOND).await;
        start_job(&fixture, KEY, "new", json!({"label": "new"})).await;
        fixture.ring.advance(SECOND * 100).await;

        let called_at = fixture.ring.elapsed();
        fixture.add(KEY).await;
        assert!(fixture.ring.elapsed() - called_at < MILLISECOND * 100);

        assert!(jobs_of(&fixture, KEY).await[1].obstacle.as_ref().unwrap().contains("about to move"));
        assert!(fixture.handler.runs("new").is_empty());
        assert!(!fixture.has_alert("cannot start"));
    };

    tokio::join!(fixture.drain_owner(KEY), call_meanwhile);
    fixture.ring.advance(SECOND).await;

    assert_eq!(results_of(&fixture, KEY).await, ["long=1", "new=1"]);
    assert_eq!(fixture.handler.runs("long").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_outlasts_the_grace_starts_again_on_the_next_owner() {
    let fixture = Fixture::three_nodes().await;
    start_job(&fixture, KEY, "pay", json!({"label": "job", "attempts": 1, "sleep_ms": 100_000})).await;

    let started_at = fixture.ring.elapsed();
    fixture.ring.leave(&fixture.owner(KEY)).await.unwrap();
    assert!((SECOND * 20..SECOND * 23).contains(&(fixture.ring.elapsed() - started_at)));

    fixture.ring.advance(SECOND * 110).await;
    assert_eq!(results_of(&fixture, KEY).await, ["pay=1"]);
    assert_eq!(fixture.handler.runs("job").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn jobs_start_again_when_the_target_of_the_move_crashes() {
    let fixture = Fixture::new(2);
    fixture.start(&["a"]).await;
    start_jobs(&fixture, "first").await;

    fixture.service().start_in(&fixture.ring, "b").await.unwrap();
    fixture.ring.advance(SECOND * 3).await;
    fixture.ring.crash("b").await;
    fixture.ring.advance(SECOND * 6).await;

    for key in &keys()[..8] {
        start_job(&fixture, key, "second", json!({"label": "second"})).await;
    }

    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.handler.runs("second").len(), 8);
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_of_all_nodes_waits_for_a_job_that_outlasts_the_timeout_of_a_drain() {
    let fixture = Fixture::with_data_dir(1);
    fixture.configure(3, Consistency::Quorum).await;
    fixture.start_with(&THREE, |service| service.job_grace(SECOND * 600)).await;

    start_job(&fixture, KEY, "long", json!({"label": "long", "sleep_ms": 200_000})).await;
    fixture.ring.advance(SECOND).await;

    join_all(THREE.map(async |name| fixture.ring.leave(name).await.unwrap())).await;
    join_all(THREE.map(async |name| fixture.service().start_in(&fixture.ring, name).await.unwrap())).await;
    fixture.ring.settled().await;
    fixture.ring.advance(SECOND * 2).await;

    assert_eq!(results_of(&fixture, KEY).await, ["long=1"]);
    assert_eq!(fixture.handler.runs("long").len(), 1);
}

/// `a` owns the partition, and minutes pass between two chunks of its full sync to `b`.
async fn ring_without_successor() -> Fixture {
    let limits = FullSyncLimits { parallel: 1, bytes_per_second: 200 };
    let fixture = Fixture::with(TestRing::builder().partitions(1).full_sync_limits(limits));
    fixture.start(&["a"]).await;

    for key in &keys()[..20] {
        fixture.run(key, json!({"padding_bytes": 100_000})).await.unwrap();
    }

    fixture.service().start_in(&fixture.ring, "b").await.unwrap();
    fixture.ring.advance(SECOND * 10).await;

    fixture
}

#[tokio::test(start_paused = true)]
async fn a_drain_that_times_out_waits_for_its_jobs_within_the_grace_and_starts_no_other() {
    // The drain times out after 60 s, and the grace is 20 s.
    for (job_seconds, drain_seconds) in [(1, 60), (70, 70), (200, 80)] {
        let fixture = ring_without_successor().await;
        start_job(&fixture, KEY, "long", json!({"label": "long", "sleep_ms": job_seconds * 1000})).await;
        let started_at = fixture.ring.elapsed();

        let drain = async {
            assert!(matches!(fixture.ring.leave("a").await, Err(NodeError::DrainIncomplete)));
            assert_eq!((fixture.ring.elapsed() - started_at).as_secs(), drain_seconds);
        };

        let start_late_job = async {
            fixture.ring.advance(SECOND * 65).await;

            if drain_seconds > 65 {
                start_job(&fixture, KEY, "late", json!({"label": "late"})).await;
            }
        };

        tokio::join!(drain, start_late_job);
        assert!(fixture.handler.runs("late").is_empty());
    }
}
