//! The changes that an operator makes to one key. Each runs between two turns, and does not wait for a timer, because
//! it may be meant to remove one that hangs. Start at `TurnExecutor::repair`.

use std::sync::Arc;

use super::jobs;
use crate::service::{CallerHeaders, Grant, Request, ServiceError};
use crate::state::api::handler::TurnOutput;
use crate::state::api::turn::{TimerUpdate, TurnEffects, Update};
use crate::state::backup::records;
use crate::state::data::due::DueKind;
use crate::state::data::job::KeyJob;
use crate::state::data::job_table::JobPlace;
use crate::state::data::rows::MessageId;
use crate::state::data::sends::KeySend;
use crate::state::partition::account::MemoryAccount;
use crate::state::partition::durability;
use crate::state::partition::held::{BackgroundKind, HeldPartition};
use crate::state::protocol::inspection;
use crate::state::protocol::operation::InternalOperation;
use crate::state::turns::crash_notes;
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::transition::{OwnerResult, TurnCommand, TurnStart};
use crate::state::turns::validation::parse_key;
use crate::types::{ErrorCode, JsonText, describe_json_error, strip_bom};

impl TurnExecutor {
    /// A repair is a write without the handler. It is deduplicated, because a late duplicate would undo newer turns.
    pub(in crate::state) async fn repair(
        &self,
        operation: InternalOperation,
        grant: &Grant,
        request: &Request,
    ) -> OwnerResult {
        let key = parse_key(&request.key)?;
        let command = TurnCommand::Write(request.clone(), CallerHeaders::default());

        let turn = match self.start_turn(grant, Arc::clone(&key), command)? {
            TurnStart::Replay(finished) | TurnStart::Gone(finished) => return Ok(finished),
            TurnStart::Run(turn, _) => turn,
        };

        if operation == InternalOperation::Import {
            return records::store(self, grant, key, &turn, request).await;
        }

        self.store.owned(grant)?.check_takes_calls()?;
        durability::check_replicas(grant, self.commit_rule)?;

        let output = match operation {
            InternalOperation::Set => plan_replacement(&request.payload)?,
            InternalOperation::Delete => plan_deletion(&*self.store.owned(grant)?, &key, &request.payload)?,
            InternalOperation::Discard => plan_discard(&*self.store.owned(grant)?, &self.store.account, &key)?,
            InternalOperation::CancelJob => reply_with(jobs::cancel(self, grant, &job_place(&key, request)?)?)?,
            InternalOperation::RetryJob => reply_with(jobs::retry(self, grant, &job_place(&key, request)?)?)?,
            _ => plan_skip(&*self.store.owned(grant)?, &key)?,
        };

        let changes_state = output.effects.state != Update::Keep;
        let finished = self.finish_turn(grant, &turn, Ok(output))?;
        self.counters.count_turn(&turn.kind);

        if changes_state {
            self.handler.on_repair(&key);
            crash_notes::end_holds(&self.store, grant, &key);
            BackgroundKind::ALL.into_iter().for_each(|kind| self.store.resume(grant.partition, kind, &key));

            let mut held = self.store.slot(grant.partition).lock();
            DueKind::ALL.into_iter().for_each(|kind| held.data.due(kind).retry_now(&key, self.store.clock.now()));

            held.data.jobs.end_holds(&key, self.store.clock.now());
            self.store.has_jobs.notify_one();
        }

        Ok(finished)
    }
}

fn job_place(key: &Arc<str>, request: &Request) -> Result<JobPlace, ServiceError> {
    Ok((Arc::clone(key), inspection::decode(&request.payload)?))
}

fn reply_with(has_changed: bool) -> Result<TurnOutput, ServiceError> {
    Ok(TurnOutput { reply: inspection::encode(&has_changed)?, effects: TurnEffects::default() })
}

fn plan_deletion(held: &HeldPartition, key: &Arc<str>, payload: &[u8]) -> Result<TurnOutput, ServiceError> {
    let discards_messages: bool = inspection::decode(payload)?;
    let has_messages = discards_messages && held.data.messages_of(key).next().is_some();
    let reply = inspection::encode(&(held.data.has_key(key) || has_messages))?;

    let effects = TurnEffects {
        state: Update::Clear,
        cancels_named_timers: true,
        cancels_jobs: true,
        timers: vec![TimerUpdate::new(None, None)],
        discards_messages,
        ..TurnEffects::default()
    };

    Ok(TurnOutput { reply, effects })
}

/// Fails for a key that only waits for a full one, because nothing is wrong with its sends. That key has a longer
/// backlog, so the operator who follows the errors arrives at the cause.
fn plan_discard(held: &HeldPartition, account: &MemoryAccount, key: &Arc<str>) -> Result<TurnOutput, ServiceError> {
    const LOGGED_SENDS_MAX: usize = 100;

    let sends = &held.data.sends;
    if let Some(full_key) = sends.due.holdup_of(key).and_then(|holdup| account.backlogs().awaited_key(key, holdup)) {
        let message = format!(
            "the sends to key '{key:.128}' are not failing, and only wait for key '{full_key:.128}', which is full; \
             look at that key with 'nats-ring state get'"
        );

        return Err(ServiceError::not_executed(ErrorCode::PreconditionFailed, message));
    }

    sends.received_by(key).take(LOGGED_SENDS_MAX).for_each(|(_, received)| log_skipped(&received.send));

    let count = sends.received_by(key).count() as u64;
    let effects = TurnEffects { discards_sends: count > 0, ..TurnEffects::default() };

    Ok(TurnOutput { reply: inspection::encode(&count)?, effects })
}

/// Only work that has failed is discarded, because any other may be about to succeed.
fn plan_skip(held: &HeldPartition, key: &Arc<str>) -> Result<TurnOutput, ServiceError> {
    let mut effects = TurnEffects::default();

    let (was_skipped, description) = if let Some(id) = message_to_skip(held, key) {
        effects.skipped_message = Some(id);
        (true, None)
    } else if let Some((position, send)) = send_to_skip(held, key) {
        effects.finished_send = Some((position, Arc::clone(&send)));
        (true, Some(send.describe()))
    } else if let Some(job) = result_to_skip(held, key) {
        effects.finished_job = Some(Arc::clone(&job.name));
        (true, Some(format!("the result of {}", job.describe())))
    } else {
        (false, None)
    };

    Ok(TurnOutput { reply: inspection::encode(&(was_skipped, description))?, effects })
}

fn result_to_skip<'a>(held: &'a HeldPartition, key: &Arc<str>) -> Option<&'a KeyJob> {
    held.data.jobs.results.attempts_of(key)?.last_error.as_ref()?;

    let stored = held.data.jobs.next_result(key)?;
    let outcome = stored.outcome()?.as_deref().map(excerpt);
    tracing::warn!(?key, job = ?stored.job.name, ?outcome, "skipping the result of a job at an operator's request");

    Some(&stored.job)
}

fn message_to_skip(held: &HeldPartition, key: &str) -> Option<MessageId> {
    let has_failed = |id: &MessageId| held.failed_messages.get(id).is_some_and(|attempts| attempts.runs > 0);
    let id = held.data.messages_of(key).next().filter(has_failed)?;

    let content = &held.data.outbox().get(&id)?.content;
    let body = excerpt(&content.body);
    tracing::warn!(?key, subject = ?content.subject, ?body, "skipping a message at an operator's request");

    Some(id)
}

fn send_to_skip(held: &HeldPartition, key: &Arc<str>) -> Option<(MessageId, Arc<KeySend>)> {
    let has_failed = held.data.sends.due.attempts_of(key)?.last_error.is_some();
    if !has_failed {
        return None;
    }

    let (position, send) = held.data.sends.next_for(key)?;
    log_skipped(&send);

    Some((position, send))
}

fn log_skipped(KeySend { from, to, operation, body, .. }: &KeySend) {
    tracing::warn!(?from, ?to, ?operation, body = ?excerpt(body), "skipping a send at an operator's request");
}

fn excerpt(body: &[u8]) -> String {
    format!("{:.1024}", String::from_utf8_lossy(body))
}

fn plan_replacement(payload: &[u8]) -> Result<TurnOutput, ServiceError> {
    let text = strip_bom(payload);
    let invalid = |error| {
        let cause = describe_json_error(text, &error);
        ServiceError::not_executed(ErrorCode::BadRequest, format!("the state is not valid JSON: {cause}"))
    };

    let state = JsonText::parse(text).map_err(invalid)?.as_str();

    // A script whose filter has found nothing would otherwise erase the state.
    if state == "null" {
        return Err(ServiceError::not_executed(ErrorCode::BadRequest, "a state cannot be null"));
    }

    let effects = TurnEffects { state: Update::Set(state.into()), ..TurnEffects::default() };
    Ok(TurnOutput { reply: inspection::encode(&())?, effects })
}
