//! Timers fire once and never early, wherever their key is by then.

use std::time::Duration;

use futures::future::join_all;
use nats_ring::internals::rpc::server::ServerLimits;
use nats_ring::testing::TestNode;
use nats_ring::types::{Consistency, Time};
use serde_json::json;

use super::fixture::{Fixture, HANGING, MILLISECOND, SECOND, THREE, TIMER, run_on};

/// Sets a timer, and returns the earliest time at which it may fire.
async fn set_timer(fixture: &Fixture, key: &str, delay: Duration) -> Time {
    let due_at = fixture.ring.clock().now() + delay;
    fixture.run(key, json!({"timer_ms": delay.as_millis() as u64})).await.unwrap();

    due_at
}

async fn assert_fires_once_at(fixture: &Fixture, key: &str, due_at: Time) {
    fixture.ring.advance(due_at.since(fixture.ring.clock().now()) + SECOND * 5).await;

    let runs = fixture.handler.runs(TIMER);
    let times: Vec<Time> = runs.iter().filter(|run| run.key == key).map(|run| run.at).collect();
    assert!(matches!(times[..], [at] if at >= due_at && at < due_at + MILLISECOND * 100), "{times:?}, not {due_at:?}");

    assert_eq!(fixture.account(key).await.timers_fired, 1);
    assert_eq!(fixture.client().get(key).await.unwrap().unwrap().timer, None);
}

#[tokio::test(start_paused = true)]
async fn a_timer_fires_once_on_time_unless_it_is_cancelled_or_replaced() {
    let fixture = Fixture::three_nodes().await;

    for key in ["cancelled", "deleted", "postponed", "advanced"] {
        set_timer(&fixture, key, SECOND * 2).await;
    }

    fixture.run("cancelled", json!({"cancels_timer": true})).await.unwrap();
    fixture.client().delete("deleted").await.unwrap();
    let postponed = set_timer(&fixture, "postponed", SECOND * 3).await;
    let advanced = set_timer(&fixture, "advanced", SECOND).await;

    let kept = set_timer(&fixture, "kept", SECOND * 2).await;
    fixture.run("kept", json!({"deletes": true})).await.unwrap();

    assert_fires_once_at(&fixture, "postponed", postponed).await;
    assert_fires_once_at(&fixture, "advanced", advanced).await;
    assert_fires_once_at(&fixture, "kept", kept).await;
    assert_eq!(fixture.handler.runs(TIMER).len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_running_turn_can_replace_a_timer_that_is_already_due() {
    let fixture = Fixture::three_nodes().await;
    set_timer(&fixture, "key", MILLISECOND * 50).await;

    let due_at = fixture.ring.clock().now() + MILLISECOND * 1200;
    fixture.run("key", json!({"sleep_ms": 200, "timer_ms": 1000})).await.unwrap();

    assert_fires_once_at(&fixture, "key", due_at).await;
}

#[tokio::test(start_paused = true)]
async fn a_timer_keeps_its_time_through_a_crash_a_full_sync_and_moves() {
    let fixture = Fixture::three_nodes().await;
    let due_at = set_timer(&fixture, "key", SECOND * 60).await;

    fixture.crash_owner("key").await;
    fixture.drain_owner("key").await;

    let last = fixture.owner("key");
    fixture.start(&["d"]).await;
    fixture.ring.leave(&last).await.unwrap();

    assert_fires_once_at(&fixture, "key", due_at).await;
}

#[tokio::test(start_paused = true)]
async fn a_timer_that_becomes_due_without_an_owner_fires_once_after_the_takeover() {
    let fixture = Fixture::three_nodes().await;
    set_timer(&fixture, "key", SECOND).await;

    for _ in 0..2 {
        fixture.crash_owner("key").await;
        fixture.ring.advance(SECOND).await;

        assert_eq!(fixture.handler.runs(TIMER).len(), 1);
        assert_eq!(fixture.account("key").await.timers_fired, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn timers_keep_their_times_through_a_restart_of_all_nodes() {
    let fixture = Fixture::with_data_dir(2);
    fixture.configure(3, Consistency::Quorum).await;
    fixture.start(&THREE).await;

    let in_checkpoint = set_timer(&fixture, "in checkpoint", SECOND * 70).await;
    fixture.ring.advance(SECOND * 25).await;
    let in_log = set_timer(&fixture, "in log", SECOND * 50).await;

    fixture.crash_all().await;
    fixture.ring.advance(SECOND * 10).await;
    fixture.start(&THREE).await;

    assert_fires_once_at(&fixture, "in checkpoint", in_checkpoint).await;
    assert_fires_once_at(&fixture, "in log", in_log).await;
}

#[tokio::test(start_paused = true)]
async fn a_failing_timer_backs_off_raises_an_alert_and_commits_once() {
    let fixture = Fixture::new(1);
    fixture.start(&["a"]).await;
    fixture.handler.set_fails_timers(true);
    set_timer(&fixture, "key", SECOND).await;

    let alert = "the timer of key 'key' keeps failing";
    fixture.until("the alert is raised", || fixture.has_alert(alert)).await;
    assert!(fixture.has_alert("the mail server is down"));

    let runs = fixture.handler.runs(TIMER);
    let delays_ms: Vec<_> = runs.windows(2).map(|pair| pair[1].at.since(pair[0].at).as_millis()).collect();
    assert_eq!(delays_ms[..2], [100, 200]);
    assert!(runs.iter().all(|run| run.id == runs[0].id));
    assert_eq!(fixture.add("key").await, 1, "calls continue");
    assert_eq!(fixture.handler.runs(TIMER).len(), runs.len(), "a call does not cut the backoff short");

    fixture.handler.set_fails_timers(false);
    fixture.until("the alert ends", || !fixture.has_alert(alert)).await;
    assert_eq!(fixture.account("key").await.timers_fired, 1);
}

#[tokio::test(start_paused = true)]
async fn more_timers_than_may_run_at_once_all_fire() {
    let fixture = Fixture::new(4);
    fixture.start(&["a", "b"]).await;

    let keys: Vec<String> = (0..300).map(|number| format!("key-{number}")).collect();
    join_all(keys.iter().map(|key| set_timer(&fixture, key, SECOND))).await;
    fixture.ring.advance(SECOND * 2).await;

    assert_eq!(fixture.handler.runs(TIMER).len(), keys.len());
}

/// Keeps `callers` calls in flight for one key, of which four may wait, and returns how late its timer fires.
async fn lateness_under(callers: usize) -> Duration {
    let fixture = Fixture::new(1);
    let limited = TestNode::new("a").limits(ServerLimits { parked: 16, ..ServerLimits::default() });
    let node = fixture.service().start_in(&fixture.ring, limited).await.unwrap();
    fixture.ring.settled().await;

    let due_at = set_timer(&fixture, "key", MILLISECOND * 505).await;
    let call_until_end = async || {
        while fixture.ring.clock().now() < due_at + SECOND * 2 {
            if run_on(&node, "key", json!({"sleep_ms": 50})).await.is_err() {
                fixture.ring.advance(MILLISECOND * 10).await;
            }
        }
    };

    join_all((0..callers).map(|_| call_until_end())).await;
    fixture.until("the timer fires", || !fixture.handler.runs(TIMER).is_empty()).await;
    assert_eq!(fixture.account("key").await.timers_fired, 1);

    fixture.handler.runs(TIMER)[0].at.since(due_at)
}

#[tokio::test(start_paused = true)]
async fn a_hot_key_does_not_starve_its_timer_even_if_its_queue_is_always_full() {
    for callers in [3, 8] {
        let lateness = lateness_under(callers).await;
        assert!(lateness < MILLISECOND * 250, "{lateness:?} late under {callers} callers");
    }
}

#[tokio::test(start_paused = true)]
async fn timers_that_keep_hanging_delay_neither_other_timers_nor_an_operators_read() {
    let fixture = Fixture::new(4);
    fixture.start(&["a"]).await;

    let keys = Vec::from_iter((0..600).map(|number| format!("{HANGING}-{number}")));
    join_all(keys.iter().map(|key| set_timer(&fixture, key, SECOND))).await;
    fixture.ring.advance(SECOND * 2).await;

    let running = fixture.handler.runs(TIMER)[0].key.clone();
    assert_eq!(fixture.client().get(&running).await.unwrap().unwrap().timer, Some(Duration::ZERO));

    fixture.until("the alert is raised", || fixture.has_alert("keeps failing")).await;
    fixture.ring.advance(SECOND * 400).await;

    for number in 0..5 {
        let key = format!("healthy-{number}");
        let due_at = set_timer(&fixture, &key, SECOND * 2).await;
        assert_fires_once_at(&fixture, &key, due_at).await;
    }
}
