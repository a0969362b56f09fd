//! Says why jobs wait, and describes them for `state get`, `status`, metrics and alerts. Does no I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::health::JobCounts;
use crate::state::api::job_limits::JobLimits;
use crate::state::data::due::{Stall, StallRank};
use crate::state::data::job::KeyJob;
use crate::state::data::job_table::{JobPhase, StoredJob};
use crate::state::data::leading_keys::LeadingKeys;
use crate::state::data::partition::{PartitionState, QuotaUsage};
use crate::state::data::quota::{Quota, reserve_bytes};
use crate::state::data::rows::age_ms;
use crate::state::partition::durability::{self, CommitRule};
use crate::state::partition::held::HeldPartition;
use crate::state::protocol::report::{JobReport, JobStage};
use crate::types::Time;

/// A shorter wait is ordinary during a deploy or a failover.
const BLOCKED_TIME_MAX: Duration = Duration::from_secs(5);
const HOLD_ADVICE: &str = "another job may be the cause, and 'nats-ring state list --failing' lists their keys";

/// Progress is not stored, so it holds back only further attempts, and no turn.
pub(super) fn usage_with_progress(data: &PartitionState) -> QuotaUsage {
    let usage = data.usage();

    QuotaUsage { job_bytes: usage.job_bytes + data.jobs.progress_bytes(), ..usage }
}

/// The keys that may start attempts.
enum AttemptRoom<'a> {
    All,
    Leading(LeadingKeys<'a>),
    None,
}

/// Outcomes are stored whatever the quota, so this is what bounds them.
///
/// A job that a turn had room to commit must be able to start, so the unfinished jobs do not count. But a result's turn
/// can pass the result on to the state or another job, which needs no room. Beyond a bound, only the leading keys
/// continue.
fn attempt_room(data: &PartitionState, quota_bytes: u64, now: Time) -> AttemptRoom<'_> {
    let used_bytes = usage_with_progress(data).total_bytes();
    let limit_bytes = quota_bytes.saturating_add(reserve_bytes(quota_bytes));
    let fits_without = |exempt_bytes: u64| used_bytes.saturating_sub(exempt_bytes) <= limit_bytes;

    if fits_without(data.jobs.unfinished_bytes().min(quota_bytes / 2)) {
        return AttemptRoom::All;
    }

    let leading = LeadingKeys::of(data, now);
    if fits_without(leading.exempt_bytes) { AttemptRoom::Leading(leading) } else { AttemptRoom::None }
}

/// The operation's job that starts next. Those of the leading keys pass the jobs that wait for room.
pub(super) fn next_to_start(held: &HeldPartition, operation: &str, quota: &Quota, now: Time) -> Option<Arc<KeyJob>> {
    let jobs = &held.data.jobs;
    let mut job = jobs.first_due(operation, now)?;

    if let AttemptRoom::Leading(leading) = attempt_room(&held.data, quota.bytes, now) {
        let mut candidates = leading.keys.into_iter().flat_map(|key| jobs.of_key(key));

        job = &candidates.find(|stored| stored.is_due(now) && *stored.job.spec.operation == *operation)?.job;
    }

    find_obstacle(held, &job.key, quota, now).is_none().then(|| Arc::clone(job))
}

/// Why the partition starts no attempts for the key at present.
fn find_obstacle(held: &HeldPartition, key: &Arc<str>, quota: &Quota, now: Time) -> Option<String> {
    let data = &held.data;
    let grant = held.grant.as_ref()?;

    if data.is_importing() {
        return Some("the partition waits for an import to finish".to_owned());
    }

    let describe_fullness = || {
        let usage = usage_with_progress(data);
        let partition = grant.partition;

        format!(
            "partition {partition} is full, because it uses {}; {}",
            usage.describe(quota.bytes),
            usage.remedy(quota)
        )
    };

    match attempt_room(data, quota.bytes, now) {
        AttemptRoom::None => return Some(describe_fullness()),
        AttemptRoom::Leading(leading) if !leading.contains(key) => {
            let keys = Vec::from_iter(leading.keys.iter().map(|key| format!("'{key:.64}'"))).join(", ");

            return Some(format!("the keys {keys} must finish their jobs first, since {}", describe_fullness()));
        }
        AttemptRoom::All | AttemptRoom::Leading(_) => {}
    }

    // An attempt would only wait for its turn to be durable, and keep its slot from other partitions.
    match durability::check_replicas(grant, CommitRule::Replicated) {
        Ok(()) => durability::sync_problem(grant),
        Err(error) => Some(error.cause().to_owned()),
    }
}

/// The node's view of one partition's jobs.
pub(in crate::state) struct JobOverview<'a> {
    pub(in crate::state) held: &'a HeldPartition,
    pub(in crate::state) limits: &'a JobLimits,
    pub(in crate::state) quota: &'a Quota,
    pub(in crate::state) now: Time,
}

impl JobOverview<'_> {
    /// Why the job cannot start, even once a slot is free.
    fn obstacle_for(&self, job: &KeyJob) -> Option<String> {
        let operation = &*job.spec.operation;

        match self.limits.get(operation) {
            None => Some(self.limits.describe_missing(operation)),
            Some(0) => Some(format!(r#"the worker's limit for '{operation}' under "jobs" is 0"#)),
            Some(_) => find_obstacle(self.held, &job.key, self.quota, self.now),
        }
    }

    pub(in crate::state) fn reports_of(&self, key: &Arc<str>) -> Vec<JobReport> {
        self.held.data.jobs.of_key(key).map(|stored| self.report(stored)).collect()
    }

    fn report(&self, stored: &StoredJob) -> JobReport {
        let operation = &stored.job.spec.operation;
        let final_error = stored.outcome().and_then(|outcome| outcome.clone().err());

        let (stage, obstacle) = match stored.phase {
            JobPhase::Waiting if self.held.grace.is_some() => {
                (JobStage::Waiting, Some("its partition is about to move, and waits for its running jobs".to_owned()))
            }
            JobPhase::Waiting => (JobStage::Waiting, self.obstacle_for(&stored.job)),
            JobPhase::Running(_) => (JobStage::Running, None),
            JobPhase::Finished { .. } => (JobStage::Finished, None),
        };

        JobReport {
            name: stored.job.name.to_string(),
            operation: operation.to_string(),
            stage,
            attempts: stored.failures,
            last_error: final_error.or_else(|| stored.last_error.clone()),
            next_attempt: stored.due_at.since(self.now),
            obstacle,
            progress: stored.progress.as_ref().map(|progress| format!("{progress:.300}")),
        }
    }

    /// Also those of an operation that the worker does not offer at present, because the alert refers to this list.
    pub(in crate::state) fn failing_keys(&self) -> impl Iterator<Item = &str> {
        let is_failing = |stored: &&StoredJob| {
            let is_offered = self.limits.get(&stored.job.spec.operation).is_some_and(|limit| limit > 0);
            stored.last_error.is_some() || !is_offered && matches!(stored.phase, JobPhase::Waiting)
        };

        self.held.data.jobs.all().values().filter(is_failing).map(|stored| &*stored.job.key)
    }

    /// Adds the partition's jobs to the totals of their operations.
    pub(in crate::state) fn count(&self, totals: &mut BTreeMap<String, JobCounts>) {
        for (operation, jobs) in self.held.data.jobs.operations() {
            let oldest_wait_ms = jobs.next().map_or(0, |(due_at, _)| age_ms(self.now.since(*due_at)));
            let counts = JobCounts {
                running: jobs.running,
                waiting: jobs.waiting(),
                finished: jobs.finished,
                oldest_wait_ms,
                delaying_moves: if self.held.grace.is_some() { jobs.running } else { 0 },
            };

            totals.entry(operation.to_string()).or_default().add(&counts);
        }
    }

    /// Describes the oldest job that cannot start. One that only waits for a slot is part of an ordinary backlog.
    pub(in crate::state) fn describe_stall(&self) -> Option<Stall> {
        let table = &self.held.data.jobs;

        let stalls = table.operations().values().filter_map(|jobs| {
            let (due_at, place) = jobs.next().filter(|(due_at, _)| self.now.since(*due_at) >= BLOCKED_TIME_MAX)?;
            let job = &table.all().get(place)?.job;
            let obstacle = self.obstacle_for(job)?;

            Some(Stall {
                rank: StallRank::DueAt(*due_at),
                description: format!("{} cannot start: {obstacle}", job.describe()),
            })
        });

        let holds = table.held_back().map(|stored| {
            let rank = StallRank::HeldFor(Reverse(stored.hold.unwrap_or_default()));
            let cause = stored.last_error.as_deref().unwrap_or_default();

            Stall {
                rank,
                description: format!("{} is held back, because {cause}; {HOLD_ADVICE}", stored.job.describe()),
            }
        });

        stalls.chain(holds).min()
    }
}
