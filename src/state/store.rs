//! The partitions of one node, owned or replicated. An owner's change is checked, applied and appended to the
//! replication log under its partition's lock. Start at `StateStore::commit`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, RwLock};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::data::attempts::CallAttempts;
use super::data::change::{FinishedTurn, PlannedChange};
use super::data::frozen::FrozenPartition;
use super::data::partition::PartitionState;
use super::data::rows::{self, MarkRow, MessageId, Row};
use super::data::snapshot::SnapshotCursor;
use super::data::timers::{Stall, TimerQueue};
use super::turn::Update;
use crate::consumer::StreamMessage;
use crate::service::{BoxError, Grant, ReplicatedChange, ServiceError};
use crate::types::{Clock, Epoch, ErrorCode, PartitionCount, PartitionId, Time, Version};

/// The replies to generated request IDs may take this fraction (1/n) of the quota, in addition to it.
const GENERATED_REPLIES_DIVISOR: u64 = 4;
/// Freeing more keys than this would stall the caller for milliseconds.
const KEYS_FREED_INLINE_MAX: usize = 10_000;
/// The number of exports that can read one partition at once, and how long the copy of one is kept without a request.
const FROZEN_MAX: usize = 4;
const FROZEN_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A node reports a stall for this long after the partition has left, which gives the next owner time to report it.
const STALL_OVERLAP: Duration = Duration::from_secs(20);

/// The attempts of this owner to publish one message.
#[derive(Default)]
pub(super) struct PublishFailure {
    pub(super) attempts: u32,
    pub(super) last_error: String,
    /// Whether any attempt has got as far as sending it.
    pub(super) was_sent: bool,
}

/// Identifies one attempt to handle a stream message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct MessageTicket {
    pub(super) epoch: Epoch,
    pub(super) sequence: u64,
    pub(super) attempt: u32,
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
    pub(super) failed_messages: BTreeMap<MessageId, PublishFailure>,
    /// When they are retried.
    pub(super) publish_retry_at: Time,
    pub(super) attempts: CallAttempts,
    /// The stream messages that wait for their turns, or are in them.
    pub(super) offered: BTreeMap<MessageTicket, Arc<StreamMessage>>,
    /// The copies that exports are reading, each with the time of its last use.
    frozen: Vec<(Arc<FrozenPartition>, Time)>,
    /// How often the data has been dropped, which invalidates a snapshot in progress.
    resets: u64,
}

impl HeldPartition {
    /// The grant, if timers may fire and messages be published. Until a partition has started, its previous owner can
    /// resume with the state that it handed off.
    pub(super) fn active_grant(&self) -> Option<&Grant> {
        self.grant.as_ref().filter(|grant| grant.has_started() && grant.is_current() && !self.releasing.is_cancelled())
    }

    /// The ID of the first ring in the series of exports and imports that has led to this one.
    pub(super) fn origin_id(&self, grant: &Grant) -> Uuid {
        self.data.applied.origin.as_ref().map_or(grant.token.ring, |origin| origin.id)
    }

    /// The keys whose next message has failed and still waits, oldest message first.
    pub(super) fn publish_failures(&self) -> impl Iterator<Item = (&str, &PublishFailure)> {
        self.failed_messages.iter().filter_map(|(id, failure)| Some((&*self.data.outbox().get(id)?.key, failure)))
    }

    /// Describes a message or else a timer that keeps failing.
    pub(super) fn describe_stall(&self) -> Option<Stall> {
        let Some((key, failure)) = self.publish_failures().next() else { return self.data.timers.describe_failure() };

        let description = format!("a message of key '{key:.64}' is not published: {}", failure.last_error);
        Some(Stall { due_at: Time::ZERO, description })
    }

    /// `None` if the message has taken effect already.
    pub(super) fn mark_for(&self, message: &StreamMessage) -> Option<MarkRow> {
        self.data.applied.mark_for(&message.key, message.sequence, message.timestamp_nanos)
    }

    pub(super) fn dead_letter_mark(&self, message: &StreamMessage) -> Option<MarkRow> {
        self.data.applied.dead_letter_mark(&message.key, message.sequence, message.timestamp_nanos)
    }

    pub(super) fn offered_message(&self, ticket: MessageTicket) -> Result<&Arc<StreamMessage>, ServiceError> {
        let ended =
            || ServiceError::new(ErrorCode::Unavailable, "not executed: the attempt for this message has ended");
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

    fn next_version(&self, grant: &Grant) -> Version {
        let last = self.data.version();
        if last.epoch == grant.epoch() { last.next() } else { Version::first_of(grant.epoch()) }
    }
}

#[derive(Default)]
pub(super) struct StateSlot {
    held: Mutex<HeldPartition>,
    /// Notified when there may be new messages to publish.
    pub(super) has_messages: Notify,
    /// Shared by the publisher from when it sends a message until it has deleted that message.
    pub(super) publishing: RwLock<()>,
}

impl StateSlot {
    pub(super) fn lock(&self) -> MutexGuard<'_, HeldPartition> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The earliest time at which any partition may have a timer to fire for the first time.
pub(super) struct TimerAlarm {
    at_nanos: AtomicU64,
    /// Notified when the time is brought forward.
    pub(super) changed: Notify,
}

impl TimerAlarm {
    pub(super) fn time(&self) -> Time {
        Time::from_nanos(self.at_nanos.load(Ordering::SeqCst))
    }

    pub(super) fn bring_forward(&self, time: Time) {
        if self.at_nanos.fetch_min(time.as_nanos(), Ordering::SeqCst) > time.as_nanos() {
            self.changed.notify_one();
        }
    }

    /// Call this before looking at the partitions, so that a timer that is set meanwhile is not missed.
    pub(super) fn reset(&self) {
        self.at_nanos.store(u64::MAX, Ordering::SeqCst);
    }
}

pub(super) struct StateStore {
    partitions: PartitionCount,
    slots: Vec<StateSlot>,
    pub(super) clock: Arc<dyn Clock>,
    /// The smallest quota that any member has.
    quota_bytes: AtomicU64,
    /// A change must fit in one message.
    pub(super) change_max_bytes: usize,
    pub(super) alarm: TimerAlarm,
    /// Why a stream that turns publish to is unfit for that.
    stream_problem: Mutex<Option<String>>,
    /// The stalls of partitions that have left, each with the time until which it is reported.
    departed_stalls: Mutex<Vec<(Stall, Time)>>,
}

impl StateStore {
    pub(super) fn new(
        partitions: PartitionCount,
        clock: Arc<dyn Clock>,
        quota_bytes: u64,
        change_max_bytes: usize,
    ) -> Self {
        Self {
            partitions,
            slots: partitions.ids().map(|_| StateSlot::default()).collect(),
            clock,
            quota_bytes: AtomicU64::new(quota_bytes),
            change_max_bytes,
            alarm: TimerAlarm { at_nanos: AtomicU64::new(u64::MAX), changed: Notify::new() },
            stream_problem: Mutex::default(),
            departed_stalls: Mutex::default(),
        }
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = (PartitionId, &StateSlot)> + Clone {
        (0..self.partitions.get()).map(PartitionId::new).zip(&self.slots)
    }

    /// The ring calls a service only with its own partitions, whose number the node has checked.
    pub(super) fn slot(&self, partition: PartitionId) -> &StateSlot {
        &self.slots[partition.index()]
    }

    pub(super) fn quota_bytes(&self) -> u64 {
        self.quota_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn set_quota_bytes(&self, bytes: u64) {
        self.quota_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn stream_problem(&self) -> Option<String> {
        self.stream_problem.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_stream_problem(&self, problem: Option<String>) {
        *self.stream_problem.lock().unwrap_or_else(PoisonError::into_inner) = problem;
    }

    fn departed_stalls(&self) -> MutexGuard<'_, Vec<(Stall, Time)>> {
        self.departed_stalls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn oldest_departed_stall(&self) -> Option<Stall> {
        self.departed_stalls().iter().map(|(stall, _)| stall).min().cloned()
    }

    fn generated_replies_max_bytes(&self) -> u64 {
        self.quota_bytes() / GENERATED_REPLIES_DIVISOR
    }

    pub(super) fn own(&self, grant: &Grant) {
        let slot = self.slot(grant.partition);
        let mut held = slot.lock();

        held.grant = Some(grant.clone());
        held.releasing = CancellationToken::new();
        drop(held);

        slot.has_messages.notify_one();
        self.alarm.bring_forward(self.clock.now());
    }

    /// Keeps the data, but allows no further change by this node.
    pub(super) fn release(&self, partition: PartitionId) {
        let mut held = self.slot(partition).lock();

        if let Some(stall) = held.describe_stall() {
            self.departed_stalls().push((stall, self.clock.now() + STALL_OVERLAP));
        }

        held.grant = None;
        held.failed_messages.clear();
        held.attempts = CallAttempts::default();
        held.data.timers.reset();
    }

    /// Drops the data and ends ownership.
    pub(super) fn clear(&self, partition: PartitionId) {
        let mut held = self.slot(partition).lock();
        let empty = HeldPartition { resets: held.resets + 1, ..HeldPartition::default() };
        let dropped = std::mem::replace(&mut *held, empty);
        drop(held);

        if dropped.data.keys().len() > KEYS_FREED_INLINE_MAX
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn_blocking(move || drop(dropped));
        }
    }

    /// Locks the partition, provided that this node still owns it under `grant`.
    pub(super) fn owned(&self, grant: &Grant) -> Result<MutexGuard<'_, HeldPartition>, ServiceError> {
        let held = self.slot(grant.partition).lock();
        let is_same_grant = held.grant.as_ref().is_some_and(|current| current.token == grant.token);

        if !is_same_grant || grant.is_revoked() {
            let message = "not executed: this node no longer owns the partition; safe to retry";
            return Err(ServiceError::new(ErrorCode::Unavailable, message));
        }

        Ok(held)
    }

    /// Applies a turn and starts its replication. Returns the version that must be committed before the turn's outcome
    /// is shown.
    ///
    /// # Errors
    /// Nothing was changed: ownership has ended, or the change is too large for a message or for the quota.
    pub(super) fn commit(&self, grant: &Grant, turn: FinishedTurn) -> Result<Version, ServiceError> {
        self.commit_to(self.owned(grant)?, grant, turn)
    }

    /// Like `commit`, with the partition from `owned`.
    pub(super) fn commit_to(
        &self,
        mut held: MutexGuard<'_, HeldPartition>,
        grant: &Grant,
        turn: FinishedTurn,
    ) -> Result<Version, ServiceError> {
        let has_messages = !turn.effects.messages.is_empty();
        let large_state = self.newly_large_state(&turn, &held.data);

        let change = PlannedChange::of(turn, &held.data, held.next_version(grant));
        if change.rows.is_empty() {
            return Ok(held.data.version());
        }

        let body = self.encode(&change.rows)?;
        let excess_bytes = change.excess_bytes(&held.data, self.quota_bytes());
        self.free_replies(&mut held.data, excess_bytes);
        change.check_quota(grant.partition, &held.data, self.quota_bytes())?;

        let version = self.append(&mut held, grant, change.rows, body);
        let next_timer_at = held.data.timers.next_attempt_at(TimerQueue::FirstAttempts);
        drop(held);

        if let Some(time) = next_timer_at {
            self.alarm.bring_forward(time);
        }

        if has_messages {
            self.slot(grant.partition).has_messages.notify_one();
        }

        if let Some((key, bytes)) = large_state {
            let limit_bytes = self.change_max_bytes;
            tracing::warn!(
                ?key,
                bytes,
                limit_bytes,
                "a state is near its size limit; trim it, or split it between keys"
            );
        }

        Ok(version)
    }

    /// The key and the size of its state, if the turn takes that past three quarters of the limit.
    fn newly_large_state(&self, turn: &FinishedTurn, data: &PartitionState) -> Option<(Arc<str>, usize)> {
        let Update::Set(state) = &turn.effects.state else { return None };
        let is_large = |state: &str| state.len() > self.change_max_bytes / 4 * 3;

        let has_passed = is_large(state) && !data.entry(&turn.key).state.as_deref().is_some_and(is_large);
        has_passed.then(|| (Arc::clone(&turn.key), state.len()))
    }

    fn free_replies(&self, data: &mut PartitionState, excess_bytes: u64) {
        if excess_bytes > 0 {
            data.replies.free(excess_bytes, self.clock.now());
        }
    }

    /// Deletes messages that a stream has stored.
    pub(super) fn remove_messages(&self, grant: &Grant, ids: &[MessageId]) -> Result<(), ServiceError> {
        let rows: Vec<Row> = ids.iter().map(|id| Row::Message { id: *id, message: None }).collect();
        self.commit_rows(grant, rows).map(drop)
    }

    /// Like `commit`, for rows that need no room in the quota.
    pub(super) fn commit_rows(&self, grant: &Grant, rows: Vec<Row>) -> Result<Version, ServiceError> {
        let body = self.encode(&rows)?;
        let mut held = self.owned(grant)?;

        Ok(self.append(&mut held, grant, rows, body))
    }

    fn encode(&self, change: &[Row]) -> Result<Bytes, ServiceError> {
        let body = rows::encode(change).map_err(ServiceError::internal)?;

        if body.len() > self.change_max_bytes {
            let message = format!(
                "nothing was changed: the turn's state, reply and messages have {} bytes together, over the limit of \
                 {} bytes",
                body.len(),
                self.change_max_bytes
            );

            return Err(ServiceError::new(ErrorCode::TooLarge, message));
        }

        Ok(body)
    }

    fn append(&self, held: &mut HeldPartition, grant: &Grant, change: Vec<Row>, body: Bytes) -> Version {
        let version = held.next_version(grant);
        let made = self.clock.now();
        held.data.apply(change, version, made, self.generated_replies_max_bytes());

        if let Some(log) = grant.log() {
            log.append(ReplicatedChange { version, made, body });
        }

        version
    }

    /// Applies another node's change, or with the default `version` a chunk of its snapshot.
    pub(super) fn apply_encoded(
        &self,
        partition: PartitionId,
        body: &[u8],
        version: Version,
        encoded_at: Time,
    ) -> Result<(), BoxError> {
        let decoded = rows::decode(body)?;
        let data = &mut self.slot(partition).lock().data;
        data.apply(decoded, version, encoded_at, self.generated_replies_max_bytes());

        // The owner does not replicate the replies that it drops.
        let excess_bytes = data.usage().total_bytes().saturating_sub(self.quota_bytes());
        self.free_replies(data, excess_bytes);

        Ok(())
    }

    /// Replaces the partition's data with the snapshot of its previous owner, in one step.
    pub(super) async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, encoded_at: Time) -> Result<(), BoxError> {
        let slot = self.slot(grant.partition);
        let resets = slot.lock().resets;
        let mut data = PartitionState::default();

        for chunk in chunks {
            data.apply(rows::decode(&chunk)?, Version::default(), encoded_at, self.generated_replies_max_bytes());
            tokio::task::yield_now().await;
        }

        // The ring does not wait for this hook before it starts a replica of a later owner here.
        let mut held = slot.lock();
        if held.resets != resets || grant.is_revoked() {
            return Err(format!("partition {} changed owner while it was being restored", grant.partition).into());
        }

        *held = HeldPartition { data, resets: resets + 1, ..HeldPartition::default() };
        Ok(())
    }

    /// A snapshot that locks the partition only while it writes a chunk. `time_base` returns the time from which the
    /// next chunk's durations count.
    pub(super) fn snapshot<F: Fn() -> Time + Send>(
        self: &Arc<Self>,
        partition: PartitionId,
        max_bytes: usize,
        time_base: F,
    ) -> impl Iterator<Item = Result<Bytes, BoxError>> + Send + use<F> {
        let store = Arc::clone(self);
        let resets = self.slot(partition).lock().resets;
        let mut cursor = SnapshotCursor::START;

        std::iter::from_fn(move || {
            let held = store.slot(partition).lock();

            if held.resets != resets && !matches!(cursor, SnapshotCursor::Done) {
                cursor = SnapshotCursor::Done;
                return Some(Err(format!("partition {partition} was dropped during its snapshot").into()));
            }

            cursor.next_chunk(&held.data, max_bytes, time_base()).map_err(BoxError::from).transpose()
        })
    }

    /// Drops the replies and stalls whose retention has ended, and the copies of abandoned exports.
    pub(super) fn expire(&self) {
        self.departed_stalls().retain(|(_, until)| self.clock.now() < *until);

        for slot in &self.slots {
            let now = self.clock.now();
            let mut held = slot.lock();

            held.data.replies.expire(now);
            held.frozen.retain(|(_, last_used)| now.since(*last_used) < FROZEN_IDLE_TIMEOUT);
        }
    }
}
