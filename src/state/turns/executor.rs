//! Runs one turn at the key's owner. The ring passes the requests of a key here one at a time.
//!
//! 1. A retry of an executed call gets the recorded outcome.
//! 2. Otherwise the handler runs on a copy of the state.
//! 3. Its result is applied and appended to the replication log as one change. The key's next turn can then start.
//! 4. The response waits until the replicas have every change that the turn has seen or made.
//!
//! The next handler may therefore see uncommitted state, but a caller never does. Start at `TurnExecutor::run_turn`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;

use super::crash_notes;
use super::recent_turns::{RecentTurns, RunningTurn};
use super::stats::{Counters, RunningCall};
use super::store::StateStore;
use super::subjects::PublishRules;
use super::transition::{OpenTurn, OwnerResult, TurnCommand, TurnKind, TurnStart, UncommittedOutcome, is_rejection};
use super::validation::{check_effects, check_event, parse_key};
use crate::node::{Ring, WeakRing};
use crate::rpc::current_trace;
use crate::service::{Form, Grant, Request, ServiceError};
use crate::state::api::handler::{RawHandler, TurnError, TurnOutput};
use crate::state::api::turn::RequestedSend;
use crate::state::data::change::FinishedTurn;
use crate::state::data::due::DueKind;
use crate::state::data::ids::{self};
use crate::state::data::job::{JobSpec, JobStatus, KeyJob};
use crate::state::data::sends::KeySend;
use crate::state::data::turn_notes::NotedTurn;
use crate::state::partition::durability::{self, CommitRule};
use crate::state::protocol::full_reply::{CallerDetails, FullReply, bare_outcome};
use crate::state::protocol::inspection;
use crate::types::guard::{self, Guard};
use crate::types::{ErrorCode, PartitionId, RandomSource, RequestId};

pub(in crate::state) struct TurnExecutor {
    pub(in crate::state) store: Arc<StateStore>,
    pub(in crate::state) handler: Arc<dyn RawHandler>,
    pub(in crate::state) publish_rules: PublishRules,
    pub(in crate::state) commit_rule: CommitRule,
    /// How long the reply to a caller's request ID is retained.
    pub(in crate::state) dedup_window: Duration,
    pub(in crate::state) rng: RandomSource,
    pub(in crate::state) counters: Counters,
    pub(in crate::state) recent_turns: RecentTurns,
    /// Set once the node has started.
    pub(in crate::state) ring: Arc<OnceLock<WeakRing>>,
}

impl TurnExecutor {
    /// Runs a call, and gives its outcome the form that its caller takes.
    pub(in crate::state) async fn call(&self, grant: &Grant, mut request: Request) -> OwnerResult {
        let key = self.admit(grant, &request).await?;
        let CallerDetails { headers, takes_full_reply } = CallerDetails::take_from(&mut request)?;

        let remaining = request.remaining;
        let is_read = self.handler.is_read(&request.operation);
        let is_ring_retry = request.form == Form::Native && request.once.is_some_and(|dedup| dedup.again);
        let command = if is_read { TurnCommand::Read(request, headers) } else { TurnCommand::Write(request, headers) };

        let mut finished = self.run_turn(grant, key, command, remaining).await?;
        if !takes_full_reply {
            finished.outcome = finished.outcome.and_then(bare_outcome);
        }

        if let Err(error) = &mut finished.outcome {
            self.handler.restore_facts(error);
        }

        // The router need not wait for its unanswered attempts, because they would get the recorded rejection too.
        if is_ring_retry
            && !is_read
            && let Err(rejection) = &mut finished.outcome
            && is_rejection(rejection)
        {
            rejection.mark_final();
        }

        Ok(finished)
    }

    pub(in crate::state) async fn message(&self, grant: &Grant, request: &Request) -> OwnerResult {
        let key = self.admit(grant, request).await?;
        let command = TurnCommand::Message(inspection::decode(&request.payload)?);

        self.run_turn(grant, key, command, request.remaining).await
    }

    pub(in crate::state) async fn due_work(&self, kind: DueKind, grant: &Grant, request: &Request) -> OwnerResult {
        let command = TurnCommand::Due(kind, request.remaining);

        self.run_turn(grant, parse_key(&request.key)?, command, request.remaining).await
    }

    /// Returns the key of a call or message. Fails if the partition takes none.
    async fn admit(&self, grant: &Grant, request: &Request) -> Result<Arc<str>, ServiceError> {
        let key = parse_key(&request.key)?;
        let crowded_out = self.store.owned(grant)?.admit_call(&key)?;

        // A key whose queue is always full would starve its timers and sends. The `scheduler` retries a failure.
        if let Some(kind) = crowded_out {
            let _ = Box::pin(self.due_work(kind, grant, request)).await;
        }

        Ok(key)
    }

    /// Runs steps 1 to 3, and adds the outcome to the key's recent turns.
    pub(in crate::state) async fn run_turn(
        &self,
        grant: &Grant,
        key: Arc<str>,
        command: TurnCommand,
        remaining: Duration,
    ) -> OwnerResult {
        // A recorded outcome comes before every check, so that an executed call is never reported as not executed.
        let (mut turn, mut input) = match self.start_turn(grant, key, command)? {
            TurnStart::Replay(finished) | TurnStart::Gone(finished) => return Ok(finished),
            TurnStart::Run(turn, input) => (turn, input),
        };

        // The next owner may group messages differently, but begins with the same one.
        let first_id = turn.id;

        if matches!(turn.kind, TurnKind::Message(..))
            && let Some(room_bytes) = self.handler.room_for_messages(&input)
        {
            turn.take_messages(&mut input, room_bytes);
        }

        if !matches!(turn.kind, TurnKind::Read(..)) {
            check_event(&input.event, &*self.handler)?;

            let admitted = durability::admit_write(grant, self.commit_rule, input.bytes(), remaining).await;
            admitted.map_err(|error| turn.explain(error, self.has_run(grant, &turn)))?;
        }

        let mut noted = None;
        if let Some(kind) = turn.work_kind() {
            let work = NotedTurn { key: Arc::clone(&turn.key), id: first_id };

            if let Some(version) = crash_notes::admit(&self.store, grant, kind, &work, &self.rng)? {
                Box::pin(crash_notes::await_start(grant, self.commit_rule, version, remaining / 2)).await?;
                noted = Some(work);
            }
        }

        input.attempt = self.store.owned(grant)?.count_attempt(&turn);
        let running = self.recent_turns.begin(&input);

        let take_back = |running: RunningTurn<'_>, call: Option<RunningCall<'_>>, error| {
            running.discard();
            call.into_iter().for_each(RunningCall::discard);
            self.store.slot(grant.partition).lock().undo_attempt(&turn);

            Err(turn.explain(error, self.has_run(grant, &turn)))
        };

        let call = self.counters.begin_call(&turn.kind);
        let result = self.handler.run(input).await;

        if let Some(work) = noted.filter(|_| crash_notes::has_responded(&result)) {
            crash_notes::erase(&self.store, grant, &work);
        }

        let finished = match result {
            Ok(output) => self.check_output(&output).and_then(|()| self.finish_turn(grant, &turn, Ok(output))),
            Err(TurnError::Failed(error)) => self.finish_turn(grant, &turn, Err(error)),
            Err(TurnError::Invalid(error)) => Err(error),
            Err(TurnError::Interrupted(error)) => Err(deferred(error)),
            Err(TurnError::Withheld(error)) => return take_back(running, call, error),
            Err(TurnError::NotStarted(error)) => return take_back(running, call, deferred(error)),
        };

        if finished.is_ok() {
            self.counters.count_turn(&turn.kind);
        }

        call.into_iter().for_each(|call| call.end(&finished));
        running.end(error_code_of(&finished));
        finished.map_err(|error| turn.explain(error, true))
    }

    pub(in crate::state) fn start_turn(
        &self,
        grant: &Grant,
        key: Arc<str>,
        command: TurnCommand,
    ) -> Result<TurnStart, ServiceError> {
        let start = self.store.owned(grant)?.start_turn(grant, key, command, self.store.clock.now(), &self.rng)?;

        if let TurnStart::Replay(_) = start {
            self.counters.replays.fetch_add(1, Ordering::Relaxed);
        }

        Ok(start)
    }

    fn has_run(&self, grant: &Grant, turn: &OpenTurn) -> bool {
        self.store.slot(grant.partition).lock().attempts.has_started(turn.id)
    }

    /// Commits the turn with this result.
    pub(in crate::state) fn finish_turn(
        &self,
        grant: &Grant,
        turn: &OpenTurn,
        result: Result<TurnOutput, ServiceError>,
    ) -> OwnerResult {
        let (outcome, mut change) = turn.decide(result, self.dedup_window)?;
        self.identify_jobs(turn, &mut change);
        self.address(turn, &mut change)?;

        let version = self.store.commit_turn(grant, turn, change)?;
        Ok(UncommittedOutcome { outcome, version })
    }

    /// The partition of a send's target.
    pub(in crate::state) fn partition_for(&self, key: &str) -> Result<PartitionId, ServiceError> {
        let ring =
            self.ring().ok_or_else(|| deferred(ServiceError::safe_to_retry("the node is starting or leaving")))?;

        Ok(ring.partition_for(key.as_bytes()))
    }

    /// Gives the jobs that the change starts their IDs and the turn's trace.
    fn identify_jobs(&self, turn: &OpenTurn, change: &mut FinishedTurn) {
        let FinishedTurn { key, effects, jobs, .. } = change;
        if effects.jobs.is_empty() {
            return;
        }

        let cause = turn.repeatable_id().unwrap_or_else(|| RequestId::generate(&self.rng));

        for (name, spec) in effects.jobs.drain(..) {
            let id = ids::job_id(cause, &name, &spec.operation);
            // A slice of a request would keep the whole receive buffer in memory.
            let spec = JobSpec { body: Bytes::copy_from_slice(&spec.body), ..spec };

            jobs.push((KeyJob { key: Arc::clone(key), name, id, spec, trace: current_trace() }, JobStatus::default()));
        }
    }

    /// Gives the change's timers and sends the IDs and partitions that depend on the ring.
    fn address(&self, turn: &OpenTurn, change: &mut FinishedTurn) -> Result<(), ServiceError> {
        let FinishedTurn { key, effects, sends, .. } = change;
        let repeatable_id = turn.repeatable_id();

        if let Some(id) = repeatable_id
            && effects.timers.iter().any(|timer| timer.delay.is_some())
            && guard::holds(Guard::PortableIds)
        {
            effects.timers.iter_mut().for_each(|timer| timer.id = ids::next_timer_id(id, timer.name.as_deref()));
        }

        if effects.sends.is_empty() {
            return Ok(());
        }

        let cause = repeatable_id.unwrap_or_else(|| RequestId::generate(&self.rng));
        let trace = current_trace();

        for (index, RequestedSend { key: to, operation, body }) in (0..).zip(effects.sends.drain(..)) {
            let target = self.partition_for(&to)?;
            let id = ids::send_id(cause, index, &to, &operation);
            // A slice of a request would keep the whole receive buffer in memory.
            let body = Bytes::copy_from_slice(&body);
            let send = KeySend { from: Arc::clone(key), to: to.into(), operation, body, id, trace: trace.clone() };

            sends.push((target, Arc::new(send)));
        }

        Ok(())
    }

    /// `None` while the node is starting or leaving.
    pub(in crate::state) fn ring(&self) -> Option<Ring> {
        self.ring.get()?.upgrade()
    }

    fn check_output(&self, output: &TurnOutput) -> Result<(), ServiceError> {
        let max_bytes = self.store.change_max_bytes;
        if output.reply.len() > max_bytes {
            let size = output.reply.len();
            let message = format!("the reply has {size} bytes, over the limit of {max_bytes} bytes");
            return Err(ServiceError::nothing_changed(ErrorCode::TooLarge, message));
        }

        check_effects(&output.effects, &*self.handler, &self.publish_rules)
    }
}

/// Makes the ring repeat the request.
fn deferred(mut error: ServiceError) -> ServiceError {
    error.mark_deferred();
    error
}

/// `None` if the turn has succeeded.
fn error_code_of(finished: &OwnerResult) -> Option<String> {
    match finished.as_ref().and_then(|finished| finished.outcome.as_ref()) {
        Ok(reply) => Some(FullReply::decode(reply)?.rejection?.code),
        Err(error) => Some(format!("{:.64}", error.code)),
    }
}
