//! Timers, sends, results and stream messages that kill their node.

use serde_json::{Value, json};

use super::fixture::{SCRIPTED, StatefulRing};
use super::streams::{CONSUME, ONE, ring_with_orders};
use crate::workers::fixture::{LIMIT, shows, until};

const NODES: [&str; 3] = ["w1", "w2", "w3"];
const FLAGS: &str = "--partitions 1 --lease 5s --worker-timeout 20s --sync";
/// As a turn's body or state.
const POISON: &str = "kills its node";
const HELD_BACK: &str = "it is held back, because its node failed 2 times";

fn spawn(ring: &mut StatefulRing, name: &str, flags: &str) {
    let folder = ring.folder_of(name).join("data");

    ring.spawn(name, &format!("{FLAGS} {flags} --data-dir {}", folder.display()), SCRIPTED);
}

fn kills(ring: &StatefulRing) -> usize {
    NODES.iter().map(|name| ring.recorded_ids(name, "killed by poison").len()).sum()
}

/// The response can be lost with the node.
async fn commit(ring: &StatefulRing, key: &str, result: Value) {
    let call = json!({ "key": key, "text": result.to_string() });

    ring.billing.client.publish("billing.respond", call.to_string().into()).await.unwrap();
}

/// Restarts the first two nodes that die, as a process manager would, and checks that the next owner names the work.
async fn assert_held_back(ring: &mut StatefulRing, names: &[&str], flags: &str, work: &str) {
    for _ in 0..2 {
        let find_dead = || names.iter().find(|name| !ring.node(name).is_running());
        until("a node has died", || find_dead().is_some()).await;

        let name = find_dead().unwrap();
        drop(ring.cluster.take(name));
        spawn(ring, name, flags);
    }

    let alert = ring.billing.wait_for_line("alerts", HELD_BACK);
    let third_kill = until("a third node has died", || kills(ring) > 2);

    tokio::select! {
        alert = alert => assert!(alert.contains(work), "{alert}"),
        () = third_kill => panic!("the work has killed a third node"),
    }

    ring.node("w1").wait_ready(LIMIT).await;
    assert_eq!(ring.add("w1", "other", 1).await, 1);
    shows(ring.node("w1"), "/v1/state?failing=true", "poison").await;
}

async fn start(mut ring: StatefulRing, names: &[&str], flags: &str) -> StatefulRing {
    names.iter().for_each(|name| spawn(&mut ring, name, flags));
    ring.settled().await;

    ring
}

#[tokio::test]
async fn a_timer_that_has_killed_two_nodes_is_held_back_and_named_until_its_key_is_repaired() {
    let flags = "--consistency quorum";
    let mut ring = start(StatefulRing::new().await, &NODES, flags).await;

    commit(&ring, "poison", json!({ "state": POISON, "timer": 1 })).await;
    assert_held_back(&mut ring, &NODES, flags, "the timer of key 'poison'").await;

    ring.billing.run("state set poison 1", 0).await;
    ring.wait_for_state("w1", "poison", json!(1001)).await;
    assert_eq!(kills(&ring), 2);
}

#[tokio::test]
async fn a_send_that_has_killed_the_only_node_twice_is_held_back_and_named_until_it_is_skipped() {
    let mut ring = start(StatefulRing::new().await, &["w1"], "").await;
    let send = |body| json!({ "key": "poison", "operation": "add", "body": body });

    commit(&ring, "sender", json!({ "send": [send(json!(POISON)), send(json!({ "by": 1 }))] })).await;
    assert_held_back(&mut ring, &["w1"], "", "'poison'").await;

    ring.billing.run("state skip poison", 0).await;
    ring.wait_for_state("w1", "poison", json!(1)).await;
    assert_eq!(kills(&ring), 2);
}

#[tokio::test]
async fn a_result_that_has_killed_the_only_node_twice_is_held_back_and_named() {
    let mut ring = start(StatefulRing::new().await, &["w1"], "").await;
    let job = json!({ "operation": "work", "body": {} });

    commit(&ring, "poison", json!({ "state": POISON, "jobs": { "job": job } })).await;
    assert_held_back(&mut ring, &["w1"], "", "the result of the job 'job' of key 'poison'").await;

    assert_eq!(kills(&ring), 2);
}

#[tokio::test]
async fn a_message_that_has_killed_two_nodes_is_held_back_and_named_until_it_is_skipped() {
    let flags = format!("--consistency quorum {CONSUME}");
    let mut ring = start(ring_with_orders().await, &NODES, &flags).await;

    ring.billing.publish("orders.poison", &json!(POISON).to_string()).await;
    ring.billing.publish("orders.poison", ONE).await;
    assert_held_back(&mut ring, &NODES, &flags, "message 1 of key 'poison'").await;

    ring.billing.run("stream skip 1", 0).await;
    ring.wait_for_state("w1", "poison", json!(1)).await;
    assert_eq!(kills(&ring), 2);
}
