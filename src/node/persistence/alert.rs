//! Passes the latest failure to write to the data directory to the health monitor.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The current persistence error, reported as an alert. Clones share the value.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct PersistenceAlert(Arc<Mutex<Option<String>>>);

impl PersistenceAlert {
    pub(in crate::node) fn get(&self) -> Option<String> {
        self.reason().clone()
    }

    pub(in crate::node) fn set(&self, path: &Path, error: &dyn std::fmt::Display) {
        *self.reason() = Some(format!("cannot write to {}: {error}", path.display()));
    }

    pub(super) fn clear(&self) {
        *self.reason() = None;
    }

    fn reason(&self) -> MutexGuard<'_, Option<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
