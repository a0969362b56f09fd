//! The work that empties a full partition has room to run.

use hyper::Method;
use serde_json::json;

use super::super::fixture::{PATIENT, StatefulRing, assert_error};
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::workers::fixture::LIMIT;

const WEBHOOKS: &str = "python3 ../../tests/processes/workers/stateful/capacity/webhooks.py";
const QUOTA_BYTES: usize = 100_000;

/// Leaves no free byte in the partition of the key `hooks`.
async fn fill_to_the_brim(ring: &StatefulRing) {
    let url = ring.node("w1").url("/v1/state/%7Bhooks%7Dballast").await;
    let mut bytes = 0;

    for step in (0..=QUOTA_BYTES.ilog2()).rev().map(|exponent| 1 << exponent) {
        let state = json!("x".repeat(bytes + step)).to_string();
        let answer = Http::with_limit(LIMIT).request(Method::PUT, &url, Some(state.into())).await.unwrap();

        if answer.status == 204 {
            bytes += step;
        }
    }
}

async fn assert_full_queue_drains(webhook_bytes: usize) {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --state-quota {QUOTA_BYTES}"), WEBHOOKS).await;
    let backoff = ring.folder_of("w1").join("backoff");
    std::fs::write(&backoff, "").unwrap();

    let webhook = json!({ "key": "hooks", "text": "x".repeat(webhook_bytes) });
    let mut queued = 0;

    while ring.call("w1", "queue", &webhook).await.status == 200 {
        queued += 1;
        assert!(queued * webhook_bytes <= QUOTA_BYTES, "calls have exceeded the quota");
    }

    fill_to_the_brim(&ring).await;
    assert_error(&ring.call("w1", "queue", &webhook).await, "overloaded", "raise the state quota");

    std::fs::remove_file(backoff).unwrap();
    eventually(LIMIT, "the queue has drained", || async {
        let delivered = ring.state("w1", "hooks").await["delivered"].clone();
        (delivered == queued).then_some(()).ok_or(delivered)
    })
    .await;

    assert_eq!(ring.call("w1", "queue", &webhook).await.status, 200);
}

#[tokio::test]
async fn a_queue_of_webhooks_that_has_filled_its_partition_drains() {
    assert_full_queue_drains(4000).await;
}

#[tokio::test]
async fn a_queue_of_webhooks_that_are_each_larger_than_the_reserve_drains() {
    assert_full_queue_drains(QUOTA_BYTES / 4).await;
}
