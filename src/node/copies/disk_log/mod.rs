//! What this node's copies hold, written down as it changes (`--keep-every`): a node that was killed goes on with all it had.
//!
//! In: every change of a copy, before anybody is told that it is made. Out: logs of changes, of all partitions together, and now
//! and then a base of each partition: what its service holds by then. Logs from before all bases go.
//!
//! # Format 1
//! A log, `<ring>.<node>.<number>.log`: `NRJL`, `1`; then records: length of the last part (4 bytes), its XXH3-64, postcard of a
//! [`Record`]. Numbers are little-endian. The last record may be torn: the process was killed over it, and nobody had been told of it.
//! A base, `<ring>.<node>.<partition>.base`, is a copy in a file (see `files`) that names its place in the logs.

mod bases;
mod replay;
mod stamp;

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::KeepTrouble;
use super::files::{boot_id, since_boot_ms, wall_clock_ms};
use crate::node::parts::{NodeParts, RingShape};
use crate::replica::Change;
use crate::types::{Epoch, Generation, KeyHash, PartitionCount, PartitionId, Throttle, Version};

pub(in crate::node) use bases::{sync, write_bases};
pub(in crate::node) use replay::last_ring;
pub(super) use replay::replay;
use stamp::Stamp;

const MAGIC: [u8; 5] = *b"NRJL\x01";
/// Length and checksum.
const RECORD_HEAD_BYTES: usize = 12;
/// How often it is said that a copy cannot be written down.
const REFUSAL_EVERY: std::time::Duration = std::time::Duration::from_secs(10);
/// A wall clock that has moved by more against the other one was set.
const CLOCK_STEP_MS: u64 = 1000;
const LOCK_TRIES: u32 = 50;
const LOCK_PAUSE: std::time::Duration = std::time::Duration::from_millis(100);

/// One entry of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Record<C> {
    /// From here on this life of the node writes.
    Begins(Begins),
    /// Writes, in their order, and when each was made, in nanoseconds on the machine's clock.
    Changes { partition: PartitionId, made_ns: Vec<u64>, changes: C },
    /// Nothing is held of the partition any more that counts.
    Gone { partition: PartitionId },
    /// A copy begins to arrive, which is written down once it is whole. Until then the node has less than others may count on.
    Arrives { partition: PartitionId },
    /// It is held, and has no entries: the same as a base there.
    Empty { partition: PartitionId, promised: Epoch, at: Version },
}

/// Whose log it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Begins {
    ring: Uuid,
    generation: Generation,
    partitions: PartitionCount,
    key_hash: KeyHash,
    life: Uuid,
    boot: String,
    since_boot_ms: u64,
    wall_ms: u64,
    /// Where the log before ended, as it was written or read: one that ends elsewhere by now is damaged. `None` where none before counts;
    /// said again, that holds from then on.
    after: Option<Mark>,
}

impl Begins {
    /// Whether the two clocks stand otherwise to each other by now.
    fn is_clock_set(&self, since_boot_ms: u64, wall_ms: u64) -> bool {
        (self.wall_ms + since_boot_ms).abs_diff(wall_ms + self.since_boot_ms) > CLOCK_STEP_MS
    }
}

/// A place in the logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Mark {
    log: u64,
    bytes: u64,
}

impl Mark {
    /// Beyond the end of any log.
    const NEVER: Self = Self { log: u64::MAX, bytes: u64::MAX };
}

/// See the [module](self).
#[derive(Debug)]
pub(in crate::node) struct DiskLog {
    folder: PathBuf,
    /// What its files' names begin with.
    name: String,
    log: Mutex<Log>,
    refusals: Throttle,
    /// Held for as long as this process writes there.
    lock: File,
    /// What stands in it.
    stamp: Mutex<Stamp>,
    trouble: KeepTrouble,
}

#[derive(Debug)]
struct Log {
    /// `None` once it could not be written to: then there is none, until the next bases.
    file: Option<File>,
    at: Mark,
    begins: Option<Begins>,
    /// Where the former process's last log ended.
    ended: Option<Mark>,
    /// What is written down whole: by a base, or as empty, and all changes since.
    whole: BTreeSet<PartitionId>,
    /// Of which a base is being written, unless it changed beyond that meanwhile.
    basing: Option<PartitionId>,
}

impl DiskLog {
    /// Whether a process of this name has written there.
    pub(in crate::node) fn is_there(parts: &NodeParts, folder: &Path) -> bool {
        !log_numbers(folder, &format!("{}.{}", parts.ring, parts.node)).is_empty()
    }

    /// Goes on after the logs that are there. `None` where another process writes there, or nothing can be written.
    pub(super) fn open(parts: &NodeParts, folder: &Path, trouble: &KeepTrouble) -> Option<Self> {
        let name = format!("{}.{}", parts.ring, parts.node);
        let opened = std::fs::create_dir_all(folder).and_then(|()| {
            File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(folder.join(format!("{name}.lock")))
        });
        let lock = opened.and_then(|file| lock_soon(&file).map(|()| file));
        let lock = match lock {
            Ok(lock) => lock,
            Err(error) => {
                trouble.set(folder, &error);
                let folder = folder.display();
                tracing::error!(
                    %error, %folder,
                    "persistence is disabled: the data directory is not usable, or another node with this name is \
                     using it"
                );
                return None;
            }
        };
        remove_unfinished(folder, &name);
        let last = log_numbers(folder, &name).last().copied().unwrap_or(0);
        let at = Mark { log: last, bytes: 0 };
        let log = Log { file: None, at, begins: None, ended: None, whole: BTreeSet::new(), basing: None };
        Some(Self {
            folder: folder.to_owned(),
            name,
            log: Mutex::new(log),
            refusals: Throttle::new(REFUSAL_EVERY),
            stamp: Mutex::new(Stamp::read(&lock).unwrap_or_default()),
            lock,
            trouble: trouble.clone(),
        })
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// As the last process left it, until a life begins.
    pub(super) fn stamp(&self) -> Stamp {
        *self.stamp.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn restamp(&self, change: impl FnOnce(&mut Stamp)) {
        let mut stamp = self.stamp.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut stamp);
        // One that stays behind tells the next process of the failure.
        let _ = stamp.write(&self.lock);
    }

    /// This life has renewed its lease so often.
    pub(in crate::node) fn renewed(&self, life: Uuid, beat: u64) {
        self.restamp(|stamp| {
            if stamp.life == life {
                stamp.beat = beat
            }
        });
    }

    /// Whether the times in the files are of a wall clock that has been set since.
    fn is_clock_set(&self) -> bool {
        self.log().begins.as_ref().is_some_and(|begins| begins.is_clock_set(since_boot_ms(), wall_clock_ms()))
    }

    /// Nothing stays of what was written down.
    pub(in crate::node) fn remove(&self) {
        remove_all(&self.folder, &self.name);
    }

    /// What was read of these partitions is whole, and goes on.
    pub(super) fn goes_on_with(&self, read: BTreeSet<PartitionId>, ended: Option<Mark>) {
        let mut log = self.log();
        (log.whole, log.ended) = (read, ended);
    }

    /// A life of this node begins, with copies of these partitions.
    pub(in crate::node) fn begin(&self, shape: &RingShape, life: Uuid, held: &BTreeSet<PartitionId>) {
        let RingShape { nonce: ring, generation, partitions, key_hash } = shape.clone();
        let (boot, since_boot_ms, wall_ms) = (boot_id(), since_boot_ms(), wall_clock_ms());
        let mut log = self.log();
        log.begins =
            Some(Begins { ring, generation, partitions, key_hash, life, boot, since_boot_ms, wall_ms, after: None });
        self.restamp(|stamp| *stamp = Stamp { life, ..Stamp::default() });
        self.next_log(&mut log);
        let gone: Vec<PartitionId> = log.whole.difference(held).copied().collect();
        let not_yet: Vec<PartitionId> = held.difference(&log.whole).copied().collect();
        drop(log);
        // Killed before they have a base, the node would have less than others count on.
        not_yet.into_iter().for_each(|partition| self.arrives(partition));
        gone.into_iter().for_each(|partition| self.gone(partition));
    }

    /// Writes of one partition, in their order.
    pub(super) fn changes(&self, partition: PartitionId, changes: &[Change]) {
        let made_ns = changes.iter().map(|change| change.made.as_nanos()).collect();
        self.put(&mut self.log(), &Record::Changes { partition, made_ns, changes });
    }

    /// What was held of it counts no more.
    pub(super) fn gone(&self, partition: PartitionId) {
        self.no_more_whole(partition, &Record::Gone { partition });
    }

    /// The same, for a copy takes its place.
    pub(super) fn arrives(&self, partition: PartitionId) {
        self.no_more_whole(partition, &Record::Arrives { partition });
    }

    fn no_more_whole(&self, partition: PartitionId, record: &Record<&[Change]>) {
        let mut log = self.log();
        log.basing.take_if(|basing| *basing == partition);
        log.whole.remove(&partition);
        self.put(&mut log, record);
    }

    /// It begins without entries.
    pub(super) fn empty(&self, partition: PartitionId, promised: Epoch, at: Version) {
        let mut log = self.log();
        self.put(&mut log, &Record::<&[Change]>::Empty { partition, promised, at });
        log.whole.insert(partition);
    }

    fn put(&self, log: &mut Log, record: &Record<&[Change]>) {
        let Some(file) = &mut log.file else { return };
        let written = postcard::to_io(record, vec![0; RECORD_HEAD_BYTES]).map_err(std::io::Error::other);
        let written = written.and_then(|mut bytes| {
            let (head, body) = bytes.split_at_mut(RECORD_HEAD_BYTES);
            head[..4].copy_from_slice(&u32::try_from(body.len()).map_err(std::io::Error::other)?.to_le_bytes());
            head[4..].copy_from_slice(&xxh3_64(body).to_le_bytes());
            file.write_all(&bytes).map(|()| bytes.len() as u64)
        });
        match written {
            Ok(bytes) => log.at.bytes += bytes,
            Err(error) => self.give_up(log, &error),
        }
    }

    /// What is there is not all any more: better none than one that lacks the last writes.
    fn give_up(&self, log: &mut Log, error: &std::io::Error) {
        tracing::error!(
            %error, folder = %self.folder.display(),
            "failed to write the write-ahead log; persistence is paused until a retry succeeds"
        );
        log.file = None;
        log.whole.clear();
        self.trouble.set(&self.folder, error);
        // The disk may refuse to remove them, too.
        self.restamp(|stamp| stamp.synced = Some(Mark::NEVER));
        remove_all(&self.folder, &self.name);
    }

    fn next_log(&self, log: &mut Log) {
        let Some(begins) = &mut log.begins else { return };
        (begins.since_boot_ms, begins.wall_ms) = (since_boot_ms(), wall_clock_ms());
        let mut begins = Begins { after: log.ended.take(), ..begins.clone() };
        if let Some(file) = log.file.take() {
            begins.after = Some(log.at);
            if let Err(error) = file.sync_data() {
                return self.give_up(log, &error);
            }
        }
        log.at = Mark { log: log.at.log + 1, bytes: 0 };
        let path = self.folder.join(format!("{}.{}.log", self.name, log.at.log));
        let opened = std::fs::create_dir_all(&self.folder).and_then(|()| private(&path));
        let opened = opened.and_then(|mut file| file.write_all(&MAGIC).map(|()| file));
        // Its name is to outlast a loss of power, too.
        let opened = opened.and_then(|file| File::open(&self.folder)?.sync_all().map(|()| file));
        match opened {
            Ok(file) => {
                log.file = Some(file);
                log.at.bytes = MAGIC.len() as u64;
                self.restamp(|stamp| _ = stamp.synced.take_if(|synced| *synced == Mark::NEVER));
                self.put(log, &Record::Begins(begins));
            }
            Err(error) => self.give_up(log, &error),
        }
    }

    /// All that counts is in bases and in this log: those before may go.
    fn needs_nothing_before(&self) {
        let mut log = self.log();
        if let Some(begins) = log.begins.clone() {
            self.put(&mut log, &Record::Begins(Begins { after: None, ..begins }));
        }
    }

    /// What was written reaches the disk. Held in between, nobody could write.
    pub(in crate::node) fn sync(&self) {
        let log = self.log();
        let (file, at) = (log.file.as_ref().and_then(|file| file.try_clone().ok()), log.at);
        drop(log);
        match file.map(|file| file.sync_data()) {
            Some(Ok(())) => self.restamp(|stamp| stamp.synced = stamp.synced.max(Some(at))),
            Some(Err(error)) => self.give_up(&mut self.log(), &error),
            None => {}
        }
        let _ = self.lock.sync_data();
    }
}

/// A process that was told to end may take a moment.
#[allow(clippy::disallowed_methods)] // On a thread of its own, before the node takes part: no timer decides anything here.
fn lock_soon(file: &File) -> std::io::Result<()> {
    let mut tries = 0;
    loop {
        match file.try_lock() {
            Err(std::fs::TryLockError::WouldBlock) if tries < LOCK_TRIES => {
                tries += 1;
                std::thread::sleep(LOCK_PAUSE);
            }
            locked => return locked.map_err(std::io::Error::from),
        }
    }
}

/// What a process was writing as it was killed.
pub(super) fn remove_unfinished(folder: &Path, name: &str) {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let begins = unfinished(name);
    let left = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&begins));
    left.for_each(|entry| _ = std::fs::remove_file(entry.path()));
}

/// What the names of files begin with that this node writes, until they are whole.
pub(super) fn unfinished(name: &str) -> String {
    format!(".{name}.unfinished-")
}

/// Of this user alone: entries stand in it as they are.
fn private(path: &Path) -> std::io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)
}

/// The files of this name that end so, by what stands in between.
fn named(folder: &Path, name: &str, ending: &str) -> Vec<(u64, PathBuf)> {
    let number = |path: &Path| {
        let file = path.file_name()?.to_str()?;
        file.strip_prefix(name)?.strip_prefix('.')?.strip_suffix(ending)?.strip_suffix('.')?.parse::<u64>().ok()
    };
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<(u64, PathBuf)> = entries.filter_map(|path| Some((number(&path)?, path))).collect();
    found.sort();
    found
}

fn log_numbers(folder: &Path, name: &str) -> Vec<u64> {
    named(folder, name, "log").into_iter().map(|(number, _)| number).collect()
}

/// Removes every log and base of this node.
fn remove_all(folder: &Path, name: &str) {
    for (_, path) in named(folder, name, "log").into_iter().chain(named(folder, name, "base")) {
        if let Err(error) = std::fs::remove_file(&path) {
            tracing::error!(
                %error, file = %path.display(),
                "cannot remove an outdated file: delete it before the next start"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wall_clock_was_set_where_it_went_on_by_more_or_less_than_the_other() {
        let begins = Begins {
            ring: Uuid::nil(),
            generation: Generation::new(1),
            partitions: PartitionCount::DEFAULT,
            key_hash: KeyHash::Xxh3,
            life: Uuid::nil(),
            boot: String::new(),
            since_boot_ms: 5_000,
            wall_ms: 900_000,
            after: None,
        };
        let a_minute_later = [840_000, 959_500, 960_500, 1_080_000].map(|wall_ms| begins.is_clock_set(65_000, wall_ms));
        assert_eq!(a_minute_later, [true, false, false, true]);
    }
}
