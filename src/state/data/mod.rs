//! The data of a partition, without I/O.
//!
//! `rows` is the format of changes and snapshots. `partition` applies rows to its keys, their `timers`, its `replies`,
//! its `sends`, and the `job_table` that has each `job`. `due` orders the keys whose timer, send or job result is next.
//! `send_limits` may cause the `holdup` of a turn, given the `backlogs` of the whole ring.
//! `change` turns the effects of a turn into rows and checks them against the `quota`. `snapshot` has the rows of a
//! whole partition. `stream` records which messages of a consumed stream have taken effect, here or in the ring from
//! which the state was `imported`.
//! `frozen` is a partition that is being exported. `attempts` counts the runs of calls, and `ids` names turns.
//! `turn_notes` marks the turns that may have killed a node.

pub(super) mod attempts;
pub(super) mod backlogs;
pub(super) mod change;
pub(super) mod due;
pub(super) mod frozen;
pub(super) mod holdup;
pub(super) mod ids;
pub(super) mod imported;
pub(super) mod job;
pub(super) mod job_table;
pub(super) mod leading_keys;
pub(super) mod partition;
pub(super) mod quota;
pub(super) mod replies;
pub(super) mod rows;
pub(super) mod send_limits;
pub(super) mod sends;
pub(super) mod snapshot;
pub(super) mod stream;
pub(super) mod timers;
pub(super) mod turn_notes;

#[cfg(test)]
mod tests;
