//! NATS has lost its store, and `w1` starts without its files or with old ones, before the nodes that have theirs.

use std::path::PathBuf;
use std::process::Command;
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

#[derive(Clone, Copy)]
enum Stop {
    Kill,
    /// `w1` is the last, and then the only member of the in-sync sets.
    Drain,
}

async fn stop_node(ring: &mut StatefulRing, name: &str, stop: Stop) {
    let node = ring.cluster.take(name);

    match stop {
        Stop::Kill => node.kill9(),
        Stop::Drain => node.drain(LIMIT).await,
    }
}

async fn stop_all(ring: &mut StatefulRing, stop: Stop) {
    for name in ["w2", "w3", "w1"] {
        stop_node(ring, name, stop).await;
    }
}

async fn lose_bucket(ring: &StatefulRing) {
    ring.billing.api("STREAM.DELETE.KV_ring-billing", Value::Null).await;
}

/// Stops all nodes, and deletes the bucket and the files of `w1`.
async fn lose_bucket_and_first_disk(ring: &mut StatefulRing, stop: Stop) {
    stop_all(ring, stop).await;
    lose_bucket(ring).await;
    std::fs::remove_dir_all(ring.folder_of("w1").join("data")).unwrap();
}

/// Starts all nodes, and adds 600 to the count.
async fn count_on_all_nodes(ring: &mut StatefulRing) {
    for name in NODES {
        spawn(ring, name);
    }

    ring.settled().await;
    ring.add("w1", "a", 600).await;

    // The nodes save the ring's metadata a moment after it changes.
    ring.billing.wait_for_line("status", "consistency quorum").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Counts to 7 on `w1`, drains it, and returns a copy of its data directory.
async fn count_alone_and_copy_files(ring: &mut StatefulRing) -> PathBuf {
    let data_dir = ring.folder_of("w1").join("data");
    let copy = data_dir.with_extension("copy");

    spawn(ring, "w1").wait_ready(LIMIT).await;
    ring.add("w1", "a", 7).await;
    ring.cluster.take("w1").drain(LIMIT).await;
    assert!(Command::new("cp").arg("-Rp").args([&data_dir, &copy]).status().unwrap().success());

    copy
}

/// `w1` resumes the ring after each loss, and is stopped again.
async fn lose_bucket_alone(ring: &mut StatefulRing, losses: usize) {
    for _ in 0..losses {
        lose_bucket(ring).await;
        spawn(ring, "w1").wait_ready(LIMIT).await;
        ring.cluster.take("w1").drain(LIMIT).await;
    }
}

/// The earlier ring has counted to 600.
async fn with_empty_founder(founder: &str) -> StatefulRing {
    let mut ring = StatefulRing::new().await;
    count_on_all_nodes(&mut ring).await;
    lose_bucket_and_first_disk(&mut ring, Stop::Kill).await;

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

    assert_stops_for_returning_nodes(&mut ring).await;
    ring
}

/// `w1` has returned with a copy of its files from when it was alone and had counted to 7. The others have counted to
/// 607, and have returned too. The bucket was lost `earlier_losses` times before.
async fn with_outdated_founder(earlier_losses: usize, stop: Stop) -> StatefulRing {
    let mut ring = StatefulRing::new().await;
    let data_dir = ring.folder_of("w1").join("data");
    let copy = count_alone_and_copy_files(&mut ring).await;

    lose_bucket_alone(&mut ring, earlier_losses).await;
    count_on_all_nodes(&mut ring).await;
    lose_bucket_and_first_disk(&mut ring, stop).await;
    std::fs::rename(&copy, &data_dir).unwrap();

    spawn(&mut ring, "w1").wait_ready(LIMIT).await;
    assert_eq!(ring.add("w1", "a", 1).await, 8);

    assert_stops_for_returning_nodes(&mut ring).await;
    ring
}

/// Like `with_outdated_founder`, but NATS has been restored to the same moment as `w1`.
async fn with_rolled_back_machine() -> StatefulRing {
    let mut ring = with_only_rolled_back_machine().await;

    assert_stops_for_returning_nodes(&mut ring).await;
    ring
}

/// The other nodes have not returned yet.
async fn with_only_rolled_back_machine() -> StatefulRing {
    let mut ring = StatefulRing::new().await;
    let data_dir = ring.folder_of("w1").join("data");
    let copy = count_alone_and_copy_files(&mut ring).await;

    ring.cluster.server.stop();
    let server_files = ring.cluster.server.copy_files();
    ring.cluster.server.start_again();

    count_on_all_nodes(&mut ring).await;
    stop_all(&mut ring, Stop::Kill).await;

    ring.cluster.server.kill9();
    ring.cluster.server.restore_files(server_files);
    ring.cluster.server.start_again();

    std::fs::remove_dir_all(&data_dir).unwrap();
    std::fs::rename(&copy, &data_dir).unwrap();

    spawn(&mut ring, "w1").wait_ready(LIMIT).await;
    assert_eq!(ring.add("w1", "a", 1).await, 8);

    ring
}

async fn assert_stops_for_returning_nodes(ring: &mut StatefulRing) {
    spawn(ring, "w2").wait_log("the ring serves nothing until you choose", LIMIT).await;
    spawn(ring, "w3").wait_log("'nats-ring forget w2 --platform billing'", LIMIT).await;

    let choices = ["unavailable", "nats-ring forget w2", "To return to"];
    ring.billing.wait_for_output("status", &choices).await;
    ring.billing.run("status --check", 11).await;

    let answer = ring.call("w1", "add", &json!({ "key": "a", "by": 1 })).await;
    assert_eq!(answer.status, 503, "{}", answer.text());
}

async fn return_to_earlier_ring(ring: &mut StatefulRing) {
    lose_bucket_and_first_disk(ring, Stop::Kill).await;

    for name in ["w2", "w3", "w1"] {
        spawn(ring, name).wait_log("lease acquired", LIMIT).await;
    }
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
    return_to_earlier_ring(&mut ring).await;

    wait_for_count(&ring, 600).await;
}

#[tokio::test]
async fn a_ring_from_outdated_files_stops_and_the_operator_can_return_to_the_newer_files() {
    let mut ring = with_outdated_founder(0, Stop::Kill).await;
    return_to_earlier_ring(&mut ring).await;

    wait_for_count(&ring, 607).await;
}

#[tokio::test]
async fn a_ring_from_outdated_files_stops_and_continues_once_the_operator_gives_up_the_newer_files() {
    for earlier_losses in [0, 1, 2] {
        let ring = with_outdated_founder(earlier_losses, Stop::Kill).await;

        ring.billing.run("forget w2", 0).await;
        ring.settled().await;

        wait_for_count(&ring, 8).await;
        ring.node("w3").wait_log(r#"alert="unused-files""#, LIMIT).await;
    }
}

#[tokio::test]
async fn nodes_that_had_left_do_not_stop_the_last_node_after_the_loss_of_the_bucket() {
    let mut ring = StatefulRing::new().await;
    count_on_all_nodes(&mut ring).await;

    for name in ["w2", "w3"] {
        ring.cluster.take(name).kill9();
        ring.billing.wait_for_line(&format!("forget {name}"), "is forgotten").await;
    }

    assert_eq!(ring.add("w1", "a", 1).await, 601);
    ring.cluster.take("w1").drain(LIMIT).await;
    lose_bucket(&ring).await;

    for name in NODES {
        spawn(&mut ring, name).wait_ready(LIMIT).await;
    }

    wait_for_count(&ring, 601).await;
}

#[tokio::test]
async fn nodes_that_were_drained_stop_a_ring_from_outdated_files_too() {
    let mut ring = with_outdated_founder(0, Stop::Drain).await;
    lose_bucket_and_first_disk(&mut ring, Stop::Kill).await;

    // The only member of the in-sync sets has no files any more, and NATS has no record of it.
    spawn(&mut ring, "w2");
    spawn(&mut ring, "w3");
    ring.billing.wait_for_line("alerts", "wait for the data of these nodes: w1").await;
    ring.billing.run("forget w1", 0).await;

    wait_for_count(&ring, 607).await;
}

#[tokio::test]
async fn a_node_that_was_last_to_stop_at_an_earlier_time_may_start_first() {
    let mut ring = StatefulRing::new().await;
    count_on_all_nodes(&mut ring).await;
    stop_all(&mut ring, Stop::Drain).await;

    spawn(&mut ring, "w2");
    spawn(&mut ring, "w3");
    wait_for_count(&ring, 600).await;
    assert_eq!(ring.add("w2", "a", 1).await, 601);

    for name in ["w2", "w3"] {
        ring.cluster.take(name).drain(LIMIT).await;
    }

    lose_bucket(&ring).await;

    for name in NODES {
        spawn(&mut ring, name).wait_log("lease acquired", LIMIT).await;
    }

    wait_for_count(&ring, 601).await;
}

#[tokio::test]
async fn a_ring_on_a_rolled_back_machine_stops_and_the_operator_can_return_to_the_newer_files() {
    let mut ring = with_rolled_back_machine().await;
    return_to_earlier_ring(&mut ring).await;

    wait_for_count(&ring, 607).await;
}

#[tokio::test]
async fn a_ring_on_a_rolled_back_machine_stops_and_continues_once_the_operator_gives_up_the_newer_files() {
    let ring = with_rolled_back_machine().await;

    ring.billing.run("forget w2", 0).await;
    ring.settled().await;

    wait_for_count(&ring, 8).await;
}

#[tokio::test]
async fn the_calls_of_a_rolled_back_machine_are_not_dropped_while_it_is_stopped() {
    for stop in [Stop::Kill, Stop::Drain] {
        let mut ring = with_only_rolled_back_machine().await;
        stop_node(&mut ring, "w1", stop).await;

        spawn(&mut ring, "w2").wait_log("the ring serves nothing until you choose", LIMIT).await;
        ring.billing.run("forget w2", 0).await;

        // Its files are given up too, although it starts before the node that was kept.
        spawn(&mut ring, "w3").wait_log("lease acquired", LIMIT).await;
        spawn(&mut ring, "w1");

        wait_for_count(&ring, 8).await;
    }
}

#[tokio::test]
async fn nodes_that_were_cut_off_stop_a_ring_that_has_resumed_from_outdated_files() {
    futures::future::join_all([0, 1, 2].map(assert_stops_for_cut_off_nodes)).await;
}

async fn assert_stops_for_cut_off_nodes(earlier_losses: usize) {
    let mut ring = StatefulRing::new().await;
    let data_dir = ring.folder_of("w1").join("data");
    let copy = count_alone_and_copy_files(&mut ring).await;

    lose_bucket_alone(&mut ring, earlier_losses).await;
    count_on_all_nodes(&mut ring).await;
    ring.node("w2").sigstop();
    ring.node("w3").sigstop();
    ring.cluster.take("w1").kill9();

    lose_bucket(&ring).await;
    std::fs::remove_dir_all(&data_dir).unwrap();
    std::fs::rename(&copy, &data_dir).unwrap();

    spawn(&mut ring, "w1").wait_ready(LIMIT).await;
    assert_eq!(ring.add("w1", "a", 1).await, 8);

    for name in ["w2", "w3"] {
        let node = ring.cluster.take(name);
        node.sigcont();
        node.wait_log("the ring serves nothing until you choose", LIMIT).await;
    }

    assert_stops_for_returning_nodes(&mut ring).await;
    return_to_earlier_ring(&mut ring).await;
    wait_for_count(&ring, 607).await;

    // It has waited for the earlier incarnation of `w1`, which the restored plan lists.
    assert!(!ring.node("w2").log().contains("network-fault"), "{}", ring.node("w2").log());
}

#[tokio::test]
async fn a_node_that_is_stopped_before_it_has_joined_keeps_its_ring_file() {
    let mut ring = StatefulRing::new().await;
    count_on_all_nodes(&mut ring).await;
    stop_all(&mut ring, Stop::Drain).await;
    lose_bucket(&ring).await;
    spawn(&mut ring, "w2").wait_log("plan written", LIMIT).await;

    let path = ring.folder_of("w1").join("data/billing.w1.ring");
    let before = std::fs::read(&path).unwrap();

    // It waits for half a lease before it restores its claims.
    spawn(&mut ring, "w1").wait_log("http listening", LIMIT).await;
    let node = ring.cluster.take("w1");
    node.drain(LIMIT).await;
    assert!(node.log().contains("lease acquired") || std::fs::read(&path).unwrap() == before);

    for name in ["w1", "w3"] {
        spawn(&mut ring, name);
    }

    wait_for_count(&ring, 600).await;
}

#[tokio::test]
async fn a_late_node_does_not_stop_a_ring_that_has_waited_for_later_files_than_its_own() {
    let mut ring = StatefulRing::new().await;
    count_on_all_nodes(&mut ring).await;
    stop_all(&mut ring, Stop::Drain).await;
    lose_bucket(&ring).await;

    spawn(&mut ring, "w2").wait_log("plan written", LIMIT).await;
    spawn(&mut ring, "w1");
    wait_for_count(&ring, 600).await;

    spawn(&mut ring, "w3").wait_ready(LIMIT).await;
    wait_for_count(&ring, 600).await;
}
