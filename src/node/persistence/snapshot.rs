//! Snapshot files, which carry replicas from a drained node to its next process.
//!
//! Each replica in [`RetainedReplicas`] is written to a temporary file, synced and renamed. The next start reads
//! and verifies the files. A file that is corrupt or belongs to another ring is rejected, and the replica needs a full
//! sync. Start at `SnapshotWriter::write_all` and `SnapshotReader::read_all`.
//!
//! # Format 1
//!
//! In order: the bytes `NRCP` and `1`; the header's length (4 bytes) and the header; the length and bytes of each
//! chunk; a zero length; the XXH3-64 of everything before. Numbers are little-endian.
//!
//! The header is a postcard-encoded [`SnapshotHeader`], then a [`SnapshotOrigin`], which earlier releases ignore and do
//! not write. A *checkpoint*, which is a snapshot that the write-ahead log continues, adds the [`WalPosition`] from
//! which to replay.
//!
//! A file's age is measured with this machine's clocks only: the boot clock within one boot, and otherwise the wall
//! clock.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use uuid::Uuid;
use xxhash_rust::xxh3::Xxh3;

use super::boot_clocks::BootClocks;
use super::files::{DataDir, DataFile, FileKind, at};
use super::freshness::{Freshness, RecoveredState};
use super::retained::RetainedReplicas;
use super::stamp::WalPosition;
use crate::node::base::{NodeParts, RingShape};
use crate::replica::{Bounds, Follower};
use crate::service::Service;
use crate::types::{BootClock, Clock, Epoch, Generation, HostClocks, PartitionId, SharedSort, Time, Version};

const MAGIC: [u8; 5] = *b"NRCP\x01";
const CHUNK_BYTES: usize = 1024 * 1024;
/// Hard limit on a chunk's size. Generous, because a large entry can exceed the nominal chunk size.
const CHUNK_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Limits on the total size of the snapshots and the time to write them, because shutdown must be quick. They do
/// not apply to a partition's last replica.
const SNAPSHOT_BYTES_MAX: u64 = 4_000_000_000;
const SAVE_TIME_LIMIT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SnapshotHeader {
    /// The ring's random ID.
    ring: Uuid,
    generation: Generation,
    partition: PartitionId,
    /// Epoch of the owner that the replica followed.
    promised: Epoch,
    /// The replica has exactly the writes up to this version.
    at: Version,
    /// Milliseconds since 1970, on this machine's wall clock.
    written_ms: u64,
}

/// The writer of a snapshot, and the time of writing on the boot clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SnapshotOrigin {
    /// The last incarnation of the process that wrote the file, or nil in a checkpoint. The next process resumes that
    /// incarnation's replicas.
    incarnation: Uuid,
    /// Boot ID. Empty if the platform has none, or if the replica's deadlines still depend on the wall clock.
    boot: String,
    since_boot_ms: u64,
}

/// The replication state stored with a snapshot.
pub(super) struct SnapshotMeta {
    /// Epoch of the owner that the replica followed.
    pub(super) promised: Epoch,
    /// The version of the replica's last write.
    pub(super) at: Version,
    /// For a checkpoint, the log position from which to replay.
    pub(super) replay_from: Option<WalPosition>,
    /// See `rebooted`. The next process must know this too, even within this boot.
    pub(super) is_from_earlier_boot: bool,
}

/// A replica loaded from a snapshot.
pub(super) struct LoadedSnapshot {
    pub(super) follower: Follower,
    /// The incarnation that wrote the file.
    pub(super) incarnation: Option<Uuid>,
    pub(super) replay_from: Option<WalPosition>,
    /// Whether it was aged by the wall clock.
    pub(super) is_from_earlier_boot: bool,
}

/// An error reading or writing a snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("the file is corrupt: {0}")]
    Corrupt(&'static str),
    #[error("the file has format {0}, which this release cannot read")]
    Format(u8),
    #[error("the file belongs to another ring, or to a later generation of this ring")]
    Foreign,
    #[error("the file is corrupt or belongs to another service: {0}")]
    Rejected(crate::service::BoxError),
    #[error("the snapshot exceeds the limit of {SNAPSHOT_BYTES_MAX} bytes or {SAVE_TIME_LIMIT:?}")]
    LimitExceeded,
}

/// A reader or writer that hashes the bytes passing through it.
struct Hashed<T> {
    inner: T,
    hash: Xxh3,
    bytes: u64,
}

impl<T> Hashed<T> {
    fn new(inner: T) -> Self {
        Self { inner, hash: Xxh3::new(), bytes: 0 }
    }
}

impl<T: Write> Hashed<T> {
    fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        self.hash.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(self.inner.write_all(bytes)?)
    }

    /// Writes the length in four bytes, then the bytes.
    fn write_sized(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        self.write_bytes(&u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes())?;
        self.write_bytes(bytes)
    }
}

impl<T: io::Read> Hashed<T> {
    /// An error other than the end of the file is a failure of the device, and says nothing about the content.
    fn read_bytes(&mut self, length: usize) -> Result<Vec<u8>, FileError> {
        let mut bytes = vec![0; length];
        self.inner.read_exact(&mut bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => FileError::Corrupt("unexpected end of file"),
            _ => FileError::Io(error),
        })?;

        self.hash.update(&bytes);
        Ok(bytes)
    }

    fn read_sized(&mut self) -> Result<Vec<u8>, FileError> {
        let length = self.read_bytes(4)?;
        let length = u32::from_le_bytes(length.try_into().unwrap_or_default()) as usize;
        if length > CHUNK_BYTES_MAX {
            return Err(FileError::Corrupt("a chunk is too long"));
        }

        self.read_bytes(length)
    }
}

/// Writes a node's replicas to files. All methods block.
pub(super) struct SnapshotWriter<'a> {
    /// The incarnation recorded as the writer.
    pub(super) incarnation: Uuid,
    pub(super) dir: &'a DataDir,
    pub(super) parts: &'a NodeParts,
    pub(super) shape: &'a RingShape,
}

/// The maximum size of a snapshot, and the time by which it must be written.
#[derive(Clone, Copy)]
pub(super) struct SnapshotLimits {
    max_bytes: u64,
    deadline: Time,
}

/// A complete, synced snapshot under a temporary name. Dropping it removes the file.
pub(super) struct StagedSnapshot {
    file: NamedTempFile,
    /// The size without the checksum.
    bytes: u64,
}

impl StagedSnapshot {
    /// Gives the file its name, replacing any older file, and returns its size. The caller must sync the directory.
    pub(super) fn commit(self, dir: &DataDir, kind: FileKind, partition: PartitionId) -> io::Result<u64> {
        self.commit_as(dir, &dir.numbered_path(kind, partition.get().into()))
    }

    pub(super) fn commit_as(self, dir: &DataDir, path: &Path) -> io::Result<u64> {
        dir.commit(self.file, path)?;
        Ok(self.bytes)
    }
}

impl SnapshotWriter<'_> {
    /// Writes one replica. Returns `None` if the service has no data to offer for the partition.
    pub(super) fn stage(
        &self,
        partition: PartitionId,
        meta: &SnapshotMeta,
        limits: Option<SnapshotLimits>,
    ) -> Result<Option<StagedSnapshot>, FileError> {
        let SnapshotMeta { promised, at, replay_from, is_from_earlier_boot } = *meta;
        let Some(chunks) = self.parts.service.copy_chunks(partition, CHUNK_BYTES) else { return Ok(None) };

        let RingShape { nonce: ring, generation, .. } = *self.shape;
        let machine = &self.dir.machine;
        let head = SnapshotHeader { ring, generation, partition, promised, at, written_ms: machine.wall_clock_ms() };
        let since_boot_ms = reading_ms(boot_clock(self.parts));
        let boot = if is_from_earlier_boot { String::new() } else { machine.boot_id() };
        let origin = SnapshotOrigin { incarnation: self.incarnation, boot, since_boot_ms };
        let encoded = match replay_from {
            Some(replay_from) => postcard::to_vec(&(head, origin, replay_from)),
            None => postcard::to_vec(&(head, origin)),
        };

        let head = encoded.map_err(|_| FileError::Corrupt("cannot encode the header"))?;
        let mut file = self.dir.temp_file()?;
        let mut writer = Hashed::new(BufWriter::new(file.as_file_mut()));

        writer.write_bytes(&MAGIC)?;
        writer.write_sized(&head)?;

        for chunk in chunks {
            let chunk = chunk.map_err(FileError::Rejected)?;

            // A zero length is the end marker.
            if !chunk.is_empty() {
                writer.write_sized(&chunk)?;
            }

            if limits.is_some_and(|limits| writer.bytes > limits.max_bytes || self.parts.clock.now() > limits.deadline)
            {
                return Err(FileError::LimitExceeded);
            }
        }

        writer.write_sized(&[])?;
        let checksum = writer.hash.digest();
        let bytes = writer.bytes;

        writer.inner.write_all(&checksum.to_le_bytes())?;
        writer.inner.flush()?;
        drop(writer);
        file.as_file().sync_all()?;

        Ok(Some(StagedSnapshot { file, bytes }))
    }

    /// Saves every complete replica, and returns the partitions for which that failed. The `last_replicas`, which no
    /// running node holds, come first.
    pub(super) fn write_all(
        &self,
        retained: &RetainedReplicas,
        last_replicas: &BTreeSet<PartitionId>,
    ) -> BTreeSet<PartitionId> {
        let started_at = self.parts.clock.now();
        let mut bytes = 0;
        let mut count = 0_usize;
        let mut unsaved = BTreeSet::new();
        let mut followers: Vec<_> = retained.followers.iter().collect();

        followers.shared_sort_by_key(|(partition, _)| !last_replicas.contains(partition));

        for (&partition, follower) in followers {
            let Some(at) = follower.at() else { continue };

            let meta =
                SnapshotMeta { promised: follower.promised(), at, replay_from: None, is_from_earlier_boot: false };
            let max_bytes = SNAPSHOT_BYTES_MAX.saturating_sub(bytes);
            let deadline = started_at + SAVE_TIME_LIMIT;
            let limits = (!last_replicas.contains(&partition)).then_some(SnapshotLimits { max_bytes, deadline });
            let commit = |staged: StagedSnapshot| staged.commit(self.dir, FileKind::Snapshot, partition);

            match self.stage(partition, &meta, limits).and_then(|staged| Ok(staged.map(commit).transpose()?)) {
                Ok(None) => {}
                Ok(Some(file_bytes)) => (bytes, count) = (bytes + file_bytes, count + 1),
                Err(error) => {
                    tracing::warn!(
                        %partition, %error,
                        "failed to save the replica to disk; it will not be available after a restart"
                    );

                    unsaved.insert(partition);
                }
            }
        }

        if let Err(error) = self.dir.sync() {
            tracing::warn!(%error, "failed to sync the data directory; the replicas may not survive a power failure");
            return retained.partitions();
        }

        let took = self.parts.clock.now().since(started_at);
        tracing::info!(copies = count, bytes, ?took, folder = %self.dir.folder.display(), "saved replicas to disk");
        unsaved
    }
}

/// Loads replicas from files into a service. All methods block.
pub(super) struct SnapshotReader<'a> {
    pub(super) service: &'a dyn Service,
    /// The ring that the files must belong to. `None` accepts any.
    pub(super) shape: Option<&'a RingShape>,
    pub(super) bounds: Bounds,
    /// Measures the age of a file that was written since the last boot.
    pub(super) boot_clock: &'a dyn Clock,
    pub(super) machine: &'a dyn HostClocks,
    /// Measures the age of a file from an earlier boot.
    pub(super) boot_clocks: Option<&'a BootClocks>,
}

impl SnapshotReader<'_> {
    /// What the clock of this boot reads now. `None` if that is unknown, so that only the wall clock dates its files.
    pub(super) fn since_boot_ms(&self, boot_id: &str) -> Option<u64> {
        if !boot_id.is_empty() && boot_id == self.machine.boot_id() {
            return Some(reading_ms(self.boot_clock));
        }

        self.boot_clocks?.since_earlier_boot_ms(boot_id)
    }

    pub(super) fn wall_clock_ms(&self) -> u64 {
        self.boot_clocks.map_or_else(|| self.machine.wall_clock_ms(), BootClocks::earliest_wall_clock_ms)
    }

    /// Whether data of this ring and generation may be used.
    pub(super) fn accepts(&self, ring: Uuid, generation: Generation) -> bool {
        self.shape.is_none_or(|shape| ring == shape.nonce && generation <= shape.generation)
    }

    /// Loads one file. Returns `None`, and logs why, if its content is unusable. After that or an error, the service
    /// may hold part of the replica, which must be discarded.
    pub(super) fn load(&self, file: &DataFile, partition: PartitionId) -> io::Result<Option<LoadedSnapshot>> {
        match File::open(&file.path).map_err(FileError::Io).and_then(|opened| self.read(opened, partition)) {
            Ok(loaded) => Ok(Some(loaded)),
            Err(FileError::Io(error)) => Err(at(&file.path)(error)),
            Err(error) => {
                tracing::warn!(
                    %partition, %error, file = %file.path.display(),
                    "snapshot ignored: the replica needs a full sync"
                );

                Ok(None)
            }
        }
    }

    pub(super) fn read(&self, file: impl io::Read, partition: PartitionId) -> Result<LoadedSnapshot, FileError> {
        let mut reader = Hashed::new(BufReader::new(file));
        match reader.read_bytes(MAGIC.len())?[..] {
            ref magic if *magic == MAGIC => {}
            [b'N', b'R', b'C', b'P', format] => return Err(FileError::Format(format)),
            _ => return Err(FileError::Corrupt("not a snapshot file")),
        }

        let bytes = reader.read_sized()?;
        let (head, rest): (SnapshotHeader, _) =
            postcard::take_from_bytes(&bytes).map_err(|_| FileError::Corrupt("cannot decode the header"))?;
        let origin = postcard::take_from_bytes::<SnapshotOrigin>(rest).ok();
        let replay_from = origin.as_ref().and_then(|(_, rest)| postcard::from_bytes(rest).ok());
        let origin = origin.map(|(origin, _)| origin);

        if head.partition != partition || !self.accepts(head.ring, head.generation) {
            return Err(FileError::Foreign);
        }

        let age_of =
            |origin: &SnapshotOrigin| Some(self.since_boot_ms(&origin.boot)?.saturating_sub(origin.since_boot_ms));
        let age_ms = origin.as_ref().and_then(age_of);
        let is_from_earlier_boot = age_ms.is_none();

        let wall_age_ms = self.wall_clock_ms().saturating_sub(head.written_ms);
        let age = Duration::from_millis(age_ms.unwrap_or(wall_age_ms));
        self.service.clear(partition);

        loop {
            let chunk = reader.read_sized()?;
            if chunk.is_empty() {
                break;
            }

            self.service.copy_chunk(partition, Bytes::from(chunk), age).map_err(FileError::Rejected)?;
        }

        let computed = reader.hash.digest().to_le_bytes();
        if reader.read_bytes(computed.len())? != computed {
            return Err(FileError::Corrupt("checksum mismatch"));
        }

        if let Some(hooks) = self.service.builtin_hooks().persistence {
            hooks.note_loaded(partition, head.at);
        }

        let follower = Follower::restored(head.promised, head.at, self.bounds);
        Ok(LoadedSnapshot {
            follower,
            incarnation: origin.map(|origin| origin.incarnation),
            replay_from,
            is_from_earlier_boot,
        })
    }

    /// Loads those of `files` that a drain saved.
    pub(super) fn read_all(&self, files: &[DataFile]) -> io::Result<RecoveredState> {
        let mut recovered = RecoveredState::default();
        for file in files.iter().filter(|file| file.kind == FileKind::Snapshot) {
            let Some(partition) = file.partition() else { continue };
            match self.load(file, partition)? {
                Some(LoadedSnapshot { follower, incarnation, is_from_earlier_boot, .. }) => {
                    // One drain saves all snapshots, so the older ones were put here and lack writes.
                    if incarnation.zip(recovered.incarnation).is_some_and(|(this, other)| this != other) {
                        recovered.freshness = Freshness::Outdated;
                    }

                    recovered.incarnation = incarnation.or(recovered.incarnation);
                    recovered.followers.insert(partition, follower);
                    recovered.rebooted.extend(is_from_earlier_boot.then_some(partition));
                }
                None => {
                    recovered.rejected.push(partition);
                    recovered.damaged.insert(partition);
                }
            }
        }

        Ok(recovered)
    }
}

/// A snapshot file's origin, according to its header.
#[cfg(feature = "cli")]
pub(super) struct SnapshotSummary {
    pub(super) ring: Uuid,
    pub(super) written_ms: u64,
    pub(super) incarnation: Option<Uuid>,
    pub(super) replay_from: Option<WalPosition>,
}

/// Reads only the header of a snapshot or checkpoint, and returns `None` if that fails. Blocks.
#[cfg(feature = "cli")]
pub(super) fn read_summary(file: &DataFile) -> Option<SnapshotSummary> {
    let mut reader = Hashed::new(File::open(&file.path).ok()?);
    if reader.read_bytes(MAGIC.len()).ok()? != MAGIC {
        return None;
    }

    let header = reader.read_sized().ok()?;
    let (SnapshotHeader { ring, written_ms, .. }, rest) = postcard::take_from_bytes(&header).ok()?;
    let origin = postcard::take_from_bytes::<SnapshotOrigin>(rest).ok();
    let replay_from = origin.as_ref().and_then(|(_, rest)| postcard::from_bytes(rest).ok());

    Some(SnapshotSummary { ring, written_ms, incarnation: origin.map(|(origin, _)| origin.incarnation), replay_from })
}

/// The boot clock of the node's machine. A simulated machine has the node's own clock, so that its runs repeat.
pub(super) fn boot_clock(parts: &NodeParts) -> &dyn Clock {
    if parts.process.is_simulated() { &*parts.clock } else { &BootClock }
}

fn reading_ms(clock: &dyn Clock) -> u64 {
    clock.now().as_nanos() / 1_000_000
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;
    use crate::node::base::replica_bounds;
    use crate::service::{BoxError, CopyChunks, Grant, Request, ServiceError};

    const PARTITION: PartitionId = PartitionId::new(0);

    /// A service whose state is a list of chunks.
    struct ChunkList(Mutex<Vec<Bytes>>);

    #[async_trait::async_trait]
    impl Service for ChunkList {
        async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
            Ok(Bytes::new())
        }

        fn clear(&self, _: PartitionId) {
            self.0.lock().clear();
        }

        fn copy_chunk(&self, _: PartitionId, chunk: Bytes, _: Duration) -> Result<(), BoxError> {
            self.0.lock().push(chunk);
            Ok(())
        }

        fn copy_chunks(&self, _: PartitionId, _: usize) -> Option<CopyChunks> {
            Some(Box::new(self.0.lock().clone().into_iter().map(Ok)))
        }
    }

    /// Saves `chunks` in generation `saved_in`, and returns those that a node in generation 1 loads.
    fn save_and_load(chunks: &[&'static str], saved_in: u64) -> Result<Vec<Bytes>, FileError> {
        let service = Arc::new(ChunkList(Mutex::new(chunks.iter().copied().map(Bytes::from).collect())));
        let parts = NodeParts::in_memory(service.clone());
        let folder = tempfile::tempdir().unwrap();

        let [saved, current] = [saved_in, 1].map(|generation| RingShape {
            nonce: Uuid::nil(),
            generation: Generation::new(generation),
            partitions: parts.partitions,
            key_hash: parts.key_hash,
        });

        let dir = DataDir::try_lock(&parts, folder.path())?.unwrap();
        let writer = SnapshotWriter { incarnation: Uuid::nil(), dir: &dir, parts: &parts, shape: &saved };
        let meta = SnapshotMeta {
            promised: Epoch::new(1),
            at: Version::default(),
            replay_from: None,
            is_from_earlier_boot: false,
        };
        let staged = writer.stage(PARTITION, &meta, None)?.unwrap();
        let bounds = replica_bounds(&parts.timing, Duration::ZERO, 65_536, parts.partitions);

        let reader = SnapshotReader {
            service: &*service,
            shape: Some(&current),
            bounds,
            boot_clock: &BootClock,
            machine: &BootClock,
            boot_clocks: None,
        };
        reader.read(staged.file.reopen()?, PARTITION)?;
        Ok(service.0.lock().clone())
    }

    #[tokio::test]
    async fn an_empty_chunk_does_not_end_the_file() {
        assert_eq!(save_and_load(&["a", "", "b"], 1).unwrap(), ["a", "b"]);
    }

    #[tokio::test]
    async fn a_file_of_a_later_generation_is_rejected_as_such() {
        let message = save_and_load(&["a"], 2).unwrap_err().to_string();
        assert!(message.contains("a later generation"), "{message}");
    }
}
