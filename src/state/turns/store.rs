//! The partitions of one node, owned or replicated. An owner's change is applied and appended to the replication log
//! under its partition's lock, and then wakes the tasks for which it has work. Start at `StateStore::commit_turn`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, RwLock};
use tokio_util::sync::CancellationToken;

use super::crash_rule;
use super::transition::OpenTurn;
use crate::service::{BoxError, Grant, ServiceError};
use crate::state::data::change::FinishedTurn;
use crate::state::data::due::{AttemptQueue, DueKind, Stall};
use crate::state::data::partition::PartitionState;
use crate::state::data::rows::{self, Row};
use crate::state::data::snapshot::SnapshotCursor;
use crate::state::data::turn_notes::{NotedTurn, TurnNote};
use crate::state::partition::account::{MemoryAccount, generated_replies_max_bytes};
use crate::state::partition::commit::{Commit, CommitError, CommitLimits, encode_change};
use crate::state::partition::held::{BackgroundKind, HeldPartition};
use crate::types::{Clock, PartitionCount, PartitionId, Time, Version};

/// Freeing more keys, sends and jobs than this would stall the caller for milliseconds.
const KEYS_FREED_INLINE_MAX: usize = 10_000;
/// A node reports a stall for this long after the partition has left, which gives the next owner time to report it.
const STALL_OVERLAP: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(in crate::state) struct StateSlot {
    held: Mutex<HeldPartition>,
    /// Notified when there may be new messages to publish.
    pub(in crate::state) has_messages: Notify,
    /// Notified when there may be new sends to deliver.
    pub(in crate::state) has_sends: Notify,
    /// Shared by the publisher from when it sends a message until it has deleted that message.
    pub(in crate::state) publishing: RwLock<()>,
}

impl StateSlot {
    pub(in crate::state) fn lock(&self) -> MutexGuard<'_, HeldPartition> {
        self.held.lock()
    }

    /// Waits until this node owns the partition, which `own` signals on `wakeup`.
    pub(in crate::state) async fn next_grant(&self, wakeup: &Notify) -> Grant {
        loop {
            if let Some(grant) = self.lock().grant.clone().filter(|grant| !grant.is_revoked()) {
                return grant;
            }

            wakeup.notified().await;
        }
    }
}

/// The earliest time at which any partition may have work of one kind to attempt for the first time.
pub(in crate::state) struct DueAlarm {
    at_nanos: AtomicU64,
    /// Notified when the time is brought forward.
    pub(in crate::state) changed: Notify,
}

impl DueAlarm {
    pub(in crate::state) fn time(&self) -> Time {
        Time::from_nanos(self.at_nanos.load(Ordering::SeqCst))
    }

    pub(super) fn bring_forward(&self, time: Time) {
        if self.at_nanos.fetch_min(time.as_nanos(), Ordering::SeqCst) > time.as_nanos() {
            self.changed.notify_one();
        }
    }

    /// Call this before looking at the partitions, so that work that is added meanwhile is not missed.
    pub(in crate::state) fn reset(&self) {
        self.at_nanos.store(u64::MAX, Ordering::SeqCst);
    }
}

pub(in crate::state) struct StateStore {
    partitions: PartitionCount,
    slots: Vec<StateSlot>,
    pub(in crate::state) clock: Arc<dyn Clock>,
    pub(in crate::state) account: MemoryAccount,
    /// A change must fit in one message.
    pub(in crate::state) change_max_bytes: usize,
    /// By `DueKind`.
    alarms: [DueAlarm; DueKind::ALL.len()],
    /// Notified when a job may be able to start.
    pub(in crate::state) has_jobs: Notify,
    /// Notified when a turn is held up.
    pub(in crate::state) has_holdups: Notify,
    /// Why a stream that turns publish to is unfit for that.
    stream_problem: Mutex<Option<String>>,
    /// When the quota last rejected a turn, and why.
    quota_rejection: Mutex<Option<(Time, String)>>,
    /// The stalls of partitions that have left, each with the time until which it is reported.
    departed_stalls: Mutex<Vec<(Stall, Time)>>,
}

impl StateStore {
    pub(in crate::state) fn new(
        partitions: PartitionCount,
        clock: Arc<dyn Clock>,
        account: MemoryAccount,
        change_max_bytes: usize,
    ) -> Self {
        Self {
            partitions,
            slots: partitions.ids().map(|_| StateSlot::default()).collect(),
            clock,
            account,
            change_max_bytes,
            alarms: DueKind::ALL.map(|_| DueAlarm { at_nanos: AtomicU64::new(u64::MAX), changed: Notify::new() }),
            has_jobs: Notify::new(),
            has_holdups: Notify::new(),
            stream_problem: Mutex::default(),
            quota_rejection: Mutex::default(),
            departed_stalls: Mutex::default(),
        }
    }

    pub(in crate::state) fn slots(&self) -> impl Iterator<Item = (PartitionId, &StateSlot)> + Clone {
        (0..self.partitions.get()).map(PartitionId::new).zip(&self.slots)
    }

    /// The ring calls a service only with its own partitions, whose number the node has checked.
    pub(in crate::state) fn slot(&self, partition: PartitionId) -> &StateSlot {
        &self.slots[partition.index()]
    }

    pub(super) fn alarm(&self, kind: DueKind) -> &DueAlarm {
        &self.alarms[kind as usize]
    }

    pub(in crate::state) fn quota_bytes(&self) -> u64 {
        self.account.quota_bytes()
    }

    pub(super) fn stream_problem(&self) -> Option<String> {
        self.stream_problem.lock().clone()
    }

    pub(in crate::state) fn set_stream_problem(&self, problem: Option<String>) {
        *self.stream_problem.lock() = problem;
    }

    /// Why the quota last rejected a turn, if it has done so within `period`.
    pub(super) fn quota_rejection_within(&self, period: Duration) -> Option<String> {
        let (rejected_at, description) = self.quota_rejection.lock().clone()?;

        let age = self.clock.now().since(rejected_at);
        (age < period).then_some(description)
    }

    fn record_quota_rejection(&self, key: &str, cause: &str, now: Time) {
        let description = format!("a turn of key '{key:.64}' was recently rejected, with this error: {cause}");

        *self.quota_rejection.lock() = Some((now, description));
    }

    fn departed_stalls(&self) -> MutexGuard<'_, Vec<(Stall, Time)>> {
        self.departed_stalls.lock()
    }

    pub(super) fn oldest_departed_stall(&self) -> Option<Stall> {
        self.departed_stalls().iter().map(|(stall, _)| stall).min().cloned()
    }

    /// Must follow every change of a partition's data, and of whether this node owns it.
    fn record_sends(&self, held: &mut HeldPartition) {
        held.data.sends.set_counted(held.grant.is_some());
        self.account.record_sends(&mut held.data.sends, &mut held.recorded_sends);
    }

    /// Replaces the partition's data, and ends ownership. Returns the former contents.
    fn reset(&self, held: &mut HeldPartition, data: PartitionState) -> HeldPartition {
        held.grant = None;
        self.record_sends(held);

        let former = held.reset(data);
        self.record_sends(held);

        former
    }

    /// Lets the key's work run again, if it is held up.
    pub(in crate::state) fn resume(&self, partition: PartitionId, kind: BackgroundKind, key: &Arc<str>) {
        let now = self.clock.now();
        self.slot(partition).lock().resume(kind, key, now);

        if let BackgroundKind::Due(kind) = kind {
            self.alarm(kind).bring_forward(now);
        }
    }

    pub(in crate::state) fn own(&self, grant: &Grant) {
        let slot = self.slot(grant.partition);
        let mut held = slot.lock();

        held.grant = Some(grant.clone());
        held.releasing = CancellationToken::new();
        held.grace = None;
        held.unreviewed_since = (!held.data.jobs.all().is_empty()).then(|| self.clock.now());
        held.taken_over_at = grant.is_takeover().then(|| self.clock.now());
        held.noted_turns = Default::default();
        self.record_sends(&mut held);
        drop(held);

        self.account.is_report_due.notify_one();
        slot.has_messages.notify_one();
        slot.has_sends.notify_one();
        self.has_jobs.notify_one();
        self.alarms.iter().for_each(|alarm| alarm.bring_forward(self.clock.now()));
    }

    /// Keeps the data, but allows no further change by this node.
    pub(in crate::state) fn release(&self, partition: PartitionId) {
        let mut held = self.slot(partition).lock();

        if let Some(stall) = held.describe_stall(self.clock.now()) {
            self.departed_stalls().push((stall, self.clock.now() + STALL_OVERLAP));
        }

        held.release();
        self.record_sends(&mut held);
        self.account.is_report_due.notify_one();
    }

    /// Drops the data and ends ownership.
    pub(in crate::state) fn clear(&self, partition: PartitionId) {
        let dropped = self.reset(&mut self.slot(partition).lock(), PartitionState::default());

        if dropped.data.keys().len() + dropped.data.sends.len() + dropped.data.jobs.all().len() > KEYS_FREED_INLINE_MAX
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn_blocking(move || drop(dropped));
        }
    }

    /// Locks the partition, provided that this node still owns it under `grant`.
    pub(in crate::state) fn owned(&self, grant: &Grant) -> Result<MutexGuard<'_, HeldPartition>, ServiceError> {
        let held = self.slot(grant.partition).lock();
        held.check_owner(grant)?;

        Ok(held)
    }

    /// Applies a turn and starts its replication. Returns the version that must be committed before the turn's outcome
    /// is shown.
    pub(in crate::state) fn commit_turn(
        &self,
        grant: &Grant,
        turn: &OpenTurn,
        change: FinishedTurn,
    ) -> Result<Version, ServiceError> {
        let mut held = self.slot(grant.partition).lock();
        let limits =
            CommitLimits { now: self.clock.now(), change_max_bytes: self.change_max_bytes, account: &self.account };

        let commit = held.commit_turn(grant, turn, change, &limits);
        match &commit {
            Err(CommitError::HeldUp(..)) if turn.work_kind().is_some() => self.has_holdups.notify_one(),
            Err(CommitError::NoQuota(cause, _)) => self.record_quota_rejection(&turn.key, cause, limits.now),
            _ => {}
        }

        Ok(self.replicate(held, grant, commit?))
    }

    /// Like `commit_turn`, for rows that need no room in the quota.
    pub(in crate::state) fn commit_rows(&self, grant: &Grant, rows: Vec<Row>) -> Result<Version, ServiceError> {
        let body = encode_change(&rows, self.change_max_bytes)?;
        let mut held = self.owned(grant)?;

        let commit = held.append(grant, rows, body, self.clock.now(), self.quota_bytes());
        Ok(self.replicate(held, grant, commit))
    }

    /// Like `commit_rows`, with the partition from `owned`. The rows of a delivery can be a few bytes larger than those
    /// of its turn, so the caller is responsible for their size.
    pub(in crate::state) fn commit_rows_to(
        &self,
        mut held: MutexGuard<'_, HeldPartition>,
        grant: &Grant,
        rows: Vec<Row>,
    ) -> Result<Version, ServiceError> {
        let body = rows::encode(&rows).map_err(ServiceError::internal)?;

        let commit = held.append(grant, rows, body, self.clock.now(), self.quota_bytes());
        Ok(self.replicate(held, grant, commit))
    }

    /// Replaces each crash note of a turn by what `revise` returns. Does nothing if ownership has ended.
    pub(super) fn revise_turn_notes(&self, grant: &Grant, revise: impl Fn(&NotedTurn, TurnNote) -> Option<TurnNote>) {
        let Ok(notes) = self.owned(grant).map(|held| held.data.turn_notes.clone()) else { return };

        for (turn, note) in notes {
            let revised = revise(&turn, note);

            if revised != Some(note) {
                let _ = self.commit_rows(grant, vec![Row::turn_note(&turn, revised, self.clock.now())]);
            }
        }
    }

    /// Appends the change to the log before the partition is unlocked, so that the log has the order of the versions.
    fn replicate(&self, mut held: MutexGuard<'_, HeldPartition>, grant: &Grant, commit: Commit) -> Version {
        let Some(change) = commit.change else { return commit.version };
        let slot = self.slot(grant.partition);
        self.record_sends(&mut held);

        if let Some(log) = grant.log() {
            log.append(change);
        }

        let due_times = DueKind::ALL.map(|kind| held.data.due(kind).next_attempt_at(AttemptQueue::FirstAttempts));
        drop(held);

        for (alarm, time) in self.alarms.iter().zip(due_times) {
            time.into_iter().for_each(|time| alarm.bring_forward(time));
        }

        if commit.has_messages {
            slot.has_messages.notify_one();
        }

        if commit.has_sends {
            slot.has_sends.notify_one();
        }

        if commit.has_jobs {
            self.has_jobs.notify_one();
        }

        if let Some((key, bytes)) = commit.large_state {
            let limit_bytes = self.change_max_bytes;
            tracing::warn!(
                ?key,
                bytes,
                limit_bytes,
                "a state is near its size limit; trim it, or split it between keys"
            );
        }

        commit.version
    }

    /// Applies another node's change, or with the default `version` a chunk of its snapshot.
    pub(in crate::state) fn apply_encoded(
        &self,
        partition: PartitionId,
        body: &[u8],
        version: Version,
        encoded_at: Time,
    ) -> Result<(), BoxError> {
        let decoded = rows::decode(body)?;
        let mut held = self.slot(partition).lock();
        let data = &mut held.data;
        data.apply(decoded, version, encoded_at, generated_replies_max_bytes(self.quota_bytes()));

        // The owner does not replicate the replies that it drops.
        let excess_bytes = data.usage().total_bytes().saturating_sub(self.quota_bytes());
        data.free_replies(excess_bytes, self.clock.now());

        self.record_sends(&mut held);
        Ok(())
    }

    /// Replaces the partition's data with the snapshot of its previous owner, in one step.
    pub(in crate::state) async fn restore(
        &self,
        grant: &Grant,
        chunks: Vec<Bytes>,
        encoded_at: Time,
    ) -> Result<(), BoxError> {
        let slot = self.slot(grant.partition);
        let resets = slot.lock().resets;
        let mut data = PartitionState::default();

        for chunk in chunks {
            data.apply(
                rows::decode(&chunk)?,
                Version::default(),
                encoded_at,
                generated_replies_max_bytes(self.quota_bytes()),
            );
            tokio::task::yield_now().await;
        }

        // The ring does not wait for this hook before it starts a replica of a later owner here.
        let mut held = slot.lock();
        if held.resets != resets || grant.is_revoked() {
            return Err(format!("partition {} changed owner while it was being restored", grant.partition).into());
        }

        self.reset(&mut held, data);
        Ok(())
    }

    /// A snapshot that locks the partition only while it writes a chunk. `time_base` returns the time from which the
    /// next chunk's durations count.
    pub(in crate::state) fn snapshot<F: Fn() -> Time + Send>(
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

    /// Drops whatever has outlived its retention or does not fit, and retries the work that now has room in its quota.
    pub(in crate::state) fn maintain(&self) {
        let now = self.clock.now();
        self.departed_stalls().retain(|(_, until)| now < *until);
        self.account.backlogs().expire(now);

        let mut held_bytes = 0;
        let mut frozen_bytes = 0;

        for slot in &self.slots {
            let mut held = slot.lock();
            held.expire(now);
            held.retry_within_quota(self.quota_bytes(), now);

            held_bytes += held.data.bytes();
            frozen_bytes += held.frozen_bytes();

            let grant = held.active_grant().filter(|_| !held.data.turn_notes.is_empty()).cloned();
            drop(held);

            let is_kept = |note: &TurnNote| !crash_rule::has_expired(*note, now);
            if let Some(grant) = grant {
                self.revise_turn_notes(&grant, |_, note| Some(note).filter(is_kept));
            }
        }

        if frozen_bytes > self.account.unused_bytes(held_bytes) {
            self.slots.iter().for_each(|slot| slot.lock().drop_older_frozen());
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::{Epoch, ManualClock};

    const PARTITION: PartitionId = PartitionId::new(0);
    const STATE_BYTES: usize = 100_000;

    /// Freezes three versions of a partition, and returns which of them exports can still read after maintenance.
    fn readable_versions(memory_bytes: u64) -> [bool; 3] {
        let account = MemoryAccount::new(memory_bytes, memory_bytes / 2);
        let store =
            StateStore::new(PartitionCount::new(1).unwrap(), Arc::new(ManualClock::default()), account, 1 << 20);

        let versions = [1, 2, 3].map(|number| {
            let version = Version::first_of(Epoch::new(number));
            let row = Row::State { key: "key".into(), state: Some("1".repeat(STATE_BYTES).into()) };

            store.apply_encoded(PARTITION, &rows::encode(&[row]).unwrap(), version, Time::ZERO).unwrap();
            store.slot(PARTITION).lock().frozen_at(version, Time::from_nanos(number)).unwrap();

            version
        });

        // The current version can always be frozen again.
        store.apply_encoded(PARTITION, &rows::encode(&[]).unwrap(), versions[2].next(), Time::ZERO).unwrap();
        store.maintain();

        versions.map(|version| store.slot(PARTITION).lock().frozen_at(version, Time::ZERO).is_some())
    }

    #[test]
    fn only_the_last_used_frozen_copy_stays_when_the_copies_exceed_the_unused_memory() {
        assert_eq!(readable_versions(STATE_BYTES as u64 * 10), [true, true, true]);
        assert_eq!(readable_versions(STATE_BYTES as u64 * 4), [false, false, true]);
    }
}
