//! The request that passes sends to their target's partition, and that partition's side of it. Start at `accept`.
//!
//! A delivery begins with the source's oldest unacknowledged send. Even a late or repeated one therefore leaves no gap
//! above the mark.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::data::rows::{MessageId, Row};
use super::data::sends::{KeySend, SendRow};
use super::durability::{self, CommitRule};
use super::executor::TurnExecutor;
use super::held::HeldPartition;
use super::inspection::{decode, encode};
use super::store::StateStore;
use super::transition::TurnOutcome;
use crate::rpc::Rejection;
use crate::service::{Grant, Preparation, Request, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{PartitionId, Version};

/// Either all sends are in the inbox, or the source must retry for this reason.
pub(super) type DeliveryOutcome = Result<(), String>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SendBatch {
    pub(super) source: PartitionId,
    /// The size of all sends that wait in the source.
    pub(super) source_bytes: u64,
    /// In the order of their positions.
    pub(super) sends: Vec<(MessageId, Arc<KeySend>)>,
}

/// Also returns the wait that must end before the source gets the outcome. It deletes acknowledged sends, so they must
/// survive a power failure here.
pub(super) async fn accept(
    executor: &TurnExecutor,
    grant: &Grant,
    request: &Request,
) -> Result<(TurnOutcome, Option<Preparation>), ServiceError> {
    let SendBatch { source, source_bytes, mut sends } = decode(&request.payload)?;
    let respond = |outcome: DeliveryOutcome, version, waits: bool| {
        let synced = if waits { durability::commit_wait(grant, CommitRule::Synced, version, false) } else { None };
        Ok((encode(&outcome), synced))
    };

    if let Err(reason) = check_replicas(executor, grant, request).await {
        return respond(Err(reason), Version::default(), false);
    }

    let held = executor.store.owned(grant)?;
    if guard::holds(Guard::SendMarks) {
        let mark = held.data.sends.marks().get(&source);
        sends.retain(|(position, _)| Some(position) > mark);
    }

    let Some(&(through, _)) = sends.last() else {
        let version = held.data.version();
        drop(held);

        return respond(Ok(()), version, guard::holds(Guard::AckAfterSync));
    };

    if let Some(obstacle) = find_obstacle(&executor.store, &held, source_bytes) {
        return respond(Err(format!("partition {} {obstacle}", grant.partition)), Version::default(), false);
    }

    let version = held.next_version(grant);
    let receive = |(index, (_, send))| SendRow::Received { position: MessageId { version, index }, send };
    let rows = (0..).zip(sends).map(receive).chain([SendRow::Mark { source, through }]);
    executor.store.commit_rows_to(held, grant, rows.map(Row::Send).collect())?;

    respond(Ok(()), version, guard::holds(Guard::AckAfterSync))
}

async fn check_replicas(executor: &TurnExecutor, grant: &Grant, request: &Request) -> DeliveryOutcome {
    let cause_of = |error: ServiceError| Rejection::of(&error).cause().to_owned();
    executor.ring_with_sends().map_err(cause_of)?;

    if let Some(problem) = durability::sync_problem(grant) {
        return Err(problem);
    }

    let admitted = durability::admit_write(grant, CommitRule::Replicated, request.payload.len(), request.remaining);
    admitted.await.map_err(cause_of)
}

fn find_obstacle(store: &StateStore, held: &HeldPartition, source_bytes: u64) -> Option<String> {
    if held.data.is_importing() {
        return Some("waits for an import to finish".to_owned());
    }

    if held.holds.values().any(|until| store.clock.now() < *until) && guard::holds(Guard::ExportHolds) {
        return Some("is held by an export".to_owned());
    }

    let sends = &held.data.sends;
    if sends.usage().admits_delivery(source_bytes, store.quota_bytes()) {
        return None;
    }

    let cause = sends.due.failing_keys().next().map(|key| format!(", and a send to its key '{key:.64}' is failing"));
    Some(format!("has no room for more sends{}", cause.unwrap_or_default()))
}
