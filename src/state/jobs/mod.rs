//! Jobs: slow work that a turn starts, and that runs outside any turn.
//!
//! `api` has the types that a handler sees. The `runner` decides which jobs start, and runs each in an `attempt`, whose
//! end `retry` turns into the job's next status. `overview` describes jobs to operators. The `scheduler` delivers their
//! results, as it does timers. `grace` lets a handoff wait for running jobs, and `crash_notes` delays a job that keeps
//! killing its node.

pub(super) mod api;
mod attempt;
pub(super) mod crash_notes;
pub(super) mod grace;
pub(super) mod overview;
pub(super) mod retry;
pub(super) mod runner;
