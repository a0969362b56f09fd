//! Stands in for `process_table` on systems without `/proc`, where only a process's group is known.

use std::collections::BTreeMap;

use rustix::process::{Pid, getpgid};

pub(super) fn group_of(process: Pid) -> Option<i32> {
    getpgid(Some(process)).ok().map(Pid::as_raw_pid)
}

pub(super) fn children_by_parent() -> BTreeMap<i32, Vec<i32>> {
    BTreeMap::new()
}

pub(super) fn is_busy(_: Pid) -> bool {
    false
}

pub(super) fn dies_late(_: Pid) -> bool {
    false
}

pub(super) fn has_pending_sigterm(_: Pid) -> bool {
    false
}
