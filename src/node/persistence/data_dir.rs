//! Loads replicas from the data directory (`--keep`) at startup, and saves them at shutdown. Start at `load` and
//! `save`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use uuid::Uuid;

use super::disk_log::{Wal, WalPosition, remove_unfinished, replay};
use super::files::SnapshotDir;
use super::freshness::{Freshness, PreviousIncarnation};
use super::{RetainedReplicas, bounds, discard};
use crate::node::parts::{NodeParts, RingShape};
use crate::replica::Follower;
use crate::types::PartitionId;

/// The current persistence error, reported as an alert. Clones share the value.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct PersistenceAlert(Arc<Mutex<Option<String>>>);

impl PersistenceAlert {
    pub(in crate::node) fn get(&self) -> Option<String> {
        self.reason().clone()
    }

    pub(in crate::node) fn set(&self, path: &Path, error: &dyn std::fmt::Display) {
        *self.reason() = Some(format!("cannot write to {}: {error}", path.display()));
    }

    pub(super) fn clear(&self) {
        *self.reason() = None;
    }

    fn reason(&self) -> MutexGuard<'_, Option<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Options for opening the data directory.
pub(in crate::node) struct DataDirOptions {
    /// Whether to enable the write-ahead log.
    pub(in crate::node) logs: bool,
    pub(in crate::node) last: PreviousIncarnation,
    pub(in crate::node) trouble: PersistenceAlert,
}

/// The data recovered from the directory.
#[derive(Default)]
pub(super) struct FolderContent {
    /// End of the readable part of the last log.
    pub(super) ended: Option<WalPosition>,
    pub(super) kept: BTreeMap<PartitionId, Follower>,
    /// Partitions that may have been partly loaded and must be discarded.
    pub(super) rejected: Vec<PartitionId>,
    /// The incarnation that wrote the files.
    pub(super) incarnation: Option<Uuid>,
    /// That incarnation's last recorded lease renewal count.
    pub(super) heartbeat: Option<u64>,
    pub(super) freshness: Freshness,
}

impl FolderContent {
    /// Checks the content's freshness against the last lease, and rejects all replicas if it is outdated.
    fn check_freshness(mut self, last: &PreviousIncarnation, folder: &Path) -> Self {
        let (copies, folder) = (self.kept.len(), folder.display());
        let life = self.incarnation.or_else(|| last.drained().filter(|_| copies > 0));
        self.freshness = self.freshness.max(life.map(|life| last.freshness(life, self.heartbeat)).unwrap_or_default());
        self.incarnation = life.filter(|_| self.freshness == Freshness::Complete);
        match self.freshness {
            Freshness::Complete if copies == 0 => {}
            Freshness::Complete => tracing::info!(copies, %folder, "loaded replicas from disk"),
            Freshness::Incomplete => {
                tracing::warn!(
                    copies, %folder,
                    "loaded replicas from disk, but some replicas or recent writes are missing; replicas on other \
                     nodes take precedence"
                );
            }
            Freshness::Outdated => {
                tracing::warn!(
                    copies, %folder,
                    "replicas on disk ignored because they are missing writes: a write-ahead log is truncated or \
                     corrupt, or this node kept running after they were saved"
                );
                self.rejected.extend(std::mem::take(&mut self.kept).into_keys());
                self.ended = None;
            }
        }
        self
    }
}

/// Recovers from the write-ahead log if there is one, and otherwise from the snapshots saved by a drain.
fn open_data_dir(
    place: &SnapshotDir<'_>,
    DataDirOptions { logs, last, trouble }: &DataDirOptions,
) -> (FolderContent, Option<Wal>) {
    let SnapshotDir { parts, folder, shape, .. } = *place;
    let bounds = bounds(&parts.timing, parts.returning.delay, parts.bus.max_payload(), shape.partitions);
    let has_log = *logs || Wal::exists(parts, folder);
    if !has_log {
        prepare(place, trouble);
    }
    // Without the lock, leave the log alone: another process may be writing to it.
    let Some(disk_log) = has_log.then(|| Wal::open(parts, folder, trouble)).flatten() else {
        return (place.read_all(bounds).check_freshness(last, folder), None);
    };
    let found = match replay(place, bounds, disk_log.stamp()).map(|found| found.check_freshness(last, folder)) {
        // A release without write-ahead logs may have run since, and saved snapshots.
        Some(outdated) if outdated.freshness == Freshness::Outdated => {
            disk_log.remove();
            let mut found = place.read_all(bounds).check_freshness(last, folder);
            found
                .rejected
                .extend(outdated.rejected.into_iter().filter(|partition| !found.kept.contains_key(partition)));
            found
        }
        Some(found) => {
            shape.partitions.ids().for_each(|partition| _ = std::fs::remove_file(place.file(partition)));
            disk_log.resume_from(found.kept.keys().copied().collect(), found.ended);
            found
        }
        None => place.read_all(bounds).check_freshness(last, folder),
    };
    // With logging disabled, the files would be stale by the next start.
    if !logs {
        disk_log.remove();
    }
    (found, logs.then_some(disk_log))
}

/// Checks that the directory is writable now, rather than failing during the drain.
fn prepare(SnapshotDir { parts, folder, .. }: &SnapshotDir<'_>, trouble: &PersistenceAlert) {
    remove_unfinished(folder, &format!("{}.{}", parts.ring, parts.node));
    if let Err(error) = std::fs::create_dir_all(folder).and_then(|()| tempfile::tempfile_in(folder)) {
        tracing::error!(
            %error, folder = %folder.display(),
            "cannot use the data directory; replicas cannot be saved for the next start"
        );
        trouble.set(folder, &error);
    }
}

/// Saves the replicas for the next process, if persistence is enabled.
pub(in crate::node) async fn save(
    parts: &Arc<NodeParts>,
    shape: &RingShape,
    kept: RetainedReplicas,
    incarnation: Uuid,
) {
    let Some(folder) = parts.returning.keep.clone() else { return };
    let (parts, shape) = (Arc::clone(parts), shape.clone());
    let process = parts.process.clone();
    let work = move || match std::fs::create_dir_all(&folder) {
        Ok(()) => SnapshotDir { incarnation, folder: &folder, parts: &parts, shape: &shape }.write_all(&kept),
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
    opening: DataDirOptions,
) -> (RetainedReplicas, Option<Wal>) {
    let Some(folder) = parts.returning.keep.clone().filter(|_| parts.service.replicates()) else {
        return (RetainedReplicas::default(), None);
    };
    let (own_parts, own_shape) = (Arc::clone(parts), shape.clone());
    let work = move || {
        open_data_dir(
            &SnapshotDir { incarnation: Uuid::nil(), folder: &folder, parts: &own_parts, shape: &own_shape },
            &opening,
        )
    };
    match parts.process.run_blocking(work).await {
        Ok((FolderContent { kept, rejected: refused, incarnation: life, .. }, disk_log)) => {
            discard(&*parts.service, refused).await;
            (RetainedReplicas::new(shape, kept).saved_by(life), disk_log)
        }
        Err(error) => {
            tracing::error!(%error, "loading replicas from disk did not complete: they need a full sync");
            discard(&*parts.service, shape.partitions.ids().collect()).await;
            (RetainedReplicas::default(), None)
        }
    }
}
