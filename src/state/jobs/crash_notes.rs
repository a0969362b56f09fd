//! Keeps a job that kills its node from killing each next owner too.
//!
//! Nobody knows which jobs were running at a first crash, and recording every start would cost a write. So the jobs
//! that are due at a takeover get a `CrashNote`, and only their starts are recorded. Start at `review`.

use parking_lot::MutexGuard;

use super::retry::status_after_node_crash;
use crate::service::Grant;
use crate::state::data::job::{CrashNote, JobRow};
use crate::state::data::job_table::{JobTable, StartedJob, StoredJob};
use crate::state::data::rows::Row;
use crate::state::partition::held::HeldPartition;
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::store::StateStore;
use crate::types::guard::{self, Guard};
use crate::types::{RandomSource, Time, Version};

/// With the longest names, their rows take about 150 KiB.
const JOBS_PER_CHANGE: usize = 16;

/// Once per ownership, and before any job starts: counts the crash for the jobs that were running, and after a
/// takeover notes those that may have been.
pub(super) fn review(executor: &TurnExecutor, grant: &Grant) {
    let Some(owned_at) = executor.store.owned(grant).ok().and_then(|mut held| held.unreviewed_since.take()) else {
        return;
    };

    let taken_over_at = grant.is_takeover().then_some(owned_at);
    let may_change = |jobs: &JobTable| taken_over_at.is_some() || jobs.has_crash_notes();

    update_jobs(executor, grant, may_change, |stored| reviewed_rows(stored, taken_over_at, &executor.rng));
}

fn reviewed_rows(stored: &StoredJob, taken_over_at: Option<Time>, rng: &RandomSource) -> Vec<JobRow> {
    let job = &stored.job;

    match stored.crash_note {
        Some(CrashNote { crashes, is_running: true }) if taken_over_at.is_some() => {
            let note = CrashNote { crashes: crashes.saturating_add(1), is_running: false };
            let status = status_after_node_crash(stored, note.crashes, rng);
            let note_row = status.outcome.is_none().then(|| JobRow::crash_note(job, note));

            [JobRow::status(job, status)].into_iter().chain(note_row).collect()
        }
        Some(note) if note.is_running => vec![JobRow::crash_note(job, CrashNote { is_running: false, ..note })],
        None if taken_over_at.is_some_and(|time| stored.is_due(time)) => {
            vec![JobRow::crash_note(job, CrashNote::default())]
        }
        Some(_) | None => Vec::new(),
    }
}

/// Unlocks the partition, and returns the version that must be durable before the attempt runs.
pub(super) fn record_start(
    store: &StateStore,
    held: MutexGuard<'_, HeldPartition>,
    grant: &Grant,
    started: &StartedJob,
) -> Version {
    let earlier = held.data.version();
    let Some(note) = started.crash_note else { return earlier };

    let row = JobRow::crash_note(&started.job, CrashNote { is_running: true, ..note });
    let noted = store.commit_rows_to(held, grant, vec![Row::Job(row)]);

    noted.ok().filter(|_| guard::holds(Guard::CrashNoteFirst)).unwrap_or(earlier)
}

/// Records that the jobs of a partition that is being handed off have not crashed this node. A planned stop of all
/// nodes would otherwise look like a crash.
pub(in crate::state) fn record_handoff(executor: &TurnExecutor, grant: &Grant) {
    review(executor, grant);

    update_jobs(executor, grant, JobTable::has_crash_notes, |stored| reviewed_rows(stored, None, &executor.rng));
}

/// Commits the rows for each job, and lets turns have the partition in between.
fn update_jobs(
    executor: &TurnExecutor,
    grant: &Grant,
    may_change: impl FnOnce(&JobTable) -> bool,
    rows_for: impl Fn(&StoredJob) -> Vec<JobRow>,
) {
    let store = &executor.store;
    let places = match store.owned(grant) {
        Ok(held) if may_change(&held.data.jobs) => Vec::from_iter(held.data.jobs.all().keys().cloned()),
        _ => return,
    };

    for places in places.chunks(JOBS_PER_CHANGE) {
        let Ok(held) = store.owned(grant) else { return };

        let jobs = places.iter().filter_map(|place| held.data.jobs.all().get(place));
        let rows = Vec::from_iter(jobs.flat_map(&rows_for).map(Row::Job));

        if !rows.is_empty()
            && let Err(error) = store.commit_rows_to(held, grant, rows)
        {
            tracing::error!(partition = %grant.partition, %error, "cannot store the crash notes of jobs");
        }
    }
}
