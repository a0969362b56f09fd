//! Runs the turns of keys at their owner.
//!
//! `transition` starts and ends a turn, and `validation` checks its effects, including the `subjects` of its messages.
//! The `executor` drives those steps, and the `store` replicates the changes. The `scheduler` requests the turns of
//! timers, sends and job results. `recent_turns` and `stats` record what has run. The `crash_rule` holds back a turn
//! that keeps killing its node, by means of `crash_notes`.

pub(super) mod crash_notes;
mod crash_rule;
pub(super) mod executor;
pub(super) mod recent_turns;
pub(super) mod scheduler;
pub(super) mod stats;
pub(super) mod store;
pub(super) mod subjects;
pub(super) mod transition;
pub(super) mod validation;
