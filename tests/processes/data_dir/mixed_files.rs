//! Directories whose files are intact but do not belong together, as in a copy that was made while the node ran.

use std::collections::BTreeMap;
use std::path::Path;

use super::fixture::{DataDirs, KEYS, LIMIT, LOG, assert_all, set_all, stop};
use super::one_node;
use crate::common::cli::selected_program;
use crate::eventually::eventually;

/// The contents of files, by name.
#[derive(Clone)]
struct Files(BTreeMap<String, Vec<u8>>);

impl Files {
    fn of(dirs: &DataDirs) -> Self {
        let read = |path: &Path| Some((path.file_name()?.to_str()?.to_owned(), std::fs::read(path).ok()?));
        Self(dirs.files("a", "").iter().filter_map(|path| read(path)).collect())
    }

    fn without(&self, ending: &str) -> Self {
        let mut files = self.clone();
        files.0.retain(|name, _| !name.ends_with(ending));
        files
    }

    /// Adds the files of `other` that have this ending, replacing those of the same name.
    fn with(&self, ending: &str, other: &Self) -> Self {
        let mut files = self.clone();
        files.0.extend(other.clone().0.into_iter().filter(|(name, _)| name.ends_with(ending)));
        files
    }

    fn write_to(&self, folder: &Path) {
        std::fs::create_dir_all(folder).unwrap();
        self.0.iter().for_each(|(name, bytes)| std::fs::write(folder.join(name), bytes).unwrap());
    }

    /// Returns the exit code and the output.
    async fn restore(&self, target: &DataDirs, flags: &[&str]) -> (Option<i32>, String) {
        let folder = tempfile::tempdir().unwrap();
        self.write_to(folder.path());

        let mut restore = tokio::process::Command::new(selected_program());
        restore.arg("restore").arg(folder.path()).args(flags).args(["--nats", &target.cluster.server.url()]);
        let output = restore.args(["--timeout", "60s"]).output().await.unwrap();

        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    async fn assert_rejected(&self, target: &DataDirs, reason: &str) {
        let (code, output) = self.restore(target, &[]).await;
        assert!(code == Some(11) && output.contains(reason), "expected '{reason}', got {code:?}: {output}");
    }
}

/// Waits until the `.lock` file records a position in the log, which it does after the first sync.
async fn wait_until_synced(dirs: &DataDirs) {
    const CHECKSUM_BYTES: usize = 8;

    eventually(LIMIT, "the log is synced", || async {
        let lock = std::fs::read(&dirs.files("a", ".lock")[0]).unwrap();
        let stamp =
            postcard::from_bytes::<(uuid::Uuid, u64, Option<(u64, u64)>)>(lock.get(CHECKSUM_BYTES..).unwrap_or(&[]));

        if matches!(stamp, Ok((_, _, Some(_)))) { Ok(()) } else { Err(format!("{stamp:?}")) }
    })
    .await;
}

/// A node's files before and after a round of checkpoints. `key-0` is deleted in between, and the other keys are
/// written again afterwards.
async fn around_a_checkpoint(dirs: &DataDirs) -> (Files, Files) {
    dirs.inject("stalled-snapshot");
    let node = one_node(dirs, LOG).await;
    wait_until_synced(dirs).await;
    let before = Files::of(dirs);
    dirs.command(&["delete", "key-0"]).await;

    let old_logs = dirs.files("a", ".log");
    dirs.heal("stalled-snapshot");
    eventually(LIMIT, "checkpoints replace the log", || async {
        old_logs.iter().all(|log| log.exists()).then_some("not yet").map_or(Ok(()), Err)
    })
    .await;

    dirs.inject("stalled-snapshot");
    set_all(&node, 1..KEYS.end, "second", "eventual").await;
    dirs.assert_renews("a").await;
    node.kill9();
    dirs.heal("stalled-snapshot");

    (before, Files::of(dirs))
}

/// Starts a node on these files, in a new ring that only they describe.
async fn assert_moved_aside(files: &Files, reason: &str) {
    let dirs = DataDirs::new();
    files.write_to(&dirs.data_dir("a"));

    let node = dirs.spawn("a", LOG);
    node.wait_log(reason, LIMIT).await;
    dirs.wait_for_file("a", ".unused-").await;
}

#[tokio::test]
async fn a_copy_that_spans_a_checkpoint_is_noticed_by_restore_and_by_a_node() {
    let dirs = DataDirs::new();
    let (before, after) = around_a_checkpoint(&dirs).await;
    let target = DataDirs::new();
    let node = target.start("b", &[]).await;

    let old_log = before.with(".1.base", &after);
    old_log.assert_rejected(&target, "the log ends before the snapshots of partition 1").await;
    assert_moved_aside(&old_log, "a snapshot is newer than the end of the write-ahead log").await;

    let lacks_checkpoint = after.without(".2.base");
    lacks_checkpoint.without(".ring").assert_rejected(&target, "the snapshots of partition 2 are missing").await;
    assert_moved_aside(&lacks_checkpoint, "the snapshot that they continue is missing").await;

    after.without(".log").assert_rejected(&target, "one of its files is missing").await;
    after.with(".lock", &before).assert_rejected(&target, "the .lock file").await;
    assert_all(&node, KEYS, None).await;

    let (code, output) = lacks_checkpoint.restore(&target, &["--force"]).await;
    assert!(code == Some(0) && output.contains("the snapshots of partition 2 are missing"), "{output}");

    assert_eq!(after.restore(&target, &[]).await.0, Some(0));
    assert_all(&node, 0..1, None).await;
    assert_all(&node, 1..KEYS.end, Some("second")).await;
}

#[tokio::test]
async fn snapshots_of_different_drains_or_rings_are_rejected_and_missing_ones_named() {
    let dirs = DataDirs::new();
    stop(&one_node(&dirs, &[]).await).await;
    let first = Files::of(&dirs);
    stop(&one_node(&dirs, &[]).await).await;
    let second = Files::of(&dirs);

    let target = DataDirs::new();
    stop(&one_node(&target, &[]).await).await;
    let foreign = Files::of(&target);
    let _node = target.start("a", &[]).await;

    let mixed = second.with(".1.copy", &first);
    mixed.assert_rejected(&target, "different runs").await;
    assert_moved_aside(&mixed, "the files are from different moments").await;

    second.with(".1.copy", &foreign).assert_rejected(&target, "different rings").await;
    second.without(".3.copy").assert_rejected(&target, "the snapshots of partition 3 are missing").await;
    assert_eq!(second.restore(&target, &[]).await.0, Some(0));
}

#[tokio::test]
async fn a_lock_file_of_an_earlier_run_does_not_vouch_for_an_old_log() {
    const LOG_ONLY: &[&str] = &["--snapshot-interval", "1h"];

    let dirs = DataDirs::new();
    let node = one_node(&dirs, LOG_ONLY).await;
    wait_until_synced(&dirs).await;
    stop(&node).await;
    let first = Files::of(&dirs);

    let node = one_node(&dirs, LOG_ONLY).await;
    let copy = Files::of(&dirs).with(".lock", &first);
    dirs.command(&["delete", "key-0"]).await;
    copy.assert_rejected(&dirs, "the .lock file").await;

    for _ in 0..3 {
        dirs.assert_renews("a").await;
    }

    node.kill9();
    copy.write_to(&dirs.data_dir("a"));

    let node = dirs.start("a", LOG_ONLY).await;
    dirs.wait_for_file("a", ".unused-").await;
    assert_all(&node, 0..1, None).await;
}
