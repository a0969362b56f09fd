//! In-memory fake of the coordination store, with the same guarantees and fault injection.
//!
//! All handles share one state, but each handle from [`MemStore::connect`] can be disconnected independently. Nothing
//! sleeps: a timeout is an immediate [`CasError::Unknown`]. All randomness derives from one seed.

mod watch;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;

use crate::coord::records::Key;
use crate::coord::store::{
    CasError, Entry, Position, Revision, Store, StoreError, StoreIdentity, WatchScope, WatchStream,
};
use crate::types::guard::{self, Guard};

/// Maximum number of writes that [`MemStore::rollback`] can undo.
const UNDO_MAX: usize = 4096;

/// A fault injected into one compare-and-set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A spurious conflict, as a replicated stream reports while another write of the same key is being committed.
    Conflict,
    /// Applied, but the response is lost.
    TimeoutApplied,
    /// Lost in transit and never applied.
    TimeoutLost,
    /// In flight until [`MemStore::apply_late`].
    TimeoutLate,
    /// Never sent.
    NotSent,
}

/// Probabilities of random faults, from 0 to 1.
#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// Per compare-and-set. The first fault that triggers is used.
    pub cas: Vec<(Fault, f64)>,
    /// Probability that a change is delivered twice.
    pub watch_repeat: f64,
    /// Probability that a change is replaced by a gap and a new snapshot.
    pub watch_gap: f64,
}

/// Counts of injected watch faults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchFaultCounts {
    /// Changes delivered twice.
    pub watch_repeat: u64,
    /// Gaps injected.
    pub watch_gap: u64,
}

/// An in-memory store. Clones share one connection; [`MemStore::connect`] opens another.
#[derive(Debug, Clone)]
pub struct MemStore {
    shared: Arc<MemStoreShared>,
    connection: Arc<MemStoreConnection>,
}

#[derive(Debug)]
struct MemStoreConnection {
    connected: AtomicBool,
    /// Number of disconnects. Lets a watch that was not polled meanwhile, as in a paused process, detect one.
    disconnects: AtomicU64,
}

impl MemStoreConnection {
    fn new() -> Arc<Self> {
        Arc::new(Self { connected: AtomicBool::new(true), disconnects: AtomicU64::new(0) })
    }
}

#[derive(Debug)]
struct MemStoreShared {
    state: Mutex<MemStoreState>,
    /// Wakes the watches after any change. A `tokio::sync::watch` would wake its receivers in random order.
    changed: Notify,
}

#[derive(Debug)]
struct MemStoreState {
    /// Incremented each time the store is recreated.
    incarnation: u64,
    last_revision: Revision,
    entries: BTreeMap<String, Entry>,
    /// The key of each entry in `entries`, in the order of their last writes.
    by_revision: BTreeMap<Revision, String>,
    undo: VecDeque<UndoRecord>,
    /// The target revision of each rollback.
    rollbacks: Vec<Revision>,
    late_writes: Vec<LateWrite>,
    /// The faults of the next compare-and-sets. See [`MemStore::script`].
    script: VecDeque<Option<Fault>>,
    faults: Faults,
    fault_counts: WatchFaultCounts,
    rng: SmallRng,
    watches_paused: bool,
}

/// The undo record of one write, used by rollbacks.
#[derive(Debug)]
struct UndoRecord {
    /// The store's last revision before the write.
    previous_revision: Revision,
    key: String,
    /// The key's entry before the write.
    replaced: Option<Entry>,
}

/// A compare-and-set that has timed out but is still in flight.
#[derive(Debug)]
struct LateWrite {
    key: String,
    expected: Revision,
    value: Bytes,
}

impl MemStore {
    /// Creates an empty store whose random faults derive from `seed`.
    pub fn new(seed: u64) -> Self {
        let state = MemStoreState {
            incarnation: 1,
            last_revision: Revision::NONE,
            entries: BTreeMap::new(),
            by_revision: BTreeMap::new(),
            undo: VecDeque::new(),
            rollbacks: Vec::new(),
            late_writes: Vec::new(),
            script: VecDeque::new(),
            faults: Faults::default(),
            fault_counts: WatchFaultCounts::default(),
            rng: SmallRng::seed_from_u64(seed),
            watches_paused: false,
        };

        let shared = MemStoreShared { state: Mutex::new(state), changed: Notify::new() };
        Self { shared: Arc::new(shared), connection: MemStoreConnection::new() }
    }

    /// Another connection to the same store.
    #[must_use]
    pub fn connect(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), connection: MemStoreConnection::new() }
    }

    /// Disconnects or reconnects this connection. While it is disconnected, writes fail as not sent and watches stall.
    /// The watches resume with a new snapshot.
    pub fn set_connected(&self, connected: bool) {
        let was_connected = self.connection.connected.swap(connected, Ordering::SeqCst);
        self.connection.disconnects.fetch_add(u64::from(was_connected && !connected), Ordering::SeqCst);
        self.wake();
    }

    /// Sets the probabilities of random faults.
    pub fn set_faults(&self, faults: Faults) {
        self.state().faults = faults;
    }

    /// Returns the counts of watch faults injected so far.
    pub fn fault_counts(&self) -> WatchFaultCounts {
        self.state().fault_counts
    }

    /// Queues the outcome of the next unscripted compare-and-set: a fault, or `None` for no fault. Overrides random
    /// faults.
    pub fn script(&self, next: Option<Fault>) {
        self.state().script.push_back(next);
    }

    /// Attempts all in-flight writes ([`Fault::TimeoutLate`]) and returns how many succeeded.
    pub fn apply_late(&self) -> usize {
        let mut state = self.state();
        let late = std::mem::take(&mut state.late_writes);
        let applied = late
            .into_iter()
            .filter(|LateWrite { key, expected, value }| state.cas(key, *expected, value).is_ok())
            .count();

        drop(state);
        self.wake();
        applied
    }

    /// Pauses or resumes delivery on all watches.
    pub fn hold_watches(&self, paused: bool) {
        self.state().watches_paused = paused;
        self.wake();
    }

    /// Deletes a key as an operator would, leaving a delete marker.
    pub fn delete(&self, key: &str) {
        self.state().write(key, None);
        self.wake();
    }

    /// Deletes the store and creates it again, empty.
    pub fn reset(&self) {
        let mut state = self.state();
        state.incarnation += 1;
        state.last_revision = Revision::NONE;
        state.entries.clear();
        state.by_revision.clear();
        state.undo.clear();
        state.late_writes.clear();
        drop(state);
        self.wake();
    }

    /// Discards the last `writes` acknowledged writes (at most 4096), as a server may after a power loss.
    pub fn rollback(&self, writes: usize) {
        let mut state = self.state();
        for _ in 0..writes {
            let Some(undo) = state.undo.pop_back() else { break };
            state.restore(undo);
        }

        let target = state.last_revision;
        state.rollbacks.push(target);
        drop(state);
        self.wake();
    }

    /// Returns the current value of a key, even while disconnected. Cheap enough for polling many keys.
    pub fn value(&self, key: &str) -> Option<Bytes> {
        self.state().entries.get(key).and_then(|entry| entry.value.clone())
    }

    fn state(&self) -> MutexGuard<'_, MemStoreState> {
        self.shared.state.lock()
    }

    fn wake(&self) {
        self.shared.changed.notify_waiters();
    }

    fn is_connected(&self) -> bool {
        self.connection.connected.load(Ordering::SeqCst)
    }

    fn disconnects(&self) -> u64 {
        self.connection.disconnects.load(Ordering::SeqCst)
    }
}

impl MemStoreState {
    fn last_revision_of(&self, key: &str) -> Revision {
        self.entries.get(key).map_or(Revision::NONE, |entry| entry.revision)
    }

    fn cas(&mut self, key: &str, expected: Revision, value: &Bytes) -> Result<Revision, CasError> {
        let deleted = self.entries.get(key).is_some_and(|entry| entry.value.is_none());
        let creates_over_marker = expected == Revision::NONE && deleted;
        if self.last_revision_of(key) != expected && !creates_over_marker && checks_revision(key) {
            return Err(CasError::Conflict);
        }

        Ok(self.write(key, Some(value.clone())))
    }

    fn write(&mut self, key: &str, value: Option<Bytes>) -> Revision {
        let previous_revision = self.last_revision;
        self.last_revision = Revision(previous_revision.0 + 1);

        let entry = Entry { key: key.to_owned(), value, revision: self.last_revision };
        let replaced = self.entries.insert(key.to_owned(), entry);
        if let Some(old) = &replaced {
            self.by_revision.remove(&old.revision);
        }

        self.by_revision.insert(self.last_revision, key.to_owned());
        self.undo.push_back(UndoRecord { previous_revision, key: key.to_owned(), replaced });

        if self.undo.len() > UNDO_MAX {
            self.undo.pop_front();
        }

        self.last_revision
    }

    /// Purges the key. This is not a write: it creates no revision and notifies no watch.
    fn remove(&mut self, key: &str, revision: Revision) {
        if self.entries.get(key).is_some_and(|entry| entry.revision <= revision) {
            self.entries.remove(key);
            self.by_revision.retain(|_, stored_key| stored_key != key);
        }
    }

    fn restore(&mut self, UndoRecord { previous_revision, key, replaced }: UndoRecord) {
        self.by_revision.remove(&self.last_revision);
        self.last_revision = previous_revision;

        match replaced {
            Some(entry) => {
                self.by_revision.insert(entry.revision, key.clone());
                self.entries.insert(key, entry);
            }
            None => {
                self.entries.remove(&key);
            }
        }
    }

    fn next_fault(&mut self) -> Option<Fault> {
        if let Some(scripted) = self.script.pop_front() {
            return scripted;
        }

        let Self { faults, rng, .. } = self;
        faults.cas.iter().find(|(_, probability)| random_chance(rng, *probability)).map(|(fault, _)| *fault)
    }
}

/// Whether a revision mismatch rejects a write of this key. False only if a test has switched off that safety rule (see
/// `types::guard`).
fn checks_revision(key: &str) -> bool {
    guard::holds(match key.split('.').next() {
        Some("own") => Guard::ClaimRevision,
        Some("lease") => Guard::LeaseRevision,
        Some("plan") => Guard::PlanRevision,
        _ => return true,
    })
}

/// Returns true with this probability. A probability of 0 does not advance the generator.
fn random_chance(rng: &mut SmallRng, probability: f64) -> bool {
    probability > 0.0 && rng.random_bool(probability.min(1.0))
}

#[async_trait]
impl Store for MemStore {
    async fn cas(&self, key: &str, expected: Revision, value: Bytes, timeout: Duration) -> Result<Revision, CasError> {
        if !self.is_connected() {
            return Err(CasError::NotSent("not connected".to_owned()));
        }

        let timed_out = || CasError::Unknown(format!("no acknowledgement within {timeout:?}"));
        let mut state = self.state();
        let outcome = match state.next_fault() {
            None => state.cas(key, expected, &value),
            Some(Fault::Conflict) => Err(CasError::Conflict),
            Some(Fault::NotSent) => Err(CasError::NotSent("not connected".to_owned())),
            Some(Fault::TimeoutLost) => Err(timed_out()),
            Some(Fault::TimeoutApplied) => {
                // The caller does not learn of a conflict either.
                let _ = state.cas(key, expected, &value);
                Err(timed_out())
            }
            Some(Fault::TimeoutLate) => {
                state.late_writes.push(LateWrite { key: key.to_owned(), expected, value });
                Err(timed_out())
            }
        };

        drop(state);
        self.wake();
        outcome
    }

    async fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
        if !self.is_connected() {
            return Err(StoreError("not connected".to_owned()));
        }

        Ok(self.state().entries.get(key).cloned())
    }

    async fn remove(&self, key: &str, revision: Revision) -> Result<(), StoreError> {
        if !self.is_connected() {
            return Err(StoreError("not connected".to_owned()));
        }

        self.state().remove(key, revision);
        Ok(())
    }

    async fn watch_from(&self, scope: WatchScope, position: Position) -> Result<WatchStream, StoreError> {
        if !self.is_connected() {
            return Err(StoreError("not connected".to_owned()));
        }

        Ok(watch::start(self.clone(), scope, position))
    }

    async fn identity(&self) -> Result<StoreIdentity, StoreError> {
        if !self.is_connected() {
            return Err(StoreError("not connected".to_owned()));
        }

        let state = self.state();
        Ok(StoreIdentity(format!("life {}, meta {}", state.incarnation, state.last_revision_of(&Key::Meta.text()).0)))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
