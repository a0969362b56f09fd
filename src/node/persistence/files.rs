//! Names, lists, locks and removes one node's files in the data directory. Several nodes may share a directory, so
//! every file name begins with `<ring>.<node>`. A file is replaced or removed only if it is in the inventory. All
//! functions block.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tempfile::NamedTempFile;

use super::boot_clocks::BootClocks;
use super::inventory::{Inventory, Provenance};
use super::stamp::{Stamp, WalPosition};
use crate::node::base::NodeParts;
use crate::types::{HostClocks, NodeName, PartitionId};

/// The kinds of numbered files: `<ring>.<node>.<number>.<extension>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileKind {
    /// A replica saved by a drain. The number is the partition.
    Snapshot,
    /// A replica that the write-ahead log continues. The number is the partition.
    Checkpoint,
    Log,
}

impl FileKind {
    const fn extension(self) -> &'static str {
        match self {
            Self::Snapshot => "copy",
            Self::Checkpoint => "base",
            Self::Log => "log",
        }
    }
}

/// A file that holds entries.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DataFile {
    pub(super) kind: FileKind,
    pub(super) number: u64,
    /// `<ring>.<node>`.
    pub(super) prefix: String,
    pub(super) path: PathBuf,
}

impl DataFile {
    fn parse(path: PathBuf) -> Option<Self> {
        let (stem, extension) = path.file_name()?.to_str()?.rsplit_once('.')?;
        let kinds = [FileKind::Snapshot, FileKind::Checkpoint, FileKind::Log];
        let kind = kinds.into_iter().find(|kind| kind.extension() == extension)?;
        let (prefix, number) = stem.rsplit_once('.')?;
        let prefix = prefix.to_owned();
        let number = number.parse().ok()?;

        Some(Self { kind, number, prefix, path })
    }

    /// The partition of a snapshot or checkpoint.
    pub(super) fn partition(&self) -> Option<PartitionId> {
        if self.kind == FileKind::Log {
            return None;
        }

        u16::try_from(self.number).ok().map(PartitionId::new)
    }
}

/// The paths in a directory. An error is never reported as an empty directory, which would pass for "no data".
pub(super) fn paths_in(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = std::fs::read_dir(folder).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    paths.map_err(at(folder))
}

/// The data files of all nodes in a directory, sorted by kind and number.
pub(super) fn data_files_in(folder: &Path) -> io::Result<Vec<DataFile>> {
    let mut files: Vec<DataFile> = paths_in(folder)?.into_iter().filter_map(DataFile::parse).collect();
    files.sort();
    Ok(files)
}

/// The end of the last log among these sorted files.
pub(super) fn end_of_logs(files: &[DataFile]) -> io::Result<Option<WalPosition>> {
    let Some(last) = files.iter().rfind(|file| file.kind == FileKind::Log) else { return Ok(None) };

    let metadata = std::fs::metadata(&last.path).map_err(at(&last.path))?;
    Ok(Some(WalPosition { log: last.number, bytes: metadata.len() }))
}

/// The file that holds the lock and the [`Stamp`].
pub(super) fn lock_path(folder: &Path, prefix: &str) -> PathBuf {
    folder.join(format!("{prefix}.lock"))
}

/// Adds the path to an error's message.
pub(super) fn at(path: &Path) -> impl Fn(io::Error) -> io::Error + '_ {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Maps "no such file" to `None`.
pub(super) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Makes the names in a directory survive a power failure.
pub(super) fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder).and_then(|folder| folder.sync_all()).map_err(at(folder))
}

/// Creates a directory and its missing parents durably.
fn create_folder(folder: &Path) -> io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }

    // Creating the folder would fail with "File exists". The components lack a trailing slash, which hides a link.
    if let Ok(target) = folder.components().as_path().read_link() {
        let cause = format!("{} links to {}, which is not a directory", folder.display(), target.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, cause));
    }

    let parent = folder.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    if !parent.exists() && parent != folder {
        create_folder(parent)?;
    }

    std::fs::create_dir_all(folder)?;
    sync_folder(parent)
}

/// Creates the directory if necessary, and checks that files can be created in it.
pub(in crate::node) fn check_writable(folder: &Path) -> io::Result<()> {
    create_folder(folder)?;
    tempfile::tempfile_in(folder).map(drop)
}

/// The prefix of this node's file names.
pub(super) fn file_prefix(parts: &NodeParts) -> String {
    format!("{}.{}", parts.ring, parts.node)
}

/// Where an open file is now. Writes to it succeed in any case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileLocation {
    InPlace,
    /// The directory was renamed, and none has taken its place. Its files are still complete.
    MovedWithDirectory,
    /// The file was removed, or the directory at the configured path no longer has it.
    Lost,
}

/// How the directory differs from the inventory.
#[derive(Debug, Default)]
pub(super) struct Differences {
    /// The files that another process has added, changed or replaced.
    pub(super) foreign: Vec<PathBuf>,
    pub(super) missing: Vec<PathBuf>,
}

impl Differences {
    pub(super) fn is_empty(&self) -> bool {
        self.foreign.is_empty() && self.missing.is_empty()
    }
}

/// One node's files in the data directory, locked against other processes.
#[derive(Debug)]
pub(in crate::node) struct DataDir {
    pub(super) folder: PathBuf,
    pub(super) prefix: String,
    /// `<ring>.<node>.lock`, which also holds the [`Stamp`].
    lock_file: Mutex<Arc<File>>,
    /// Locked from the check of a file until it has been replaced or removed.
    inventory: Mutex<Inventory>,
    /// Where foreign files were last moved.
    folder_for_foreign_files: Mutex<Option<PathBuf>>,
    disturbances: AtomicU64,
    /// Its clocks date the files.
    pub(super) machine: Arc<dyn HostClocks>,
    /// Date the files of an earlier boot.
    pub(in crate::node) boot_clocks: BootClocks,
}

impl DataDir {
    fn new(folder: &Path, prefix: String, lock_file: File, node: NodeName, machine: Arc<dyn HostClocks>) -> Self {
        Self {
            folder: folder.to_owned(),
            prefix,
            lock_file: Mutex::new(Arc::new(lock_file)),
            inventory: Mutex::default(),
            folder_for_foreign_files: Mutex::default(),
            disturbances: AtomicU64::new(0),
            boot_clocks: BootClocks::new(node, Arc::clone(&machine)),
            machine,
        }
    }

    /// Locks the node's files. Returns `None` if another process holds the lock.
    pub(in crate::node) fn try_lock(parts: &NodeParts, folder: &Path) -> io::Result<Option<Self>> {
        let prefix = file_prefix(parts);
        let locked = open_locked(folder, &prefix)?;
        Ok(locked.map(|file| Self::new(folder, prefix, file, parts.node.clone(), parts.process.machine())))
    }

    #[cfg(test)]
    pub(super) fn for_test(folder: &Path) -> io::Result<Self> {
        let file = open_locked(folder, "test")?.ok_or(io::ErrorKind::WouldBlock)?;
        let node = NodeName::new("test").map_err(io::Error::other)?;
        Ok(Self::new(folder, "test".to_owned(), file, node, Arc::new(crate::types::BootClock)))
    }

    /// Lets the next process in, even if parts of this one still refer to the directory. Does not wait for the disk.
    pub(in crate::node) fn unlock(&self) {
        let _ = self.lock_file().unlock();
    }

    /// Finds out whether `path`, under which `file` was opened, still leads to it.
    pub(super) fn locate(&self, file: &File, path: &Path) -> io::Result<FileLocation> {
        let opened = file.metadata()?;

        let is_in_place = match std::fs::metadata(path) {
            Ok(named) => (named.dev(), named.ino()) == (opened.dev(), opened.ino()),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => false,
            Err(error) => return Err(at(path)(error)),
        };

        if is_in_place {
            Ok(FileLocation::InPlace)
        } else if opened.nlink() > 0 && !self.folder.is_dir() {
            Ok(FileLocation::MovedWithDirectory)
        } else {
            Ok(FileLocation::Lost)
        }
    }

    pub(super) fn locate_lock_file(&self) -> io::Result<FileLocation> {
        self.locate(&self.lock_file(), &lock_path(&self.folder, &self.prefix))
    }

    /// Locks the lock file at the configured path. Creates it and the directory if they were removed.
    pub(super) fn lock_configured_path(&self) -> io::Result<File> {
        // The mount point of a removed directory still exists, but can hold no file.
        let explain = |error: io::Error| match error.kind() == io::ErrorKind::NotFound || !self.folder.is_dir() {
            true => io::Error::new(error.kind(), format!("the directory is gone and cannot be created again: {error}")),
            false => error,
        };

        let file = open_locked(&self.folder, &self.prefix).map_err(explain)?;
        file.ok_or_else(|| io::Error::other("another process has locked the directory"))
    }

    pub(super) fn replace_lock_file(&self, file: File) {
        *self.lock_slot() = Arc::new(file);
    }

    pub(super) fn count_disturbance(&self) {
        self.disturbances.fetch_add(1, Ordering::SeqCst);
    }

    /// Increases whenever another process is found to have removed or changed files. Does not wait for the disk.
    pub(in crate::node) fn disturbances(&self) -> u64 {
        self.disturbances.load(Ordering::SeqCst)
    }

    fn lock_slot(&self) -> MutexGuard<'_, Arc<File>> {
        self.lock_file.lock()
    }

    pub(super) fn lock_file(&self) -> Arc<File> {
        Arc::clone(&self.lock_slot())
    }

    /// Replaces the stamp durably.
    pub(super) fn set_stamp(&self, stamp: Stamp) -> io::Result<()> {
        let file = self.lock_file();
        stamp.write(&file).and_then(|()| file.sync_data()).map_err(at(&self.path("lock")))
    }

    /// The path `<ring>.<node>.<suffix>`.
    pub(super) fn path(&self, suffix: &str) -> PathBuf {
        self.folder.join(format!("{}.{suffix}", self.prefix))
    }

    pub(super) fn numbered_path(&self, kind: FileKind, number: u64) -> PathBuf {
        self.path(&format!("{number}.{}", kind.extension()))
    }

    /// This node's data files, sorted by kind and number.
    pub(super) fn list(&self) -> io::Result<Vec<DataFile>> {
        Ok(data_files_in(&self.folder)?.into_iter().filter(|file| file.prefix == self.prefix).collect())
    }

    /// Removes the data files that `is_obsolete` selects, durably. Fails at a foreign one.
    pub(super) fn remove(&self, is_obsolete: impl Fn(&DataFile) -> bool) -> io::Result<()> {
        let obsolete: Vec<DataFile> = self.list()?.into_iter().filter(is_obsolete).collect();
        for file in &obsolete {
            self.remove_file(&file.path)?;
        }

        if !obsolete.is_empty() {
            self.sync()?;
        }

        Ok(())
    }

    /// The space that any user can still fill, if the file system says.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        // Only a directory shows its project's quota.
        let space = rustix::fs::statvfs(self.existing_folder()).ok()?;
        available_bytes(&space)
    }

    /// Fails if this user could not create that many files. Writes nothing.
    pub(super) fn check_writable(&self, file_count: u64) -> io::Result<()> {
        let folder = self.existing_folder();
        rustix::fs::access(folder, rustix::fs::Access::WRITE_OK)?;

        // A file system that allocates inodes on demand reports none.
        let space = rustix::fs::statvfs(folder)?;
        if space.f_files > 0 && space.f_favail < file_count {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the file system has too few free inodes"));
        }

        Ok(())
    }

    /// The directory or, if that was removed, the one in which it would be created again.
    fn existing_folder(&self) -> &Path {
        self.folder.ancestors().find(|folder| folder.exists()).unwrap_or(Path::new("."))
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        sync_folder(&self.folder)
    }

    pub(in crate::node) fn sync_lock_file(&self) -> io::Result<()> {
        self.lock_file().sync_all()
    }

    /// The name prefix of this node's temporary files and directories.
    pub(super) fn temp_prefix(&self) -> String {
        format!(".{}.unfinished-", self.prefix)
    }

    /// Creates a temporary file. Only this user can read it, which matters because entries are stored unencrypted.
    pub(super) fn temp_file(&self) -> io::Result<NamedTempFile> {
        tempfile::Builder::new().prefix(&self.temp_prefix()).tempfile_in(&self.folder)
    }

    /// Removes the temporary files and directories that a killed process left.
    pub(super) fn remove_temp_files(&self) -> io::Result<()> {
        let prefix = self.temp_prefix();
        let is_temp = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix));
        for path in paths_in(&self.folder)?.into_iter().filter(is_temp) {
            // A leftover is harmless.
            let _ = std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path));
        }

        Ok(())
    }
}

// The inventory.
impl DataDir {
    pub(super) fn inventory(&self) -> MutexGuard<'_, Inventory> {
        self.inventory.lock()
    }

    pub(super) fn folder_for_foreign_files(&self) -> MutexGuard<'_, Option<PathBuf>> {
        self.folder_for_foreign_files.lock()
    }

    /// The paths in the directory that belong in the inventory.
    fn inventory_paths(&self) -> io::Result<Vec<PathBuf>> {
        let prefix = format!("{}.", self.prefix);
        let is_covered = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            name.strip_prefix(&prefix).is_some_and(is_written_by_node)
        };

        Ok(paths_in(&self.folder)?.into_iter().filter(is_covered).collect())
    }

    /// Accepts the files that are present at startup as this process's own.
    pub(super) fn adopt_files(&self) -> io::Result<()> {
        for path in self.inventory_paths()?.into_iter().filter(|path| path.is_file()) {
            File::open(&path).and_then(|file| self.inventory().add(&path, &file)).map_err(at(&path))?;
        }

        Ok(())
    }

    pub(super) fn compare_with_inventory(&self) -> io::Result<Differences> {
        let mut inventory = self.inventory();
        let known = BTreeSet::from_iter(inventory.paths().cloned());
        let present = BTreeSet::from_iter(self.inventory_paths()?);
        let mut differences = Differences::default();

        for path in known.union(&present) {
            match inventory.provenance(path).map_err(at(path))? {
                Provenance::Foreign => differences.foreign.push(path.clone()),
                Provenance::Absent if known.contains(path) => differences.missing.push(path.clone()),
                Provenance::Absent | Provenance::Own => {}
            }
        }

        Ok(differences)
    }

    /// Locks the inventory, unless a foreign file has this path.
    fn reserve(&self, path: &Path) -> io::Result<MutexGuard<'_, Inventory>> {
        let mut inventory = self.inventory();

        match inventory.provenance(path).map_err(at(path))? {
            Provenance::Foreign => Err(at(path)(io::Error::other("another process has written this file"))),
            Provenance::Own | Provenance::Absent => Ok(inventory),
        }
    }

    /// Gives a complete temporary file its name, unless a foreign file has that. The caller must sync the directory.
    pub(super) fn commit(&self, file: NamedTempFile, path: &Path) -> io::Result<()> {
        let mut inventory = self.reserve(path)?;
        let file = file.persist(path).map_err(|error| at(path)(error.error))?;

        inventory.add(path, &file).map_err(at(path))
    }

    /// Creates a file for appending, unless a foreign file has its name. Only this user can read it.
    pub(super) fn create_growing(&self, path: &Path) -> io::Result<File> {
        self.remove_file(path)?;

        let mut inventory = self.inventory();
        let file = File::options().read(true).append(true).create_new(true).mode(0o600).open(path).map_err(at(path))?;
        inventory.add_growing(path, &file).map_err(at(path))?;

        Ok(file)
    }

    /// Removes a file if it exists, unless it is foreign. The caller must sync the directory.
    pub(super) fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut inventory = self.reserve(path)?;
        if_present(std::fs::remove_file(path)).map_err(at(path))?;
        inventory.forget(path);

        Ok(())
    }
}

/// Even for root, this leaves out the reserved blocks: ext4 keeps some of them from everyone, and root in a user
/// namespace gets none.
fn available_bytes(space: &rustix::fs::StatVfs) -> Option<u64> {
    // Some virtual file systems report no blocks at all.
    (space.f_blocks > 0).then(|| space.f_bavail.saturating_mul(space.f_frsize))
}

/// Whether a running node replaces or removes the file `<ring>.<node>.<suffix>`.
fn is_written_by_node(suffix: &str) -> bool {
    match suffix.split_once('.') {
        Some((number, extension)) => {
            number.parse::<u64>().is_ok() && ["copy", "base", "log", "prev"].contains(&extension)
        }
        None => ["ring", "usage"].contains(&suffix),
    }
}

fn open_locked(folder: &Path, prefix: &str) -> io::Result<Option<File>> {
    create_folder(folder).map_err(at(folder))?;
    let path = lock_path(folder, prefix);
    let file = File::options().read(true).write(true).create(true).truncate(false).open(&path).map_err(at(&path))?;

    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(at(&path)(error)),
    }
}

/// Creates a file that only this user can read, because entries are stored unencrypted.
pub(super) fn create_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_blocks_do_not_count_as_free_space() -> io::Result<()> {
        let mut space = rustix::fs::statvfs(".")?;
        space.f_frsize = 4096;
        space.f_blocks = 300_000;
        space.f_bfree = 4098;
        space.f_bavail = 2;

        assert_eq!(available_bytes(&space), Some(8192));
        Ok(())
    }

    #[test]
    fn the_error_for_a_broken_link_names_its_target() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let link = folder.path().join("data");
        std::os::unix::fs::symlink(folder.path().join("volume"), &link)?;

        for path in [link.clone(), link.join(""), link.join("replicas")] {
            let error = check_writable(&path).unwrap_err().to_string();
            assert!(error.ends_with("volume, which is not a directory"), "{error}");
        }

        Ok(())
    }
}
