//! Preserves the files that a process found at startup, until something newer has taken their place.
//!
//! The files are hard-linked into the directory `<ring>.<node>.loaded`. No file is ever changed in place after that, so
//! the links keep the content whatever happens to the originals. The directory is removed when all its replicas have
//! been used or superseded. Otherwise it is *moved aside* to `<ring>.<node>.unused-<number>`, which only an operator
//! removes. Start at `Archive::create`.
//!
//! # Format 1
//!
//! The file `manifest.json` in such a directory is a [`Manifest`]. Without it, all replicas count as unused.
//! The [`Stamp`] in `<ring>.<node>.lock` says how far the logs must reach.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::alert::PersistenceAlert;
use super::files::{DataDir, at, create_private, if_present, lock_path, paths_in, sync_folder};
use super::stamp::{Stamp, WalPosition};
use crate::types::{PartitionId, Version};

const LOADED: &str = "loaded";
const UNUSED: &str = "unused-";
const MANIFEST: &str = "manifest.json";
const FORMAT: u32 = 1;

/// The replicas that are not known to have been used or superseded, each with its last version if it was loaded.
pub(super) type OpenReplicas = BTreeMap<PartitionId, Option<Version>>;

#[derive(Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    pub(super) partitions: OpenReplicas,
    /// The other replicas in the archive. The ring has used or superseded them, possibly in memory only.
    #[serde(default)]
    pub(super) resumed: BTreeSet<PartitionId>,
}

/// Reads the manifest of an archive. Returns `None` if it is missing or has an unknown format.
pub(super) fn read_manifest(folder: &Path) -> io::Result<Option<Manifest>> {
    let path = folder.join(MANIFEST);
    let json = if_present(std::fs::read(&path)).map_err(at(&path))?;
    let manifest = json.and_then(|json| serde_json::from_slice::<Manifest>(&json).ok());

    Ok(manifest.filter(|manifest| manifest.format == FORMAT))
}

/// A directory of preserved files. All methods block.
#[derive(Debug)]
pub(super) struct Archive {
    path: PathBuf,
    is_aside: bool,
    /// All replicas in the archive, as far as they are known.
    partitions: BTreeSet<PartitionId>,
}

impl Archive {
    /// Links `files` into a new archive, atomically. `replicas` is `None` if none of them could be used. Logs that
    /// end before `log_end` have been truncated.
    pub(super) fn create(
        dir: &DataDir,
        files: &[&Path],
        log_end: Option<WalPosition>,
        replicas: Option<&OpenReplicas>,
    ) -> io::Result<Self> {
        let mut temp = tempfile::Builder::new().prefix(&dir.temp_prefix()).tempdir_in(&dir.folder)?;
        for file in files {
            let link = temp.path().join(file.file_name().unwrap_or_default());

            // Some file systems have no hard links.
            let copy = |_| std::fs::copy(file, &link).and_then(|_| std::fs::File::open(&link)?.sync_all());
            std::fs::hard_link(file, &link).or_else(copy).map_err(at(file))?;
        }

        if log_end.is_some() {
            let file = create_private(&lock_path(temp.path(), &dir.prefix))?;
            Stamp { synced: log_end, ..Stamp::default() }.write(&file)?;
            file.sync_all()?;
        }

        let partitions = replicas.into_iter().flat_map(BTreeMap::keys).copied().collect();
        let staged = Self { path: temp.path().to_owned(), is_aside: false, partitions };
        staged.set_manifest(dir, replicas)?;
        let path = dir.path(LOADED);
        std::fs::rename(temp.path(), &path).map_err(at(&path))?;
        temp.disable_cleanup(true);
        dir.sync()?;
        Ok(Self { path, ..staged })
    }

    /// Removes or moves aside the archive that the previous process left, if any. It is removed if the replicas that
    /// this process has `loaded` continue it.
    pub(super) fn settle_leftover(dir: &DataDir, loaded: &BTreeMap<PartitionId, Version>) -> io::Result<()> {
        let mut leftover = Self { path: dir.path(LOADED), is_aside: false, partitions: BTreeSet::new() };
        if !leftover.path.try_exists().map_err(at(&leftover.path))? {
            return Ok(());
        }

        // A later epoch proves nothing, because the partition may have restarted empty in it.
        let is_continued = |(partition, archived): (&PartitionId, &Option<Version>)| {
            archived.zip(loaded.get(partition)).is_some_and(|(old, new)| old.epoch == new.epoch && old <= *new)
        };

        if loaded.is_empty() {
            leftover.set_manifest(dir, None)?;
        } else if let Some(Manifest { partitions: mut open, resumed, .. }) = read_manifest(&leftover.path)? {
            // A drain that was interrupted has saved only some of the replicas again.
            let unsaved = resumed.iter().filter(|partition| !loaded.contains_key(partition));
            open.extend(unsaved.map(|partition| (*partition, None)));

            if open.iter().all(is_continued) {
                return leftover.remove(dir);
            }

            leftover.partitions = resumed;
            leftover.set_manifest(dir, Some(&open))?;
        }

        leftover.move_aside(dir, "the previous process ended before it had saved newer replicas")
    }

    /// Records which replicas an operator may want to restore. `None` stands for all.
    pub(super) fn set_manifest(&self, dir: &DataDir, replicas: Option<&OpenReplicas>) -> io::Result<()> {
        let path = self.path.join(MANIFEST);
        match replicas {
            Some(replicas) => {
                let resumed = self.partitions.iter().copied().filter(|id| !replicas.contains_key(id)).collect();
                let manifest = Manifest { format: FORMAT, partitions: replicas.clone(), resumed };
                let mut file = dir.temp_file()?;

                file.write_all(&serde_json::to_vec(&manifest)?)?;
                file.as_file().sync_all()?;
                file.persist(&path)?;
            }
            None => _ = if_present(std::fs::remove_file(&path)).map_err(at(&path))?,
        }

        sync_folder(&self.path)
    }

    /// Hands the archive over to the operator. Does nothing if that has already happened.
    pub(super) fn move_aside(&mut self, dir: &DataDir, reason: &str) -> io::Result<()> {
        if self.is_aside {
            return Ok(());
        }

        let path = next_unused_folder(dir)?;
        std::fs::rename(&self.path, &path).map_err(at(&self.path))?;
        tracing::warn!(
            reason, folder = %path.display(),
            "moved files aside; if data is missing, follow the alert unused-files before deleting them"
        );

        self.path = path;
        self.is_aside = true;
        dir.sync()
    }

    /// Removes the archive, unless it was moved aside.
    pub(super) fn remove(&self, dir: &DataDir) -> io::Result<()> {
        if self.is_aside {
            return Ok(());
        }

        // Rename first, so that a kill leaves no partial archive.
        let temp = dir.folder.join(format!("{}{LOADED}", dir.temp_prefix()));
        std::fs::rename(&self.path, &temp).and_then(|()| std::fs::remove_dir_all(&temp)).map_err(at(&self.path))
    }
}

/// This node's directories of files that were moved aside, by number.
fn unused_folders(dir: &DataDir) -> io::Result<BTreeMap<u64, PathBuf>> {
    let prefix = format!("{}.{UNUSED}", dir.prefix);
    let number = |path: &Path| path.file_name()?.to_str()?.strip_prefix(&prefix)?.parse().ok();
    Ok(paths_in(&dir.folder)?.into_iter().filter_map(|path| Some((number(&path)?, path))).collect())
}

/// The path for the next directory of files that are moved aside.
pub(super) fn next_unused_folder(dir: &DataDir) -> io::Result<PathBuf> {
    let number = unused_folders(dir)?.last_key_value().map_or(1, |(number, _)| number + 1);
    Ok(dir.path(&format!("{UNUSED}{number}")))
}

/// Raises or resolves the alert about files that were moved aside. Blocks.
pub(in crate::node) fn report_unused(dir: &DataDir, alert: &PersistenceAlert) {
    if let Ok(folders) = if_present(unused_folders(dir)) {
        alert.set_unused(folders.unwrap_or_default().into_values().collect());
    }
}
