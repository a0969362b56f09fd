//! What the caller of a failed call learns about retrying it.

use serde_json::{Value, json};

use super::fixture::{PATIENT, SCRIPTED, StatefulRing, assert_error, assert_handler_may_have_run};
use crate::common::eventually::eventually;
use crate::workers::fixture::{LIMIT, until};

const ID: [(&str, &str); 1] = [("Idempotency-Key", "charge-7")];
const PASS_FLAGS: &str = "--pass-status --pass-headers Retry-After";

/// Makes a call that gets no response, through the owner and then, as a retry, through the other node.
async fn assert_retry_keeps_the_id(flags: &str, call: Value) {
    let (ring, nodes) = StatefulRing::start_pair(&format!("{PATIENT} {flags}"), SCRIPTED).await;
    let runs = || ring.recorded_ids(nodes.owner, "a");

    for entrance in [nodes.owner, nodes.other] {
        let runs_before = runs().len();

        // On a busy machine, the caller's deadline can pass just before the turn's.
        let answer = eventually(LIMIT, "the outcome is known", || async {
            let answer = ring.call_with(entrance, "add", &ID, call.to_string().as_bytes()).await;
            if answer.json()["error"]["code"] == "unknown" { Err(answer.text()) } else { Ok(answer) }
        })
        .await;

        assert_handler_may_have_run(&answer);
        until("the handler has run", || runs().len() > runs_before).await;
    }

    let ids = runs();
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    assert_eq!(ring.state(nodes.owner, "a").await, Value::Null);
}

#[tokio::test]
async fn a_call_that_times_out_may_have_run_and_its_retry_keeps_the_id() {
    assert_retry_keeps_the_id("--call-timeout 2s", json!({ "key": "a", "record": true, "by": 1, "sleep": 600 })).await;
}

#[tokio::test]
async fn a_call_whose_handler_closes_the_connection_may_have_run_and_its_retry_keeps_the_id() {
    assert_retry_keeps_the_id("--call-timeout 30s", json!({ "key": "a", "record": true, "disconnect": true })).await;
}

/// A call to which the worker responds with this status and these headers.
fn limited_call(status: u16, headers: Value) -> String {
    json!({ "key": "a", "record": true, "status": status, "text": "slow down", "headers": headers }).to_string()
}

async fn request(ring: &StatefulRing, call: &str) -> async_nats::Message {
    let request = async_nats::Request::new().payload(call.to_owned().into()).timeout(Some(LIMIT));

    ring.billing.client.send_request("billing.respond", request).await.unwrap()
}

fn header<'a>(message: &'a async_nats::Message, name: &str) -> Option<&'a str> {
    Some(message.headers.as_ref()?.get(name)?.as_str())
}

async fn assert_callers_get_the_workers_retry_after(flags: &str) {
    let (ring, nodes) = StatefulRing::start_pair(&format!("{PATIENT} --call-timeout 30s {flags}"), SCRIPTED).await;
    let runs = || ring.recorded_ids(nodes.owner, "a").len();

    for (status, code) in [(429, "overloaded"), (503, "unavailable")] {
        let call = limited_call(status, json!({ "Retry-After": "3600" }));
        let id = status.to_string();

        for entrance in [nodes.owner, nodes.other] {
            let runs_before = runs();
            let answer = ring.call_with(entrance, "respond", &[("Idempotency-Key", &id)], call.as_bytes()).await;

            assert_error(&answer, code, "slow down");
            assert!(runs() > runs_before, "the retry did not run");
            assert_eq!((answer.status, answer.header("retry-after")), (status, "3600"));
        }

        // NATS chooses the node that gets a request.
        for _ in 0..10 {
            let response = request(&ring, &call).await;

            assert_eq!(serde_json::from_slice::<Value>(&response.payload).unwrap()["error"]["code"], code);
            assert_eq!(header(&response, "Nats-Service-Error-Code"), Some(&*id));
            assert_eq!(header(&response, "Retry-After"), Some("3600"));
        }
    }
}

#[tokio::test]
async fn callers_get_the_workers_retry_after_with_pass_headers() {
    assert_callers_get_the_workers_retry_after(PASS_FLAGS).await;
}

#[tokio::test]
async fn callers_get_the_workers_retry_after_by_default() {
    assert_callers_get_the_workers_retry_after("").await;
}

#[tokio::test]
async fn retry_after_is_one_second_if_the_worker_sends_none() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} {PASS_FLAGS}"), SCRIPTED).await;

    for status in [429, 503] {
        let answer = ring.call_with("w1", "respond", &[], limited_call(status, json!({})).as_bytes()).await;
        assert_eq!((answer.status, answer.header("retry-after")), (status, "1"));
    }

    let response = request(&ring, &limited_call(429, json!({}))).await;
    assert_eq!(header(&response, "Retry-After"), Some("1"));
}
