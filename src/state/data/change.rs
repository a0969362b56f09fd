//! Decides the rows that a finished turn commits, and whether the partition has room for them. Does no I/O.

use std::sync::Arc;
use std::time::Duration;

use super::ids::TimerIdentity;
use super::partition::{KeyEntry, PartitionState, Timer, message_bytes};
use super::replies::record_bytes;
use super::rows::{MarkRow, MessageId, PendingMessage, ReplyRow, Row, TimerRow, remaining_ms};
use crate::service::ServiceError;
use crate::state::turn::{TurnEffects, Update};
use crate::types::{ErrorCode, PartitionId, Time, Version};

pub(in crate::state) const TIMER_DELAY_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// A turn that shrinks its key may exceed the quota by this fraction (1/n) for its reply and messages. Otherwise
/// callers could not make room in a full partition.
const SHRINKING_ALLOWANCE_DIVISOR: u64 = 4;

/// A turn whose handler has returned.
pub(in crate::state) struct FinishedTurn {
    pub(in crate::state) key: Arc<str>,
    pub(in crate::state) effects: TurnEffects,
    /// `None` if the call has no request ID.
    pub(in crate::state) reply: Option<ReplyRow>,
    /// `None` unless the event was a stream message.
    pub(in crate::state) mark: Option<MarkRow>,
}

/// The rows of a change, with its effect on the quota.
pub(in crate::state) struct PlannedChange {
    pub(in crate::state) rows: Vec<Row>,
    old_key_bytes: u64,
    new_key_bytes: u64,
    /// For the reply and the messages.
    added_bytes: u64,
}

impl PlannedChange {
    /// Plans the change that will have `version`. It has no rows if the turn changes and records nothing.
    pub(in crate::state) fn of(turn: FinishedTurn, partition: &PartitionState, version: Version) -> Self {
        let FinishedTurn { key, effects, reply, mark } = turn;
        let old_entry = partition.entry(&key);
        let new_entry = updated_entry(&old_entry, &effects);
        let mut rows = Vec::new();
        let mut added_bytes = 0;

        if new_entry.state != old_entry.state {
            rows.push(Row::State { key: Arc::clone(&key), state: new_entry.state.clone() });
        }

        match effects.timer {
            Update::Set(delay) => {
                let identity = effects.timer_id.map_or(TimerIdentity::set_by(version), TimerIdentity::with_turn_id);
                let timer = TimerRow { remaining_ms: remaining_ms(delay), identity };

                rows.push(Row::Timer { key: Arc::clone(&key), timer: Some(timer) });
            }
            Update::Clear if old_entry.timer.is_some() => rows.push(Row::Timer { key: Arc::clone(&key), timer: None }),
            Update::Clear | Update::Keep => {}
        }

        if effects.discards_messages {
            rows.push(Row::MessagesDiscarded { key: Arc::clone(&key) });
        }

        rows.extend(effects.skipped_message.map(|id| Row::Message { id, message: None }));

        for (index, content) in (0..).zip(effects.messages) {
            let message = PendingMessage { key: Arc::clone(&key), content };

            added_bytes += message_bytes(&message);
            rows.push(Row::Message { id: MessageId { version, index }, message: Some(message) });
        }

        if let Some(reply) = reply {
            if !reply.id.is_generated() {
                added_bytes += record_bytes(&reply.outcome);
            }

            rows.push(Row::Reply(reply));
        }

        rows.extend(mark.map(Row::Mark));

        Self { rows, old_key_bytes: old_entry.bytes(&key), new_key_bytes: new_entry.bytes(&key), added_bytes }
    }

    /// The bytes that the change adds to the partition.
    fn growth_bytes(&self) -> u64 {
        (self.new_key_bytes + self.added_bytes).saturating_sub(self.old_key_bytes)
    }

    /// The bytes that the partition must free before it has room for the change.
    pub(in crate::state) fn excess_bytes(&self, partition: &PartitionState, quota_bytes: u64) -> u64 {
        if self.growth_bytes() == 0 {
            return 0;
        }

        let is_shrinking = self.new_key_bytes < self.old_key_bytes;
        let allowance = if is_shrinking { quota_bytes / SHRINKING_ALLOWANCE_DIVISOR } else { 0 };

        (partition.usage().total_bytes() + self.growth_bytes()).saturating_sub(quota_bytes.saturating_add(allowance))
    }

    /// Fails with `overloaded` if the change would grow the partition beyond its quota.
    pub(in crate::state) fn check_quota(
        &self,
        id: PartitionId,
        partition: &PartitionState,
        quota_bytes: u64,
    ) -> Result<(), ServiceError> {
        if self.excess_bytes(partition, quota_bytes) == 0 {
            return Ok(());
        }

        let usage = partition.usage();
        let message = format!(
            "not executed: partition {id} has no room for {} more bytes, because it uses {}; {}",
            self.growth_bytes(),
            usage.describe(quota_bytes),
            usage.remedy()
        );

        Err(ServiceError::new(ErrorCode::Overloaded, message))
    }
}

/// The entry after the turn, apart from the time and identity of a new timer.
fn updated_entry(entry: &KeyEntry, effects: &TurnEffects) -> KeyEntry {
    let state = match &effects.state {
        Update::Keep => entry.state.clone(),
        Update::Set(state) => Some(Arc::clone(state)),
        Update::Clear => None,
    };

    let timer = match effects.timer {
        Update::Keep => entry.timer,
        Update::Set(_) => Some(Timer { due_at: Time::ZERO, identity: TimerIdentity::default() }),
        Update::Clear => None,
    };

    KeyEntry { state, timer }
}
