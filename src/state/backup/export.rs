//! The owner's side of `nats-ring export`, and its messages. Start at `page`.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::consumer::StreamPosition;
use crate::service::{Grant, ServiceError};
use crate::state::data::frozen::KeyItem;
use crate::state::data::imported::LanePosition;
use crate::state::data::rows::{MESSAGE_ID_HEADER, MessageId, OutgoingMessage};
use crate::state::data::sends::SendMarks;
use crate::state::partition::held::HeldPartition;
use crate::state::protocol::inspection::{decode, encode};
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::store::StateStore;
use crate::state::turns::subjects::message_id;
use crate::state::turns::transition::{OwnerResult, UncommittedOutcome};
use crate::types::{Epoch, RequestId, Version};

const HOLD_MAX: Duration = Duration::from_secs(60);

/// An owner's summary of a partition's committed data.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct StateCensus {
    pub(crate) ring: Uuid,
    pub(crate) version: Version,
    /// The number of selected keys, messages, sends and jobs.
    pub(crate) items: u64,
    /// Whether the owner consumes a stream, or an earlier owner has.
    pub(super) has_consumed: bool,
    /// The owner's epoch, and the oldest one of which the data is known to have a change.
    pub(crate) epoch: Epoch,
    pub(crate) oldest_epoch: Option<Epoch>,
    /// Of the last file whose import the partition has begun.
    pub(super) import_fingerprint: Option<u64>,
    /// Follows the census in a response, and is left out of an export's request.
    #[serde(skip)]
    pub(super) details: CensusDetails,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct CensusDetails {
    has_received_sends: bool,
    pub(super) is_importing: bool,
}

impl StateCensus {
    pub(super) fn of(held: &HeldPartition, grant: &Grant, prefix: &str, consumes: bool) -> Self {
        let data = &held.data;
        let publishers = data.outbox().values().map(|message| &message.key);
        let with_jobs = data.jobs.all().keys().map(|(key, _)| key);
        let keys = data.keys().keys().chain(publishers).chain(data.sends.keys()).chain(with_jobs);

        Self {
            ring: grant.token.ring,
            version: data.version(),
            items: keys.filter(|key| key.starts_with(prefix)).count() as u64,
            has_consumed: has_consumed(held, consumes),
            epoch: grant.epoch(),
            oldest_epoch: data.history().first().map(|oldest| oldest.epoch),
            import_fingerprint: data.applied.import_status.as_ref().map(|status| status.fingerprint),
            details: CensusDetails {
                has_received_sends: !data.sends.marks().is_empty(),
                is_importing: data.is_importing(),
            },
        }
    }

    pub(crate) fn has_received_sends(&self) -> bool {
        self.details.has_received_sends
    }

    /// Whether the partition is like that of a new ring, given a census without a prefix.
    pub(super) fn is_unused(&self) -> bool {
        self.items == 0 && !self.has_consumed && !self.has_received_sends()
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HoldRequest {
    pub(super) export_id: u64,
    /// For how long the partition accepts no sends. Zero ends this export's hold.
    pub(super) duration: Duration,
    /// A frozen copy that the export has yet to read.
    pub(super) retained: Option<StateCursor>,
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
    /// The client takes it from `PageDetails`.
    #[serde(skip)]
    #[cfg_attr(not(feature = "cli"), expect(dead_code))]
    pub(crate) origin: Uuid,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PageDetails {
    /// With this and `timers`, a restored ring gives turns their former IDs.
    pub(super) origin: Uuid,
    /// One for each item of the page.
    pub(super) timers: Vec<Option<RequestId>>,
    /// Only with the first page.
    pub(super) marks: SendMarks,
}

fn has_consumed(held: &HeldPartition, consumes: bool) -> bool {
    let applied = &held.data.applied;
    consumes || applied.position.has_advanced() || !applied.marks.is_empty()
}

pub(in crate::state) fn census(executor: &TurnExecutor, grant: &Grant, payload: &[u8], consumes: bool) -> OwnerResult {
    let prefix: &String = &decode(payload)?;
    let census = StateCensus::of(&*executor.store.owned(grant)?, grant, prefix, consumes);

    // The command of release 0.8 imports no jobs without this.
    let takes_jobs = Some(true);

    Ok(UncommittedOutcome { outcome: encode(&(census, Some(census.details), takes_jobs)), version: census.version })
}

pub(in crate::state) fn hold(store: &StateStore, grant: &Grant, payload: &[u8]) -> OwnerResult {
    let request: HoldRequest = decode(payload)?;
    let now = store.clock.now();
    let mut held = store.owned(grant)?;
    held.holds.insert(request.export_id, now + request.duration.min(HOLD_MAX));

    if let Some(cursor) = request.retained {
        held.frozen_at(cursor.version, now);
    }

    Ok(UncommittedOutcome { outcome: encode(held.data.sends.marks()), version: held.data.version() })
}

pub(in crate::state) fn page(store: &StateStore, grant: &Grant, payload: &[u8], consumes: bool) -> OwnerResult {
    let request: ExportRequest = decode(payload)?;
    let now = store.clock.now();
    let mut held = store.owned(grant)?;
    let origin = held.origin_id(grant);
    let marks = if request.after.is_none() { held.data.sends.marks().clone() } else { SendMarks::new() };

    let respond = |response: ExportResponse, version| {
        let items = if let ExportResponse::Page { items, .. } = &response { &items[..] } else { &[] };
        let details = PageDetails { origin, timers: items.iter().map(|(_, item)| item.timer_id()).collect(), marks };

        Ok(UncommittedOutcome { outcome: encode(&(response, Some(details))), version })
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
    let max_bytes = request.max_bytes.min(store.change_max_bytes);
    let (items, next_index) = frozen
        .page(grant, &request.prefix, cursor.index, max_bytes, now, |id, content| export_message(grant, id, content));

    if next_index.is_none() {
        store.slot(grant.partition).lock().drop_frozen(version);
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
