//! Keeps a replica on disk while a full sync replaces it.
//!
//! A full sync begins by erasing the replica. If the in-sync set is too small, that replica may be the only one besides
//! the owner's, so the node first saves it as a *fallback*. A takeover that interrupts the sync loads the fallback. The
//! file is removed once the new replica has a checkpoint. Start at `FallbackStore::save`.
//!
//! # Format 1
//!
//! `<ring>.<node>.<partition>.prev` is a snapshot file (see `snapshot`) that no log continues.

use std::io;

use super::fallback_files::{Fallback, Fallbacks, path, remove};
use super::files::{at, if_present};
use super::log_health::LogInput;
use super::round::CheckpointRound;
use super::snapshot::{FileError, SnapshotMeta, SnapshotReader, SnapshotWriter, boot_clock};
use super::wal::Wal;
use crate::node::base::NodeParts;
use crate::replica::{Bounds, Follower};
use crate::types::{Epoch, PartitionId, Version};

/// A node's fallbacks. Their states are kept with the log's, which records when a replica is erased.
#[derive(Clone, Copy)]
pub(in crate::node) struct FallbackStore<'a> {
    pub(in crate::node) wal: &'a Wal,
}

impl FallbackStore<'_> {
    /// Has the replica, which is at `version`, saved soon. Returns whether that has been done, or is impossible.
    pub(in crate::node) fn save(self, partition: PartitionId, version: Version) -> bool {
        if let Some(problem) = self.wal.durability_problem() {
            tracing::warn!(%partition, problem, "cannot keep a replica on disk during its full sync");
            return true;
        }

        let mut state = self.wal.state();
        if state.fallbacks.get(&partition) == Some(&Fallback::Current(version)) {
            return true;
        }

        state.fallbacks.insert(partition, Fallback::Wanted);
        self.wal.checkpoint_wanted.notify_one();

        false
    }

    pub(in crate::node) fn contains(self, partition: PartitionId) -> bool {
        self.wal.state().fallbacks.get(&partition) == Some(&Fallback::Needed)
    }

    /// Has the fallback removed, because no claim lists this node any more.
    pub(in crate::node) fn discard(self, partition: PartitionId) {
        self.wal.state().fallbacks.entry(partition).and_modify(|fallback| *fallback = Fallback::Obsolete);
    }

    /// Blocks.
    pub(in crate::node) fn read(self, partition: PartitionId) -> io::Result<Option<Vec<u8>>> {
        let path = path(&self.wal.dir, partition);
        if_present(std::fs::read(&path)).map_err(at(&path))
    }

    /// Loads the `content` of a fallback into the service. After an error, the service may hold a part of it.
    pub(in crate::node) fn load(
        self,
        parts: &NodeParts,
        bounds: Bounds,
        partition: PartitionId,
        content: &[u8],
    ) -> Result<Follower, String> {
        let shape = self.wal.shape();
        let reader = SnapshotReader {
            service: &*parts.service,
            shape: Some(&shape),
            bounds,
            boot_clock: boot_clock(parts),
            machine: &*self.wal.dir.machine,
            boot_clocks: Some(self.wal.boot_clocks()),
        };

        let loaded = reader.read(content, partition).map_err(|error| error.to_string())?;
        if loaded.is_from_earlier_boot {
            self.wal.rebooted.insert(partition);
        }

        Ok(loaded.follower)
    }
}

/// One pass over the fallbacks, on the thread that writes checkpoints. All methods block.
pub(super) struct FallbackPass<'a> {
    pub(super) round: CheckpointRound<'a>,
}

impl FallbackPass<'_> {
    /// Writes the files that are wanted, and removes those that are not needed any more.
    pub(super) fn run(&self) {
        let fallbacks = self.round.wal.state().fallbacks.clone();
        self.update(fallbacks);
    }

    pub(super) fn write_wanted(&self) {
        let mut fallbacks = self.round.wal.state().fallbacks.clone();
        fallbacks.retain(|_, fallback| *fallback == Fallback::Wanted);

        self.update(fallbacks);
    }

    fn update(&self, fallbacks: Fallbacks) {
        for (partition, fallback) in fallbacks {
            let result = match fallback {
                Fallback::Wanted => self.write(partition),
                _ if self.is_obsolete(partition, fallback) => self.remove(partition, fallback),
                _ => Ok(()),
            };

            if let Err(error) = result {
                tracing::warn!(%partition, %error, "cannot keep a replica on disk during its full sync");
            }
        }
    }

    /// A failure does not hold up the full sync, because this is then the bad disk.
    fn write(&self, partition: PartitionId) -> Result<(), FileError> {
        let Some((promised, version)) = (self.round.position)(partition) else { return Ok(()) };

        let result = self.write_file(partition, promised, version);
        self.round.wal.report(LogInput::SnapshotBegan);
        self.replace(partition, Fallback::Wanted, Some(Fallback::Current(version)));

        result
    }

    fn write_file(&self, partition: PartitionId, promised: Epoch, at: Version) -> Result<(), FileError> {
        self.round.check_room(self.round.parts.service.held_bytes(partition).unwrap_or(0))?;

        let dir = &*self.round.wal.dir;
        let writer =
            SnapshotWriter { incarnation: uuid::Uuid::nil(), dir, parts: self.round.parts, shape: self.round.shape };
        let is_from_earlier_boot = self.round.wal.rebooted.contains(partition);
        let meta = SnapshotMeta { promised, at, replay_from: None, is_from_earlier_boot };
        let staged = writer.stage(partition, &meta, None)?;

        let is_unchanged = (self.round.position)(partition).is_some_and(|(_, version)| version == at);
        let is_wanted = self.round.wal.state().fallbacks.get(&partition) == Some(&Fallback::Wanted);

        if !is_unchanged || !is_wanted {
            return Ok(());
        }

        if let Some(staged) = staged {
            staged.commit_as(dir, &path(dir, partition))?;
            dir.sync()?;
        }

        Ok(())
    }

    fn is_obsolete(&self, partition: PartitionId, fallback: Fallback) -> bool {
        match fallback {
            Fallback::Wanted => false,
            Fallback::Current(saved) => (self.round.position)(partition).is_some_and(|(_, version)| version != saved),
            Fallback::Needed => self.round.wal.has_checkpoint(&[partition]) == [true],
            Fallback::Obsolete => true,
        }
    }

    fn remove(&self, partition: PartitionId, fallback: Fallback) -> Result<(), FileError> {
        if self.replace(partition, fallback, None) {
            remove(&self.round.wal.dir, partition)?;
        }

        Ok(())
    }

    /// Returns `false`, and changes nothing, if another thread has changed the state meanwhile.
    fn replace(&self, partition: PartitionId, expected: Fallback, next: Option<Fallback>) -> bool {
        let fallbacks = &mut self.round.wal.state().fallbacks;
        if fallbacks.get(&partition) != Some(&expected) {
            return false;
        }

        fallbacks.remove(&partition);
        fallbacks.extend(next.map(|next| (partition, next)));

        true
    }
}
