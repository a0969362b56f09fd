//! A helper process that cleans up if `dev` itself is killed.
//!
//! `dev` writes one line per change to the helper's stdin: `node PID`, `server PID`, `ended PID`, `folder PATH` and
//! finally `done`. If the pipe closes without `done`, the helper stops the processes and removes the directory.
//!
//! A parent-death signal would need code between fork and exec, and a frozen node cannot notice by itself that its
//! parent has exited.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::cli::exit::Failure;
use crate::types::{BootClock, Clock};

/// Time allowed for processes to exit after SIGTERM; `KILL_LIMIT` is the same for SIGKILL. Both waits must be bounded:
/// if nothing reaps orphans, as in some containers, they appear alive indefinitely.
const TERM_LIMIT: Duration = Duration::from_secs(4);
const KILL_LIMIT: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_millis(25);

/// Handle to the cleanup process, held by `dev`.
pub(super) struct Keeper {
    process: Child,
}

impl Keeper {
    /// Starts the helper in its own process group, so that Ctrl-C does not reach it.
    pub(super) fn start(program: &Path) -> Result<Self, Failure> {
        let mut command = Command::new(program);
        command.args(["dev", "keeper"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.process_group(0).spawn();
        let process = process.map_err(|error| Failure::internal("cannot start the cleanup process", error))?;
        Ok(Self { process })
    }

    pub(super) fn node(&mut self, pid: u32) {
        self.tell(&format!("node {pid}"));
    }

    pub(super) fn server(&mut self, pid: u32) {
        self.tell(&format!("server {pid}"));
    }

    pub(super) fn ended(&mut self, pid: u32) {
        self.tell(&format!("ended {pid}"));
    }

    pub(super) fn folder(&mut self, path: &Path) {
        self.tell(&format!("folder {}", path.display()));
    }

    /// Write errors are ignored: `dev` normally stops its processes itself, and the helper is only a fallback.
    fn tell(&mut self, line: &str) {
        if let Some(pipe) = &mut self.process.stdin {
            let _ = writeln!(pipe, "{line}");
        }
    }
}

impl Drop for Keeper {
    /// Reports that no cleanup is needed, and waits for the helper to exit.
    fn drop(&mut self) {
        self.tell("done");
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

/// Resources registered with the helper.
#[derive(Debug, Default, PartialEq, Eq)]
struct Kept {
    nodes: BTreeSet<i32>,
    servers: BTreeSet<i32>,
    folder: Option<PathBuf>,
    done: bool,
}

impl Kept {
    fn hear(&mut self, line: &str) {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match (word, rest.parse::<i32>()) {
            ("node", Ok(pid)) => drop(self.nodes.insert(pid)),
            ("server", Ok(pid)) => drop(self.servers.insert(pid)),
            ("ended", Ok(pid)) => {
                self.nodes.remove(&pid);
                self.servers.remove(&pid);
            }
            ("folder", _) => self.folder = Some(rest.into()),
            ("done", _) => self.done = true,
            _ => {}
        }
    }
}

/// Entry point of the helper: reads stdin until it closes, then cleans up unless `done` was received.
pub(super) fn keep() {
    let mut kept = Kept::default();
    for line in io::stdin().lock().lines().map_while(Result::ok) {
        kept.hear(&line);
    }
    if kept.done {
        return;
    }
    end(&kept.nodes);
    end(&kept.servers);
    if let Some(folder) = kept.folder {
        let _ = fs::remove_dir_all(folder);
    }
}

/// Sends SIGTERM first, so that nodes leave a ring on a shared NATS cleanly, then SIGKILL after the timeout.
fn end(pids: &BTreeSet<i32>) {
    for (signal, limit) in [(Signal::TERM, TERM_LIMIT), (Signal::KILL, KILL_LIMIT)] {
        for pid in pids.iter().filter_map(|pid| Pid::from_raw(*pid)) {
            let _ = kill_process(pid, signal);
            // A stopped process does not handle SIGTERM until it is resumed.
            let _ = kill_process(pid, Signal::CONT);
        }
        let begin = BootClock.now();
        while pids.iter().any(|pid| lives(*pid)) && BootClock.now().since(begin) < limit {
            // Blocking is fine: the helper has no async runtime.
            #[allow(clippy::disallowed_methods)]
            std::thread::sleep(LOOK_EVERY);
        }
    }
}

fn lives(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_ended_is_forgotten_and_a_folder_may_have_spaces() {
        let mut kept = Kept::default();
        for line in ["node 12", "node 13", "server 14", "folder /tmp/a b", "ended 12", "ended 99", "nonsense"] {
            kept.hear(line);
        }
        let expected = Kept { nodes: [13].into(), servers: [14].into(), folder: Some("/tmp/a b".into()), done: false };
        assert_eq!(kept, expected);
        kept.hear("done");
        assert!(kept.done);
    }
}
