//! Shares the state machine between the loop that drives it and the node's handle, so that reports are built on demand
//! rather than on every iteration of that loop.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

use crate::node::replication::ReplicaManager;
use crate::ring::{Machine, MachineReport};
use crate::rpc::InSyncLookup;

/// The state machine of one incarnation. Clones share it.
#[derive(Debug, Clone)]
pub(in crate::node) struct SharedMachine(Arc<Mutex<Machine>>);

impl SharedMachine {
    pub(in crate::node) fn new(machine: Machine) -> Self {
        Self(Arc::new(Mutex::new(machine)))
    }

    /// Locks the machine. Hold the lock only for one step or report, and never while waiting.
    pub(in crate::node) fn lock(&self) -> MutexGuard<'_, Machine> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The state of the current or last incarnation. Empty before the first.
#[derive(Clone, Default)]
pub(in crate::node) struct IncarnationView {
    pub(in crate::node) machine: Option<SharedMachine>,
    /// Set once the lease is acquired.
    pub(in crate::node) replicas: Option<Arc<ReplicaManager>>,
}

impl IncarnationView {
    /// The longest lease among the nodes that may be acting, or zero before the first incarnation.
    pub(in crate::node) fn longest_lease(&self) -> Duration {
        self.machine.as_ref().map_or(Duration::ZERO, |machine| machine.lock().longest_lease())
    }

    pub(in crate::node) fn report(&self) -> MachineReport {
        self.machine.as_ref().map(|machine| machine.lock().report()).unwrap_or_default()
    }

    /// The report without the parts that grow with the number of partitions.
    pub(in crate::node) fn brief_report(&self) -> MachineReport {
        self.machine.as_ref().map(|machine| machine.lock().brief_report()).unwrap_or_default()
    }
}

/// Returns a lookup of each partition's in-sync replicas, according to this node's state machine.
pub(in crate::node) fn in_sync_lookup(view: watch::Receiver<IncarnationView>) -> InSyncLookup {
    Arc::new(move |partition| {
        let machine = view.borrow().machine.clone();
        machine.map(|machine| machine.lock().in_sync_set(partition)).unwrap_or_default()
    })
}
