//! One partition on this node: its replicated data, and what only its current owner knows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::data::attempts::CallAttempts;
use super::data::due::{DueKind, Stall};
use super::data::frozen::FrozenPartition;
use super::data::partition::PartitionState;
use super::data::rows::{MarkRow, MessageId};
use super::data::sends::KeySend;
use crate::consumer::StreamMessage;
use crate::service::{Grant, ServiceError};
use crate::types::{AttemptRecord, Epoch, ErrorCode, PartitionId, Time, Version};

/// The number of exports that can read one partition at once, and how long the copy of one is kept without a request.
const FROZEN_MAX: usize = 4;
const FROZEN_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Identifies one attempt to handle a stream message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct MessageTicket {
    pub(super) epoch: Epoch,
    pub(super) sequence: u64,
    pub(super) attempt: u32,
}

/// Wakes the watchers of a key when it is dropped.
#[derive(Default)]
struct ChangeSignal {
    changed: CancellationToken,
    expires_at: Time,
}

impl Drop for ChangeSignal {
    fn drop(&mut self) {
        self.changed.cancel();
    }
}

/// One partition on this node.
#[derive(Default)]
pub(super) struct HeldPartition {
    pub(super) data: PartitionState,
    /// The grant under which changes may be appended.
    pub(super) grant: Option<Grant>,
    /// Cancelled when the release of that grant begins.
    pub(super) releasing: CancellationToken,
    /// The messages that the owner has failed to publish.
    pub(super) failed_messages: BTreeMap<MessageId, AttemptRecord>,
    /// When they are retried.
    pub(super) publish_retry_at: Time,
    /// The partitions for which sends were added since the courier last looked.
    pub(super) new_targets: BTreeSet<PartitionId>,
    /// By their targets.
    pub(super) failed_deliveries: BTreeMap<PartitionId, AttemptRecord>,
    /// The partition accepts no sends until these times, each for the export with that ID.
    pub(super) holds: BTreeMap<u64, Time>,
    pub(super) attempts: CallAttempts,
    /// The stream messages that wait for their turns, or are in them.
    pub(super) offered: BTreeMap<MessageTicket, Arc<StreamMessage>>,
    /// The copies that exports are reading, each with the time of its last use.
    frozen: Vec<(Arc<FrozenPartition>, Time)>,
    watched_keys: BTreeMap<Arc<str>, ChangeSignal>,
    /// How often the data has been dropped, which invalidates a snapshot in progress.
    pub(super) resets: u64,
}

impl HeldPartition {
    /// Replaces the data, and ends ownership. Returns the former contents.
    pub(super) fn reset(&mut self, data: PartitionState) -> Self {
        std::mem::replace(self, Self { data, resets: self.resets + 1, ..Self::default() })
    }

    /// Forgets this owner's attempts, and wakes its watchers.
    pub(super) fn release(&mut self) {
        self.grant = None;
        self.failed_messages.clear();
        self.failed_deliveries.clear();
        self.watched_keys.clear();
        self.attempts = CallAttempts::default();

        DueKind::ALL.into_iter().for_each(|kind| self.data.due(kind).reset());
    }

    /// Is cancelled when the key changes or this ownership ends, and at the latest some time after `expires_at`.
    pub(super) fn next_change_of(&mut self, key: Arc<str>, expires_at: Time) -> CancellationToken {
        let signal = self.watched_keys.entry(key).or_default();
        signal.expires_at = expires_at;

        signal.changed.clone()
    }

    pub(super) fn wake_watchers_of(&mut self, key: &str) {
        self.watched_keys.remove(key);
    }

    /// Fails unless this node still owns the partition under `grant`.
    pub(super) fn check_owner(&self, grant: &Grant) -> Result<(), ServiceError> {
        let is_same_grant = self.grant.as_ref().is_some_and(|current| current.token == grant.token);

        if !is_same_grant || grant.is_revoked() {
            return Err(ServiceError::safe_to_retry("this node no longer owns the partition"));
        }

        Ok(())
    }

    /// Fails if the partition takes no calls. Returns a kind of work whose last attempt found the key's queue full.
    pub(super) fn admit_call(&mut self, key: &str) -> Result<Option<DueKind>, ServiceError> {
        self.check_takes_calls()?;

        Ok(DueKind::ALL.into_iter().find(|kind| self.data.due(*kind).take_crowded_out(key)))
    }

    /// The grant, if timers may fire, and messages and sends leave. Until a partition has started, its previous owner
    /// can resume with the state that it handed off.
    pub(super) fn active_grant(&self) -> Option<&Grant> {
        self.grant.as_ref().filter(|grant| grant.has_started() && grant.is_current() && !self.releasing.is_cancelled())
    }

    /// An import would skip a key that a call or an operator has created, but not the sends that its state accounts
    /// for.
    pub(super) fn check_takes_calls(&self) -> Result<(), ServiceError> {
        if self.data.is_importing() && !self.data.sends.marks().is_empty() {
            let message = "the import of a file with sends has not finished; wait for it, or repeat it";
            return Err(ServiceError::not_executed(ErrorCode::Unavailable, message));
        }

        Ok(())
    }

    /// The ID of the first ring in the series of exports and imports that has led to this one.
    pub(super) fn origin_id(&self, grant: &Grant) -> Uuid {
        self.data.applied.origin.as_ref().map_or(grant.token.ring, |origin| origin.id)
    }

    /// The keys whose next message has failed and still waits, oldest message first.
    pub(super) fn publish_failures(&self) -> impl Iterator<Item = (&str, &AttemptRecord)> {
        self.failed_messages.iter().filter_map(|(id, failure)| Some((&*self.data.outbox().get(id)?.key, failure)))
    }

    pub(super) fn retry_publishes_at(&mut self, time: Time) {
        self.publish_retry_at = time;
        self.failed_messages.values_mut().for_each(|attempts| attempts.retry_at = time);
    }

    /// The outgoing sends whose delivery has failed.
    pub(super) fn undelivered(&self) -> impl Iterator<Item = (&KeySend, &AttemptRecord)> {
        self.failed_deliveries.iter().flat_map(|(target, failure)| {
            self.data.sends.outgoing_to(*target, None).map(move |(_, send)| (&**send, failure))
        })
    }

    /// Describes work that keeps failing or waiting. A delivery comes last, because its cause is in another partition.
    pub(super) fn describe_stall(&self, now: Time) -> Option<Stall> {
        let data = &self.data;

        if data.is_importing() && data.timer_count() + data.sends.len() > 0 {
            let description = "timers and sends wait for an import to finish; if it was interrupted, repeat it";
            return Some(Stall { due_at: Time::ZERO, description: description.to_owned() });
        }

        if let Some((key, AttemptRecord { last_error: Some(cause), .. })) = self.publish_failures().next() {
            let description = format!("a message of key '{key:.64}' is not published: {cause}");
            return Some(Stall { due_at: Time::ZERO, description });
        }

        let timer = data.timers.describe_stall(now, |key| match &data.entry(key).timers.earliest()?.name {
            Some(name) => Some(format!("the timer '{name:.64}' of key '{key:.64}'")),
            None => Some(format!("the timer of key '{key:.64}'")),
        });

        let send = data.sends.due.describe_stall(now, |key| Some(data.sends.next_for(key)?.1.describe()));
        timer.into_iter().chain(send).min().or_else(|| self.describe_delivery_stall(now))
    }

    fn describe_delivery_stall(&self, now: Time) -> Option<Stall> {
        let (send, cause) = self.undelivered().find_map(|(send, attempts)| Some((send, attempts.stall_cause(now)?)))?;
        let description = format!("{} is not delivered: {cause}", send.describe());

        Some(Stall { due_at: now, description })
    }

    /// `None` if the message has taken effect already.
    pub(super) fn mark_for(&self, message: &StreamMessage) -> Option<MarkRow> {
        self.data.applied.mark_for(&message.key, message.sequence, message.timestamp_nanos)
    }

    pub(super) fn dead_letter_mark(&self, message: &StreamMessage) -> Option<MarkRow> {
        self.data.applied.dead_letter_mark(&message.key, message.sequence, message.timestamp_nanos)
    }

    pub(super) fn offered_message(&self, ticket: MessageTicket) -> Result<&Arc<StreamMessage>, ServiceError> {
        let ended = || ServiceError::not_executed(ErrorCode::Unavailable, "the attempt for this message has ended");
        self.offered.get(&ticket).ok_or_else(ended)
    }

    /// The data as it was at `version`, if that is the current version or an export is reading it.
    pub(super) fn frozen_at(&mut self, version: Version, now: Time) -> Option<Arc<FrozenPartition>> {
        if let Some((frozen, last_used)) = self.frozen.iter_mut().find(|(frozen, _)| frozen.version == version) {
            *last_used = now;
            return Some(Arc::clone(frozen));
        }

        if version != self.data.version() {
            return None;
        }

        if self.frozen.len() == FROZEN_MAX {
            self.frozen.remove(0);
        }

        let frozen = Arc::new(FrozenPartition::of(&self.data));
        self.frozen.push((Arc::clone(&frozen), now));

        Some(frozen)
    }

    pub(super) fn drop_frozen(&mut self, version: Version) {
        self.frozen.retain(|(frozen, _)| frozen.version != version);
    }

    /// Drops the replies whose retention has ended, and what abandoned exports and watches have left.
    pub(super) fn expire(&mut self, now: Time) {
        self.data.replies.expire(now);
        self.frozen.retain(|(_, last_used)| now.since(*last_used) < FROZEN_IDLE_TIMEOUT);
        self.holds.retain(|_, until| now < *until);
        self.watched_keys.retain(|_, signal| now < signal.expires_at);
    }

    pub(super) fn next_version(&self, grant: &Grant) -> Version {
        let last = self.data.version();
        if last.epoch == grant.epoch() { last.next() } else { Version::first_of(grant.epoch()) }
    }
}
