//! Files that end early, because the power failed or a copy was cut short.

use std::path::Path;

use super::fixture::{DataDirs, KEYS, LIMIT, LOG, assert_all, set_all, stop, truncate};
use super::one_node;
use crate::common::cli::selected_program;
use crate::eventually::eventually;

const LOG_ONLY: &[&str] = &["--snapshot-interval", "1h"];

async fn restore_exit_code(dirs: &DataDirs, folder: &Path) -> Option<i32> {
    let mut restore = tokio::process::Command::new(selected_program());
    restore.arg("restore").arg(folder).args(["--nats", &dirs.cluster.server.url()]);
    restore.output().await.unwrap().status.code()
}

#[tokio::test]
async fn a_power_failure_after_a_checkpoint_keeps_every_write_that_came_before_it() {
    let dirs = DataDirs::new();
    dirs.inject("stalled-snapshot");
    let node = one_node(&dirs, LOG).await;
    dirs.wait_for_snapshot().await;

    // The checkpoint of the second partition gets these writes. The other partitions have them only in the log.
    dirs.inject("slow-log-sync");
    set_all(&node, KEYS, "second", "eventual").await;
    dirs.inject("killed-at-snapshot");
    dirs.heal("stalled-snapshot");
    assert_eq!(node.wait_exit(LIMIT).await, None);
    assert_eq!(dirs.files("a", ".base").len(), 2);

    dirs.lose_unsynced_data("a");
    dirs.heal("killed-at-snapshot");
    dirs.heal("slow-log-sync");
    assert_all(&dirs.start("a", LOG).await, KEYS, Some("second")).await;
}

#[tokio::test]
async fn a_log_that_was_cut_between_two_records_is_restored_only_by_force() {
    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG_ONLY).await;
    let log = dirs.files("a", ".log").remove(0);
    let len_before_delete = log.metadata().unwrap().len();
    dirs.command(&["delete", "key-0"]).await;
    stop(&node).await;
    truncate(&log, len_before_delete);

    let node = dirs.start("a", &[]).await;
    let unused = dirs.wait_for_file("a", ".unused-").await;
    assert_eq!(restore_exit_code(&dirs, &unused).await, Some(11));
    assert_all(&node, KEYS, None).await;

    dirs.command(&["restore", "--force", unused.to_str().unwrap()]).await;
    assert_all(&node, KEYS, Some("first")).await;
}

#[tokio::test]
async fn a_backup_that_lacks_any_part_of_its_logs_is_rejected() {
    let dirs = DataDirs::new();
    stop(&one_node(&dirs, LOG_ONLY).await).await;
    let node = dirs.start("a", LOG_ONLY).await;
    set_all(&node, KEYS, "second", "eventual").await;
    let _successor = dirs.start("b", &[]).await;
    stop(&node).await;

    for (copied, cut_bytes, exit_code) in [
        (&[".1.log", ".2.log", ".lock"][..], 0, 0),
        (&[".1.log", ".2.log"], 0, 0),
        (&[".1.log", ".2.log", ".lock"], 5, 11),
        (&[".1.log", ".2.log"], 5, 11),
        (&[".1.log", ".lock"], 0, 11),
        (&[".2.log", ".lock"], 0, 11),
    ] {
        let backup = tempfile::tempdir().unwrap();
        for ending in copied {
            let file = dirs.files("a", ending).remove(0);
            let copy = backup.path().join(file.file_name().unwrap());
            let len = std::fs::copy(file, &copy).unwrap();

            if *ending == ".2.log" {
                truncate(&copy, len - cut_bytes);
            }
        }

        assert_eq!(restore_exit_code(&dirs, backup.path()).await, Some(exit_code), "{copied:?} less {cut_bytes} bytes");
    }
}

#[tokio::test]
async fn a_backup_with_a_checkpoint_that_is_older_than_all_its_logs_is_rejected() {
    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG).await;
    let checkpoint = dirs.wait_for_file("a", ".base").await;
    let old_content = std::fs::read(&checkpoint).unwrap();
    let old_logs = dirs.files("a", ".log");
    set_all(&node, KEYS, "second", "eventual").await;

    eventually(LIMIT, "later checkpoints replace the logs", || async {
        old_logs.iter().find(|log| log.exists()).map_or(Ok(()), Err)
    })
    .await;
    stop(&node).await;

    let backup = dirs.data_dir("a");
    let target = DataDirs::new();
    let _target_node = target.start("b", &[]).await;
    assert_eq!(restore_exit_code(&target, &backup).await, Some(0));

    std::fs::write(&checkpoint, old_content).unwrap();
    assert_eq!(restore_exit_code(&target, &backup).await, Some(11));
}
