//! Finds, signals and reaps every process that this one has started, directly or not.
//!
//! A process group would not do, because `timeout`, `sudo` and shells with job control start groups of their own.

use std::collections::BTreeMap;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus, getpid, kill_process, wait};

use super::process_table::{children_by_parent, dies_late, has_pending_sigterm, is_busy};
use crate::cli::common::exit::{CliError, Code};
use crate::types::{BootClock, Clock, Time};

const KILL_INTERVAL: Duration = Duration::from_millis(20);
/// About five seconds. A deadline could pass while this process is frozen, before it has killed anything.
const KILL_ROUNDS_MAX: u32 = 250;
/// Another user's processes cannot be suspended, and may keep starting others.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(2);
const SUSPEND_INTERVAL: Duration = Duration::from_millis(2);

/// Makes this process the parent of its orphaned descendants, which it could otherwise not find. Only Linux can.
pub(super) fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Sends SIGTERM to each descendant once. A second round would also hit the processes that a cleanup starts.
///
/// Waits for at most a quarter of the time until `kill_deadline`, which leaves the rest for that cleanup.
pub(super) async fn terminate_all(known_child: Option<Pid>, kill_deadline: Time) {
    let now = BootClock.now();
    let deadline = now + SUSPEND_TIMEOUT.min(kill_deadline.since(now) / 4);

    let mut signalled = Vec::new();
    let mut resumed = Vec::new();

    loop {
        let found = suspend_others(known_child, &signalled, &resumed, deadline).await;
        send(&found, Signal::TERM);

        // bash blocks the signal around a fork, and can thus start one more process before it dies.
        let delayed: Vec<_> = found.iter().copied().filter(|process| dies_late(*process)).collect();
        signalled.extend(found);

        if delayed.is_empty() || BootClock.now() >= deadline {
            break;
        }

        resume(&delayed);
        wait_for_delivery(&delayed, deadline).await;
        resumed.extend(delayed);
    }

    resume(&signalled);
}

/// Waits until each process has died of its SIGTERM, or has accepted it by `sigwait`.
async fn wait_for_delivery(processes: &[Pid], deadline: Time) {
    let is_waiting = |process: &Pid| has_pending_sigterm(*process) || is_busy(*process);

    while processes.iter().any(is_waiting) && BootClock.now() < deadline {
        tokio::time::sleep(SUSPEND_INTERVAL).await;
    }
}

pub(super) fn resume_all(known_child: Option<Pid>) {
    resume(&list(known_child, &[]));
}

fn resume(processes: &[Pid]) {
    // Children first, so that no shell sees a suspended job.
    send(processes.iter().rev(), Signal::CONT);
}

/// Suspends the descendants that have not been `signalled`. The children of those that were `resumed` and are still
/// alive belong to a cleanup, and are left alone.
///
/// The list is complete if all processes stop before `deadline`, because a suspended one cannot start another.
async fn suspend_others(known_child: Option<Pid>, signalled: &[Pid], resumed: &[Pid], deadline: Time) -> Vec<Pid> {
    let mut suspended = Vec::new();

    loop {
        // A process finishes a `fork` before it stops, and only then can the child be listed.
        let have_stopped = !suspended.iter().copied().any(is_busy);

        let mut found = list(known_child, resumed);
        found.retain(|process| !suspended.contains(process) && !signalled.contains(process));

        send(&found, Signal::STOP);
        suspended.extend(&found);

        if (have_stopped && found.is_empty()) || BootClock.now() >= deadline {
            return suspended;
        }

        tokio::time::sleep(SUSPEND_INTERVAL).await;
    }
}

/// Leaves out the descendants of `pruned`. Without `/proc`, this finds only `known_child`.
fn list(known_child: Option<Pid>, pruned: &[Pid]) -> Vec<Pid> {
    let mut children = children_by_parent();
    for parent in pruned {
        children.remove(&parent.as_raw_pid());
    }

    let processes = descendants_of(getpid().as_raw_pid(), children);
    if processes.is_empty() {
        return Vec::from_iter(known_child);
    }

    processes.into_iter().filter_map(Pid::from_raw).collect()
}

fn send<'a>(processes: impl IntoIterator<Item = &'a Pid>, signal: Signal) {
    for process in processes {
        // It may have exited meanwhile.
        let _ = kill_process(*process, signal);
    }
}

/// Reports each child that has exited, and returns whether any is still running.
pub(super) fn reap(mut on_exit: impl FnMut(Pid, WaitStatus)) -> bool {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((process, status))) => on_exit(process, status),
            Err(Errno::INTR) => {}
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

/// Returns once no descendant is left. One round would miss a process that starts while the others are being listed.
pub(super) async fn kill_all(
    mut known_child: Option<Pid>,
    mut on_exit: impl FnMut(Pid, WaitStatus),
) -> Result<(), CliError> {
    for _ in 0..KILL_ROUNDS_MAX {
        send(&list(known_child.take(), &[]), Signal::KILL);
        tokio::time::sleep(KILL_INTERVAL).await;

        if !reap(&mut on_exit) {
            return Ok(());
        }
    }

    Err(CliError::new(Code::Unknown, "cannot kill the command, which may run as another user"))
}

/// Parents come first, so that a script is stopped before it can react to the end of its child.
fn descendants_of(root: i32, mut children: BTreeMap<i32, Vec<i32>>) -> Vec<i32> {
    let mut found = children.remove(&root).unwrap_or_default();
    let mut next = 0;

    while let Some(process) = found.get(next) {
        let below = children.remove(process).unwrap_or_default();
        found.extend(below);
        next += 1;
    }

    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descendants_follow_their_parents_and_exclude_other_processes() {
        let children = BTreeMap::from([(1, vec![5, 6]), (5, vec![9]), (9, vec![2, 3]), (6, vec![7])]);
        assert_eq!(descendants_of(5, children), [9, 2, 3]);
    }
}
