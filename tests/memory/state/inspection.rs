//! An operator reads, lists, repairs and deletes state with `StateClient`.

use std::time::Duration;

use nats_ring::state::EventKind;
use serde_json::json;

use super::fixture::{Fixture, MILLISECOND, SECOND, THREE, assert_fails};

#[tokio::test(start_paused = true)]
async fn get_and_delete_cover_state_and_timer_without_calling_the_handler() {
    let fixture = Fixture::three_nodes().await;
    let client = fixture.client();
    assert_eq!(client.get("key").await, Ok(None));
    assert_eq!(client.delete("key").await, Ok(false));

    fixture.run("key", json!({"add": 7, "timer_ms": 60_000})).await.unwrap();
    fixture.ring.advance(SECOND * 10).await;

    let held = client.get("key").await.unwrap().unwrap();
    assert_eq!(held.state.unwrap(), r#"{"count":7,"timers_fired":0,"padding":"","ratio":0.0}"#);
    assert!((SECOND * 49..=SECOND * 50).contains(&held.timer.unwrap()), "{:?}", held.timer);

    assert_eq!(client.delete("key").await, Ok(true));
    fixture.crash_owner("key").await;

    assert_eq!(fixture.client().get("key").await, Ok(None));
    assert_eq!(fixture.handler.runs("").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn pages_of_any_size_list_each_matching_key_once_in_order() {
    let fixture = Fixture::new(8);
    fixture.start(&THREE).await;
    let client = fixture.client();

    let expected: Vec<String> = (0..30).map(|number| format!("cart:{number:02}")).collect();
    for key in expected.iter().map(String::as_str).chain(["car", "cart", "carts", "a", "z"]) {
        fixture.add(key).await;
    }

    for limit in [1, 7, 30, 1000] {
        let mut listed: Vec<String> = Vec::new();

        for pages_left in (0..expected.len().div_ceil(limit)).rev() {
            let page = client.list("cart:", listed.last().map(String::as_str), limit).await.unwrap();

            assert_eq!(page.has_more, pages_left > 0, "limit {limit}");
            listed.extend(page.keys.into_iter().map(|summary| summary.key));
        }

        assert_eq!(listed, expected, "limit {limit}");
    }

    assert_eq!(client.list("cart:", Some("a"), 100).await.unwrap().keys.len(), 30);
    assert!(client.list("cart:", Some("d"), 100).await.unwrap().keys.is_empty());
    assert_fails(client.list("", None, 0).await, "bad_request", "expected 1 to 1000");
}

#[tokio::test(start_paused = true)]
async fn a_key_with_only_a_timer_is_listed() {
    let fixture = Fixture::new(2);
    fixture.start(&["a"]).await;
    fixture.run("key", json!({"timer_ms": 5000})).await.unwrap();

    let page = fixture.client().list("", None, 10).await.unwrap();
    assert_eq!(page.keys.len(), 1);
    assert_eq!(page.keys[0].state_bytes, 0);
    assert_eq!(page.keys[0].timer, Some(SECOND * 5));
}

#[tokio::test(start_paused = true)]
async fn failing_timers_and_publishes_are_listed_and_explained_until_they_succeed() {
    let fixture = Fixture::three_nodes().await;
    let client = fixture.client();
    let failing = async |after| {
        let page = client.list_failing("", after, 10).await.unwrap();
        Vec::from_iter(page.keys.into_iter().map(|summary| summary.key))
    };

    fixture.handler.set_fails_timers(true);
    fixture.run("healthy", json!({"add": 1, "timer_ms": 3_600_000})).await.unwrap();
    fixture.run("publisher", json!({"publish": [["unstored.x", "1"], ["unstored.y", "2"]]})).await.unwrap();
    fixture.run("timed", json!({"timer_ms": 0})).await.unwrap();
    fixture.ring.advance(SECOND * 2).await;

    assert_eq!(failing(None).await, ["publisher", "timed"]);
    assert_eq!(failing(Some("publisher")).await, ["timed"]);

    for (key, kind, count, cause) in
        [("timed", EventKind::Timer, 1, "mail server"), ("publisher", EventKind::Publish, 2, "unstored.x")]
    {
        let work = &client.inspect(key).await.unwrap().waiting[0];

        assert_eq!((work.kind, work.count, work.attempts), (kind, count, 5), "{work:?}");
        assert!(work.last_error.as_ref().unwrap().contains(cause), "{work:?}");
        assert!((SECOND..SECOND * 2).contains(&work.next_attempt), "{work:?}");
    }

    fixture.handler.set_fails_timers(false);
    client.purge("publisher").await.unwrap();
    fixture.ring.advance(SECOND * 2).await;
    assert!(failing(None).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_report_has_the_last_turns_and_the_calls_behind_the_running_one() {
    let fixture = Fixture::new(1);
    fixture.start(&["a"]).await;
    fixture.run("key", json!({"add": 1, "sleep_ms": 40})).await.unwrap();
    fixture.run("key", json!({"fails": "sold_out"})).await.unwrap_err();

    let inspect = async {
        fixture.ring.advance(SECOND).await;
        fixture.client().inspect("key").await.unwrap()
    };

    let slow = || fixture.run("key", json!({"sleep_ms": 1500}));
    let (report, ..) = futures::join!(inspect, slow(), slow(), slow());

    let turns = Vec::from_iter(report.turns.iter().map(|turn| (turn.outcome.as_str(), turn.duration)));
    assert_eq!(turns, [("running", SECOND), ("sold_out", Duration::ZERO), ("ok", MILLISECOND * 40)]);
    assert_eq!((report.waiting[0].name.as_deref(), report.waiting[0].count), (Some("run"), 2));
}

#[tokio::test(start_paused = true)]
async fn set_waits_for_the_running_turn_keeps_the_timer_and_takes_only_json() {
    let fixture = Fixture::three_nodes().await;
    let client = fixture.client();

    let repair = async {
        fixture.ring.advance(MILLISECOND * 100).await;
        client.set("key", "\u{feff} [1.10]\r\n").await.unwrap();
    };

    let (turn, ()) =
        futures::join!(fixture.run("key", json!({"add": 1, "sleep_ms": 200, "timer_ms": 600_000})), repair);
    assert_eq!(turn, Ok(1));

    for (json, cause) in [("", "not valid JSON"), ("1,\"key\":2", "not valid JSON"), ("null\n", "cannot be null")] {
        assert_fails(client.set("key", json).await, "bad_request", cause);
    }

    fixture.crash_owner("key").await;
    let held = fixture.client().get("key").await.unwrap().unwrap();
    assert_eq!((held.state.as_deref(), held.timer.is_some()), (Some("[1.10]"), true));
}

#[tokio::test(start_paused = true)]
async fn the_alert_for_a_failing_timer_names_its_key_throughout_a_move() {
    let fixture = Fixture::new(2);
    fixture.start(&["a"]).await;

    let key = (0..).map(|number| format!("k{number}")).find(|key| fixture.any_node().partition_for(key).get() == 1);
    let key = key.unwrap();
    let is_named = || fixture.has_alert(&format!("the timer of key '{key}'"));

    fixture.handler.set_fails_timers(true);
    fixture.run(&key, json!({"timer_ms": 0})).await.unwrap();
    fixture.until("the alert is raised", is_named).await;

    fixture.start(&["b"]).await;
    assert_eq!(fixture.owner(&key), "b");

    for second in 0..60 {
        assert!(is_named(), "after {second} s");
        fixture.ring.advance(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_repair_ends_the_backoff_of_a_failing_timer() {
    let fixture = Fixture::new(1);
    fixture.start(&["a"]).await;
    fixture.run("key", json!({"add": 1, "timer_ms": 1000})).await.unwrap();

    let client = fixture.client();
    let readable = client.get("key").await.unwrap().unwrap().state.unwrap();
    client.set("key", "false").await.unwrap();
    fixture.ring.advance(SECOND * 60).await;

    client.set("key", &readable).await.unwrap();
    fixture.ring.advance(SECOND * 2).await;
    assert_eq!(fixture.account("key").await.timers_fired, 1);
}
