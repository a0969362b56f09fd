//! Counts the crashes that each piece of work has seen, on this node and on others. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::policy::{CRASHES_TO_ISOLATE, WorkId, hold_after};
use crate::sidecar::instance::WorkerInstance;
use crate::types::Time;

/// Work can disappear without another attempt, so a count is forgotten this long after its last change.
const RETENTION: Duration = Duration::from_secs(600);
/// A job waits for up to twice its hold, and its count must outlast that.
const RETENTION_PER_HOLD: u32 = 3;
const SUSPECTS_MAX: usize = 100_000;
/// Keeps a message under 16 KiB.
const REPORTS_PER_MESSAGE: usize = 100;

/// The standing of one piece of work. Sidecars exchange these as JSON.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct CrashReport {
    work: WorkId,
    /// Zero once the worker has survived it.
    pub(super) crashes: u32,
    pub(super) held_ms: u32,
    /// Always false. Release 0.8 rejects a report without it.
    fails_alone: bool,
}

#[derive(Default, Clone, Copy)]
struct Suspicion {
    crashes: u32,
    held_until: Time,
    expires_at: Time,
}

/// An attempt that got no response.
pub(super) struct UnansweredAttempt {
    /// The count when it began, so that attempts that see the same crash count it once.
    pub(super) earlier_crashes: u32,
    pub(super) sent_at: Time,
    pub(super) ended_at: Time,
    pub(super) instance: Arc<WorkerInstance>,
}

#[derive(Default)]
pub(super) struct CrashCounts {
    suspicions: BTreeMap<WorkId, Suspicion>,
    /// Each counts as a crash if its instance fails.
    unanswered: BTreeMap<WorkId, UnansweredAttempt>,
    /// The changes that other nodes have yet to receive.
    unreported: BTreeSet<WorkId>,
}

impl CrashCounts {
    pub(super) fn report_of(&self, work: WorkId, now: Time) -> CrashReport {
        let current = self.suspicions.get(&work).filter(|suspicion| now < suspicion.expires_at);
        let Suspicion { crashes, held_until, .. } = current.copied().unwrap_or_default();

        CrashReport { work, crashes, held_ms: held_until.since(now).as_millis() as u32, fails_alone: false }
    }

    pub(super) fn record_survival(&mut self, work: WorkId) {
        let was_unanswered = self.unanswered.remove(&work).is_some();
        let was_suspect = self.suspicions.remove(&work).is_some();

        if was_unanswered || was_suspect {
            self.unreported.insert(work);
        }
    }

    /// The work stays a suspect, so that it does not start together with others that fail by themselves.
    pub(super) fn end_isolation(&mut self, work: WorkId) {
        if let Some(suspicion) = self.suspicions.get_mut(&work) {
            suspicion.crashes = CRASHES_TO_ISOLATE - 1;
            self.unreported.insert(work);
        }
    }

    fn report_after_crash(&self, work: WorkId, attempt: &UnansweredAttempt, now: Time) -> CrashReport {
        let known = self.report_of(work, now);
        let crashes = known.crashes.max(attempt.earlier_crashes.saturating_add(1));
        let hold = hold_after(crashes, attempt.ended_at.since(attempt.sent_at));

        CrashReport { crashes, held_ms: known.held_ms.max(hold.as_millis() as u32), ..known }
    }

    pub(super) fn record_crash(&mut self, work: WorkId, attempt: &UnansweredAttempt, now: Time) {
        self.adopt(self.report_after_crash(work, attempt, now), now);
        self.unreported.insert(work);
    }

    pub(super) fn record_job_crash(&mut self, work: WorkId, crashes: u32, hold: Duration, now: Time) {
        let held_ms = hold.as_millis() as u32;

        self.adopt(CrashReport { work, crashes, held_ms, fails_alone: false }, now);
        self.unreported.insert(work);
    }

    pub(super) fn record_silence(&mut self, work: WorkId, attempt: UnansweredAttempt, now: Time) {
        if attempt.instance.failure().is_some() {
            return self.record_crash(work, &attempt, now);
        }

        if self.unanswered.len() >= SUSPECTS_MAX {
            self.unanswered.clear();
        }

        self.unanswered.insert(work, attempt);
        self.unreported.insert(work);
    }

    /// Counts a crash for the work's unanswered attempt, if it has one.
    pub(super) fn blame(&mut self, work: WorkId, now: Time) {
        if let Some(attempt) = self.unanswered.remove(&work) {
            self.record_crash(work, &attempt, now);
        }
    }

    /// Counts a crash for the unanswered attempts of instances that have failed.
    pub(super) fn blame_unanswered(&mut self, now: Time) {
        for (work, attempt) in std::mem::take(&mut self.unanswered) {
            if now.since(attempt.ended_at) < RETENTION {
                self.record_silence(work, attempt, now);
            }
        }
    }

    /// Gives the key's held work another attempt.
    pub(super) fn end_holds(&mut self, key_hash: u64) {
        for (work, suspicion) in self.suspicions.iter_mut().filter(|(work, _)| work.key_hash == key_hash) {
            suspicion.crashes = suspicion.crashes.min(CRASHES_TO_ISOLATE);
            suspicion.held_until = Time::ZERO;
            self.unreported.insert(*work);
        }
    }

    /// A key has one owner at a time, so the latest report is the right one.
    pub(super) fn adopt(&mut self, report: CrashReport, now: Time) {
        let CrashReport { work, crashes, held_ms, .. } = report;

        if crashes == 0 {
            self.unanswered.remove(&work);
            self.suspicions.remove(&work);
            return;
        }

        if self.suspicions.len() >= SUSPECTS_MAX {
            self.suspicions.retain(|_, suspicion| suspicion.crashes >= CRASHES_TO_ISOLATE);
        }

        if self.suspicions.len() >= SUSPECTS_MAX {
            self.suspicions.clear();
        }

        let hold = Duration::from_millis(held_ms.into());
        let expires_at = now + RETENTION.max(hold * RETENTION_PER_HOLD);

        self.suspicions.insert(work, Suspicion { crashes, held_until: now + hold, expires_at });
    }

    pub(super) fn has_reports(&self) -> bool {
        !self.unreported.is_empty()
    }

    /// The reports for one message. While the worker is silent, they count an unanswered attempt as a crash, because
    /// the work can reach its next owner before that worker counts as failed.
    pub(super) fn take_reports(&mut self, now: Time) -> Vec<CrashReport> {
        let changed = Vec::from_iter(std::iter::from_fn(|| self.unreported.pop_first()).take(REPORTS_PER_MESSAGE));

        let report = |work| match self.unanswered.get(&work).filter(|attempt| attempt.instance.is_silent()) {
            Some(attempt) => self.report_after_crash(work, attempt, now),
            None => self.report_of(work, now),
        };

        changed.into_iter().map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::policy::{Work, isolation_of};
    use super::*;
    use crate::consumer::StreamMessage;
    use crate::types::RequestId;

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    fn attempt_after(earlier_crashes: u32) -> UnansweredAttempt {
        UnansweredAttempt { earlier_crashes, sent_at: at(0), ended_at: at(0), instance: Arc::default() }
    }

    /// The seconds at which work that always crashes the worker is sent, if another node attempts it every second.
    fn times_sent(work: Work) -> Vec<u64> {
        let mut nodes = [CrashCounts::default(), CrashCounts::default()];
        let mut is_sent = |now| {
            nodes.reverse();

            let [owner, other] = &mut nodes;
            let CrashReport { crashes, held_ms, .. } = owner.report_of(work.id, now);
            if isolation_of(work, crashes, Duration::from_millis(held_ms.into())).is_err() {
                return false;
            }

            owner.record_crash(work.id, &attempt_after(crashes), now);
            owner.take_reports(now).into_iter().for_each(|report| other.adopt(report, now));
            true
        };

        (0..200).filter(|second| is_sent(at(*second))).collect()
    }

    #[test]
    fn work_that_always_crashes_is_tried_at_growing_intervals_unless_it_becomes_a_dead_letter() {
        let message = StreamMessage::default();
        let timer = Work::timer(b"key", RequestId::from_u128(1));

        for work in [Work::call(b"key", "add", b""), timer, Work::message(&message, false)] {
            assert_eq!(times_sent(work), [0, 1, 2, 7, 17, 37, 77, 137, 197], "{work:?}");
        }

        assert_eq!(times_sent(Work::message(&message, true)), [0, 1, 2]);
    }

    #[test]
    fn a_suspicion_concerns_one_call_and_ends_with_a_response_or_with_time() {
        let work = Work::call(b"key", "add", b"1").id;
        let mut counts = CrashCounts::default();

        counts.record_crash(work, &attempt_after(2), at(0));
        assert_eq!(counts.report_of(work, at(1)).held_ms, 4000);
        assert_eq!(counts.report_of(Work::call(b"key", "add", b"2").id, at(1)).crashes, 0);
        assert_eq!([599, 600].map(|second| counts.report_of(work, at(second)).crashes), [3, 0]);

        counts.record_crash(work, &attempt_after(2), at(600));
        assert_eq!(counts.take_reports(at(600))[0].crashes, 3);

        counts.record_survival(work);
        assert_eq!(counts.take_reports(at(601))[0].crashes, 0);
    }

    #[test]
    fn the_count_of_a_job_outlasts_its_longest_delay() {
        let work = WorkId::of_job(b"key", RequestId::from_u128(1));
        let mut counts = CrashCounts::default();

        counts.record_job_crash(work, 9, Duration::from_secs(1800), at(0));
        assert_eq!(counts.report_of(work, at(3600)).crashes, 9);
    }

    #[test]
    fn an_unanswered_attempt_counts_elsewhere_if_its_instance_is_silent_and_here_once_that_has_failed() {
        let work = Work::call(b"key", "add", b"").id;
        let attempt = attempt_after(0);
        let instance = Arc::clone(&attempt.instance);

        let mut counts = CrashCounts::default();
        counts.record_silence(work, attempt, at(0));
        assert_eq!(counts.take_reports(at(0))[0].crashes, 0, "the worker is only slow");

        instance.set_silent(true);
        counts.blame_unanswered(at(0));
        assert_eq!(counts.take_reports(at(0))[0].crashes, 1);

        let mut crashes_at = |second| {
            counts.blame_unanswered(at(second));
            counts.report_of(work, at(second)).crashes
        };

        assert_eq!(crashes_at(1), 0);

        instance.fail("it has exited");
        assert_eq!([2, 3].map(crashes_at), [1, 1]);
    }
}
