//! An operator finds a stuck key, learns the cause, and repairs its state.

use hyper::Method;
use serde_json::json;

use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use crate::common::http::Http;
use crate::workers::fixture::{LIMIT, get, shows};

#[tokio::test]
async fn a_blocked_message_is_listed_and_explained_and_continues_after_a_repair() {
    let mut ring = StatefulRing::new().await;
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.spawn("w1", &format!("--partitions 2 {PATIENT} --consume ORDERS --message-key token:2"), SCRIPTED);
    ring.settled().await;

    ring.add("w1", "healthy", 1).await;
    ring.respond("w1", "a", r#"{"state":"not a number","timer":3600}"#).await;
    ring.billing.publish_burst("orders.a", r#"{"by":1}"#, 3).await;
    ring.billing.publish("orders.stateless", r#""fail""#).await;

    let node = ring.node("w1");
    shows(node, "/v1/state/stateless", "responded with 500").await;
    let line = ring.billing.wait_for_line("state get a", "waiting  message 1 orders.a and 2 more: retry").await;
    assert!(line.contains("responded with 500"), "{line}");

    let report = get(node, "/v1/state/a").await.json();
    let message = &report["waiting"][1];
    assert!(message["attempts"].as_u64() >= Some(1) && message["next_attempt"].is_number(), "{report}");
    assert!(report["turns"].as_array().unwrap().iter().any(|turn| turn["outcome"] == "internal"), "{report}");

    ring.billing.run("stream pause", 0).await;
    shows(node, "/v1/state/a", "has paused its stream").await;

    let stdout_of = |arguments| String::from_utf8(ring.billing.command(arguments).output().unwrap().stdout).unwrap();
    assert_eq!(stdout_of("state get a"), "\"not a number\"\n");
    assert_eq!(stdout_of("state list --failing"), "a\nstateless\n");

    ring.billing.run("state set a -10", 0).await;
    ring.billing.run("stream resume", 0).await;
    ring.wait_for_state("w1", "a", json!(-7)).await;

    assert!(get(node, "/v1/state/a").await.json()["timer"].is_number());
    assert_eq!(get(node, "/v1/state?failing=true").await.json()["keys"][0]["key"], "stateless");
}

#[tokio::test]
async fn a_node_names_a_key_once_when_its_state_nears_the_size_limit() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;

    for (key, bytes) in [("small", 580_000), ("large", 600_000), ("large", 610_000), ("last", 600_000)] {
        let body = json!({ "key": key, "text": r#"{"state":"FILLER"}"#, "filler": bytes });
        assert_eq!(ring.call("w1", "respond", &body).await.status, 200);
    }

    let node = ring.node("w1");
    node.wait_log(r#"split it between keys key="last""#, LIMIT).await;
    assert_eq!([r#"key="small""#, r#"key="large""#].map(|key| node.log().matches(key).count()), [0, 1]);
}

#[tokio::test]
async fn a_repeated_repair_with_a_request_id_does_not_undo_later_calls() {
    let ring = StatefulRing::start(1, PATIENT, SCRIPTED).await;
    let url = ring.node("w1").url("/v1/state/a").await;

    for (method, body, counts) in [(Method::PUT, Some("10"), [11, 12]), (Method::DELETE, None, [1, 2])] {
        for count in counts {
            let id = [("Idempotency-Key", "7")];
            let answer = Http::new().request_with(method.clone(), &url, &id, body.map(Into::into)).await.unwrap();

            assert_eq!((answer.status, ring.add("w1", "a", 1).await), (204, count));
        }
    }
}
