//! `pause`, `resume`, `cordon`, `uncordon`, `move` and `unpin`: each setting stays in force until it is undone.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::fixture::{cli_json, run_cli, start_cluster};
use crate::common::cluster::Cluster;

/// Timeout for a change to take effect.
const WAIT: &str = "40s";

async fn owned(cluster: &Cluster) -> BTreeMap<String, u64> {
    let nodes = cli_json(cluster, &["nodes"]).await;
    let nodes = nodes["nodes"].as_array().unwrap().clone();
    nodes.iter().map(|node| (node["node"].as_str().unwrap().to_owned(), node["owned"].as_u64().unwrap())).collect()
}

async fn owner(cluster: &Cluster, partition: usize) -> String {
    cli_json(cluster, &["ring"]).await["partitions"][partition]["owner"].as_str().unwrap().to_owned()
}

async fn config(cluster: &Cluster) -> Value {
    cli_json(cluster, &["status"]).await["config"].clone()
}

#[tokio::test]
async fn operator_settings_persist_until_undone() {
    let cluster = start_cluster().await;
    a_preview_shows_the_memory_that_each_node_would_need(&cluster).await;
    a_pause_is_told_and_undone(&cluster).await;
    a_partition_is_moved_stays_and_is_let_go(&cluster).await;
    a_cordoned_node_gets_nothing_from_a_node_that_leaves(&cluster).await;
}

async fn a_preview_shows_the_memory_that_each_node_would_need(cluster: &Cluster) {
    let value = format!("\"{}\"", "x".repeat(10_000));
    assert_eq!(run_cli(cluster, &["set", "large", &value]).await.code, Some(0));

    let preview = cli_json(cluster, &["plan", "--without", "a-2"]).await;
    let nodes = preview["memory"].as_array().unwrap();
    let owned: u64 = nodes.iter().map(|node| node["owned_bytes_after"].as_u64().unwrap()).sum();

    assert_eq!(Vec::from_iter(nodes.iter().map(|node| &node["node"])), ["a-1", "b-1"]);
    assert!((10_000..12_000).contains(&owned), "{preview}");

    run_cli(cluster, &["plan", "--without", "a-2"]).await.assert_says(&["would hold", "yes"]);
}

async fn a_pause_is_told_and_undone(cluster: &Cluster) {
    let change = cli_json(cluster, &["pause"]).await;
    assert_eq!((&change["changed"], &change["config"]["paused"]), (&json!(true), &json!(true)));
    assert_eq!(cli_json(cluster, &["pause"]).await["changed"], false);

    run_cli(cluster, &["status"]).await.assert_says(&["paused"]);
    run_cli(cluster, &["resume", "--wait", WAIT]).await.assert_says(&["rebalancing is enabled"]);
    assert_eq!(config(cluster).await["paused"], false);
}

async fn a_partition_is_moved_stays_and_is_let_go(cluster: &Cluster) {
    let before = owner(cluster, 5).await;
    let target = if before == "b-1" { "a-1" } else { "b-1" };
    let change = cli_json(cluster, &["move", "5", target, "--wait", WAIT]).await;
    assert_eq!(change["config"]["pins"], json!({ "5": target }));
    assert_eq!(owner(cluster, 5).await, target);
    run_cli(cluster, &["status"]).await.assert_says(&["pinned", &format!("5 to {target}")]);
    run_cli(cluster, &["unpin", "5"]).await.assert_says(&["is not pinned"]);
    assert_eq!(config(cluster).await["pins"], json!({}));

    run_cli(cluster, &["move", "64", target]).await.assert_failed(10, &["partition 64", "64"]);
    run_cli(cluster, &["move", "5", "z-9"]).await.assert_failed(10, &["'z-9'"]);
    run_cli(cluster, &["move", "five", "b-1"]).await.assert_failed(2, &["five"]);
    run_cli(cluster, &["unpin", "64"]).await.assert_failed(10, &["partition 64"]);
}

async fn a_cordoned_node_gets_nothing_from_a_node_that_leaves(cluster: &Cluster) {
    run_cli(cluster, &["cordon", "z-9"]).await.assert_failed(10, &["'z-9'", "a-1, a-2, b-1"]);
    run_cli(cluster, &["cordon", "b-1", "--wait", WAIT]).await.assert_says(&["b-1", "gets no new ones"]);
    run_cli(cluster, &["nodes"]).await.assert_says(&["cordoned"]);

    let before = owned(cluster).await;
    let drained = run_cli(cluster, &["drain", "a-2"]).await;
    assert_eq!(drained.code, Some(0), "{drained:?}");

    let after = owned(cluster).await;
    assert_eq!((after["b-1"], after["a-1"]), (before["b-1"], 64 - before["b-1"]), "before: {before:?}");

    run_cli(cluster, &["uncordon", "b-1", "--wait", WAIT]).await.assert_says(&["is not cordoned"]);
    let after = owned(cluster).await;
    assert_eq!((after["a-1"], after["b-1"]), (32, 32));
}
