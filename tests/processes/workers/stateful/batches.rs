//! `POST /messages` to a stateful worker.

use serde_json::json;

use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use super::streams::{CONSUME, ONE, ring_with_orders};
use crate::workers::batches::{CLOSING_WORKER, assert_interrupted_batches_are_repeated_whole};
use crate::workers::fixture::{LIMIT, shows};

const HEALTHY_KEYS: usize = 20;
const NUMBERED_KEYS: usize = 40;

/// Returns once two messages of each healthy key have taken effect once, and `poison` is the only dead letter.
async fn consume_around(poison: &str, flags: &str, worker: &str) -> StatefulRing {
    let mut ring = ring_with_orders().await;
    ring.billing.add_stream("DEAD", json!({})).await;

    for key in 0..HEALTHY_KEYS {
        ring.billing.publish_burst(&format!("orders.k{key}"), ONE, 2).await;
    }

    ring.billing.publish("orders.culprit", poison).await;

    let flags = format!("--partitions 1 {PATIENT} {CONSUME} --dead-letter dead.x --max-attempts 1 {flags}");
    ring.spawn("w1", &flags, &format!("env BATCH=500 {worker}"));
    ring.settled().await;

    shows(ring.node("w1"), "/metrics", &format!("consumer_messages_total {}\n", 2 * HEALTHY_KEYS)).await;
    assert_eq!(ring.stored_messages("DEAD", 1).await, [poison]);

    for key in 0..HEALTHY_KEYS {
        assert_eq!(ring.state("w1", &format!("k{key}")).await, 2);
    }

    ring
}

/// Returns once each key has its own number as its state. `result_keys` is a mode of the scripted worker.
async fn consume_numbers(result_keys: &str) -> StatefulRing {
    let mut ring = ring_with_orders().await;

    for key in 0..NUMBERED_KEYS {
        ring.billing.publish(&format!("orders.k{key}"), &json!({ "by": key }).to_string()).await;
    }

    let worker = format!("env BATCH=500 RESULT_KEYS={result_keys} {SCRIPTED}");
    ring.spawn("w1", &format!("--partitions 1 {PATIENT} {CONSUME}"), &worker);
    ring.settled().await;

    ring.node("w1").wait_log(&format!("a batch has {result_keys} keys"), LIMIT).await;
    shows(ring.node("w1"), "/metrics", &format!("consumer_messages_total {NUMBERED_KEYS}\n")).await;

    for key in 0..NUMBERED_KEYS {
        assert_eq!(ring.state("w1", &format!("k{key}")).await, key, "{result_keys} keys");
    }

    ring
}

#[tokio::test]
async fn results_with_keys_are_matched_by_key_in_any_order() {
    let ring = consume_numbers("sorted").await;

    assert!(!ring.node("w1").log().contains("a batch failed"));
}

#[tokio::test]
async fn results_without_keys_never_reach_another_key_and_the_error_asks_for_keys() {
    for result_keys in ["null", "no"] {
        let ring = consume_numbers(result_keys).await;

        ring.node("w1").wait_log("add the key of its turn to each result", LIMIT).await;
    }
}

#[tokio::test]
async fn a_missing_repeated_or_unknown_key_fails_the_batch_and_commits_none_of_it() {
    for result_keys in ["missing", "repeated", "unknown", "mixed"] {
        let ring = consume_numbers(result_keys).await;

        ring.node("w1").wait_log("invalid response to POST /messages", LIMIT).await;
    }
}

#[tokio::test]
async fn the_error_for_nan_in_a_batch_names_the_value() {
    let poison = json!({ "whole response": r#"[{"state": NaN}]"# });
    let ring = consume_around(&poison.to_string(), "", SCRIPTED).await;

    ring.node("w1").wait_log("NaN", LIMIT).await;
}

#[tokio::test]
async fn a_batch_whose_kept_alive_connection_closes_is_sent_again_whole() {
    let mut ring = ring_with_orders().await;
    ring.billing.publish_numbers(20, 0..5).await;

    ring.spawn("w1", &format!("--partitions 1 {PATIENT} {CONSUME}"), &format!("{CLOSING_WORKER} stateful"));
    ring.settled().await;

    assert_interrupted_batches_are_repeated_whole(ring.node("w1"), 100).await;
}

#[tokio::test]
async fn the_example_applies_the_rest_of_a_batch_with_an_invalid_message() {
    let ring = consume_around("{}", "", "node stateful.js").await;

    ring.node("w1").wait_log("by must be an integer", LIMIT).await;
}

#[tokio::test]
async fn a_response_of_the_wrong_length_or_shape_fails_with_its_cause() {
    for (response, cause) in [("[]", "has no result"), (r#"{"state":9}"#, "expected a list")] {
        let ring = consume_around(&json!({ "whole response": response }).to_string(), "", SCRIPTED).await;

        ring.node("w1").wait_log(cause, LIMIT).await;
    }
}

#[tokio::test]
async fn an_invalid_result_fails_only_its_own_message() {
    let ring = consume_around(r#""misspell""#, "", SCRIPTED).await;

    ring.node("w1").wait_log("unknown field `stat`", LIMIT).await;
    assert!(!ring.node("w1").log().contains("a batch failed"));
}

#[tokio::test]
async fn only_the_item_that_crashes_or_hangs_the_worker_is_dead_lettered() {
    tokio::join!(
        consume_around(r#""crash""#, "", SCRIPTED),
        consume_around(r#"{"by":1,"sleep":60}"#, "--call-timeout 4s", SCRIPTED),
    );
}

#[tokio::test]
async fn a_batch_size_that_is_no_number_is_reported_at_the_start() {
    let mut ring = ring_with_orders().await;
    let node = ring.spawn("w1", CONSUME, &format!("env BATCH=true {SCRIPTED}"));

    node.wait_log(r#""batch" is true, but must be a number"#, LIMIT).await;
    assert_eq!(node.wait_exit(LIMIT).await, Some(2));
}
