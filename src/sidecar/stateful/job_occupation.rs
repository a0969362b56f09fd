//! Counts the jobs that may be occupying the worker, to name the cause when it stops responding.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::types::{BootClock, Clock, Time};

/// Abandoned attempts are no longer mentioned once none has been added for this long.
const ABANDONED_RETENTION: Duration = Duration::from_secs(60);

#[derive(Default)]
struct AttemptCounts {
    running: usize,
    /// Those whose connection the sidecar has closed. The worker may not have noticed.
    abandoned: usize,
    abandoned_at: Time,
}

impl AttemptCounts {
    fn abandoned(&self, now: Time) -> usize {
        if now.since(self.abandoned_at) < ABANDONED_RETENTION { self.abandoned } else { 0 }
    }
}

#[derive(Default)]
pub(super) struct JobOccupation(Mutex<AttemptCounts>);

impl JobOccupation {
    fn counts(&self) -> MutexGuard<'_, AttemptCounts> {
        self.0.lock()
    }

    pub(super) fn start(&self) -> RunningJob<'_> {
        self.counts().running += 1;

        RunningJob { occupation: self, has_ended: false }
    }

    pub(super) fn describe(&self) -> Option<String> {
        let counts = self.counts();

        let jobs = match (counts.running, counts.abandoned(BootClock.now())) {
            (0, 0) => return None,
            (1, 0) => "1 running job".to_owned(),
            (running, 0) => format!("{running} running jobs"),
            (running, abandoned) => format!("{running} running and {abandoned} cancelled or timed-out jobs"),
        };

        Some(format!("; {jobs} may have taken all its threads or blocked its event loop"))
    }
}

/// Counts an attempt as running until it is dropped.
pub(super) struct RunningJob<'a> {
    occupation: &'a JobOccupation,
    has_ended: bool,
}

impl RunningJob<'_> {
    /// Without this, the attempt counts as abandoned.
    pub(super) fn record_end(mut self) {
        self.has_ended = true;
    }
}

impl Drop for RunningJob<'_> {
    fn drop(&mut self) {
        let mut counts = self.occupation.counts();
        counts.running -= 1;

        if !self.has_ended {
            let now = BootClock.now();
            counts.abandoned = counts.abandoned(now) + 1;
            counts.abandoned_at = now;
        }
    }
}
