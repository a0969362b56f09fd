//! The owner's side of `nats-ring export` and `import`, and its messages. They are encoded with postcard, so fields can
//! only be appended. Start at `execute`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::data::frozen::KeyItem;
use super::data::imported::{ImportStatus, LanePosition, SourcePosition};
use super::data::rows::{MESSAGE_ID_HEADER, MessageId, OutgoingMessage, Row};
use super::durability;
use super::executor::{TurnExecutor, UncommittedOutcome};
use super::inspection::{decode, decode_extended, encode};
use super::store::HeldPartition;
use super::subjects::message_id;
use crate::consumer::{StreamOrigin, StreamPosition};
use crate::service::{Grant, Request, ServiceError};
use crate::types::{Epoch, RequestId, Version};

/// Takes a prefix, and returns the `StateCensus` of the partition of the call's key.
pub(super) const CENSUS_OPERATION: &str = "$census";
/// Takes an `ExportRequest` for the partition of the call's key. Returns an `ExportResponse`, extended by
/// `ExportedIds`.
pub(super) const EXPORT_OPERATION: &str = "$export";
/// Takes a `PositionImport` for the partition of the call's key, extended by its origin. The empty response is extended
/// by whether the partition has that origin now.
pub(super) const IMPORT_POSITIONS_OPERATION: &str = "$import-positions";
/// Takes a `PositionImportId`, once all states of that import are stored.
pub(super) const FINISH_IMPORT_OPERATION: &str = "$finish-import";
pub(super) const OPERATIONS: [&str; 4] =
    [CENSUS_OPERATION, EXPORT_OPERATION, IMPORT_POSITIONS_OPERATION, FINISH_IMPORT_OPERATION];

/// An owner's summary of a partition's committed data.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StateCensus {
    pub(crate) ring: Uuid,
    pub(crate) version: Version,
    /// The number of selected keys and messages.
    pub(crate) items: u64,
    /// Whether the owner consumes a stream, or an earlier owner has.
    has_consumed: bool,
    /// The owner's epoch, and the oldest one of which the data is known to have a change.
    pub(crate) epoch: Epoch,
    pub(crate) oldest_epoch: Option<Epoch>,
    /// Of the export whose positions the partition has.
    import_fingerprint: Option<u64>,
}

impl StateCensus {
    /// Fails if the partition does not accept the positions of this import.
    #[cfg(feature = "cli")]
    pub(crate) fn check_import(&self, id: &PositionImportId) -> Result<(), &'static str> {
        id.check_accepted(self.has_consumed, self.import_fingerprint)
    }
}

/// Identifies an import of a file that has stream positions.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PositionImportId {
    pub(super) fingerprint: u64,
    pub(super) prefix: String,
}

impl PositionImportId {
    fn check_accepted(&self, has_consumed: bool, earlier_fingerprint: Option<u64>) -> Result<(), &'static str> {
        if has_consumed {
            return Err(
                "the file has stream positions, but the ring has begun to consume a stream, so messages would \
                        be skipped or applied twice; import into a new ring that runs without --consume",
            );
        }

        if earlier_fingerprint.is_some_and(|earlier| earlier != self.fingerprint) {
            return Err("the ring has the stream positions of another export; import into a new ring");
        }

        Ok(())
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExportRequest {
    /// The partition must still have everything that this census has seen.
    pub(super) census: StateCensus,
    pub(super) prefix: String,
    pub(super) after: Option<StateCursor>,
    pub(super) max_bytes: usize,
}

/// A place in the partition as it was at `version`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StateCursor {
    version: Version,
    index: usize,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ExportResponse {
    /// The first page has no items, but the progress if the partition has any.
    Page { progress: Option<StreamProgress>, items: Vec<(Arc<str>, KeyItem)>, next: Option<StateCursor> },
    /// The owner does not have the cursor's version any more, so the partition's pages so far are void.
    Restart,
    /// The partition lacks changes that the census has seen.
    Lost,
}

/// The messages of a stream whose effects an exported partition includes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StreamProgress {
    pub(super) position: StreamPosition,
    pub(super) lanes: Vec<LanePosition>,
    /// The client takes it from `ExportedIds`.
    #[serde(skip)]
    #[cfg_attr(not(feature = "cli"), expect(dead_code))]
    pub(crate) origin: Uuid,
}

/// The data with which a restored ring gives turns their former IDs.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExportedIds {
    pub(super) origin: Uuid,
    /// One for each item of the page.
    pub(super) timers: Vec<Option<RequestId>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PositionImport {
    pub(super) id: PositionImportId,
    pub(super) start: StreamPosition,
    pub(super) sources: Vec<SourcePosition>,
}

/// Executes a request for a whole partition. `consumes` says whether this node consumes a stream.
pub(super) fn execute(
    executor: &TurnExecutor,
    grant: &Grant,
    request: &Request,
    consumes: bool,
) -> Result<UncommittedOutcome, ServiceError> {
    match request.operation.as_str() {
        CENSUS_OPERATION => {
            census(&*executor.store.owned(grant)?, grant, &decode::<String>(&request.payload)?, consumes)
        }
        EXPORT_OPERATION => export(executor, grant, &decode(&request.payload)?, consumes),
        FINISH_IMPORT_OPERATION => finish_import(executor, grant, &decode(&request.payload)?),
        _ => {
            let (import, origin) = decode_extended(&request.payload)?;
            import_positions(executor, grant, import, origin, consumes)
        }
    }
}

fn has_consumed(held: &HeldPartition, consumes: bool) -> bool {
    let applied = &held.data.applied;
    consumes || applied.position.has_advanced() || !applied.marks.is_empty()
}

fn census(
    held: &HeldPartition,
    grant: &Grant,
    prefix: &str,
    consumes: bool,
) -> Result<UncommittedOutcome, ServiceError> {
    let keys = held.data.keys().keys().chain(held.data.outbox().values().map(|message| &message.key));
    let items = keys.filter(|key| key.starts_with(prefix)).count() as u64;
    let version = held.data.version();

    let census = StateCensus {
        ring: grant.token.ring,
        version,
        items,
        has_consumed: has_consumed(held, consumes),
        epoch: grant.epoch(),
        oldest_epoch: held.data.history().first().map(|oldest| oldest.epoch),
        import_fingerprint: held.data.applied.import_status.as_ref().map(|status| status.fingerprint),
    };

    Ok(UncommittedOutcome { outcome: encode(&census), version })
}

fn export(
    executor: &TurnExecutor,
    grant: &Grant,
    request: &ExportRequest,
    consumes: bool,
) -> Result<UncommittedOutcome, ServiceError> {
    let now = executor.store.clock.now();
    let mut held = executor.store.owned(grant)?;
    let origin = held.origin_id(grant);

    let respond = |response: ExportResponse, version| {
        let items = if let ExportResponse::Page { items, .. } = &response { &items[..] } else { &[] };
        let ids = ExportedIds { origin, timers: items.iter().map(|(_, item)| item.timer_id()).collect() };

        Ok(UncommittedOutcome { outcome: encode(&(response, Some(ids))), version })
    };

    if request.census.ring != grant.token.ring || !held.data.includes(request.census.version) {
        return respond(ExportResponse::Lost, held.data.version());
    }

    held.data.applied.check_import_finished().map_err(ServiceError::bad_request)?;

    if !held.data.applied.imported.by_partition().is_empty() {
        return Err(ServiceError::bad_request(format!(
            "partition {} has not reached the stream positions that were imported; export the ring once it has caught \
             up with its stream, which the keys of 'nats-ring state list --failing' prevent",
            grant.partition
        )));
    }

    let version = request.after.map_or(held.data.version(), |cursor| cursor.version);
    let Some(frozen) = held.frozen_at(version, now) else {
        return respond(ExportResponse::Restart, held.data.version());
    };

    let Some(cursor) = request.after else {
        let has_progress = has_consumed(&held, consumes) || frozen.position != StreamPosition::default();
        let progress = has_progress.then(|| StreamProgress {
            position: frozen.position.clone(),
            lanes: frozen.lanes.clone(),
            origin,
        });

        let next = Some(StateCursor { version, index: 0 });
        return respond(ExportResponse::Page { progress, items: Vec::new(), next }, version);
    };

    drop(held);
    let max_bytes = request.max_bytes.min(executor.store.change_max_bytes);
    let (items, next_index) = frozen
        .page(grant, &request.prefix, cursor.index, max_bytes, now, |id, content| export_message(grant, id, content));

    if next_index.is_none() {
        executor.store.slot(grant.partition).lock().drop_frozen(version);
    }

    let next = next_index.map(|index| StateCursor { version, index });
    respond(ExportResponse::Page { progress: None, items, next }, version)
}

/// The message keeps the ID under which this ring publishes it, so that a stream can drop the second copy.
fn export_message(grant: &Grant, id: MessageId, content: &OutgoingMessage) -> KeyItem {
    let mut content = content.clone();
    let own_id = content.headers.iter().position(|(name, _)| name == MESSAGE_ID_HEADER);
    let id = own_id.map_or_else(|| message_id(grant, id), |index| content.headers.remove(index).1);

    KeyItem::Message { id: Some(id), content }
}

fn import_positions(
    executor: &TurnExecutor,
    grant: &Grant,
    PositionImport { id, start, sources }: PositionImport,
    origin: Option<StreamOrigin>,
    consumes: bool,
) -> Result<UncommittedOutcome, ServiceError> {
    let held = executor.store.owned(grant)?;
    let earlier = held.data.applied.import_status.clone();
    let earlier_fingerprint = earlier.as_ref().map(|status| status.fingerprint);

    id.check_accepted(has_consumed(&held, consumes), earlier_fingerprint).map_err(ServiceError::bad_request)?;
    let own_id = held.origin_id(grant);
    drop(held);

    let mut unfinished_prefixes = earlier.map(|status| status.unfinished_prefixes).unwrap_or_default();
    unfinished_prefixes.insert(id.prefix);

    let status = ImportStatus { fingerprint: id.fingerprint, unfinished_prefixes };
    let mut rows = vec![Row::ImportStatus(status), Row::Position(start)];
    rows.extend(sources.into_iter().map(Row::ImportedPosition));

    let has_origin = match origin {
        Some(origin) if origin.id == own_id => true,
        Some(origin) if executor.has_portable_ids() => {
            rows.push(Row::Origin(origin));
            true
        }
        _ => false,
    };

    Ok(UncommittedOutcome { outcome: encode(&Some(has_origin)), ..commit(executor, grant, rows)? })
}

fn finish_import(
    executor: &TurnExecutor,
    grant: &Grant,
    id: &PositionImportId,
) -> Result<UncommittedOutcome, ServiceError> {
    let status = executor.store.owned(grant)?.data.applied.import_status.clone();

    let Some(mut status) = status.filter(|status| status.fingerprint == id.fingerprint) else {
        let message = format!("partition {} has lost data during the import; repeat it", grant.partition);
        return Err(ServiceError::bad_request(message));
    };

    status.unfinished_prefixes.retain(|prefix| !prefix.starts_with(&id.prefix));
    commit(executor, grant, vec![Row::ImportStatus(status)])
}

fn commit(executor: &TurnExecutor, grant: &Grant, rows: Vec<Row>) -> Result<UncommittedOutcome, ServiceError> {
    durability::check_replicas(grant, executor.commit_rule)?;
    let version = executor.store.commit_rows(grant, rows)?;

    Ok(UncommittedOutcome { outcome: encode(&()), version })
}
