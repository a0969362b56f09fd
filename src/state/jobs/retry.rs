//! Decides what becomes of a job when an attempt has ended. Does no I/O.

use std::time::Duration;

use bytes::Bytes;

use super::api::{JobError, JobErrorKind};
use crate::state::data::job::JobStatus;
use crate::state::data::job_table::StartedJob;
use crate::state::data::rows::remaining_ms;
use crate::types::{Backoff, RandomSource};

const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(24 * 3600);
/// A delay grows by up to this fraction (1/n), so that jobs that have failed together do not return together.
const JITTER_DIVISOR: u64 = 4;

/// `None` if the attempt does not count. An export has a job's body and result in one message, so together they may
/// have `max_bytes`.
pub(super) fn next_status(
    started: &StartedJob,
    ended: Result<Bytes, JobError>,
    max_bytes: usize,
    rng: &RandomSource,
) -> Option<JobStatus> {
    let spec = &started.job.spec;
    let finished = |outcome| JobStatus { failures: started.failures, outcome: Some(outcome), ..JobStatus::default() };

    let error = match ended {
        // A slice of a response would keep the whole receive buffer in memory.
        Ok(result) if spec.body.len() + result.len() <= max_bytes => {
            return Some(finished(Ok(Bytes::copy_from_slice(&result))));
        }
        Ok(_) => return Some(finished(Err(describe_oversize(max_bytes)))),
        Err(error) => error,
    };

    let (delay_ms, is_held_back) = match error.kind {
        JobErrorKind::NotStarted => return None,
        JobErrorKind::ResultTooLarge => return Some(finished(Err(describe_oversize(max_bytes)))),
        JobErrorKind::Failed(retry_after) => (delay_ms_after_failure(started.failures, retry_after, rng), false),
        JobErrorKind::WorkerCrashed(crash) => (delay_ms_after_crash(crash.delay, rng), crash.is_held_back),
    };

    let cause = format!("{:.300}", error.cause);
    let failures = started.failures.saturating_add(error.is_failed_attempt().into());

    if error.is_failed_attempt() && failures >= spec.attempts {
        let cause = format!("attempt {failures} of {} failed: {cause}", spec.attempts);
        return Some(JobStatus { failures, ..finished(Err(cause)) });
    }

    Some(JobStatus { failures, last_error: Some(cause), delay_ms, outcome: None, is_held_back })
}

fn describe_oversize(max_bytes: usize) -> String {
    format!("the result is too large: a job's body and result may have {max_bytes} bytes together")
}

fn delay_ms_after_failure(earlier_failures: u32, retry_after: Option<Duration>, rng: &RandomSource) -> u64 {
    let delay = match retry_after {
        Some(delay) => delay.clamp(RETRY_AFTER_MIN, RETRY_AFTER_MAX),
        None => Backoff::new(BACKOFF_MIN, BACKOFF_MAX).delay_after(earlier_failures),
    };

    let delay_ms = remaining_ms(delay);
    let jitter_ms = rng.up_to(delay_ms.min(remaining_ms(BACKOFF_MAX)) / JITTER_DIVISOR);

    delay_ms + jitter_ms
}

/// The delay grows up to twofold, so that jobs that have seen the same crashes do not start together again.
fn delay_ms_after_crash(delay: Duration, rng: &RandomSource) -> u64 {
    let delay_ms = remaining_ms(delay);

    delay_ms + rng.up_to(delay_ms)
}
