//! The timers of one partition in the order in which they fire. Every replica maintains this index, so that a takeover
//! needs no scan.
//!
//! An owner *postpones* a timer while its turn is running, and after a failure. That is not replicated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::{Backoff, Time};

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// A timer that has failed this often raises an alert.
const FAILURES_TO_REPORT: u32 = 3;
/// One crash may have any cause, such as a deploy.
const CRASHES_TO_REPORT: u32 = 2;

#[derive(Debug)]
struct Postponement {
    due_at: Time,
    until: Time,
    failures: u32,
    /// How many of the failures were crashes.
    crashes: u32,
    /// Whether the current attempt has reached the handler.
    has_run: bool,
    /// Whether the key's next call should fire the timer first.
    is_crowded_out: bool,
}

impl Postponement {
    /// A timer that crashes the handler fails the other keys' turns too, so its retries must be rare.
    fn retry_delay(&self, key: &str) -> Duration {
        if self.crashes < CRASHES_TO_REPORT {
            return Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX).delay_after(self.failures);
        }

        // Timers that only ran beside the culprit must not meet it again.
        let spread_percent = xxh3_64_with_seed(key.as_bytes(), self.crashes.into()) % 50;
        RETRY_DELAY_MAX * (100 - spread_percent as u32) / 100
    }

    fn keeps_failing(&self) -> bool {
        self.failures >= FAILURES_TO_REPORT || self.crashes >= CRASHES_TO_REPORT
    }
}

/// Why an attempt to fire a timer has failed.
pub(in crate::state) struct AttemptFailure {
    pub(in crate::state) reason: String,
    /// The handler's process died during the turn.
    pub(in crate::state) has_crashed: bool,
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
        let first_attempt =
            Postponement { due_at, until, failures: 0, crashes: 0, has_run: false, is_crowded_out: false };
        let postponement = self.postponed.entry(Arc::clone(&key)).or_insert(first_attempt);
        postponement.until = until;
        postponement.has_run = false;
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

        postponement.crashes += u32::from(failure.as_ref().is_some_and(|failure| failure.has_crashed));
        postponement.until = now + postponement.retry_delay(&key);
        postponement.failures += 1;
        postponement.is_crowded_out = failure.is_some() && !postponement.has_run;
        self.queue.insert((postponement.until, Arc::clone(&key)));

        if postponement.keeps_failing()
            && let Some(failure) = failure
        {
            self.last_failure = Some((key, failure.reason));
        }

        Some(postponement.until)
    }

    /// Records that the key's timer is being passed to the handler.
    pub(in crate::state) fn start_turn(&mut self, key: &str) {
        if let Some(postponement) = self.postponed.get_mut(key) {
            postponement.has_run = true;
            postponement.is_crowded_out = false;
        }
    }

    /// Whether the last attempt got no turn, as when the key's queue is full. Returns true once per such attempt, which keeps the backoff.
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
        let is_any_failing = self.postponed.values().any(Postponement::keeps_failing);

        is_any_failing.then(|| format!("the timer of key '{key:.64}' keeps failing: {error:.300}"))
    }
}
