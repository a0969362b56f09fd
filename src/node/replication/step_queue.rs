//! The owned partitions that have work for the replicator.
//!
//! Waking the replicator costs about as much as executing a write. A write that could only wait on busy links therefore
//! leaves it asleep, because it wakes anyway when the interval of a busy link ends.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::types::NodeId;

/// A leader's place in the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StepSchedule {
    Absent,
    /// The step follows by the end of a busy link's interval.
    Deferred,
    /// The replicator has been woken.
    Immediate,
}

struct QueueState<L> {
    /// `None` once closed.
    leaders: Option<Vec<Arc<L>>>,
    /// Whether the replicator has been woken since the last `take`.
    is_woken: bool,
    busy_peers: BTreeSet<NodeId>,
}

/// Holds each leader at most once, which the leader ensures.
pub(super) struct StepQueue<L> {
    state: Mutex<QueueState<L>>,
    woken: Notify,
}

impl<L> Default for StepQueue<L> {
    fn default() -> Self {
        let state = QueueState { leaders: Some(Vec::new()), is_woken: false, busy_peers: BTreeSet::new() };
        Self { state: Mutex::new(state), woken: Notify::new() }
    }
}

impl<L> StepQueue<L> {
    fn state(&self) -> MutexGuard<'_, QueueState<L>> {
        self.state.lock()
    }

    /// Wakes the replicator, after adding `leader` if it is given.
    pub(super) fn push_and_wake(&self, leader: Option<Arc<L>>) {
        let mut state = self.state();
        state.leaders.iter_mut().zip(leader).for_each(|(leaders, leader)| leaders.push(leader));
        self.wake(&mut state);
    }

    /// Adds a leader that has a write for `peers`. Wakes the replicator, unless the links to all of them are busy.
    pub(super) fn push_write<'a>(&self, leader: Arc<L>, mut peers: impl Iterator<Item = &'a NodeId>) -> StepSchedule {
        let mut state = self.state();

        if let Some(leaders) = &mut state.leaders {
            leaders.push(leader);
        }

        if !state.busy_peers.is_empty() && peers.all(|peer| state.busy_peers.contains(peer)) {
            return StepSchedule::Deferred;
        }

        self.wake(&mut state);
        StepSchedule::Immediate
    }

    fn wake(&self, state: &mut QueueState<L>) {
        if !std::mem::replace(&mut state.is_woken, true) {
            self.woken.notify_one();
        }
    }

    /// The replicator promises to call `set_idle`, and then `take`, when the link's interval ends.
    pub(super) fn set_busy(&self, peer: &NodeId) {
        self.state().busy_peers.insert(peer.clone());
    }

    pub(super) fn set_idle(&self, peer: &NodeId) {
        self.state().busy_peers.remove(peer);
    }

    pub(super) fn take(&self) -> Vec<Arc<L>> {
        // These leaders must not cause a further wake-up.
        self.woken.notified().now_or_never();

        let mut state = self.state();
        state.is_woken = false;
        state.leaders.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Completes once a leader has needed an immediate step since the last `take`.
    pub(super) async fn woken(&self) {
        self.woken.notified().await;
    }

    /// Stops accepting leaders. They refer to the queue, so any that remained in it would never be freed.
    pub(super) fn close(&self) {
        let leaders = self.state().leaders.take();
        drop(leaders);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeName};

    #[test]
    fn a_write_wakes_the_replicator_unless_all_its_links_are_busy() {
        let incarnation = Incarnation { start: 1, id: uuid::Uuid::nil() };
        let peers = ["a", "b"].map(|name| NodeId { node: NodeName::new(name).unwrap(), incarnation });
        let queue = StepQueue::default();

        let wakes = || {
            let schedule = queue.push_write(Arc::new(()), peers.iter());
            let is_woken = queue.woken().now_or_never().is_some();

            assert_eq!((queue.take().len(), schedule == StepSchedule::Immediate), (1, is_woken));
            is_woken
        };

        queue.set_busy(&peers[0]);
        assert!(wakes());

        queue.set_busy(&peers[1]);
        assert!(!wakes());

        queue.set_idle(&peers[0]);
        assert!(wakes());
    }
}
