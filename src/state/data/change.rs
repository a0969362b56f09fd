//! Decides the rows that a finished turn commits, and whether the partition has room for them. Does no I/O.

use std::sync::Arc;

use super::backlogs::Backlogs;
use super::ids::TimerIdentity;
use super::job::{JOBS_PER_KEY_MAX, JobRow, JobStatus, KeyJob};
use super::job_table::JobTable;
use super::leading_keys::LeadingKeys;
use super::partition::{PartitionState, QuotaUsage, message_bytes};
use super::quota::{Quota, reserve_bytes};
use super::replies::record_bytes;
use super::rows::{MarkRow, MessageId, PendingMessage, ReplyRow, Row, TimerRow, remaining_ms};
use super::send_limits::SendDemand;
use super::sends::{KeySend, SendRow};
use super::timers::{KeyTimers, NAMED_TIMERS_MAX, Timer};
use crate::service::ServiceError;
use crate::state::api::turn::{TimerUpdate, TurnEffects, Update};
use crate::types::guard::{self, Guard};
use crate::types::{ErrorCode, PartitionId, Time, Version};

/// A turn that shrinks its key may exceed the quota by this fraction (1/n) for its reply and messages. Otherwise
/// callers could not make room in a full partition.
const SHRINKING_ALLOWANCE_DIVISOR: u64 = 4;
/// A result's turn always fits if it adds at most this fraction to the size of the job and its result.
const RESULT_ALLOWANCE_DIVISOR: u64 = 8;

/// A turn whose handler has returned.
pub(in crate::state) struct FinishedTurn {
    pub(in crate::state) key: Arc<str>,
    pub(in crate::state) effects: TurnEffects,
    /// `None` if the call has no request ID.
    pub(in crate::state) reply: Option<ReplyRow>,
    /// `None` unless the event was a stream message.
    pub(in crate::state) mark: Option<MarkRow>,
    /// The sends of `effects`, each with the partition of its target.
    pub(in crate::state) sends: Vec<(PartitionId, Arc<KeySend>)>,
    /// The jobs of `effects`, or one that is imported.
    pub(in crate::state) jobs: Vec<(KeyJob, JobStatus)>,
    /// Whether the event was a timer, a send or a job's result.
    pub(in crate::state) may_use_reserve: bool,
}

impl FinishedTurn {
    pub(in crate::state) fn new(key: Arc<str>, effects: TurnEffects) -> Self {
        Self { key, effects, reply: None, mark: None, sends: Vec::new(), jobs: Vec::new(), may_use_reserve: false }
    }
}

/// The effect of a change on the jobs of its key.
#[derive(Default)]
struct JobTotals {
    removed_bytes: u64,
    /// The part of `removed_bytes` for the job whose result the turn handles.
    handled_bytes: u64,
    added_bytes: u64,
    /// The key's earlier jobs that stay, if the turn starts more.
    kept_bytes: u64,
    /// The key's results that wait behind the one that the turn handles. They must not keep it from committing.
    later_result_bytes: u64,
    /// After the change, if the turn starts any.
    count: usize,
}

/// The rows of a change, with its effect on the quota.
pub(in crate::state) struct PlannedChange {
    pub(in crate::state) rows: Vec<Row>,
    key: Arc<str>,
    old_key_bytes: u64,
    new_key_bytes: u64,
    /// For the reply and the messages.
    added_bytes: u64,
    named_timers: usize,
    /// The key's earlier messages that are still unpublished, if the turn publishes more.
    unpublished_bytes: u64,
    finished_send_bytes: Option<u64>,
    jobs: JobTotals,
    may_use_reserve: bool,
}

impl PlannedChange {
    /// Plans the change that will have `version`. It has no rows if the turn changes and records nothing.
    pub(in crate::state) fn of(turn: FinishedTurn, partition: &PartitionState, version: Version) -> Self {
        let FinishedTurn { key, effects, reply, mark, sends, jobs, may_use_reserve } = turn;
        let old_entry = partition.entry(&key);
        let mut new_entry = old_entry.clone();
        let mut rows = Vec::new();
        let mut added_bytes = 0;

        match &effects.state {
            Update::Keep => {}
            Update::Set(state) => new_entry.state = Some(Arc::clone(state)),
            Update::Clear => new_entry.state = None,
        }

        if new_entry.state != old_entry.state {
            rows.push(Row::State { key: Arc::clone(&key), state: new_entry.state.clone() });
        }

        plan_timers(&key, &effects, version, &mut new_entry.timers, &mut rows);

        plan_sends(&key, &effects, sends, version, &mut rows);

        let jobs = plan_jobs(&key, &effects, jobs, &partition.jobs, &mut rows);

        if effects.discards_messages {
            rows.push(Row::MessagesDiscarded { key: Arc::clone(&key) });
        }

        rows.extend(effects.skipped_message.map(|id| Row::Message { id, message: None }));

        let is_publishing = !effects.messages.is_empty() && !effects.is_import;
        let unpublished_bytes = if is_publishing { partition.message_bytes_of(&key) } else { 0 };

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

        Self {
            rows,
            old_key_bytes: old_entry.bytes(&key),
            new_key_bytes: new_entry.bytes(&key),
            added_bytes,
            named_timers: new_entry.timers.names().count(),
            unpublished_bytes,
            finished_send_bytes: effects.finished_send.map(|(_, send)| send.bytes()),
            jobs,
            may_use_reserve,
            key,
        }
    }

    /// The size of the key if it has named timers. A snapshot, an export and a report each have all of it in one
    /// message.
    pub(in crate::state) fn timed_key_bytes(&self) -> usize {
        if self.named_timers > 0 { self.new_key_bytes as usize } else { 0 }
    }

    /// Fails if the key would have too many timers or jobs.
    pub(in crate::state) fn check_counts(&self) -> Result<(), ServiceError> {
        check_timer_count(self.named_timers)?;
        check_job_count(self.jobs.count)
    }

    pub(in crate::state) fn sends(&self) -> impl Iterator<Item = &KeySend> {
        self.rows.iter().filter_map(|row| match row {
            Row::Send(SendRow::Outgoing { send, .. }) => Some(&**send),
            _ => None,
        })
    }

    /// `None` if the turn has no sends.
    pub(in crate::state) fn send_demand(&self, backlogs: &Backlogs, has_waited: bool) -> Option<SendDemand> {
        let target = Arc::clone(backlogs.busiest_target(self.sends())?);
        let added_bytes = self.sends().map(KeySend::bytes).sum();

        Some(SendDemand { target, added_bytes, finished_bytes: self.finished_send_bytes, has_waited })
    }

    /// The bytes that the change adds to the partition.
    fn growth_bytes(&self) -> u64 {
        (self.stored_bytes() + self.added_bytes).saturating_sub(self.replaced_bytes())
    }

    /// The free room that the change needs in the quota and its reserve together, apart from that for the key's
    /// unpublished messages. A turn that is larger than the reserve needs only all of that.
    pub(in crate::state) fn needed_bytes(&self, quota_bytes: u64) -> u64 {
        self.growth_bytes().min(reserve_bytes(quota_bytes)) + self.jobs.kept_bytes
    }

    /// The key's new state and timers, and the jobs that the turn starts.
    fn stored_bytes(&self) -> u64 {
        self.new_key_bytes + self.jobs.added_bytes
    }

    fn replaced_bytes(&self) -> u64 {
        self.old_key_bytes + self.jobs.removed_bytes
    }

    pub(in crate::state) fn fits(&self, partition: &PartitionState, quota_bytes: u64, now: Time) -> bool {
        self.excess_bytes(partition, quota_bytes) <= self.usable_reserve_bytes(partition, quota_bytes)
            || self.replaces_result(partition, now)
    }

    /// Results are stored whatever the quota, so they can fill the reserve, and only their turns can free it again. For
    /// that, a leading key may also have to start larger jobs.
    fn replaces_result(&self, partition: &PartitionState, now: Time) -> bool {
        let allowance_bytes = self.jobs.handled_bytes / RESULT_ALLOWANCE_DIVISOR;
        let is_leading = || self.jobs.handled_bytes > 0 && LeadingKeys::of(partition, now).contains(&self.key);

        self.growth_bytes() <= allowance_bytes
            || (self.growth_bytes() <= allowance_bytes + self.jobs.added_bytes && is_leading())
    }

    fn usable_reserve_bytes(&self, partition: &PartitionState, quota_bytes: u64) -> u64 {
        if !self.may_use_reserve {
            return 0;
        }

        // Sends and the errors of earlier jobs can use up the reserve, and only a job may be able to free it again.
        let has_other_jobs = partition.jobs.bytes() > self.jobs.removed_bytes;
        let exempt_bytes = if has_other_jobs { 0 } else { self.jobs.added_bytes };

        (reserve_bytes(quota_bytes) + exempt_bytes).max(self.growth_bytes())
    }

    /// The bytes that the partition must free before it has room for the change without the reserve.
    pub(in crate::state) fn excess_bytes(&self, partition: &PartitionState, quota_bytes: u64) -> u64 {
        if self.growth_bytes() == 0 {
            return 0;
        }

        let is_shrinking = self.stored_bytes() < self.replaced_bytes();
        let allowance = if is_shrinking { quota_bytes / SHRINKING_ALLOWANCE_DIVISOR } else { 0 };

        // A key's unpublished messages and jobs may not exceed the free room, so that one key cannot take all of it.
        let pending_bytes = self.jobs.kept_bytes + self.unpublished_bytes;
        let needed_bytes = partition.usage().total_bytes() + self.growth_bytes() + pending_bytes;

        needed_bytes.saturating_sub(quota_bytes.saturating_add(allowance + self.jobs.later_result_bytes))
    }

    /// Says why a change does not fit, and what to do.
    pub(in crate::state) fn describe_excess(&self, id: PartitionId, usage: QuotaUsage, quota: &Quota) -> String {
        let fits_alone = usage.total_bytes() + self.growth_bytes() <= quota.bytes;

        if self.stored_bytes() > quota.bytes {
            format!(
                "the key would have {} bytes, but partition {id} may only have {}; {}",
                self.stored_bytes(),
                quota.bytes,
                quota.advise("store less under one key")
            )
        } else if fits_alone && self.jobs.kept_bytes > self.unpublished_bytes {
            format!(
                "the key has {} bytes of jobs, which is more than partition {id} has free; {}",
                self.jobs.kept_bytes,
                quota.advise("let those jobs finish")
            )
        } else if fits_alone && self.unpublished_bytes > 0 {
            format!(
                "the key has {} bytes of unpublished messages, which is more than partition {id} has free; {}",
                self.unpublished_bytes,
                quota.advise("let a stream store the unpublished messages")
            )
        } else {
            format!(
                "partition {id} has no room for {} more bytes, because it uses {}; {}",
                self.growth_bytes(),
                usage.describe(quota.bytes),
                usage.remedy(quota)
            )
        }
    }
}

pub(in crate::state) fn check_timer_count(named_timers: usize) -> Result<(), ServiceError> {
    if named_timers <= NAMED_TIMERS_MAX {
        return Ok(());
    }

    let message = format!("the key would have {named_timers} named timers, over the limit of {NAMED_TIMERS_MAX}");

    Err(ServiceError::nothing_changed(ErrorCode::TooLarge, message))
}

pub(in crate::state) fn check_job_count(jobs: usize) -> Result<(), ServiceError> {
    if jobs <= JOBS_PER_KEY_MAX {
        return Ok(());
    }

    let message = format!("the key would have {jobs} jobs, over the limit of {JOBS_PER_KEY_MAX}");
    Err(ServiceError::nothing_changed(ErrorCode::TooLarge, message))
}

/// Also updates `timers`, apart from their deadlines.
fn plan_timers(key: &Arc<str>, effects: &TurnEffects, version: Version, timers: &mut KeyTimers, rows: &mut Vec<Row>) {
    let mut cancellations = Vec::new();
    if effects.cancels_named_timers {
        cancellations.extend(timers.names().map(|name| TimerUpdate::new(Some(name), None)));
    }

    for TimerUpdate { name, delay, id } in cancellations.iter().chain(&effects.timers) {
        let identity = id.map_or(TimerIdentity::set_by(version), TimerIdentity::with_turn_id);

        match delay {
            Some(_) => timers.set(Timer { name: name.clone(), due_at: Time::ZERO, identity }),
            None if timers.get(name.as_deref()).is_some() => timers.cancel(name.as_deref()),
            None => continue,
        }

        let timer = delay.map(|delay| TimerRow { remaining_ms: remaining_ms(delay), identity });
        rows.push(Row::timer(key, name.clone(), timer));
    }
}

fn plan_sends(
    key: &Arc<str>,
    effects: &TurnEffects,
    sends: Vec<(PartitionId, Arc<KeySend>)>,
    version: Version,
    rows: &mut Vec<Row>,
) {
    if effects.discards_sends {
        rows.push(Row::Send(SendRow::Discarded { key: Arc::clone(key), targets: Vec::new() }));
    }

    if let Some((position, _)) = effects.finished_send {
        rows.push(Row::Send(SendRow::Finished { key: Arc::clone(key), position }));
    }

    for (index, (target, send)) in (0..).zip(sends) {
        rows.push(Row::Send(SendRow::Outgoing { target, position: MessageId { version, index }, send }));
    }
}

fn plan_jobs(
    key: &Arc<str>,
    effects: &TurnEffects,
    started: Vec<(KeyJob, JobStatus)>,
    table: &JobTable,
    rows: &mut Vec<Row>,
) -> JobTotals {
    let mut totals = JobTotals { count: started.len(), ..JobTotals::default() };
    if started.is_empty() && !effects.cancels_any_job() && effects.finished_job.is_none() {
        return totals;
    }

    for stored in table.of_key(key) {
        let name = &stored.job.name;
        let may_cancel = stored.outcome().is_none() || guard::holds(Guard::CancelDropsResult);
        let is_cancelled = may_cancel && (effects.cancels_jobs || effects.cancelled_jobs.contains(name));
        let is_handled = effects.finished_job.as_ref() == Some(name) && guard::holds(Guard::ResultEndsJob);

        if is_handled {
            totals.handled_bytes = stored.bytes();
        }

        if started.iter().any(|(job, _)| job.name == *name) {
            totals.removed_bytes += stored.bytes();
        } else if is_cancelled || is_handled {
            totals.removed_bytes += stored.bytes();
            rows.push(Row::Job(JobRow::Removed { key: Arc::clone(key), name: Arc::clone(name) }));
        } else if effects.finished_job.is_some() && stored.outcome().is_some() {
            totals.count += usize::from(!started.is_empty());
            totals.later_result_bytes += stored.bytes();
        } else if !started.is_empty() {
            totals.count += 1;
            totals.kept_bytes += if effects.is_import { 0 } else { stored.bytes() };
        }
    }

    for (job, status) in started {
        totals.added_bytes += job.bytes(status.outcome.as_ref());
        rows.push(Row::Job(JobRow::Stored { job: Arc::new(job), status: Box::new(status) }));
    }

    totals
}
