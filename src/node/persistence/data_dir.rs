//! Loads replicas from the data directory (`--data-dir`) at startup, and saves them at shutdown. Start at `load` and
//! `save`.

use std::sync::Arc;

use uuid::Uuid;

use super::alert::PersistenceAlert;
use super::files::{file_prefix, remove_temp_files};
use super::freshness::{Freshness, PreviousIncarnation, RecoveredState};
use super::replay::replay;
use super::retained::{RetainedReplicas, discard};
use super::snapshot::SnapshotDir;
use super::wal::Wal;
use crate::node::base::{NodeParts, RingShape, replica_bounds};

/// Options for opening the data directory.
pub(in crate::node) struct DataDirOptions {
    /// Whether to enable the write-ahead log.
    pub(in crate::node) wal_enabled: bool,
    pub(in crate::node) previous: PreviousIncarnation,
    pub(in crate::node) alert: PersistenceAlert,
}

/// Recovers from the write-ahead log if there is one, and otherwise from the snapshots saved by a drain.
fn open_data_dir(
    dir: &SnapshotDir<'_>,
    DataDirOptions { wal_enabled, previous, alert }: &DataDirOptions,
) -> (RecoveredState, Option<Wal>) {
    let SnapshotDir { parts, folder, shape, .. } = *dir;
    let bounds = replica_bounds(&parts.timing, parts.returning.delay, parts.bus.max_payload(), shape.partitions);
    let has_log = *wal_enabled || Wal::exists(parts, folder);
    if !has_log {
        prepare(dir, alert);
    }
    // Without the lock, leave the log alone: another process may be writing to it.
    let Some(wal) = has_log.then(|| Wal::open(parts, folder, alert)).flatten() else {
        return (dir.read_all(bounds).check_freshness(previous, folder), None);
    };
    let recovered = match replay(dir, bounds, wal.stamp()).map(|recovered| recovered.check_freshness(previous, folder))
    {
        // A release without write-ahead logs may have run since, and saved snapshots.
        Some(outdated) if outdated.freshness == Freshness::Outdated => {
            wal.remove();
            let mut recovered = dir.read_all(bounds).check_freshness(previous, folder);
            recovered
                .rejected
                .extend(outdated.rejected.into_iter().filter(|partition| !recovered.followers.contains_key(partition)));
            recovered
        }
        Some(recovered) => {
            // The log supersedes any snapshots that a drain saved.
            shape.partitions.ids().for_each(|partition| _ = std::fs::remove_file(dir.snapshot_path(partition)));
            wal.resume_from(recovered.followers.keys().copied().collect(), recovered.log_end);
            recovered
        }
        None => dir.read_all(bounds).check_freshness(previous, folder),
    };
    // With logging disabled, the files would be stale by the next start.
    if !wal_enabled {
        wal.remove();
    }
    (recovered, wal_enabled.then_some(wal))
}

/// Checks that the directory is writable now, rather than failing during the drain.
fn prepare(SnapshotDir { parts, folder, .. }: &SnapshotDir<'_>, alert: &PersistenceAlert) {
    remove_temp_files(folder, &file_prefix(parts));
    if let Err(error) = std::fs::create_dir_all(folder).and_then(|()| tempfile::tempfile_in(folder)) {
        tracing::error!(
            %error, folder = %folder.display(),
            "cannot use the data directory; replicas cannot be saved for the next start"
        );
        alert.set(folder, &error);
    }
}

/// Saves the replicas for the next process, if persistence is enabled.
pub(in crate::node) async fn save(
    parts: &Arc<NodeParts>,
    shape: &RingShape,
    retained: RetainedReplicas,
    incarnation: Uuid,
) {
    let Some(folder) = parts.returning.keep.clone() else { return };
    let (parts, shape) = (Arc::clone(parts), shape.clone());
    let process = parts.process.clone();
    let work = move || match std::fs::create_dir_all(&folder) {
        Ok(()) => SnapshotDir { incarnation, folder: &folder, parts: &parts, shape: &shape }.write_all(&retained),
        Err(error) => tracing::warn!(
            %error, folder = %folder.display(),
            "failed to save replicas to disk; none will be available after a restart"
        ),
    };
    if let Err(error) = process.run_blocking(work).await {
        tracing::error!(%error, "saving replicas to disk did not complete");
    }
}

/// Loads the replicas saved by this node's previous process, and opens the write-ahead log if it is enabled.
pub(in crate::node) async fn load(
    parts: &Arc<NodeParts>,
    shape: &RingShape,
    options: DataDirOptions,
) -> (RetainedReplicas, Option<Wal>) {
    let Some(folder) = parts.returning.keep.clone().filter(|_| parts.service.replicates()) else {
        return (RetainedReplicas::default(), None);
    };
    let (task_parts, task_shape) = (Arc::clone(parts), shape.clone());
    let work = move || {
        open_data_dir(
            &SnapshotDir { incarnation: Uuid::nil(), folder: &folder, parts: &task_parts, shape: &task_shape },
            &options,
        )
    };
    match parts.process.run_blocking(work).await {
        Ok((RecoveredState { followers, rejected, incarnation, .. }, wal)) => {
            discard(&*parts.service, rejected).await;
            (RetainedReplicas::new(shape, followers).saved_by(incarnation), wal)
        }
        Err(error) => {
            tracing::error!(%error, "loading replicas from disk did not complete: they need a full sync");
            discard(&*parts.service, shape.partitions.ids().collect()).await;
            (RetainedReplicas::default(), None)
        }
    }
}
