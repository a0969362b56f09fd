//! A key has several timers by name, which fire in the order of their deadlines.

use std::collections::BTreeSet;

use serde_json::json;

use super::fixture::{Fixture, MILLISECOND, SECOND, TIMER, assert_fails};

/// The timer without a name is listed as "".
fn fired(fixture: &Fixture) -> Vec<String> {
    fixture.handler.runs(TIMER).into_iter().map(|run| run.timer_name.unwrap_or_default()).collect()
}

async fn pending(fixture: &Fixture) -> Vec<String> {
    fixture.client().inspect("key").await.unwrap().timers.into_keys().collect()
}

#[tokio::test(start_paused = true)]
async fn timers_fire_on_time_after_a_crash_and_each_has_its_own_id() {
    let fixture = Fixture::three_nodes().await;
    let set_at = fixture.ring.clock().now();

    let timers = json!([["last", 50_000], ["first", 30_000], ["cancelled", 35_000], ["moved", 1000]]);
    fixture.run("key", json!({"timer_ms": 40_000, "timers": timers})).await.unwrap();
    fixture.run("key", json!({"timers": [["cancelled", null], ["absent", null], ["moved", 45_000]]})).await.unwrap();

    fixture.crash_owner("key").await;
    assert_eq!(pending(&fixture).await, ["first", "last", "moved"]);
    fixture.ring.advance(SECOND * 60).await;

    let runs = fixture.handler.runs(TIMER);
    assert_eq!(fired(&fixture), ["first", "", "moved", "last"]);
    assert_eq!(Vec::from_iter(runs.iter().map(|run| run.at.since(set_at).as_secs())), [30, 40, 45, 50]);
    assert_eq!(BTreeSet::from_iter(runs.iter().map(|run| run.id)).len(), 4);
}

#[tokio::test(start_paused = true)]
async fn overdue_timers_wait_behind_a_failing_one_and_keep_their_order_in_a_snapshot() {
    let fixture = Fixture::new(1);
    fixture.start(&["a"]).await;
    fixture.handler.set_fails_timers(true);

    fixture.run("key", json!({"timer_ms": 20, "timers": [["x", 30], ["z", 10], ["y", 40]]})).await.unwrap();
    fixture.until("the alert", || fixture.has_alert("the timer 'z' of key 'key' keeps failing")).await;

    fixture.start(&["b"]).await;
    fixture.ring.leave("a").await.unwrap();
    fixture.handler.set_fails_timers(false);
    fixture.ring.advance(SECOND * 31).await;

    let mut order = fired(&fixture);
    order.dedup();
    assert_eq!(order, ["z", "", "x", "y"]);
}

#[tokio::test(start_paused = true)]
async fn setting_a_later_timer_does_not_end_the_backoff_of_a_failing_one() {
    let fixture = Fixture::three_nodes().await;
    fixture.handler.set_fails_timers(true);
    fixture.run("key", json!({"timers": [["failing", 0]]})).await.unwrap();

    for _ in 0..50 {
        fixture.run("key", json!({"timers": [["idle", 60_000]]})).await.unwrap();
        fixture.ring.advance(MILLISECOND * 20).await;
    }

    assert_eq!(fired(&fixture).len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_key_has_at_most_64_named_timers_with_valid_names() {
    let fixture = Fixture::three_nodes().await;
    let full = Vec::from_iter((0..64).map(|number| (number.to_string(), 60_000)));
    fixture.run("key", json!({"timer_ms": 60_000, "timers": full})).await.unwrap();

    for (name, delay_ms, code, cause) in [
        ("another".to_owned(), 1, "too_large", "65 named timers, over the limit of 64"),
        (String::new(), 1, "internal", "invalid timer name"),
        ("x".repeat(129), 1, "internal", "1 to 128 bytes"),
        ("0".to_owned(), u64::MAX, "internal", "ten years"),
    ] {
        assert_fails(fixture.run("key", json!({"add": 1, "timers": [[name, delay_ms]]})).await, code, cause);
    }

    assert_eq!(fixture.run("key", json!({"timers": [["another", 60_000], ["0", null]]})).await.unwrap(), 0);
    assert_eq!(pending(&fixture).await.len(), 64);

    fixture.run("key", json!({"cancels_named_timers": true, "timers": [["1", 60_000]]})).await.unwrap();
    assert_eq!(pending(&fixture).await, ["1"]);
    assert!(fixture.client().get("key").await.unwrap().unwrap().timer.is_some());

    fixture.client().delete("key").await.unwrap();
    assert_eq!(fixture.client().get("key").await.unwrap(), None);
}
