//! Runs each node as one `nats-ring` command, with its supervisor, as it is deployed.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::common::cli::selected_program;

pub const RING: &str = "large";

/// A running `nats-ring` command. Dropping it kills the supervisor and the node, as if their machine had failed.
pub struct Worker {
    supervisor: Child,
    pub name: String,
}

impl Worker {
    /// Starts a node without waiting for it. Its log goes to a file in `logs`, if given.
    pub fn start(url: &str, number: usize, partitions: u16, logs: Option<&Path>) -> Self {
        let name = format!("node-{number}");
        let log = logs.map_or_else(Stdio::null, |logs| File::create(logs.join(format!("{name}.log"))).unwrap().into());
        let program = selected_program();
        let mut command = Command::new(program);

        command.args(["--platform", RING, "--node", &name, "--nats", url, "--http", "127.0.0.1:0"]);
        command.args(["--memory", "16MiB", "--partitions", &partitions.to_string()]);
        Self { supervisor: command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap(), name }
    }

    /// The process IDs of the supervisor and the node.
    pub fn pids(&self) -> Vec<u32> {
        let supervisor = self.supervisor.id();
        let children = Command::new("pgrep").args(["-P", &supervisor.to_string()]).output().expect("pgrep").stdout;
        let children = String::from_utf8_lossy(&children);

        [supervisor].into_iter().chain(children.lines().filter_map(|pid| pid.parse().ok())).collect()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // The supervisor goes first, so that it cannot report the node's death.
        for pid in self.pids().into_iter().filter_map(|pid| Pid::from_raw(pid.cast_signed())) {
            let _ = kill_process(pid, Signal::KILL);
        }

        let _ = self.supervisor.wait();
    }
}
