//! What the store has of this node's own lease, looked up where a renewal of it was refused.
//!
//! In: the renewal. Out: the record as the store has it, as an input like those of the watch. A renewal is refused where an
//! earlier one landed and its acknowledgement was lost, as in any outage. The watch tells of that too; but after an
//! outage a cluster answers writes seconds before it lets a watch be opened, which is longer than a lease: others
//! would evict a node that is well and only does not know its own revision.
//!
//! Where it is older than what the node has seen of it, the store went back: nothing that the node renews would ever be right there.
//! Where the record is gone, the node had been evicted long ago, or an operator removed it: it counts as evicted.

use std::time::Duration;

use futures::StreamExt;
use tokio::sync::mpsc;

use crate::coord::{
    Entry, Key, Lease, LeaseState, Position, Record, Revision, Store, Update, WatchItem, WatchScope, read_entry,
};
use crate::ring::Input;

/// What it may take to tell a record that was removed from a store that went back, or is another one.
const DOUBT_MAX: Duration = Duration::from_secs(5);

/// How often, and how far apart, an older record has to be found.
const LOOKS: u32 = 3;
const LOOK_AGAIN: Duration = Duration::from_millis(300);

/// Sends what there is to the loop. What is stale changes nothing there: per key later revisions win, and the next renewal is
/// a compare-and-set.
pub(super) async fn look_up(
    store: &dyn Store,
    (key, renewed, expected): (&Key, &Record, Revision),
    timeout: Duration,
    position: &Position,
    inputs: &mpsc::Sender<Input>,
) {
    let Ok(Ok(found)) = tokio::time::timeout(timeout, store.get_latest(&key.text())).await else { return };
    let input = match found {
        Some(entry @ Entry { value: Some(_), .. }) => {
            position.saw(entry.revision);
            if entry.revision < expected && stays_before(store, &key.text(), (expected, timeout)).await {
                let reason =
                    format!("this node's lease went back to revision {} from {}", entry.revision.0, expected.0);
                Some(Input::StoreReset(reason))
            } else {
                read_entry(entry).map(Input::LeaseChange)
            }
        }
        gone => {
            position.saw(gone.map_or(Revision::NONE, |marker| marker.revision));
            let doubt = tokio::time::timeout(DOUBT_MAX, removed(store, (key, renewed), position));
            doubt.await.ok().flatten()
        }
    };
    if let Some(input) = input {
        // Closed only once the incarnation is over.
        let _ = inputs.send(input).await;
    }
}

/// Whether the store has, and goes on having, an older record than there was: then it went back. Watches notice that as well, but not one that was
/// opened since, where as much was written again as was lost. A server that has just taken over may say so for a moment.
async fn stays_before(store: &dyn Store, key: &str, (expected, timeout): (Revision, Duration)) -> bool {
    for _ in 0..LOOKS {
        tokio::time::sleep(LOOK_AGAIN).await;
        match tokio::time::timeout(timeout, store.get_latest(key)).await {
            Ok(Ok(Some(entry))) if entry.revision < expected => {}
            _ => return false,
        }
    }
    true
}

/// The store has no record where this node's was: what to make of it, unless there is one after all.
async fn removed(store: &dyn Store, (key, renewed): (&Key, &Record), position: &Position) -> Option<Input> {
    let (Key::Lease(node), Record::Lease(lease)) = (key, renewed) else { return None };
    let scope = WatchScope::Leases(vec![node.clone()]);
    match store.watch_from(scope, position.clone()).await.ok()?.next().await? {
        WatchItem::Snapshot(there) if there.is_empty() => {
            tracing::warn!(%node, "this node's lease is missing from the ring's bucket; rejoining");
            let lease = Lease { state: LeaseState::Evicted, ..lease.clone() };
            // Later than anything that was seen of it.
            let revision = Revision(position.get().0 + 1);
            Some(Input::LeaseChange(Update { key: key.clone(), revision, record: Record::Lease(lease) }))
        }
        WatchItem::Reset(reason) => Some(Input::StoreReset(reason)),
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::coord::mem::MemStore;
    use crate::types::{Incarnation, NodeName};

    #[tokio::test(start_paused = true)]
    async fn a_lease_that_is_older_than_it_was_tells_that_the_store_went_back_and_a_later_one_is_taken_in() {
        let (store, key) = (MemStore::new(1), Key::Lease(NodeName::new("n").unwrap()));
        let lease = |beat| {
            let incarnation = Incarnation { start: 1, id: Uuid::nil() };
            Record::Lease(Lease { incarnation, beat, state: LeaseState::Live, lease_ms: 3000, resumed: None })
        };
        let mut revision = Revision::NONE;
        for beat in 0..5 {
            revision = store.cas(&key.text(), revision, lease(beat).encode(), Duration::from_secs(1)).await.unwrap();
        }
        let (inputs, mut heard) = mpsc::channel(4);
        let timeout = Duration::from_secs(1);
        let mut told = async |expected| {
            look_up(&store, (&key, &lease(9), expected), timeout, &Position::default(), &inputs).await;
            heard.recv().await.unwrap()
        };
        assert!(
            matches!(told(Revision(revision.0 - 1)).await, Input::LeaseChange(update) if update.revision == revision)
        );
        store.rollback(2);
        assert!(matches!(told(revision).await, Input::StoreReset(reason) if reason.contains("went back")));
    }
}
