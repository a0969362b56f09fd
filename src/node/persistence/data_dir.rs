//! Loads replicas from the data directory (`--data-dir`) at startup, and saves them at shutdown. Start at `load` and
//! `save`. All functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use std::time::Duration;
use uuid::Uuid;

use super::alert::PersistenceAlert;
use super::archive::{Archive, OpenReplicas};
use super::continuity::Continuity;
use super::disk_budget::DiskUsage;
use super::fallback_files;
use super::files::{DataDir, DataFile, FileKind, at, end_of_logs};
use super::freshness::{Freshness, PreviousIncarnation, RecoveredState};
use super::loaded::{LoadedFiles, doubtful_incarnations};
use super::log_health::LogInput;
use super::log_sizes::{SavedSizes, measure};
use super::reclaim::reclaim;
use super::replay::replay;
use super::retained::RetainedReplicas;
use super::ring_file::RingFile;
use super::snapshot::{SnapshotMeta, SnapshotReader, SnapshotWriter, boot_clock};
use super::stamp::{Stamp, WalPosition};
use super::usage_file;
use super::wal::{Wal, WalStart};
use crate::coord::Lease;
use crate::node::base::{NodeParts, RingShape, replica_bounds};
use crate::ring::MetadataBackup;
use crate::types::{CollectByInsertion, PartitionId, Version, describe_bytes};

const LOAD_TIME_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// A node that has restarted takes its partitions back within this time, unless another node has them.
const TAKEOVER_TIME: Duration = Duration::from_secs(60);

/// Options for loading the data directory.
pub(in crate::node) struct DataDirOptions {
    /// Whether to enable the write-ahead log.
    pub(in crate::node) wal_enabled: bool,
    pub(in crate::node) previous: PreviousIncarnation,
    /// The ring's metadata as it was saved with the files.
    pub(in crate::node) backup: MetadataBackup,
    /// The current leases of the other nodes.
    pub(in crate::node) other_leases: Vec<Lease>,
    /// Whether a single node may have continued a partition without this node's writes.
    pub(in crate::node) may_have_skipped_wait: bool,
    pub(in crate::node) alert: PersistenceAlert,
}

/// The result of [`load`].
pub(in crate::node) struct Loaded {
    pub(in crate::node) replicas: RetainedReplicas,
    pub(in crate::node) wal: Option<Wal>,
    /// `None` if the directory held no entries.
    pub(in crate::node) files: Option<LoadedFiles>,
}

/// The usable content of the directory.
struct RecoveredFiles {
    state: RecoveredState,
    /// Whether `state` is from checkpoints and logs, and not from the snapshots of a drain.
    is_from_log: bool,
    /// Why files were rejected as a whole, if they were.
    rejection: Option<&'static str>,
}

/// Loads the replicas saved by this node's previous process, and opens the write-ahead log if it is enabled.
///
/// # Errors
/// If a file cannot be read or written. No data has been removed then, and the node must not start: by running it would
/// make the files outdated.
pub(in crate::node) fn load(
    dir: &Arc<DataDir>,
    parts: &NodeParts,
    shape: &RingShape,
    options: DataDirOptions,
) -> io::Result<Loaded> {
    dir.remove_temp_files()?;
    dir.adopt_files()?;

    let files = dir.list()?;
    let stamp = Stamp::read(&dir.lock_file()).map_err(at(&dir.path("lock")))?.unwrap_or_default();
    let bounds = replica_bounds(&parts.timing, parts.returning.delay, parts.bus.max_payload(), shape.partitions);
    let reader = SnapshotReader {
        service: &*parts.service,
        shape: Some(shape),
        bounds,
        boot_clock: boot_clock(parts),
        machine: &*dir.machine,
        boot_clocks: Some(&dir.boot_clocks),
    };

    expect_own_partitions(parts, shape, &options.backup, LOAD_TIME_MAX);
    let recovery = recover(dir, &reader, &files, stamp, &options.previous)?;
    expect_own_partitions(parts, shape, &options.backup, TAKEOVER_TIME);

    let archived = archive(dir, parts, &files, stamp, &recovery, &options)?;

    let RecoveredFiles { mut state, is_from_log, .. } = recovery;

    let is_from_earlier_boot = !state.rebooted.is_empty() || dir.boot_clocks.knows_earlier_boot();

    // A cache's entries may expire early or late.
    let has_state = parts.service.builtin_hooks().exclusive_kind.is_some();
    state.rebooted.retain(|partition| has_state && state.followers.contains_key(partition));

    let wal = if options.wal_enabled {
        let start = match is_from_log {
            true => continue_logs(dir, &files, &state, stamp)?,
            false => convert_snapshots(&SnapshotWriter { incarnation: Uuid::nil(), dir, parts, shape }, &state)?,
        };

        let recoverable = start.recoverable.clone();
        let service_syncs = parts.service.builtin_hooks().facts().syncs();
        let wal = Wal::open(Arc::clone(dir), shape, start, options.alert, service_syncs)?;
        dir.remove(|file| match file.partition() {
            Some(partition) => file.kind == FileKind::Snapshot || !recoverable.contains(&partition),
            None => false,
        })?;

        state.rebooted.iter().for_each(|partition| wal.rebooted.insert(*partition));

        // The next replay would again stop at the pause, until a round has replaced the files from before it.
        if is_from_log && state.is_interrupted {
            wal.report(LogInput::Paused("the node stopped while it was writing its files again".to_owned()));
        }

        // Until a round has dated the files by this boot's clock, each restart would depend on the wall clock again.
        if is_from_log && is_from_earlier_boot {
            wal.report(LogInput::RoundPending);
        }

        Some(wal)
    } else {
        // Without a log, the files become stale as soon as the node runs. From now on only the archive has them.
        remove_files(dir)?;
        None
    };

    let RecoveredState { followers, mut rejected, incarnation, .. } = state;
    rejected.retain(|partition| shape.partitions.contains(*partition) && !followers.contains_key(partition));
    let replicas = RetainedReplicas::new(shape, followers).saved_by(incarnation).with_unusable(rejected);
    Ok(Loaded { replicas, wal, files: archived })
}

/// If the files hold more than fits, the partitions that this node owned keep their entries, because no other replica
/// need be complete.
fn expect_own_partitions(parts: &NodeParts, shape: &RingShape, backup: &MetadataBackup, within: Duration) {
    let Some(hooks) = parts.service.builtin_hooks().memory else { return };
    let was_owned =
        |partition: &PartitionId| backup.claim(*partition).is_some_and(|claim| claim.owner.node == parts.node);

    shape.partitions.ids().filter(was_owned).for_each(|partition| hooks.expect_ownership(partition, within));
}

/// Recovers from the write-ahead log if there is one, and otherwise from the snapshots saved by a drain. Changes no
/// file.
fn recover(
    dir: &DataDir,
    reader: &SnapshotReader<'_>,
    files: &[DataFile],
    stamp: Stamp,
    previous: &PreviousIncarnation,
) -> io::Result<RecoveredFiles> {
    const OUTDATED: &str = "the files lack later writes, or belong to another ring";

    let has = |kind| files.iter().any(|file| file.kind == kind);
    let replay_all = || replay(reader, files, stamp, None, &mut Continuity::default());
    let replayed = usage_file::recalling(dir, reader.service, replay_all)?;
    let replayed = replayed.map(|state| state.check_freshness(previous, &dir.folder));

    let (rejected, lost_log) = match replayed {
        Some(state) if state.freshness != Freshness::Outdated => {
            let rejection = has(FileKind::Snapshot).then_some("the write-ahead log takes precedence over snapshots");
            return Ok(RecoveredFiles { state, is_from_log: true, rejection });
        }
        // A release without write-ahead logs may have run since, and saved snapshots.
        Some(outdated) => (outdated.rejected, outdated.has_logged_writes || has(FileKind::Checkpoint)),
        // Checkpoints beside snapshots are from an interrupted `convert_snapshots`.
        None => (Vec::new(), has(FileKind::Checkpoint) && !has(FileKind::Snapshot)),
    };

    let mut state = reader.read_all(files)?.check_freshness(previous, &dir.folder);
    state.rejected.extend(rejected);

    let rejection = (lost_log || state.freshness == Freshness::Outdated).then_some(OUTDATED);
    Ok(RecoveredFiles { state, is_from_log: false, rejection })
}

/// Preserves the files if they hold any entries, and moves them aside at once if some could not be used.
fn archive(
    dir: &DataDir,
    parts: &NodeParts,
    files: &[DataFile],
    stamp: Stamp,
    RecoveredFiles { state, rejection, .. }: &RecoveredFiles,
    options: &DataDirOptions,
) -> io::Result<Option<LoadedFiles>> {
    let versions: BTreeMap<PartitionId, Version> = state
        .followers
        .iter()
        .filter_map(|(partition, follower)| Some((*partition, follower.at()?)))
        .collect_by_insertion();
    Archive::settle_leftover(dir, &versions)?;

    let with_entries = versions.into_iter().filter(|(partition, _)| parts.service.held_bytes(*partition) != Some(0));
    let mut open: OpenReplicas =
        with_entries.map(|(partition, version)| (partition, Some(version))).collect_by_insertion();
    open.extend(state.damaged.iter().map(|partition| (*partition, None)));

    if open.is_empty() && rejection.is_none() {
        return Ok(None);
    }

    let open = rejection.is_none().then_some(open);
    let ring_file = RingFile::path(dir);
    let has_ring_file = ring_file.try_exists().map_err(at(&ring_file))?;
    let paths: Vec<&Path> = files.iter().map(|file| &*file.path).chain(has_ring_file.then_some(&*ring_file)).collect();
    let log_end = end_of_logs(files)?.max(stamp.reached());
    let mut archive = Archive::create(dir, &paths, log_end, open.as_ref())?;

    if let Some(reason) =
        rejection.or((!state.damaged.is_empty()).then_some("some files are damaged or from another ring"))
    {
        archive.move_aside(dir, reason)?;
    }

    // Less one lease, for the time until this node follows the claims.
    let loss_wait = parts.returning.delay.min(parts.timing.set_ends_after()).saturating_sub(parts.timing.lease);
    let loss_wait = if options.may_have_skipped_wait { Duration::ZERO } else { loss_wait };

    Ok(Some(LoadedFiles::new(archive, open, &options.backup, doubtful_incarnations(&options.other_leases, loss_wait))))
}

/// Prepares to log after the logs that were replayed.
fn continue_logs(dir: &DataDir, files: &[DataFile], state: &RecoveredState, stamp: Stamp) -> io::Result<WalStart> {
    dir.remove(|file| file.kind == FileKind::Log && Some(file.number) == state.detached_log)?;
    let last_log = files.iter().filter(|file| file.kind == FileKind::Log).map(|file| file.number).max();
    Ok(WalStart {
        log: last_log.unwrap_or(0) + 1,
        previous_end: state.log_end,
        incarnation: state.incarnation.unwrap_or_default(),
        stamp: Stamp { synced: state.log_end, ..stamp },
        recoverable: state.followers.keys().copied().collect(),
        changed_since_wall_ms: if state.has_logged_writes { state.first_log_wall_ms } else { None },
    })
}

/// Writes a checkpoint for each replica that was loaded from a snapshot, so that a kill at any later moment loses none.
fn convert_snapshots(writer: &SnapshotWriter<'_>, state: &RecoveredState) -> io::Result<WalStart> {
    remove_logs(writer.dir)?;
    let replay_from = WalPosition { log: 1, bytes: 0 };
    let mut recoverable = BTreeSet::new();

    for (partition, follower) in &state.followers {
        let Some(at) = follower.at() else { continue };

        let is_from_earlier_boot = state.rebooted.contains(partition);
        let meta =
            SnapshotMeta { promised: follower.promised(), at, replay_from: Some(replay_from), is_from_earlier_boot };
        if let Some(staged) = writer.stage(*partition, &meta, None).map_err(io::Error::other)? {
            staged.commit(writer.dir, FileKind::Checkpoint, *partition)?;
            recoverable.insert(*partition);
        }
    }

    let incarnation = state.incarnation.unwrap_or_default();
    Ok(WalStart {
        log: replay_from.log,
        previous_end: None,
        incarnation,
        stamp: Stamp::default(),
        recoverable,
        changed_since_wall_ms: None,
    })
}

/// Removes the logs and checkpoints.
fn remove_logs(dir: &DataDir) -> io::Result<()> {
    let is_logged = |file: &DataFile| file.kind != FileKind::Snapshot;
    if dir.list()?.iter().any(is_logged) {
        // A kill may leave some of the files, which must not pass for complete.
        dir.set_stamp(Stamp::default().outdated())?;
        dir.remove(is_logged)?;
    }

    Ok(())
}

/// Removes all files from which the next process could resume. Those that this process did not write are moved aside.
pub(in crate::node) fn remove_files(dir: &DataDir) -> io::Result<()> {
    reclaim(dir)?;
    remove_logs(dir)?;
    dir.remove(|_| true)?;
    fallback_files::list(dir)?.into_keys().try_for_each(|partition| fallback_files::remove(dir, partition))?;

    for path in [usage_file::path(dir), RingFile::path(dir)] {
        dir.remove_file(&path)?;
    }

    Ok(())
}

/// Says why [`save`] would fail, if the file system shows that.
pub(in crate::node) fn find_save_problem(dir: &DataDir, parts: &NodeParts, shape: &RingShape) -> Option<String> {
    let folder = dir.folder.display();
    let file_count = shape.partitions.ids().filter_map(|partition| parts.service.held_bytes(partition)).count();

    if let Err(error) = dir.check_writable(file_count as u64) {
        return Some(format!("a drain could not create its files in {folder}: {error}"));
    }

    let DiskUsage { data_bytes, free_bytes, .. } = measure(dir, parts, shape, SavedSizes::default(), 0);
    let free_bytes = free_bytes?;

    (free_bytes < data_bytes).then(|| {
        let needed = describe_bytes(data_bytes);
        let free = describe_bytes(free_bytes);

        format!(
            "a drain needs {needed} in {folder}, beside any files that the node has loaded, but only {free} are free"
        )
    })
}

/// Saves the replicas of `incarnation` for the next process, and returns the partitions for which that failed.
/// `last_replicas` are the partitions that no running node holds.
pub(in crate::node) fn save(
    dir: &DataDir,
    parts: &NodeParts,
    shape: &RingShape,
    incarnation: Uuid,
    retained: &RetainedReplicas,
    last_replicas: &BTreeSet<PartitionId>,
) -> BTreeSet<PartitionId> {
    // Without a log, a renamed directory holds nothing that is worth continuing.
    if let Err(error) = reclaim(dir) {
        tracing::warn!(%error, "failed to save replicas to disk; none will be available after a restart");
        return retained.partitions();
    }

    SnapshotWriter { incarnation, dir, parts, shape }.write_all(retained, last_replicas)
}
