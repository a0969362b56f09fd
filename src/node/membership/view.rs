//! Shares the state machine between the loop that drives it and the node's handle, so that reports are built on demand
//! rather than on every iteration of that loop.

use std::mem::discriminant;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::node::replication::ReplicaManager;
use crate::ring::Machine;
use crate::ring::io::{Action, Input};
use crate::rpc::InSyncLookup;
use crate::types::Time;

/// The state machine of one incarnation. Clones share it.
#[derive(Debug, Clone)]
pub(in crate::node) struct SharedMachine {
    machine: Arc<Mutex<Machine>>,
    /// At most one input of each kind.
    deferred: Arc<Mutex<Vec<Input>>>,
}

impl SharedMachine {
    pub(in crate::node) fn new(machine: Machine) -> Self {
        Self { machine: Arc::new(Mutex::new(machine)), deferred: Arc::default() }
    }

    /// Locks the machine for reading. Hold the lock only for one report, and never while waiting.
    pub(in crate::node) fn lock(&self) -> impl Deref<Target = Machine> {
        self.machine.lock()
    }

    /// Keeps an input for the next step, in place of an earlier one of its kind. This suits readings that are repeated
    /// and not urgent, because it neither waits nor wakes the event loop.
    pub(in crate::node) fn defer(&self, input: Input) {
        let mut deferred = self.deferred.lock();

        deferred.retain(|earlier| discriminant(earlier) != discriminant(&input));
        deferred.push(input);
    }

    /// Runs a step with the deferred inputs, followed by `inputs`. Only the event loop may do this.
    pub(in crate::node) fn step(&self, now: Time, inputs: impl IntoIterator<Item = Input>) -> Vec<Action> {
        let mut machine = self.machine.lock();
        let deferred = std::mem::take(&mut *self.deferred.lock());

        machine.handle(now, deferred.into_iter().chain(inputs))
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
        self.query(Machine::longest_lease)
    }

    /// Queries the machine, or returns the default before the first incarnation.
    pub(in crate::node) fn query<T: Default>(&self, query: impl FnOnce(&Machine) -> T) -> T {
        self.machine.as_ref().map(|machine| query(&machine.lock())).unwrap_or_default()
    }
}

/// Returns a lookup of each partition's in-sync replicas, according to this node's state machine.
pub(in crate::node) fn in_sync_lookup(view: watch::Receiver<IncarnationView>) -> InSyncLookup {
    Arc::new(move |partition| {
        let machine = view.borrow().machine.clone();
        machine.map(|machine| machine.lock().in_sync_set(partition)).unwrap_or_default()
    })
}
