//! The example assistant with models that deviate from OpenAI's. `tests/ui/assistant.cjs` tests its page.

use serde_json::{Value, json};

use super::examples::require_frameworks;
use super::fixture::{PATIENT, StatefulRing};
use crate::common::eventually::eventually;
use crate::workers::fixture::{LIMIT, get, shows};

const WORKER: &str = "env PYTHONPATH=$PYTHONPATH:../assistant python3 -m uvicorn --no-access-log --port $PORT \
                      --app-dir ../../tests/processes/workers/apps odd_models:app";

async fn start_ring() -> StatefulRing {
    require_frameworks();
    StatefulRing::start(1, &format!("{PATIENT} --call-timeout 30s --wait 90s"), WORKER).await
}

/// Returns the finished exchange.
async fn ask(ring: &StatefulRing, key: &str, question: &str) -> Value {
    let asked = ring.call("w1", "ask", &json!({ "key": key, "text": question })).await;
    assert_eq!(asked.status, 200, "{}", asked.text());

    eventually(LIMIT, question, || async {
        let state = ring.state("w1", key).await;
        let exchange = state["exchanges"].as_array().unwrap().last().unwrap().clone();

        if exchange["answer"].is_string() { Ok(exchange) } else { Err(exchange) }
    })
    .await
}

#[tokio::test]
async fn each_odd_stream_or_error_of_a_model_ends_in_an_answer_or_a_note() {
    let ring = start_ring().await;

    for (question, answer, note) in [
        ("ollama", "second attempt", ""),
        ("azure", "no delta", ""),
        ("gemini", "x y 6 8", ""),
        ("context", "", "too many tokens in request 1"),
        ("length", "half a", "cut off"),
        ("content_filter", "half a", "withheld"),
    ] {
        let exchange = ask(&ring, question, question).await;
        let actual_note = exchange["note"].as_str().unwrap_or_default();

        assert_eq!(exchange["answer"], answer, "{exchange}");
        assert!(actual_note.contains(note) && actual_note.is_empty() == note.is_empty(), "{exchange}");
    }

    ring.call("w1", "ask", &json!({ "key": "limited", "text": "rate limit" })).await;
    shows(ring.node("w1"), "/v1/state/limited", "slow down").await;
    assert!(get(ring.node("w1"), "/v1/state/limited").await.json()["jobs"][0]["next_attempt"].as_f64() > Some(3000.0));
}

#[tokio::test]
async fn long_russian_answers_keep_their_progress_are_paged_by_size_and_are_not_sent_again() {
    let ring = start_ring().await;
    let mut cursor = Value::Null;

    for number in 0..12 {
        let exchange = ask(&ring, "a", &format!("russian {number}")).await;
        assert_eq!(exchange["answer"].as_str().unwrap().chars().count(), 29_000);
        assert!(exchange["note"].as_str().unwrap().contains("cut off"));

        let view = ring.call("w1", "view", &json!({ "key": "a", "cursor": cursor })).await.json();
        assert_eq!((&view["finished"], &view["snapshot"]), (&json!([exchange]), &json!(number == 0)));
        cursor = view["cursor"].clone();
    }

    assert!(!ring.node("w1").log().contains("skipping a progress"));
}
