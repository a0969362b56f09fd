//! A node never throws away files that it cannot use, never restores stale ones by itself, and survives a failing disk.

mod fixture;
mod full_node;
mod mixed_files;
mod other_processes;
mod truncation;

use std::fs::{File, TryLockError};

use fixture::{DataDirs, KEYS, LIMIT, LOG, assert_all, set_all, stop, wait_for_alert};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::json;

use crate::common::cli::PROGRAM;
use crate::common::node::NodeProcess;
use crate::eventually::eventually;

/// Starts three nodes, and writes entries that all of them have.
async fn three_nodes(dirs: &DataDirs, more: &[&str]) -> [NodeProcess; 3] {
    let nodes = [dirs.start("a", more).await, dirs.start("b", more).await, dirs.start("c", more).await];
    set_all(&nodes[0], KEYS, "first", "strong").await;
    nodes
}

async fn one_node(dirs: &DataDirs, more: &[&str]) -> NodeProcess {
    let node = dirs.start("a", more).await;
    set_all(&node, KEYS, "first", "eventual").await;
    node
}

#[tokio::test]
async fn complete_files_are_used_without_waiting_for_the_node_that_stopped_last() {
    let dirs = DataDirs::new();
    let flags = ["--return-delay", "10m", "--lease", "10s"];
    for node in &three_nodes(&dirs, &flags).await {
        stop(node).await;
    }

    let nodes = [dirs.spawn("a", &flags), dirs.spawn("b", &flags)];
    assert_all(&nodes[1], KEYS, Some("first")).await;
}

#[tokio::test]
async fn partitions_wait_for_a_crashed_node_whose_log_has_their_only_replica() {
    let dirs = DataDirs::new();
    let only_replica = one_node(&dirs, LOG).await;
    only_replica.kill9();

    let other = dirs.spawn("b", LOG);
    other.wait_log("plan written", LIMIT).await;
    dirs.assert_renews("b").await;

    let restarted = dirs.start("a", LOG).await;
    assert_all(&restarted, KEYS, Some("first")).await;
}

#[tokio::test]
async fn files_of_a_late_node_are_moved_aside_reported_and_restored_on_command() {
    let dirs = DataDirs::new();
    let flags = ["--return-delay", "1s", "--lease", "10s"];
    let [a, b, c] = three_nodes(&dirs, &flags).await;
    stop(&a).await;
    stop(&b).await;
    set_all(&c, KEYS, "second", "eventual").await;
    stop(&c).await;

    let a = dirs.start("a", &flags).await;
    assert_all(&a, KEYS, None).await;
    set_all(&a, 0..1, "third", "eventual").await;
    let c = dirs.start("c", &flags).await;
    for node in [&a, &c] {
        wait_for_alert(node, "unused-files", true).await;
    }
    let unused = dirs.wait_for_file("c", ".unused-1").await;
    let report = dirs.command(&["restore", unused.to_str().unwrap()]).await;
    assert_eq!(report, json!({"restored": KEYS.len() - 1, "existing": 1, "damaged": [], "resumed": []}));
    assert_all(&a, 0..1, Some("third")).await;
    assert_all(&a, 1..KEYS.end, Some("second")).await;
    assert_eq!(dirs.command(&["count", "--tag", "t"]).await["count"], KEYS.len());

    // The alert outlasts a restart, and ends with the directory.
    stop(&c).await;
    let c = dirs.start("c", &flags).await;
    wait_for_alert(&c, "unused-files", true).await;
    std::fs::remove_dir_all(unused).unwrap();
    wait_for_alert(&c, "unused-files", false).await;
}

#[tokio::test]
async fn restore_reports_the_partitions_that_it_skips_and_can_include_them() {
    let dirs = DataDirs::new();
    let flags = ["--return-delay", "1s", "--lease", "10s"];
    stop(&one_node(&dirs, &flags).await).await;
    std::fs::write(dirs.files("a", ".0.copy").remove(0), "damaged").unwrap();

    let node = dirs.start("a", &flags).await;
    let unused = dirs.wait_for_file("a", ".unused-1").await;
    let restore = ["restore", unused.to_str().unwrap(), "--all"];

    eventually(LIMIT, "three resumed partitions", || async {
        let report = dirs.command(&restore[..2]).await;
        (report["resumed"] == json!([1, 2, 3])).then_some(()).ok_or(report)
    })
    .await;

    set_all(&node, KEYS, "second", "eventual").await;

    for key in KEYS {
        dirs.command(&["delete", &format!("key-{key}")]).await;
    }

    assert_eq!(dirs.command(&restore[..2]).await["restored"], 0);
    let report = dirs.command(&restore).await;
    assert_eq!((&report["damaged"], &report["resumed"]), (&json!([0]), &json!([])));
    assert!(report["restored"] != 0 && report["restored"] == dirs.command(&["count"]).await["count"], "{report}");
}

#[tokio::test]
async fn a_node_without_free_descriptors_keeps_its_files_and_goes_on_logging() {
    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG).await;
    let pid = Pid::from_raw(node.pid().try_into().unwrap());

    prlimit(pid, Resource::Nofile, Rlimit { current: Some(3), maximum: Some(3) }).unwrap();

    // Logged when the node fails to begin the next log, with the first round of snapshots.
    node.wait_log("failed to write", LIMIT).await;
    dirs.command(&["set", "key-0", "second"]).await;
    node.kill9();

    let node = dirs.start("a", LOG).await;
    assert_all(&node, 0..1, Some("second")).await;
    assert_all(&node, 1..KEYS.end, Some("first")).await;
}

#[tokio::test]
async fn a_read_error_stops_the_start_and_leaves_the_files_for_the_next() {
    for flags in [&[], LOG] {
        let dirs = DataDirs::new();
        stop(&one_node(&dirs, flags).await).await;
        dirs.inject("read-error");

        let node = dirs.spawn("a", flags);
        assert_eq!(node.wait_exit(LIMIT).await, Some(9));
        assert!(node.log().contains("Input/output error"));

        dirs.heal("read-error");
        assert_all(&dirs.start("a", flags).await, KEYS, Some("first")).await;
    }
}

#[tokio::test]
async fn a_drain_that_saves_nothing_exits_with_8_and_the_earlier_files_can_be_restored() {
    let dirs = DataDirs::new();
    stop(&one_node(&dirs, &[]).await).await;
    let node = dirs.start("a", &[]).await;
    assert_all(&node, KEYS, Some("first")).await;
    dirs.inject("no-space");
    node.sigterm();
    assert_eq!(node.wait_exit(LIMIT).await, Some(8));
    dirs.heal("no-space");

    let node = dirs.start("a", &[]).await;
    assert_all(&node, KEYS, None).await;
    dirs.command(&["restore", dirs.wait_for_file("a", ".unused-").await.to_str().unwrap()]).await;
    assert_all(&node, KEYS, Some("first")).await;
}

#[tokio::test]
async fn a_log_that_could_not_be_written_is_kept_but_restored_only_on_command() {
    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG).await;
    dirs.inject("no-space");
    dirs.command(&["delete", "key-0"]).await;
    node.kill9();
    dirs.heal("no-space");

    let node = dirs.start("a", LOG).await;
    assert_all(&node, KEYS, None).await;
    dirs.command(&["restore", dirs.wait_for_file("a", ".unused-").await.to_str().unwrap()]).await;
    assert_all(&node, 1..KEYS.end, Some("first")).await;
}

#[tokio::test]
async fn a_damaged_log_is_restored_only_by_force_and_beyond_the_damage() {
    let dirs = DataDirs::new();
    let flags = ["--snapshot-interval", "1h"];
    let node = one_node(&dirs, &flags).await;
    dirs.command(&["set", "unlucky", "to be damaged"]).await;
    dirs.command(&["delete", "key-0"]).await;
    set_all(&node, 1..KEYS.end, "second", "eventual").await;
    node.kill9();
    let log = dirs.files("a", ".log").remove(0);
    let mut bytes = std::fs::read(&log).unwrap();
    let at = bytes.windows(13).position(|window| window == b"to be damaged").unwrap();
    bytes[at] ^= 1;
    std::fs::write(log, bytes).unwrap();

    let node = dirs.start("a", &flags).await;
    let unused = dirs.wait_for_file("a", ".unused-").await;
    let mut restore = tokio::process::Command::new(PROGRAM);
    let rejected =
        restore.arg("restore").arg(&unused).args(["--nats", &dirs.cluster.server.url()]).output().await.unwrap();
    assert_eq!(rejected.status.code(), Some(11), "{rejected:?}");
    assert_all(&node, KEYS, None).await;
    dirs.command(&["restore", "--force", unused.to_str().unwrap()]).await;
    assert_all(&node, 0..1, None).await;
    assert_all(&node, 1..KEYS.end, Some("second")).await;
}

#[tokio::test]
async fn a_drain_rewrites_the_files_once_the_disk_has_space_again() {
    let dirs = DataDirs::new();
    let flags = ["--snapshot-interval", "1h"];
    let node = one_node(&dirs, &flags).await;

    dirs.inject("no-space");
    set_all(&node, KEYS, "second", "eventual").await;
    dirs.heal("no-space");
    stop(&node).await;
    assert_all(&dirs.start("a", &flags).await, KEYS, Some("second")).await;
    assert!(dirs.files("a", ".unused-").is_empty());
}

#[tokio::test]
async fn a_kill_just_after_enabling_the_log_loses_nothing() {
    let dirs = DataDirs::new();
    stop(&one_node(&dirs, &[]).await).await;

    let node = dirs.spawn("a", LOG);
    node.wait_log("lease acquired", LIMIT).await;
    node.kill9();
    assert_all(&dirs.start("a", LOG).await, KEYS, Some("first")).await;
}

#[tokio::test]
async fn stalled_syncs_delay_neither_writes_nor_the_lease() {
    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG).await;

    // First the sync of the next log's name stalls, then the sync of the log before it.
    dirs.inject("stalled-directory-sync");
    eventually(LIMIT, "a second log", || async { (dirs.files("a", ".log").len() > 1).then_some(()).ok_or("one") })
        .await;
    set_all(&node, KEYS, "second", "eventual").await;
    dirs.assert_renews("a").await;
    dirs.inject("stalled-file-sync");
    dirs.heal("stalled-directory-sync");
    dirs.assert_renews("a").await;
    set_all(&node, KEYS, "third", "eventual").await;
    node.kill9();
    dirs.heal("stalled-file-sync");
    assert_all(&dirs.start("a", LOG).await, KEYS, Some("third")).await;
}

#[tokio::test]
async fn a_stalled_write_pauses_the_log_and_the_node_serves_on() {
    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG).await;
    dirs.inject("stalled-write");
    set_all(&node, 0..1, "second", "eventual").await;

    // No write is acknowledged before it is in the log, unless the log has been given up.
    node.wait_log("a write has stalled", LIMIT).await;
    dirs.assert_renews("a").await;
    dirs.heal("stalled-write");
    stop(&node).await;
    assert_all(&dirs.start("a", LOG).await, 0..1, Some("second")).await;
}

#[tokio::test]
async fn a_write_that_bypasses_a_stalled_log_is_acknowledged_only_after_the_files_are_marked() {
    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG).await;
    dirs.inject("slow-stamp");
    dirs.inject("stalled-write");
    set_all(&node, 0..1, "second", "eventual").await;
    node.kill9();
    dirs.heal("slow-stamp");
    dirs.heal("stalled-write");
    assert_all(&dirs.start("a", LOG).await, 0..1, None).await;
}

#[tokio::test]
async fn a_stalled_sync_does_not_keep_a_node_from_rejoining() {
    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG).await;
    dirs.inject("stalled-file-sync");

    // The ring file is rewritten at each interval, whereas the snapshots wait for the sync of the log.
    let before = dirs.temp_files_synced();
    eventually(LIMIT, "a stalled sync", || async { (dirs.temp_files_synced() > before).then_some(()).ok_or(before) })
        .await;

    let store = async_nats::jetstream::new(async_nats::connect(dirs.cluster.server.url()).await.unwrap());
    store.delete_key_value("ring-cache-platform").await.unwrap();
    node.wait_log("resuming under a new generation", LIMIT).await;
    assert_all(&node, KEYS, Some("first")).await;
}

#[tokio::test]
async fn a_data_directory_without_a_log_is_created_durably_and_locked() {
    let dirs = DataDirs::new();
    let _node = dirs.start("a", &[]).await;
    assert!(dirs.was_synced("nodes"));

    let lock = File::open(dirs.data_dir("a").join("cache-platform.a.lock")).unwrap();
    assert!(matches!(lock.try_lock(), Err(TryLockError::WouldBlock)));
    assert_eq!(dirs.spawn("a", &[]).wait_exit(LIMIT).await, Some(6));
}

#[tokio::test]
async fn a_data_directory_that_is_a_file_stops_the_start() {
    let dirs = DataDirs::new();
    std::fs::create_dir_all(dirs.data_dir("")).unwrap();
    std::fs::write(dirs.data_dir("a"), "").unwrap();

    let node = dirs.spawn("a", &[]);
    assert_eq!(node.wait_exit(LIMIT).await, Some(2));
    assert!(node.log().contains("invalid data directory"));
}
