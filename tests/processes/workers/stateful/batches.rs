//! `POST /messages` to a stateful worker.

use serde_json::json;

use super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use super::streams::{CONSUME, ONE, ring_with_orders};
use crate::workers::fixture::{LIMIT, shows};

const HEALTHY_KEYS: usize = 20;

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

#[tokio::test]
async fn the_example_applies_the_rest_of_a_batch_with_an_invalid_message() {
    let ring = consume_around("{}", "", "node stateful.js").await;

    ring.node("w1").wait_log("by must be an integer", LIMIT).await;
}

#[tokio::test]
async fn a_response_of_the_wrong_length_or_shape_fails_with_its_cause() {
    for (response, cause) in [("[]", "it has 0 results for"), (r#"{"state":9}"#, "expected a list")] {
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
