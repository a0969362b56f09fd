//! Makes the data directory this process's own again, after another process has changed or replaced it. Files that this
//! process did not write are moved aside, never overwritten or removed. Start at `reclaim`. All functions block.

use std::io;
use std::path::{Path, PathBuf};

use super::archive::next_unused_folder;
use super::files::{DataDir, Differences, FileLocation, at, lock_path, sync_folder};

/// Locks the directory at the configured path, which is created if necessary, and moves foreign files aside. Returns
/// whether the directory differed from what this process had left.
///
/// # Errors
/// If the directory cannot be written, or another process has locked it. No file has been lost then.
pub(super) fn reclaim(dir: &DataDir) -> io::Result<bool> {
    // Held while the files are moved, so that they are not those of a running node.
    let is_lock_lost = dir.locate_lock_file()? != FileLocation::InPlace;
    let found_lock = is_lock_lost.then(|| dir.lock_configured_path()).transpose()?;

    let differences = dir.compare_with_inventory()?;
    if differences.is_empty() && !is_lock_lost {
        return Ok(false);
    }

    let Differences { mut foreign, missing } = differences;
    if !foreign.is_empty() {
        // Its stamp says how far the foreign logs must reach.
        if let Some(lock) = &found_lock
            && lock.metadata()?.len() > 0
        {
            foreign.push(lock_path(&dir.folder, &dir.prefix));
        }

        move_aside(dir, &foreign)?;
    }

    drop(found_lock);
    if is_lock_lost {
        dir.replace_lock_file(dir.lock_configured_path()?);
    }

    foreign.iter().chain(&missing).for_each(|path| dir.inventory().forget(path));
    dir.count_disturbance();

    Ok(true)
}

fn move_aside(dir: &DataDir, files: &[PathBuf]) -> io::Result<()> {
    let folder = choose_folder(dir, files)?;

    for file in files {
        std::fs::rename(file, path_in(&folder, file)).map_err(at(file))?;
    }

    tracing::warn!(
        files = files.len(), folder = %folder.display(),
        "moved files aside that this node did not write; to start from a backup, stop the node first"
    );

    sync_folder(&folder)?;
    dir.sync()
}

/// A backup that is being copied arrives file by file, so the last folder is reused if it has none of these names.
fn choose_folder(dir: &DataDir, files: &[PathBuf]) -> io::Result<PathBuf> {
    let mut last_folder = dir.folder_for_foreign_files();
    let has_room = |folder: &PathBuf| folder.is_dir() && files.iter().all(|file| !path_in(folder, file).exists());

    if let Some(folder) = last_folder.clone().filter(has_room) {
        return Ok(folder);
    }

    let folder = next_unused_folder(dir)?;
    std::fs::create_dir(&folder).map_err(at(&folder))?;

    Ok(last_folder.insert(folder).clone())
}

fn path_in(folder: &Path, file: &Path) -> PathBuf {
    folder.join(file.file_name().unwrap_or_default())
}
