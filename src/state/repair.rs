//! The changes that an operator makes to one key. Each runs between two turns, and does not wait for a timer, because
//! it may be meant to remove one that hangs. Start at `TurnExecutor::repair`.

use std::sync::Arc;

use serde_json::value::RawValue;

use super::data::change::{FinishedTurn, TIMER_DELAY_MAX};
use super::data::frozen::KeyItem;
use super::data::partition::KeyEntry;
use super::data::replies::CallIdentity;
use super::data::rows::{MESSAGE_ID_HEADER, MessageId};
use super::durability;
use super::executor::{CallStart, TurnExecutor, UncommittedOutcome, parse_key};
use super::handler::TurnOutput;
use super::inspection::{self, DELETE_OPERATION, IMPORT_OPERATION, ImportRequest, SET_OPERATION, SKIP_OPERATION};
use super::subjects::{check_message_id, parse_message_id};
use super::turn::{TurnEffects, Update};
use crate::service::{Grant, Request, ServiceError};
use crate::types::ErrorCode;

pub(super) const OPERATIONS: [&str; 4] = [SET_OPERATION, DELETE_OPERATION, SKIP_OPERATION, IMPORT_OPERATION];

impl TurnExecutor {
    /// Executes one of `OPERATIONS`. It is deduplicated like a call, because a late duplicate would undo newer turns.
    pub(super) async fn repair(&self, grant: &Grant, request: &Request) -> Result<UncommittedOutcome, ServiceError> {
        let key = parse_key(&request.key)?;
        let identity = CallIdentity::of(request);

        let entry = match self.begin_call(grant, &key, identity.as_ref())? {
            CallStart::Replay(recorded) => return Ok(recorded),
            CallStart::Run(entry) => entry,
        };

        if request.operation == IMPORT_OPERATION {
            return self.import(grant, key, &entry, request).await;
        }

        durability::check_replicas(grant, self.commit_rule)?;

        let output = match request.operation.as_str() {
            SET_OPERATION => plan_replacement(&request.payload)?,
            DELETE_OPERATION => self.plan_deletion(grant, &key, &entry, inspection::decode(&request.payload)?)?,
            _ => self.plan_skip(grant, &key)?,
        };

        let changes_state = output.effects.state != Update::Keep;
        let finished = self.finish_call(grant, Arc::clone(&key), identity, Ok(output))?;

        if changes_state {
            self.handler.on_repair(&key);
            self.store.slot(grant.partition).lock().data.timers.retry_now(&key, self.store.clock.now());
        }

        Ok(finished)
    }

    fn plan_deletion(
        &self,
        grant: &Grant,
        key: &str,
        entry: &KeyEntry,
        discards_messages: bool,
    ) -> Result<TurnOutput, ServiceError> {
        let has_messages = discards_messages && self.store.owned(grant)?.data.messages_of(key).next().is_some();
        let reply = inspection::encode(&(!entry.is_empty() || has_messages))?;
        let effects =
            TurnEffects { state: Update::Clear, timer: Update::Clear, discards_messages, ..TurnEffects::default() };

        Ok(TurnOutput { reply, effects })
    }

    /// Only a message that has failed is discarded, because any other may be about to be stored.
    fn plan_skip(&self, grant: &Grant, key: &str) -> Result<TurnOutput, ServiceError> {
        let held = self.store.owned(grant)?;
        let has_failed = |id: &MessageId| held.failed_messages.get(id).is_some_and(|failure| failure.was_sent);
        let skipped_message = held.data.messages_of(key).next().filter(has_failed);

        if let Some(message) = skipped_message.and_then(|id| held.data.outbox().get(&id)) {
            let subject = &message.content.subject;
            let body = String::from_utf8_lossy(&message.content.body);

            tracing::warn!(?key, ?subject, body = ?format!("{body:.1024}"), "skipping a message at an operator's request");
        }

        let reply = inspection::encode(&skipped_message.is_some())?;
        Ok(TurnOutput { reply, effects: TurnEffects { skipped_message, ..TurnEffects::default() } })
    }

    /// Stores an exported state and timer, or adds an exported message.
    async fn import(
        &self,
        grant: &Grant,
        key: Arc<str>,
        entry: &KeyEntry,
        request: &Request,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let (ImportRequest { mut item, overwrite }, timer_id) = inspection::decode_extended(&request.payload)?;
        item.set_timer_id(timer_id);

        durability::admit_write(grant, self.commit_rule, request.payload.len(), request.remaining).await?;

        let is_stored = match &item {
            KeyItem::Entry { .. } => overwrite || entry.is_empty(),
            KeyItem::Message { id, .. } => !self.is_queued(grant, &key, id.as_deref())?,
        };

        let effects = match is_stored {
            true => self.effects_of(item).map_err(ServiceError::bad_request)?,
            false => TurnEffects::default(),
        };

        let outcome = inspection::encode(&is_stored);
        let reply = CallIdentity::of(request).map(|call| self.reply_row(call, &outcome));
        let committed = self.store.commit(grant, FinishedTurn { key, effects, reply, mark: None });
        let version = committed.map_err(|error| self.import_failure(grant, request.payload.len(), error))?;

        Ok(UncommittedOutcome { outcome, version })
    }

    /// Whether the key has an unpublished message with this ID.
    fn is_queued(&self, grant: &Grant, key: &str, wanted_id: Option<&str>) -> Result<bool, ServiceError> {
        let Some(wanted_id) = wanted_id else { return Ok(false) };
        let held = self.store.owned(grant)?;

        let with_generated_id = parse_message_id(grant, wanted_id).and_then(|id| held.data.outbox().get(&id));
        Ok(with_generated_id.is_some_and(|message| *message.key == *key) || held.data.has_message(key, wanted_id))
    }

    /// A partition that is full of state alone stays so, and the importer must not wait for room.
    fn import_failure(&self, grant: &Grant, record_bytes: usize, error: ServiceError) -> ServiceError {
        let Ok(usage) = self.store.owned(grant).map(|held| held.data.usage()) else { return error };

        let has_temporary_data = usage.total_bytes() > usage.key_bytes;
        let fits_beside_state = usage.key_bytes + record_bytes as u64 <= self.store.quota_bytes();

        if error.code != ErrorCode::Overloaded.as_str() || has_temporary_data && fits_beside_state {
            return error;
        }

        let message = format!(
            "the record does not fit in partition {}, which uses {} of its quota of {} bytes; raise \
             --state-quota on all nodes, or --memory if that is not set, and repeat the import",
            grant.partition,
            usage.key_bytes,
            self.store.quota_bytes()
        );

        ServiceError::new(ErrorCode::TooLarge, message)
    }

    fn effects_of(&self, item: KeyItem) -> Result<TurnEffects, String> {
        match item {
            KeyItem::Entry { state, timer, timer_id } => Ok(TurnEffects {
                state: state.map_or(Update::Clear, Update::Set),
                timer: timer.map_or(Update::Clear, |delay| Update::Set(delay.min(TIMER_DELAY_MAX))),
                timer_id: if timer_id.is_some() && self.has_portable_ids() { timer_id } else { None },
                ..TurnEffects::default()
            }),
            KeyItem::Message { id, mut content } => {
                self.publish_rules.check(&content)?;

                if let Some(id) = id {
                    check_message_id(&id)?;
                    content.headers.push((MESSAGE_ID_HEADER.to_owned(), id));
                }

                Ok(TurnEffects { messages: vec![content], ..TurnEffects::default() })
            }
        }
    }
}

fn plan_replacement(payload: &[u8]) -> Result<TurnOutput, ServiceError> {
    let invalid = |error| ServiceError::bad_request(format!("not executed: the state is not valid JSON: {error}"));

    let text = payload.strip_prefix("\u{feff}".as_bytes()).unwrap_or(payload);
    let state = serde_json::from_slice::<&RawValue>(text).map_err(invalid)?.get();

    // A script whose filter has found nothing would otherwise erase the state.
    if state == "null" {
        return Err(ServiceError::bad_request("not executed: a state cannot be null"));
    }

    let effects = TurnEffects { state: Update::Set(state.into()), ..TurnEffects::default() };
    Ok(TurnOutput { reply: inspection::encode(&())?, effects })
}
