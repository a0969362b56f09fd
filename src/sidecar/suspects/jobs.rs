//! Keeps a job that crashes a worker from using up the attempts of the jobs that run beside it.
//!
//! Jobs are too long to run alone, so the cause of a crash is usually unknown. Each interrupted job therefore waits for
//! longer after every crash. The guilty one sees all of its crashes, so the gaps between them grow until the others
//! can finish. Start at `CrashSuspects::admit_job`.

use std::sync::Arc;
use std::time::Duration;

use super::counts::CrashReport;
use super::policy::{CRASHES_TO_HOLD, WorkId};
use super::{CrashSuspects, SuspectState};
use crate::sidecar::instance::WorkerInstance;
use crate::state::JobCrash;
use crate::types::{BootClock, Clock, RequestId};

const DELAY_MIN: Duration = Duration::from_secs(1);

/// The consequences of a job's crash with this number.
fn judge(crashes: u32, was_alone: bool) -> JobCrash {
    let crash = JobCrash::in_a_row(crashes, DELAY_MIN);

    JobCrash {
        is_held_back: crashes >= CRASHES_TO_HOLD,
        is_failed_attempt: was_alone || crash.is_failed_attempt,
        ..crash
    }
}

/// A job's number of crashes in a row, and their consequences.
pub(in crate::sidecar) struct JobVerdict {
    pub(in crate::sidecar) crashes: u32,
    pub(in crate::sidecar) crash: JobCrash,
}

impl CrashSuspects {
    /// Counts the job as running on the instance.
    ///
    /// # Errors
    /// The job is held, and has reached this node before its delay had passed.
    pub(in crate::sidecar) fn admit_job(
        &self,
        key: &str,
        id: RequestId,
        instance: Arc<WorkerInstance>,
    ) -> Result<JobTrial<'_>, JobVerdict> {
        let work = WorkId::of_job(key.as_bytes(), id);

        let mut state = self.state();
        let CrashReport { crashes, held_ms, .. } = state.counts.report_of(work, BootClock.now());

        if held_ms > 0 {
            let delay = Duration::from_millis(held_ms.into());
            let crash = JobCrash { delay, is_held_back: true, is_failed_attempt: false };

            return Err(JobVerdict { crashes, crash });
        }

        state.running_jobs += 1;

        Ok(JobTrial { suspects: self, work, crashes, instance, is_judged: false })
    }
}

/// One running attempt at a job.
pub(in crate::sidecar) struct JobTrial<'a> {
    suspects: &'a CrashSuspects,
    work: WorkId,
    /// Before this attempt.
    crashes: u32,
    instance: Arc<WorkerInstance>,
    is_judged: bool,
}

impl JobTrial<'_> {
    /// Supposes that the worker has just crashed. Call this as soon as the attempt has broken, before new work starts.
    pub(in crate::sidecar) fn judge(&self) -> JobVerdict {
        let state = self.suspects.state();

        // Other work that the crash has interrupted either still counts as running, or is already unanswered.
        let was_alone = state.running_jobs == 1 && state.running.is_empty() && !self.instance.has_unanswered_work();
        let crashes = self.crashes.saturating_add(1);

        JobVerdict { crashes, crash: judge(crashes, was_alone) }
    }

    pub(in crate::sidecar) fn record_survival(mut self) {
        self.is_judged = true;
        self.suspects.update(|state| state.counts.record_survival(self.work));
    }

    pub(in crate::sidecar) fn record_crash(mut self) {
        self.is_judged = true;
        self.suspects.update(|state| self.record_crash_in(state));
    }

    fn record_crash_in(&self, state: &mut SuspectState) {
        let crashes = self.crashes.saturating_add(1);
        let crash = judge(crashes, false);
        let hold = if crash.is_held_back { crash.delay } else { Duration::ZERO };

        self.instance.record_unanswered_work();
        state.counts.record_job_crash(self.work, crashes, hold, BootClock.now());
    }
}

/// A job that blocks its worker can time out, or move away, before the worker counts as failed.
impl Drop for JobTrial<'_> {
    fn drop(&mut self) {
        let is_worker_failing = self.instance.is_silent() || self.instance.failure().is_some();

        self.suspects.update(|state| {
            if !self.is_judged && is_worker_failing {
                self.record_crash_in(state);
            } else if !self.is_judged {
                self.instance.record_unanswered_work();
            }

            state.running_jobs -= 1;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Evidence, Work};
    use super::*;

    fn start<'a>(suspects: &'a CrashSuspects, key: &str, instance: &Arc<WorkerInstance>) -> JobTrial<'a> {
        suspects.admit_job(key, RequestId::from_u128(1), Arc::clone(instance)).ok().unwrap()
    }

    fn is_charged(trial: &JobTrial<'_>) -> bool {
        trial.judge().crash.is_failed_attempt
    }

    #[test]
    fn delays_triple_and_only_the_tenth_shared_crash_is_a_failed_attempt() {
        let outcomes = [1, 2, 3, 9, 10, u32::MAX].map(|crashes| {
            let JobCrash { delay, is_held_back, is_failed_attempt } = judge(crashes, false);
            (delay.as_secs(), is_held_back, is_failed_attempt)
        });

        let long = [(1800, true, false), (1800, true, true), (1800, true, true)];
        assert_eq!(outcomes[..3], [(1, false, false), (3, false, false), (9, true, false)]);
        assert_eq!(outcomes[3..], long);
    }

    #[test]
    fn a_job_is_not_alone_even_if_another_job_notices_the_crash_first() {
        let suspects = CrashSuspects::default();
        let instance = Arc::default();

        let first = start(&suspects, "a", &instance);
        assert!(is_charged(&first));

        let second = start(&suspects, "b", &instance);
        assert!(!is_charged(&first));

        second.record_crash();
        assert!(!is_charged(&first));
    }

    #[test]
    fn a_job_is_not_alone_even_if_a_timer_notices_the_crash_first() {
        let suspects = CrashSuspects::default();
        let instance = Arc::default();
        let job = start(&suspects, "a", &instance);

        let work = Work::timer(b"b", RequestId::from_u128(1));
        let mut timer = suspects.try_admit(work, BootClock.now()).unwrap().unwrap();
        assert!(!is_charged(&job));

        timer.send_to(instance);
        timer.end(Evidence::Crashed);
        assert!(!is_charged(&job));
    }

    #[test]
    fn a_job_is_not_alone_on_an_instance_that_may_still_run_a_cancelled_job() {
        let suspects = CrashSuspects::default();
        let instance = Arc::default();

        start(&suspects, "finished", &instance).record_survival();
        let cancelled = start(&suspects, "cancelled", &instance);
        assert!(is_charged(&cancelled));
        drop(cancelled);

        assert!(!is_charged(&start(&suspects, "a", &instance)));
        assert!(is_charged(&start(&suspects, "a", &Arc::default())));
    }
}
