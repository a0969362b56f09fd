//! Operations that only some members have, as during a rolling deploy.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::internals::rpc::Bus;
use nats_ring::testing::TestRing;
use nats_ring::{Bytes, Grant, Request, Service, ServiceError, async_trait};
use serde_json::Value;

/// Enough for the members to learn of a change.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(1);

struct Versioned(Mutex<Vec<&'static str>>);

#[async_trait]
impl Service for Versioned {
    fn operations(&self) -> Vec<&'static str> {
        self.0.lock().unwrap().clone()
    }

    async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        match &*request.operation {
            "$internal" | "unlisted" => Ok(Bytes::new()),
            operation if self.operations().contains(&operation) => Ok(Bytes::new()),
            operation => Err(ServiceError::unknown_operation(operation, &self.operations())),
        }
    }
}

/// Returns a ring with one partition, and the services of its nodes `owner` and `other`.
async fn ring_with(owner: &[&'static str], other: &[&'static str]) -> (TestRing, [Arc<Versioned>; 2]) {
    let ring = TestRing::builder().name("ring").partitions(1).build();
    let services = [owner, other].map(|operations| Arc::new(Versioned(Mutex::new(operations.to_vec()))));

    for (name, service) in ["owner", "other"].into_iter().zip(&services) {
        ring.add_node(name, service.clone()).await;
        ring.settled().await;
    }

    ring.advance(ANNOUNCEMENT_TIME).await;
    (ring, services)
}

/// Asserts the outcome of a plain request, often enough for it to reach each subscribed node.
async fn assert_plain(ring: &TestRing, subject: &str, expected: &str) {
    for _ in 0..16 {
        let response = ring.bus().request(subject, Vec::new(), r#"{"key":"k"}"#.into(), Duration::from_secs(1)).await;
        let body: Value = serde_json::from_slice(&response.unwrap().payload).unwrap_or_default();

        assert_eq!(body["error"]["code"].as_str().unwrap_or("ok"), expected, "{subject}");
    }
}

async fn assert_native(ring: &TestRing, operation: &str, expected: &str) {
    for node in ring.participating_nodes() {
        let result = ring.node(node.as_str()).call("k", operation, "").await;
        assert_eq!(result.as_ref().map_or_else(|error| error.code(), |_| "ok"), expected, "{operation} on {node}");
    }
}

async fn assert_everywhere(ring: &TestRing, operation: &str, expected: &str) {
    assert_native(ring, operation, expected).await;

    for subject in [format!("ring.{operation}"), format!("ring.key.{operation}.k"), format!("ring.p.0.{operation}.k")] {
        assert_plain(ring, &subject, expected).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_operation_works_if_the_owner_has_it_and_is_retryable_if_another_member_has_it() {
    let (ring, _) = ring_with(&["old", "on_owner"], &["old", "on_other"]).await;

    assert_everywhere(&ring, "on_owner", "ok").await;
    assert_everywhere(&ring, "on_other", "unavailable").await;
    assert_native(&ring, "nowhere", "bad_request").await;
    assert_plain(&ring, "ring.key.nowhere.k", "bad_request").await;
}

#[tokio::test(start_paused = true)]
async fn a_node_follows_changes_in_its_operations() {
    let (ring, [owner, other]) = ring_with(&[], &[]).await;

    other.0.lock().unwrap().push("new");
    ring.advance(ANNOUNCEMENT_TIME).await;
    assert_everywhere(&ring, "new", "unavailable").await;

    owner.0.lock().unwrap().push("new");
    other.0.lock().unwrap().clear();
    ring.advance(ANNOUNCEMENT_TIME).await;
    assert_everywhere(&ring, "new", "ok").await;

    owner.0.lock().unwrap().clear();
    ring.advance(ANNOUNCEMENT_TIME).await;
    assert_everywhere(&ring, "new", "bad_request").await;
}

#[tokio::test(start_paused = true)]
async fn the_operations_of_a_failed_member_are_forgotten() {
    let (ring, _) = ring_with(&[], &["new"]).await;

    ring.crash("other").await;
    ring.advance(Duration::from_secs(5)).await;
    assert_plain(&ring, "ring.key.new.k", "bad_request").await;
}

#[tokio::test(start_paused = true)]
async fn only_native_callers_reach_internal_and_unlisted_operations() {
    let (ring, _) = ring_with(&["$internal"], &["$internal", "unlisted"]).await;

    assert_native(&ring, "$internal", "ok").await;
    assert_plain(&ring, "ring.key.$internal.k", "bad_request").await;
    assert_native(&ring, "unlisted", "ok").await;
    assert_plain(&ring, "ring.key.unlisted.k", "unavailable").await;
}
