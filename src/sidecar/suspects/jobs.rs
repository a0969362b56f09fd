//! Finds the job that crashes a worker, so that it does not use up the attempts of the jobs that run beside it.
//!
//! Jobs are too long to run alone. But the guilty one crashes the worker at about the same *age* in each attempt,
//! whereas the others do so only by chance, and random delays end that. Start at `CrashSuspects::admit_job`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::counts::CrashReport;
use super::policy::{WorkId, hold_after};
use super::{CrashSuspects, SuspectState};
use crate::sidecar::instance::WorkerInstance;
use crate::types::{Backoff, BootClock, Clock, RequestId, Time};

/// Two ages are about the same if neither exceeds twice the other by more than this.
const AGE_TOLERANCE: Duration = Duration::from_millis(500);
/// The attempts that break within this time have seen the same crash.
const CRASH_DURATION: Duration = Duration::from_millis(250);
/// Jobs that share the blame wait for at least this multiple of their age, so that their next ages differ.
const DELAY_PER_AGE: u32 = 3;
const SHARED_DELAY_MIN: Duration = Duration::from_secs(1);
const SHARED_DELAY_MAX: Duration = Duration::from_secs(120);

/// A job's share in a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::sidecar) enum Blame {
    /// Another running job has a longer streak.
    None,
    /// Another running job has as long a streak.
    Shared,
    /// It has the longest streak, or no running job has one.
    Own,
}

/// The blame and the crash count of one job after a crash.
#[derive(Debug, Clone, Copy)]
pub(in crate::sidecar) struct JobVerdict {
    pub(in crate::sidecar) blame: Blame,
    /// Its crashes in a row at about the same age, including this one.
    pub(in crate::sidecar) crashes: u32,
    age: Duration,
}

impl JobVerdict {
    /// The least time until the job runs again. With `Blame::Own`, this is its hold.
    pub(in crate::sidecar) fn delay(&self) -> Duration {
        match self.blame {
            Blame::None => Duration::ZERO,
            Blame::Shared => {
                // Jobs whose delays all end while the worker restarts would start together again.
                let backoff = Backoff::new(SHARED_DELAY_MIN, SHARED_DELAY_MAX).delay_after(self.crashes - 1);
                (self.age * DELAY_PER_AGE).clamp(backoff, SHARED_DELAY_MAX)
            }
            Blame::Own => hold_after(self.crashes, self.age),
        }
    }
}

/// A held job's count of crashes, and the rest of its hold.
pub(in crate::sidecar) struct JobHold {
    pub(in crate::sidecar) crashes: u32,
    pub(in crate::sidecar) held_for: Duration,
}

/// A running attempt, with the job's earlier crashes.
#[derive(Clone, Copy)]
struct JobRun {
    sent_at: Time,
    crashes: u32,
    last_crash_age: Duration,
}

impl JobRun {
    /// The earlier crashes that one at this time repeats.
    fn streak_at(self, now: Time) -> u32 {
        let age = now.since(self.sent_at);
        let is_same_age = age.max(self.last_crash_age) <= age.min(self.last_crash_age) * 2 + AGE_TOLERANCE;

        if is_same_age { self.crashes } else { 0 }
    }
}

/// The running jobs at the moment of a crash.
#[derive(Clone, Copy)]
struct CrashSummary {
    at: Time,
    longest_streak: u32,
    jobs_with_longest_streak: usize,
}

/// The running jobs that have seen a crash.
#[derive(Default)]
pub(super) struct RunningSuspects {
    runs: BTreeMap<WorkId, JobRun>,
    /// Lets all jobs be judged by the same moment, and in one pass.
    last_crash: Option<CrashSummary>,
}

impl RunningSuspects {
    fn judge(&mut self, run: JobRun, now: Time) -> JobVerdict {
        let is_same_crash = |crash: &CrashSummary| now.since(crash.at) < CRASH_DURATION && run.sent_at <= crash.at;
        let crash = self.last_crash.filter(is_same_crash).unwrap_or_else(|| self.summarise(now));
        self.last_crash = Some(crash);

        let streak = run.streak_at(crash.at);
        let age = crash.at.since(run.sent_at);

        match crash {
            _ if streak < crash.longest_streak => JobVerdict { blame: Blame::None, crashes: 1, age },
            CrashSummary { longest_streak: 1.., jobs_with_longest_streak: 2.., .. } => {
                JobVerdict { blame: Blame::Shared, crashes: streak.saturating_add(1), age }
            }
            _ => JobVerdict { blame: Blame::Own, crashes: streak.saturating_add(1), age },
        }
    }

    fn summarise(&self, at: Time) -> CrashSummary {
        let streaks = || self.runs.values().map(|run| run.streak_at(at));

        let longest_streak = streaks().max().unwrap_or(0);
        let jobs_with_longest_streak = streaks().filter(|streak| *streak == longest_streak).count();

        CrashSummary { at, longest_streak, jobs_with_longest_streak }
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
        let CrashReport { crashes, held_ms, age_ms, .. } = state.counts.report_of(work, sent_at);
        if held_ms > 0 {
            return Err(JobHold { crashes, held_for: Duration::from_millis(held_ms.into()) });
        }

        let run = JobRun { sent_at, crashes, last_crash_age: Duration::from_millis(age_ms.into()) };
        if crashes > 0 {
            state.running_jobs.runs.insert(work, run);
        }

        Ok(JobTrial { suspects: self, work, run, instance, is_judged: false })
    }
}

/// One running attempt at a job.
pub(in crate::sidecar) struct JobTrial<'a> {
    suspects: &'a CrashSuspects,
    work: WorkId,
    run: JobRun,
    instance: Arc<WorkerInstance>,
    is_judged: bool,
}

impl JobTrial<'_> {
    /// Supposes that the worker has just crashed. Call this as soon as the attempt has broken, while the other jobs
    /// still count as running.
    pub(in crate::sidecar) fn judge(&self) -> JobVerdict {
        self.suspects.state().running_jobs.judge(self.run, BootClock.now())
    }

    pub(in crate::sidecar) fn record_survival(mut self) {
        self.is_judged = true;
        self.suspects.update(|state| state.counts.record_survival(self.work));
    }

    pub(in crate::sidecar) fn record_crash(mut self, verdict: JobVerdict) {
        self.is_judged = true;
        self.suspects.update(|state| self.record_in(state, verdict));
    }

    fn record_in(&self, state: &mut SuspectState, verdict: JobVerdict) {
        let hold = if verdict.blame == Blame::Own { verdict.delay() } else { Duration::ZERO };

        state.counts.record_job_crash(self.work, verdict.crashes, verdict.age, hold, BootClock.now());
    }
}

/// A job that blocks its worker can time out, or move away, before the worker counts as failed.
impl Drop for JobTrial<'_> {
    fn drop(&mut self) {
        let is_worker_failing = self.instance.is_silent() || self.instance.failure().is_some();

        self.suspects.update(|state| {
            if !self.is_judged && is_worker_failing {
                let verdict = state.running_jobs.judge(self.run, BootClock.now());
                self.record_in(state, verdict);
            }

            state.running_jobs.runs.remove(&self.work);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each job is given as its age now, its earlier crashes, and its age at the last of them, in seconds.
    fn blames_of(jobs: &[(u64, u32, u64)]) -> Vec<Blame> {
        let now = Time::ZERO + Duration::from_secs(1000);
        let runs = Vec::from_iter(jobs.iter().map(|&(age, crashes, last_age)| JobRun {
            sent_at: now - Duration::from_secs(age),
            crashes,
            last_crash_age: Duration::from_secs(last_age),
        }));

        let mut suspects = RunningSuspects::default();
        for (number, run) in (0_u8..).zip(&runs) {
            suspects.runs.insert(WorkId::of_job(&[number], RequestId::from_u128(1)), *run);
        }

        Vec::from_iter(runs.iter().map(|run| suspects.judge(*run, now).blame))
    }

    #[test]
    fn a_crash_is_blamed_on_the_job_with_the_longest_streak_at_the_same_age() {
        assert_eq!(blames_of(&[(5, 1, 5), (5, 1, 40), (1, 0, 0)]), [Blame::Own, Blame::None, Blame::None]);
        assert_eq!(blames_of(&[(5, 2, 5), (6, 1, 5)]), [Blame::Own, Blame::None]);
        assert_eq!(blames_of(&[(5, 1, 5), (6, 1, 5), (1, 0, 0)]), [Blame::Shared, Blame::Shared, Blame::None]);
    }

    #[test]
    fn the_delay_of_jobs_that_keep_sharing_the_blame_grows_beyond_any_restart_of_the_worker() {
        let age = Duration::from_millis(200);
        let delays = [2, 3, 5, 100].map(|crashes| JobVerdict { blame: Blame::Shared, crashes, age }.delay().as_secs());

        assert_eq!(delays, [2, 4, 16, 120]);
    }

    #[test]
    fn an_earlier_crash_at_another_age_does_not_shield_a_new_job() {
        assert_eq!(blames_of(&[(35, 1, 1), (5, 0, 0)]), [Blame::Own, Blame::Own]);
        assert_eq!(blames_of(&[(35, 4, 1), (5, 1, 5)]), [Blame::None, Blame::Own]);
    }
}
