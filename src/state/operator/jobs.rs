//! An operator's commands for one job.
//!
//! An attempt holds no key, and can end at any moment. Each command therefore checks and changes the job under one
//! lock, in a change of its own.

use std::sync::Arc;

use parking_lot::MutexGuard;

use crate::service::{Grant, ServiceError};
use crate::state::data::job::{JobRow, JobStatus};
use crate::state::data::job_table::{JobPhase, JobPlace};
use crate::state::data::rows::Row;
use crate::state::partition::held::HeldPartition;
use crate::state::turns::executor::TurnExecutor;

const CANCELLED: &str = "an operator has cancelled the job";

/// Returns false if the job does not exist, or has finished.
pub(super) fn cancel(executor: &TurnExecutor, grant: &Grant, place: &JobPlace) -> Result<bool, ServiceError> {
    let held = executor.store.owned(grant)?;
    let Some(stored) = held.data.jobs.all().get(place).filter(|stored| stored.outcome().is_none()) else {
        return Ok(false);
    };

    let job = Arc::clone(&stored.job);
    let outcome = Some(Err(CANCELLED.to_owned()));
    let status = JobStatus { failures: stored.failures, outcome, ..JobStatus::default() };
    commit(executor, held, grant, [JobRow::status(&job, status)])?;

    tracing::warn!(key = ?job.key, job = ?job.name, "cancelled a job at an operator's request");
    Ok(true)
}

/// Returns false unless the job is waiting. It keeps its failures, and its crash note.
pub(super) fn retry(executor: &TurnExecutor, grant: &Grant, place: &JobPlace) -> Result<bool, ServiceError> {
    let now = executor.store.clock.now();

    let held = executor.store.owned(grant)?;
    let Some(stored) = held.data.jobs.all().get(place).filter(|stored| matches!(stored.phase, JobPhase::Waiting))
    else {
        return Ok(false);
    };

    // A job that is already due keeps its place in the queue.
    if stored.is_due(now) {
        return Ok(true);
    }

    let status_row = JobRow::status(&stored.job, JobStatus { delay_ms: 0, is_held_back: false, ..stored.status(now) });
    let note_row = stored.crash_note.map(|note| JobRow::crash_note(&stored.job, note));
    commit(executor, held, grant, [status_row].into_iter().chain(note_row))?;

    executor.handler.on_repair(&place.0);
    executor.store.has_jobs.notify_one();

    Ok(true)
}

fn commit(
    executor: &TurnExecutor,
    held: MutexGuard<'_, HeldPartition>,
    grant: &Grant,
    rows: impl IntoIterator<Item = JobRow>,
) -> Result<(), ServiceError> {
    executor.store.commit_rows_to(held, grant, rows.into_iter().map(Row::Job).collect()).map(drop)
}
