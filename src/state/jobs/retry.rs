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

    let is_held_back = matches!(ended, Err(JobError { kind: JobErrorKind::HeldBack { .. }, .. }));

    let (cause, retry_after) = match ended {
        // A slice of a response would keep the whole receive buffer in memory.
        Ok(result) if spec.body.len() + result.len() <= max_bytes => {
            return Some(finished(Ok(Bytes::copy_from_slice(&result))));
        }
        Ok(_) | Err(JobError { kind: JobErrorKind::ResultTooLarge, .. }) => {
            let cause = format!("the result is too large: a job's body and result may have {max_bytes} bytes together");
            return Some(finished(Err(cause)));
        }
        Err(JobError { kind: JobErrorKind::NotStarted, .. }) => return None,
        Err(JobError {
            kind: JobErrorKind::Postponed(delay) | JobErrorKind::HeldBack { delay, has_run: false },
            cause,
        }) => {
            return Some(JobStatus { is_held_back, ..postponed(started, &cause, delay.max(BACKOFF_MIN), rng) });
        }
        Err(JobError { kind: JobErrorKind::HeldBack { delay, .. }, cause }) => (format!("{cause:.300}"), Some(delay)),
        Err(JobError { kind: JobErrorKind::Failed(retry_after), cause }) => (format!("{cause:.300}"), retry_after),
    };

    let failures = started.failures.saturating_add(1);
    if failures >= spec.attempts {
        let cause = format!("attempt {failures} of {} failed: {cause}", spec.attempts);
        return Some(JobStatus { failures, ..finished(Err(cause)) });
    }

    let delay = match retry_after {
        Some(delay) => delay.clamp(RETRY_AFTER_MIN, RETRY_AFTER_MAX),
        None => Backoff::new(BACKOFF_MIN, BACKOFF_MAX).delay_after(started.failures),
    };

    let delay_ms = remaining_ms(delay);
    let jitter_ms = rng.up_to(delay_ms.min(remaining_ms(BACKOFF_MAX)) / JITTER_DIVISOR);

    Some(JobStatus { failures, last_error: Some(cause), delay_ms: delay_ms + jitter_ms, outcome: None, is_held_back })
}

/// The delay grows up to twofold, so that jobs that have seen the same crashes do not start together again.
fn postponed(started: &StartedJob, cause: &str, delay: Duration, rng: &RandomSource) -> JobStatus {
    let delay_ms = remaining_ms(delay);
    let last_error = Some(format!("{cause:.300}"));

    JobStatus {
        failures: started.failures,
        last_error,
        delay_ms: delay_ms + rng.up_to(delay_ms),
        ..JobStatus::default()
    }
}
