//! One partition on this node: its replicated data, and what only its current owner knows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio_util::sync::{CancellationToken, DropGuard};
use uuid::Uuid;

use crate::consumer::StreamMessage;
use crate::service::{Grant, ServiceError};
use crate::state::data::attempts::CallAttempts;
use crate::state::data::due::{DueKind, Stall, StallRank};
use crate::state::data::frozen::FrozenPartition;
use crate::state::data::holdup::Holdup;
use crate::state::data::partition::PartitionState;
use crate::state::data::quota::reserve_bytes;
use crate::state::data::rows::{MarkRow, MessageId};
use crate::state::data::sends::{KeySend, SendUsage};
use crate::types::{AttemptRecord, Epoch, ErrorCode, PartitionId, Time, Version};

/// The number of exports that can read one partition at once, and how long the copy of one is kept without a request.
const FROZEN_MAX: usize = 4;
const FROZEN_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A message that is resumed and has not run within this time has been skipped, or its consumer has stopped.
const RESUMED_MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Identifies one attempt to handle a stream message, and any that share its turn.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::state) struct MessageTicket {
    pub(in crate::state) epoch: Epoch,
    pub(in crate::state) sequence: u64,
    pub(in crate::state) attempt: u32,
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

/// The kinds of work that wait for room, because they have no caller to retry them.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum BackgroundKind {
    Due(DueKind),
    Message,
}

impl BackgroundKind {
    pub(in crate::state) const ALL: [Self; 4] =
        [Self::Due(DueKind::Timer), Self::Due(DueKind::Send), Self::Due(DueKind::JobResult), Self::Message];

    /// Its place in `ALL`.
    pub(in crate::state) fn index(self) -> usize {
        match self {
            Self::Due(kind) => kind as usize,
            Self::Message => DueKind::ALL.len(),
        }
    }

    pub(in crate::state) fn name(self) -> &'static str {
        match self {
            Self::Due(kind) => kind.name(),
            Self::Message => "message",
        }
    }
}

/// A stream message that is held up. Its consumer continues when this is resumed or dropped.
pub(in crate::state) struct HeldUpMessage {
    /// The attempt that was held up. `None` once the next has begun, which may have the same ticket after a pause.
    pub(in crate::state) ticket: Option<MessageTicket>,
    pub(in crate::state) holdup: Holdup,
    pub(in crate::state) resumed: CancellationToken,
}

impl Drop for HeldUpMessage {
    fn drop(&mut self) {
        self.resumed.cancel();
    }
}

/// One partition on this node.
#[derive(Default)]
pub(in crate::state) struct HeldPartition {
    pub(in crate::state) data: PartitionState,
    /// The grant under which changes may be appended.
    pub(in crate::state) grant: Option<Grant>,
    /// Cancelled when the release of that grant begins.
    pub(in crate::state) releasing: CancellationToken,
    /// Set while no job may start, because the partition is about to move.
    pub(in crate::state) grace: Option<DropGuard>,
    /// When this ownership began, until the crash notes of the jobs have been reviewed.
    pub(in crate::state) unreviewed_since: Option<Time>,
    /// When this ownership began, if it began with a takeover.
    pub(in crate::state) taken_over_at: Option<Time>,
    /// How many turns of each `BackgroundKind` this owner has given a crash note.
    pub(in crate::state) noted_turns: [usize; BackgroundKind::ALL.len()],
    /// The messages that the owner has failed to publish.
    pub(in crate::state) failed_messages: BTreeMap<MessageId, AttemptRecord>,
    /// When they are retried.
    pub(in crate::state) publish_retry_at: Time,
    /// The partitions for which sends were added since the courier last looked.
    pub(in crate::state) new_targets: BTreeSet<PartitionId>,
    /// By their targets.
    pub(in crate::state) failed_deliveries: BTreeMap<PartitionId, AttemptRecord>,
    /// The partition accepts no sends until these times, each for the export with that ID.
    pub(in crate::state) holds: BTreeMap<u64, Time>,
    pub(in crate::state) attempts: CallAttempts,
    /// The stream messages that wait for their turns, or are in them.
    pub(in crate::state) offered: BTreeMap<MessageTicket, Arc<[StreamMessage]>>,
    /// By their keys.
    pub(in crate::state) held_up_messages: BTreeMap<Arc<str>, HeldUpMessage>,
    /// The keys whose timer or send has failed for lack of quota, each with the bytes that it needs.
    pub(in crate::state) awaiting_quota: BTreeMap<Arc<str>, u64>,
    /// The size of the sends as the node's account knows it.
    pub(in crate::state) recorded_sends: SendUsage,
    /// The copies that exports are reading, each with the time of its last use.
    frozen: Vec<(Arc<FrozenPartition>, Time)>,
    watched_keys: BTreeMap<Arc<str>, ChangeSignal>,
    /// How often the data has been dropped, which invalidates a snapshot in progress.
    pub(in crate::state) resets: u64,
}

impl HeldPartition {
    /// Replaces the data, and ends ownership. Returns the former contents.
    pub(in crate::state) fn reset(&mut self, data: PartitionState) -> Self {
        let Self { recorded_sends, resets, .. } = *self;

        std::mem::replace(self, Self { data, recorded_sends, resets: resets + 1, ..Self::default() })
    }

    /// Forgets this owner's attempts, interrupts its jobs, and wakes its watchers.
    pub(in crate::state) fn release(&mut self) {
        self.grant = None;
        self.grace = None;
        self.failed_messages.clear();
        self.failed_deliveries.clear();
        self.watched_keys.clear();
        self.held_up_messages.clear();
        self.awaiting_quota.clear();
        self.attempts = CallAttempts::default();
        self.data.jobs.release();

        DueKind::ALL.into_iter().for_each(|kind| self.data.due(kind).reset());
    }

    /// Is cancelled when the key changes or this ownership ends, and at the latest some time after `expires_at`.
    pub(in crate::state) fn next_change_of(&mut self, key: Arc<str>, expires_at: Time) -> CancellationToken {
        let signal = self.watched_keys.entry(key).or_default();
        signal.expires_at = expires_at;

        signal.changed.clone()
    }

    pub(in crate::state) fn wake_watchers_of(&mut self, key: &str) {
        self.watched_keys.remove(key);
    }

    /// Fails unless this node still owns the partition under `grant`.
    pub(in crate::state) fn check_owner(&self, grant: &Grant) -> Result<(), ServiceError> {
        let is_same_grant = self.grant.as_ref().is_some_and(|current| current.token == grant.token);

        if !is_same_grant || grant.is_revoked() {
            return Err(ServiceError::safe_to_retry("this node no longer owns the partition"));
        }

        Ok(())
    }

    /// Fails if the partition takes no calls. Returns a kind of work whose last attempt found the key's queue full.
    pub(in crate::state) fn admit_call(&mut self, key: &str) -> Result<Option<DueKind>, ServiceError> {
        self.check_takes_calls()?;

        Ok(DueKind::ALL.into_iter().find(|kind| self.data.due(*kind).take_crowded_out(key)))
    }

    /// The grant, if timers may fire, and messages and sends leave. Until a partition has started, its previous owner
    /// can resume with the state that it handed off.
    pub(in crate::state) fn active_grant(&self) -> Option<&Grant> {
        self.grant.as_ref().filter(|grant| grant.has_started() && grant.is_current() && !self.releasing.is_cancelled())
    }

    /// An import would skip a key that a call or an operator has created, but not the sends that its state accounts
    /// for.
    pub(in crate::state) fn check_takes_calls(&self) -> Result<(), ServiceError> {
        if self.data.is_importing() && !self.data.sends.marks().is_empty() {
            let message = "the import of a file with sends or jobs has not finished; wait for it, or repeat it";
            return Err(ServiceError::not_executed(ErrorCode::Unavailable, message));
        }

        Ok(())
    }

    /// The ID of the first ring in the series of exports and imports that has led to this one.
    pub(in crate::state) fn origin_id(&self, grant: &Grant) -> Uuid {
        self.data.applied.origin.as_ref().map_or(grant.token.ring, |origin| origin.id)
    }

    /// The keys whose next message has failed and still waits, oldest message first.
    pub(in crate::state) fn publish_failures(&self) -> impl Iterator<Item = (&str, &AttemptRecord)> {
        self.failed_messages.iter().filter_map(|(id, failure)| Some((&*self.data.outbox().get(id)?.key, failure)))
    }

    pub(in crate::state) fn retry_publishes_at(&mut self, time: Time) {
        self.publish_retry_at = time;
        self.failed_messages.values_mut().for_each(|attempts| attempts.retry_at = time);
    }

    pub(in crate::state) fn holdups(&self) -> impl Iterator<Item = (BackgroundKind, &Arc<str>, &Holdup)> {
        let of_kind =
            |kind| self.data.due_index(kind).holdups().map(move |(key, it)| (BackgroundKind::Due(kind), key, it));
        let messages =
            self.held_up_messages.iter().map(|(key, message)| (BackgroundKind::Message, key, &message.holdup));

        DueKind::ALL.into_iter().flat_map(of_kind).chain(messages)
    }

    pub(in crate::state) fn holdup_of(&self, kind: BackgroundKind, key: &str) -> Option<&Holdup> {
        match kind {
            BackgroundKind::Due(kind) => self.data.due_index(kind).holdup_of(key),
            BackgroundKind::Message => self.held_up_messages.get(key).map(|message| &message.holdup),
        }
    }

    /// Lets the key's work run again, if it is held up.
    pub(in crate::state) fn resume(&mut self, kind: BackgroundKind, key: &Arc<str>, now: Time) {
        match (kind, self.held_up_messages.get_mut(key)) {
            (BackgroundKind::Due(kind), _) => self.data.due(kind).resume(key, now),
            (BackgroundKind::Message, Some(message)) => {
                message.holdup.resume(now);
                message.resumed.cancel();
            }
            (BackgroundKind::Message, None) => {}
        }
    }

    /// Ends the backoff of as many timers and sends as now fit in the quota and its reserve.
    pub(in crate::state) fn retry_within_quota(&mut self, quota_bytes: u64, now: Time) {
        let Self { awaiting_quota, data, .. } = self;
        let limit_bytes = quota_bytes.saturating_add(reserve_bytes(quota_bytes));
        let mut free_bytes = limit_bytes.saturating_sub(data.usage().total_bytes());

        awaiting_quota.retain(|key, bytes| {
            let fits = *bytes + data.message_bytes_of(key) <= free_bytes;
            if fits {
                free_bytes -= *bytes;
                DueKind::ALL.into_iter().for_each(|kind| data.due(kind).retry_now(key, now));
            }

            !fits && DueKind::ALL.into_iter().any(|kind| data.due_index(kind).attempts_of(key).is_some())
        });
    }

    /// For each target to which a delivery has failed, the oldest outgoing send.
    fn undelivered(&self) -> impl Iterator<Item = (&KeySend, &AttemptRecord)> {
        self.failed_deliveries.iter().filter_map(|(target, failure)| {
            self.data.sends.outgoing_to(*target, None).next().map(|(_, send)| (&**send, failure))
        })
    }

    /// Names the key's next timer, send or job result.
    pub(super) fn describe_work(&self, kind: DueKind, key: &Arc<str>) -> Option<String> {
        Some(match kind {
            DueKind::Send => self.data.sends.next_for(key)?.1.describe(),
            DueKind::JobResult => format!("the result of {}", self.data.jobs.next_result(key)?.job.describe()),
            DueKind::Timer => match &self.data.entry(key).timers.earliest()?.name {
                Some(name) => format!("the timer '{name:.64}' of key '{key:.64}'"),
                None => format!("the timer of key '{key:.64}'"),
            },
        })
    }

    /// Describes work that keeps failing or waiting. A delivery comes last, because its cause is in another partition.
    pub(in crate::state) fn describe_stall(&self, now: Time) -> Option<Stall> {
        let data = &self.data;

        if data.is_importing() && data.timer_count() + data.sends.len() + data.jobs.all().len() > 0 {
            let description = "jobs, timers and sends wait for an import to finish; if it was interrupted, repeat it";
            return Some(Stall { rank: StallRank::DueAt(Time::ZERO), description: description.to_owned() });
        }

        if let Some((key, AttemptRecord { last_error: Some(cause), .. })) = self.publish_failures().next() {
            let description = format!("a message of key '{key:.64}' is not published: {cause}");
            return Some(Stall { rank: StallRank::DueAt(Time::ZERO), description });
        }

        let stall_of = |kind| data.due_index(kind).describe_stall(now, |key| self.describe_work(kind, key));
        DueKind::ALL.into_iter().filter_map(stall_of).min().or_else(|| self.describe_delivery_stall(now))
    }

    fn describe_delivery_stall(&self, now: Time) -> Option<Stall> {
        let (send, cause) = self.undelivered().find_map(|(send, attempts)| Some((send, attempts.stall_cause(now)?)))?;
        let description = format!("{} is not delivered: {cause}", send.describe());

        Some(Stall { rank: StallRank::DueAt(now), description })
    }

    /// `None` if the message has taken effect already.
    pub(in crate::state) fn mark_for(&self, message: &StreamMessage) -> Option<MarkRow> {
        self.data.applied.mark_for(&message.key, message.sequence, message.timestamp_nanos)
    }

    pub(in crate::state) fn dead_letter_mark(&self, message: &StreamMessage) -> Option<MarkRow> {
        self.data.applied.dead_letter_mark(&message.key, message.sequence, message.timestamp_nanos)
    }

    /// How many of a key's consecutive messages have taken effect. One that awaits its dead letter has not.
    pub(in crate::state) fn count_applied(&self, messages: &[StreamMessage]) -> usize {
        messages.partition_point(|message| self.mark_for(message).is_none() && self.dead_letter_mark(message).is_none())
    }

    /// `messages` are consecutive ones of one key, and at least one.
    pub(in crate::state) fn offer(&mut self, ticket: MessageTicket, messages: Arc<[StreamMessage]>) {
        if let Some(held_up) = self.held_up_messages.get_mut(&*messages[0].key) {
            held_up.ticket = None;
        }

        self.offered.insert(ticket, messages);
    }

    pub(in crate::state) fn offered_messages(
        &self,
        ticket: MessageTicket,
    ) -> Result<&Arc<[StreamMessage]>, ServiceError> {
        let ended = || ServiceError::not_executed(ErrorCode::Unavailable, "the attempt for this message has ended");
        self.offered.get(&ticket).ok_or_else(ended)
    }

    /// The data as it was at `version`, if that is the current version or an export is reading it.
    pub(in crate::state) fn frozen_at(&mut self, version: Version, now: Time) -> Option<Arc<FrozenPartition>> {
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

    pub(in crate::state) fn drop_frozen(&mut self, version: Version) {
        self.frozen.retain(|(frozen, _)| frozen.version != version);
    }

    pub(in crate::state) fn frozen_bytes(&self) -> u64 {
        self.frozen.iter().map(|(frozen, _)| frozen.bytes).sum()
    }

    /// Keeps only the copy that was used last. The exports of the others start again.
    pub(in crate::state) fn drop_older_frozen(&mut self) {
        let last_used = self.frozen.drain(..).max_by_key(|(_, last_used)| *last_used);

        self.frozen.extend(last_used);
    }

    /// Drops the replies whose retention has ended, and what abandoned exports and watches have left.
    pub(in crate::state) fn expire(&mut self, now: Time) {
        self.data.replies.expire(now);
        self.frozen.retain(|(_, last_used)| now.since(*last_used) < FROZEN_IDLE_TIMEOUT);
        self.holds.retain(|_, until| now < *until);
        self.watched_keys.retain(|_, signal| now < signal.expires_at);

        let is_abandoned =
            |holdup: &Holdup| holdup.is_resumed && now.since(holdup.changed_at) > RESUMED_MESSAGE_TIMEOUT;
        self.held_up_messages.retain(|_, message| !is_abandoned(&message.holdup));
    }

    pub(in crate::state) fn next_version(&self, grant: &Grant) -> Version {
        let last = self.data.version();
        if last.epoch == grant.epoch() { last.next() } else { Version::first_of(grant.epoch()) }
    }
}
