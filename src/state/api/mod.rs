//! What an application implements and uses: a `handler` decides each `turn`.

pub(super) mod handler;
pub(super) mod job_limits;
pub(super) mod messages;
pub(super) mod turn;
