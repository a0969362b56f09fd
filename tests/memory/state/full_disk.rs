//! A node whose write-ahead log fails gives up its partitions and leaves the in-sync sets, if the ring can spare it.

use nats_ring::types::Consistency;
use serde_json::json;

use super::fixture::{Fixture, SECOND, THREE};
use super::sends::{failing_keys, send_to, spread_keys};

const PARTITIONS: u16 = 3;

/// Calls then continue on a full disk, and only their sends wait.
fn without_sync(partitions: u16) -> Fixture {
    let mut fixture = Fixture::with_data_dir(partitions);
    fixture.syncs = false;

    fixture
}

/// Makes the disk of the node `a` full, and then sends from each partition to the key `bob`.
async fn send_with_full_disk(replicas: u8, consistency: Consistency) -> Fixture {
    let fixture = without_sync(PARTITIONS);
    fixture.configure(replicas, consistency).await;
    fixture.start(&THREE).await;
    fixture.ring.node("a").set_disk_full(true);

    for key in spread_keys::<3>(&fixture) {
        fixture.run(&key, send_to("bob", &json!({"add": 1}))).await.unwrap();
    }

    fixture
}

fn count_in_sync(fixture: &Fixture, node: &str) -> usize {
    let status = fixture.ring.node("b").status();

    status.partitions.iter().filter(|partition| partition.replicas.iter().any(|name| name.as_str() == node)).count()
}

#[tokio::test(start_paused = true)]
async fn sends_resume_without_the_node_and_it_returns_once_its_log_works() {
    for (replicas, consistency) in [(3, Consistency::Quorum), (3, Consistency::Eventual), (1, Consistency::Eventual)] {
        let fixture = send_with_full_disk(replicas, consistency).await;
        fixture.ring.advance(SECOND * 15).await;

        assert_eq!(fixture.account("bob").await.count, 3, "{replicas} replicas");
        assert_eq!(count_in_sync(&fixture, "a"), 0);
        assert!(fixture.has_alert("keep-failing") && !fixture.has_alert("service-down"));

        fixture.ring.node("a").set_disk_full(false);
        fixture.until("the node owns again", || !fixture.ring.node("a").owned_partitions().is_empty()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn sends_do_not_wait_for_a_stopped_node_if_another_can_take_its_reserved_replicas() {
    let fixture = without_sync(8);
    fixture.configure(3, Consistency::Quorum).await;
    fixture.start(&["a", "b", "c", "d"]).await;

    fixture.ring.leave("d").await.unwrap();
    assert_eq!(fixture.ring.node("b").status().places_kept.len(), 1);

    fixture.ring.node("a").set_disk_full(true);
    for key in spread_keys::<8>(&fixture) {
        fixture.run(&key, send_to("bob", &json!({"add": 1}))).await.unwrap();
    }

    fixture.ring.advance(SECOND * 15).await;
    assert_eq!(fixture.account("bob").await.count, 8);
}

#[tokio::test(start_paused = true)]
async fn the_node_that_waits_outside_many_sets_does_not_delay_the_replicas_of_a_new_node() {
    let fixture = without_sync(1024);
    fixture.configure(3, Consistency::Quorum).await;
    fixture.start(&THREE).await;
    fixture.ring.node("a").set_disk_full(true);

    // A failing log matters only once sends wait for it.
    for key in spread_keys::<8>(&fixture) {
        fixture.run(&key, send_to("bob", &json!({"add": 1}))).await.unwrap();
    }

    fixture.until("the node has left all sets", || count_in_sync(&fixture, "a") == 0).await;
    fixture.service().start_in(&fixture.ring, "d").await.unwrap();
    fixture.ring.advance(SECOND * 4).await;

    let count = count_in_sync(&fixture, "d");
    assert!(count >= 700, "its share is 768 replicas, but it has {count}");
}

#[tokio::test(start_paused = true)]
async fn the_outdated_files_of_the_node_are_not_used_when_it_restarts_first() {
    let fixture = send_with_full_disk(3, Consistency::Quorum).await;
    fixture.ring.advance(SECOND * 15).await;
    fixture.crash_all().await;

    fixture.service().start_in(&fixture.ring, "a").await.unwrap();
    fixture.ring.advance(SECOND * 30).await;
    assert_eq!(fixture.ring.node("a").owned_partitions(), []);

    fixture.start(&["b", "c"]).await;
    assert_eq!(fixture.account("bob").await.count, 3);
}

#[tokio::test(start_paused = true)]
async fn the_node_returns_to_the_sets_when_a_quorum_needs_it() {
    let fixture = send_with_full_disk(3, Consistency::Quorum).await;
    fixture.ring.advance(SECOND * 15).await;

    fixture.ring.crash("c").await;
    fixture.ring.advance(SECOND * 10).await;

    assert_eq!(fixture.add("bob").await, 4);
}

#[tokio::test(start_paused = true)]
async fn the_only_follower_stays_in_its_sets_so_that_it_can_take_over() {
    let fixture = send_with_full_disk(2, Consistency::Eventual).await;
    fixture.ring.advance(SECOND * 15).await;

    let status = fixture.ring.node("b").status();
    assert!(status.partitions.iter().all(|partition| partition.replicas.len() == 2), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn calls_continue_and_the_alert_says_why_sends_wait_if_the_level_needs_the_node() {
    let fixture = send_with_full_disk(3, Consistency::Strong).await;
    fixture.until("the alert", || fixture.has_alert("is not delivered: a cannot save writes to disk")).await;

    assert_eq!(fixture.add("bob").await, 1);
    assert_eq!(failing_keys(&fixture).await, [""; 0], "nothing is wrong with the senders");

    fixture.ring.node("a").set_disk_full(false);
    fixture.ring.advance(SECOND * 40).await;
    assert_eq!(fixture.account("bob").await.count, 4);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_syncs_returns_to_the_sets_only_with_every_call_on_its_disk() {
    let fixture = Fixture::with_data_dir(PARTITIONS);
    fixture.start(&THREE).await;
    fixture.ring.node("a").set_disk_full(true);

    let _ = fixture.run("trigger", json!({"add": 1})).await;
    let in_sync = || THREE.map(|node| count_in_sync(&fixture, node));
    fixture.until("only the other nodes are in the sets", || in_sync() == [0, 3, 3]).await;
    assert_eq!(fixture.add("bob").await, 1);

    fixture.ring.crash("c").await;
    fixture.ring.advance(SECOND * 10).await;
    assert_eq!(count_in_sync(&fixture, "a"), 0);

    fixture.ring.node("a").set_disk_full(false);
    fixture.until("the node is in all sets", || count_in_sync(&fixture, "a") == usize::from(PARTITIONS)).await;
    assert_eq!(fixture.add("bob").await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_failing_log_that_is_spared_does_not_hold_up_the_drain_of_another_node() {
    let fixture = Fixture::with_data_dir(8);
    fixture.start(&["a", "b", "c", "d"]).await;
    fixture.ring.node("a").set_disk_full(true);

    for key in spread_keys::<8>(&fixture) {
        let _ = fixture.run(&key, json!({"add": 1})).await;
    }

    fixture.until("the node has left all sets", || count_in_sync(&fixture, "a") == 0).await;
    fixture.ring.leave("d").await.unwrap();

    assert_eq!(fixture.add("bob").await, 1);
}

#[tokio::test(start_paused = true)]
async fn the_paused_log_of_a_node_that_syncs_is_outdated_if_the_owner_does_not() {
    let fixture = Fixture::with_data_dir(1);
    fixture.configure(2, Consistency::Eventual).await;

    let start_owner = async || fixture.service().sync(false).start_in(&fixture.ring, "a").await.unwrap();
    start_owner().await;
    fixture.ring.settled().await;
    fixture.start(&["b"]).await;
    assert_eq!(fixture.ring.node("a").owned_partitions().len(), 1);

    fixture.ring.node("b").set_disk_full(true);
    assert_eq!([fixture.add("bob").await, fixture.add("bob").await], [1, 2]);
    fixture.ring.advance(SECOND).await;
    fixture.crash_all().await;

    fixture.service().start_in(&fixture.ring, "b").await.unwrap();
    fixture.ring.advance(SECOND * 30).await;
    start_owner().await;
    fixture.ring.settled().await;

    assert_eq!(fixture.add("bob").await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_crashed_member_that_did_not_sync_does_not_outdate_the_paused_logs() {
    let fixture = Fixture::with_data_dir(1);
    fixture.service().sync(false).start_in(&fixture.ring, "c").await.unwrap();
    fixture.start(&["a", "b"]).await;

    fixture.ring.crash("c").await;
    fixture.ring.advance(SECOND * 30).await;
    assert_eq!(fixture.add("bob").await, 1);

    for name in ["a", "b"] {
        fixture.ring.node(name).set_disk_full(true);
    }

    fixture.run("other", json!({"add": 1})).await.unwrap_err();
    fixture.crash_all().await;
    fixture.start(&["a", "b"]).await;

    assert_eq!(fixture.add("bob").await, 2);
}
