//! Runs one turn at the key's owner. The ring passes the requests of a key here one at a time.
//!
//! 1. A retry of an executed call gets the recorded outcome.
//! 2. Otherwise the handler runs on a copy of the state.
//! 3. Its result is applied and appended to the replication log as one change. The key's next turn can then start.
//! 4. The response waits until the replicas have every change that the turn has seen or made.
//!
//! The next handler may therefore see uncommitted state, but a caller never does. Start at `TurnExecutor::execute`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::data::change::{FinishedTurn, TIMER_DELAY_MAX};
use super::data::ids::{self, PORTABLE_IDS};
use super::data::partition::{KeyEntry, Timer};
use super::data::replies::{CallIdentity, GENERATED_RETENTION};
use super::data::rows::{ReplyRow, remaining_ms};
use super::durability::{self, CommitRule};
use super::full_reply::{CallerDetails, FullReply, bare_outcome};
use super::handler::{RawHandler, TurnError, TurnEvent, TurnInput, TurnOutput};
use super::inspection::{self, time_to_timer};
use super::recent_turns::{RecentTurns, RunningTurn};
use super::stats::Counters;
use super::store::StateStore;
use super::subjects::PublishRules;
use super::turn::{TurnEffects, Update};
use crate::node::{Ring, WeakRing};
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
pub(super) enum CallStart {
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
    pub(super) recent_turns: RecentTurns,
    /// Set once the node has started.
    pub(super) ring: OnceLock<WeakRing>,
}

impl TurnExecutor {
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

        if request.operation == TIMER_OPERATION && request.form == Form::Native {
            return self.fire_timer(grant, key, request.remaining).await;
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

        let id = identity.map_or_else(|| RequestId::generate(&self.rng), |call| call.dedup.id);
        let attempt = self.store.owned(grant)?.attempts.start(id);

        let input = self.input(&key, id, attempt, entry, TurnEvent::Call(request, caller.headers));
        let finished = self.run_turn(grant, input, |result| self.finish_call(grant, key, identity, result)).await?;
        self.store.slot(grant.partition).lock().attempts.finish(id);

        Ok(finished)
    }

    pub(super) fn begin_call(
        &self,
        grant: &Grant,
        key: &str,
        identity: Option<&CallIdentity>,
    ) -> Result<CallStart, ServiceError> {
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
    pub(super) fn finish_call(
        &self,
        grant: &Grant,
        key: Arc<str>,
        identity: Option<CallIdentity>,
        result: Result<TurnOutput, ServiceError>,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let (outcome, effects) = match result {
            Ok(output) => (Ok(output.reply), output.effects),
            Err(error) if is_rejection(&error) => (Err(error), TurnEffects::default()),
            Err(failure) => return Err(failure),
        };

        let reply = identity.map(|call| self.reply_row(call, &outcome));
        let version = self.store.commit(grant, FinishedTurn { key, effects, reply, mark: None })?;
        self.counters.calls.fetch_add(1, Ordering::Relaxed);

        Ok(UncommittedOutcome { outcome, version })
    }

    pub(super) fn reply_row(&self, call: CallIdentity, outcome: &Result<Bytes, ServiceError>) -> ReplyRow {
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

        let id = request.once.map_or_else(|| RequestId::generate(&self.rng), |dedup| dedup.id);
        let attempt = self.store.owned(grant)?.attempts.start(id);
        let input = self.input(&key, id, attempt, entry, TurnEvent::Call(request, caller.headers));

        let finish = |result: Result<TurnOutput, ServiceError>| {
            self.store.slot(grant.partition).lock().attempts.finish(id);

            if result.as_ref().is_ok_and(|output| has_effect(&output.effects, state.as_deref())) {
                return Err(ServiceError::internal(format!(
                    "nothing was changed: '{operation}' is declared as a read, but tried to change the state or timer, \
                     or to publish"
                )));
            }

            self.counters.calls.fetch_add(1, Ordering::Relaxed);
            Ok(UncommittedOutcome { outcome: result.map(|output| output.reply), version })
        };

        self.run_turn(grant, input, finish).await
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

        let id = timer.identity.turn_id(grant);
        let input = self.input(&key, id, attempt, entry, TurnEvent::Timer);

        self.run_turn(grant, input, |result| self.finish_timer(grant, key, id, result?.effects)).await
    }

    fn finish_timer(
        &self,
        grant: &Grant,
        key: Arc<str>,
        id: RequestId,
        mut effects: TurnEffects,
    ) -> Result<UncommittedOutcome, ServiceError> {
        self.identify_timer(id, &mut effects);
        ids::identify_by_content(id, &key, &mut effects.messages);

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
        let (message, id, entry, mark) = {
            let held = self.store.owned(grant)?;
            let message = held.offered_message(ticket)?;

            let mark = held.mark_for(message);
            if mark.is_none() {
                return Ok(UncommittedOutcome { outcome: Ok(Bytes::new()), version: held.data.version() });
            }

            let id = ids::message_turn_id(message, held.origin_id(grant));
            (Arc::clone(message), id, held.data.entry(&key), mark)
        };

        let change_bytes = message.payload.len() + entry.state.as_deref().map_or(0, str::len);
        durability::admit_write(grant, self.commit_rule, change_bytes, request.remaining).await?;

        let input = self.input(&key, id, message.attempt, entry, TurnEvent::Message(message));

        let finish = |result: Result<TurnOutput, ServiceError>| {
            let mut effects = result?.effects;
            self.identify_timer(id, &mut effects);
            ids::identify_by_position(id, &mut effects.messages);

            let held = self.store.owned(grant)?;
            held.offered_message(ticket)?;
            let version = self.store.commit_to(held, grant, FinishedTurn { key, effects, reply: None, mark })?;

            Ok(UncommittedOutcome { outcome: Ok(Bytes::new()), version })
        };

        self.run_turn(grant, input, finish).await
    }

    /// Runs the handler, passes its result to `finish`, and adds the outcome to the key's recent turns.
    async fn run_turn(
        &self,
        grant: &Grant,
        input: TurnInput,
        finish: impl FnOnce(Result<TurnOutput, ServiceError>) -> Result<UncommittedOutcome, ServiceError>,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let id = input.id;
        let is_timer = matches!(input.event, TurnEvent::Timer);
        let running = self.recent_turns.begin(&input);

        let take_back = |running: RunningTurn<'_>, error| {
            let key = running.discard();
            let mut held = self.store.slot(grant.partition).lock();

            match is_timer {
                true => held.data.timers.undo_turn(&key),
                false => held.attempts.undo(id),
            }

            Err(error)
        };

        let finished = match self.handler.run(input).await {
            Ok(output) => self.check_output(&output).and_then(|()| finish(Ok(output))),
            Err(TurnError::Failed(error)) => finish(Err(error)),
            Err(TurnError::Interrupted(error)) => Err(deferred(error)),
            Err(TurnError::Withheld(error)) => return take_back(running, error),
            Err(TurnError::NotStarted(error)) => return take_back(running, deferred(error)),
        };

        running.end(error_code_of(&finished));
        finished
    }

    /// Whether every member gives a timer the ID that is stored with it, and reads `Row::Origin`. Must not be called
    /// under a partition's lock.
    pub(super) fn has_portable_ids(&self) -> bool {
        guard::holds(Guard::PortableIds) && self.ring().is_none_or(|ring| !ring.any_member_lacks(PORTABLE_IDS))
    }

    /// Gives a new timer an ID that follows from that of its turn.
    fn identify_timer(&self, turn: RequestId, effects: &mut TurnEffects) {
        if matches!(effects.timer, Update::Set(_)) && self.has_portable_ids() {
            effects.timer_id = ids::next_timer_id(turn);
        }
    }

    /// `None` while the node is starting or leaving.
    pub(super) fn ring(&self) -> Option<Ring> {
        self.ring.get()?.upgrade()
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

/// Makes the ring repeat the request.
fn deferred(mut error: ServiceError) -> ServiceError {
    Rejection::mark_deferred(&mut error);
    error
}

/// `None` if the turn has succeeded.
fn error_code_of(finished: &Result<UncommittedOutcome, ServiceError>) -> Option<String> {
    match finished.as_ref().and_then(|finished| finished.outcome.as_ref()) {
        Ok(reply) => Some(FullReply::decode(reply)?.rejection?.code),
        Err(error) => Some(format!("{:.64}", error.code)),
    }
}

pub(super) fn parse_key(key: &[u8]) -> Result<Arc<str>, ServiceError> {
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
