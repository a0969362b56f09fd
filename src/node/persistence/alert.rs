//! Passes the state of the data directory to the health monitor.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// The conditions that are reported as alerts. Clones share them.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct PersistenceAlert(Arc<Mutex<Conditions>>);

#[derive(Debug, Default)]
struct Conditions {
    log_problem: Option<String>,
    /// Only without a write-ahead log.
    save_problem: Option<String>,
    /// The directories of files that were moved aside, oldest first.
    unused: Vec<PathBuf>,
    /// Describes the files that an earlier ring has left under other node names.
    orphans: Option<String>,
    /// A fault that a test has injected.
    #[cfg(feature = "testing")]
    is_disk_full: bool,
}

impl PersistenceAlert {
    /// The problem with the data directory.
    pub(in crate::node) fn get(&self) -> Option<String> {
        let conditions = self.conditions();
        conditions.log_problem.clone().or_else(|| conditions.save_problem.clone())
    }

    /// Why a drain could not save the replicas.
    pub(in crate::node) fn save_problem(&self) -> Option<String> {
        self.conditions().save_problem.clone()
    }

    pub(in crate::node) fn set_save_problem(&self, description: Option<String>) {
        self.conditions().save_problem = description;
    }

    pub(super) fn set_log_problem(&self, description: Option<String>) {
        self.conditions().log_problem = description;
    }

    #[cfg(feature = "testing")]
    pub(in crate::node) fn set_disk_full(&self, is_full: bool) {
        self.conditions().is_disk_full = is_full;
    }

    /// Fails while a test has made the disk full.
    pub(super) fn check_injected_fault(&self) -> std::io::Result<()> {
        #[cfg(feature = "testing")]
        if self.conditions().is_disk_full {
            return Err(std::io::ErrorKind::StorageFull.into());
        }

        Ok(())
    }

    /// Describes the files that were moved aside or left under another node name, if there are any.
    pub(in crate::node) fn unused_files(&self) -> Option<String> {
        let moved_aside = self.files_moved_aside();
        let orphans = self.conditions().orphans.clone();

        [moved_aside, orphans].into_iter().flatten().reduce(|first, second| format!("{first}; {second}"))
    }

    fn files_moved_aside(&self) -> Option<String> {
        let conditions = self.conditions();
        let (newest, older) = conditions.unused.split_last()?;

        // A later start moves aside only the files that an earlier one has left.
        let describe_older = |oldest: &PathBuf| {
            format!(" and {} older ones with other files, starting with {}", older.len(), oldest.display())
        };
        let more = older.first().map(describe_older).unwrap_or_default();

        Some(format!("files that the node could not use are in the directory {}{more}", newest.display()))
    }

    pub(super) fn set_unused(&self, folders: Vec<PathBuf>) {
        self.conditions().unused = folders;
    }

    pub(in crate::node) fn set_orphans(&self, description: Option<String>) {
        self.conditions().orphans = description;
    }

    fn conditions(&self) -> MutexGuard<'_, Conditions> {
        self.0.lock()
    }
}
