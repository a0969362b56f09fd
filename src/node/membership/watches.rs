//! Converts store watch updates into state machine inputs.
//!
//! Each incarnation has one watch on the ring's records and one on leases, which is replaced when its scope changes.
//! Start at `WatchTask::run`.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::coord::{Position, RecordEvent, RecordWatcher, Store, StoreIdentity, Update, WatchScope};
use crate::ring::io::Input;
use crate::types::RandomSource;

/// Maximum number of queued claim changes collected into one batch.
const BATCH_MAX: usize = 256;
/// With fewer queued changes than this, each is sent as its own input.
const BATCH_MIN: usize = 16;

/// Coordinates the replacement of one watch by the next.
///
/// The old watch runs until the new one has delivered its snapshot. Opening a watch takes seconds while JetStream is
/// unresponsive, and a node that cannot see its own lease meanwhile would keep renewing at a stale revision.
#[derive(Debug, Clone, Default)]
pub(in crate::node) struct WatchSlot {
    /// Ends this watch.
    pub(in crate::node) stop: CancellationToken,
    stop_previous: CancellationToken,
    /// Used as a flag: cancelled once this watch has delivered its snapshot.
    snapshot_delivered: CancellationToken,
}

impl WatchSlot {
    /// The slot for the watch that replaces this one.
    pub(in crate::node) fn next(&self) -> Self {
        let stop_previous = if self.snapshot_delivered.is_cancelled() {
            self.stop.clone()
        } else {
            // This watch has delivered nothing, so stop it and keep its predecessor running.
            self.stop.cancel();
            self.stop_previous.clone()
        };

        Self { stop_previous, ..Self::default() }
    }

    /// Stops the previous watch, now that this one has delivered its snapshot.
    fn replace_previous(&self) {
        self.stop_previous.cancel();
        self.snapshot_delivered.cancel();
    }
}

/// One watch on the store.
pub(in crate::node) struct WatchTask {
    pub(in crate::node) store: Arc<dyn Store>,
    pub(in crate::node) scope: WatchScope,
    pub(in crate::node) slot: WatchSlot,
    /// The store instance that this incarnation belongs to.
    pub(in crate::node) identity: StoreIdentity,
    /// The highest store revision seen.
    pub(in crate::node) position: Position,
    /// For jitter.
    pub(in crate::node) rng: RandomSource,
    pub(in crate::node) inputs: mpsc::Sender<Input>,
}

impl WatchTask {
    /// Runs until the store is reset or the input channel closes.
    pub(in crate::node) async fn run(&self) {
        let mut watcher = RecordWatcher::new(Arc::clone(&self.store), self.scope.clone(), self.identity.clone())
            .with_position(self.position.clone())
            .with_rng(self.rng.clone());

        while let Some(event) = watcher.next().await {
            let is_snapshot = matches!(event, RecordEvent::Snapshot(_));
            let is_ring_change = self.scope == WatchScope::Ring && matches!(event, RecordEvent::Change(_));
            let queued = if is_ring_change { watcher.take_queued_claims(BATCH_MAX) } else { Vec::new() };

            for input in batch(self.input(event), queued) {
                if self.inputs.send(input).await.is_err() {
                    return;
                }
            }

            if is_snapshot {
                self.slot.replace_previous();
            }
        }
    }

    fn input(&self, event: RecordEvent) -> Input {
        let watches_leases = self.scope != WatchScope::Ring;
        let all = self.scope == WatchScope::AllLeases;
        match event {
            RecordEvent::Snapshot(leases) if watches_leases => Input::LeaseSnapshot { all, leases },
            RecordEvent::Snapshot(updates) => Input::RingSnapshot(updates),
            RecordEvent::Change(lease) if watches_leases => Input::LeaseChange(lease),
            RecordEvent::Change(update) => Input::RingChange(update),
            RecordEvent::Reset(reason) => Input::StoreReset(reason),
        }
    }
}

/// Combines many changes into one input, a `RingSnapshot` of only those records. The coordinator scans all members
/// after each input. While a large ring's partitions are being claimed, one input per change would make the node lag,
/// and starve other nodes on its host.
fn batch(first: Input, queued: Vec<Update>) -> Vec<Input> {
    match first {
        Input::RingChange(first) if queued.len() >= BATCH_MIN => {
            vec![Input::RingSnapshot(std::iter::once(first).chain(queued).collect())]
        }
        first => std::iter::once(first).chain(queued.into_iter().map(Input::RingChange)).collect(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use uuid::Uuid;

    use super::*;
    use crate::coord::mem::MemStore;
    use crate::coord::{Claim, ClaimState, Record, Revision};
    use crate::types::{Epoch, Generation, Incarnation, NodeId, NodeName};

    #[tokio::test]
    async fn many_pending_claim_changes_are_batched_and_few_are_not() {
        let store = MemStore::new(1);
        let identity = store.identity().await.unwrap();
        let mut watcher = RecordWatcher::new(Arc::new(store.clone()), WatchScope::Ring, identity);

        watcher.next().await.unwrap();
        let owner =
            NodeId { node: NodeName::new("n").unwrap(), incarnation: Incarnation { start: 1, id: Uuid::nil() } };
        let generation = Generation::new(1);
        let epoch = Epoch::new(1);
        let claim = Claim::new(generation, epoch, owner, Vec::new(), ClaimState::Held);

        let mut inputs = async |claims: std::ops::Range<u16>| {
            for n in claims {
                let value = Record::Own(claim.clone()).encode();
                store.cas(&format!("own.{n}"), Revision::NONE, value, Duration::from_secs(1)).await.unwrap();
            }

            let Some(RecordEvent::Change(first)) = watcher.next().await else { panic!("no change") };
            batch(Input::RingChange(first), watcher.take_queued_claims(BATCH_MAX))
        };

        let few = inputs(0..5).await;
        assert!(few.len() == 5 && few.iter().all(|input| matches!(input, Input::RingChange(_))), "{few:?}");

        let many = inputs(5..205).await;
        assert!(matches!(&many[..], [Input::RingSnapshot(all)] if all.len() == 200), "{many:?}");
    }

    #[test]
    fn watch_runs_until_its_successor_has_delivered_a_snapshot() {
        let first = WatchSlot::default();
        first.replace_previous();

        let second = first.next();
        let third = second.next();
        assert!(second.stop.is_cancelled() && !first.stop.is_cancelled());

        third.replace_previous();
        assert!(first.stop.is_cancelled() && !third.stop.is_cancelled());
        assert!(!third.next().stop_previous.is_cancelled());
    }
}
