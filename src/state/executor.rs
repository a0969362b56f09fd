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

use super::background_turns::{MESSAGE_OPERATION, operation_of};
use super::data::change::FinishedTurn;
use super::data::due::DueKind;
use super::data::ids::{self, PORTABLE_IDS};
use super::data::partition::KeyEntry;
use super::data::replies::{CallIdentity, GENERATED_RETENTION};
use super::data::rows::{ReplyRow, remaining_ms};
use super::data::sends::KeySend;
use super::durability::{self, CommitRule};
use super::full_reply::{CallerDetails, FullReply, bare_outcome};
use super::handler::{RawHandler, TurnError, TurnEvent, TurnInput, TurnOutput};
use super::recent_turns::{RecentTurns, RunningTurn};
use super::stats::Counters;
use super::store::StateStore;
use super::subjects::PublishRules;
use super::turn::{RequestedSend, TurnEffects};
use super::validation::{check_effects, has_effect, new_timer_names, parse_key};
use crate::node::{Ring, WeakRing};
use crate::rpc::{Rejection, current_trace};
use crate::service::{Form, Grant, Request, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{ErrorCode, Executed, RandomSource, RequestId, SENDS, Time, Version};

/// An outcome that may be shown once all changes up to `version` are committed.
pub(super) struct UncommittedOutcome {
    pub(super) outcome: Result<Bytes, ServiceError>,
    pub(super) version: Version,
}

impl UncommittedOutcome {
    pub(super) fn empty(version: Version) -> Self {
        Self { outcome: Ok(Bytes::new()), version }
    }
}

/// A call for the handler.
pub(super) struct Call {
    pub(super) key: Arc<str>,
    pub(super) request: Request,
    pub(super) caller: CallerDetails,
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

        if request.form == Form::Native
            && let Some(kind) = DueKind::ALL.into_iter().find(|kind| operation_of(*kind) == request.operation)
        {
            return self.run_due(kind, grant, key, request.remaining).await;
        }

        // A key whose queue is always full would starve its timers and sends. The `scheduler` retries a failure.
        if let Some(kind) = self.admit(grant, &key)? {
            let _ = Box::pin(self.run_due(kind, grant, Arc::clone(&key), request.remaining)).await;
        }

        if request.operation == MESSAGE_OPERATION && request.form == Form::Native {
            return self.apply_message(grant, key, &request).await;
        }

        let caller = CallerDetails::take_from(&mut request)?;
        self.decide_call(grant, Call { key, request, caller }).await
    }

    /// Fails if the partition takes no calls. Returns a kind of work whose last attempt found the key's queue full.
    fn admit(&self, grant: &Grant, key: &str) -> Result<Option<DueKind>, ServiceError> {
        let mut held = self.store.owned(grant)?;
        held.check_takes_calls()?;

        Ok(DueKind::ALL.into_iter().find(|kind| held.data.due(*kind).take_crowded_out(key)))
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
        let turn = self.prepare_commit(key, effects, None)?;
        let version = self.store.commit(grant, FinishedTurn { reply, ..turn })?;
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
    pub(super) async fn read(&self, grant: &Grant, call: Call) -> Result<UncommittedOutcome, ServiceError> {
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
                     or to publish or send"
                )));
            }

            self.counters.calls.fetch_add(1, Ordering::Relaxed);
            Ok(UncommittedOutcome { outcome: result.map(|output| output.reply), version })
        };

        self.run_turn(grant, input, finish).await
    }

    /// Runs the handler, passes its result to `finish`, and adds the outcome to the key's recent turns.
    pub(super) async fn run_turn(
        &self,
        grant: &Grant,
        input: TurnInput,
        finish: impl FnOnce(Result<TurnOutput, ServiceError>) -> Result<UncommittedOutcome, ServiceError>,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let id = input.id;
        let due_kind = match input.event {
            TurnEvent::Timer(_) => Some(DueKind::Timer),
            TurnEvent::Send(..) => Some(DueKind::Send),
            TurnEvent::Call(..) | TurnEvent::Message(_) => None,
        };

        let running = self.recent_turns.begin(&input);

        let take_back = |running: RunningTurn<'_>, error| {
            let key = running.discard();
            let mut held = self.store.slot(grant.partition).lock();

            match due_kind {
                Some(kind) => held.data.due(kind).undo_turn(&key),
                None => held.attempts.undo(id),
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

    /// The ring, provided that all of its members can replicate sends and named timers. Must not be called under a
    /// partition's lock.
    pub(super) fn ring_with_sends(&self) -> Result<Ring, ServiceError> {
        let Some(ring) = self.ring() else {
            return Err(deferred(ServiceError::safe_to_retry("the node is starting or leaving")));
        };

        let Some(node) = ring.member_without_label(SENDS) else { return Ok(ring) };
        Err(ServiceError::internal(format!(
            "nothing was changed: sends and named timers need release 0.6 or later on all nodes; upgrade {node}, or \
             run 'nats-ring forget {node}' if it will not return"
        )))
    }

    /// Addresses the sends of a turn. If a restore would repeat the turn, `repeatable_id` is its ID, from which its
    /// timers and sends take theirs.
    pub(super) fn prepare_commit(
        &self,
        key: Arc<str>,
        mut effects: TurnEffects,
        repeatable_id: Option<RequestId>,
    ) -> Result<FinishedTurn, ServiceError> {
        if let Some(id) = repeatable_id
            && effects.timers.iter().any(|timer| timer.delay.is_some())
            && self.has_portable_ids()
        {
            effects.timers.iter_mut().for_each(|timer| timer.id = ids::next_timer_id(id, timer.name.as_deref()));
        }

        if effects.sends.is_empty() && new_timer_names(&effects).next().is_none() {
            return Ok(FinishedTurn::new(key, effects));
        }

        let ring = self.ring_with_sends()?;
        let cause = repeatable_id.unwrap_or_else(|| RequestId::generate(&self.rng));
        let trace = current_trace();

        let address = |(index, RequestedSend { key: to, operation, body })| {
            let id = ids::send_id(cause, index, &to, &operation);
            // A slice of a request would keep the whole receive buffer in memory.
            let body = Bytes::copy_from_slice(&body);
            let send = KeySend { from: Arc::clone(&key), to: to.into(), operation, body, id, trace: trace.clone() };

            (ring.partition_for(send.to.as_bytes()), Arc::new(send))
        };

        let sends = (0..).zip(std::mem::take(&mut effects.sends)).map(address).collect();
        Ok(FinishedTurn { sends, ..FinishedTurn::new(key, effects) })
    }

    /// `None` while the node is starting or leaving.
    pub(super) fn ring(&self) -> Option<Ring> {
        self.ring.get()?.upgrade()
    }

    /// The key's entry, and the version that it depends on.
    pub(super) fn current_entry(&self, grant: &Grant, key: &str) -> Result<(KeyEntry, Version), ServiceError> {
        let held = self.store.owned(grant)?;
        Ok((held.data.entry(key), held.data.version()))
    }

    pub(super) fn input(
        &self,
        key: &Arc<str>,
        id: RequestId,
        attempt: u32,
        entry: KeyEntry,
        event: TurnEvent,
    ) -> TurnInput {
        let now = if entry.timers.all().is_empty() { Time::ZERO } else { self.store.clock.now() };
        let timer = entry.timers.unnamed_delay(now);
        let named_timers = entry.timers.named_delays(now);

        TurnInput { key: Arc::clone(key), id, attempt, state: entry.state, timer, named_timers, event }
    }

    fn check_output(&self, output: &TurnOutput) -> Result<(), ServiceError> {
        let max_bytes = self.store.change_max_bytes;
        if output.reply.len() > max_bytes {
            let size = output.reply.len();
            let message =
                format!("nothing was changed: the reply has {size} bytes, over the limit of {max_bytes} bytes");
            return Err(ServiceError::new(ErrorCode::TooLarge, message));
        }

        check_effects(&output.effects, &*self.handler, &self.publish_rules)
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

/// Whether the error is the handler's decision on the call, as opposed to a failure that a retry might not meet.
pub(super) fn is_rejection(error: &ServiceError) -> bool {
    ErrorCode::named(&error.code).is_none_or(|code| code.executed() == Executed::No)
}
