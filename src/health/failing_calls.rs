//! Notices that a handler fails every call, although it passes its health checks. Does no I/O.

/// In seconds, for how long calls must have failed.
const DURATION_MIN: u64 = 10;
const FAILURES_MIN: u64 = 3;
/// Failures end after this many seconds without a further one, because callers may have given up.
const QUIET_SECONDS: u64 = 30;

/// The calls that were passed to the handler since the process started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CallCounts {
    /// With a result or a rejection.
    pub(crate) answered: u64,
    pub(crate) failed: u64,
}

/// Failures with no answer between them.
#[derive(Debug, Default)]
struct Streak {
    failures: u64,
    /// Since the first failure.
    seconds: u64,
    /// Since the last failure.
    quiet_seconds: u64,
}

#[derive(Debug, Default)]
pub(super) struct FailingCalls {
    previous: CallCounts,
    streak: Option<Streak>,
}

impl FailingCalls {
    /// Describes the failures, if they are lasting. Call once a second.
    pub(super) fn update(&mut self, counts: CallCounts) -> Option<String> {
        let previous = std::mem::replace(&mut self.previous, counts);
        let new_failures = counts.failed.saturating_sub(previous.failed);

        if let Some(streak) = &mut self.streak {
            streak.seconds += 1;
            streak.quiet_seconds += 1;
        }

        if new_failures > 0 {
            let streak = self.streak.get_or_insert_default();
            streak.failures += new_failures;
            streak.quiet_seconds = 0;
        }

        self.streak.take_if(|streak| counts.answered != previous.answered || streak.quiet_seconds > QUIET_SECONDS);

        let Streak { failures, seconds, quiet_seconds } = *self.streak.as_ref()?;
        let is_lasting = failures >= FAILURES_MIN && seconds - quiet_seconds >= DURATION_MIN;

        is_lasting.then(|| format!("the handler's last {failures} calls have failed or timed out, in {seconds} s"))
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// The seconds within two minutes at which the condition holds.
    fn failing_seconds(failures_at: &[u64], answers_at: &[u64]) -> Vec<u64> {
        let mut calls = FailingCalls::default();
        let count_until = |times: &[u64], second| times.iter().filter(|time| **time <= second).count() as u64;

        let holds = |second: &u64| {
            let answered = count_until(answers_at, *second);
            let failed = count_until(failures_at, *second);

            calls.update(CallCounts { answered, failed }).is_some()
        };

        (0..120).filter(holds).collect()
    }

    #[test]
    fn calls_are_failing_only_while_failures_last_and_nothing_is_answered() {
        let cases: [(&[u64], &[u64], Range<u64>); 6] = [
            (&[1, 6, 11], &[], 11..42),
            (&[1, 6, 11], &[0, 15], 11..15),
            (&[1, 6, 11], &[8], 0..0),
            (&[1, 2, 3, 4, 5], &[], 0..0),
            (&[1, 20], &[], 0..0),
            (&[1, 40, 80], &[], 0..0),
        ];

        for (failures_at, answers_at, expected) in cases {
            assert_eq!(failing_seconds(failures_at, answers_at), Vec::from_iter(expected), "{failures_at:?}");
        }
    }
}
