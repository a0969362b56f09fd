//! NATS has lost its store and `w1` its disk, and `w1` starts long before the nodes that still have their files.

use std::time::Duration;

use serde_json::{Value, json};

use super::fixture::{SCRIPTED, StatefulRing};
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;
use crate::workers::fixture::LIMIT;

const NODES: [&str; 3] = ["w1", "w2", "w3"];
/// More than the 11 leases for which a ring counts as just started.
const HEAD_START: Duration = Duration::from_secs(24);

fn spawn<'a>(ring: &'a mut StatefulRing, name: &str) -> &'a NodeProcess {
    let data_dir = ring.folder_of(name).join("data");
    let flags = format!("--partitions 4 --lease 2s --worker-timeout 20s --wait 5m --data-dir {}", data_dir.display());

    ring.spawn(name, &flags, SCRIPTED)
}

/// Kills all nodes, and deletes the bucket and the files of `w1`.
async fn lose_bucket_and_first_disk(ring: &mut StatefulRing) {
    for name in NODES {
        ring.cluster.take(name).kill9();
    }

    ring.billing.api("STREAM.DELETE.KV_ring-billing", Value::Null).await;
    std::fs::remove_dir_all(ring.folder_of("w1").join("data")).unwrap();
}

/// The earlier ring has counted to 600.
async fn with_empty_founder(founder: &str) -> StatefulRing {
    let mut ring = StatefulRing::new().await;

    for name in NODES {
        spawn(&mut ring, name);
    }

    ring.settled().await;
    ring.add("w1", "a", 600).await;

    // The nodes save the ring's metadata a moment after it changes.
    ring.billing.wait_for_line("status", "consistency quorum").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    lose_bucket_and_first_disk(&mut ring).await;

    spawn(&mut ring, founder).wait_ready(LIMIT).await;
    ring
}

async fn wait_for_count(ring: &StatefulRing, count: i64) {
    eventually(LIMIT, "the count is served", || async {
        let answer = ring.call("w2", "add", &json!({ "key": "a", "by": 0 })).await;
        (answer.status == 200).then(|| assert_eq!(answer.json()["count"], count)).ok_or_else(|| answer.text())
    })
    .await;
}

/// The new ring has counted to 1, and the other nodes have returned.
async fn with_two_used_rings() -> StatefulRing {
    let mut ring = with_empty_founder("w1").await;
    assert_eq!(ring.add("w1", "a", 1).await, 1);
    tokio::time::sleep(HEAD_START).await;

    spawn(&mut ring, "w2").wait_log("the ring serves nothing until you choose", LIMIT).await;
    spawn(&mut ring, "w3").wait_log("the ring serves nothing until you choose", LIMIT).await;

    let choices = ["unavailable", "To keep the new ring, run 'nats-ring forget w2", "To return to the earlier one"];
    ring.billing.wait_for_output("status", &choices).await;
    ring.billing.run("status --check", 11).await;

    let answer = ring.call("w1", "add", &json!({ "key": "a", "by": 1 })).await;
    assert_eq!(answer.status, 503, "{}", answer.text());

    ring
}

#[tokio::test]
async fn the_earlier_ring_replaces_an_unused_one_however_late_its_nodes_return() {
    for founder in ["w1", "replacement"] {
        let mut ring = with_empty_founder(founder).await;
        assert_eq!(ring.state(founder, "a").await, Value::Null);
        tokio::time::sleep(HEAD_START).await;

        spawn(&mut ring, "w2");
        spawn(&mut ring, "w3");
        ring.settled().await;

        wait_for_count(&ring, 600).await;
    }
}

#[tokio::test]
async fn a_used_ring_stops_and_continues_once_the_operator_gives_up_the_earlier_one() {
    let ring = with_two_used_rings().await;

    ring.billing.run("forget w2", 0).await;
    ring.settled().await;

    wait_for_count(&ring, 1).await;
    ring.node("w3").wait_log(r#"alert="unused-files""#, LIMIT).await;
}

#[tokio::test]
async fn a_used_ring_stops_and_the_operator_can_return_to_the_earlier_one() {
    let mut ring = with_two_used_rings().await;
    lose_bucket_and_first_disk(&mut ring).await;

    for name in ["w2", "w3", "w1"] {
        spawn(&mut ring, name).wait_log("lease acquired", LIMIT).await;
    }

    wait_for_count(&ring, 600).await;
}
