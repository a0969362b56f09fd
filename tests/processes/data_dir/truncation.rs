//! Files that end early, because the power failed or a copy was cut short.

use std::path::Path;

use super::one_node;
use super::site::{DataDirs, KEYS, LIMIT, LOG, assert_all, set_all, stop, truncate};
use crate::common::cli::selected_program;
use crate::eventually::eventually;

const LOG_ONLY: &[&str] = &["--snapshot-interval", "1h"];

async fn restore_exit_code(site: &DataDirs, folder: &Path) -> Option<i32> {
    let mut restore = tokio::process::Command::new(selected_program());
    restore.arg("restore").arg(folder).args(["--nats", &site.server.url()]);
    restore.output().await.unwrap().status.code()
}

#[tokio::test]
async fn a_power_failure_after_a_checkpoint_keeps_every_write_that_came_before_it() {
    let site = DataDirs::new();
    site.inject("stalled-snapshot");
    let node = one_node(&site, LOG).await;
    site.wait_for_snapshot().await;

    // The checkpoint of the second partition gets these writes. The other partitions have them only in the log.
    site.inject("slow-log-sync");
    set_all(&node, KEYS, "second", "eventual").await;
    site.inject("killed-at-snapshot");
    site.heal("stalled-snapshot");
    assert_eq!(node.wait_exit(LIMIT).await, None);
    assert_eq!(site.files("a", ".base").len(), 2);

    site.lose_unsynced_data("a");
    site.heal("killed-at-snapshot");
    site.heal("slow-log-sync");
    assert_all(&site.start("a", LOG).await, KEYS, Some("second")).await;
}

#[tokio::test]
async fn a_log_that_was_cut_between_two_records_is_restored_only_by_force() {
    let site = DataDirs::new();
    let node = one_node(&site, LOG_ONLY).await;
    let log = site.files("a", ".log").remove(0);
    let len_before_delete = log.metadata().unwrap().len();
    site.command(&["delete", "key-0"]).await;
    stop(&node).await;
    truncate(&log, len_before_delete);

    let node = site.start("a", &[]).await;
    let unused = site.wait_for_file("a", ".unused-").await;
    assert_eq!(restore_exit_code(&site, &unused).await, Some(11));
    assert_all(&node, KEYS, None).await;

    site.command(&["restore", "--force", unused.to_str().unwrap()]).await;
    assert_all(&node, KEYS, Some("first")).await;
}

#[tokio::test]
async fn a_backup_that_lacks_any_part_of_its_logs_is_rejected() {
    let site = DataDirs::new();
    stop(&one_node(&site, LOG_ONLY).await).await;
    let node = site.start("a", LOG_ONLY).await;
    set_all(&node, KEYS, "second", "eventual").await;
    let _successor = site.start("b", &[]).await;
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
            let file = site.files("a", ending).remove(0);
            let copy = backup.path().join(file.file_name().unwrap());
            let len = std::fs::copy(file, &copy).unwrap();

            if *ending == ".2.log" {
                truncate(&copy, len - cut_bytes);
            }
        }

        assert_eq!(restore_exit_code(&site, backup.path()).await, Some(exit_code), "{copied:?} less {cut_bytes} bytes");
    }
}

#[tokio::test]
async fn a_backup_with_a_checkpoint_that_is_older_than_all_its_logs_is_rejected() {
    let site = DataDirs::new();
    let node = one_node(&site, LOG).await;
    let checkpoint = site.wait_for_file("a", ".base").await;
    let old_content = std::fs::read(&checkpoint).unwrap();
    let old_logs = site.files("a", ".log");

    eventually(LIMIT, "later checkpoints replace the logs", || async {
        old_logs.iter().find(|log| log.exists()).map_or(Ok(()), Err)
    })
    .await;
    stop(&node).await;

    let backup = site.data_dir("a");
    let target = DataDirs::new();
    let _target_node = target.start("b", &[]).await;
    assert_eq!(restore_exit_code(&target, &backup).await, Some(0));

    std::fs::write(&checkpoint, old_content).unwrap();
    assert_eq!(restore_exit_code(&target, &backup).await, Some(11));
}
