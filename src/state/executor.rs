//! Runs one turn at the key's owner. The ring passes the requests of a key here one at a time.
//!
//! 1. A retry of an executed call gets the recorded outcome.
//! 2. Otherwise the handler runs on a copy of the state.
//! 3. Its result is applied and appended to the replication log as one change. The key's next turn can then start.
//! 4. The response waits until the replicas have every change that the turn has seen or made.
//!
//! The next handler may therefore see uncommitted state, but a caller never does. Start at `TurnExecutor::execute`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::data::change::{FinishedTurn, TIMER_DELAY_MAX};
use super::data::frozen::KeyItem;
use super::data::partition::{KeyEntry, Timer};
use super::data::replies::{CallIdentity, GENERATED_RETENTION};
use super::data::rows::{MESSAGE_ID_HEADER, ReplyRow, remaining_ms};
use super::durability::{self, CommitRule};
use super::full_reply::{CallerDetails, bare_outcome};
use super::handler::{RawHandler, TurnEvent, TurnInput, TurnOutput};
use super::inspection::{
    self, DELETE_OPERATION, GET_OPERATION, IMPORT_OPERATION, ImportRequest, LIST_OPERATION, SKIP_OPERATION,
    time_to_timer,
};
use super::stats::Counters;
use super::store::StateStore;
use super::subjects::{PublishRules, check_message_id, parse_message_id};
use super::turn::{TurnEffects, Update};
use crate::rpc::Rejection;
use crate::service::{Form, Grant, Request, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{ErrorCode, Executed, RandomSource, RequestId, Version};

/// Fires the key's timer if it is due, and otherwise does nothing.
pub(super) const TIMER_OPERATION: &str = "$timer";
/// Runs the turn of a stream message that the owner's consumer has offered.
pub(super) const MESSAGE_OPERATION: &str = "$message";
const KEY_MAX_BYTES: usize = 1024;

/// An outcome that may be shown once all changes up to `version` are committed.
pub(super) struct UncommittedOutcome {
    pub(super) outcome: Result<Bytes, ServiceError>,
    pub(super) version: Version,
}

/// A call for the handler.
struct Call {
    key: Arc<str>,
    request: Request,
    caller: CallerDetails,
}

/// How a call begins.
enum CallStart {
    Replay(UncommittedOutcome),
    Run(KeyEntry),
}

pub(super) struct TurnExecutor {
    pub(super) store: Arc<StateStore>,
    pub(super) handler: Arc<dyn RawHandler>,
    pub(super) publish_rules: PublishRules,
    pub(super) commit_rule: CommitRule,
    /// How long the reply to a caller's request ID is retained.
    pub(super) dedup_window: Duration,
    pub(super) rng: RandomSource,
    pub(super) counters: Counters,
}

impl TurnExecutor {
    pub(super) fn is_read(&self, operation: &str) -> bool {
        matches!(operation, GET_OPERATION | LIST_OPERATION) || self.handler.is_read(operation)
    }

    /// Runs steps 1 to 3.
    ///
    /// # Errors
    /// The request changed and recorded nothing.
    pub(super) async fn execute(
        &self,
        grant: &Grant,
        mut request: Request,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let key = parse_key(&request.key)?;

        // An operator's request does not wait for a timer, because it may be meant to remove one that hangs.
        match (request.operation.as_str(), request.form) {
            (GET_OPERATION | LIST_OPERATION, Form::Native) => return self.inspect(grant, &key, &request),
            (DELETE_OPERATION, Form::Native) => return self.delete(grant, key, &request),
            (SKIP_OPERATION, Form::Native) => return self.skip_message(grant, key, &request),
            (IMPORT_OPERATION, Form::Native) => return self.import(grant, key, &request).await,
            (TIMER_OPERATION, Form::Native) => return self.fire_timer(grant, key, request.remaining).await,
            _ => {}
        }

        // A key whose queue is always full would starve its timer. `timer_task` retries and reports a failure.
        if self.store.owned(grant)?.data.timers.take_crowded_out(&key) {
            let _ = Box::pin(self.fire_timer(grant, Arc::clone(&key), request.remaining)).await;
        }

        if request.operation == MESSAGE_OPERATION && request.form == Form::Native {
            return self.apply_message(grant, key, &request).await;
        }

        let caller = CallerDetails::take_from(&mut request)?;
        self.decide_call(grant, Call { key, request, caller }).await
    }

    /// Runs a call, and gives its outcome the form that its caller takes.
    async fn decide_call(&self, grant: &Grant, call: Call) -> Result<UncommittedOutcome, ServiceError> {
        let is_read = self.handler.is_read(&call.request.operation);
        let is_ring_retry = call.request.form == Form::Native && call.request.once.is_some_and(|dedup| dedup.again);
        let takes_full_reply = call.caller.takes_full_reply;

        let mut finished = if is_read { self.read(grant, call).await? } else { self.write(grant, call).await? };
        if !takes_full_reply {
            finished.outcome = finished.outcome.and_then(bare_outcome);
        }

        // The router need not wait for its unanswered attempts, because they would get the recorded rejection too.
        if is_ring_retry
            && !is_read
            && let Err(rejection) = &mut finished.outcome
            && is_rejection(rejection)
        {
            Rejection::mark_final(rejection);
        }

        Ok(finished)
    }

    async fn write(&self, grant: &Grant, call: Call) -> Result<UncommittedOutcome, ServiceError> {
        let Call { key, request, caller } = call;
        let identity = CallIdentity::of(&request).map(|identity| identity.with_headers(&caller.headers));

        // A recorded outcome comes before every check, so that an executed call is never reported as not executed.
        let entry = match self.begin_call(grant, &key, identity.as_ref())? {
            CallStart::Replay(recorded) => return Ok(recorded),
            CallStart::Run(entry) => entry,
        };

        self.handler.check_operation(&request.operation)?;

        let change_bytes = request.payload.len() + entry.state.as_deref().map_or(0, str::len);
        durability::admit_write(grant, self.commit_rule, change_bytes, request.remaining).await?;

        let given_id = identity.map(|call| call.dedup.id);
        let callers_id = given_id.filter(|id| !id.is_generated());
        let attempt = match callers_id {
            Some(id) => self.store.owned(grant)?.attempts.start(id),
            None => 1,
        };

        let id = given_id.unwrap_or_else(|| RequestId::generate(&self.rng));
        let input = self.input(&key, id, attempt, entry, TurnEvent::Call(request, caller.headers));
        let result = self.handler.run(input).await;
        let finished = self.finish_call(grant, key, identity, result)?;

        if let Some(id) = callers_id {
            self.store.slot(grant.partition).lock().attempts.finish(id);
        }

        Ok(finished)
    }

    fn begin_call(&self, grant: &Grant, key: &str, identity: Option<&CallIdentity>) -> Result<CallStart, ServiceError> {
        let held = self.store.owned(grant)?;
        let recorded = match identity {
            Some(call) if guard::holds(Guard::ReplayReplies) => held.data.replies.look_up(call)?,
            _ => None,
        };

        let Some(recorded) = recorded else { return Ok(CallStart::Run(held.data.entry(key))) };

        self.counters.replays.fetch_add(1, Ordering::Relaxed);
        let outcome = recorded.clone().map(Bytes::from).map_err(|rejection| *rejection);

        Ok(CallStart::Replay(UncommittedOutcome { outcome, version: held.data.version() }))
    }

    /// Commits the effects of a call, with its reply or rejection.
    fn finish_call(
        &self,
        grant: &Grant,
        key: Arc<str>,
        identity: Option<CallIdentity>,
        result: Result<TurnOutput, ServiceError>,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let (outcome, effects) = match result {
            Ok(output) => {
                self.check_output(&output)?;
                (Ok(output.reply), output.effects)
            }
            Err(error) if is_rejection(&error) => (Err(error), TurnEffects::default()),
            Err(failure) => return Err(failure),
        };

        let reply = identity.map(|call| self.reply_row(call, &outcome));
        let version = self.store.commit(grant, FinishedTurn { key, effects, reply, mark: None })?;
        self.counters.calls.fetch_add(1, Ordering::Relaxed);

        Ok(UncommittedOutcome { outcome, version })
    }

    fn reply_row(&self, call: CallIdentity, outcome: &Result<Bytes, ServiceError>) -> ReplyRow {
        let id = call.dedup.id;
        let retention = if id.is_generated() { GENERATED_RETENTION } else { self.dedup_window };
        let outcome = outcome.as_deref().map(Box::from).map_err(|rejection| Box::new(rejection.clone()));

        ReplyRow { id, fingerprint: call.fingerprint, age_ms: 0, remaining_ms: remaining_ms(retention), outcome }
    }

    /// Runs an operation that is declared as a read. It records nothing.
    async fn read(&self, grant: &Grant, call: Call) -> Result<UncommittedOutcome, ServiceError> {
        let Call { key, request, caller } = call;
        let (entry, version) = self.current_entry(grant, &key)?;
        let operation = request.operation.clone();
        let state = entry.state.clone();

        let id = RequestId::generate(&self.rng);
        let input = self.input(&key, id, 1, entry, TurnEvent::Call(request, caller.headers));
        let result = self.handler.run(input).await;

        if let Ok(output) = &result {
            self.check_output(output)?;

            if has_effect(&output.effects, state.as_deref()) {
                return Err(ServiceError::internal(format!(
                    "nothing was changed: '{operation}' is declared as a read, but tried to change the state or timer, \
                     or to publish"
                )));
            }
        }

        self.counters.calls.fetch_add(1, Ordering::Relaxed);
        Ok(UncommittedOutcome { outcome: result.map(|output| output.reply), version })
    }

    async fn fire_timer(
        &self,
        grant: &Grant,
        key: Arc<str>,
        remaining: Duration,
    ) -> Result<UncommittedOutcome, ServiceError> {
        // A turn that was ahead in the key's queue may have cancelled or replaced the timer.
        let (mut entry, version) = self.current_entry(grant, &key)?;
        let is_due = |timer: &Timer| timer.due_at <= self.store.clock.now() || !guard::holds(Guard::TimerRecheck);
        let Some(timer) = entry.timer.take().filter(is_due) else {
            return Ok(UncommittedOutcome { outcome: Ok(Bytes::new()), version });
        };

        durability::admit_write(grant, self.commit_rule, entry.state.as_deref().map_or(0, str::len), remaining).await?;

        let attempt = self.store.owned(grant)?.data.timers.start_turn(&key);

        let name = format!("{}/{}/{}", grant.token.ring, grant.partition, timer.set_by);
        let id = RequestId::from_u128(xxh3_128(name.as_bytes()));
        let output = self.handler.run(self.input(&key, id, attempt, entry, TurnEvent::Timer)).await?;
        self.check_output(&output)?;

        let mut effects = output.effects;
        if effects.timer == Update::Keep {
            effects.timer = Update::Clear;
        }

        let version = self.store.commit(grant, FinishedTurn { key, effects, reply: None, mark: None })?;
        self.counters.timers_fired.fetch_add(1, Ordering::Relaxed);

        Ok(UncommittedOutcome { outcome: Ok(Bytes::new()), version })
    }

    async fn apply_message(
        &self,
        grant: &Grant,
        key: Arc<str>,
        request: &Request,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let ticket = inspection::decode(&request.payload)?;
        let (message, entry, version, mark) = {
            let held = self.store.owned(grant)?;
            let message = held.offered_message(ticket)?;

            (Arc::clone(message), held.data.entry(&key), held.data.version(), held.mark_for(message))
        };

        if mark.is_none() {
            return Ok(UncommittedOutcome { outcome: Ok(Bytes::new()), version });
        }

        let change_bytes = message.payload.len() + entry.state.as_deref().map_or(0, str::len);
        durability::admit_write(grant, self.commit_rule, change_bytes, request.remaining).await?;

        let identity = [message.timestamp_nanos.to_le_bytes(), message.sequence.to_le_bytes()];
        let id = RequestId::from_u128(xxh3_128(identity.as_flattened()) ^ grant.token.ring.as_u128());
        let input = self.input(&key, id, message.attempt, entry, TurnEvent::Message(message));
        let mut output = self.handler.run(input).await?;
        self.check_output(&output)?;

        // A rebuild of lost state repeats the turn at another version, and must publish with the same IDs.
        for (index, published) in output.effects.messages.iter_mut().enumerate() {
            published.headers.push((MESSAGE_ID_HEADER.to_owned(), format!("{id}.{index}")));
        }

        let held = self.store.owned(grant)?;
        held.offered_message(ticket)?;
        let version =
            self.store.commit_to(held, grant, FinishedTurn { key, effects: output.effects, reply: None, mark })?;

        Ok(UncommittedOutcome { outcome: Ok(Bytes::new()), version })
    }

    fn inspect(&self, grant: &Grant, key: &str, request: &Request) -> Result<UncommittedOutcome, ServiceError> {
        let now = self.store.clock.now();
        let held = self.store.owned(grant)?;

        let response = if request.operation == GET_OPERATION {
            inspection::encode(&inspection::get(&held.data, key, now))?
        } else {
            let listing = inspection::decode(&request.payload)?;
            inspection::encode(&inspection::list(&held.data, &listing, self.store.change_max_bytes, now))?
        };

        Ok(UncommittedOutcome { outcome: Ok(response), version: held.data.version() })
    }

    /// An operator's deletion is deduplicated like a call, because a late duplicate would delete newer state.
    fn delete(&self, grant: &Grant, key: Arc<str>, request: &Request) -> Result<UncommittedOutcome, ServiceError> {
        let discards_messages: bool = inspection::decode(&request.payload)?;
        let identity = CallIdentity::of(request);

        let entry = match self.begin_call(grant, &key, identity.as_ref())? {
            CallStart::Replay(recorded) => return Ok(recorded),
            CallStart::Run(entry) => entry,
        };

        durability::check_replicas(grant, self.commit_rule)?;

        let has_messages = discards_messages && self.store.owned(grant)?.data.messages_of(&key).next().is_some();
        let reply = inspection::encode(&(!entry.is_empty() || has_messages))?;
        let effects =
            TurnEffects { state: Update::Clear, timer: Update::Clear, discards_messages, ..TurnEffects::default() };

        self.finish_call(grant, key, identity, Ok(TurnOutput { reply, effects }))
    }

    /// Only a message that has failed is discarded, because any other may be about to be stored. It is deduplicated
    /// like a call.
    fn skip_message(
        &self,
        grant: &Grant,
        key: Arc<str>,
        request: &Request,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let identity = CallIdentity::of(request);
        if let CallStart::Replay(recorded) = self.begin_call(grant, &key, identity.as_ref())? {
            return Ok(recorded);
        }

        durability::check_replicas(grant, self.commit_rule)?;

        let held = self.store.owned(grant)?;
        let skipped_message = held.data.messages_of(&key).next().filter(|id| held.failed_messages.contains(id));

        if let Some(message) = skipped_message.and_then(|id| held.data.outbox().get(&id)) {
            let subject = &message.content.subject;
            let body = String::from_utf8_lossy(&message.content.body);

            tracing::warn!(?key, ?subject, body = ?format!("{body:.1024}"), "skipping a message at an operator's request");
        }

        drop(held);

        let reply = inspection::encode(&skipped_message.is_some())?;
        let effects = TurnEffects { skipped_message, ..TurnEffects::default() };

        self.finish_call(grant, key, identity, Ok(TurnOutput { reply, effects }))
    }

    /// Stores an exported state and timer, or adds an exported message. It is deduplicated like a call.
    async fn import(
        &self,
        grant: &Grant,
        key: Arc<str>,
        request: &Request,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let ImportRequest { item, overwrite } = inspection::decode(&request.payload)?;
        let identity = CallIdentity::of(request);

        let entry = match self.begin_call(grant, &key, identity.as_ref())? {
            CallStart::Replay(recorded) => return Ok(recorded),
            CallStart::Run(entry) => entry,
        };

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
        let reply = identity.map(|call| self.reply_row(call, &outcome));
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
            KeyItem::Entry { state, timer } => Ok(TurnEffects {
                state: state.map_or(Update::Clear, Update::Set),
                timer: timer.map_or(Update::Clear, |delay| Update::Set(delay.min(TIMER_DELAY_MAX))),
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

    /// The key's entry, and the version that it depends on.
    fn current_entry(&self, grant: &Grant, key: &str) -> Result<(KeyEntry, Version), ServiceError> {
        let held = self.store.owned(grant)?;
        Ok((held.data.entry(key), held.data.version()))
    }

    fn input(&self, key: &Arc<str>, id: RequestId, attempt: u32, entry: KeyEntry, event: TurnEvent) -> TurnInput {
        let timer = entry.timer.and_then(|_| time_to_timer(&entry, self.store.clock.now()));
        TurnInput { key: Arc::clone(key), id, attempt, state: entry.state, timer, event }
    }

    fn check_output(&self, output: &TurnOutput) -> Result<(), ServiceError> {
        let max_bytes = self.store.change_max_bytes;
        if output.reply.len() > max_bytes {
            let size = output.reply.len();
            let message =
                format!("nothing was changed: the reply has {size} bytes, over the limit of {max_bytes} bytes");
            return Err(ServiceError::new(ErrorCode::TooLarge, message));
        }

        if matches!(output.effects.timer, Update::Set(delay) if delay > TIMER_DELAY_MAX) {
            return Err(ServiceError::internal("nothing was changed: the timer is more than ten years from now"));
        }

        for message in &output.effects.messages {
            let checked = self.publish_rules.check(message);
            checked.map_err(|reason| ServiceError::internal(format!("nothing was changed: {reason}")))?;
        }

        Ok(())
    }
}

fn parse_key(key: &[u8]) -> Result<Arc<str>, ServiceError> {
    let invalid = || ServiceError::bad_request(format!("a key must be UTF-8 text of 1 to {KEY_MAX_BYTES} bytes"));

    if !(1..=KEY_MAX_BYTES).contains(&key.len()) {
        return Err(invalid());
    }

    str::from_utf8(key).map(Arc::from).map_err(|_| invalid())
}

/// Whether the error is the handler's decision on the call, as opposed to a failure that a retry might not meet.
fn is_rejection(error: &ServiceError) -> bool {
    ErrorCode::named(&error.code).is_none_or(|code| code.executed() == Executed::No)
}

/// Whether the effects would change a key that has this state.
fn has_effect(effects: &TurnEffects, state: Option<&str>) -> bool {
    let changes_state = match &effects.state {
        Update::Keep => false,
        Update::Set(new_state) => Some(&**new_state) != state,
        Update::Clear => state.is_some(),
    };

    changes_state || effects.timer != Update::Keep || !effects.messages.is_empty()
}
