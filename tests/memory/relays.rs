//! In a cluster, the node that forwards a plain request also relays its response.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use nats_ring::testing::TestRing;
use serde_json::{Value, json};

use crate::common::scripted::Scripted;

/// Starts two nodes. Returns the service of `owner`, and requests for `count` of its keys.
async fn clustered_ring(count: usize) -> (TestRing, Arc<Scripted>, Vec<String>) {
    let ring = TestRing::builder().partitions(8).build();
    ring.switch().simulate_cluster();

    let service = Arc::new(Scripted::default());
    let owner = ring.add_node("owner", service.clone()).await;
    ring.add_node("entry", Arc::new(Scripted::default())).await;
    ring.settled().await;
    ring.advance(Duration::from_secs(1)).await;

    let keys = (0..).map(|number| format!("key-{number}")).filter(|key| owner.owns_key(key));
    let requests = keys.take(count).map(|key| json!({ "key": key }).to_string()).collect();

    (ring, service, requests)
}

/// Sends the requests in groups that the subscriptions can buffer, and checks that each gets its own response.
async fn assert_all_are_echoed(ring: &TestRing, requests: &[String]) {
    let ask = async |(number, request): (usize, &String)| {
        tokio::time::sleep(Duration::from_millis(number as u64 / 100)).await;
        assert_eq!(ring.plain("hold", request.clone()).await.unwrap(), request);
    };

    join_all(requests.iter().enumerate().map(ask)).await;
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_limit_on_awaited_responses_are_relayed_too() {
    // Half of them pass through `entry`, which awaits at most 2,048.
    let (ring, service, requests) = clustered_ring(5000).await;

    let release = async {
        ring.advance(Duration::from_secs(1)).await;
        assert_eq!(service.held(), 5000);
        service.release();
    };

    join(assert_all_are_echoed(&ring, &requests), release).await;
}

#[tokio::test(start_paused = true)]
async fn a_leaving_node_relays_the_responses_that_are_still_to_come() {
    let (ring, service, requests) = clustered_ring(40).await;

    let leave = async {
        ring.advance(Duration::from_millis(100)).await;
        assert_eq!(service.held(), 40);

        let release = async {
            tokio::time::sleep(Duration::from_millis(1800)).await;
            service.release();
        };

        join(ring.leave("entry"), release).await.0.unwrap();
    };

    join(assert_all_are_echoed(&ring, &requests), leave).await;
}

#[tokio::test(start_paused = true)]
async fn a_request_for_an_owner_that_has_gone_is_rejected_at_once_as_not_executed() {
    let (ring, service, requests) = clustered_ring(1).await;
    service.release();

    // The first write to a node waits for a reading of its clock.
    for _ in 0..20 {
        ring.plain("echo", requests[0].clone()).await.unwrap();
    }

    ring.crash("owner").await;
    let began = ring.elapsed();
    let response: Value = serde_json::from_slice(&ring.plain("echo", requests[0].clone()).await.unwrap()).unwrap();

    assert_eq!(response["error"]["code"], "unavailable", "{response}");
    assert!(ring.elapsed() - began < Duration::from_millis(100));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_is_too_large_to_forward_is_not_reported_as_a_temporary_error() {
    let (ring, _, requests) = clustered_ring(1).await;
    let request = requests[0].clone() + &" ".repeat((1 << 20) - requests[0].len());

    let mut codes = BTreeSet::new();
    for _ in 0..20 {
        let response: Value = serde_json::from_slice(&ring.plain("echo", request.clone()).await.unwrap()).unwrap();
        codes.insert(response["error"]["code"].as_str().unwrap_or("ok").to_owned());
    }

    assert_eq!(codes, ["ok", "too_large"].map(str::to_owned).into());
}
