//! Stores one record of an import, between two turns of its key. Start at `store`.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::import::has_imported;
use crate::service::{Grant, Request, ServiceError};
use crate::state::api::handler::TurnOutput;
use crate::state::api::turn::{TimerUpdate, TurnEffects, Update};
use crate::state::data::frozen::{JobItem, KeyItem, SendItem};
use crate::state::data::job::{JobStatus, KeyJob};
use crate::state::data::partition::KeyEntry;
use crate::state::data::rows::{MESSAGE_ID_HEADER, OutgoingMessage, Row};
use crate::state::data::sends::{KeySend, SendRow};
use crate::state::data::timers::TIMER_DELAY_MAX;
use crate::state::partition::commit::check_size;
use crate::state::partition::durability;
use crate::state::protocol::inspection::{decode_extended, encode};
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::subjects::{check_message_id, parse_message_id};
use crate::state::turns::transition::{OpenTurn, OwnerResult, UncommittedOutcome};
use crate::state::turns::validation::parse_key;
use crate::types::guard::{self, Guard};
use crate::types::{ErrorCode, RequestId};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ImportRequest {
    pub(super) item: KeyItem,
    pub(super) overwrite: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct RecordDetails {
    pub(super) timer_id: Option<RequestId>,
    /// That of the file, if it has sends or jobs.
    pub(super) fingerprint: Option<u64>,
}

pub(in crate::state) async fn store(
    executor: &TurnExecutor,
    grant: &Grant,
    key: Arc<str>,
    turn: &OpenTurn,
    request: &Request,
) -> OwnerResult {
    let (ImportRequest { item, overwrite }, details) = decode_extended(&request.payload)?;
    let RecordDetails { timer_id, fingerprint } = details.unwrap_or_default();

    durability::admit_write(grant, executor.commit_rule, request.payload.len(), request.remaining).await?;

    let is_ignored = match fingerprint {
        Some(fingerprint) => has_imported(&executor.store.owned(grant)?.data, grant, fingerprint)?,
        None => false,
    };

    // A file with jobs goes only into an unused ring, so any job that the key has then comes from that file.
    let owns_jobs = fingerprint.is_none();
    let exists = match &executor.store.owned(grant)?.data {
        data if owns_jobs => data.has_key(&key),
        data => data.keys().contains_key(&key),
    };

    let entry_effects = |state, timers| TurnEffects { cancels_jobs: owns_jobs, ..entry_effects(state, timers) };

    let is_kept = exists && !overwrite;
    let differs = is_kept && !is_ignored && differs_from(&item, executor.store.owned(grant)?.data.keys().get(&key));

    let effects = match item {
        _ if is_ignored => None,
        KeyItem::Entry { .. } | KeyItem::TimedEntry { .. } if is_kept => None,
        KeyItem::Entry { state, timer, .. } => {
            Some(entry_effects(state, vec![TimerUpdate { name: None, delay: timer, id: timer_id }]))
        }
        KeyItem::TimedEntry { state, timers } => Some(entry_effects(state, timers)),
        KeyItem::Message { id, .. } if is_queued(executor, grant, &key, id.as_deref())? => None,
        KeyItem::Message { id, content } => {
            Some(message_effects(executor, id, content).map_err(ServiceError::bad_request)?)
        }
        KeyItem::Job(item) => {
            let stored = store_job(executor, grant, key, turn, item);
            return stored.map_err(|error| explain_failure(executor, grant, request.payload.len(), error));
        }
        KeyItem::Send(item) => {
            let bytes = key.len() + item.peer.len() + item.body.len();
            check_size("the send's names and body", bytes, executor.store.change_max_bytes)?;

            return store_send(executor, grant, key, item, fingerprint.unwrap_or_default());
        }
    };

    let reply = encode(&(effects.is_some(), Some(differs)))?;
    let output = TurnOutput { reply, effects: effects.unwrap_or_default() };
    let finished = executor.finish_turn(grant, turn, Ok(output));

    finished.map_err(|error| explain_failure(executor, grant, request.payload.len(), error))
}

/// Whether the item is an entry with another state or other timers than the key has. The times of timers do not count,
/// because each import converts them to delays.
fn differs_from(item: &KeyItem, existing: Option<&KeyEntry>) -> bool {
    let (state, timers) = match item {
        KeyItem::Entry { state, timer, .. } => (state, BTreeSet::from_iter(timer.map(|_| None))),
        KeyItem::TimedEntry { state, timers } => (state, timers.iter().map(|timer| timer.name.as_deref()).collect()),
        KeyItem::Message { .. } | KeyItem::Send(_) | KeyItem::Job(_) => return false,
    };

    existing.is_none_or(|entry| {
        let own_timers = BTreeSet::from_iter(entry.timers.all().iter().map(|timer| timer.name.as_deref()));

        entry.state != *state || own_timers != timers
    })
}

fn entry_effects(state: Option<Arc<str>>, mut timers: Vec<TimerUpdate>) -> TurnEffects {
    for timer in &mut timers {
        timer.delay = timer.delay.map(|delay| delay.min(TIMER_DELAY_MAX));

        if !guard::holds(Guard::PortableIds) {
            timer.id = None;
        }
    }

    timers.insert(0, TimerUpdate::new(None, None));
    let state = state.map_or(Update::Clear, Update::Set);

    TurnEffects { state, cancels_named_timers: true, timers, ..TurnEffects::default() }
}

fn message_effects(
    executor: &TurnExecutor,
    id: Option<String>,
    mut content: OutgoingMessage,
) -> Result<TurnEffects, String> {
    executor.publish_rules.check(&content)?;

    if let Some(id) = id {
        check_message_id(&id)?;
        content.headers.push((MESSAGE_ID_HEADER.to_owned(), id));
    }

    Ok(TurnEffects { messages: vec![content], is_import: true, ..TurnEffects::default() })
}

/// Whether the key has an unpublished message with this ID.
fn is_queued(executor: &TurnExecutor, grant: &Grant, key: &str, wanted_id: Option<&str>) -> Result<bool, ServiceError> {
    let Some(wanted_id) = wanted_id else { return Ok(false) };
    let held = executor.store.owned(grant)?;

    let with_generated_id = parse_message_id(grant, wanted_id).and_then(|id| held.data.outbox().get(&id));
    Ok(with_generated_id.is_some_and(|message| *message.key == *key) || held.data.has_message(key, wanted_id))
}

/// A repeat replaces the job, which cannot have started, because its partition is importing.
fn store_job(executor: &TurnExecutor, grant: &Grant, key: Arc<str>, turn: &OpenTurn, item: JobItem) -> OwnerResult {
    let JobItem { name, id, spec, failures, outcome } = item;
    spec.check(&name).map_err(ServiceError::bad_request)?;

    let id = id.unwrap_or_else(|| RequestId::generate(&executor.rng));
    let job = KeyJob { key, name, id, spec, trace: None };
    let status = JobStatus { failures, outcome, ..JobStatus::default() };

    let output =
        TurnOutput { reply: encode(&true)?, effects: TurnEffects { is_import: true, ..TurnEffects::default() } };
    let (outcome, mut change) = turn.decide(Ok(output), executor.dedup_window)?;
    change.jobs.push((job, status));

    let version = executor.store.commit_turn(grant, turn, change)?;
    Ok(UncommittedOutcome { outcome, version })
}

/// A send's position is that in its file, so a repeat replaces it.
fn store_send(executor: &TurnExecutor, grant: &Grant, key: Arc<str>, item: SendItem, fingerprint: u64) -> OwnerResult {
    let SendItem { is_outgoing, peer, operation, body, id, position } = item;
    let peer = parse_key(peer.as_bytes())?;
    let (from, to) = if is_outgoing { (key, peer) } else { (peer, key) };
    let target = executor.partition_for(&to)?;

    let id = id.unwrap_or_else(|| RequestId::generate(&executor.rng));
    let send = Arc::new(KeySend { from, to, operation, body, id, trace: None });
    let row =
        if is_outgoing { SendRow::Outgoing { target, position, send } } else { SendRow::Received { position, send } };

    // Another run of the import may have finished meanwhile.
    let held = executor.store.owned(grant)?;
    if has_imported(&held.data, grant, fingerprint)? {
        return Ok(UncommittedOutcome { outcome: encode(&false), version: held.data.version() });
    }

    let room = executor.store.account.backlogs().room();
    if room.used_bytes >= room.bound_bytes() {
        let message = format!(
            "the waiting sends do not fit in the {} bytes that a node has for them; raise --memory on all nodes, and \
             repeat the import",
            room.bound_bytes()
        );

        return Err(ServiceError::new(ErrorCode::TooLarge, message));
    }

    let version = executor.store.commit_rows_to(held, grant, vec![Row::Send(row)])?;
    Ok(UncommittedOutcome { outcome: encode(&true), version })
}

/// A partition that is full of state and jobs alone stays so, and the importer must not wait for room.
fn explain_failure(executor: &TurnExecutor, grant: &Grant, record_bytes: usize, error: ServiceError) -> ServiceError {
    let Ok(usage) = executor.store.owned(grant).map(|held| held.data.usage()) else { return error };

    let lasting_bytes = usage.key_bytes + usage.job_bytes;
    let has_temporary_data = usage.total_bytes() > lasting_bytes;
    let fits_beside_state = lasting_bytes + record_bytes as u64 <= executor.store.quota_bytes();

    if error.code != ErrorCode::Overloaded.as_str() || has_temporary_data && fits_beside_state {
        return error;
    }

    no_room(executor, grant, lasting_bytes)
}

fn no_room(executor: &TurnExecutor, grant: &Grant, used_bytes: u64) -> ServiceError {
    let quota = executor.store.account.quota();
    let nodes = quota.set_by.map_or("all nodes".to_owned(), |node| format!("node '{node}', which has the smallest"));

    let message = format!(
        "the record does not fit in partition {}, which uses {used_bytes} of its quota of {} bytes; raise \
         --state-quota on {nodes}, or --memory if that is not set, and repeat the import",
        grant.partition, quota.bytes
    );

    ServiceError::new(ErrorCode::TooLarge, message)
}
