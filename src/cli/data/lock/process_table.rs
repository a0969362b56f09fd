//! What Linux says about other processes in `/proc`. A process may exit at any time, and is then reported as idle.

use std::collections::BTreeMap;

use procfs::FromRead;
use procfs::process::{Process, Status, all_processes};
use rustix::process::{Pid, Signal};

/// SIGTERM in a mask of signals.
const SIGTERM_BIT: u64 = 1 << (Signal::TERM.as_raw() - 1);

/// The process group, which is 0 if its leader is outside this PID namespace. rustix cannot represent that.
pub(super) fn group_of(process: Pid) -> Option<i32> {
    let stat = Process::new(process.as_raw_pid()).ok()?.stat().ok()?;
    Some(stat.pgrp)
}

pub(super) fn children_by_parent() -> BTreeMap<i32, Vec<i32>> {
    let mut children = BTreeMap::<i32, Vec<i32>>::new();

    for process in all_processes().into_iter().flatten().flatten() {
        if let Ok(stat) = process.stat() {
            children.entry(stat.ppid).or_default().push(stat.pid);
        }
    }

    children
}

/// Whether one of its threads is running or in an uninterruptible wait.
pub(super) fn is_busy(process: Pid) -> bool {
    let Ok(threads) = Process::new(process.as_raw_pid()).and_then(|process| process.tasks()) else { return false };

    threads.flatten().any(|thread| thread.stat().is_ok_and(|stat| matches!(stat.state, 'R' | 'D')))
}

/// Whether the process blocks SIGTERM without having a handler for it.
pub(super) fn dies_late(process: Pid) -> bool {
    live_status(process).is_some_and(|status| status.sigblk & SIGTERM_BIT != 0 && status.sigcgt & SIGTERM_BIT == 0)
}

pub(super) fn has_pending_sigterm(process: Pid) -> bool {
    live_status(process).is_some_and(|status| status.shdpnd & SIGTERM_BIT != 0)
}

/// `None` for a zombie, which keeps showing the signal that ended it.
fn live_status(process: Pid) -> Option<Status> {
    // `Process::status` fails for a name that is not UTF-8, and the kernel cuts names at 15 bytes.
    let bytes = std::fs::read(format!("/proc/{}/status", process.as_raw_pid())).ok()?;
    let status = Status::from_read(String::from_utf8_lossy(&bytes).as_bytes()).ok()?;

    (!status.state.starts_with('Z')).then_some(status)
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read};
    use std::process::{Command, Stdio};

    use rustix::process::{WaitId, WaitIdOptions, getpid, kill_process, waitid};

    use super::*;

    #[test]
    fn a_child_with_any_name_is_found_and_its_blocked_sigterm_is_pending_until_it_is_a_zombie() -> io::Result<()> {
        let script = r"printf 'a) S 9 (\377' >/proc/self/comm; echo; read line";
        let mut command = Command::new("env");
        command.args(["--block-signal=TERM", "bash", "-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());

        let mut child = command.spawn()?;
        let process = Pid::from_child(&child);
        child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.read_exact(&mut [0])?;

        assert!(children_by_parent()[&getpid().as_raw_pid()].contains(&process.as_raw_pid()));
        assert!(group_of(process).is_some_and(|group| Some(group) == group_of(getpid())));
        assert!(dies_late(process) && !has_pending_sigterm(process));

        kill_process(process, Signal::TERM)?;
        assert!(has_pending_sigterm(process));

        child.kill()?;
        waitid(WaitId::Pid(process), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
        assert!(!dies_late(process) && !has_pending_sigterm(process) && !is_busy(process));

        child.wait()?;
        Ok(())
    }

    #[test]
    fn a_process_with_a_running_thread_is_busy() {
        assert!(is_busy(getpid()));
    }
}
