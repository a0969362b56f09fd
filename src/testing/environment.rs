//! State shared by all nodes of a test ring: the store, its faults and the observer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;

use super::clock::SimulatedClock;
use super::faults::{FaultKind, StoreFaults};
use super::observer::{Observed, OptionalObserver, StoreChange, Write};
use super::store_connection::{DelayRange, StoreConnection};
use crate::coord::mem::MemStore;
use crate::coord::{CasError, Revision, Store, StoreError};
use crate::types::{Chance, Clock, Process};

/// See the [module](self).
#[derive(Debug)]
pub(super) struct World {
    pub(super) clock: SimulatedClock,
    pub(super) store: MemStore,
    /// Runs in-flight operations, which belong to no node.
    pub(super) process: Process,
    rng: Chance,
    observer: OptionalObserver,
    faults: Mutex<StoreFaults>,
    /// Whether JetStream is unresponsive: no write is acknowledged and watches stall.
    silent: AtomicBool,
    fired: Mutex<BTreeMap<FaultKind, u64>>,
    writes: AtomicU64,
    lines: Mutex<Vec<Weak<StoreConnection>>>,
}

/// The delay and fault of one write, chosen when it is sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct WriteFate {
    pub(super) outbound_delay: Duration,
    fault: Option<FaultKind>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl World {
    pub(super) fn new(clock: SimulatedClock, store: MemStore, chance: Chance, watched: OptionalObserver) -> Arc<Self> {
        Arc::new(Self {
            clock,
            store,
            process: Process::simulated(),
            rng: chance,
            observer: watched,
            faults: Mutex::default(),
            silent: AtomicBool::new(false),
            fired: Mutex::default(),
            writes: AtomicU64::new(0),
            lines: Mutex::default(),
        })
    }

    pub(super) fn saw(&self, what: &Observed<'_>) {
        if self.observer.0.is_some() {
            self.observer.saw(self.clock.elapsed(), what);
        }
    }

    pub(super) fn saw_at(&self, at: Duration, what: &Observed<'_>) {
        self.observer.saw(at, what);
    }

    pub(super) fn observer(&self) -> &OptionalObserver {
        &self.observer
    }

    pub(super) fn fired(&self) -> BTreeMap<FaultKind, u64> {
        locked(&self.fired).clone()
    }

    pub(super) fn fire(&self, kind: FaultKind) {
        *locked(&self.fired).entry(kind).or_default() += 1;
    }

    /// Removes a record if it is still at this revision.
    pub(super) async fn remove(&self, key: &str, revision: Revision) -> Result<(), StoreError> {
        let there = self.store.get(key).await?.is_some_and(|entry| entry.revision == revision);
        self.store.remove(key, revision).await?;
        if there {
            self.saw(&Observed::Store(StoreChange::Removed { key: key.to_owned() }));
        }
        Ok(())
    }

    pub(super) fn set_faults(&self, faults: StoreFaults) {
        let of_watches = crate::coord::mem::Faults {
            cas: Vec::new(),
            watch_repeat: faults.watch_repeat,
            watch_gap: faults.watch_gap,
        };
        self.store.set_faults(of_watches);
        *locked(&self.faults) = faults;
    }

    pub(super) fn add_line(&self, line: &Arc<StoreConnection>) {
        let mut lines = locked(&self.lines);
        lines.retain(|line| line.strong_count() > 0);
        lines.push(Arc::downgrade(line));
    }

    pub(super) fn is_silent(&self) -> bool {
        self.silent.load(Ordering::SeqCst)
    }

    pub(super) fn set_silent(&self, silent: bool) {
        self.silent.store(silent, Ordering::SeqCst);
        let lines: Vec<Arc<StoreConnection>> = locked(&self.lines).iter().filter_map(Weak::upgrade).collect();
        lines.iter().for_each(|line| line.changed.notify_waiters());
    }

    fn random_delay(&self, from: Duration, to: Duration) -> Duration {
        // Timers tick in milliseconds.
        let ms = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        Duration::from_millis(ms(from) + self.rng.up_to(ms(to).saturating_sub(ms(from))))
    }

    /// Draws the delay of one change to a watch.
    pub(super) fn watch_lag(&self) -> Duration {
        let most = locked(&self.faults).watch_lag;
        let lag = self.random_delay(Duration::ZERO, most);
        if !lag.is_zero() {
            self.fire(FaultKind::WatchLagged);
        }
        lag
    }

    pub(super) fn write(&self, line: &StoreConnection, key: &str, expected: Revision, value: Bytes) -> Write {
        Write {
            number: self.writes.fetch_add(1, Ordering::SeqCst) + 1,
            by: line.of.clone(),
            heartbeat: line.heartbeat,
            key: key.to_owned(),
            expected,
            value,
            sent_at: self.clock.elapsed(),
            sent_local: line.clock.now(),
        }
    }

    /// Draws the fate of a write sent now, and the delay of its response.
    pub(super) fn fate(&self, line: &StoreConnection) -> (WriteFate, Duration) {
        let DelayRange { min, max } = line.delay();
        let faults = locked(&self.faults).clone();
        let likely = [
            (FaultKind::WriteLost, faults.write_lost),
            (FaultKind::WriteUnanswered, faults.write_unanswered),
            (FaultKind::WriteLate, faults.write_late),
            (FaultKind::WriteConflict, faults.write_conflict),
        ];
        let fault = likely.into_iter().find(|(_, probability)| self.rng.hits(*probability)).map(|(kind, _)| kind);
        let late = fault == Some(FaultKind::WriteLate);
        let longer = if late { self.random_delay(Duration::from_millis(1), faults.late_by) } else { Duration::ZERO };
        let way_out = self.random_delay(min, max) + longer;
        (WriteFate { outbound_delay: way_out, fault }, self.random_delay(min, max))
    }

    /// Processes a write that has reached the store. Returns `None` if the write or its response is lost.
    pub(super) async fn decide(&self, write: &Write, fate: &WriteFate) -> Option<Result<Revision, CasError>> {
        let mut fault = fate.fault;
        if self.is_silent() {
            self.fire(FaultKind::JetStreamSilent);
            fault = Some(if self.rng.hits(0.5) { FaultKind::WriteLost } else { FaultKind::WriteUnanswered });
        } else if let Some(fault) = fault {
            self.fire(fault);
        }
        if fault == Some(FaultKind::WriteLost) {
            return None;
        }
        let outcome = match fault {
            Some(FaultKind::WriteConflict) => Err(CasError::Conflict),
            // The fake store uses the timeout only in the messages of its own injected faults.
            _ => self.store.cas(&write.key, write.expected, write.value.clone(), Duration::ZERO).await,
        };
        self.saw(&Observed::Decided { write, outcome: &outcome });
        (fault != Some(FaultKind::WriteUnanswered)).then_some(outcome)
    }
}
