//! A ring whose nodes each hold only a part of the state is scaled down.

use std::collections::BTreeMap;

use serde_json::Value;

use super::super::fixture::{PATIENT, SCRIPTED, StatefulRing};
use super::store;
use crate::workers::fixture::{LIMIT, get};

const PARTITIONS: usize = 6;
/// Each of six nodes has three replicas, whose quotas together are half of its memory.
const SIZES: &str = "--memory 16MiB --state-quota 2730KiB";

/// Fills 92% of each partition.
async fn fill(ring: &StatefulRing) {
    let mut tags = BTreeMap::new();

    for number in 0..100 {
        let owner = get(ring.node("w1"), &format!("/owner?key={number}")).await.json();
        tags.insert(owner["partition"].as_u64(), number);
    }

    assert_eq!(tags.len(), PARTITIONS);

    for tag in tags.values() {
        for number in 0..4 {
            let answer = store(ring, &format!("{{{tag}}}{number}"), 640_000).await;
            assert_eq!(answer.status, 200, "{}", answer.text());
        }
    }
}

async fn remove(ring: &StatefulRing, node: &str, flags: &str) {
    ring.billing.run(&format!("drain {node} {flags}"), 0).await;

    assert_eq!(ring.node(node).wait_exit(LIMIT).await, Some(0));
}

#[tokio::test]
async fn a_full_ring_can_restart_a_node_but_refuses_to_shrink_below_its_state() {
    let mut ring = StatefulRing::new().await;
    for number in 1..=6 {
        ring.spawn(&format!("w{number}"), &format!("{PATIENT} --partitions {PARTITIONS} {SIZES}"), SCRIPTED);
    }

    ring.settled().await;
    fill(&ring).await;

    ring.billing.wait_for_line("safe-to-stop w6", "w6 can be stopped").await;
    remove(&ring, "w6", "").await;

    // Two of four nodes would have five replicas.
    let refusal = ring.billing.wait_for_line("safe-to-stop w5", "of state").await;
    assert!(refusal.contains("would hold 12.2 MiB of state but has room for 12.0 MiB"), "{refusal}");
    assert!(ring.billing.run("drain w5", 11).await.contains("would hold 12.2 MiB of state"));

    let plan: Value = serde_json::from_str(&ring.billing.run("plan --without w5 --json", 0).await).unwrap();
    let is_overfull = |node: &Value| node["bytes_after"].as_u64() > node["capacity_bytes"].as_u64();
    assert!(plan["memory"].as_array().unwrap().iter().any(is_overfull), "{plan}");
    assert!(!ring.billing.run("alerts", 0).await.contains("memory-short"));

    remove(&ring, "w5", "--force").await;
    ring.billing.wait_for_output("alerts", &["memory-short", "holds 12.2 MiB of state"]).await;

    // Three nodes that lack memory must be able to restart with more.
    remove(&ring, "w4", "--force").await;
    ring.billing.wait_for_line("safe-to-stop w3", "w3 can be stopped").await;
}
