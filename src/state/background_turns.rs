//! The turns that no caller waits for: those of timers, sends and stream messages.
//!
//! Each is requested by a call that names only the key or a ticket. The turn looks up its event once it has the key,
//! because an earlier turn may have cancelled or replaced that event.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::data::change::FinishedTurn;
use super::data::due::DueKind;
use super::data::ids;
use super::data::partition::KeyEntry;
use super::data::timers::Timer;
use super::executor::{TurnExecutor, UncommittedOutcome};
use super::handler::{TurnEvent, TurnOutput};
use super::turn::TimerUpdate;
use super::validation::check_send_operation;
use super::{durability, inspection};
use crate::service::{Grant, Request, ServiceError};
use crate::types::guard::{self, Guard};

/// Fires the key's earliest timer if it is due, and otherwise does nothing.
const TIMER_OPERATION: &str = "$timer";
/// Runs the turn of the key's oldest received send, if it has one.
pub(super) const SEND_OPERATION: &str = "$send";
/// Runs the turn of a stream message that the owner's consumer has offered.
pub(super) const MESSAGE_OPERATION: &str = "$message";

pub(super) fn operation_of(kind: DueKind) -> &'static str {
    match kind {
        DueKind::Timer => TIMER_OPERATION,
        DueKind::Send => SEND_OPERATION,
    }
}

fn state_bytes(entry: &KeyEntry) -> usize {
    entry.state.as_deref().map_or(0, str::len)
}

impl TurnExecutor {
    pub(super) async fn run_due(
        &self,
        kind: DueKind,
        grant: &Grant,
        key: Arc<str>,
        remaining: Duration,
    ) -> Result<UncommittedOutcome, ServiceError> {
        match kind {
            DueKind::Timer => self.fire_timer(grant, key, remaining).await,
            DueKind::Send => self.apply_send(grant, key, remaining).await,
        }
    }

    async fn fire_timer(
        &self,
        grant: &Grant,
        key: Arc<str>,
        remaining: Duration,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let (mut entry, version) = self.current_entry(grant, &key)?;
        let is_due = |timer: &Timer| timer.due_at <= self.store.clock.now() || !guard::holds(Guard::TimerRecheck);
        let Some(Timer { name, identity, .. }) = entry.timers.earliest().cloned().filter(is_due) else {
            return Ok(UncommittedOutcome::empty(version));
        };

        durability::admit_write(grant, self.commit_rule, state_bytes(&entry), remaining).await?;

        let attempt = self.store.owned(grant)?.data.timers.start_turn(&key);
        let id = identity.turn_id(grant, name.as_deref());

        entry.timers.cancel(name.as_deref());
        let input = self.input(&key, id, attempt, entry, TurnEvent::Timer(name.clone()));

        let finish = |result: Result<TurnOutput, ServiceError>| {
            let mut effects = result?.effects;
            ids::identify_by_content(id, &key, &mut effects.messages);

            if effects.timers.iter().all(|update| update.name != name) {
                effects.timers.push(TimerUpdate { name, delay: None, id: None });
            }

            let version = self.store.commit(grant, self.prepare_commit(key, effects, Some(id))?)?;
            self.counters.timers_fired.fetch_add(1, Ordering::Relaxed);

            Ok(UncommittedOutcome::empty(version))
        };

        self.run_turn(grant, input, finish).await
    }

    async fn apply_send(
        &self,
        grant: &Grant,
        key: Arc<str>,
        remaining: Duration,
    ) -> Result<UncommittedOutcome, ServiceError> {
        let (position, send, entry) = {
            let held = self.store.owned(grant)?;
            let Some((position, send)) = held.data.sends.next_for(&key) else {
                return Ok(UncommittedOutcome::empty(held.data.version()));
            };

            (position, send, held.data.entry(&key))
        };

        check_send_operation(&send.operation, &*self.handler).map_err(ServiceError::internal)?;
        durability::admit_write(grant, self.commit_rule, send.body.len() + state_bytes(&entry), remaining).await?;

        let attempt = self.store.owned(grant)?.data.sends.due.start_turn(&key);
        let id = send.id;
        let input = self.input(&key, id, attempt, entry, TurnEvent::Send(Arc::clone(&send), remaining));

        let finish = |result: Result<TurnOutput, ServiceError>| {
            let mut effects = result?.effects;
            ids::identify_by_content(id, &key, &mut effects.messages);
            effects.finished_send = Some((position, send));

            let version = self.store.commit(grant, self.prepare_commit(key, effects, Some(id))?)?;
            self.counters.sends_handled.fetch_add(1, Ordering::Relaxed);

            Ok(UncommittedOutcome::empty(version))
        };

        self.run_turn(grant, input, finish).await
    }

    pub(super) async fn apply_message(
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
                return Ok(UncommittedOutcome::empty(held.data.version()));
            }

            let id = ids::message_turn_id(message, held.origin_id(grant));
            (Arc::clone(message), id, held.data.entry(&key), mark)
        };

        let change_bytes = message.payload.len() + state_bytes(&entry);
        durability::admit_write(grant, self.commit_rule, change_bytes, request.remaining).await?;

        let input = self.input(&key, id, message.attempt, entry, TurnEvent::Message(message));

        let finish = |result: Result<TurnOutput, ServiceError>| {
            let mut effects = result?.effects;
            ids::identify_by_position(id, &mut effects.messages);
            let turn = self.prepare_commit(key, effects, Some(id))?;

            let held = self.store.owned(grant)?;
            held.offered_message(ticket)?;

            self.store.commit_to(held, grant, FinishedTurn { mark, ..turn }).map(UncommittedOutcome::empty)
        };

        self.run_turn(grant, input, finish).await
    }
}
