//! The start and the commit of a turn, for every kind of event. Does no I/O; the `executor` drives it.
//!
//! `start_turn` looks up the event only once the turn has its key, because an earlier turn may have cancelled or
//! replaced it. `decide` makes a change of the handler's result, and `commit_turn` applies that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::validation::has_effect;
use crate::service::{CallerHeaders, Grant, Request, ServiceError};
use crate::state::api::handler::{TurnEvent, TurnInput, TurnOutput};
use crate::state::api::messages::TurnMessages;
use crate::state::api::turn::{TimerUpdate, TurnEffects};
use crate::state::data::change::FinishedTurn;
use crate::state::data::due::DueKind;
use crate::state::data::holdup::Holdup;
use crate::state::data::ids;
use crate::state::data::job_table::StoredJob;
use crate::state::data::replies::CallIdentity;
use crate::state::data::rows::{MarkRow, MessageId};
use crate::state::data::sends::KeySend;
use crate::state::data::timers::Timer;
use crate::state::jobs::api::{JobResult, PendingJob};
use crate::state::partition::commit::{Commit, CommitError, CommitLimits};
use crate::state::partition::held::{BackgroundKind, HeldPartition, HeldUpMessage, MessageTicket};
use crate::types::guard::{self, Guard};
use crate::types::{ErrorCode, Executed, RandomSource, RequestId, Time, Version};

/// An outcome that may be shown once all changes up to `version` are committed.
pub(in crate::state) struct UncommittedOutcome {
    pub(in crate::state) outcome: TurnOutcome,
    pub(in crate::state) version: Version,
}

impl UncommittedOutcome {
    pub(super) fn empty(version: Version) -> Self {
        Self { outcome: Ok(Bytes::new()), version }
    }
}

/// A reply, or the error that the handler has decided on.
pub(in crate::state) type TurnOutcome = Result<Bytes, ServiceError>;
/// `Err` if the request has changed and recorded nothing.
pub(in crate::state) type OwnerResult = Result<UncommittedOutcome, ServiceError>;

/// Asks for a turn of a key.
pub(in crate::state) enum TurnCommand {
    Write(Request, CallerHeaders),
    /// A call that is declared to change nothing. It is not recorded.
    Read(Request, CallerHeaders),
    /// With the time that the attempt has left.
    Due(DueKind, Duration),
    Message(MessageTicket),
}

/// How a turn begins.
#[allow(clippy::large_enum_variant)] // Nearly all turns run, and a box would cost each an allocation.
pub(in crate::state) enum TurnStart {
    Replay(UncommittedOutcome),
    /// The event was cancelled, or has taken effect already.
    Gone(UncommittedOutcome),
    Run(OpenTurn, TurnInput),
}

/// What the commit needs to know of a turn's event.
pub(in crate::state) enum TurnKind {
    Write(Option<CallIdentity>),
    /// With its operation, the state that it has seen, and the version of that.
    Read(String, Option<Arc<str>>, Version),
    Timer(Option<Arc<str>>),
    Send(MessageId, Arc<KeySend>),
    Message(MessageTicket, MarkRow),
    /// With the name of its job.
    JobResult(Arc<str>),
}

/// A turn between its start and its commit.
pub(in crate::state) struct OpenTurn {
    pub(super) key: Arc<str>,
    pub(in crate::state) id: RequestId,
    pub(in crate::state) kind: TurnKind,
}

impl HeldPartition {
    /// Changes nothing. The input gets its `attempt` from `count_attempt`.
    pub(in crate::state) fn start_turn(
        &self,
        grant: &Grant,
        key: Arc<str>,
        command: TurnCommand,
        now: Time,
        rng: &RandomSource,
    ) -> Result<TurnStart, ServiceError> {
        let version = self.data.version();
        let gone = TurnStart::Gone(UncommittedOutcome::empty(version));
        let mut entry = self.data.entry(&key);

        let (id, kind, event) = match command {
            TurnCommand::Write(request, headers) => {
                let identity = CallIdentity::of(&request).map(|identity| identity.with_headers(&headers));
                if guard::holds(Guard::ReplayReplies)
                    && let Some(call) = &identity
                    && let Some(recorded) = self.data.replies.look_up(call)?
                {
                    let outcome = recorded.clone().map(Bytes::from).map_err(|rejection| *rejection);
                    return Ok(TurnStart::Replay(UncommittedOutcome { outcome, version }));
                }

                let id = identity.map_or_else(|| RequestId::generate(rng), |call| call.dedup.id);
                (id, TurnKind::Write(identity), TurnEvent::Call(request, headers))
            }
            TurnCommand::Read(request, headers) => {
                let id = request.once.map_or_else(|| RequestId::generate(rng), |dedup| dedup.id);
                let kind = TurnKind::Read(request.operation.clone(), entry.state.clone(), version);

                (id, kind, TurnEvent::Call(request, headers))
            }
            TurnCommand::Due(DueKind::Timer, _) => {
                let is_due = |timer: &Timer| timer.due_at <= now || !guard::holds(Guard::TimerRecheck);
                let Some(Timer { name, identity, .. }) = entry.timers.earliest().cloned().filter(is_due) else {
                    return Ok(gone);
                };

                entry.timers.cancel(name.as_deref());
                (identity.turn_id(grant, name.as_deref()), TurnKind::Timer(name.clone()), TurnEvent::Timer(name))
            }
            TurnCommand::Due(DueKind::Send, remaining) => {
                let Some((position, send)) = self.data.sends.next_for(&key) else {
                    return Ok(gone);
                };

                (send.id, TurnKind::Send(position, Arc::clone(&send)), TurnEvent::Send(send, remaining))
            }
            TurnCommand::Due(DueKind::JobResult, _) => {
                let Some(result) = self.data.jobs.next_result(&key).and_then(result_of) else { return Ok(gone) };
                let kind = TurnKind::JobResult(Arc::clone(&result.job.name));

                (ids::result_turn_id(result.job.id), kind, TurnEvent::JobResult(result))
            }
            TurnCommand::Message(ticket) => {
                let messages =
                    TurnMessages::first_of(Arc::clone(self.offered_messages(ticket)?), self.origin_id(grant));
                let Some(mark) = self.mark_for(messages.first()) else { return Ok(gone) };

                (messages.id_of(messages.first()), TurnKind::Message(ticket, mark), TurnEvent::Message(messages))
            }
        };

        let timer = entry.timers.unnamed_delay(now);
        let named_timers = entry.timers.named_delays(now);
        let jobs = self.pending_jobs(&key, &kind);
        let state = entry.state;
        let input = TurnInput { key: Arc::clone(&key), id, attempt: 0, state, timer, named_timers, jobs, event };

        Ok(TurnStart::Run(OpenTurn { key, id, kind }, input))
    }

    /// Progress is not replicated, so only a turn that commits nothing may see it.
    fn pending_jobs(&self, key: &Arc<str>, kind: &TurnKind) -> BTreeMap<String, PendingJob> {
        let mut jobs = BTreeMap::new();

        for StoredJob { job, progress, .. } in self.data.jobs.of_key(key) {
            let progress = match kind {
                TurnKind::JobResult(name) if *name == job.name => continue,
                TurnKind::Read(..) => progress.clone(),
                _ => None,
            };

            jobs.insert(job.name.to_string(), PendingJob { operation: Arc::clone(&job.spec.operation), progress });
        }

        jobs
    }

    /// Records that the turn is being passed to the handler. Returns the number of this attempt, from 1.
    pub(super) fn count_attempt(&mut self, turn: &OpenTurn) -> u32 {
        match turn.kind {
            TurnKind::Write(_) | TurnKind::Read(..) => self.attempts.start(turn.id),
            TurnKind::Timer(_) => self.data.timers.start_turn(&turn.key),
            TurnKind::Send(..) => self.data.sends.due.start_turn(&turn.key),
            TurnKind::JobResult(_) => self.data.jobs.results.start_turn(&turn.key),
            TurnKind::Message(ticket, _) => ticket.attempt,
        }
    }

    /// Takes back an attempt that did not reach the handler after all.
    pub(super) fn undo_attempt(&mut self, turn: &OpenTurn) {
        match turn.kind {
            TurnKind::Write(_) | TurnKind::Read(..) => self.attempts.undo(turn.id),
            TurnKind::Timer(_) => self.data.timers.undo_turn(&turn.key),
            TurnKind::Send(..) => self.data.sends.due.undo_turn(&turn.key),
            TurnKind::JobResult(_) => self.data.jobs.results.undo_turn(&turn.key),
            TurnKind::Message(..) => {}
        }
    }

    /// # Errors
    /// Nothing was changed: ownership or the message's attempt has ended, or the change exceeds a limit.
    pub(in crate::state) fn commit_turn(
        &mut self,
        grant: &Grant,
        turn: &OpenTurn,
        change: FinishedTurn,
        limits: &CommitLimits<'_>,
    ) -> Result<Commit, CommitError> {
        if let TurnKind::Message(ticket, _) = turn.kind {
            self.offered_messages(ticket)?;
        }

        let has_waited = self.earlier_holdup(turn).is_some();
        let commit = match turn.kind {
            TurnKind::Read(.., version) => Ok(Commit::unchanged(version)),
            _ => self.commit(grant, change, has_waited, limits),
        };

        match &commit {
            Ok(_) => self.attempts.finish(turn.id),
            Err(error) => self.await_room(turn, error, limits.now),
        }

        commit
    }

    fn earlier_holdup(&self, turn: &OpenTurn) -> Option<&Holdup> {
        self.holdup_of(turn.work_kind()?, &turn.key)
    }

    /// Records what the turn's work needs in order to succeed. A call is its caller's to retry.
    fn await_room(&mut self, turn: &OpenTurn, error: &CommitError, now: Time) {
        let key = Arc::clone(&turn.key);

        match (error, turn.work_kind()) {
            (CommitError::NoQuota(_, bytes), Some(BackgroundKind::Due(_))) => {
                _ = self.awaiting_quota.insert(key, *bytes)
            }
            (CommitError::HeldUp(demand, shortage), Some(kind)) => {
                let holdup = Holdup::new(demand.clone(), *shortage, self.earlier_holdup(turn), now);

                if let BackgroundKind::Due(kind) = kind {
                    self.data.due(kind).hold_up(&key, holdup);
                } else if let TurnKind::Message(ticket, _) = turn.kind {
                    let resumed = CancellationToken::new();
                    self.held_up_messages.insert(key, HeldUpMessage { ticket: Some(ticket), holdup, resumed });
                }
            }
            _ => {}
        }
    }
}

impl OpenTurn {
    /// Makes a message's turn that of a list, with as many of the offered messages as fit in `room_bytes`.
    pub(super) fn take_messages(&mut self, input: &mut TurnInput, room_bytes: usize) {
        let (TurnKind::Message(_, mark), TurnEvent::Message(messages)) = (&mut self.kind, &mut input.event) else {
            return;
        };

        messages.fill_list(room_bytes);
        let timestamps = messages.as_slice().iter().map(|message| message.timestamp_nanos);

        mark.sequence = messages.last().sequence;
        mark.newest_nanos = timestamps.fold(mark.newest_nanos, u64::max);

        input.id = messages.id_of(messages.last());
        self.id = ids::group_id(self.id, input.id);
    }

    /// `None` for a call.
    pub(super) fn work_kind(&self) -> Option<BackgroundKind> {
        match self.kind {
            TurnKind::Write(_) | TurnKind::Read(..) => None,
            TurnKind::Timer(_) => Some(BackgroundKind::Due(DueKind::Timer)),
            TurnKind::Send(..) => Some(BackgroundKind::Due(DueKind::Send)),
            TurnKind::JobResult(_) => Some(BackgroundKind::Due(DueKind::JobResult)),
            TurnKind::Message(..) => Some(BackgroundKind::Message),
        }
    }

    /// The turn's ID if a restore would repeat the turn. Its timers, sends and jobs then take their IDs from it.
    pub(super) fn repeatable_id(&self) -> Option<RequestId> {
        self.work_kind().map(|_| self.id)
    }

    /// Tells the caller of a failed write if the handler may have seen it. `has_run` is what this owner knows. A call
    /// that the ring repeats until its deadline can also have run at a previous owner.
    pub(super) fn explain(&self, mut error: ServiceError, has_run: bool) -> ServiceError {
        if let TurnKind::Write(identity) = self.kind
            && (has_run || identity.is_some() && error.is_deferred())
        {
            error.mark_handler_ran();
        }

        error
    }

    /// The turn's outcome, and the change that commits it. The reply to a caller's ID is retained for `dedup_window`.
    ///
    /// # Errors
    /// The turn has failed, and nothing of it is recorded.
    pub(in crate::state) fn decide(
        &self,
        result: Result<TurnOutput, ServiceError>,
        dedup_window: Duration,
    ) -> Result<(TurnOutcome, FinishedTurn), ServiceError> {
        let (outcome, effects) = match (result, &self.kind) {
            (Ok(output), TurnKind::Write(_) | TurnKind::Read(..)) => (Ok(output.reply), output.effects),
            (Ok(output), _) => (Ok(Bytes::new()), output.effects),
            (Err(error), TurnKind::Read(..)) => (Err(error), TurnEffects::default()),
            (Err(error), TurnKind::Write(_)) if is_rejection(&error) => (Err(error), TurnEffects::default()),
            (Err(failure), _) => return Err(failure),
        };

        let mut change = FinishedTurn::new(Arc::clone(&self.key), effects);
        change.may_use_reserve = matches!(self.work_kind(), Some(BackgroundKind::Due(_)));

        let effects = &mut change.effects;

        match &self.kind {
            TurnKind::Write(identity) => change.reply = identity.map(|call| call.reply_row(&outcome, dedup_window)),
            TurnKind::Read(operation, state, _) if has_effect(effects, state.as_deref()) => {
                return Err(ServiceError::nothing_changed(
                    ErrorCode::Internal,
                    format!(
                        "'{operation}' is declared as a read, but tried to change the state or timer, \
                     or to publish or send, or to start or cancel a job"
                    ),
                ));
            }
            TurnKind::Read(..) => {}
            TurnKind::Timer(name) => {
                ids::identify_by_content(self.id, &self.key, &mut effects.messages);

                if effects.timers.iter().all(|update| update.name != *name) {
                    effects.timers.push(TimerUpdate::new(name.as_deref(), None));
                }
            }
            TurnKind::Send(position, send) => {
                ids::identify_by_content(self.id, &self.key, &mut effects.messages);
                effects.finished_send = Some((*position, Arc::clone(send)));
            }
            TurnKind::JobResult(name) => {
                ids::identify_by_content(self.id, &self.key, &mut effects.messages);
                effects.finished_job = Some(Arc::clone(name));
            }
            TurnKind::Message(_, mark) => {
                ids::identify_by_position(self.id, &mut effects.messages);
                change.mark = Some(*mark);
            }
        }

        Ok((outcome, change))
    }
}

fn result_of(stored: &StoredJob) -> Option<JobResult> {
    Some(JobResult { job: Arc::clone(&stored.job), outcome: stored.outcome()?.clone() })
}

/// Whether the error is the handler's decision on the call, as opposed to a failure that a retry might not meet.
pub(in crate::state) fn is_rejection(error: &ServiceError) -> bool {
    ErrorCode::named(&error.code).is_none_or(|code| code.executed() == Executed::No)
}
