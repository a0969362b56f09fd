//! Keeps track of the size and age of the logs, and measures what their budget depends on. Start at `measure`.

use std::io;
use std::time::Duration;

use super::disk_budget::{DiskBudget, DiskUsage};
use super::files::{DataDir, DataFile, FileKind, at};
use crate::node::base::{NodeParts, RingShape};

/// The sizes of the snapshots that the last round has written.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SavedSizes {
    /// The size of the replicas, as the service measured it then.
    pub(super) data_bytes: u64,
    pub(super) total_bytes: u64,
    pub(super) largest_bytes: u64,
}

impl SavedSizes {
    /// Takes the snapshots' total for the size of the replicas.
    pub(super) fn of(snapshot_bytes: impl Iterator<Item = u64> + Clone) -> Self {
        let total_bytes = snapshot_bytes.clone().sum();

        Self { data_bytes: total_bytes, total_bytes, largest_bytes: snapshot_bytes.max().unwrap_or(0) }
    }
}

/// The sizes that decide when the logs are replaced, apart from the length of the current log.
#[derive(Debug, Clone, Copy)]
pub(super) struct LogSizes {
    pub(super) older_logs_bytes: u64,
    pub(super) saved: SavedSizes,
    /// Logs above this size wake the task that writes snapshots.
    pub(super) round_at_bytes: u64,
    /// Logs above this size are behind.
    pub(super) allowance_bytes: u64,
    /// Whether a replica has changed since the last round began.
    pub(super) has_changed: bool,
    /// When the oldest log began, in milliseconds on the wall clock.
    pub(super) began_wall_ms: u64,
}

impl LogSizes {
    /// Measures the files that the previous process has left. Blocks.
    pub(super) fn read(dir: &DataDir, has_changed: bool, began_wall_ms: u64) -> io::Result<Self> {
        let files = dir.list()?;
        let length_of = |file: &DataFile| Ok(std::fs::metadata(&file.path).map_err(at(&file.path))?.len());
        let lengths =
            |kind| files.iter().filter(|file| file.kind == kind).map(length_of).collect::<io::Result<Vec<_>>>();

        Ok(Self {
            older_logs_bytes: lengths(FileKind::Log)?.into_iter().sum(),
            saved: SavedSizes::of(lengths(FileKind::Checkpoint)?.into_iter()),
            round_at_bytes: DiskBudget::UNLIMITED.round_at_bytes,
            allowance_bytes: DiskBudget::UNLIMITED.limit_bytes,
            has_changed,
            began_wall_ms,
        })
    }

    pub(super) fn age(&self, wall_ms: u64) -> Duration {
        Duration::from_millis(wall_ms.saturating_sub(self.began_wall_ms))
    }
}

/// Measures the replicas and the free space. The snapshots stand in for a service that reports no sizes. Blocks.
pub(super) fn measure(
    dir: &DataDir,
    parts: &NodeParts,
    shape: &RingShape,
    saved: SavedSizes,
    log_bytes: u64,
) -> DiskUsage {
    let replica_bytes = Vec::from_iter(shape.partitions.ids().filter_map(|id| parts.service.held_bytes(id)));
    let has_sizes = !replica_bytes.is_empty();
    let current = if has_sizes { SavedSizes::of(replica_bytes.into_iter()) } else { saved };

    DiskUsage {
        data_bytes: current.total_bytes,
        saved_data_bytes: if has_sizes { saved.data_bytes } else { saved.total_bytes },
        largest_replica_bytes: current.largest_bytes,
        log_bytes,
        free_bytes: free_bytes(dir, parts),
    }
}

/// `None` if that is unknown, and in a simulation, which the real disk would make unrepeatable. Blocks.
pub(super) fn free_bytes(dir: &DataDir, parts: &NodeParts) -> Option<u64> {
    if parts.process.is_simulated() { None } else { dir.free_bytes() }
}
