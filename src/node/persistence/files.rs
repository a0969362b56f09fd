//! Names, lists, locks and removes the files in the data directory. Several nodes may share a directory, so every file
//! name contains the node's [`file_prefix`], which is the `name` parameter here.

use std::fs::{File, OpenOptions};
use std::path::{Path, PathBuf};

use crate::node::base::NodeParts;

const LOCK_RETRIES: u32 = 50;
const LOCK_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

/// The prefix of this node's file names: `<ring>.<node>`.
pub(super) fn file_prefix(parts: &NodeParts) -> String {
    format!("{}.{}", parts.ring, parts.node)
}

/// Takes the file lock, retrying because the previous process may still be shutting down.
// Runs on a blocking thread before the node joins, so the sleep affects no protocol timing.
#[allow(clippy::disallowed_methods)]
pub(super) fn lock_with_retry(file: &File) -> std::io::Result<()> {
    let mut retries = 0;
    loop {
        match file.try_lock() {
            Err(std::fs::TryLockError::WouldBlock) if retries < LOCK_RETRIES => {
                retries += 1;
                std::thread::sleep(LOCK_RETRY_DELAY);
            }
            locked => return locked.map_err(std::io::Error::from),
        }
    }
}

/// Removes temporary files left by a killed process.
pub(super) fn remove_temp_files(folder: &Path, name: &str) {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let prefix = temp_file_prefix(name);
    let leftovers = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
    leftovers.for_each(|entry| _ = std::fs::remove_file(entry.path()));
}

/// File name prefix of this node's temporary files.
pub(super) fn temp_file_prefix(name: &str) -> String {
    format!(".{name}.unfinished-")
}

/// Creates a file that only this user can read, because entries are stored unencrypted.
pub(super) fn create_private(path: &Path) -> std::io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)
}

/// Lists the files `<name>.<number>.<extension>`, sorted by number.
pub(super) fn numbered_files(folder: &Path, name: &str, extension: &str) -> Vec<(u64, PathBuf)> {
    let number = |path: &Path| {
        let file = path.file_name()?.to_str()?;
        file.strip_prefix(name)?.strip_prefix('.')?.strip_suffix(extension)?.strip_suffix('.')?.parse::<u64>().ok()
    };
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<(u64, PathBuf)> = entries.filter_map(|path| Some((number(&path)?, path))).collect();
    found.sort();
    found
}

pub(super) fn log_numbers(folder: &Path, name: &str) -> Vec<u64> {
    numbered_files(folder, name, "log").into_iter().map(|(number, _)| number).collect()
}

/// Removes every log (`.log`) and checkpoint (`.base`) of this node.
pub(super) fn remove_all(folder: &Path, name: &str) {
    for (_, path) in numbered_files(folder, name, "log").into_iter().chain(numbered_files(folder, name, "base")) {
        if let Err(error) = std::fs::remove_file(&path) {
            tracing::error!(
                %error, file = %path.display(),
                "cannot remove an outdated file: delete it before the next start"
            );
        }
    }
}
