//! Notices when another process adds, changes or removes the files that a restart needs, as when an operator empties
//! the data directory or moves a backup into its place. Writes to the open log succeed in any case, so they do not
//! reveal that.
//!
//! The replicas are still in memory, so the remedy is a round of snapshots, which begins with `reclaim`. Start at
//! `inspect`. All functions block.

use std::io;

use super::archive::report_unused;
use super::files::FileLocation;
use super::log_health::LogInput;
use super::wal::Wal;

/// Compares the directory with what this process has written, and reports the result to the log's health. The caller
/// must hold `checkpoint_round`, so that the log is not rotated meanwhile.
pub(super) fn inspect(wal: &Wal) {
    match find_difference(wal) {
        Ok(None) => {}
        Ok(Some(difference)) => report_disturbance(wal, difference),

        // An error does not show that a file has changed, and the next round reports it.
        Err(error) => tracing::debug!(%error, "cannot inspect the data directory"),
    }

    // An operator ends that alert by removing the files.
    if wal.alert.unused_files().is_some() {
        report_unused(&wal.dir, &wal.alert);
    }
}

/// Also pauses the log if it is lost.
fn find_difference(wal: &Wal) -> io::Result<Option<&'static str>> {
    let log = wal.state().file.clone();
    let lock_location = wal.dir.locate_lock_file()?;
    let location = log.as_ref().map_or(Ok(lock_location), |log| wal.dir.locate(&log.file, &log.path))?;

    // Logging continues, because the node may be restarted with the new name.
    let is_renamed = location == FileLocation::MovedWithDirectory;
    wal.report(LogInput::Renamed(is_renamed));

    if is_renamed {
        return Ok(None);
    }

    if log.is_none() {
        wal.seal_paused_logs()?;
    }

    if let Some(log) = log
        && (location == FileLocation::Lost || !wal.has_written_all_of(&log)?)
    {
        let error = io::Error::other(format!("{} was removed or replaced", log.path.display()));
        wal.pause(&mut wal.state(), &error);
        wal.dir.inventory().forget(&log.path);

        return Ok(Some("the write-ahead log was removed or replaced"));
    }

    let is_intact = lock_location == FileLocation::InPlace && wal.dir.compare_with_inventory()?.is_empty();
    Ok((!is_intact).then_some("another process has added, changed or removed files"))
}

pub(super) fn report_disturbance(wal: &Wal, reason: &str) {
    let is_known = wal.state().health.needs_repair();
    wal.report(LogInput::Disturbed);

    if !is_known {
        tracing::warn!(reason, folder = %wal.dir.folder.display(), "writing the data directory's files again");
    }
}
