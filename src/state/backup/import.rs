//! The owner's side of the first and last step of `nats-ring import`. Between them, a partition is *importing*: it does
//! not consume, fires no timers, starts no jobs, and passes, accepts and runs no sends.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::export::StateCensus;
use crate::consumer::{StreamOrigin, StreamPosition};
use crate::service::{CallerHeaders, Grant, Request, ServiceError};
use crate::state::data::imported::{ImportStatus, SourcePosition};
use crate::state::data::partition::PartitionState;
use crate::state::data::replies::CallIdentity;
use crate::state::data::rows::{MessageId, Row};
use crate::state::data::sends::SendRow;
use crate::state::partition::durability;
use crate::state::protocol::inspection::{decode, decode_extended, encode};
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::transition::{OwnerResult, TurnCommand, TurnOutcome, TurnStart, UncommittedOutcome};
use crate::state::turns::validation::parse_key;
use crate::types::guard::{self, Guard};

/// The fingerprint of every file without sends, jobs and stream positions. Any other file may follow it.
pub(super) const PLAIN_FILE: u64 = 0;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct ImportId {
    /// A hash of all selected records if they include sends or jobs, and otherwise of the stream positions.
    pub(super) fingerprint: u64,
    pub(super) prefix: String,
}

impl ImportId {
    /// Fails if the partition does not accept this import.
    pub(super) fn check_accepted(&self, has_pending_work: bool, census: &StateCensus) -> Result<(), &'static str> {
        let earlier_fingerprint = census.import_fingerprint.filter(|earlier| *earlier != PLAIN_FILE);
        let is_repeat = earlier_fingerprint == Some(self.fingerprint);

        if has_pending_work && !is_repeat && !census.is_unused() {
            return Err(
                "the file has sends or jobs, which could take effect twice in a ring that is in use; import into a \
                 new ring that runs without --consume",
            );
        }

        if census.has_consumed {
            return Err(
                "the file has stream positions, but the ring has begun to consume a stream, so messages would \
                        be skipped or applied twice; import into a new ring that runs without --consume",
            );
        }

        if earlier_fingerprint.is_some() && !is_repeat {
            return Err(
                "the ring has the stream positions of another export, or has imported other records with sends or \
                 jobs; import into a new ring",
            );
        }

        Ok(())
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ImportStart {
    pub(super) id: ImportId,
    pub(super) start: StreamPosition,
    pub(super) sources: Vec<SourcePosition>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ImportDetails {
    pub(super) origin: Option<StreamOrigin>,
    pub(super) has_pending_work: bool,
}

/// Fails unless the partition has begun to import the file.
fn status_of<'a>(data: &'a PartitionState, grant: &Grant, fingerprint: u64) -> Result<&'a ImportStatus, ServiceError> {
    let status = data.applied.import_status.as_ref().filter(|status| status.fingerprint == fingerprint);

    status.ok_or_else(|| {
        ServiceError::bad_request(format!("partition {} has lost data during the import; repeat it", grant.partition))
    })
}

/// Whether the partition ignores this file with sends or jobs, because they may have taken effect.
pub(super) fn has_imported(data: &PartitionState, grant: &Grant, fingerprint: u64) -> Result<bool, ServiceError> {
    Ok(status_of(data, grant, fingerprint)?.unfinished_prefixes.is_empty() && guard::holds(Guard::ImportOnce))
}

pub(in crate::state) fn begin(
    executor: &TurnExecutor,
    grant: &Grant,
    request: &Request,
    consumes: bool,
) -> OwnerResult {
    if let Some(recorded) = replay(executor, grant, request)? {
        return Ok(recorded);
    }

    let (ImportStart { id, start, sources }, details) = decode_extended(&request.payload)?;
    let ImportDetails { origin, has_pending_work } = details.unwrap_or_default();

    let held = executor.store.owned(grant)?;
    let census = StateCensus::of(&held, grant, "", consumes);
    id.check_accepted(has_pending_work, &census).map_err(ServiceError::bad_request)?;

    if has_pending_work && has_imported(&held.data, grant, id.fingerprint) == Ok(true) {
        return Ok(UncommittedOutcome { outcome: encode(&Some(true)), version: census.version });
    }

    let earlier = status_of(&held.data, grant, id.fingerprint);
    let mut unfinished_prefixes = earlier.map(|status| status.unfinished_prefixes.clone()).unwrap_or_default();
    unfinished_prefixes.insert(id.prefix);

    let own_id = held.origin_id(grant);
    drop(held);

    let status = ImportStatus { fingerprint: id.fingerprint, unfinished_prefixes };
    let mut rows = vec![Row::ImportStatus(status)];
    rows.extend((!sources.is_empty()).then_some(Row::Position(start)));
    rows.extend(sources.into_iter().map(Row::ImportedPosition));

    // A partition with a mark takes no calls while it is importing.
    if has_pending_work {
        rows.push(Row::Send(SendRow::Mark { source: grant.partition, through: MessageId::default() }));
    }

    let has_origin = match origin {
        Some(origin) if origin.id == own_id => true,
        Some(origin) if guard::holds(Guard::PortableIds) => {
            rows.push(Row::Origin(origin));
            true
        }
        _ => false,
    };

    commit(executor, grant, request, rows, encode(&Some(has_origin)))
}

pub(in crate::state) fn finish(executor: &TurnExecutor, grant: &Grant, request: &Request) -> OwnerResult {
    if let Some(recorded) = replay(executor, grant, request)? {
        return Ok(recorded);
    }

    let id: ImportId = decode(&request.payload)?;
    let mut status = status_of(&executor.store.owned(grant)?.data, grant, id.fingerprint)?.clone();

    status.unfinished_prefixes.retain(|prefix| !prefix.starts_with(&id.prefix));
    commit(executor, grant, request, vec![Row::ImportStatus(status)], Ok(Bytes::new()))
}

/// Both steps are deduplicated like calls. A late duplicate of the first would leave the partition importing for good.
fn replay(
    executor: &TurnExecutor,
    grant: &Grant,
    request: &Request,
) -> Result<Option<UncommittedOutcome>, ServiceError> {
    let command = TurnCommand::Write(request.clone(), CallerHeaders::default());

    match executor.start_turn(grant, parse_key(&request.key)?, command)? {
        TurnStart::Replay(recorded) => Ok(Some(recorded)),
        TurnStart::Gone(_) | TurnStart::Run(..) => Ok(None),
    }
}

fn commit(
    executor: &TurnExecutor,
    grant: &Grant,
    request: &Request,
    mut rows: Vec<Row>,
    outcome: TurnOutcome,
) -> OwnerResult {
    durability::check_replicas(grant, executor.commit_rule)?;

    let reply = CallIdentity::of(request).map(|call| call.reply_row(&outcome, executor.dedup_window));
    rows.extend(reply.map(Row::Reply));

    let version = executor.store.commit_rows(grant, rows)?;
    Ok(UncommittedOutcome { outcome, version })
}
