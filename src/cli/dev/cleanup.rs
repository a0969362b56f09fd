//! A helper process that cleans up if `dev` itself is killed.
//!
//! `dev` writes one line per change to the helper's stdin: `node PID`, `server PID`, `ended PID`, `folder PATH` and
//! finally `done`. If the pipe closes without `done`, the helper stops the processes and removes the directory.
//!
//! The alternatives do not suffice: a parent-death signal would need code between fork and exec, and a node that is
//! frozen (SIGSTOP) cannot notice by itself that its parent has exited.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::cli::common::exit::CliError;
use crate::types::{BootClock, Clock};

/// Time allowed for processes to exit after SIGTERM; `KILL_TIMEOUT` is the same for SIGKILL. Both waits must be
/// bounded: if nothing reaps orphans, as in some containers, an exited process appears alive indefinitely.
const TERM_TIMEOUT: Duration = Duration::from_secs(4);
const KILL_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Handle to the cleanup process, held by `dev`.
pub(super) struct CleanupProcess {
    process: Child,
}

impl CleanupProcess {
    /// Starts the helper in its own process group, so that Ctrl-C does not reach it.
    pub(super) fn start(program: &Path) -> Result<Self, CliError> {
        let mut command = Command::new(program);

        // The hidden subcommand `dev keeper` calls `run`, below.
        command.args(["dev", "keeper"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.process_group(0).spawn();
        let process = process.map_err(|error| CliError::internal("cannot start the cleanup process", error))?;

        Ok(Self { process })
    }

    pub(super) fn register_node(&mut self, pid: u32) {
        self.send(&format!("node {pid}"));
    }

    pub(super) fn register_server(&mut self, pid: u32) {
        self.send(&format!("server {pid}"));
    }

    pub(super) fn unregister(&mut self, pid: u32) {
        self.send(&format!("ended {pid}"));
    }

    pub(super) fn register_folder(&mut self, path: &Path) {
        self.send(&format!("folder {}", path.display()));
    }

    /// Write errors are ignored: `dev` normally stops its processes itself, and the helper is only a fallback.
    fn send(&mut self, line: &str) {
        if let Some(pipe) = &mut self.process.stdin {
            let _ = writeln!(pipe, "{line}");
        }
    }
}

impl Drop for CleanupProcess {
    /// Reports that no cleanup is needed, and waits for the helper to exit.
    fn drop(&mut self) {
        self.send("done");
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

/// Resources registered with the helper.
#[derive(Debug, Default, PartialEq, Eq)]
struct CleanupState {
    nodes: BTreeSet<i32>,
    servers: BTreeSet<i32>,
    folder: Option<PathBuf>,
    done: bool,
}

impl CleanupState {
    fn apply(&mut self, line: &str) {
        let (keyword, argument) = line.split_once(' ').unwrap_or((line, ""));
        match (keyword, argument.parse::<i32>()) {
            ("node", Ok(pid)) => drop(self.nodes.insert(pid)),
            ("server", Ok(pid)) => drop(self.servers.insert(pid)),
            ("ended", Ok(pid)) => {
                self.nodes.remove(&pid);
                self.servers.remove(&pid);
            }
            ("folder", _) => self.folder = Some(argument.into()),
            ("done", _) => self.done = true,
            _ => {}
        }
    }
}

/// Entry point of the helper: reads stdin until it closes, then cleans up unless `done` was received.
pub(super) fn run() {
    let mut state = CleanupState::default();
    for line in io::stdin().lock().lines().map_while(Result::ok) {
        state.apply(&line);
    }

    if state.done {
        return;
    }

    terminate(&state.nodes);
    terminate(&state.servers);

    if let Some(folder) = state.folder {
        let _ = fs::remove_dir_all(folder);
    }
}

/// Sends SIGTERM first, so that nodes leave a ring on a shared NATS cleanly, then SIGKILL after the timeout.
fn terminate(pids: &BTreeSet<i32>) {
    for (signal, timeout) in [(Signal::TERM, TERM_TIMEOUT), (Signal::KILL, KILL_TIMEOUT)] {
        for pid in pids.iter().filter_map(|pid| Pid::from_raw(*pid)) {
            let _ = kill_process(pid, signal);
            // A stopped process does not handle SIGTERM until it is resumed.
            let _ = kill_process(pid, Signal::CONT);
        }

        let started = BootClock.now();
        while pids.iter().any(|pid| is_alive(*pid)) && BootClock.now().since(started) < timeout {
            // Blocking is fine: the helper has no async runtime.
            #[allow(clippy::disallowed_methods)]
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

fn is_alive(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exited_processes_are_removed_and_paths_may_contain_spaces() {
        let mut state = CleanupState::default();
        for line in ["node 12", "node 13", "server 14", "folder /tmp/a b", "ended 12", "ended 99", "nonsense"] {
            state.apply(line);
        }

        let expected =
            CleanupState { nodes: [13].into(), servers: [14].into(), folder: Some("/tmp/a b".into()), done: false };
        assert_eq!(state, expected);

        state.apply("done");
        assert!(state.done);
    }
}
