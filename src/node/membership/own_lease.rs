//! Reads this node's own lease from the store after a renewal fails with a conflict.
//!
//! A conflict occurs when an earlier renewal succeeded but its acknowledgement was lost, which is common in an outage.
//! The watch would reveal that too, but a recovering cluster accepts writes seconds before it accepts watches. That is
//! longer than a lease, so a healthy node would be evicted only for not knowing its revision.
//!
//! The record is sent to the state machine like a watch update. A record older than one already seen means that the
//! store was rolled back. A missing record means that the node was evicted long ago or removed by an operator, and
//! counts as an eviction. Start at `look_up`.

use std::time::Duration;

use futures::StreamExt;
use tokio::sync::mpsc;

use crate::coord::{
    Entry, Key, Lease, LeaseState, Position, Record, Revision, Store, StoreError, Update, WatchItem, WatchScope,
    read_entry,
};
use crate::ring::io::Input;

/// Time allowed to distinguish a deleted record from a store that was rolled back or replaced.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of reads that must confirm an older record, and the interval between them.
const ROLLBACK_CHECKS: u32 = 3;
const ROLLBACK_CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// Reads the lease and sends it to the state machine through `inputs`. `renewal` is the record that failed to replace
/// revision `expected`, and `position` tracks the highest store revision seen. A stale result is harmless: the later
/// revision wins, and the next renewal is a compare-and-set.
pub(in crate::node) async fn look_up(
    store: &dyn Store,
    key: &Key,
    renewal: &Record,
    expected: Revision,
    timeout: Duration,
    position: &Position,
    inputs: &mpsc::Sender<Input>,
) {
    let Ok(Ok(found)) = tokio::time::timeout(timeout, read_after_conflict(store, &key.text(), expected)).await else {
        return;
    };

    let input = match found {
        Some(entry @ Entry { value: Some(_), .. }) => {
            position.saw(entry.revision);

            if entry.revision < expected && is_rolled_back(store, &key.text(), expected, timeout).await {
                let reason =
                    format!("this node's lease went back to revision {} from {}", entry.revision.0, expected.0);
                Some(Input::StoreReset(reason))
            } else {
                read_entry(entry).map(Input::LeaseChange)
            }
        }
        missing => {
            position.saw(missing.map_or(Revision::NONE, |tombstone| tombstone.revision));
            let check = tokio::time::timeout(REMOVAL_CHECK_TIMEOUT, check_missing_lease(store, key, renewal, position));
            check.await.ok().flatten()
        }
    };

    if let Some(input) = input {
        // The channel closes only after the incarnation has ended.
        let _ = inputs.send(input).await;
    }
}

/// Reads the record that caused the conflict.
///
/// While JetStream elects a metadata leader, the bucket's leader accepts writes but does not respond to reads. Any
/// replica still does. It may lag, so its record is used only if it is newer than `expected`.
async fn read_after_conflict(store: &dyn Store, key: &str, expected: Revision) -> Result<Option<Entry>, StoreError> {
    let error = match store.get_latest(key).await {
        Ok(found) => return Ok(found),
        Err(error) => error,
    };

    store.get(key).await?.filter(|entry| entry.value.is_some() && entry.revision > expected).map(Some).ok_or(error)
}

/// Whether the record stays below the expected revision, which indicates a rollback.
///
/// Reads repeatedly because a newly elected server may briefly return stale data. Watches are not enough: one that is
/// opened after a rollback misses it if later writes have brought the store back to its former revision.
async fn is_rolled_back(store: &dyn Store, key: &str, expected: Revision, timeout: Duration) -> bool {
    for _ in 0..ROLLBACK_CHECKS {
        tokio::time::sleep(ROLLBACK_CHECK_INTERVAL).await;

        match tokio::time::timeout(timeout, store.get_latest(key)).await {
            Ok(Ok(Some(entry))) if entry.revision < expected => {}
            _ => return false,
        }
    }

    true
}

/// Interprets a missing lease as an eviction or a store reset. Returns `None` if the record exists after all, or if the
/// check fails.
async fn check_missing_lease(store: &dyn Store, key: &Key, renewal: &Record, position: &Position) -> Option<Input> {
    let Key::Lease(node) = key else { return None };
    let Record::Lease(lease) = renewal else { return None };

    let scope = WatchScope::Leases(vec![node.clone()]);
    match store.watch_from(scope, position.clone()).await.ok()?.next().await? {
        WatchItem::Snapshot(leases) if leases.is_empty() => {
            tracing::warn!(%node, "this node's lease is missing from the ring's bucket; rejoining");
            let lease = Lease { state: LeaseState::Evicted, ..lease.clone() };

            // Must supersede every revision seen so far.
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
    use bytes::Bytes;
    use uuid::Uuid;

    use super::*;
    use crate::coord::mem::MemStore;
    use crate::coord::{CasError, StoreIdentity, WatchStream};
    use crate::types::{Incarnation, NodeName};

    fn lease(heartbeat: u64) -> Record {
        let incarnation = Incarnation { start: 1, id: Uuid::nil() };
        Record::Lease(Lease { incarnation, beat: heartbeat, state: LeaseState::Live, lease_ms: 3000, resumed: None })
    }

    async fn renew_five_times(store: &MemStore, key: &Key) -> Revision {
        let mut revision = Revision::NONE;
        for heartbeat in 0..5 {
            revision =
                store.cas(&key.text(), revision, lease(heartbeat).encode(), Duration::from_secs(1)).await.unwrap();
        }

        revision
    }

    /// A store in which only reads from the leader fail.
    struct WithoutMetadataLeader(MemStore);

    #[async_trait::async_trait]
    impl Store for WithoutMetadataLeader {
        async fn cas(&self, key: &str, at: Revision, value: Bytes, timeout: Duration) -> Result<Revision, CasError> {
            self.0.cas(key, at, value, timeout).await
        }

        async fn get(&self, key: &str) -> Result<Option<Entry>, StoreError> {
            self.0.get(key).await
        }

        async fn get_latest(&self, _: &str) -> Result<Option<Entry>, StoreError> {
            Err(StoreError("JetStream system temporarily unavailable".to_owned()))
        }

        async fn watch_from(&self, scope: WatchScope, position: Position) -> Result<WatchStream, StoreError> {
            self.0.watch_from(scope, position).await
        }

        async fn identity(&self) -> Result<StoreIdentity, StoreError> {
            self.0.identity().await
        }

        async fn ensure(&self) -> Result<(), StoreError> {
            self.0.ensure().await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_metadata_leader_only_a_newer_lease_is_taken_from_a_replica() {
        let store = WithoutMetadataLeader(MemStore::new(1));
        let key = Key::Lease(NodeName::new("n").unwrap());
        let revision = renew_five_times(&store.0, &key).await;
        let (inputs, mut received) = mpsc::channel(4);

        let mut input_for = async |key, expected| {
            look_up(&store, key, &lease(9), expected, Duration::from_secs(1), &Position::default(), &inputs).await;
            received.try_recv().ok()
        };

        let newer = input_for(&key, Revision(revision.0 - 1)).await;
        assert!(matches!(newer, Some(Input::LeaseChange(update)) if update.revision == revision));
        assert!(input_for(&key, Revision(revision.0 + 1)).await.is_none(), "a lagging replica is no rollback");

        let unwritten = Key::Lease(NodeName::new("m").unwrap());
        assert!(input_for(&unwritten, revision).await.is_none(), "nor is it an eviction");
    }

    #[tokio::test(start_paused = true)]
    async fn older_lease_signals_a_rollback_and_newer_lease_is_forwarded() {
        let store = MemStore::new(1);
        let key = Key::Lease(NodeName::new("n").unwrap());
        let revision = renew_five_times(&store, &key).await;
        let (inputs, mut received) = mpsc::channel(4);
        let timeout = Duration::from_secs(1);

        let mut input_for = async |expected| {
            look_up(&store, &key, &lease(9), expected, timeout, &Position::default(), &inputs).await;
            received.recv().await.unwrap()
        };

        assert!(
            matches!(input_for(Revision(revision.0 - 1)).await, Input::LeaseChange(update) if update.revision == revision)
        );

        store.rollback(2);
        assert!(matches!(input_for(revision).await, Input::StoreReset(reason) if reason.contains("went back")));
    }
}
