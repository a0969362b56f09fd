//! Jobs whose node crashes while they run.

use std::time::Duration;

use futures::future::join_all;
use nats_ring::testing::TestRing;
use serde_json::json;

use super::fixture::{Fixture, SECOND, THREE};
use super::jobs::{gaps_between_runs, jobs_of, results_of, start_job};

const KEY: &str = "key";
const DAY_MS: u64 = 86_400_000;

async fn start_endless_job(fixture: &Fixture) {
    let script = json!({"label": "job", "attempts": 2, "sleep_ms": DAY_MS, "timeout_ms": DAY_MS});

    start_job(fixture, KEY, "pay", script).await;
}

/// Waits for up to a simulated hour and a bit until the job runs, and then replaces its node.
async fn crash_during_attempt(fixture: &Fixture) {
    for _ in 0..4000 {
        if fixture.handler.running_jobs() > 0 {
            let owner = fixture.owner(KEY);
            fixture.ring.crash(&owner).await;

            return fixture.start(&[&owner]).await;
        }

        fixture.ring.advance(SECOND).await;
    }

    panic!("the job does not start");
}

#[tokio::test(start_paused = true)]
async fn a_job_that_kills_each_node_backs_off_raises_an_alert_and_ends_with_an_error() {
    // Long leases make the hours cheap.
    let fixture = Fixture::with(TestRing::builder().partitions(1).lease(SECOND * 20));
    fixture.start_with(&THREE, |service| service.job_grace(Duration::ZERO)).await;
    start_endless_job(&fixture).await;

    for crashes in 1..=12 {
        crash_during_attempt(&fixture).await;

        if crashes == 4 {
            fixture.ring.advance(SECOND * 30).await;
            assert!(fixture.has_alert("the job 'pay' of key 'key' is held back, because its node failed 4 times"));
            assert_eq!(jobs_of(&fixture, KEY).await[0].attempts, 0);
        }
    }

    fixture.ring.advance(SECOND * 5).await;
    let error = "pay=attempt 2 of 2 failed: its node failed 12 times while this job was due or running";
    assert_eq!(results_of(&fixture, KEY).await, [error]);

    let gaps = gaps_between_runs(&fixture, "job");
    let [.., fourth_last, _, _, last] = gaps[..] else { panic!("{gaps:?}") };
    assert!(fourth_last >= SECOND * 1800 && last < SECOND * 3700, "{gaps:?}");
}

#[tokio::test(start_paused = true)]
async fn a_finished_attempt_erases_the_suspicion() {
    let fixture = Fixture::three_nodes().await;
    let script = json!({"label": "job", "sleep_ms": 60_000, "failures": 1});
    start_job(&fixture, KEY, "pay", script).await;

    crash_during_attempt(&fixture).await;
    fixture.ring.advance(SECOND * 70).await;
    crash_during_attempt(&fixture).await;
    fixture.ring.advance(SECOND).await;

    assert_eq!(fixture.handler.running_jobs(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_move_and_a_planned_restart_keep_the_suspicion_but_count_no_crash() {
    let fixture = Fixture::with_data_dir(1);
    fixture.start(&THREE).await;
    start_endless_job(&fixture).await;
    crash_during_attempt(&fixture).await;

    let owner = fixture.owner(KEY);
    fixture.drain_owner(KEY).await;
    fixture.start(&[&owner]).await;

    join_all(THREE.map(async |name| fixture.ring.leave(name).await.unwrap())).await;
    join_all(THREE.map(async |name| fixture.service().start_in(&fixture.ring, name).await.unwrap())).await;
    fixture.ring.settled().await;
    fixture.ring.advance(SECOND * 2).await;
    assert_eq!((fixture.handler.running_jobs(), &jobs_of(&fixture, KEY).await[0].last_error), (1, &None));

    crash_during_attempt(&fixture).await;
    let [job] = &jobs_of(&fixture, KEY).await[..] else { panic!() };
    assert!(job.next_attempt > SECOND * 15 && job.last_error.as_ref().unwrap().contains("2 times"), "{job:?}");

    assert!(fixture.client().retry_job(KEY, "pay").await.unwrap());
    crash_during_attempt(&fixture).await;
    assert!(jobs_of(&fixture, KEY).await[0].next_attempt > SECOND * 75);
}
