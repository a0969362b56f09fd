//! Jobs: slow work that a turn starts, and that runs outside any turn.
//!
//! `api` has the types that a handler sees. The `runner` decides which jobs start, and runs each in an `attempt`, whose
//! end `retry` turns into the job's next status. `overview` describes jobs to operators. The `scheduler` delivers their
//! results, as it does timers.

pub(super) mod api;
mod attempt;
pub(super) mod overview;
mod retry;
pub(super) mod runner;
