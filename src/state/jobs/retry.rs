//! Decides what becomes of a job when an attempt has ended. Does no I/O.

use std::time::Duration;

use bytes::Bytes;

use super::api::{JobCrash, JobError, JobErrorKind};
use crate::state::data::job::{JobSpec, JobStatus};
use crate::state::data::job_table::{StartedJob, StoredJob};
use crate::state::data::rows::remaining_ms;
use crate::types::{Backoff, RandomSource};

const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
const RETRY_AFTER_MIN: Duration = Duration::from_millis(100);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(24 * 3600);
/// Long enough for the last crashed node to be back.
const NODE_CRASH_DELAY_MIN: Duration = Duration::from_secs(30);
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
        Ok(result) => return Some(finished(Err(describe_oversize(&result.len().to_string(), max_bytes)))),
        Err(error) => error,
    };

    let (delay_ms, is_held_back) = match error.kind {
        JobErrorKind::NotStarted => return None,
        JobErrorKind::ResultTooLarge(bytes) => {
            return Some(finished(Err(describe_oversize(&format!("at least {bytes}"), max_bytes))));
        }
        JobErrorKind::Final => return Some(finished(Err(error.cause))),
        JobErrorKind::Failed(retry_after) => (delay_ms_after_failure(started.failures, retry_after, rng), false),
        JobErrorKind::Crashed(crash) => (delay_ms_after_crash(crash.delay, rng), crash.is_held_back),
    };

    let waiting = JobStatus { failures: started.failures, delay_ms, is_held_back, ..JobStatus::default() };
    Some(with_error(waiting, &error, spec))
}

/// The status of a job that has been running at this many crashes of its node, after the one that got it noted.
pub(super) fn status_after_node_crash(stored: &StoredJob, crashes: u32, rng: &RandomSource) -> JobStatus {
    let crash = JobCrash::in_a_row(crashes, NODE_CRASH_DELAY_MIN);
    let cause = format!("its node failed {} times while this job was due or running", crashes.saturating_add(1));

    // A crash of only the worker may already have earned it a longer delay.
    let delay_ms = delay_ms_after_node_crash(crashes, rng).max(stored.hold.map_or(0, remaining_ms));
    let waiting = JobStatus { failures: stored.failures, delay_ms, is_held_back: true, ..JobStatus::default() };

    with_error(waiting, &JobError { cause, kind: JobErrorKind::Crashed(crash) }, &stored.job.spec)
}

/// The hold of a job or turn that has been running at this many crashes of its node.
pub(in crate::state) fn delay_ms_after_node_crash(crashes: u32, rng: &RandomSource) -> u64 {
    delay_ms_after_crash(JobCrash::in_a_row(crashes, NODE_CRASH_DELAY_MIN).delay, rng)
}

/// Adds the error to the status with which the job would wait. Ends the job instead if that was its last attempt.
fn with_error(waiting: JobStatus, error: &JobError, spec: &JobSpec) -> JobStatus {
    let cause = format!("{:.300}", error.cause);
    let failures = waiting.failures.saturating_add(error.is_failed_attempt().into());

    if error.is_failed_attempt() && failures >= spec.attempts {
        let cause = format!("attempt {failures} of {} failed: {cause}", spec.attempts);
        return JobStatus { failures, outcome: Some(Err(cause)), ..JobStatus::default() };
    }

    JobStatus { failures, last_error: Some(cause), ..waiting }
}

fn describe_oversize(size: &str, max_bytes: usize) -> String {
    format!("the result is too large: it has {size} bytes, and a job's body and result may have {max_bytes} together")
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
