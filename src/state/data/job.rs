//! A job as it is stored, and its limits. The order of variants and fields is part of the stored format.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::{RequestId, RingName};

pub(in crate::state) const JOBS_PER_KEY_MAX: usize = 64;
pub(crate) const PROGRESS_MAX_BYTES: usize = 64 * 1024;
pub(crate) const DEFAULT_JOB_TIMEOUT: Duration = Duration::from_secs(300);
pub(crate) const DEFAULT_JOB_ATTEMPTS: u32 = 10;
const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3600);
const ATTEMPTS_MAX: u32 = 1_000_000;
const NAME_MAX_BYTES: usize = 128;
/// The memory of a job apart from its names, body and result. It includes the last error, so that failed attempts
/// cannot fill a partition and thereby prevent their own retries.
const JOB_OVERHEAD_BYTES: u64 = 768;

/// A job's result, or the reason that it has none.
pub(crate) type JobOutcome = Result<Bytes, String>;

/// The part of a job that its turn decides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobSpec {
    pub(crate) operation: Arc<str>,
    pub(crate) body: Bytes,
    /// For one attempt.
    pub(crate) timeout: Duration,
    pub(crate) attempts: u32,
}

impl JobSpec {
    /// Checks the limits of a job with this name.
    pub(crate) fn check(&self, name: &str) -> Result<(), String> {
        if !(1..=NAME_MAX_BYTES).contains(&name.len()) {
            return Err(format!("invalid job name '{name:.64}': expected 1 to {NAME_MAX_BYTES} bytes"));
        }

        let invalid = |reason: String| Err(format!("invalid job '{name:.64}': {reason}"));

        if let Err(reason) = check_job_operation(&self.operation) {
            return invalid(reason);
        }

        if self.timeout.is_zero() || self.timeout > TIMEOUT_MAX {
            return invalid(format!("its timeout must be more than 0 and at most {} seconds", TIMEOUT_MAX.as_secs()));
        }

        if !(1..=ATTEMPTS_MAX).contains(&self.attempts) {
            return invalid(format!("its attempts must be 1 to {ATTEMPTS_MAX}"));
        }

        Ok(())
    }
}

/// An operation becomes part of a path, and a label of metrics.
pub(crate) fn check_job_operation(operation: &str) -> Result<(), String> {
    match RingName::new(operation) {
        Ok(_) => Ok(()),
        Err(_) => Err(format!("the operation '{operation:.70}' must have 1 to 64 letters, digits, '-' and '_'")),
    }
}

/// The part of a job that never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct KeyJob {
    pub(in crate::state) key: Arc<str>,
    pub(in crate::state) name: Arc<str>,
    /// The same in every attempt.
    pub(in crate::state) id: RequestId,
    pub(in crate::state) spec: JobSpec,
    /// The `traceparent` of the turn that started it.
    pub(in crate::state) trace: Option<String>,
}

impl KeyJob {
    /// The memory that the job counts against the quota, with this outcome.
    pub(in crate::state) fn bytes(&self, outcome: Option<&JobOutcome>) -> u64 {
        let name_bytes = self.key.len() + self.name.len() + self.spec.operation.len();
        let result_bytes = outcome.and_then(|outcome| outcome.as_ref().ok()).map_or(0, Bytes::len);

        JOB_OVERHEAD_BYTES + (name_bytes + self.spec.body.len() + result_bytes) as u64
    }

    pub(in crate::state) fn describe(&self) -> String {
        format!("the job '{:.64}' of key '{:.64}'", self.name, self.key)
    }
}

/// How far a job has got. Only its owner knows whether an attempt is running.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct JobStatus {
    pub(in crate::state) failures: u32,
    pub(in crate::state) last_error: Option<String>,
    /// The time until the next attempt may start.
    pub(in crate::state) delay_ms: u64,
    /// `None` until the job has finished.
    pub(in crate::state) outcome: Option<JobOutcome>,
    /// Whether the delay is a hold, because the job keeps crashing its worker or node.
    pub(in crate::state) is_held_back: bool,
}

/// Marks a job that was due when its node crashed, and so may have been the cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct CrashNote {
    /// The further crashes that have interrupted it.
    pub(in crate::state) crashes: u32,
    /// Set before an attempt starts, so that the next owner knows whether the job was interrupted.
    pub(in crate::state) is_running: bool,
}

/// A change of a partition's jobs. `Stored` and `Status` erase the job's crash note.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) enum JobRow {
    /// Replaces any job of the same key and name.
    Stored {
        job: Arc<KeyJob>,
        status: Box<JobStatus>,
    },
    /// Does nothing if there is no such job.
    Status {
        key: Arc<str>,
        name: Arc<str>,
        status: Box<JobStatus>,
    },
    Removed {
        key: Arc<str>,
        name: Arc<str>,
    },
    /// Does nothing if there is no such job. It is encoded as the removal of a job of the empty key, whose name has the
    /// fields as JSON.
    ///
    /// It must stay last, because serde would number a later variant differently when it writes and when it reads.
    #[serde(skip)]
    CrashNote {
        key: Arc<str>,
        name: Arc<str>,
        note: CrashNote,
    },
}

impl JobRow {
    pub(in crate::state) fn status(job: &KeyJob, status: JobStatus) -> Self {
        Self::Status { key: Arc::clone(&job.key), name: Arc::clone(&job.name), status: Box::new(status) }
    }

    pub(in crate::state) fn crash_note(job: &KeyJob, note: CrashNote) -> Self {
        Self::CrashNote { key: Arc::clone(&job.key), name: Arc::clone(&job.name), note }
    }

    pub(in crate::state) fn key(&self) -> &Arc<str> {
        match self {
            Self::Stored { job, .. } => &job.key,
            Self::Status { key, .. } | Self::Removed { key, .. } | Self::CrashNote { key, .. } => key,
        }
    }
}
