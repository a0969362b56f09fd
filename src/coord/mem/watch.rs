//! A watch on the in-memory store, implemented as a cursor into its history and not as a queue.
//!
//! The real bucket keeps only the last write of each key, so here too a lagging reader sees only those.

use std::pin::pin;
use std::sync::Arc;

use super::{MemStore, MemStoreState, random_chance};
use crate::coord::store::{Entry, Position, Revision, WatchItem, WatchScope, WatchStream};

impl MemStoreState {
    fn should_inject_gap(&mut self) -> bool {
        let gap = random_chance(&mut self.rng, self.faults.watch_gap);
        self.fault_counts.watch_gap += u64::from(gap);
        gap
    }

    fn should_repeat(&mut self) -> bool {
        let repeat = random_chance(&mut self.rng, self.faults.watch_repeat);
        self.fault_counts.watch_repeat += u64::from(repeat);
        repeat
    }
}

/// Starts a watch.
pub(super) fn start(store: MemStore, scope: WatchScope, position: Position) -> WatchStream {
    let state = store.state();
    let incarnation = state.incarnation;
    let rollbacks_seen = state.rollbacks.len();

    drop(state);
    let disconnects = store.disconnects();
    let watch = MemWatch {
        store,
        scope,
        incarnation,
        rollbacks_seen,
        disconnects,
        cursor: None,
        position,
        duplicate: None,
        ended: false,
    };

    Box::pin(futures::stream::unfold(watch, |mut watch| async move { watch.next().await.map(|item| (item, watch)) }))
}

/// The cursor of one watch.
struct MemWatch {
    store: MemStore,
    scope: WatchScope,
    /// The store's incarnation when the watch began. It changes if the store is recreated.
    incarnation: u64,
    /// Number of the store's rollbacks that this watch has already checked.
    rollbacks_seen: usize,
    /// The connection's disconnect count at the last poll.
    disconnects: u64,
    /// Everything up to this revision has been yielded. `None` if a snapshot is due.
    cursor: Option<Revision>,
    /// The highest revision that the reader has seen on any watch, used to detect a rollback.
    position: Position,
    /// A change to deliver a second time, as an injected fault.
    duplicate: Option<Entry>,
    ended: bool,
}

impl MemWatch {
    async fn next(&mut self) -> Option<WatchItem> {
        let shared = Arc::clone(&self.store.shared);
        while !self.ended {
            let mut changed = pin!(shared.changed.notified());
            changed.as_mut().enable();

            if let Some(item) = self.try_next() {
                return Some(item);
            }

            changed.await;
        }

        None
    }

    fn try_next(&mut self) -> Option<WatchItem> {
        let disconnects = self.store.disconnects();
        if std::mem::replace(&mut self.disconnects, disconnects) != disconnects {
            self.cursor = None;
        }

        if !self.store.is_connected() {
            return None;
        }

        let store = self.store.clone();
        let mut state = store.state();
        if state.watches_paused {
            return None;
        }

        if let Some(reason) = self.detect_reset(&state) {
            self.ended = true;
            return Some(WatchItem::Reset(reason.to_string()));
        }

        if let Some(entry) = self.duplicate.take() {
            return Some(WatchItem::Change(entry));
        }

        let Some(cursor) = self.cursor else { return Some(self.snapshot(&state)) };
        let Some(change) = self.change_after(cursor, &state) else {
            // No write after the cursor is in scope, so skip them all and avoid scanning them again.
            self.cursor = Some(state.last_revision);
            return None;
        };

        if state.should_inject_gap() {
            self.cursor = None;
            return Some(WatchItem::Gap("changes were missed".to_owned()));
        }

        self.advance_to(change.revision);
        self.duplicate = state.should_repeat().then(|| change.clone());
        Some(WatchItem::Change(change))
    }

    /// Returns a reason if the store was recreated or rolled back.
    fn detect_reset(&mut self, state: &MemStoreState) -> Option<String> {
        if state.incarnation != self.incarnation {
            return Some(format!("life {}, before {}", state.incarnation, self.incarnation));
        }

        let rollback_target = state.rollbacks.get(self.rollbacks_seen..)?.iter().min().copied();
        self.rollbacks_seen = state.rollbacks.len();

        let valid_up_to = rollback_target.map_or(state.last_revision, |target| target.min(state.last_revision));
        self.cursor = self.cursor.map(|cursor| cursor.min(valid_up_to));
        (valid_up_to < self.position.get()).then(|| format!("rolled back to revision {}", valid_up_to.0))
    }

    fn advance_to(&mut self, revision: Revision) {
        self.cursor = Some(revision);
        self.position.saw(revision);
    }

    fn snapshot(&mut self, state: &MemStoreState) -> WatchItem {
        self.advance_to(state.last_revision);
        let live = state.by_revision.values().filter_map(|key| state.entries.get(key));
        let in_scope = live.filter(|entry| entry.value.is_some() && self.scope.contains(&entry.key));

        WatchItem::Snapshot(in_scope.cloned().collect())
    }

    fn change_after(&self, cursor: Revision, state: &MemStoreState) -> Option<Entry> {
        let mut later = state.by_revision.range(Revision(cursor.0 + 1)..);
        let (_, key) = later.find(|(_, key)| self.scope.contains(key))?;
        state.entries.get(key).cloned()
    }
}
