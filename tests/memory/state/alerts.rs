//! When `state-stalled` is raised, for work that fails or hangs, on an idle and on a busy ring.

use std::time::Duration;

use serde_json::{Value, json};

use super::fixture::{Fixture, HANGING, MILLISECOND, SECOND};

/// A node evaluates its alerts once a second.
const PRECISION: Duration = Duration::from_secs(2);

/// The time from a call with this script to the alert. On a busy ring, other keys' calls and sends succeed meanwhile.
async fn time_to_alert(key: &str, script: Value, cause: &str, is_busy: bool) -> Duration {
    let fixture = Fixture::new(1);
    fixture.start(&["a"]).await;
    fixture.handler.set_fails_timers(key == "failing");

    fixture.run(key, script).await.unwrap();
    let started_at = fixture.ring.elapsed();

    while !fixture.has_alert(cause) {
        assert!(fixture.ring.elapsed() < started_at + SECOND * 300, "no alert says '{cause}'");

        if is_busy {
            fixture.run("busy", json!({"send": [["other", "run", {"add": 1}]]})).await.unwrap();
        }

        fixture.ring.advance(MILLISECOND * 100).await;
    }

    fixture.ring.elapsed() - started_at
}

async fn assert_alert_after(expected: Duration, key: &str, script: Value, cause: &str) {
    for is_busy in [false, true] {
        let measured = time_to_alert(key, script.clone(), cause, is_busy).await;

        assert!((expected..=expected + PRECISION).contains(&measured), "{cause}: {measured:?}, busy: {is_busy}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_timer_or_send_is_reported_after_15_seconds_and_an_unstored_message_after_10() {
    let failing_send = json!({"send": [["target", "run", {"fails": "internal"}]]});
    let unstored_message = json!({"publish": [["unstored.x", ""]]});

    assert_alert_after(SECOND * 15, "failing", json!({"timer_ms": 0}), "the timer of key 'failing'").await;
    assert_alert_after(SECOND * 15, "source", failing_send, "to key 'target' keeps failing").await;
    assert_alert_after(SECOND * 10, "source", unstored_message, "is not published").await;
}

#[tokio::test(start_paused = true)]
async fn work_that_hangs_is_reported_10_seconds_after_its_first_timeout() {
    let hanging_send = json!({"send": [["target", "run", {"sleep_ms": 3_600_000}]]});

    assert_alert_after(SECOND * 20, HANGING, json!({"timer_ms": 0}), "the timer of key 'hanging'").await;
    assert_alert_after(SECOND * 20, "source", hanging_send, "to key 'target' keeps failing").await;
}
