//! The nodes' data directories: copies them, and loses, rolls back or damages their files.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::schedule::outages::Damage;

/// The data directories of a round, with at most two copies of each.
pub struct Disks(tempfile::TempDir);

impl Disks {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// A node's data directory.
    pub fn of(&self, node: &str) -> PathBuf {
        self.0.path().join(node)
    }

    fn recent_copy(&self, node: &str) -> PathBuf {
        self.of(&format!("{node}.recent"))
    }

    fn old_copy(&self, node: &str) -> PathBuf {
        self.of(&format!("{node}.old"))
    }

    /// Takes the copy for [`Damage::RolledBack`].
    pub fn copy(&self, node: &str) {
        replace(&self.recent_copy(node), &self.of(node));
    }

    /// Takes the copy for [`Damage::RolledBackFar`].
    pub fn archive(&self, node: &str) {
        replace(&self.old_copy(node), &self.of(node));
    }

    pub fn is_archived(&self, node: &str) -> bool {
        self.old_copy(node).exists()
    }

    /// Copies all directories into `folder`. No node may be running.
    pub fn save_in(&self, folder: &Path) {
        replace(folder, self.0.path());
    }

    pub fn erase(&self, node: &str) {
        fs::remove_dir_all(self.of(node)).unwrap();
    }

    /// Applies the damage to the files of a stopped node, and describes it.
    pub fn spoil(&self, node: &str, damage: Damage) -> String {
        let directory = self.of(node);

        match damage {
            Damage::Lost => self.erase(node),
            Damage::RolledBack => replace(&directory, &self.recent_copy(node)),
            Damage::RolledBackFar => replace(&directory, &self.old_copy(node)),
            Damage::Truncated { seed } => return spoil_some(&directory, seed, truncate),
            Damage::Overwritten { seed } => return spoil_some(&directory, seed, overwrite),
            Damage::PartlyLost { seed } => return spoil_some(&directory, seed, remove),
        }

        format!("{} files are left", files(&directory).len())
    }
}

/// Makes `target` a copy of `source`. A missing source counts as empty.
fn replace(target: &Path, source: &Path) {
    if target.exists() {
        fs::remove_dir_all(target).unwrap();
    }
    fs::create_dir_all(target).unwrap();

    for path in entries(source) {
        let copy = target.join(path.file_name().unwrap());
        if path.is_dir() {
            replace(&copy, &path);
        } else {
            fs::copy(&path, &copy).unwrap();
        }
    }
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// The files that have any bytes.
fn files(directory: &Path) -> Vec<PathBuf> {
    entries(directory).into_iter().filter(|path| path.is_file() && path.metadata().unwrap().len() > 0).collect()
}

/// Spoils one or all of the logs, of the snapshots, of the lock files, or of all files.
fn spoil_some(directory: &Path, seed: u64, spoil: fn(&Path, &mut StdRng) -> String) -> String {
    let mut rng = StdRng::seed_from_u64(seed);
    let suffix = *[".log", ".log", ".base", ".lock", ""].choose(&mut rng).unwrap();

    let all = files(directory);
    let matching: Vec<_> = all.iter().filter(|path| path.to_string_lossy().ends_with(suffix)).cloned().collect();
    let candidates = if matching.is_empty() { all } else { matching };

    let count = if rng.random_bool(0.5) { 1 } else { candidates.len() };
    let chosen: Vec<_> = candidates.sample(&mut rng, count).collect();

    let describe = |path: &PathBuf| format!("{}: {}", path.file_name().unwrap().display(), spoil(path, &mut rng));
    chosen.into_iter().map(describe).collect::<Vec<_>>().join("; ")
}

/// Half of the cuts remove only the last few records, which is what a power failure does.
fn truncate(path: &Path, rng: &mut StdRng) -> String {
    let length = path.metadata().unwrap().len();
    let shortest = if rng.random_bool(0.5) { length.saturating_sub(2000) } else { 0 };
    let left = rng.random_range(shortest..length);

    File::options().write(true).open(path).unwrap().set_len(left).unwrap();
    format!("cut from {length} to {left} bytes")
}

/// Flips one bit, or fills up to a sector with zeros.
fn overwrite(path: &Path, rng: &mut StdRng) -> String {
    let mut bytes = fs::read(path).unwrap();
    let length = bytes.len();
    let offset = rng.random_range(0..length);

    let what = if rng.random_bool(0.5) {
        bytes[offset] ^= 1 << rng.random_range(0..8);
        "a flipped bit"
    } else {
        bytes[offset..length.min(offset + 512)].fill(0);
        "zeros"
    };

    fs::write(path, bytes).unwrap();
    format!("{what} at byte {offset} of {length}")
}

fn remove(path: &Path, _: &mut StdRng) -> String {
    fs::remove_file(path).unwrap();
    "removed".to_owned()
}
