//! Responses to plain clients that do not fit in one NATS message.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use nats_ring::testing::TestRing;
use nats_ring::{Bytes, Grant, Request, Service, ServiceError, async_trait};
use serde_json::Value;

/// Responds with more than the in-memory bus accepts.
struct Oversized;

#[async_trait]
impl Service for Oversized {
    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(vec![b'1'; 2 << 20].into())
    }

    fn operations(&self) -> Vec<&'static str> {
        vec!["get", "take"]
    }

    fn only_reads(&self, operation: &str) -> bool {
        operation == "get"
    }

    fn plain_key(&self, _: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        Ok(Bytes::copy_from_slice(payload))
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_above_max_payload_becomes_an_error_that_names_the_limit() {
    let ring = TestRing::builder().partitions(1).build();
    ring.add_node("node-1", Arc::new(Oversized)).await;
    ring.settled().await;

    for (operation, code) in [("get", "too_large"), ("take", "unknown")] {
        let body: Value = serde_json::from_slice(&ring.plain(operation, "key").await.unwrap()).unwrap();
        assert_eq!(body["error"]["code"], code, "{body}");
        assert!(body["error"]["message"].as_str().unwrap().contains("max_payload of 1048576 bytes"), "{body}");
    }
}
