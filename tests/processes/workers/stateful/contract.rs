//! What a stateful worker receives, and what its responses do.

use futures::future::join_all;
use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing, assert_error};
use super::streams::{CONSUME, ring_with_orders};
use crate::common::eventually::eventually;
use crate::workers::fixture::{LIMIT, get, shows, until};

#[tokio::test]
async fn concurrent_calls_of_one_key_run_one_at_a_time() {
    let ring = StatefulRing::start(3, &format!("{PATIENT} --call-timeout 60s"), SCRIPTED).await;

    let add = async |number: usize| {
        let body = json!({ "key": "hot", "by": 1, "sleep": 0.002 });
        ring.call(["w1", "w2", "w3"][number % 3], "add", &body).await.json()["count"].as_u64()
    };

    let mut counts = join_all((0..200).map(add)).await;
    counts.sort_unstable();

    assert_eq!(counts, Vec::from_iter((1..=200).map(Some)));
}

#[tokio::test]
async fn a_request_id_gets_the_same_reply_through_any_node_and_interface() {
    let ring = StatefulRing::start(2, PATIENT, SCRIPTED).await;
    let id = [("Idempotency-Key", "order-7")];
    let body = br#"{"key":"a","by":2}"#;

    assert_eq!(ring.call_with("w1", "add", &id, body).await.json(), json!({ "count": 2 }));
    assert_eq!(ring.add("w1", "a", 10).await, 12);
    assert_eq!(ring.call_with("w2", "add", &id, body).await.json(), json!({ "count": 2 }));

    let mut headers = async_nats::HeaderMap::new();
    headers.insert("Idempotency-Key", "order-7");

    let over_nats = ring.billing.client.request_with_headers("billing.add", headers, body[..].into()).await.unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&over_nats.payload).unwrap(), json!({ "count": 2 }));

    assert_error(&ring.call_with("w2", "add", &id, br#"{"key":"a","by":3}"#).await, "request_id_reused", "different");
    assert_eq!(ring.state("w1", "a").await, 12);
}

#[tokio::test]
async fn the_worker_gets_json_with_the_exact_key_state_and_body() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let key = "é \"\r\n/%41";

    ring.respond("w1", key, r#"{"state":12345678901234567890123.10}"#).await;
    let echo = ring.call("w1", "echo", &json!({ "key": key, "list": [1, null] })).await;

    assert_eq!(echo.header("content-type"), "application/json");
    assert!(echo.text().contains(r#""state":12345678901234567890123.10"#), "{}", echo.text());

    let echo = echo.json();
    assert_eq!((&echo["type"], &echo["turn"]["key"]), (&json!("application/json"), &json!(key)));
    assert_eq!(echo["turn"]["body"]["list"], json!([1, null]));

    let binary = ring.call_with("w1", "echo?key=b", &[], b"\xff\x00").await.json();
    assert_eq!((&binary["turn"]["body_base64"], &binary["turn"]["state"]), (&json!("/wA="), &Value::Null));

    let malformed = ring.call_with("w1", "add?key=b", &[("content-type", "application/json")], br#"{"by":2,}"#).await;
    assert_error(&malformed, "bad_request", "not valid JSON");

    let with_mark = ring.call_with("w1", "add", &[], b"\xef\xbb\xbf{\"key\":\"c\",\"by\":1}\r\n").await;
    assert_eq!(with_mark.json(), json!({ "count": 1 }));

    for internal in ["$delete", "%24delete", "$timer", "missing"] {
        assert_error(
            &ring.call_with("w1", &format!("{internal}?key=c"), &[], b"\0").await,
            "bad_request",
            "unknown operation",
        );
    }
}

#[tokio::test]
async fn a_bad_or_oversized_response_changes_nothing_and_its_error_names_the_cause() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --publish events.>"), SCRIPTED).await;
    ring.add("w1", "a", 7).await;

    for (status, text, filler, code, cause) in [
        (200, r#"{"state":1,"count":1}"#, 0, "internal", "unknown field `count`"),
        (200, r#"{"state":1"#, 0, "internal", "EOF"),
        (200, "<html>", 0, "internal", "not a JSON object"),
        (200, r#"{"state":1,"timer":1e12}"#, 0, "internal", "ten years"),
        (200, r#"{"state":1,"publish":[{"subject":"other.a"}]}"#, 0, "internal", "allows only events.>"),
        (200, r#"{"state":1,"publish":[{"subject":"events.a b"}]}"#, 0, "internal", "without wildcards, spaces"),
        (200, r#"{"state":"FILLER"}"#, 800_000, "too_large", "over the limit of 786432 bytes"),
        (200, r#"{"state":1,"reply":"FILLER"}"#, 800_000, "too_large", "the reply has"),
        (200, r#"{"state":"FILLER"}"#, 2_000_000, "too_large", "response is over the limit"),
        (409, r#"{"state":1}"#, 0, "precondition_failed", "responded with 409"),
        (500, r#"{"state":1}"#, 0, "internal", "responded with 500"),
    ] {
        let answer =
            ring.call("w1", "respond", &json!({ "key": "a", "status": status, "text": text, "filler": filler })).await;

        assert_error(&answer, code, cause);
        assert_eq!(ring.state("w1", "a").await, 7, "{text}");
    }

    let writing_read = ring.call("w1", "peek", &json!({ "key": "a", "text": r#"{"state":1}"# })).await;
    assert_error(&writing_read, "internal", "declared as a read");
    assert_eq!(ring.state("w1", "a").await, 7);
}

#[tokio::test]
async fn a_null_deletes_neither_state_nor_timer_and_its_error_names_clear() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let nulls = r#"{"state":null,"timer":null}"#;

    assert_eq!(ring.respond("w1", "a", nulls).await.status, 200, "the key has nothing to lose");
    ring.respond("w1", "a", r#"{"state":100,"timer":3600}"#).await;

    assert_error(&ring.respond("w1", "a", nulls).await, "internal", r#""clear": ["state"]"#);
    assert_error(&ring.respond("w1", "a", r#"{"state":1,"timer":null}"#).await, "internal", r#""clear": ["timer"]"#);

    let report = get(ring.node("w1"), "/v1/state/a").await.json();
    assert!(report["state"] == 100 && report["timer"].is_number(), "{report}");

    assert_eq!(ring.respond("w1", "a", r#"{"state":null,"clear":["state","timer"]}"#).await.status, 200);
    assert_eq!(get(ring.node("w1"), "/v1/state/a").await.status, 404);
}

#[tokio::test]
async fn a_message_with_a_null_state_is_retried_and_never_becomes_a_dead_letter() {
    for worker in [SCRIPTED.to_owned(), format!("env BATCH=500 {SCRIPTED}")] {
        let mut ring = ring_with_orders().await;
        ring.billing.add_stream("DEAD", json!({})).await;
        ring.billing.publish("orders.a", r#"{"by":100}"#).await;
        ring.billing.publish("orders.a", r#"{"result":{"state":null},"record":true}"#).await;

        ring.spawn("w1", &format!("--partitions 1 {PATIENT} {CONSUME} --dead-letter dead.x --max-attempts 1"), &worker);
        until("the message has been retried", || ring.recorded_ids("w1", "a").len() >= 4).await;

        assert_eq!(ring.state("w1", "a").await, 100);
        assert_eq!(ring.billing.stored_count("DEAD").await, 0);
    }
}

#[tokio::test]
async fn a_call_with_an_unusable_response_runs_again_with_the_same_id_and_its_error_says_so() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let state = r#"{"state":"FILLER"}"#;

    for (key, text, filler) in [("invalid", "{", 0), ("large", state, 800_000), ("unread", state, 2_000_000)] {
        let body = json!({ "key": key, "record": true, "text": text, "filler": filler }).to_string();

        for _ in 0..2 {
            let answer = ring.call_with("w1", "respond", &[("Idempotency-Key", "7")], body.as_bytes()).await;
            assert!(answer.text().contains("the handler may have run"), "{}", answer.text());
        }

        let ids = ring.recorded_ids("w1", key);
        assert!(ids.len() == 2 && ids[0] == ids[1], "{key}: {ids:?}");
    }
}

#[tokio::test]
async fn a_call_that_outlasts_its_caller_advises_only_a_retry_with_the_same_key() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let answer = ring.call("w1", "add", &json!({ "key": "a", "by": 1, "sleep": 600 })).await;

    assert_error(&answer, "unknown", "may still be running, so retry only with the same Idempotency-Key");
}

#[tokio::test]
async fn a_result_may_repeat_the_key_of_its_turn_but_no_other() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;

    for result in [json!({ "key": "alice", "state": 1 }), json!({ "key": null, "state": 2 })] {
        let answer = ring.respond("w1", "alice", &result.to_string()).await;

        assert_eq!(answer.status, 200, "{}", answer.text());
        assert_eq!(ring.state("w1", "alice").await, result["state"]);
    }

    let misdirected = ring.respond("w1", "alice", r#"{"key":"bob","state":3}"#).await;

    assert_error(&misdirected, "internal", "alice");
    assert_error(&misdirected, "internal", "bob");
    assert_eq!([ring.state("w1", "alice").await, ring.state("w1", "bob").await], [json!(2), Value::Null]);
}

#[tokio::test]
async fn the_error_for_a_compressed_result_names_the_encoding() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let call = json!({ "key": "a", "text": r#"{"state":1}"#, "headers": { "Content-Encoding": "gzip" } });

    let answer = ring.call("w1", "respond", &call).await;

    assert_error(&answer, "internal", "gzip");
    assert_error(&answer, "internal", "compress");
    assert_eq!(ring.state("w1", "a").await, Value::Null);
}

#[tokio::test]
async fn the_error_for_a_compressed_health_response_names_the_encoding() {
    let mut ring = StatefulRing::new().await;
    std::fs::write(ring.folder_of("w1").join("zipped"), "").unwrap();

    let node = ring.spawn("w1", PATIENT, SCRIPTED);
    node.wait_exit(LIMIT).await;

    let log = node.log();
    assert!(log.lines().any(|line| line.contains("gzip") && line.contains("compress")), "{log}");
}

#[tokio::test]
async fn the_error_for_nan_or_infinity_in_a_result_names_the_value() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;

    // As Python's `json.dumps` writes them.
    for (result, cause) in [
        (r#"{"state": {"mean": NaN}}"#, "NaN"),
        (r#"{"state": 1, "timer": Infinity}"#, "Infinity"),
        (r#"{"state": 1, "reply": [-Infinity]}"#, "Infinity"),
    ] {
        assert_error(&ring.respond("w1", "a", result).await, "internal", cause);
    }

    assert_eq!(ring.state("w1", "a").await, Value::Null);
}

#[tokio::test]
async fn messages_wait_for_their_stream_and_then_arrive_in_order() {
    let ring = StatefulRing::start(2, &format!("{PATIENT} --publish events.>"), SCRIPTED).await;

    for number in 1..=5 {
        let response = json!({ "state": number, "publish": [{ "subject": "events.a", "body": { "n": number } }] });
        assert_eq!(ring.respond("w1", "a", &response.to_string()).await.status, 200);
    }

    shows(ring.node("w1"), "/v1/state/a", r#""pending_messages":5"#).await;
    shows(ring.node("w1"), "/alerts", "JetStream is not listening on events.a").await;

    ring.billing.add_stream("EVENTS", json!({})).await;
    assert_eq!(ring.stored_messages("EVENTS", 5).await, [1, 2, 3, 4, 5].map(|n| format!(r#"{{"n":{n}}}"#)));
    shows(ring.node("w1"), "/v1/state/a", r#""pending_messages":0"#).await;
}

#[tokio::test]
async fn a_stream_that_could_store_a_message_twice_raises_an_alert() {
    let mut ring = StatefulRing::new().await;
    ring.billing.add_stream("EVENTS", json!({ "no_ack": true })).await;
    ring.spawn("w1", &format!("--partitions 2 {PATIENT} --publish events.>,copies.>"), SCRIPTED);
    ring.settled().await;
    shows(ring.node("w1"), "/alerts", "stream EVENTS does not acknowledge messages").await;

    ring.respond("w1", "a", r#"{"state":1,"publish":[{"subject":"events.a"}]}"#).await;
    eventually(LIMIT, "the message is skipped", || async {
        let skip = ring.billing.command("state skip a").output().unwrap();
        skip.status.success().then_some(()).ok_or(skip)
    })
    .await;

    assert_eq!(ring.state("w1", "a").await, 1);
    assert_eq!(ring.billing.api("STREAM.INFO.EVENTS", Value::Null).await["state"]["messages"], 0);
    assert!(ring.billing.run("state skip a", 10).await.contains("no message that failed"));

    ring.billing.api("STREAM.UPDATE.EVENTS", json!({ "name": "EVENTS", "subjects": ["events.*"] })).await;
    ring.billing.add_stream("COPIES", json!({ "sources": [{ "name": "EVENTS" }] })).await;
    shows(ring.node("w1"), "/alerts", "stream COPIES has no duplicate window").await;
}

#[tokio::test]
async fn one_node_with_a_data_directory_keeps_state_replies_and_timers_through_a_kill_and_a_drain() {
    let mut ring = StatefulRing::new().await;
    let flags = format!("--partitions 8 --worker-timeout 20s --sync --data-dir {}", ring.folder_of("data").display());
    let id = [("Idempotency-Key", "first")];
    let body = br#"{"key":"a","by":2}"#;

    ring.spawn("w1", &flags, SCRIPTED);
    ring.settled().await;

    assert_eq!(ring.call_with("w1", "add", &id, body).await.json()["count"], 2);
    assert_eq!(ring.respond("w1", "b", r#"{"state":1,"timer":2}"#).await.status, 200);

    ring.node("w1").kill9();
    ring.spawn("w1", &flags, SCRIPTED);
    ring.settled().await;

    ring.wait_for_state("w1", "b", json!(1001)).await;
    assert_eq!(ring.add("w1", "a", 1).await, 3);

    ring.node("w1").drain(LIMIT).await;
    ring.spawn("w1", &flags, SCRIPTED);
    ring.settled().await;

    assert_eq!(ring.call_with("w1", "add", &id, body).await.json()["count"], 2);
    assert_eq!((ring.state("w1", "a").await, ring.state("w1", "b").await), (json!(3), json!(1001)));
    assert!(ring.billing.run("on-loss", 0).await.contains("wait"));
}

#[tokio::test]
async fn a_full_partition_warns_first_and_then_rejects_only_growth() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --state-quota 100KB"), SCRIPTED).await;
    let store = async |bytes: usize| {
        ring.call("w1", "respond", &json!({ "key": "a", "text": r#"{"state":"FILLER"}"#, "filler": bytes })).await
    };

    assert_eq!(store(90_000).await.status, 200);
    shows(ring.node("w1"), "/alerts", "state-quota").await;

    assert_error(&store(110_000).await, "overloaded", "may only have 100000");
    assert_eq!(ring.state("w1", "a").await.as_str().unwrap().len(), 90_000);
    assert_eq!(store(10).await.status, 200);
}
