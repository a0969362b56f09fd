//! Invalidates ("voids") the plan and claims of a short-lived ring that the original ring replaces.
//!
//! After metadata loss, a starting node may find the store empty and create a new ring before the original ring's nodes
//! restore theirs. Records do not name their ring, so if left unchanged, the new ring's records would appear newer than
//! those that the original nodes remember.

use std::time::Duration;

use futures::StreamExt;

use crate::coord::{Claim, ClaimState, PlanRecord, ReadMetaError, Record, Store, Update, WatchScope, read_records};
use crate::types::{Epoch, Generation};

const CONCURRENCY: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the records to void. Call this before replacing `meta`, so that no restored record is included.
pub(super) async fn records(store: &dyn Store) -> Result<Vec<Update>, ReadMetaError> {
    read_records(store, WatchScope::Ring).await
}

/// Rewrites each claim and plan so that it ranks below any that a node remembers. Skips records that have changed since
/// they were read.
pub(super) async fn void(store: &dyn Store, records: Vec<Update>) {
    let (generation, state) = (Generation::new(1), ClaimState::Released);
    let void_one = |Update { key, revision, record }| async move {
        let voided = match record {
            Record::Own(claim) => {
                Record::Own(Claim { generation, epoch: Epoch::ZERO, replicas: Vec::new(), state, ..claim })
            }
            Record::Plan(plan) => Record::Plan(PlanRecord { generation, version: 0, ..plan }),
            _ => return,
        };
        if let Err(error) = store.cas(&key.text(), revision, voided.encode(), TIMEOUT).await {
            tracing::debug!(%error, ?key, "failed to clear a record of the replaced ring");
        }
    };
    futures::stream::iter(records).for_each_concurrent(CONCURRENCY, void_one).await;
}
