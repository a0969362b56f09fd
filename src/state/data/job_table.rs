//! The jobs of one partition, and the order in which they start and deliver their results.
//!
//! A job *waits* in the queue of its operation, *runs* on the partition's owner, and is *finished* once it has an
//! outcome. The turn of its result removes it. Running and progress are not replicated, so the next owner finds such a
//! job waiting. Start at `JobTable::apply`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::{CancellationToken, DropGuard};

use super::due::DueIndex;
use super::job::{CrashNote, JOBS_PER_KEY_MAX, JobOutcome, JobRow, JobStatus, KeyJob};
use super::rows::remaining_ms;
use crate::types::Time;

/// A key and the name of a job.
pub(in crate::state) type JobPlace = (Arc<str>, Arc<str>);

fn place_of(job: &KeyJob) -> JobPlace {
    (Arc::clone(&job.key), Arc::clone(&job.name))
}

#[derive(Debug)]
pub(in crate::state) enum JobPhase {
    Waiting,
    /// Any change of the phase thus interrupts the attempt.
    Running(#[expect(dead_code)] DropGuard),
    /// The results of a key arrive in the order of their numbers.
    Finished {
        outcome: JobOutcome,
        number: u64,
    },
}

#[derive(Debug)]
pub(in crate::state) struct StoredJob {
    pub(in crate::state) job: Arc<KeyJob>,
    pub(in crate::state) failures: u32,
    pub(in crate::state) last_error: Option<String>,
    /// Its whole delay, if it is held back. That is longest for the job that has seen the most crashes.
    pub(in crate::state) hold: Option<Duration>,
    pub(in crate::state) crash_note: Option<CrashNote>,
    /// When the next attempt may start, or when the job has finished.
    pub(in crate::state) due_at: Time,
    pub(in crate::state) phase: JobPhase,
    /// As JSON. It outlasts a successful attempt, so that watchers see no gap before the result.
    pub(in crate::state) progress: Option<Arc<str>>,
    /// Lets a watch notice a change that has been undone.
    pub(in crate::state) progress_changes: u64,
}

impl StoredJob {
    pub(in crate::state) fn outcome(&self) -> Option<&JobOutcome> {
        match &self.phase {
            JobPhase::Finished { outcome, .. } => Some(outcome),
            JobPhase::Waiting | JobPhase::Running(_) => None,
        }
    }

    pub(in crate::state) fn bytes(&self) -> u64 {
        self.job.bytes(self.outcome())
    }

    pub(in crate::state) fn is_due(&self, now: Time) -> bool {
        matches!(self.phase, JobPhase::Waiting) && self.due_at <= now
    }

    fn unfinished_bytes(&self) -> u64 {
        if self.outcome().is_some() { 0 } else { self.bytes() }
    }

    pub(in crate::state) fn status(&self, now: Time) -> JobStatus {
        JobStatus {
            failures: self.failures,
            last_error: self.last_error.clone(),
            delay_ms: remaining_ms(self.due_at.since(now)),
            outcome: self.outcome().cloned(),
            is_held_back: self.hold.is_some(),
        }
    }

    fn progress_bytes(&self) -> u64 {
        self.progress.as_deref().map_or(0, str::len) as u64
    }

    fn result_number(&self) -> Option<u64> {
        match self.phase {
            JobPhase::Finished { number, .. } => Some(number),
            JobPhase::Waiting | JobPhase::Running(_) => None,
        }
    }
}

/// The jobs of one operation.
#[derive(Debug, Default)]
pub(in crate::state) struct OperationJobs {
    /// By the time at which each may start.
    waiting: BTreeSet<(Time, JobPlace)>,
    pub(in crate::state) running: u64,
    pub(in crate::state) finished: u64,
}

impl OperationJobs {
    pub(in crate::state) fn waiting(&self) -> u64 {
        self.waiting.len() as u64
    }

    /// The job that starts next, and the time from which it may.
    pub(in crate::state) fn next(&self) -> Option<&(Time, JobPlace)> {
        self.waiting.first()
    }
}

/// An attempt that the owner has started.
pub(in crate::state) struct StartedJob {
    pub(in crate::state) job: Arc<KeyJob>,
    /// Of the earlier attempts.
    pub(in crate::state) failures: u32,
    pub(in crate::state) crash_note: Option<CrashNote>,
    /// Cancelled, under the partition's lock, once the job is no longer running in this attempt.
    pub(in crate::state) interrupted: CancellationToken,
}

#[derive(Debug, Default)]
pub(in crate::state) struct JobTable {
    jobs: BTreeMap<JobPlace, StoredJob>,
    operations: BTreeMap<Arc<str>, OperationJobs>,
    bytes: u64,
    unfinished_bytes: u64,
    progress_bytes: u64,
    crash_notes: usize,
    last_result_number: u64,
    held_back: BTreeSet<JobPlace>,
    /// The keys that have a finished job.
    pub(in crate::state) results: DueIndex,
}

impl JobTable {
    pub(in crate::state) fn all(&self) -> &BTreeMap<JobPlace, StoredJob> {
        &self.jobs
    }

    pub(in crate::state) fn operations(&self) -> &BTreeMap<Arc<str>, OperationJobs> {
        &self.operations
    }

    /// The memory that counts against the quota.
    pub(in crate::state) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The part of `bytes` for the jobs that wait or run.
    pub(in crate::state) fn unfinished_bytes(&self) -> u64 {
        self.unfinished_bytes
    }

    pub(in crate::state) fn progress_bytes(&self) -> u64 {
        self.progress_bytes
    }

    pub(in crate::state) fn running(&self) -> u64 {
        self.operations.values().map(|jobs| jobs.running).sum()
    }

    pub(in crate::state) fn has_crash_notes(&self) -> bool {
        self.crash_notes > 0
    }

    /// In the order of their names.
    pub(in crate::state) fn of_key<'a>(&'a self, key: &Arc<str>) -> impl Iterator<Item = &'a StoredJob> {
        let from_key = (!self.jobs.is_empty()).then(|| self.jobs.range((Arc::clone(key), Arc::default())..));
        let jobs = from_key.into_iter().flatten().map(|(_, stored)| stored);

        jobs.take_while(move |stored| stored.job.key == *key)
    }

    pub(in crate::state) fn has_key(&self, key: &Arc<str>) -> bool {
        self.of_key(key).next().is_some()
    }

    /// At least the first `count` keys from `start` on, in ascending order and with repeats.
    pub(in crate::state) fn keys_from(&self, start: Bound<&str>, count: usize) -> impl Iterator<Item = &str> {
        let first_key = match start {
            Included(key) => Arc::from(key),
            Excluded(key) => Arc::from(format!("{key}\0")),
            Unbounded => Arc::default(),
        };

        let places = self.jobs.range((first_key, Arc::default())..);
        places.map(|((key, _), _)| &**key).take(count.saturating_mul(JOBS_PER_KEY_MAX))
    }

    /// The finished job whose result the key gets next.
    pub(in crate::state) fn next_result(&self, key: &Arc<str>) -> Option<&StoredJob> {
        self.of_key(key).filter(|stored| stored.outcome().is_some()).min_by_key(|stored| stored.result_number())
    }

    pub(in crate::state) fn apply(&mut self, row: JobRow, encoded_at: Time) {
        match row {
            JobRow::Stored { job, status } => {
                let place = place_of(&job);
                let stored = self.with_status(job, *status, encoded_at);

                self.update(&place, |_| Some(stored));
            }
            JobRow::Status { key, name, status } => {
                let place = (key, name);
                let Some(old) = self.jobs.get(&place) else { return };

                let progress = if status.outcome.is_some() { old.progress.clone() } else { None };
                let progress_changes = old.progress_changes;
                let stored = self.with_status(Arc::clone(&old.job), *status, encoded_at);

                self.update(&place, |_| Some(StoredJob { progress, progress_changes, ..stored }));
            }
            JobRow::Removed { key, name } => self.update(&(key, name), |_| None),
            JobRow::CrashNote { key, name, note } => {
                self.update(&(key, name), |stored| Some(StoredJob { crash_note: Some(note), ..stored? }));
            }
        }
    }

    fn with_status(&mut self, job: Arc<KeyJob>, status: JobStatus, encoded_at: Time) -> StoredJob {
        let JobStatus { failures, last_error, delay_ms, outcome, is_held_back } = status;
        self.last_result_number += 1;

        let number = self.last_result_number;
        let phase = outcome.map_or(JobPhase::Waiting, |outcome| JobPhase::Finished { outcome, number });

        let delay = Duration::from_millis(delay_ms);
        let hold = is_held_back.then_some(delay);
        let due_at = encoded_at + delay;

        StoredJob {
            job,
            failures,
            last_error,
            hold,
            crash_note: None,
            due_at,
            phase,
            progress: None,
            progress_changes: 0,
        }
    }

    /// The longest waiting job of the operation, if it is due.
    pub(in crate::state) fn first_due(&self, operation: &str, now: Time) -> Option<&Arc<KeyJob>> {
        let (_, place) = self.operations.get(operation)?.next().filter(|(due_at, _)| *due_at <= now)?;

        Some(&self.jobs.get(place)?.job)
    }

    /// Marks a waiting job as running.
    pub(in crate::state) fn start(&mut self, job: &KeyJob) -> Option<StartedJob> {
        let place = place_of(job);
        let interrupted = CancellationToken::new();

        let phase = JobPhase::Running(interrupted.clone().drop_guard());
        self.update(&place, |stored| Some(StoredJob { phase, ..stored? }));

        let StoredJob { job, failures, crash_note, .. } = self.jobs.get(&place)?;
        Some(StartedJob { job: Arc::clone(job), failures: *failures, crash_note: *crash_note, interrupted })
    }

    /// Returns the job to its place in the queue, unless the attempt has ended otherwise.
    pub(in crate::state) fn put_back(&mut self, started: &StartedJob) {
        if !started.interrupted.is_cancelled() {
            self.interrupt(&place_of(&started.job));
        }
    }

    /// Returns false if the attempt has ended.
    pub(in crate::state) fn set_progress(&mut self, started: &StartedJob, progress: Option<Arc<str>>) -> bool {
        if started.interrupted.is_cancelled() {
            return false;
        }

        let Some(stored) = self.jobs.get_mut(&place_of(&started.job)) else { return false };

        self.progress_bytes -= stored.progress_bytes();
        stored.progress = progress;
        stored.progress_changes += 1;
        self.progress_bytes += stored.progress_bytes();

        true
    }

    /// Makes the key's held jobs due.
    pub(in crate::state) fn end_holds(&mut self, key: &str, now: Time) {
        let places = Vec::from_iter(self.held_back.iter().filter(|(held_key, _)| **held_key == *key).cloned());

        for place in places {
            self.update(&place, |stored| Some(StoredJob { hold: None, due_at: now, ..stored? }));
        }
    }

    /// The jobs that wait because their worker or node keeps crashing while they run.
    pub(in crate::state) fn held_back(&self) -> impl Iterator<Item = &StoredJob> {
        self.held_back.iter().filter_map(|place| self.jobs.get(place))
    }

    /// Interrupts all attempts and forgets their progress, because ownership has ended.
    pub(in crate::state) fn release(&mut self) {
        let is_local = |stored: &StoredJob| matches!(stored.phase, JobPhase::Running(_)) || stored.progress.is_some();
        let local = self.jobs.iter().filter(|(_, stored)| is_local(stored));

        for place in Vec::from_iter(local.map(|(place, _)| place.clone())) {
            self.interrupt(&place);
        }
    }

    fn interrupt(&mut self, place: &JobPlace) {
        self.update(place, |stored| {
            let stored = stored?;
            let phase = if stored.outcome().is_some() { stored.phase } else { JobPhase::Waiting };

            Some(StoredJob { phase, progress: None, ..stored })
        });
    }

    /// Replaces, adds or removes a job, and keeps the indexes in step.
    fn update(&mut self, place: &JobPlace, change: impl FnOnce(Option<StoredJob>) -> Option<StoredJob>) {
        let key = &place.0;
        let first_result = |table: &Self| table.next_result(key).map(|stored| (stored.result_number(), stored.due_at));
        let old_first = first_result(self);

        let old = self.jobs.remove(place);
        if let Some(old) = &old {
            self.remove_from_indexes(old);
        }

        if let Some(new) = change(old) {
            self.add_to_indexes(&new);
            self.jobs.insert(place_of(&new.job), new);
        }

        let new_first = first_result(self);
        if new_first != old_first {
            self.results.replace(key, old_first.map(|(_, time)| time), new_first.map(|(_, time)| time));
        }
    }

    fn add_to_indexes(&mut self, stored: &StoredJob) {
        self.bytes += stored.bytes();
        self.unfinished_bytes += stored.unfinished_bytes();
        self.progress_bytes += stored.progress_bytes();
        self.crash_notes += usize::from(stored.crash_note.is_some());

        if stored.hold.is_some() && matches!(stored.phase, JobPhase::Waiting) {
            self.held_back.insert(place_of(&stored.job));
        }

        let jobs = self.operations.entry(Arc::clone(&stored.job.spec.operation)).or_default();
        match stored.phase {
            JobPhase::Waiting => _ = jobs.waiting.insert((stored.due_at, place_of(&stored.job))),
            JobPhase::Running(_) => jobs.running += 1,
            JobPhase::Finished { .. } => jobs.finished += 1,
        }
    }

    fn remove_from_indexes(&mut self, stored: &StoredJob) {
        self.bytes -= stored.bytes();
        self.unfinished_bytes -= stored.unfinished_bytes();
        self.progress_bytes -= stored.progress_bytes();
        self.crash_notes -= usize::from(stored.crash_note.is_some());

        if stored.hold.is_some() {
            self.held_back.remove(&place_of(&stored.job));
        }

        let operation = &stored.job.spec.operation;
        let Some(jobs) = self.operations.get_mut(operation) else { return };
        match stored.phase {
            JobPhase::Waiting => _ = jobs.waiting.remove(&(stored.due_at, place_of(&stored.job))),
            JobPhase::Running(_) => jobs.running -= 1,
            JobPhase::Finished { .. } => jobs.finished -= 1,
        }

        if jobs.waiting() + jobs.running + jobs.finished == 0 {
            self.operations.remove(operation);
        }
    }
}
