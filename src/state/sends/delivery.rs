//! The request that passes sends to their target's partition, and that partition's side of it. Start at `accept`.
//!
//! A delivery begins with the source's oldest unacknowledged send. Even a late or repeated one therefore leaves no gap
//! above the mark. One without sends only asks whether the partition would accept any.
//!
//! A full key is no reason to refuse, because that would hold back the source's sends to all keys of the partition.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::service::{Grant, Preparation, Request, ServiceError};
use crate::state::data::rows::{MessageId, Row};
use crate::state::data::sends::{KeySend, SendRow};
use crate::state::partition::durability::{self, CommitRule};
use crate::state::partition::held::HeldPartition;
use crate::state::protocol::inspection::{decode, encode};
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::store::StateStore;
use crate::state::turns::transition::TurnOutcome;
use crate::types::guard::{self, Guard};
use crate::types::{PartitionId, Version};

/// Either all sends are in the inbox, or the source must retry for this reason.
pub(in crate::state) type DeliveryOutcome = Result<(), String>;

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::state) struct SendBatch {
    pub(in crate::state) source: PartitionId,
    /// Keeps its place in the encoding. No node reads it.
    pub(super) unused: u64,
    /// In the order of their positions.
    pub(in crate::state) sends: Vec<(MessageId, Arc<KeySend>)>,
}

/// Also returns the wait that must end before the source gets the outcome. It deletes acknowledged sends, so they must
/// survive a power failure here.
pub(in crate::state) async fn accept(
    executor: &TurnExecutor,
    grant: &Grant,
    request: &Request,
) -> Result<(TurnOutcome, Option<Preparation>), ServiceError> {
    let SendBatch { source, mut sends, .. } = decode(&request.payload)?;
    let is_probe = sends.is_empty();

    let respond = |outcome: DeliveryOutcome, version, waits: bool| {
        let synced = if waits { durability::commit_wait(grant, CommitRule::Synced, version, false) } else { None };
        Ok((encode(&outcome), synced))
    };

    if let Err(reason) = check_replicas(grant, request).await {
        return respond(Err(reason), Version::default(), false);
    }

    let held = executor.store.owned(grant)?;
    if guard::holds(Guard::SendMarks) {
        let mark = held.data.sends.marks().get(&source);
        sends.retain(|(position, _)| Some(position) > mark);
    }

    let is_repeat = sends.is_empty() && !is_probe;
    if is_repeat {
        let version = held.data.version();
        drop(held);

        return respond(Ok(()), version, guard::holds(Guard::AckAfterSync));
    }

    let store = &executor.store;
    if let Some(obstacle) = find_obstacle(store, &held) {
        return respond(Err(format!("partition {} {obstacle}", grant.partition)), Version::default(), false);
    }

    let Some(&(through, _)) = sends.last() else { return respond(Ok(()), Version::default(), false) };

    let version = held.next_version(grant);
    let receive = |(index, (_, send))| SendRow::Received { position: MessageId { version, index }, send };
    let rows = (0..).zip(sends).map(receive).chain([SendRow::Mark { source, through }]);
    store.commit_rows_to(held, grant, rows.map(Row::Send).collect())?;

    respond(Ok(()), version, guard::holds(Guard::AckAfterSync))
}

async fn check_replicas(grant: &Grant, request: &Request) -> DeliveryOutcome {
    if let Some(problem) = durability::sync_problem(grant) {
        return Err(problem);
    }

    let admitted = durability::admit_write(grant, CommitRule::Replicated, request.payload.len(), request.remaining);
    admitted.await.map_err(|error| error.cause().to_owned())
}

fn find_obstacle(store: &StateStore, held: &HeldPartition) -> Option<String> {
    if held.data.is_importing() {
        return Some("waits for an import to finish".to_owned());
    }

    if held.holds.values().any(|until| store.clock.now() < *until) && guard::holds(Guard::ExportHolds) {
        return Some("is held by an export".to_owned());
    }

    let is_overflowing = store.account.is_overflowing(store.change_max_bytes);
    is_overflowing.then(|| "is on a node that has no room for more sends; see the ring's alerts".to_owned())
}
