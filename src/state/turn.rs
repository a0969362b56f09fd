//! One turn of a key: the state that a handler reads, and the effects that it asks for.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::data::rows::{MessageId, OutgoingMessage};
use crate::service::ServiceError;
use crate::types::RequestId;

/// The effect of a turn on a key's state or timer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Update<T> {
    #[default]
    Keep,
    Set(T),
    Clear,
}

/// Everything that commits with a turn's reply.
#[derive(Debug, Default)]
pub(crate) struct TurnEffects {
    /// As JSON.
    pub(crate) state: Update<Arc<str>>,
    /// The delay from the end of the turn.
    pub(crate) timer: Update<Duration>,
    /// The ID of the new timer's turn, if it must not depend on this ring.
    pub(crate) timer_id: Option<RequestId>,
    pub(crate) messages: Vec<OutgoingMessage>,
    /// Drops the key's earlier messages that are still unpublished. Only an operator does this.
    pub(crate) discards_messages: bool,
    /// Drops one unpublished message. Only an operator does this.
    pub(crate) skipped_message: Option<MessageId>,
}

/// The state of one key during a call or a timer.
///
/// The changes take effect together when the handler returns `Ok`, and not at all otherwise. See the
/// [module's example](crate::state).
#[derive(Debug)]
pub struct Turn<S> {
    key: Arc<str>,
    id: RequestId,
    attempt: u32,
    state: Option<S>,
    is_state_changed: bool,
    timer: Option<Duration>,
    effects: TurnEffects,
}

impl<S> Turn<S> {
    pub(super) fn new(key: Arc<str>, id: RequestId, attempt: u32, state: Option<S>, timer: Option<Duration>) -> Self {
        Self { key, id, attempt, state, is_state_changed: false, timer, effects: TurnEffects::default() }
    }

    /// The key that the call or timer is for.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Identifies the event. It is the same if the handler runs again for a timer, or for a call with a request ID, so
    /// it can serve as the idempotency key of an external effect.
    pub fn id(&self) -> RequestId {
        self.id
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

    /// Deletes the state. A timer stays, unless it is [cancelled](Self::cancel_timer).
    pub fn delete(&mut self) {
        self.is_state_changed = true;
        self.state = None;
    }

    /// The time until the key's timer fires, which is zero if it is overdue. `None` if there is no timer, as in the
    /// timer's own turn.
    pub fn timer(&self) -> Option<Duration> {
        self.timer
    }

    /// Calls [`StateHandler::timer`](super::StateHandler::timer) for this key once, after `delay` of up to ten years.
    /// A key has one timer, so this replaces any other.
    pub fn set_timer(&mut self, delay: Duration) {
        self.timer = Some(delay);
        self.effects.timer = Update::Set(delay);
    }

    /// Cancels the key's timer, if it has one.
    pub fn cancel_timer(&mut self) {
        self.timer = None;
        self.effects.timer = Update::Clear;
    }

    /// Publishes a message to a JetStream stream after the turn has committed. The messages of a key keep their order.
    /// The turn fails unless [`Stateful::publish`](super::Stateful::publish) allows the subject.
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
    let failure = |problem, error| ServiceError::internal(format!("nothing was changed: {problem}: {error}"));

    let text = serde_json::to_string(state).map_err(|error| failure("cannot encode the new state", error))?;
    serde_json::from_str::<S>(&text).map_err(|error| failure("the new state cannot be read back from JSON", error))?;

    Ok(text.into())
}
