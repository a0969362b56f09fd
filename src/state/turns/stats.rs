//! The statistics of a stateful node, for metrics, alerts and the web UI.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::Serialize;

use super::store::StateStore;
use super::transition::{OwnerResult, TurnKind, is_rejection};
use crate::health::{CallCounts, JobCounts, StateOccupancy, Vitals};
use crate::state::api::job_limits::JobLimits;
use crate::state::data::partition::PartitionState;
use crate::state::data::quota::Quota;
use crate::state::jobs::overview::JobOverview;
use crate::state::partition::congestion::Congestion;
use crate::types::{ErrorCode, PartitionId, Time, describe_bytes};

/// A partition that uses this percentage of its quota raises an alert.
const QUOTA_ALERT_PERCENT: u64 = 80;
/// So does one that has dropped replies or rejected a turn within this time.
const SHORTAGE_ALERT_TIME: Duration = Duration::from_secs(60);

/// Events since the process started.
#[derive(Debug, Default)]
pub(in crate::state) struct Counters {
    pub(in crate::state) calls: AtomicU64,
    answered_calls: AtomicU64,
    failed_calls: AtomicU64,
    pub(super) replays: AtomicU64,
    pub(super) timers_fired: AtomicU64,
    pub(super) timer_failures: AtomicU64,
    pub(in crate::state) messages_published: AtomicU64,
    pub(in crate::state) publish_failures: AtomicU64,
    pub(super) sends_handled: AtomicU64,
    pub(super) send_failures: AtomicU64,
    pub(in crate::state) job_failures: AtomicU64,
    pub(super) job_results: AtomicU64,
    pub(super) job_result_failures: AtomicU64,
}

/// A call that the handler is running. It is counted when it is dropped, so that a cancelled one counts as failed.
pub(super) struct RunningCall<'a> {
    counters: &'a Counters,
    counter: Option<&'a AtomicU64>,
}

impl RunningCall<'_> {
    /// Ends a call that says nothing about the handler.
    pub(super) fn discard(mut self) {
        self.counter = None;
    }

    pub(super) fn end(mut self, finished: &OwnerResult) {
        let Counters { answered_calls, failed_calls, .. } = self.counters;

        self.counter = match finished.as_ref().map(|finished| &finished.outcome) {
            Ok(Ok(_)) => Some(answered_calls),
            Ok(Err(error)) | Err(error) if ErrorCode::named(&error.code) == Some(ErrorCode::Overloaded) => None,
            Ok(Err(error)) if is_rejection(error) && !error.is_retryable() => Some(answered_calls),
            _ => Some(failed_calls),
        };
    }
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        if let Some(counter) = self.counter {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Counters {
    /// `None` for other kinds of turn.
    pub(super) fn begin_call(&self, kind: &TurnKind) -> Option<RunningCall<'_>> {
        let is_call = matches!(kind, TurnKind::Write(_) | TurnKind::Read(..));

        is_call.then(|| RunningCall { counters: self, counter: Some(&self.failed_calls) })
    }

    /// Counts a turn that has an outcome. The consumer counts those of messages.
    pub(in crate::state) fn count_turn(&self, kind: &TurnKind) {
        let counter = match kind {
            TurnKind::Write(_) | TurnKind::Read(..) => &self.calls,
            TurnKind::Timer(_) => &self.timers_fired,
            TurnKind::Send(..) => &self.sends_handled,
            TurnKind::JobResult(_) => &self.job_results,
            TurnKind::Message(..) => return,
        };

        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// The state on one node. Unless a field says otherwise, it covers the partitions that the node owns, so the values of
/// all nodes add up to those of the ring.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct StateStats {
    pub(crate) keys: u64,
    pub(crate) timers: u64,
    pub(crate) pending_messages: u64,
    /// Outgoing and received.
    pub(crate) pending_sends: u64,
    /// Open at this node, wherever their keys are.
    pub(crate) watches: u64,
    /// Recorded replies to request IDs of either kind.
    pub(crate) replies: u64,
    /// Including replicas.
    pub(crate) held_keys: u64,
    /// Including replicas.
    pub(crate) held_bytes: u64,
    /// The quota of each partition.
    pub(crate) quota_bytes: u64,
    /// The part of its quota that the fullest partition uses.
    pub(crate) fullest_partition_bytes: u64,
    /// Calls that the handler has decided.
    pub(crate) calls: u64,
    /// Retries that got a recorded outcome.
    pub(crate) replays: u64,
    pub(crate) timers_fired: u64,
    pub(crate) timer_failures: u64,
    pub(crate) messages_published: u64,
    pub(crate) publish_failures: u64,
    pub(crate) sends_handled: u64,
    pub(crate) send_failures: u64,
    /// By operation, including those that the handler lists.
    pub(crate) jobs: BTreeMap<String, JobCounts>,
    /// Failed attempts.
    pub(crate) job_failures: u64,
    pub(crate) job_results: u64,
    pub(crate) job_result_failures: u64,
    #[serde(skip)]
    call_counts: CallCounts,
    #[serde(skip)]
    held_partitions: u64,
    #[serde(skip)]
    occupancy: StateOccupancy,
    #[serde(skip)]
    quota_pressure: Option<String>,
    #[serde(skip)]
    memory_shortage: Option<String>,
    #[serde(skip)]
    stall: Option<String>,
}

impl StateStats {
    pub(in crate::state) fn collect(store: &StateStore, counters: &Counters, limits: &JobLimits) -> Self {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let quota = &store.account.quota();
        let mut stats = Self {
            quota_bytes: quota.bytes,
            occupancy: StateOccupancy {
                quota_bytes: quota.bytes,
                quota_set_by: quota.set_by.clone(),
                ..StateOccupancy::default()
            },
            calls: read(&counters.calls),
            call_counts: CallCounts { answered: read(&counters.answered_calls), failed: read(&counters.failed_calls) },
            replays: read(&counters.replays),
            timers_fired: read(&counters.timers_fired),
            timer_failures: read(&counters.timer_failures),
            messages_published: read(&counters.messages_published),
            publish_failures: read(&counters.publish_failures),
            sends_handled: read(&counters.sends_handled),
            send_failures: read(&counters.send_failures),
            job_failures: read(&counters.job_failures),
            job_results: read(&counters.job_results),
            job_result_failures: read(&counters.job_result_failures),
            ..Self::default()
        };

        stats.jobs.extend(limits.by_operation.keys().map(|operation| (operation.clone(), JobCounts::default())));

        let now = store.clock.now();
        let mut stall = store.oldest_departed_stall();
        let mut congestion = Congestion::new(&store.account);
        let mut lasting_bytes = 0;

        for (partition, slot) in store.slots() {
            let held = slot.lock();
            let data = &held.data;

            stats.held_keys += data.keys().len() as u64;
            stats.held_bytes += data.bytes();
            stats.held_partitions += u64::from(held.grant.is_some() || data.bytes() > 0);
            lasting_bytes += data.lasting_bytes();

            if held.grant.is_none() {
                continue;
            }

            stats.keys += data.keys().len() as u64;
            stats.timers += data.timer_count() as u64;
            stats.pending_sends += data.sends.len() as u64;
            stats.pending_messages += data.outbox().len() as u64;
            stats.replies += (data.replies.window(true).len() + data.replies.window(false).len()) as u64;

            let jobs = JobOverview { held: &held, limits, quota, now };
            jobs.count(&mut stats.jobs);

            // Failing work comes first, because a failing result can be what fills the partition.
            stall = stall.into_iter().chain(held.describe_stall(now).or_else(|| jobs.describe_stall())).min();
            congestion.observe(&held, now);

            let used_bytes = data.usage().total_bytes();
            if used_bytes > stats.fullest_partition_bytes || stats.quota_pressure.is_none() {
                stats.quota_pressure = describe_pressure(partition, data, quota, now).or(stats.quota_pressure);
            }

            stats.occupancy.add_partition(partition, used_bytes);
            stats.fullest_partition_bytes = stats.occupancy.fullest_partition_bytes;
        }

        // A large turn, or one of a key with many jobs or messages, is rejected long before its partition is full.
        stats.quota_pressure = stats.quota_pressure.or_else(|| store.quota_rejection_within(SHORTAGE_ALERT_TIME));
        stats.memory_shortage = describe_memory_shortage(lasting_bytes, store.account.capacity_bytes());

        let stall = congestion.describe(stall.map(|stall| stall.description));

        stats.stall = stall.or_else(|| store.stream_problem());
        stats
    }

    pub(in crate::state) fn into_vitals(self, unable_to_serve: Option<String>) -> Vitals {
        Vitals {
            entries: self.held_keys,
            bytes: self.held_bytes,
            owned_entries: self.keys,
            capacity_bytes: Some(self.quota_bytes.saturating_mul(self.held_partitions)),
            unable_to_serve,
            state: Some(self.occupancy),
            quota_pressure: self.quota_pressure,
            memory_shortage: self.memory_shortage,
            state_stall: self.stall,
            calls: self.call_counts,
            jobs: self.jobs,
            ..Vitals::default()
        }
    }
}

fn describe_memory_shortage(held_bytes: u64, capacity_bytes: u64) -> Option<String> {
    (held_bytes > capacity_bytes).then(|| {
        format!(
            "the node holds {} of state with its replicas, but its --memory has room for {}",
            describe_bytes(held_bytes),
            describe_bytes(capacity_bytes)
        )
    })
}

fn describe_pressure(partition: PartitionId, data: &PartitionState, quota: &Quota, now: Time) -> Option<String> {
    let usage = data.usage();
    let drops_replies = data.replies.freed_at.is_some_and(|time| now.since(time) < SHORTAGE_ALERT_TIME);
    if !drops_replies && usage.total_bytes() < quota.bytes / 100 * QUOTA_ALERT_PERCENT {
        return None;
    }

    let consequence = if drops_replies { ", and drops replies after a minute" } else { "" };
    Some(format!("partition {partition} uses {}{consequence}; {}", usage.describe(quota.bytes), usage.remedy(quota)))
}
