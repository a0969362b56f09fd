//! The record of the attempts at work that is retried until it succeeds, such as a timer or a stream message.

use std::time::Duration;

use super::Time;

/// Work that has failed, and is unfinished this long after its first attempt began, is *stalled*.
const STALL_TIME: Duration = Duration::from_secs(5);

/// Only the work's current owner has this record. It is neither replicated nor stored.
#[derive(Debug, Clone, Default)]
pub(crate) struct AttemptRecord {
    first_attempt_at: Time,
    /// The attempts that have ended without finishing the work.
    pub(crate) failures: u32,
    /// The attempts that have got as far as a handler or a stream.
    pub(crate) runs: u32,
    /// Its start.
    pub(crate) last_error: Option<String>,
    /// In the past during an attempt.
    pub(crate) retry_at: Time,
}

impl AttemptRecord {
    pub(crate) fn new(first_attempt_at: Time) -> Self {
        Self { first_attempt_at, ..Self::default() }
    }

    /// An attempt can also end without an error, as when its timer turns out not to be due.
    pub(crate) fn record_failure(&mut self, error: Option<&str>, retry_at: Time) {
        self.failures = self.failures.saturating_add(1);
        self.retry_at = retry_at;

        if let Some(error) = error {
            self.last_error = Some(format!("{error:.300}"));
        }
    }

    /// The last error, if the work is stalled.
    pub(crate) fn stall_cause(&self, now: Time) -> Option<&str> {
        let is_overdue = now.since(self.first_attempt_at) >= STALL_TIME;

        if is_overdue { self.last_error.as_deref() } else { None }
    }
}
