//! State shared by all nodes of a test ring: the store, its faults and the observer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::clock::SimulatedClock;
use super::faults::{FaultKind, StoreFaults};
use super::observer::{Observed, ObservedWrite, Observer, StoreChange};
use super::store_connection::{DelayRange, StoreConnection};
use crate::coord::mem::MemStore;
use crate::coord::{CasError, Revision, Store, StoreError};
use crate::types::{Clock, Process, RandomSource};

/// The simulated world outside the nodes. It applies their writes to the store, and decides which ones are delayed or
/// fail.
pub(super) struct SimEnvironment {
    pub(super) clock: SimulatedClock,
    pub(super) store: MemStore,
    /// Runs in-flight operations, which belong to no node.
    pub(super) process: Process,
    rng: RandomSource,
    pub(super) observer: Option<Arc<dyn Observer>>,
    faults: Mutex<StoreFaults>,
    /// Whether JetStream is unresponsive: no write is acknowledged and watches stall.
    silent: AtomicBool,
    fault_counts: Mutex<BTreeMap<FaultKind, u64>>,
    writes_sent: AtomicU64,
    connections: Mutex<Vec<Weak<StoreConnection>>>,
}

/// The delay and fault of one write, chosen when it is sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteConditions {
    pub(super) outbound_delay: Duration,
    fault: Option<FaultKind>,
}

impl SimEnvironment {
    pub(super) fn new(
        clock: SimulatedClock,
        store: MemStore,
        rng: RandomSource,
        observer: Option<Arc<dyn Observer>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            clock,
            store,
            process: Process::simulated(),
            rng,
            observer,
            faults: Mutex::default(),
            silent: AtomicBool::new(false),
            fault_counts: Mutex::default(),
            writes_sent: AtomicU64::new(0),
            connections: Mutex::default(),
        })
    }

    pub(super) fn observe(&self, event: &Observed<'_>) {
        if let Some(observer) = &self.observer {
            observer.saw(self.clock.elapsed(), event);
        }
    }

    pub(super) fn fault_counts(&self) -> BTreeMap<FaultKind, u64> {
        self.fault_counts.lock().clone()
    }

    pub(super) fn count_fault(&self, kind: FaultKind) {
        *self.fault_counts.lock().entry(kind).or_default() += 1;
    }

    /// Removes a record if it is still at this revision.
    pub(super) async fn remove(&self, key: &str, revision: Revision) -> Result<(), StoreError> {
        let exists = self.store.get(key).await?.is_some_and(|entry| entry.revision == revision);
        self.store.remove(key, revision).await?;

        if exists {
            self.observe(&Observed::Store(StoreChange::Removed { key: key.to_owned() }));
        }

        Ok(())
    }

    pub(super) fn set_faults(&self, faults: StoreFaults) {
        let watch_faults = crate::coord::mem::Faults {
            cas: Vec::new(),
            watch_repeat: faults.watch_repeat,
            watch_gap: faults.watch_gap,
        };

        self.store.set_faults(watch_faults);
        *self.faults.lock() = faults;
    }

    pub(super) fn add_connection(&self, connection: &Arc<StoreConnection>) {
        let mut connections = self.connections.lock();
        connections.retain(|connection| connection.strong_count() > 0);
        connections.push(Arc::downgrade(connection));
    }

    pub(super) fn is_silent(&self) -> bool {
        self.silent.load(Ordering::SeqCst)
    }

    pub(super) fn set_silent(&self, silent: bool) {
        self.silent.store(silent, Ordering::SeqCst);
        let connections: Vec<Arc<StoreConnection>> = self.connections.lock().iter().filter_map(Weak::upgrade).collect();
        connections.iter().for_each(|connection| connection.changed.notify_waiters());
    }

    fn random_delay(&self, min: Duration, max: Duration) -> Duration {
        // Timers tick in milliseconds.
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Duration::from_millis(millis(min) + self.rng.up_to(millis(max).saturating_sub(millis(min))))
    }

    /// Picks a random delay for one change to a watch.
    pub(super) fn watch_lag(&self) -> Duration {
        let max_lag = self.faults.lock().watch_lag;
        let lag = self.random_delay(Duration::ZERO, max_lag);
        if !lag.is_zero() {
            self.count_fault(FaultKind::WatchLagged);
        }

        lag
    }

    /// Numbers and timestamps a write that is about to be sent.
    pub(super) fn new_write(
        &self,
        connection: &StoreConnection,
        key: &str,
        expected: Revision,
        value: Bytes,
    ) -> ObservedWrite {
        ObservedWrite {
            number: self.writes_sent.fetch_add(1, Ordering::SeqCst) + 1,
            by: connection.node_process.clone(),
            heartbeat: connection.heartbeat,
            key: key.to_owned(),
            expected,
            value,
            sent_at: self.clock.elapsed(),
            sent_local: connection.clock.now(),
        }
    }

    /// Picks the random delay and fault of a write sent now, and the delay of its response.
    pub(super) fn pick_conditions(&self, connection: &StoreConnection) -> (WriteConditions, Duration) {
        let DelayRange { min, max } = connection.delay();
        let faults = self.faults.lock().clone();
        let probabilities = [
            (FaultKind::WriteLost, faults.write_lost),
            (FaultKind::WriteUnanswered, faults.write_unanswered),
            (FaultKind::WriteLate, faults.write_late),
            (FaultKind::WriteConflict, faults.write_conflict),
        ];

        let fault =
            probabilities.into_iter().find(|(_, probability)| self.rng.hits(*probability)).map(|(kind, _)| kind);
        let late = fault == Some(FaultKind::WriteLate);
        let extra_delay =
            if late { self.random_delay(Duration::from_millis(1), faults.late_by) } else { Duration::ZERO };
        let outbound_delay = self.random_delay(min, max) + extra_delay;

        (WriteConditions { outbound_delay, fault }, self.random_delay(min, max))
    }

    /// Processes a write that has reached the store. Returns `None` if the write or its response is lost.
    pub(super) async fn process_write(
        &self,
        write: &ObservedWrite,
        conditions: &WriteConditions,
    ) -> Option<Result<Revision, CasError>> {
        let mut fault = conditions.fault;

        if self.is_silent() {
            self.count_fault(FaultKind::JetStreamSilent);
            fault = Some(if self.rng.hits(0.5) { FaultKind::WriteLost } else { FaultKind::WriteUnanswered });
        } else if let Some(fault) = fault {
            self.count_fault(fault);
        }

        if fault == Some(FaultKind::WriteLost) {
            return None;
        }

        let outcome = match fault {
            Some(FaultKind::WriteConflict) => Err(CasError::Conflict),
            // The fake store uses the timeout only in the messages of its own injected faults.
            _ => self.store.cas(&write.key, write.expected, write.value.clone(), Duration::ZERO).await,
        };

        self.observe(&Observed::Decided { write, outcome: &outcome });
        (fault != Some(FaultKind::WriteUnanswered)).then_some(outcome)
    }
}
