//! Recovers replicas from disk: loads each partition's checkpoint, then replays the later log records.
//!
//! A replica with missing writes is left out, or reported through `Freshness` if it is not known which. Start at
//! `replay`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use super::continuity::{CheckpointStart, Continuity};
use super::files::{DataFile, FileKind, at, data_files_in, file_prefix};
use super::freshness::{Freshness, RecoveredState};
use super::log_file::MAGIC;
use super::log_reader::{LogError, LogReader, LoggedRecord};
use super::pauses::Pauses;
use super::snapshot::SnapshotReader;
use super::stamp::{Stamp, WalPosition};
use super::wal::{WalHeader, WalRecord};
use crate::node::base::{NodeParts, RingShape};
use crate::replica::{Apply, Follower, ReplicatedChange};
use crate::types::{CollectByInsertion, Incarnation, PartitionId, Time};

const NANOS_PER_MILLI: u64 = 1_000_000;

/// How the times in a log, which are readings of its boot clock, convert to the clock of the current boot.
#[derive(Clone, Copy)]
enum LogDating {
    CurrentBoot,
    /// The other nodes have kept the log's clock, which reads `since_boot_ms` at `now`.
    KeptClock {
        since_boot_ms: u64,
        now: Time,
    },
    /// The log's clock read `since_boot_ms` when the wall clock read `wall_ms`.
    WallClock {
        since_boot_ms: u64,
        wall_ms: u64,
    },
}

/// The state of a recovery in progress.
struct Replay<'a> {
    reader: &'a SnapshotReader<'a>,
    stamp: Stamp,
    /// If set, only these partitions are recovered, each as far as its records reach.
    salvaged: Option<&'a BTreeSet<PartitionId>>,
    continuity: &'a mut Continuity,
    /// The replicas recovered so far, each with the position from which log records apply to it.
    replicas: BTreeMap<PartitionId, (Follower, WalPosition)>,
    pauses: Pauses,
    /// The result so far.
    recovered: RecoveredState,
    /// Part of the log is missing, and it is not known which partitions the lost writes concerned.
    has_gap: bool,
    /// A log ended in a corrupt record, and no header since has shown that nothing after it is needed.
    ends_corrupt: bool,
    /// Numbers of the oldest and the newest log present.
    first_log: u64,
    last_log: u64,
    /// The last header read, which describes the records that follow it.
    header: Option<WalHeader>,
    /// For the records after `header`.
    dating: LogDating,
    /// ID of the current boot.
    boot: String,
}

/// Replays the checkpoints and logs among `files`. Returns `None` if no log has any content. `salvaged` limits the
/// replay to some partitions, and retains a replica even if later writes to it are missing. `continuity` receives
/// the checkpoints that were loaded, and all records. Blocks.
///
/// # Errors
/// If a file cannot be read. A corrupt file is not an error.
pub(super) fn replay(
    reader: &SnapshotReader<'_>,
    files: &[DataFile],
    stamp: Stamp,
    salvaged: Option<&BTreeSet<PartitionId>>,
    continuity: &mut Continuity,
) -> io::Result<Option<RecoveredState>> {
    let logs: Vec<&DataFile> = files.iter().filter(|file| file.kind == FileKind::Log).collect();
    let mut replay = Replay {
        reader,
        stamp,
        salvaged,
        continuity,
        replicas: BTreeMap::new(),
        pauses: Pauses::default(),
        recovered: RecoveredState::default(),
        has_gap: false,
        ends_corrupt: false,
        first_log: logs.first().map_or(0, |log| log.number),
        last_log: logs.last().map_or(0, |log| log.number),
        header: None,
        dating: LogDating::CurrentBoot,
        boot: reader.machine.boot_id(),
    };

    for file in files.iter().filter(|file| file.kind == FileKind::Checkpoint) {
        replay.load_checkpoint(file)?;
    }

    for log in logs {
        let reason = match replay.replay_log(log) {
            Ok(()) => continue,
            Err(LogError::Io(error)) => return Err(at(&log.path)(error)),
            Err(LogError::Corrupt(reason)) => reason,
            Err(LogError::BadChecksum(_)) => "record checksum mismatch",
        };

        tracing::warn!(
            what = reason, file = %log.path.display(),
            "write-ahead log is corrupt; skipping the rest of the file"
        );

        // After a power failure, a log is expected to end with whatever reached the disk. Only the stamp can rule out
        // worse damage, and a salvage has none.
        replay.ends_corrupt |= salvaged.is_some() || !replay.is_from_earlier_boot();
        replay.recovered.has_logged_writes = true;
    }

    if replay.header.is_none() && !replay.ends_corrupt && salvaged.is_none() {
        replay.replicas.keys().chain(&replay.recovered.rejected).for_each(|partition| reader.service.clear(*partition));
        return Ok(None);
    }

    if salvaged.is_none() {
        replay.reject_discontinuities();
    }

    Ok(Some(replay.finish()))
}

/// Reads the ring's identity from the header of the last log. Used after metadata loss when no running node can supply
/// it.
pub(in crate::node) async fn last_ring(parts: &NodeParts) -> Option<RingShape> {
    let folder = parts.returning.keep.clone()?;
    let prefix = file_prefix(parts);
    let read_header = move || last_header(&data_files_in(&folder).ok()?, &prefix);

    let WalHeader { ring: nonce, generation, partitions, key_hash, .. } =
        parts.process.run_blocking(read_header).await.ok()??;
    let matches_settings = (partitions, key_hash) == (parts.partitions, parts.key_hash);
    matches_settings.then_some(RingShape { nonce, generation, partitions, key_hash })
}

/// The first header of the last readable log that has this prefix, among sorted files. Blocks.
pub(super) fn last_header(files: &[DataFile], prefix: &str) -> Option<WalHeader> {
    let mut logs = files.iter().rev().filter(|file| file.kind == FileKind::Log && file.prefix == prefix);

    logs.find_map(|log| match LogReader::open(&log.path).ok()?.next_record().ok()?? {
        (WalRecord::Header(header), _) => Some(header),
        _ => None,
    })
}

impl Replay<'_> {
    /// Rejects what the logs do not continue, as in a copy that was made while the node wrote checkpoints.
    fn reject_discontinuities(&mut self) {
        // Earlier releases did not sync the log before a checkpoint, so a power failure can have cut it shorter.
        let log_end = self.recovered.log_end;
        let cut_log = if self.is_from_earlier_boot() { log_end.map(|end| end.log) } else { None };
        if let Some(start) = self.continuity.newer_than(log_end).find(|start| Some(start.position.log) != cut_log) {
            tracing::warn!(partition = %start.partition, "a snapshot is newer than the end of the write-ahead log");
            self.has_gap = true;
        }

        let is_in_use = |start: &CheckpointStart| {
            self.replicas.get(&start.partition).is_some_and(|(_, replay_from)| *replay_from == start.position)
        };

        let lacks_records = |start: &CheckpointStart| {
            !self.pauses.was_interrupted(start.partition) || self.continuity.misplaced.contains(start)
        };

        let not_continued = self.continuity.not_continued().filter(is_in_use).filter(lacks_records);
        let mut not_continued = BTreeSet::from_iter(not_continued.map(|start| start.partition));

        // The stamp of files that were moved aside names no incarnation, so an operator has put these back.
        if !self.stamp.incarnation.is_nil() && !self.stamp.is_paused {
            not_continued.extend(self.pauses.interrupted());
        }

        for partition in not_continued {
            tracing::warn!(%partition, "snapshot ignored: the write-ahead log does not continue it");
            self.reject_as_damaged(partition);
        }

        for partition in std::mem::take(&mut self.continuity.without_checkpoint) {
            tracing::warn!(%partition, "logged writes ignored: the snapshot that they continue is missing");
            self.reject_as_damaged(partition);
        }
    }

    fn finish(self) -> RecoveredState {
        let stamp = self.own_stamp();

        // A stamp from before the last incarnation has recorded none of its renewals.
        let is_stamp_stale = self.stamp.reached().is_some_and(|end| Some(end) < self.continuity.incarnation_start);
        let heartbeat = stamp.map(|stamp| stamp.heartbeat).or(is_stamp_stale.then_some(0));

        let is_interrupted = self.stamp.is_paused && !self.pauses.interrupted().is_empty();
        let is_foreign = self.header.is_some() && !self.is_of_this_ring();
        let Self { replicas, recovered, .. } = self;
        let is_truncated = stamp.is_some_and(|stamp| recovered.log_end < stamp.synced);
        let was_paused = self.stamp == self.stamp.outdated();

        let freshness = if self.has_gap || self.ends_corrupt || is_truncated || was_paused || is_foreign {
            Freshness::Outdated
        } else {
            Freshness::Complete
        };

        RecoveredState {
            followers: replicas
                .into_iter()
                .map(|(partition, (follower, _))| (partition, follower))
                .collect_by_insertion(),
            incarnation: stamp.map(|stamp| stamp.incarnation).or(self.header.map(|header| header.incarnation)),
            is_interrupted,
            heartbeat,
            freshness,
            ..recovered
        }
    }

    /// The stamp, which says how far the logs had been synced, if the incarnation of the last header wrote it.
    fn own_stamp(&self) -> Option<Stamp> {
        let header = self.header.as_ref()?;
        let [logged, stamped] = [header.incarnation, self.stamp.incarnation].map(|id| Incarnation { start: 0, id });

        // A paused log lacks the header of an incarnation that has inherited the replicas since.
        (logged == stamped || (self.stamp.is_paused && stamped.continues(&logged))).then_some(self.stamp)
    }

    fn is_from_earlier_boot(&self) -> bool {
        self.header.as_ref().is_some_and(|header| header.boot != self.boot)
    }

    fn is_wanted(&self, partition: PartitionId) -> bool {
        self.salvaged.is_none_or(|partitions| partitions.contains(&partition))
    }

    fn load_checkpoint(&mut self, file: &DataFile) -> io::Result<()> {
        let Some(partition) = file.partition().filter(|partition| self.is_wanted(*partition)) else { return Ok(()) };

        let loaded = self.reader.load(file, partition)?;
        self.continuity.add_checkpoint(partition, loaded.as_ref().and_then(|loaded| loaded.replay_from));

        if loaded.as_ref().is_some_and(|loaded| loaded.is_from_earlier_boot) {
            self.recovered.rebooted.insert(partition);
        }

        match loaded.map(|loaded| (loaded.follower, loaded.replay_from)) {
            Some((follower, Some(replay_from))) => _ = self.replicas.insert(partition, (follower, replay_from)),
            _ => self.reject_as_damaged(partition),
        }

        Ok(())
    }

    /// Applies one log's records up to the first corrupt one, or past it in a salvage. A torn last record is not an
    /// error.
    fn replay_log(&mut self, log: &DataFile) -> Result<(), LogError> {
        let mut reader = LogReader::open(&log.path)?;
        let mut log_position = WalPosition { log: log.number, bytes: MAGIC.len() as u64 };
        loop {
            let (record, bytes) = match reader.next_record() {
                Ok(Some(record)) => record,
                Ok(None) => break,
                Err(LogError::BadChecksum(bytes)) if self.salvaged.is_some() => {
                    self.has_gap = true;
                    log_position.bytes += bytes;
                    continue;
                }
                Err(error) => return Err(error),
            };

            if matches!(&record, WalRecord::Header(header) if self.is_detached(log.number, header)) {
                self.recovered.detached_log = Some(log.number);
                break;
            }

            self.continuity.add_record(log_position, bytes, &record);
            self.apply_record(log_position, record);
            log_position.bytes += bytes;
            self.recovered.log_end = Some(log_position);
        }

        Ok(())
    }

    /// Whether the power failed after this log was begun, but before the end of the previous log was synced. The data
    /// then ends with the previous log, as it would have without the new one.
    fn is_detached(&self, log: u64, header: &WalHeader) -> bool {
        let log_end = self.recovered.log_end;
        let was_unsynced = self.own_stamp().is_some_and(|stamp| stamp.synced.is_some() && stamp.synced <= log_end);
        let was_cut_off = header.previous_end.zip(log_end).is_some_and(|(due, end)| due.log == end.log && end < due);

        log == self.last_log && was_cut_off && was_unsynced && self.is_from_earlier_boot()
    }

    fn apply_record(&mut self, log_position: WalPosition, record: LoggedRecord) {
        self.recovered.has_logged_writes |= matches!(record, WalRecord::Changes { .. });

        match record {
            WalRecord::Header(header) => {
                let is_contiguous = header.previous_end.is_none() || header.previous_end == self.recovered.log_end;
                self.has_gap |= log_position.log > self.first_log && !is_contiguous;
                self.ends_corrupt &= !is_contiguous;

                let is_first_unresolved = self.header.is_none() || self.recovered.lacks_first_log;
                self.recovered.lacks_first_log = is_first_unresolved && header.previous_end.is_some();
                self.recovered.first_log_wall_ms.get_or_insert(header.wall_ms);

                self.follow_pauses(log_position, &header);
                self.dating = self.dating_of(&header);
                self.header = Some(header);
            }
            _ if !self.is_of_this_ring() => {}
            WalRecord::Changes { partition, write_times_ns, mut changes } => {
                for (change, time_ns) in changes.iter_mut().zip(write_times_ns) {
                    change.made = self.write_time(time_ns);
                }

                self.apply_changes(log_position, partition, changes);
            }
            WalRecord::FullSyncStarted { partition } | WalRecord::Dropped { partition } => {
                if self.replicas.get(&partition).is_some_and(|(_, replay_from)| *replay_from <= log_position) {
                    self.reject(partition);
                }
            }
            WalRecord::Empty { partition, promised, at: version } => {
                let is_newer =
                    self.replicas.get(&partition).is_none_or(|(_, replay_from)| *replay_from <= log_position);
                if is_newer && self.is_wanted(partition) {
                    self.reader.service.clear(partition);
                    self.pauses.forget(partition);

                    let follower = Follower::restored(promised, version, self.reader.bounds);
                    self.replicas.insert(partition, (follower, log_position));
                }
            }
        }
    }

    /// A salvage takes every write that it can read, even across a pause.
    fn follow_pauses(&mut self, log_position: WalPosition, header: &WalHeader) {
        self.pauses.add_header(header.generation);

        let continues_no_log = log_position.bytes == MAGIC.len() as u64 && header.previous_end.is_none();
        if !continues_no_log || self.salvaged.is_some() {
            return;
        }

        let earlier_logs = self.first_log..log_position.log;
        let earlier = self.replicas.iter().filter(|(_, (_, replay_from))| earlier_logs.contains(&replay_from.log));

        self.pauses.add_pause(header.generation, earlier.map(|(partition, _)| *partition));
    }

    fn is_of_this_ring(&self) -> bool {
        self.header.as_ref().is_some_and(|header| self.reader.accepts(header.ring, header.generation))
    }

    fn reject(&mut self, partition: PartitionId) {
        self.replicas.remove(&partition);
        self.pauses.forget(partition);
        self.recovered.rejected.push(partition);
    }

    fn reject_as_damaged(&mut self, partition: PartitionId) {
        self.recovered.damaged.insert(partition);
        self.reject(partition);
    }

    fn apply_changes(&mut self, log_position: WalPosition, partition: PartitionId, mut changes: Vec<ReplicatedChange>) {
        if self.pauses.interrupted().contains(&partition) {
            return;
        }

        let Some((follower, _)) =
            self.replicas.get_mut(&partition).filter(|(_, replay_from)| *replay_from <= log_position)
        else {
            return;
        };

        let Some(replica_version) = follower.at() else { return };

        // A checkpoint taken during writes already contains some of them.
        changes.retain(|change| change.version > replica_version);
        let Some(last) = changes.last().map(|change| change.version) else { return };

        if matches!(self.dating, LogDating::WallClock { .. }) {
            self.recovered.rebooted.insert(partition);
        }

        let service = self.reader.service;

        // A follower would reject everything after a missing write.
        if self.salvaged.is_some() {
            *follower = Follower::restored(last.epoch, last, self.reader.bounds);
            self.has_gap |= service.copy_changes(partition, &changes).is_err();
            return;
        }

        follower.promise(last.epoch);
        let apply = follower.fetched(replica_version, changes);
        let applied = apply.into_iter().all(|apply| match apply {
            Apply::Changes(changes) => service.copy_changes(partition, &changes).is_ok(),
            Apply::Clear | Apply::Chunk { .. } => false,
        });

        if !applied || follower.at() != Some(last) {
            tracing::warn!(%partition, "a write is missing from the write-ahead log: the replica needs a full sync");
            self.reject_as_damaged(partition);
        }
    }

    fn dating_of(&self, header: &WalHeader) -> LogDating {
        if !header.boot.is_empty() && header.boot == self.boot {
            return LogDating::CurrentBoot;
        }

        match self.reader.since_boot_ms(&header.boot) {
            Some(since_boot_ms) => LogDating::KeptClock { since_boot_ms, now: self.reader.machine.now() },
            None => LogDating::WallClock { since_boot_ms: header.since_boot_ms, wall_ms: header.wall_ms },
        }
    }

    /// Converts a logged write time to the clock of the current boot.
    fn write_time(&self, time_ns: u64) -> Time {
        match self.dating {
            LogDating::CurrentBoot => Time::from_nanos(time_ns),
            LogDating::KeptClock { since_boot_ms, now } => {
                let age = Duration::from_millis(since_boot_ms).saturating_sub(Duration::from_nanos(time_ns));
                now - age
            }
            LogDating::WallClock { since_boot_ms, wall_ms } => {
                let header_ns = since_boot_ms * NANOS_PER_MILLI;
                let distance_ms = header_ns.abs_diff(time_ns) / NANOS_PER_MILLI;
                let written_ms =
                    if header_ns > time_ns { wall_ms.saturating_sub(distance_ms) } else { wall_ms + distance_ms };

                let age_ms = self.reader.wall_clock_ms().saturating_sub(written_ms);
                self.reader.machine.now() - Duration::from_millis(age_ms)
            }
        }
    }
}
