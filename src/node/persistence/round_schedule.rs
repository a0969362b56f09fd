//! Decides when a round of snapshots begins. Pure. Start at `RoundSchedule::is_due`.

use std::time::Duration;

use crate::types::{Backoff, Time};

/// Deleted entries leave the disk within this time, even if the node restarts more often than its interval.
const LOG_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The delay is reset only after this long without a retry, because files may be disturbed again after each one.
const CALM_PERIOD: Duration = Duration::from_secs(60);

/// The reasons for a round.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RoundReasons {
    /// The files need a repair, or an earlier round was not completed.
    pub(super) is_retry: bool,
    /// The files are too large, or describe an earlier clock or generation.
    pub(super) is_wanted: bool,
    /// Whether any replica has changed since the last round.
    pub(super) has_changed: bool,
    pub(super) log_age: Duration,
}

/// The times of the next rounds.
#[derive(Debug)]
pub(super) struct RoundSchedule {
    interval: Duration,
    next_periodic_at: Time,
    next_retry_at: Time,
    retry_backoff: Backoff,
}

impl RoundSchedule {
    pub(super) fn new(now: Time, interval: Duration) -> Self {
        let retry_backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        Self { interval, next_periodic_at: now + interval, next_retry_at: now, retry_backoff }
    }

    /// Skips a periodic round if nothing has changed.
    pub(super) fn is_due(&mut self, now: Time, reasons: RoundReasons) -> bool {
        let is_periodic = now >= self.next_periodic_at;
        if is_periodic {
            self.next_periodic_at = now + self.interval;
        }

        if reasons.is_retry {
            return is_periodic || now >= self.next_retry_at;
        }

        let is_old = is_periodic || reasons.log_age >= LOG_AGE_MAX;
        reasons.is_wanted || (is_old && reasons.has_changed)
    }

    /// `delays_retry` says that the round was a retry, or was not completed.
    pub(super) fn record_round(&mut self, now: Time, delays_retry: bool) {
        self.next_periodic_at = now + self.interval;
        if !delays_retry {
            return;
        }

        if now.since(self.next_retry_at) >= CALM_PERIOD {
            self.retry_backoff.reset();
        }

        self.next_retry_at = now + self.retry_backoff.next_delay();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// The seconds within ten minutes at which rounds begin.
    fn rounds(interval: Duration, reasons_at: impl Fn(u64) -> RoundReasons) -> Vec<u64> {
        let mut schedule = RoundSchedule::new(Time::ZERO, interval);

        let begins_round = |second: &u64| {
            let now = Time::ZERO + Duration::from_secs(*second);
            let reasons = reasons_at(*second);

            let is_due = schedule.is_due(now, reasons);
            if is_due {
                schedule.record_round(now, reasons.is_retry);
            }

            is_due
        };

        (0..600).filter(begins_round).collect()
    }

    #[test]
    fn a_periodic_round_is_skipped_if_nothing_has_changed() {
        let changes = |second| RoundReasons { has_changed: (130..=180).contains(&second), ..RoundReasons::default() };

        assert_eq!(rounds(MINUTE, changes), [180]);
    }

    #[test]
    fn a_log_that_is_a_day_old_is_replaced_only_after_a_change() {
        let changes =
            |second| RoundReasons { has_changed: second == 7, log_age: LOG_AGE_MAX, ..RoundReasons::default() };

        assert_eq!(rounds(LOG_AGE_MAX, changes), [7]);
    }

    #[test]
    fn repeated_repairs_back_off_until_the_files_have_been_left_alone() {
        let repairs = |second| RoundReasons { is_retry: !(100..595).contains(&second), ..RoundReasons::default() };

        assert_eq!(rounds(LOG_AGE_MAX, repairs), [0, 1, 3, 7, 15, 31, 61, 91, 595, 596, 598]);
    }

    #[test]
    fn large_logs_do_not_wait_for_the_delay_of_an_earlier_repair() {
        let reasons =
            |second| RoundReasons { is_retry: second < 32, is_wanted: second == 33, ..RoundReasons::default() };

        assert_eq!(rounds(LOG_AGE_MAX, reasons).last(), Some(&33));
    }
}
