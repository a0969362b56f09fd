//! The timers of one partition in the order in which they fire. Every replica maintains this index, so that a takeover
//! needs no scan.
//!
//! An owner *postpones* a timer while its turn is running, and after a failure. That is not replicated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::types::Time;

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// A timer that has failed this often raises an alert.
const FAILURES_TO_REPORT: u32 = 3;

#[derive(Debug)]
struct Postponement {
    due_at: Time,
    until: Time,
    failures: u32,
    /// Whether the key's next call should fire the timer first.
    is_crowded_out: bool,
}

/// Why an attempt to fire a timer has failed.
pub(in crate::state) struct AttemptFailure {
    pub(in crate::state) reason: String,
    /// The ring started no turn, as when the key's queue is full.
    pub(in crate::state) is_crowded_out: bool,
}

#[derive(Debug, Default)]
pub(in crate::state) struct TimerIndex {
    queue: BTreeSet<(Time, Arc<str>)>,
    postponed: BTreeMap<Arc<str>, Postponement>,
    /// The key and error of the last failure that should be reported.
    last_failure: Option<(Arc<str>, String)>,
}

impl TimerIndex {
    pub(in crate::state) fn len(&self) -> usize {
        self.queue.len()
    }

    /// When the next timer should be attempted.
    pub(in crate::state) fn next_attempt_at(&self) -> Option<Time> {
        self.queue.first().map(|(time, _)| *time)
    }

    /// The key must have no other timer.
    pub(in crate::state) fn insert(&mut self, key: Arc<str>, due_at: Time) {
        self.queue.insert((due_at, key));
    }

    pub(in crate::state) fn remove(&mut self, key: Arc<str>, due_at: Time) {
        let queued_at = self.postponed.remove(&key).map_or(due_at, |postponement| postponement.until);
        self.queue.remove(&(queued_at, key));
    }

    /// Returns a key whose timer should be attempted now, and postpones that timer `until` then.
    pub(in crate::state) fn take_due(&mut self, now: Time, until: Time) -> Option<Arc<str>> {
        if self.next_attempt_at()? > now {
            return None;
        }

        let (due_at, key) = self.queue.pop_first()?;
        let first_attempt = Postponement { due_at, until, failures: 0, is_crowded_out: false };
        let postponement = self.postponed.entry(Arc::clone(&key)).or_insert(first_attempt);
        postponement.until = until;
        self.queue.insert((until, Arc::clone(&key)));

        Some(key)
    }

    /// Schedules a retry with backoff, if the attempt has left the timer as it was. Returns the time of the retry.
    pub(in crate::state) fn finish_attempt(
        &mut self,
        key: Arc<str>,
        failure: Option<AttemptFailure>,
        now: Time,
    ) -> Option<Time> {
        let postponement = self.postponed.get_mut(&key)?;
        self.queue.remove(&(postponement.until, Arc::clone(&key)));

        let delay = RETRY_DELAY_MIN.saturating_mul(1 << postponement.failures.min(16)).min(RETRY_DELAY_MAX);
        postponement.until = now + delay;
        postponement.failures += 1;
        postponement.is_crowded_out = failure.as_ref().is_some_and(|failure| failure.is_crowded_out);
        self.queue.insert((postponement.until, Arc::clone(&key)));

        if postponement.failures >= FAILURES_TO_REPORT
            && let Some(failure) = failure
        {
            self.last_failure = Some((key, failure.reason));
        }

        Some(postponement.until)
    }

    /// Whether the key's timer was crowded out. Returns true once per such attempt, which keeps the backoff.
    pub(in crate::state) fn take_crowded_out(&mut self, key: &str) -> bool {
        self.postponed.get_mut(key).is_some_and(|postponement| std::mem::take(&mut postponement.is_crowded_out))
    }

    /// Returns all timers to their original times, because ownership has ended.
    pub(in crate::state) fn reset(&mut self) {
        for (key, postponement) in std::mem::take(&mut self.postponed) {
            self.queue.remove(&(postponement.until, Arc::clone(&key)));
            self.queue.insert((postponement.due_at, key));
        }

        self.last_failure = None;
    }

    /// Describes a timer that keeps failing.
    pub(in crate::state) fn describe_failure(&self) -> Option<String> {
        let (key, error) = self.last_failure.as_ref()?;
        let is_any_failing = self.postponed.values().any(|timer| timer.failures >= FAILURES_TO_REPORT);

        is_any_failing.then(|| format!("the timer of key '{key:.64}' keeps failing: {error:.300}"))
    }
}
