//! A watch on the in-memory store, implemented as a cursor into its history and not as a queue.
//!
//! As with the real bucket's history of one, a lagging reader sees only the last write of each key.

use std::pin::pin;
use std::sync::Arc;

use super::{MemStore, MemStoreState, hits};
use crate::coord::store::{Entry, Position, Revision, WatchItem, WatchScope, WatchStream};

impl MemStoreState {
    fn watch_gap(&mut self) -> bool {
        let gap = hits(&mut self.rng, self.faults.watch_gap);
        self.fault_counts.watch_gap += u64::from(gap);
        gap
    }

    fn watch_repeat(&mut self) -> bool {
        let repeat = hits(&mut self.rng, self.faults.watch_repeat);
        self.fault_counts.watch_repeat += u64::from(repeat);
        repeat
    }
}

/// Starts a watch.
pub(super) fn start(store: MemStore, scope: WatchScope, position: Position) -> WatchStream {
    let state = store.state();
    let (incarnation, rollbacks_seen) = (state.incarnation, state.rollbacks.len());
    drop(state);
    let disconnects = store.disconnects();
    let watch = MemWatch {
        store,
        scope,
        incarnation,
        rollbacks_seen,
        disconnects,
        at: None,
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
    incarnation: u64,
    rollbacks_seen: usize,
    /// The connection's disconnect count at the last poll.
    disconnects: u64,
    /// Everything up to this revision has been yielded. `None` if a snapshot is due.
    at: Option<Revision>,
    /// The highest revision that the reader has seen on any watch, used to detect a rollback.
    position: Position,
    duplicate: Option<Entry>,
    ended: bool,
}

impl MemWatch {
    async fn next(&mut self) -> Option<WatchItem> {
        let shared = Arc::clone(&self.store.shared);
        while !self.ended {
            let mut changed = pin!(shared.changed.notified());
            changed.as_mut().enable();
            if let Some(item) = self.step() {
                return Some(item);
            }
            changed.await;
        }
        None
    }

    fn step(&mut self) -> Option<WatchItem> {
        let disconnects = self.store.disconnects();
        if std::mem::replace(&mut self.disconnects, disconnects) != disconnects {
            self.at = None;
        }
        if !self.store.is_connected() {
            return None;
        }
        let store = self.store.clone();
        let mut state = store.state();
        if state.watches_paused {
            return None;
        }
        if let Some(reason) = self.reset(&state) {
            self.ended = true;
            return Some(WatchItem::Reset(reason.to_string()));
        }
        if let Some(entry) = self.duplicate.take() {
            return Some(WatchItem::Change(entry));
        }
        let Some(at) = self.at else { return Some(self.snapshot(&state)) };
        let Some(change) = self.change_after(at, &state) else {
            // Nothing up to here is in scope, so avoid scanning it again.
            self.at = Some(state.last);
            return None;
        };
        if state.watch_gap() {
            self.at = None;
            return Some(WatchItem::Gap("changes were missed".to_owned()));
        }
        self.advance_to(change.revision);
        self.duplicate = state.watch_repeat().then(|| change.clone());
        Some(WatchItem::Change(change))
    }

    /// Returns a reason if the store was recreated or rolled back.
    fn reset(&mut self, state: &MemStoreState) -> Option<String> {
        if state.incarnation != self.incarnation {
            return Some(format!("life {}, before {}", state.incarnation, self.incarnation));
        }
        let floor = state.rollbacks.get(self.rollbacks_seen..)?.iter().min().copied();
        self.rollbacks_seen = state.rollbacks.len();
        let end = floor.map_or(state.last, |floor| floor.min(state.last));
        self.at = self.at.map(|at| at.min(end));
        (end < self.position.get()).then(|| format!("rolled back to revision {}", end.0))
    }

    fn advance_to(&mut self, revision: Revision) {
        self.at = Some(revision);
        self.position.saw(revision);
    }

    fn snapshot(&mut self, state: &MemStoreState) -> WatchItem {
        self.advance_to(state.last);
        let live = state.by_revision.values().filter_map(|key| state.entries.get(key));
        let in_scope = live.filter(|entry| entry.value.is_some() && self.scope.contains(&entry.key));
        WatchItem::Snapshot(in_scope.cloned().collect())
    }

    fn change_after(&self, at: Revision, state: &MemStoreState) -> Option<Entry> {
        let mut later = state.by_revision.range(Revision(at.0 + 1)..);
        let (_, key) = later.find(|(_, key)| self.scope.contains(key))?;
        state.entries.get(key).cloned()
    }
}
