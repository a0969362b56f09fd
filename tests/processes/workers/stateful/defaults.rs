//! A ring that has only the required flags keeps what it has acknowledged, as it grows and shrinks.

use std::cell::Cell;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};

use super::fixture::{StatefulRing, assert_error};
use crate::common::cli::root;
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;
use crate::workers::fixture::{LIMIT, get, until};

const NODES: [&str; 3] = ["w1", "w2", "w3"];
const KEYS: usize = 20;

/// The node runs in its own folder. The flags only save time on a busy machine.
fn command(ring: &StatefulRing, name: &str, flags: &str) -> Command {
    let worker = root().join("tests/processes/workers/stateful/scripted.py");
    let flags = format!("--partitions 8 --worker-timeout 20s {flags}");

    let mut command = ring.durable_command(name, &flags, &format!("python3 '{}'", worker.display()));
    command.current_dir(ring.folder_of(name));

    command
}

fn spawn<'a>(ring: &'a mut StatefulRing, name: &str, flags: &str) -> &'a NodeProcess {
    let command = command(ring, name, flags);
    ring.cluster.spawn_command(name, command)
}

async fn start(names: &[&str], flags: &str) -> StatefulRing {
    let mut ring = StatefulRing::new().await;

    for name in names {
        spawn(&mut ring, name, flags);
    }

    ring.settled().await;
    ring
}

async fn wait_for_level(ring: &StatefulRing, level: &str) {
    ring.billing.wait_for_line("status", &format!("consistency {level}, on-loss wait")).await;
}

/// Increments every key through the node, and asserts the new count.
async fn count_to(ring: &StatefulRing, name: &str, count: i64) {
    let request_id = format!("count-{count}");

    let increment = async |key: usize| {
        let body = json!({ "key": format!("k{key}"), "by": 1 }).to_string();

        eventually(LIMIT, "the call succeeds", || async {
            let answer = ring.call_with(name, "add", &[("Idempotency-Key", &request_id)], body.as_bytes()).await;
            if answer.status == 200 { Ok(answer.json()["count"].take()) } else { Err(answer.text()) }
        })
        .await
    };

    assert_eq!(join_all((0..KEYS).map(increment)).await, vec![json!(count); KEYS]);
}

async fn wait_for_rejection(ring: &StatefulRing, name: &str) {
    let answer = eventually(LIMIT, "calls are rejected for lack of replicas", || async {
        let answer = ring.call(name, "add", &json!({ "key": "rejected", "by": 1 })).await;
        assert_ne!(answer.status, 200, "a node has acknowledged a call alone");

        if answer.text().contains("not_enough_replicas") { Ok(answer) } else { Err(answer.text()) }
    })
    .await;

    assert_error(&answer, "not_enough_replicas", "start the stopped ones");
    assert_error(&answer, "not_enough_replicas", "nats-ring forget NODE");
}

async fn in_sync_sets(node: &NodeProcess) -> Vec<Value> {
    let overview = get(node, "/v1/overview").await.json();
    overview["partitions"].as_array().unwrap().iter().map(|partition| partition["in_sync"].clone()).collect()
}

fn has_files(folder: &Path) -> bool {
    folder.join("nats-ring-data").exists()
}

#[tokio::test]
async fn one_node_keeps_its_state_through_ctrl_c_and_a_crash() {
    let mut ring = start(&["w1"], "").await;
    count_to(&ring, "w1", 1).await;
    assert!(has_files(&ring.folder_of("w1")));

    let node = ring.cluster.take("w1");
    node.sigint();
    assert_eq!(node.wait_exit(LIMIT).await, Some(0), "{}", node.log());

    spawn(&mut ring, "w1", "").wait_ready(LIMIT).await;
    count_to(&ring, "w1", 2).await;
    ring.cluster.take("w1").kill9();

    spawn(&mut ring, "w1", "").wait_ready(LIMIT).await;
    count_to(&ring, "w1", 3).await;
    ring.billing.wait_for_line("status", "a power failure is no worse than a restart").await;
}

#[tokio::test]
async fn a_temporary_node_writes_no_files() {
    let ring = start(&["w1"], "--temporary").await;
    count_to(&ring, "w1", 1).await;

    assert!(!has_files(&ring.folder_of("w1")));
}

#[tokio::test]
async fn one_node_returns_to_its_files_after_a_run_in_another_folder() {
    let mut ring = start(&["w1"], "").await;
    count_to(&ring, "w1", 1).await;
    ring.cluster.take("w1").drain(LIMIT).await;

    let mut elsewhere = command(&ring, "w1", "--return-delay 1s");
    elsewhere.current_dir(ring.folder_of("elsewhere"));
    ring.cluster.spawn_command("w1", elsewhere);

    ring.billing.wait_for_line("alerts", "8 partitions wait for the data of these nodes: w1").await;
    ring.cluster.take("w1").drain(LIMIT).await;

    spawn(&mut ring, "w1", "").wait_ready(LIMIT).await;
    count_to(&ring, "w1", 2).await;
}

#[tokio::test]
async fn the_last_of_three_nodes_acknowledges_nothing_and_may_lose_its_disk() {
    let mut ring = start(&NODES, "").await;
    wait_for_level(&ring, "quorum").await;
    count_to(&ring, "w1", 1).await;

    ring.cluster.take("w2").kill9();
    ring.cluster.take("w3").kill9();
    wait_for_rejection(&ring, "w1").await;
    ring.billing.wait_for_line("alerts --check", "partitions-unavailable is active").await;

    ring.cluster.take("w1").kill9();
    std::fs::remove_dir_all(ring.folder_of("w1").join("nats-ring-data")).unwrap();

    for name in NODES {
        spawn(&mut ring, name, "");
    }

    ring.settled().await;
    count_to(&ring, "w1", 2).await;
}

#[tokio::test]
async fn a_ring_grows_from_one_node_to_three_and_shrinks_again_without_a_rejected_call() {
    let ring = start(&["w1"], "").await;
    let calls = Cell::new(0);
    let is_done = Cell::new(false);

    let load = async {
        while !is_done.get() {
            assert_eq!(ring.add("w1", "a", 1).await, calls.get() + 1);
            calls.set(calls.get() + 1);
        }
    };

    let steps = async {
        let mut added = Vec::new();

        for name in ["w2", "w3"] {
            let node = NodeProcess::spawn_command(name, command(&ring, name, ""));
            node.wait_ready(LIMIT).await;
            wait_for_level(&ring, "quorum").await;
            added.push(node);
        }

        for (name, level) in [("w3", "quorum"), ("w2", "eventual")] {
            ring.billing.wait_for_line(&format!("drain {name} --for-good"), "has left").await;
            wait_for_level(&ring, level).await;
        }

        let before = calls.get();
        until("w1 serves alone", || calls.get() > before).await;
        is_done.set(true);
    };

    tokio::join!(load, steps);

    let _w4 = NodeProcess::spawn_command("w4", command(&ring, "w4", ""));
    wait_for_level(&ring, "quorum").await;
}

#[tokio::test]
async fn stopped_and_crashed_nodes_count_until_they_are_forgotten() {
    let mut ring = start(&NODES, "").await;
    wait_for_level(&ring, "quorum").await;
    count_to(&ring, "w1", 1).await;

    ring.cluster.take("w3").drain(LIMIT).await;
    let refusal = ring.billing.run("drain w2 --for-good", 11).await;
    assert!(refusal.contains("too few replicas would remain"), "{refusal}");

    ring.cluster.take("w2").kill9();
    wait_for_rejection(&ring, "w1").await;

    ring.billing.wait_for_line("status", "start w2, w3, or run 'nats-ring forget NODE").await;
    ring.billing.wait_for_line("forget w2", "start or forget the other stopped nodes (w3)").await;
    wait_for_rejection(&ring, "w1").await;

    ring.billing.wait_for_line("forget w3", "the ring needs no quorum").await;
    count_to(&ring, "w1", 2).await;
}

#[tokio::test]
async fn a_chosen_level_never_changes_by_itself() {
    /// Longer than the ring waits before it raises a level.
    const OBSERVED: Duration = Duration::from_secs(3);

    let mut ring = start(&["w1", "w2"], "--consistency eventual").await;
    tokio::time::sleep(OBSERVED).await;
    wait_for_level(&ring, "eventual").await;

    ring.billing.run("consistency quorum", 0).await;
    ring.cluster.take("w2").kill9();
    ring.billing.wait_for_line("forget w2", "w2").await;
    wait_for_rejection(&ring, "w1").await;
}

#[tokio::test]
async fn a_replica_count_whose_majority_the_nodes_cannot_supply_is_refused() {
    let ring = start(&["w1", "w2"], "").await;
    wait_for_level(&ring, "quorum").await;

    let refusal = ring.billing.run("replicas 5", 11).await;
    assert!(refusal.contains("5 replicas need 3 nodes for a quorum, but 2 run"), "{refusal}");

    ring.billing.run("replicas 2", 0).await;
    count_to(&ring, "w1", 1).await;
}

#[tokio::test]
async fn machines_that_are_replaced_one_by_one_when_each_is_ready_lose_nothing() {
    const FLAGS: &str = "--lease 8s";

    let mut ring = start(&NODES, FLAGS).await;
    count_to(&ring, "w1", 1).await;

    for (old, new) in NODES.into_iter().zip(["w4", "w5", "w6"]) {
        ring.cluster.take(old).kill9();
        spawn(&mut ring, new, FLAGS).wait_ready(LIMIT).await;

        let sets = in_sync_sets(ring.node(new)).await;
        assert!(sets.iter().all(|set| set.as_array().unwrap().contains(&json!(new))), "{new}: {sets:?}");
    }

    count_to(&ring, "w6", 2).await;
}

/// Only Linux has a boot ID.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn no_partition_has_all_its_replicas_on_one_of_two_machines() {
    let mut ring = start(&NODES, "").await;
    let id_file = ring.folder_of("other").join("boot_id");
    std::fs::write(&id_file, "00000000-0000-4000-8000-000000000001").unwrap();

    let mut other = command(&ring, "other", "");
    other.env("LD_PRELOAD", crate::common::preload::build("tests/processes/workers/stateful/reboot.c"));
    other.env("REBOOT_ID_FILE", id_file).env("REBOOT_SECONDS_AHEAD", "0");
    ring.cluster.spawn_command("other", other);

    eventually(LIMIT, "the other machine has a replica of every partition", || async {
        let sets = in_sync_sets(ring.node("w1")).await;
        let is_spread = |set: &Value| set.as_array().unwrap().contains(&json!("other"));

        sets.iter().all(is_spread).then_some(()).ok_or(sets)
    })
    .await;
}
