//! Tells a stateful ring that this node cannot start because of its disk.
//!
//! After a crash, a partition waits for a second node's files in case the first has a bad disk. This shows which disk is
//! the bad one, so the partition need not wait (`ring::machine::partition::listed`).

use std::pin::pin;
use std::time::Duration;

use crate::coord::{Key, Record, WatchScope, read_records};
use crate::node::base::NodeParts;

const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const HANGS_AFTER: Duration = Duration::from_secs(10);

/// Runs a short operation on the data directory, and announces a failed disk if it fails or hangs.
pub(in crate::node) async fn watch<T, E>(
    parts: &NodeParts,
    operation: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let mut operation = pin!(operation);

    let Ok(result) = tokio::time::timeout(HANGS_AFTER, &mut operation).await else {
        tracing::error!("the disk of the data directory does not respond; the node starts when it does");
        announce(parts).await;

        return operation.await;
    };

    if result.is_err() {
        announce(parts).await;
    }

    result
}

/// Marks the member record of this node's last incarnation. The next one that joins replaces the record.
pub(in crate::node) async fn announce(parts: &NodeParts) {
    if parts.service.builtin_hooks().exclusive_kind.is_none() {
        return;
    }

    if let Err(error) = mark_own_record(parts).await {
        tracing::warn!(error, "cannot tell the ring that this node's disk has failed; partitions may wait for it");
    }
}

async fn mark_own_record(parts: &NodeParts) -> Result<(), String> {
    let key = Key::Member(parts.node.clone());
    let records = read_records(&*parts.store, WatchScope::Ring).await.map_err(|error| error.to_string())?;

    let Some(update) = records.into_iter().find(|update| update.key == key) else { return Ok(()) };
    let Record::Member(mut member) = update.record else { return Ok(()) };

    member.facts.has_failed_disk = true;
    let value = Record::Member(member).encode();
    let written = parts.store.cas(&key.text(), update.revision, value, WRITE_TIMEOUT).await;

    written.map(drop).map_err(|error| error.to_string())
}
