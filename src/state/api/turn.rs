//! One turn of a key: the state that a handler reads, and the effects that it asks for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::handler::{TurnEvent, TurnInput};
use crate::consumer::StreamMessage;
use crate::service::ServiceError;
use crate::state::data::ids::message_turn_id;
use crate::state::data::job::JobSpec;
use crate::state::data::rows::{MessageId, OutgoingMessage};
use crate::state::data::sends::KeySend;
use crate::state::jobs::api::{NewJob, PendingJob};
use crate::types::{ErrorCode, RequestId};

/// The effect of a turn on a key's state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Update<T> {
    #[default]
    Keep,
    Set(T),
    Clear,
}

/// Sets or cancels one timer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimerUpdate {
    pub(crate) name: Option<Arc<str>>,
    /// From the end of the turn. `None` cancels the timer.
    pub(crate) delay: Option<Duration>,
    /// The ID of the timer's turn, if it must not depend on this ring.
    pub(crate) id: Option<RequestId>,
}

impl TimerUpdate {
    pub(crate) fn new(name: Option<&str>, delay: Option<Duration>) -> Self {
        Self { name: name.map(Arc::from), delay, id: None }
    }
}

/// A send as a handler has requested it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestedSend {
    pub(crate) key: String,
    pub(crate) operation: String,
    pub(crate) body: Bytes,
}

/// Everything that commits with a turn's reply.
#[derive(Debug, Default)]
pub(crate) struct TurnEffects {
    /// As JSON.
    pub(crate) state: Update<Arc<str>>,
    /// Takes effect before `timers`.
    pub(crate) cancels_named_timers: bool,
    /// They take effect in order.
    pub(crate) timers: Vec<TimerUpdate>,
    pub(crate) messages: Vec<OutgoingMessage>,
    /// Drops the key's earlier messages that are still unpublished. Only an operator does this.
    pub(crate) discards_messages: bool,
    /// Drops one unpublished message. Only an operator does this.
    pub(crate) skipped_message: Option<MessageId>,
    pub(crate) sends: Vec<RequestedSend>,
    /// The received send that the turn has handled, or that an operator skips.
    pub(crate) finished_send: Option<(MessageId, Arc<KeySend>)>,
    /// Drops the key's received sends. Only an operator does this.
    pub(crate) discards_sends: bool,
    /// The jobs that the turn starts, with their distinct names. Cancellations take effect before them.
    pub(crate) jobs: Vec<(Arc<str>, JobSpec)>,
    pub(crate) cancelled_jobs: Vec<Arc<str>>,
    /// Cancels all jobs.
    pub(crate) cancels_jobs: bool,
    /// The job whose result the turn has handled, or that an operator skips.
    pub(crate) finished_job: Option<Arc<str>>,
    /// An import may fill the partition with one key's messages or jobs, as the exported ring may have.
    pub(crate) is_import: bool,
}

impl TurnEffects {
    pub(in crate::state) fn cancels_any_job(&self) -> bool {
        self.cancels_jobs || !self.cancelled_jobs.is_empty()
    }
}

/// The state of one key during a call, timer, send, job result or stream message.
///
/// The changes take effect together when the handler returns `Ok`, and not at all otherwise. See the
/// [module's example](crate::state).
#[derive(Debug)]
pub struct Turn<S> {
    key: Arc<str>,
    pub(super) id: RequestId,
    /// The ring whose IDs the turn's stream messages get.
    origin: Uuid,
    attempt: u32,
    state: Option<S>,
    is_state_changed: bool,
    timer: Option<Duration>,
    named_timers: BTreeMap<String, Duration>,
    jobs: BTreeMap<String, PendingJob>,
    timer_name: Option<Arc<str>>,
    sender: Option<Arc<str>>,
    effects: TurnEffects,
}

impl<S> Turn<S> {
    /// `state` is the decoded state of `input`.
    pub(in crate::state) fn begin(input: TurnInput, state: Option<S>) -> (Self, TurnEvent) {
        let TurnInput { key, id, attempt, timer, named_timers, jobs, event, .. } = input;
        let (timer_name, sender) = match &event {
            TurnEvent::Timer(name) => (name.clone(), None),
            TurnEvent::Send(send, _) => (None, Some(Arc::clone(&send.from))),
            TurnEvent::Call(..) | TurnEvent::Message(_) | TurnEvent::JobResult(_) => (None, None),
        };

        let origin = if let TurnEvent::Message(messages) = &event { messages.origin } else { Uuid::nil() };
        let effects = TurnEffects::default();
        let is_state_changed = false;

        let turn = Self {
            key,
            id,
            origin,
            attempt,
            state,
            is_state_changed,
            timer,
            named_timers,
            jobs,
            timer_name,
            sender,
            effects,
        };

        (turn, event)
    }

    /// The key that the event is for.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Identifies the event. It is the same if the handler runs again for a timer, a send, or a call with a request ID,
    /// so it can serve as the idempotency key of an external effect.
    pub fn id(&self) -> RequestId {
        self.id
    }

    /// Identifies one of this turn's [stream messages](crate::state::StateHandler::messages), whichever others share
    /// the turn. It is the [`id`](Self::id) of a turn that has only this message.
    pub fn message_id(&self, message: &StreamMessage) -> RequestId {
        message_turn_id(message, self.origin)
    }

    /// Counts the runs of the handler for this event, from 1. It starts again if the key gets another owner.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// The key's state, including this turn's changes. `None` if it has none.
    pub fn state(&self) -> Option<&S> {
        self.state.as_ref()
    }

    /// The key's state, to change it in place. A key without state gets the default.
    pub fn state_or_default(&mut self) -> &mut S
    where
        S: Default,
    {
        self.is_state_changed = true;
        self.state.get_or_insert_default()
    }

    /// Replaces the state.
    pub fn set(&mut self, state: S) {
        self.is_state_changed = true;
        self.state = Some(state);
    }

    /// Deletes the state. Timers and jobs stay, unless they are [cancelled](Self::cancel_timer).
    pub fn delete(&mut self) {
        self.is_state_changed = true;
        self.state = None;
    }

    /// The time until the key's unnamed timer fires, which is zero if it is overdue. `None` if there is none, as in
    /// that timer's own turn.
    pub fn timer(&self) -> Option<Duration> {
        self.timer
    }

    /// Calls [`StateHandler::timer`](crate::state::StateHandler::timer) for this key once, after `delay` of up to ten
    /// years. This replaces the key's one unnamed timer. For several, use [`Turn::set_named_timer`].
    pub fn set_timer(&mut self, delay: Duration) {
        self.timer = Some(delay);
        self.update_timer(None, Some(delay));
    }

    /// Cancels the key's unnamed timer, if it has one.
    pub fn cancel_timer(&mut self) {
        self.timer = None;
        self.update_timer(None, None);
    }

    /// The key's named timers, with the time until each fires. A timer is not listed in its own turn.
    pub fn named_timers(&self) -> &BTreeMap<String, Duration> {
        &self.named_timers
    }

    /// In the turn of a named timer, its name.
    pub fn timer_name(&self) -> Option<&str> {
        self.timer_name.as_deref()
    }

    /// Like [`Turn::set_timer`], but replaces only the timer of this name. All timers of a key fire in the order of
    /// their deadlines. The turn fails unless the name has 1 to 128 bytes, and the key at most 64 named timers.
    pub fn set_named_timer(&mut self, name: &str, delay: Duration) {
        self.named_timers.insert(name.to_owned(), delay);
        self.update_timer(Some(name), Some(delay));
    }

    /// Cancels the timer of this name, if the key has one.
    pub fn cancel_named_timer(&mut self, name: &str) {
        self.named_timers.remove(name);
        self.update_timer(Some(name), None);
    }

    /// Cancels all of the key's named timers.
    pub fn cancel_named_timers(&mut self) {
        self.named_timers.clear();
        self.effects.timers.retain(|update| update.name.is_none());
        self.effects.cancels_named_timers = true;
    }

    fn update_timer(&mut self, name: Option<&str>, delay: Option<Duration>) {
        self.effects.timers.retain(|update| update.name.as_deref() != name);
        self.effects.timers.push(TimerUpdate::new(name, delay));
    }

    /// Passes `operation` and `body` to [`StateHandler::call`](crate::state::StateHandler::call) for `key`, after this
    /// turn has committed. The send takes effect exactly once, and in order with the others from this key to that one.
    /// Its reply is discarded. After any error it is retried, and delays the later sends to its key.
    ///
    /// This turn fails if the key is invalid, the operation is a read or is not
    /// [listed](crate::state::Stateful::internal), or there are more than 2,048 sends. While too many sends wait for
    /// `key`, the turn's result is discarded. A call then fails with `overloaded`, and a timer, send or message runs
    /// again once there is room.
    ///
    /// # Examples
    /// ```
    /// # fn transfer(turn: &mut nats_ring::state::Turn<i64>) {
    /// *turn.state_or_default() -= 5;
    /// turn.send("bob", "credit", "5");
    /// # }
    /// ```
    pub fn send(&mut self, key: impl Into<String>, operation: impl Into<String>, body: impl Into<Bytes>) {
        self.effects.sends.push(RequestedSend { key: key.into(), operation: operation.into(), body: body.into() });
    }

    /// In the turn of a [send](Turn::send), the key that sent it.
    pub fn sender(&self) -> Option<&str> {
        self.sender.as_deref()
    }

    /// Runs [`StateHandler::run_job`](crate::state::StateHandler::run_job) outside any turn, once this turn is
    /// committed and synced to any logs. The job runs at least once, and ends in exactly one turn of
    /// [`StateHandler::job_result`](crate::state::StateHandler::job_result), unless it is cancelled. Starting a job
    /// cancels an earlier one of the same name. See [`NewJob`] for an example.
    ///
    /// This turn fails unless the name has 1 to 128 bytes, the operation is [listed](crate::state::Stateful::jobs), and
    /// the key has at most 64 jobs.
    pub fn start_job(&mut self, name: &str, NewJob(job): NewJob) {
        self.jobs.insert(name.to_owned(), PendingJob { operation: Arc::clone(&job.operation), progress: None });

        self.effects.jobs.retain(|(other, _)| **other != *name);
        self.effects.jobs.push((name.into(), job));
    }

    /// Cancels the job of this name, if the key has one. Its result never arrives, even if it has finished. A running
    /// attempt is dropped at its next `await`, which does not undo its work.
    pub fn cancel_job(&mut self, name: &str) {
        self.jobs.remove(name);

        self.effects.jobs.retain(|(other, _)| **other != *name);
        self.effects.cancelled_jobs.push(name.into());
    }

    /// Cancels all of the key's jobs.
    pub fn cancel_jobs(&mut self) {
        self.jobs.clear();

        self.effects.jobs.clear();
        self.effects.cancels_jobs = true;
    }

    /// The key's jobs by name, including this turn's changes. A job is not listed in the turn of its own result.
    pub fn jobs(&self) -> &BTreeMap<String, PendingJob> {
        &self.jobs
    }

    /// Publishes a message to a JetStream stream after the turn has committed. The messages of a key keep their order.
    /// The turn fails unless [`Stateful::publish`](crate::state::Stateful::publish) allows the subject.
    pub fn publish(&mut self, subject: impl Into<String>, body: impl Into<Bytes>) {
        self.publish_with_headers(subject, Vec::new(), body);
    }

    /// Like [`Turn::publish`], with headers. The turn fails if a name starts with `Nats-`.
    pub fn publish_with_headers(
        &mut self,
        subject: impl Into<String>,
        headers: Vec<(String, String)>,
        body: impl Into<Bytes>,
    ) {
        self.effects.messages.push(OutgoingMessage { subject: subject.into(), headers, body: body.into() });
    }

    pub(super) fn into_effects(self) -> Result<TurnEffects, ServiceError>
    where
        S: Serialize + DeserializeOwned,
    {
        let state = match &self.state {
            _ if !self.is_state_changed => Update::Keep,
            None => Update::Clear,
            Some(state) => Update::Set(encode_state(state)?),
        };

        Ok(TurnEffects { state, ..self.effects })
    }
}

/// Also decodes the result, because a state that cannot be read back would fail every later turn of its key. A NaN, for
/// example, is written as `null`.
fn encode_state<S: Serialize + DeserializeOwned>(state: &S) -> Result<Arc<str>, ServiceError> {
    let failure = |problem, error| ServiceError::nothing_changed(ErrorCode::Internal, format!("{problem}: {error}"));

    let text = serde_json::to_string(state).map_err(|error| failure("cannot encode the new state", error))?;
    serde_json::from_str::<S>(&text).map_err(|error| failure("the new state cannot be read back from JSON", error))?;

    Ok(text.into())
}
