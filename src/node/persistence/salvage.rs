//! Reads files that were moved aside, so that an operator can restore their entries.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use super::archive::read_manifest;
use super::files::{DataFile, FileKind, at, data_files_in, end_of_logs, if_present, lock_path};
use super::freshness::{Freshness, RecoveredState};
use super::replay::replay;
use super::snapshot::{SnapshotReader, replay_start};
use super::stamp::{Stamp, WalPosition};
use crate::node::base::replica_bounds;
use crate::ring::Timing;
use crate::service::Service;
use crate::types::{BootClock, PartitionCount, PartitionId};

/// One node's files, of any ring and age. They are only read. All methods block.
pub(crate) struct UnusedFiles {
    files: Vec<DataFile>,
    partitions: Vec<PartitionId>,
    resumed: Vec<PartitionId>,
    /// How far the logs must reach. `None` if the lock file was not copied with them.
    expected_end: Option<WalPosition>,
}

/// The result of [`UnusedFiles::load`].
pub(crate) struct Salvaged {
    /// The partitions that the service now holds.
    pub(crate) loaded: Vec<PartitionId>,
    /// The partitions whose snapshot is corrupt or has a newer format.
    pub(crate) damaged: Vec<PartitionId>,
    /// Whether a part of the write-ahead log is corrupt or missing, so that any partition may lack writes.
    pub(crate) is_log_damaged: bool,
}

impl UnusedFiles {
    /// Lists a directory. `all` also selects the replicas that the ring has used or superseded.
    ///
    /// # Errors
    /// If it cannot be read, or does not hold the files of exactly one node.
    pub(crate) fn open(folder: &Path, all: bool) -> io::Result<Self> {
        let files = data_files_in(folder)?;
        let nodes = files.iter().map(|file| &file.prefix).collect::<BTreeSet<_>>().len();
        if nodes != 1 {
            return Err(io::Error::other(format!("{} holds the files of {nodes} nodes, not of one", folder.display())));
        }

        let (partitions, resumed) = match read_manifest(folder)? {
            Some(manifest) if !all => {
                (manifest.partitions.into_keys().collect(), manifest.resumed.into_iter().collect())
            }
            _ => ((0..PartitionCount::MAX).map(PartitionId::new).collect(), Vec::new()),
        };

        let path = lock_path(folder, &files[0].prefix);
        let stamp = if_present(File::open(&path).and_then(|file| Stamp::read(&file))).map_err(at(&path))?;
        let expected_end = stamp.flatten().and_then(Stamp::reached);
        Ok(Self { files, partitions, resumed, expected_end })
    }

    /// Whether there are logs, but no record of their length.
    pub(crate) fn is_log_length_unknown(&self) -> bool {
        self.expected_end.is_none() && self.has(FileKind::Log)
    }

    fn has(&self, kind: FileKind) -> bool {
        self.files.iter().any(|file| file.kind == kind)
    }

    /// Whether the stamp or any checkpoint is older than all logs, as when a node removed a log during the copy.
    fn refers_to_removed_log(&self) -> bool {
        let Some(first_log) = self.files.iter().find(|file| file.kind == FileKind::Log) else { return false };

        let checkpoints = self.files.iter().filter(|file| file.kind == FileKind::Checkpoint);
        checkpoints.filter_map(replay_start).chain(self.expected_end).any(|position| position.log < first_log.number)
    }

    /// Whether the end of the logs is missing.
    fn is_truncated(&self, logged: &RecoveredState) -> io::Result<bool> {
        Ok(match (end_of_logs(&self.files)?, self.expected_end) {
            // Checkpoints need a log, unless they were just being made from the snapshots of a drain.
            (None, _) => !self.has(FileKind::Snapshot),
            (Some(end), Some(expected)) => end < expected,
            // Nothing shows that a partial record is due to a kill.
            (Some(end), None) => logged.log_end < Some(end),
        })
    }

    /// The partitions to restore. Not all of them need have files.
    pub(crate) fn partitions(&self) -> &[PartitionId] {
        &self.partitions
    }

    /// The partitions that are left out, because the ring had used or superseded their replicas.
    pub(crate) fn resumed(&self) -> &[PartitionId] {
        &self.resumed
    }

    /// Loads some partitions into `service`, each with as many of its logged writes as can be read.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub(crate) fn load(&self, service: &dyn Service, mut partitions: BTreeSet<PartitionId>) -> io::Result<Salvaged> {
        // The bounds matter only for replication, so any will do.
        let bounds =
            replica_bounds(&Timing::for_lease(Duration::from_secs(1)), Duration::ZERO, 0, PartitionCount::DEFAULT);
        let reader = SnapshotReader { service, shape: None, bounds, boot_clock: &BootClock };
        let is_wanted = |file: &&DataFile| {
            file.kind == FileKind::Snapshot && file.partition().is_some_and(|partition| partitions.contains(&partition))
        };

        // A drain's snapshot is never older than a log beside it.
        let saved = reader.read_all(&self.files.iter().filter(is_wanted).cloned().collect::<Vec<_>>())?;
        partitions.retain(|partition| !saved.followers.contains_key(partition));

        let logged = replay(&reader, &self.files, Stamp::default(), Some(&partitions))?.unwrap_or_default();
        let is_log_damaged = logged.freshness == Freshness::Outdated
            || logged.lacks_first_log
            || self.refers_to_removed_log()
            || self.is_truncated(&logged)?;

        let loaded: Vec<PartitionId> = saved.followers.into_keys().chain(logged.followers.into_keys()).collect();
        let damaged = saved.damaged.union(&logged.damaged).copied().filter(|id| !loaded.contains(id)).collect();
        Ok(Salvaged { loaded, damaged, is_log_damaged })
    }
}
