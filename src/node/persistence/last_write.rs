//! Lets a node prove that its files are complete, although it left the in-sync set before the last node stopped.
//!
//! The last owner adds the field `last_write` to each claim that it released. Any later change to the claim drops the
//! field. A starting node whose replica has exactly that version has missed no write, so it adds itself to the claim's
//! in-sync set. The normal takeover follows. Both steps are best effort: without them, the ring waits for a member.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;

use crate::coord::{
    CasError, Claim, ClaimState, Entry, Key, Record, Revision, Store, Update, WatchItem, WatchScope, read_entry,
};
use crate::types::{NodeId, PartitionId, Version};

const CONCURRENCY: usize = 256;
/// Time allowed for reading and rewriting all claims.
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// A released claim in the store.
struct ReleasedClaim {
    partition: PartitionId,
    revision: Revision,
    claim: Claim,
}

impl ReleasedClaim {
    fn decode(entry: Entry) -> Option<Self> {
        let update = read_entry(entry)?;
        let Update { key: Key::Own(partition), revision, record: Record::Own(claim) } = update else { return None };

        (claim.state == ClaimState::Released).then_some(Self { partition, revision, claim })
    }
}

/// Records the `versions` of the replicas of `me`, which has left, in the claims that it released.
pub(in crate::node) async fn record(store: &dyn Store, me: &NodeId, versions: &BTreeMap<PartitionId, Version>) {
    rewrite(store, |mut released| {
        let was_in_sync = released.claim.owner == *me && released.claim.replicas.contains(me);
        if !was_in_sync {
            return None;
        }

        released.claim.last_write = Some(*versions.get(&released.partition)?);
        Some(released)
    })
    .await;
}

/// Adds `saved_by`, the incarnation that saved replicas with these `versions`, to the sets of which it has every write.
pub(in crate::node) async fn rejoin_sets(
    store: &dyn Store,
    saved_by: &NodeId,
    versions: &BTreeMap<PartitionId, Version>,
) {
    rewrite(store, |mut released| {
        let (last_write, version) = released.claim.last_write.zip(versions.get(&released.partition))?;
        if *version != last_write || released.claim.replicas.iter().any(|id| id.node == saved_by.node) {
            return None;
        }

        released.claim.replicas.push(saved_by.clone());
        released.claim.eligible.retain(|id| id.node != saved_by.node);
        Some(released)
    })
    .await;
}

/// Replaces each released claim with the result of `change`, if there is one. Starts again after a conflict, because
/// nodes that start together rewrite the same claims.
async fn rewrite(store: &dyn Store, change: impl Fn(ReleasedClaim) -> Option<ReleasedClaim>) {
    let write = |ReleasedClaim { partition, revision, claim }| async move {
        let value = Record::Own(claim).encode();
        store.cas(&Key::Own(partition).text(), revision, value, TIME_LIMIT).await.err()
    };

    let rewrite_all = async {
        loop {
            let Some(WatchItem::Snapshot(entries)) = store.watch(WatchScope::Routes).await.ok()?.next().await else {
                return None;
            };

            let changed: Vec<_> = entries.into_iter().filter_map(ReleasedClaim::decode).filter_map(&change).collect();
            let errors: Vec<_> = futures::stream::iter(changed).map(write).buffered(CONCURRENCY).collect().await;
            if !errors.contains(&Some(CasError::Conflict)) {
                return errors.iter().all(Option::is_none).then_some(());
            }
        }
    };

    if tokio::time::timeout(TIME_LIMIT, rewrite_all).await.ok().flatten().is_none() {
        tracing::warn!("cannot update the released claims; a restart of the ring waits for the node that stopped last");
    }
}
