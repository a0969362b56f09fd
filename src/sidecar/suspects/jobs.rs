//! Finds the job that crashes a worker, so that it does not use up the attempts of the jobs that run beside it.
//!
//! Jobs are too long to run alone. But the guilty one sees every crash, so once another has missed one, their counts
//! tell them apart. Random delays make that happen. Start at `CrashSuspects::admit_job`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::CrashSuspects;
use super::counts::{CrashReport, UnansweredAttempt};
use super::policy::WorkId;
use crate::sidecar::instance::WorkerInstance;
use crate::types::{BootClock, Clock, RequestId, Time};

/// A job's share in a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::sidecar) enum Blame {
    /// Another running job has seen more crashes.
    None,
    /// It has seen an earlier crash, and so has another running job just as often.
    Shared,
    /// It has seen more crashes than any other running job, or none of them has seen one.
    Own,
}

/// A job's count of crashes, and the rest of its hold, if it has one.
pub(in crate::sidecar) struct JobHold {
    pub(in crate::sidecar) crashes: u32,
    pub(in crate::sidecar) held_for: Duration,
}

impl From<CrashReport> for JobHold {
    fn from(report: CrashReport) -> Self {
        Self { crashes: report.crashes, held_for: Duration::from_millis(report.held_ms.into()) }
    }
}

/// How many jobs are running with each count of crashes.
#[derive(Default)]
pub(super) struct RunningJobs(BTreeMap<u32, usize>);

impl RunningJobs {
    fn add(&mut self, crashes: u32) {
        *self.0.entry(crashes).or_default() += 1;
    }

    fn remove(&mut self, crashes: u32) {
        self.0.entry(crashes).and_modify(|count| *count -= 1);
        self.0.retain(|_, count| *count > 0);
    }

    /// For one of the running jobs.
    fn blame_for(&self, crashes: u32) -> Blame {
        match self.0.last_key_value() {
            Some((highest, _)) if *highest > crashes => Blame::None,
            Some((1.., 2..)) => Blame::Shared,
            _ => Blame::Own,
        }
    }
}

impl CrashSuspects {
    /// Counts the job as running on the instance.
    ///
    /// # Errors
    /// The job is held.
    pub(in crate::sidecar) fn admit_job(
        &self,
        key: &str,
        id: RequestId,
        instance: Arc<WorkerInstance>,
    ) -> Result<JobTrial<'_>, JobHold> {
        let work = WorkId::of_job(key.as_bytes(), id);
        let sent_at = BootClock.now();

        let mut state = self.state();
        let hold = JobHold::from(state.counts.report_of(work, sent_at));
        if !hold.held_for.is_zero() {
            return Err(hold);
        }

        state.running_jobs.add(hold.crashes);
        Ok(JobTrial { suspects: self, work, crashes: hold.crashes, instance, sent_at, is_judged: false })
    }
}

/// One running attempt at a job.
pub(in crate::sidecar) struct JobTrial<'a> {
    suspects: &'a CrashSuspects,
    work: WorkId,
    /// When it began.
    crashes: u32,
    instance: Arc<WorkerInstance>,
    sent_at: Time,
    is_judged: bool,
}

impl JobTrial<'_> {
    /// Call this as soon as the attempt has broken, while the other jobs still count as running.
    pub(in crate::sidecar) fn blame(&self) -> Blame {
        self.suspects.state().running_jobs.blame_for(self.crashes)
    }

    pub(in crate::sidecar) fn record_survival(mut self) {
        self.is_judged = true;
        self.suspects.update(|state| state.counts.record_survival(self.work));
    }

    pub(in crate::sidecar) fn record_crash(mut self, blame: Blame) -> JobHold {
        self.is_judged = true;
        let now = BootClock.now();

        if blame != Blame::None {
            self.suspects.update(|state| state.counts.record_crash(self.work, &self.attempt(now), now));
        }

        self.suspects.state().counts.report_of(self.work, now).into()
    }

    fn attempt(&self, ended_at: Time) -> UnansweredAttempt {
        let instance = Arc::clone(&self.instance);

        UnansweredAttempt { earlier_crashes: self.crashes, sent_at: self.sent_at, ended_at, instance }
    }
}

/// A job that blocks its worker can time out, or move away, before the worker counts as failed.
impl Drop for JobTrial<'_> {
    fn drop(&mut self) {
        let is_worker_failing = self.instance.is_silent() || self.instance.failure().is_some();

        self.suspects.update(|state| {
            if !self.is_judged && is_worker_failing && state.running_jobs.blame_for(self.crashes) != Blame::None {
                let now = BootClock.now();
                state.counts.record_silence(self.work, self.attempt(now), now);
            }

            state.running_jobs.remove(self.crashes);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_crash_is_blamed_on_all_jobs_and_later_ones_on_the_job_that_has_seen_most() {
        let blames_of = |counts: &[u32]| {
            let mut running = RunningJobs::default();
            counts.iter().chain([&9]).for_each(|crashes| running.add(*crashes));
            running.remove(9);

            Vec::from_iter(counts.iter().map(|crashes| running.blame_for(*crashes)))
        };

        assert_eq!(blames_of(&[0, 0]), [Blame::Own, Blame::Own]);
        assert_eq!(blames_of(&[0, 1, 1]), [Blame::None, Blame::Shared, Blame::Shared]);
        assert_eq!(blames_of(&[1, 1, 2]), [Blame::None, Blame::None, Blame::Own]);
    }
}
