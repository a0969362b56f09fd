//! Other processes touch, replace and remove the files of a running node, or fill its disk.

use std::time::SystemTime;

use super::fixture::{DataDirs, KEYS, LIMIT, LOG, assert_all, set_all, stop, wait_for_alert};
use super::one_node;
use crate::eventually::eventually;

const LOG_ONLY: &[&str] = &["--snapshot-interval", "1h"];

#[tokio::test]
async fn touching_the_files_or_adding_unrelated_ones_causes_no_snapshots() {
    let dirs = DataDirs::new();
    stop(&one_node(&dirs, &[]).await).await;
    let _node = dirs.start("a", LOG_ONLY).await;
    std::fs::write(dirs.data_dir("a").join("cache-platform.a.stderr.log"), "").unwrap();
    let logs = dirs.files("a", ".log");

    for _ in 0..3 {
        for file in dirs.files("a", ".base") {
            std::fs::File::open(file).unwrap().set_modified(SystemTime::now()).unwrap();
        }

        dirs.assert_renews("a").await;
    }

    assert_eq!(dirs.files("a", ".log"), logs);
    assert!(dirs.files("a", ".unused-").is_empty());
}

#[tokio::test]
async fn a_node_that_cannot_replace_removed_snapshots_reports_a_failing_log() {
    let dirs = DataDirs::new();
    stop(&one_node(&dirs, &[]).await).await;
    let node = dirs.start("a", LOG_ONLY).await;
    let _other = dirs.start("b", &[]).await;

    dirs.inject("failing-snapshot");
    dirs.files("a", ".base").into_iter().for_each(|file| std::fs::remove_file(file).unwrap());
    wait_for_alert(&node, "keep-failing", true).await;

    eventually(LIMIT, "the reason", || async {
        let output = dirs.output(&["safe-to-stop", "b"]).await;
        output.contains("another process has changed its files").then_some(()).ok_or(output)
    })
    .await;

    dirs.heal("failing-snapshot");
    wait_for_alert(&node, "keep-failing", false).await;
}

#[tokio::test]
async fn a_log_that_cannot_be_begun_leaves_no_file_and_does_not_fail_the_drain() {
    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG).await;
    dirs.inject("no-space-for-new-files");
    node.wait_log("failed to write a replica snapshot", LIMIT).await;

    node.sigterm();
    assert_eq!(node.wait_exit(LIMIT).await, Some(0), "{}", node.log());
    assert!(!node.log().contains("another process"), "{}", node.log());

    dirs.heal("no-space-for-new-files");
    assert_all(&dirs.start("a", LOG).await, KEYS, Some("first")).await;
}

#[tokio::test]
async fn the_drain_of_a_node_without_a_log_moves_a_backup_aside() {
    let dirs = DataDirs::new();
    stop(&one_node(&dirs, &[]).await).await;
    let snapshot = dirs.files("a", ".0.copy").remove(0);
    let content = std::fs::read(&snapshot).unwrap();

    let node = dirs.start("a", &[]).await;
    set_all(&node, KEYS, "second", "eventual").await;
    std::fs::write(&snapshot, &content).unwrap();
    stop(&node).await;

    let moved = dirs.files("a", ".unused-").remove(0).join(snapshot.file_name().unwrap());
    assert_eq!(std::fs::read(moved).unwrap(), content);
    assert_all(&dirs.start("a", &[]).await, KEYS, Some("second")).await;
}

#[tokio::test]
async fn the_alert_says_that_a_directory_is_gone_if_it_cannot_be_created_again() {
    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG_ONLY).await;

    // Not even root can create a directory below a file.
    let parent = dirs.data_dir("a").parent().unwrap().to_owned();
    node.sigstop();
    std::fs::remove_dir_all(&parent).unwrap();
    std::fs::write(&parent, "").unwrap();
    node.sigcont();

    eventually(LIMIT, "the alert", || async {
        let alerts = dirs.output(&["alerts"]).await;
        alerts.contains("the directory is gone and cannot be created again").then_some(()).ok_or(alerts)
    })
    .await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_without_a_log_warns_before_a_drain_that_its_disk_has_no_room_for() {
    let dirs = DataDirs::new();
    let mount_point = tempfile::tempdir().unwrap();
    let disk = crate::common::small_disk::SmallDisk::mount(mount_point.path(), 1024 * 1024);

    std::fs::create_dir_all(dirs.data_dir("")).unwrap();
    std::os::unix::fs::symlink(&disk.path, dirs.data_dir("a")).unwrap();
    let node = one_node(&dirs, &[]).await;
    let _other = dirs.start("b", &[]).await;

    disk.fill();
    wait_for_alert(&node, "keep-failing", true).await;

    let output = dirs.output(&["drain", "b"]).await;
    assert!(output.contains("drain not started") && output.contains("'a' cannot, because a drain needs"), "{output}");

    disk.free();
    wait_for_alert(&node, "keep-failing", false).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_without_a_log_warns_of_a_full_disk_below_a_removed_directory_and_of_a_lack_of_inodes() {
    let dirs = DataDirs::new();
    let mount_point = tempfile::tempdir().unwrap();
    let disk = crate::common::small_disk::SmallDisk::mount(mount_point.path(), 1024 * 1024);

    let _ = std::fs::remove_dir(dirs.data_dir(""));
    std::os::unix::fs::symlink(&disk.path, dirs.data_dir("a").parent().unwrap()).unwrap();
    let node = one_node(&dirs, &[]).await;

    std::fs::remove_dir_all(dirs.data_dir("a")).unwrap();
    disk.fill();
    wait_for_alert(&node, "keep-failing", true).await;

    disk.free();
    wait_for_alert(&node, "keep-failing", false).await;

    disk.use_all_inodes();
    wait_for_alert(&node, "keep-failing", true).await;
}
