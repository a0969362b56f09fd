//! Recovers replicas from disk: loads each partition's checkpoint, then replays the later log records.
//!
//! Missing data is reported through `Freshness`. Start at `replay`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64;

use super::files::{file_prefix, numbered_files};
use super::freshness::{Freshness, RecoveredState};
use super::snapshot::{SnapshotDir, boot_id, wall_clock_ms};
use super::stamp::{Stamp, WalPosition};
use super::wal::{MAGIC, RECORD_HEAD_BYTES, WalHeader, WalRecord};
use crate::node::base::{NodeParts, RingShape};
use crate::replica::{Apply, Bounds, Follower, ReplicatedChange};
use crate::types::{BootClock, Clock, PartitionId, Time};

/// Hard limit on a record's size. Generous, because a write may exceed its nominal limit.
const RECORD_BYTES_MAX: usize = 1 << 30;
const NANOS_PER_MILLI: u64 = 1_000_000;

/// The state of a recovery in progress.
struct Replay<'a> {
    dir: &'a SnapshotDir<'a>,
    bounds: Bounds,
    /// The replicas recovered so far, each with the position from which log records apply to it.
    replicas: BTreeMap<PartitionId, (Follower, WalPosition)>,
    /// Partitions of which the service may hold data that must be discarded.
    rejected: Vec<PartitionId>,
    /// A replica could not be recovered, so other nodes may expect more than this node has.
    is_incomplete: bool,
    /// Part of the log is missing, and it is not known which partitions the lost writes concerned.
    has_gap: bool,
    /// Number of the oldest log present.
    first_log: u64,
    /// Earlier logs existed, and no record so far says that checkpoints superseded them.
    missing_earlier_logs: bool,
    /// Position after the last record read.
    log_end: Option<WalPosition>,
    /// Partitions whose full sync had started, with the position of that record.
    syncing: BTreeMap<PartitionId, WalPosition>,
    /// The last header read, which describes the records that follow it.
    header: Option<WalHeader>,
    /// ID of the current boot.
    boot: String,
}

/// Replays the checkpoints and logs in the directory. Returns `None` if there are no logs.
pub(super) fn replay(dir: &SnapshotDir<'_>, bounds: Bounds, stamp: Stamp) -> Option<RecoveredState> {
    let name = file_prefix(dir.parts);
    let logs = numbered_files(dir.folder, &name, "log");
    let (first_log, _) = *logs.first()?;

    let mut replay = Replay {
        dir,
        bounds,
        replicas: BTreeMap::new(),
        rejected: Vec::new(),
        is_incomplete: false,
        has_gap: false,
        first_log,
        missing_earlier_logs: false,
        log_end: None,
        syncing: BTreeMap::new(),
        header: None,
        boot: boot_id(),
    };
    for (number, path) in numbered_files(dir.folder, &name, "base") {
        replay.load_checkpoint(number, &path);
    }
    for (number, path) in &logs {
        if let Err(reason) = replay.replay_log(*number, path) {
            tracing::warn!(
                what = reason, file = %path.display(),
                "write-ahead log is corrupt; skipping the rest of the file"
            );
            // After a power failure, the last log is expected to end with whatever reached the disk.
            let lost_power = replay.header.as_ref().is_some_and(|header| header.boot != replay.boot);
            // A gap in an earlier log is detected from the next log's header.
            replay.has_gap |= !lost_power && logs.last().is_some_and(|(last, _)| last == number);
        }
    }
    Some(replay.finish(stamp))
}

/// Reads the ring's identity from the header of the last log. Used after metadata loss when no running node can supply
/// it.
pub(in crate::node) fn last_ring(parts: &NodeParts) -> Option<RingShape> {
    let folder = parts.returning.keep.as_ref()?;
    let (_, last) = numbered_files(folder, &file_prefix(parts), "log").pop()?;
    let mut reader = File::open(last).ok()?;
    let mut head = [0; MAGIC.len() + RECORD_HEAD_BYTES];
    reader.read_exact(&mut head).ok()?;
    let length = u32::from_le_bytes(head[MAGIC.len()..][..4].try_into().ok()?);
    let mut body = Vec::new();
    reader.take(length.into()).read_to_end(&mut body).ok()?;
    let WalRecord::<Vec<ReplicatedChange>>::Header(header) = postcard::from_bytes(&body).ok()? else { return None };
    let WalHeader { ring: nonce, generation, partitions, key_hash, .. } = header;
    let matches_settings = (partitions, key_hash) == (parts.partitions, parts.key_hash);
    matches_settings.then_some(RingShape { nonce, generation, partitions, key_hash })
}

impl Replay<'_> {
    fn finish(self, stamp: Stamp) -> RecoveredState {
        // The stamp, kept in the lock file, says how far the logs had been synced. It applies only if the incarnation
        // that wrote the last log also wrote the stamp.
        let Self { replicas, rejected, syncing, log_end, .. } = self;
        let incarnation = self.header.map(|header| header.incarnation);
        let stamp = Some(stamp).filter(|stamp| Some(stamp.incarnation) == incarnation);
        // Other nodes may also rely on a replica whose full sync was not yet checkpointed.
        let was_syncing = syncing.iter().any(|(partition, sync_position)| {
            replicas.get(partition).is_none_or(|(_, replay_from)| replay_from < sync_position)
        });
        let freshness = if self.has_gap || stamp.is_some_and(|stamp| log_end < stamp.synced) {
            Freshness::Outdated
        } else if self.is_incomplete || self.missing_earlier_logs || was_syncing {
            Freshness::Incomplete
        } else {
            Freshness::Complete
        };
        let followers = replicas.into_iter().map(|(partition, (follower, _))| (partition, follower)).collect();
        RecoveredState {
            log_end,
            followers,
            rejected,
            incarnation,
            heartbeat: stamp.map(|stamp| stamp.heartbeat),
            freshness,
        }
    }

    fn load_checkpoint(&mut self, number: u64, path: &Path) {
        let Ok(partition) = u16::try_from(number).map(PartitionId::new) else { return };
        if !self.dir.shape.partitions.contains(partition) {
            return;
        }
        let loaded = File::open(path).map_err(Into::into).and_then(|file| self.dir.read(file, partition, self.bounds));
        match loaded.map(|loaded| (loaded.follower, loaded.replay_from)) {
            Ok((_, Some(replay_from))) if replay_from.log < self.first_log => {
                tracing::warn!(
                    %partition, file = %path.display(),
                    "snapshot ignored: the write-ahead log that follows it is missing"
                );
                self.is_incomplete = true;
                self.rejected.push(partition);
            }
            Ok((follower, Some(replay_from))) => _ = self.replicas.insert(partition, (follower, replay_from)),
            Ok((_, None)) => self.rejected.push(partition),
            Err(error) => {
                tracing::warn!(
                    %partition, %error, file = %path.display(),
                    "snapshot ignored: the replica needs a full sync"
                );
                self.is_incomplete = true;
                self.rejected.push(partition);
            }
        }
    }

    /// Applies one log's records up to the first corrupt one. A torn last record is not an error.
    fn replay_log(&mut self, number: u64, path: &Path) -> Result<(), &'static str> {
        let mut reader = BufReader::new(File::open(path).map_err(|_| "cannot read the file")?);
        let mut magic = [0; MAGIC.len()];
        if read_exact_or_eof(&mut reader, &mut magic)? && magic != MAGIC {
            return Err("not a write-ahead log, or written in a newer format");
        }
        let mut log_position = WalPosition { log: number, bytes: MAGIC.len() as u64 };
        let mut head = [0; RECORD_HEAD_BYTES];
        while read_exact_or_eof(&mut reader, &mut head)? {
            let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
            if length == 0 || length > RECORD_BYTES_MAX {
                return Err("invalid record length");
            }
            let mut body = Vec::new();
            let bytes_read =
                reader.by_ref().take(length as u64).read_to_end(&mut body).map_err(|_| "cannot read the file")?;
            if bytes_read < length {
                return Ok(());
            }
            if xxh3_64(&body).to_le_bytes() != head[4..] {
                return Err("record checksum mismatch");
            }
            self.apply_record(log_position, postcard::from_bytes(&body).map_err(|_| "cannot decode a record")?);
            log_position.bytes += (RECORD_HEAD_BYTES + length) as u64;
            self.log_end = Some(log_position);
        }
        Ok(())
    }

    fn apply_record(&mut self, log_position: WalPosition, record: WalRecord<Vec<ReplicatedChange>>) {
        match record {
            WalRecord::Header(header) => {
                let is_contiguous = header.previous_end.is_none() || header.previous_end == self.log_end;
                // A header without `previous_end` says that no earlier log is needed, which clears the flag.
                self.missing_earlier_logs = if log_position.log == self.first_log {
                    !is_contiguous
                } else {
                    self.missing_earlier_logs && header.previous_end.is_some()
                };
                self.has_gap |= log_position.log > self.first_log && !is_contiguous;
                self.header = Some(header);
            }
            _ if !self.is_of_this_ring() => {}
            WalRecord::Changes { partition, write_times_ns, mut changes } => {
                for (change, time_ns) in changes.iter_mut().zip(write_times_ns) {
                    change.made = self.write_time(time_ns);
                }
                self.apply_changes(log_position, partition, changes);
            }
            WalRecord::FullSyncStarted { partition } => {
                self.syncing.insert(partition, log_position);
                if self.replicas.get(&partition).is_some_and(|(_, replay_from)| *replay_from <= log_position) {
                    self.reject(partition);
                }
            }
            WalRecord::Dropped { partition } => {
                self.syncing.remove(&partition);
                if self.replicas.get(&partition).is_some_and(|(_, replay_from)| *replay_from <= log_position) {
                    self.reject(partition);
                }
            }
            WalRecord::Empty { partition, promised, at: version } => {
                if self.replicas.get(&partition).is_none_or(|(_, replay_from)| *replay_from <= log_position) {
                    self.dir.parts.service.clear(partition);
                    self.replicas.insert(partition, (Follower::restored(promised, version, self.bounds), log_position));
                }
            }
        }
    }

    fn is_of_this_ring(&self) -> bool {
        let shape = self.dir.shape;
        self.header.as_ref().is_some_and(|header| header.ring == shape.nonce && header.generation <= shape.generation)
    }

    fn reject(&mut self, partition: PartitionId) {
        self.replicas.remove(&partition);
        self.rejected.push(partition);
    }

    fn apply_changes(&mut self, log_position: WalPosition, partition: PartitionId, mut changes: Vec<ReplicatedChange>) {
        let Some((follower, _)) =
            self.replicas.get_mut(&partition).filter(|(_, replay_from)| *replay_from <= log_position)
        else {
            return;
        };
        let Some(replica_version) = follower.at() else { return };
        // A checkpoint taken during writes already contains some of them.
        changes.retain(|change| change.version > replica_version);
        let Some(last) = changes.last().map(|change| change.version) else { return };
        follower.promise(last.epoch);
        let apply = follower.fetched(replica_version, changes);
        let service = &self.dir.parts.service;
        let applied = apply.into_iter().all(|apply| match apply {
            Apply::Changes(changes) => service.copy_changes(partition, &changes).is_ok(),
            Apply::Clear | Apply::Chunk { .. } => false,
        });
        if !applied || follower.at() != Some(last) {
            tracing::warn!(%partition, "a write is missing from the write-ahead log: the replica needs a full sync");
            self.is_incomplete = true;
            self.reject(partition);
        }
    }

    /// Converts a logged write time to the clock of the current boot.
    fn write_time(&self, time_ns: u64) -> Time {
        let is_other_boot = |header: &&WalHeader| header.boot.is_empty() || header.boot != self.boot;
        let Some(header) = self.header.as_ref().filter(is_other_boot) else {
            return Time::from_nanos(time_ns);
        };
        // Only the wall clock spans a reboot.
        let distance_from_header_ms = (header.since_boot_ms * NANOS_PER_MILLI).abs_diff(time_ns) / NANOS_PER_MILLI;
        let is_before_header = header.since_boot_ms * NANOS_PER_MILLI > time_ns;
        let wall_ms = if is_before_header {
            header.wall_ms.saturating_sub(distance_from_header_ms)
        } else {
            header.wall_ms + distance_from_header_ms
        };
        BootClock.now() - Duration::from_millis(wall_clock_ms().saturating_sub(wall_ms))
    }
}

/// Fills `buffer`. Returns `false` at end of file, which includes a record torn by a kill.
fn read_exact_or_eof(reader: &mut impl Read, buffer: &mut [u8]) -> Result<bool, &'static str> {
    match reader.read_exact(buffer) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Ok(false),
        Err(_) => Err("cannot read the file"),
    }
}
