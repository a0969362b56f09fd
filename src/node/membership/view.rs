//! Shares the state machine between the session loop and the node's handle, so that reports are built on demand rather
//! than on every iteration.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::copies::ReplicaManager;
use crate::ring::{Machine, Report};

/// The state machine of one incarnation. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct SharedMachine(Arc<Mutex<Machine>>);

impl SharedMachine {
    pub(super) fn new(machine: Machine) -> Self {
        Self(Arc::new(Mutex::new(machine)))
    }

    /// Locks the machine. Hold the lock only for one step or report, and never while waiting.
    pub(super) fn machine(&self) -> MutexGuard<'_, Machine> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The state of the current or last incarnation. Empty before the first.
#[derive(Clone, Default)]
pub(super) struct IncarnationView {
    pub(super) machine: Option<SharedMachine>,
    /// Set once the lease is acquired.
    pub(super) replicas: Option<Arc<ReplicaManager>>,
}

impl IncarnationView {
    pub(super) fn report(&self) -> Report {
        self.machine.as_ref().map(|driven| driven.machine().report()).unwrap_or_default()
    }
}
