//! Reads files that were moved aside or copied, so that an operator can restore their entries. Start at
//! `UnusedFiles::open`; `UnusedFiles::inspect` finds out whether they belong together.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use uuid::Uuid;

use super::archive::read_manifest;
use super::continuity::Continuity;
use super::files::{DataFile, FileKind, at, data_files_in, end_of_logs, if_present, lock_path};
use super::freshness::{Freshness, RecoveredState};
use super::replay::replay;
use super::ring_file::RingFile;
use super::snapshot::{SnapshotReader, SnapshotSummary, read_summary};
use super::stamp::Stamp;
use crate::node::base::replica_bounds;
use crate::ring::Timing;
use crate::service::Service;
use crate::types::{BootClock, CollectByInsertion, PartitionCount, PartitionId};

/// The most partitions that a message lists.
const LISTED_PARTITIONS_MAX: usize = 8;

/// One node's files, of any ring and age. They are only read. All methods block.
pub(crate) struct UnusedFiles {
    files: Vec<DataFile>,
    partitions: Vec<PartitionId>,
    resumed: Vec<PartitionId>,
    /// The partitions whose replicas the node had loaded from these files before it moved them aside.
    once_loaded: Vec<PartitionId>,
    /// `None` if the lock file was not copied.
    stamp: Option<Stamp>,
    ring_file: Option<RingFile>,
}

/// A sign that writes are missing from the files.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Mismatch {
    #[error("the write-ahead log is damaged or truncated, or one of its files is missing")]
    DamagedLog,
    #[error("the node could not write its log, and marked it as incomplete")]
    PausedLog,
    #[error("the log ends before the snapshots of {} were taken", list(.0))]
    NewerSnapshots(BTreeSet<PartitionId>),
    #[error("the log that follows the snapshots of {} is missing", list(.0))]
    OlderSnapshots(BTreeSet<PartitionId>),
    #[error("the snapshots of {} are missing", list(.0))]
    MissingSnapshots(BTreeSet<PartitionId>),
    #[error("the .lock file is from another moment than the log")]
    StaleLock,
    #[error("the files are from different rings")]
    SeveralRings,
    #[error("the files are from different runs of the node")]
    SeveralRuns,
}

fn list(partitions: &BTreeSet<PartitionId>) -> String {
    let listed: Vec<String> = partitions.iter().take(LISTED_PARTITIONS_MAX).map(PartitionId::to_string).collect();
    let listed = listed.join(", ");

    match partitions.len() {
        1 => format!("partition {listed}"),
        count if count <= LISTED_PARTITIONS_MAX => format!("partitions {listed}"),
        count => format!("partitions {listed} and {} more", count - LISTED_PARTITIONS_MAX),
    }
}

/// The result of [`UnusedFiles::inspect`].
pub(crate) struct Inspection {
    pub(crate) mismatches: Vec<Mismatch>,
    /// The number of partitions in the ring that wrote the files, if they record it.
    pub(crate) partition_count: Option<PartitionCount>,
}

/// The result of [`UnusedFiles::load`].
pub(crate) struct Salvaged {
    /// The partitions that the service now holds.
    pub(crate) loaded: Vec<PartitionId>,
    /// The partitions whose snapshot is corrupt or has a newer format.
    pub(crate) damaged: Vec<PartitionId>,
    /// Whether a logged write could not be applied, or a part of the log is corrupt or missing.
    pub(crate) is_log_damaged: bool,
}

impl UnusedFiles {
    /// Lists a directory. `all` also selects the replicas that the ring has used or superseded.
    ///
    /// # Errors
    /// If it cannot be read, or does not hold the files of exactly one node.
    pub(crate) fn open(folder: &Path, all: bool) -> io::Result<Self> {
        let files = data_files_in(folder)?;
        let nodes = files.iter().map(|file| &file.prefix).collect_by_insertion::<BTreeSet<_>>().len();
        if nodes != 1 {
            return Err(io::Error::other(format!("{} holds the files of {nodes} nodes, not of one", folder.display())));
        }

        let manifest = read_manifest(folder)?;
        let listed = manifest.iter().flat_map(|manifest| &manifest.partitions);
        let once_loaded = listed.filter(|(_, version)| version.is_some()).map(|(partition, _)| *partition).collect();

        let (partitions, resumed) = match manifest {
            Some(manifest) if !all => {
                (manifest.partitions.into_keys().collect(), manifest.resumed.into_iter().collect())
            }
            _ => ((0..PartitionCount::MAX).map(PartitionId::new).collect(), Vec::new()),
        };

        let path = lock_path(folder, &files[0].prefix);
        let stamp = if_present(File::open(&path).and_then(|file| Stamp::read(&file))).map_err(at(&path))?.flatten();

        let path = path.with_extension("ring");
        let ring_file = if_present(std::fs::read(&path)).map_err(at(&path))?;
        let ring_file = ring_file.and_then(|bytes| RingFile::decode(&bytes));

        Ok(Self { files, partitions, resumed, once_loaded, stamp, ring_file })
    }

    /// Whether there are logs, but no record of their length.
    pub(crate) fn is_log_length_unknown(&self) -> bool {
        self.stamp.and_then(Stamp::reached).is_none() && self.has(FileKind::Log)
    }

    fn has(&self, kind: FileKind) -> bool {
        self.files.iter().any(|file| file.kind == kind)
    }

    /// The partitions to restore. Not all of them need have files.
    pub(crate) fn partitions(&self) -> &[PartitionId] {
        &self.partitions
    }

    /// The partitions that are left out, because the ring had used or superseded their replicas.
    pub(crate) fn resumed(&self) -> &[PartitionId] {
        &self.resumed
    }

    /// Compares the logs, the headers of the snapshots, the lock file and the ring file. Loads nothing into `service`.
    ///
    /// # Errors
    /// If a log cannot be read.
    pub(crate) fn inspect(&self, service: &dyn Service) -> io::Result<Inspection> {
        let mut continuity = Continuity::default();
        let mut checkpoints = Vec::new();
        let mut snapshots = Vec::new();

        for file in &self.files {
            let Some(partition) = file.partition() else { continue };
            let summary = read_summary(file);
            continuity.add_checkpoint(partition, summary.as_ref().and_then(|summary| summary.replay_from));

            if file.kind == FileKind::Checkpoint { checkpoints.extend(summary) } else { snapshots.extend(summary) }
        }

        let no_partitions = BTreeSet::new();
        let logged = replay(&reader(service), &self.files, Stamp::default(), Some(&no_partitions), &mut continuity)?;

        let mut mismatches = self.log_mismatches(&logged.unwrap_or_default(), &continuity)?;
        mismatches.extend(origin_mismatches(&checkpoints, &snapshots, &continuity));

        let header = continuity.last_header.as_ref();
        let incarnation = snapshots.iter().find_map(|snapshot| snapshot.incarnation);
        let missing = self.missing_partitions(incarnation.or(header.map(|header| header.incarnation)), &continuity);
        if !missing.is_empty() {
            mismatches.push(Mismatch::MissingSnapshots(missing));
        }

        let saved_count = self.ring_file.as_ref().map(|file| file.meta.partitions);
        Ok(Inspection { mismatches, partition_count: header.map(|header| header.partitions).or(saved_count) })
    }

    /// Compares the logs with each other, with the lock file and with the checkpoints.
    fn log_mismatches(&self, logged: &RecoveredState, continuity: &Continuity) -> io::Result<Vec<Mismatch>> {
        // Checkpoints need a log, unless they were just being made from the snapshots of a drain.
        if continuity.last_header.is_none() && logged.freshness == Freshness::Complete && self.has(FileKind::Snapshot) {
            return Ok(Vec::new());
        }

        let mut mismatches = Vec::new();
        if logged.freshness == Freshness::Outdated || logged.lacks_first_log || self.is_truncated(logged)? {
            mismatches.push(Mismatch::DamagedLog);
        }

        match self.stamp {
            Some(stamp) if stamp == stamp.outdated() => mismatches.push(Mismatch::PausedLog),
            Some(stamp) if self.is_stale(stamp, continuity) => mismatches.push(Mismatch::StaleLock),
            _ => {}
        }

        let newer: BTreeSet<_> = continuity.newer_than(logged.log_end).map(|start| start.partition).collect();
        if !newer.is_empty() {
            mismatches.push(Mismatch::NewerSnapshots(newer));
        }

        let older: BTreeSet<_> = continuity.not_continued().map(|start| start.partition).collect();
        if !older.is_empty() {
            mismatches.push(Mismatch::OlderSnapshots(older));
        }

        Ok(mismatches)
    }

    /// Whether the end of the logs is missing.
    fn is_truncated(&self, logged: &RecoveredState) -> io::Result<bool> {
        Ok(match (end_of_logs(&self.files)?, self.stamp.and_then(Stamp::reached)) {
            (None, _) => true,
            (Some(end), Some(expected)) => end < expected,
            // Nothing shows that a partial record is due to a kill.
            (Some(end), None) => logged.log_end < Some(end),
        })
    }

    /// Whether the stamp is older than all logs, or from another incarnation than the end of the logs. The stamp of
    /// files that were moved aside names no incarnation.
    fn is_stale(&self, stamp: Stamp, continuity: &Continuity) -> bool {
        let first_log = self.files.iter().find(|file| file.kind == FileKind::Log);
        let is_too_old = stamp.reached().zip(first_log).is_some_and(|(end, first_log)| end.log < first_log.number);
        let is_of_other = continuity.last_header.as_ref().is_some_and(|last| last.incarnation != stamp.incarnation);

        is_too_old || (is_of_other && !stamp.incarnation.is_nil())
    }

    /// The partitions that have no snapshot, although the logs, the manifest or the ring file show that `incarnation`,
    /// which wrote the files, had a replica.
    fn missing_partitions(&self, incarnation: Option<Uuid>, continuity: &Continuity) -> BTreeSet<PartitionId> {
        let was_in_sync = |partition: &PartitionId| {
            let claim = self.ring_file.as_ref().and_then(|file| file.backup.claim(*partition));
            claim.is_some_and(|claim| claim.replicas.iter().any(|id| Some(id.incarnation.id) == incarnation))
        };

        let was_held = |partition: &PartitionId| {
            continuity.without_checkpoint.contains(partition)
                || self.once_loaded.contains(partition)
                || was_in_sync(partition)
        };

        self.partitions
            .iter()
            .copied()
            .filter(|partition| !continuity.known.contains(partition))
            .filter(was_held)
            .collect()
    }

    /// Loads some partitions into `service`, each with as many of its logged writes as can be read.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub(crate) fn load(&self, service: &dyn Service, mut partitions: BTreeSet<PartitionId>) -> io::Result<Salvaged> {
        let reader = reader(service);
        let is_wanted = |file: &&DataFile| {
            file.kind == FileKind::Snapshot && file.partition().is_some_and(|partition| partitions.contains(&partition))
        };

        // A drain's snapshot is never older than a log that belongs beside it.
        let saved = reader.read_all(&self.files.iter().filter(is_wanted).cloned().collect::<Vec<_>>())?;
        partitions.retain(|partition| !saved.followers.contains_key(partition));

        let logged = replay(&reader, &self.files, Stamp::default(), Some(&partitions), &mut Continuity::default())?;
        let logged = logged.unwrap_or_default();
        let is_log_damaged = logged.freshness == Freshness::Outdated;

        let loaded: Vec<PartitionId> = saved.followers.into_keys().chain(logged.followers.into_keys()).collect();
        let damaged = saved.damaged.union(&logged.damaged).copied().filter(|id| !loaded.contains(id)).collect();
        Ok(Salvaged { loaded, damaged, is_log_damaged })
    }
}

/// A reader for files of any ring.
fn reader(service: &dyn Service) -> SnapshotReader<'_> {
    // The bounds matter only for replication, so any will do.
    let bounds = replica_bounds(&Timing::for_lease(Duration::from_secs(1)), Duration::ZERO, 0, PartitionCount::DEFAULT);
    SnapshotReader { service, shape: None, bounds, boot_clock: &BootClock, machine: &BootClock, boot_clocks: None }
}

/// Compares the rings and incarnations that the files name. `snapshots` are those of a drain.
fn origin_mismatches(
    checkpoints: &[SnapshotSummary],
    snapshots: &[SnapshotSummary],
    continuity: &Continuity,
) -> Option<Mismatch> {
    let header = continuity.last_header.as_ref();
    let mut rings: BTreeSet<Uuid> =
        checkpoints.iter().chain(snapshots).map(|summary| summary.ring).collect_by_insertion();
    rings.extend(header.map(|header| header.ring));

    if rings.len() > 1 {
        return Some(Mismatch::SeveralRings);
    }

    // An older log is harmless, because the snapshots take precedence.
    let later_header = header.filter(|header| snapshots.iter().any(|snapshot| snapshot.written_ms < header.wall_ms));
    let mut incarnations: BTreeSet<Uuid> =
        snapshots.iter().filter_map(|snapshot| snapshot.incarnation).collect_by_insertion();
    incarnations.extend(later_header.map(|header| header.incarnation));

    (incarnations.len() > 1).then_some(Mismatch::SeveralRuns)
}
