//! Writes bases in the background: of what is not written down whole yet, soon; of everything, each time it is due. Nobody waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::super::files::{Copy, Place};
use super::super::{Copies, Kept};
use super::{DiskLog, named};
use crate::node::parts::{NodeParts, RingShape};
use crate::types::{PartitionId, Time};

/// How often it is looked for what lacks a base.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often what was written is brought to the disk: so much a loss of power costs.
const SYNC_EVERY: Duration = Duration::from_secs(1);

/// Brings what is written to the disk, however long bases take.
pub(in crate::node) async fn sync(disk_log: Arc<DiskLog>, parts: Arc<NodeParts>) -> Result<(), String> {
    loop {
        tokio::time::sleep(SYNC_EVERY).await;
        let disk_log = Arc::clone(&disk_log);
        parts.process.run_blocking(move || disk_log.sync()).await.map_err(|error| error.to_string())?;
    }
}

/// For as long as the node's incarnation lasts.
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
        // After the machine's next start the age of entries is told by the wall clock.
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
    /// The node has ended with these copies: those that came a moment ago get their bases, and all reaches the disk.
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
    /// What is whole, and was not written down so.
    fn of_new(&self) {
        let whole = self.disk_log.log().whole.clone();
        self.shape.partitions.ids().filter(|partition| !whole.contains(partition)).for_each(|partition| {
            self.base(partition);
        });
    }

    /// Everything, after which older logs are of no use.
    fn of_all(&self, begun: Time) {
        self.disk_log.trouble.clear();
        // Most of it is on the disk then as the next log begins, for which writes wait.
        self.disk_log.sync();
        let mut log = self.disk_log.log();
        self.disk_log.next_log(&mut log);
        let (first, whole) = (log.at.log, log.whole.clone());
        drop(log);
        // After a disk that failed nothing is written down yet of what is here.
        let held = self.shape.partitions.ids().filter(|partition| self.copies.standing(*partition).is_some());
        held.filter(|partition| !whole.contains(partition)).for_each(|partition| self.disk_log.arrives(partition));
        let based: BTreeMap<_, u64> = self.shape.partitions.ids().filter_map(|id| Some((id, self.base(id)?))).collect();
        // The disk is full, or the incarnation has ended meanwhile: an old base is of no use without the logs since.
        if self.disk_log.log().whole.intersection(&whole).any(|partition| !based.contains_key(partition)) {
            return;
        }
        self.remove_before(first);
        let bytes: u64 = based.values().sum();
        tracing::debug!(bytes, took = ?self.parts.clock.now().since(begun), "checkpoint written");
    }

    /// Removes the logs before this one, and the bases of what is not held.
    fn remove_before(&self, first: u64) {
        let (folder, name) = (&self.disk_log.folder, &self.disk_log.name);
        let whole = self.disk_log.log().whole.clone();
        let is_whole =
            |number: u64| u16::try_from(number).is_ok_and(|number| whole.contains(&PartitionId::new(number)));
        // Their place is taken: what takes it is there, and it is written down, before they go.
        self.disk_log.needs_nothing_before();
        self.disk_log.sync();
        let _ = std::fs::File::open(folder).and_then(|folder| folder.sync_all());
        let bases = named(folder, name, "base").into_iter().filter(|(partition, _)| !is_whole(*partition));
        let logs = named(folder, name, "log").into_iter().filter(|(number, _)| *number < first);
        for (_, path) in bases.chain(logs) {
            // Read again at the next start, it would say nothing that counts.
            let _ = std::fs::remove_file(path);
        }
    }

    /// Writes what is held of a partition; how many bytes. `None` where no whole copy is.
    fn base(&self, partition: PartitionId) -> Option<u64> {
        let mut log = self.disk_log.log();
        let since = log.file.is_some().then_some(log.at)?;
        log.basing = Some(partition);
        drop(log);
        // Looked at after the mark: what is written later stands after it.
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
                // A full disk refuses them all, each second.
                if let Some(held_back) = self.disk_log.refusals.pass(self.parts.clock.now()) {
                    tracing::warn!(%partition, %error, held_back, "failed to write a replica snapshot");
                }
                None
            }
        }
    }
}
