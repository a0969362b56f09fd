//! Copies, loses, rolls back, truncates and damages the files of one node.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use nats_ring::types::Time;

use super::DiskRing;
use crate::workers::faults::cut_log_to_synced_position;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Damage {
    LoseAll,
    RollBackToLastCopy,
    RollBackToAnyCopy,
    LoseFile,
    TruncateFile,
    FlipBit,
    ZeroRange,
}

pub(super) const DAMAGES: [Damage; 10] = [
    Damage::LoseAll,
    Damage::LoseAll,
    Damage::RollBackToLastCopy,
    Damage::RollBackToLastCopy,
    Damage::RollBackToAnyCopy,
    Damage::LoseFile,
    Damage::TruncateFile,
    Damage::TruncateFile,
    Damage::FlipBit,
    Damage::ZeroRange,
];

/// A node's files at one moment, as in a snapshot of its volume.
struct VolumeCopy {
    taken_at: Time,
    files: Vec<(PathBuf, Vec<u8>)>,
}

/// The copies of each node's files, oldest first.
#[derive(Default)]
pub(super) struct Copies(BTreeMap<String, Vec<VolumeCopy>>);

impl Copies {
    pub(super) fn take(&mut self, ring: &DiskRing, node: &str) {
        let files = files_of(ring, node).into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect();
        let copy = VolumeCopy { taken_at: ring.ring.clock().now(), files };

        self.0.entry(node.to_owned()).or_default().push(copy);
    }

    pub(super) fn forget(&mut self, node: &str) {
        self.0.remove(node);
    }
}

fn sorted_paths_in(folder: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
    paths.sort();

    paths
}

/// The node's files and folders in the directory that all nodes share.
fn entries_of(ring: &DiskRing, node: &str) -> Vec<PathBuf> {
    let mut paths = sorted_paths_in(ring.data_dir());
    paths.retain(|path| path.file_name().unwrap().to_str().unwrap().contains(&format!(".{node}.")));

    paths
}

fn files_of(ring: &DiskRing, node: &str) -> Vec<PathBuf> {
    let files_in = |path: PathBuf| if path.is_dir() { sorted_paths_in(&path) } else { vec![path] };

    entries_of(ring, node).into_iter().flat_map(files_in).collect()
}

fn remove_all(ring: &DiskRing, node: &str) {
    for path in entries_of(ring, node) {
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
    }
}

fn roll_back(ring: &DiskRing, node: &str, copy: &VolumeCopy) -> String {
    remove_all(ring, node);

    for (path, bytes) in &copy.files {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    format!("the copy of {:.3?}", copy.taken_at.since(Time::ZERO))
}

/// Half of the time it is a log, if there is one.
fn choose_file(ring: &DiskRing, node: &str) -> Option<PathBuf> {
    let files = files_of(ring, node);
    let logs = Vec::from_iter(files.iter().filter(|path| path.extension().is_some_and(|end| end == "log")).cloned());

    ring.choose(if !logs.is_empty() && ring.rng.hits(0.5) { &logs } else { &files })
}

fn damage_file(ring: &DiskRing, path: &Path, damage: Damage) -> String {
    let name = path.strip_prefix(ring.data_dir()).unwrap().display();
    let mut bytes = fs::read(path).unwrap();
    let length = bytes.len();

    if damage == Damage::LoseFile || length == 0 {
        fs::remove_file(path).unwrap();
        return format!("{name} is removed");
    }

    // Damage near the end of a log is the hardest to tell from a torn write.
    let reach = if ring.rng.hits(0.5) { length.min(600) } else { length };
    let offset = length - 1 - ring.rng.up_to(reach as u64 - 1) as usize;

    match damage {
        Damage::TruncateFile => bytes.truncate(offset),
        Damage::FlipBit => bytes[offset] ^= 1 << ring.rng.up_to(7),
        _ => bytes[offset..length.min(offset + 512)].fill(0),
    }

    fs::write(path, bytes).unwrap();
    format!("{name} at byte {offset} of {length}")
}

/// The node must be stopped, and have a copy. Returns the details for the timeline.
pub(super) fn spoil(ring: &DiskRing, node: &str, damage: Damage, copies: &Copies) -> String {
    let copies = Vec::from_iter(&copies.0[node]);

    match damage {
        Damage::LoseAll => {
            remove_all(ring, node);
            "no file is left".to_owned()
        }
        Damage::RollBackToLastCopy => roll_back(ring, node, copies.last().unwrap()),
        Damage::RollBackToAnyCopy => roll_back(ring, node, ring.choose(&copies).unwrap()),
        _ => choose_file(ring, node).map_or("it has no file".to_owned(), |path| damage_file(ring, &path, damage)),
    }
}

pub(super) fn lose_unsynced_data(ring: &DiskRing, node: &str) {
    let mut lock_files = entries_of(ring, node);
    lock_files.retain(|path| path.extension().is_some_and(|extension| extension == "lock"));

    lock_files.iter().for_each(|path| cut_log_to_synced_position(path));
}
