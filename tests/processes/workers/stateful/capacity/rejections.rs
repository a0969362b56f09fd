//! Whenever the quota rejects calls, the ring says so, and names the cause.

use serde_json::json;

use super::super::fixture::{PATIENT, SCRIPTED, StatefulRing, assert_error};
use super::store;
use crate::common::eventually::eventually;
use crate::workers::fixture::{LIMIT, drain, get};

#[tokio::test]
async fn a_node_with_less_memory_warns_at_its_start_and_is_named_by_errors_and_alerts() {
    const WARNING: &str = "this node lowers the state quota of the whole ring";
    const CAUSE: &str = "node 'small' has the smallest quota";

    let mut ring = StatefulRing::start(1, &format!("{PATIENT} --memory 1GiB"), SCRIPTED).await;
    for key in ["{a}1", "{a}2"] {
        assert_eq!(store(&ring, key, 600_000).await.status, 200);
    }

    ring.spawn("small", &format!("{PATIENT} --partitions 8 --memory 16MiB"), SCRIPTED);
    ring.settled().await;

    ring.node("small").wait_log(WARNING, LIMIT).await;
    assert!(!ring.node("w1").log().contains(WARNING));

    let partition = get(ring.node("w1"), "/owner?key=a").await.json()["partition"].clone();

    for owner in ["small", "w1"] {
        ring.billing.run(&format!("move {partition} {owner} --wait 1m"), 0).await;

        assert_eq!(ring.owner("w1", "a").await, owner);
        assert_error(&store(&ring, "{a}3", 10).await, "overloaded", CAUSE);
    }

    ring.billing.wait_for_output("status", &["degraded: alert state-quota", CAUSE]).await;

    drain(ring.node("small")).await;
    eventually(LIMIT, "the quota is restored", || async {
        let answer = store(&ring, "{a}3", 10).await;
        (answer.status == 200).then_some(()).ok_or_else(|| answer.text())
    })
    .await;
}

#[tokio::test]
async fn a_state_that_exceeds_the_quota_of_an_empty_partition_degrades_the_ring() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --state-quota 100KB"), SCRIPTED).await;

    assert_error(&store(&ring, "a", 200_000).await, "overloaded", "may only have 100000; store less under one key");
    ring.billing.wait_for_output("status", &["degraded: alert state-quota", "the key would have 2001"]).await;
}

#[tokio::test]
async fn a_key_whose_jobs_are_rejected_in_a_half_empty_partition_degrades_the_ring() {
    let ring = StatefulRing::start(1, &format!("{PATIENT} --state-quota 100KB"), SCRIPTED).await;
    let start = async |name: &str, filler: usize| {
        let job = json!({ "operation": "work", "body": { "wait for": "never", "padding": "FILLER" } });
        let text = json!({ "jobs": { name: job } }).to_string();

        ring.call("w1", "respond", &json!({ "key": "a", "text": text, "filler": filler })).await
    };

    assert_eq!(start("first", 55_000).await.status, 200);
    assert_error(&start("second", 0).await, "overloaded", "bytes of jobs");
    ring.billing.wait_for_output("status", &["degraded: alert state-quota", "key 'a'", "bytes of jobs"]).await;
}
