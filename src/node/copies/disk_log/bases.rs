//! Writes checkpoints in the background: promptly for replicas that lack one, and periodically for all replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::super::files::{Copy, Place};
use super::super::{Copies, Kept};
use super::{DiskLog, named};
use crate::node::parts::{NodeParts, RingShape};
use crate::types::{PartitionId, Time};

/// Interval between checks for replicas that lack a checkpoint.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Interval between fsyncs, which bounds the writes lost in a power failure.
const SYNC_EVERY: Duration = Duration::from_secs(1);

/// Syncs the log periodically. Runs as its own task so that slow checkpoints do not delay it.
pub(in crate::node) async fn sync(disk_log: Arc<DiskLog>, parts: Arc<NodeParts>) -> Result<(), String> {
    loop {
        tokio::time::sleep(SYNC_EVERY).await;
        let disk_log = Arc::clone(&disk_log);
        parts.process.run_blocking(move || disk_log.sync()).await.map_err(|error| error.to_string())?;
    }
}

/// Writes checkpoints until the incarnation ends.
pub(in crate::node) async fn write_bases(
    disk_log: Arc<DiskLog>,
    copies: Arc<Copies>,
    (parts, shape): (Arc<NodeParts>, RingShape),
    every: Duration,
) -> Result<(), String> {
    let mut due = parts.clock.now() + every;
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let now = parts.clock.now();
        // After a reboot, entry ages are derived from the wall clock, so a clock step invalidates the recorded times.
        let all = now >= due || disk_log.is_clock_set();
        let (disk_log, copies, of, shape) =
            (Arc::clone(&disk_log), Arc::clone(&copies), Arc::clone(&parts), shape.clone());
        let work = move || {
            let begun = of.clock.now();
            let round = Round { disk_log: &disk_log, copies: &copies, parts: &of, shape: &shape };
            if all { round.of_all(begun) } else { round.of_new() }
        };
        parts.process.run_blocking(work).await.map_err(|error| error.to_string())?;
        if all {
            due = parts.clock.now() + every;
        }
    }
}

impl DiskLog {
    /// Checkpoints any replicas that still lack a checkpoint at shutdown, then syncs the log.
    pub(in crate::node) fn finish(&self, parts: &NodeParts, shape: &RingShape, kept: &Kept) {
        let place = Place { life: uuid::Uuid::nil(), folder: &self.folder, parts, shape };
        for (partition, follower) in &kept.followers {
            let mut log = self.log();
            let Some(at) = follower.at().filter(|_| log.file.is_some() && !log.whole.contains(partition)) else {
                continue;
            };
            match place.write_base(*partition, Copy { promised: follower.promised(), at, since: Some(log.at) }) {
                Ok(_) => _ = log.whole.insert(*partition),
                Err(error) => tracing::warn!(
                    %partition, %error,
                    "failed to save the replica to disk; it will not be available after a restart"
                ),
            }
        }
        self.sync();
    }
}

struct Round<'a> {
    disk_log: &'a DiskLog,
    copies: &'a Copies,
    parts: &'a NodeParts,
    shape: &'a RingShape,
}

impl Round<'_> {
    /// Checkpoints the complete replicas that are not yet recoverable from disk.
    fn of_new(&self) {
        let whole = self.disk_log.log().whole.clone();
        self.shape.partitions.ids().filter(|partition| !whole.contains(partition)).for_each(|partition| {
            self.base(partition);
        });
    }

    /// Checkpoints every replica, then removes the older logs.
    fn of_all(&self, begun: Time) {
        self.disk_log.trouble.clear();
        // Sync first, to shorten the sync during log rotation, which blocks writes.
        self.disk_log.sync();
        let mut log = self.disk_log.log();
        self.disk_log.next_log(&mut log);
        let (first, whole) = (log.at.log, log.whole.clone());
        drop(log);
        // After a disk failure, none of the replicas held here is recorded on disk.
        let held = self.shape.partitions.ids().filter(|partition| self.copies.standing(*partition).is_some());
        held.filter(|partition| !whole.contains(partition)).for_each(|partition| self.disk_log.arrives(partition));
        let based: BTreeMap<_, u64> = self.shape.partitions.ids().filter_map(|id| Some((id, self.base(id)?))).collect();
        // The disk is full or the incarnation has ended. Keep the logs, which the old checkpoints need.
        if self.disk_log.log().whole.intersection(&whole).any(|partition| !based.contains_key(partition)) {
            return;
        }
        self.remove_before(first);
        let bytes: u64 = based.values().sum();
        tracing::debug!(bytes, took = ?self.parts.clock.now().since(begun), "checkpoint written");
    }

    /// Removes the logs numbered below `first`, and the checkpoints of partitions that are no longer held.
    fn remove_before(&self, first: u64) {
        let (folder, name) = (&self.disk_log.folder, &self.disk_log.name);
        let whole = self.disk_log.log().whole.clone();
        let is_whole =
            |number: u64| u16::try_from(number).is_ok_and(|number| whole.contains(&PartitionId::new(number)));
        // The new checkpoints, and the record that they supersede the old logs, must be durable before the removal.
        self.disk_log.needs_nothing_before();
        self.disk_log.sync();
        let _ = std::fs::File::open(folder).and_then(|folder| folder.sync_all());
        let bases = named(folder, name, "base").into_iter().filter(|(partition, _)| !is_whole(*partition));
        let logs = named(folder, name, "log").into_iter().filter(|(number, _)| *number < first);
        for (_, path) in bases.chain(logs) {
            // A leftover file is harmless at the next start.
            let _ = std::fs::remove_file(path);
        }
    }

    /// Checkpoints one partition and returns the bytes written. Returns `None` if there is no complete replica or the
    /// attempt fails.
    fn base(&self, partition: PartitionId) -> Option<u64> {
        let mut log = self.disk_log.log();
        let since = log.file.is_some().then_some(log.at)?;
        log.basing = Some(partition);
        drop(log);
        // Read after taking the log position, so that every later write follows that position in the log.
        let (promised, at) = self.copies.standing(partition)?;
        let place =
            Place { life: uuid::Uuid::nil(), folder: &self.disk_log.folder, parts: self.parts, shape: self.shape };
        let written = place.write_base(partition, Copy { promised, at, since: Some(since) });
        let mut log = self.disk_log.log();
        let unspoiled = log.basing.take() == Some(partition);
        match written {
            Ok(bytes) if unspoiled && bytes > 0 => {
                log.whole.insert(partition);
                Some(bytes)
            }
            Ok(bytes) => unspoiled.then_some(bytes),
            Err(error) => {
                self.disk_log.trouble.set(&self.disk_log.folder, &error);
                // Throttled: on a full disk, every checkpoint fails every second.
                if let Some(held_back) = self.disk_log.refusals.pass(self.parts.clock.now()) {
                    tracing::warn!(%partition, %error, held_back, "failed to write a replica snapshot");
                }
                None
            }
        }
    }
}
