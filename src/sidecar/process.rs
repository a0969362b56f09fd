//! Runs the worker as a child process.
//!
//! The worker has its own process group. It therefore survives Ctrl-C until its partitions are handed off, and can be
//! stopped together with its children. A small *reaper* process kills that group if the sidecar is killed.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::contract::WorkerUrl;
use super::launcher;
use crate::host::listeners;
use crate::types::Process;

/// With this as its only argument, the program calls [`reap`].
pub(crate) const REAPER_ARGUMENT: &str = "--worker-reaper";
/// Time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// A worker that was just killed may still hold its port.
const PORT_WAIT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Reads process group IDs from stdin until the sidecar has exited, then kills the last group. An empty line means none.
pub(crate) fn reap() {
    let last = io::stdin().lines().map_while(Result::ok).last();
    let group = last.and_then(|line| line.parse().ok()).filter(|id| *id > 1).and_then(Pid::from_raw);
    if let Some(group) = group {
        let _ = kill_process_group(group, Signal::KILL);
    }
}

pub(crate) struct WorkerProcess {
    command: Command,
    url: WorkerUrl,
    /// Whether the worker may listen beyond loopback.
    is_unprotected: bool,
    reaper: Child,
    /// The worker and its process group.
    running: Option<(Child, Pid)>,
}

impl WorkerProcess {
    /// Starts the reaper, but not yet the worker.
    pub(crate) fn new(mut command: Command, url: WorkerUrl, is_unprotected: bool) -> io::Result<Self> {
        command.env("PORT", url.port.to_string());

        // Many frameworks read this variable.
        if !is_unprotected && std::env::var_os("HOST").is_none() {
            command.env("HOST", &url.host);
        }

        let mut reaper = Command::new(std::env::current_exe()?);
        reaper.arg(REAPER_ARGUMENT).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);

        Ok(Self { command, url, is_unprotected, reaper: reaper.spawn()?, running: None })
    }

    pub(super) async fn start(&mut self) -> Result<(), String> {
        // Otherwise the sidecar would adopt another node's worker.
        let port_is_free = async {
            while TcpStream::connect((self.url.host.as_str(), self.url.port)).await.is_ok() {
                sleep(POLL_INTERVAL).await;
            }
        };

        if timeout(PORT_WAIT, port_is_free).await.is_err() {
            return Err(format!("another process listens at {}: stop it, or change the port of --worker", self.url));
        }

        let program = self.command.as_std().get_program().display().to_string();
        let cannot_start = |error| format!("cannot start the worker '{program}': {error}");
        let (child, report) = launcher::spawn(self.command.as_std()).map_err(cannot_start)?;
        let pid = child.id();

        // Recorded before any wait, so that the worker is stopped even if this call is cancelled.
        self.running = pid.and_then(|id| Pid::from_raw(id.cast_signed())).map(|group| (child, group));
        self.update_reaper().await;

        report.wait().await.map_err(cannot_start)?;
        tracing::info!(program, pid, "worker started");

        Ok(())
    }

    /// Fails if other machines could call the worker, which has no login.
    pub(super) async fn check_exposure(&self) -> Result<(), String> {
        if self.is_unprotected {
            return Ok(());
        }

        let port = self.url.port;
        let found = Process::real().run_blocking(move || listeners::outside_address(port)).await;
        let Some(address) = found.map_err(|error| error.to_string())? else { return Ok(()) };

        Err(format!(
            "the worker listens on {address}, where other machines can call it without a login; let it listen only on \
             127.0.0.1, as with `gunicorn --bind 127.0.0.1:{port}` or `app.listen({port}, \"127.0.0.1\")`, or allow \
             that with --unprotected"
        ))
    }

    async fn update_reaper(&mut self) {
        let group = self.running.as_ref().map(|(_, group)| group.as_raw_nonzero().to_string()).unwrap_or_default();

        if let Some(stdin) = &mut self.reaper.stdin
            && let Err(error) = stdin.write_all(format!("{group}\n").as_bytes()).await
        {
            tracing::warn!(%error, "the worker will keep running if this sidecar is killed");
        }
    }

    /// Waits until the worker exits, and describes how.
    pub(super) async fn exited(&mut self) -> String {
        let Some((child, _)) = &mut self.running else { return "the worker is not running".to_owned() };
        match child.wait().await {
            Ok(status) => format!("the worker exited ({status})"),
            Err(error) => format!("cannot wait for the worker: {error}"),
        }
    }

    /// Asks the worker to exit, and kills whatever remains of its group.
    pub(super) async fn stop(&mut self) {
        if let Some((child, group)) = &mut self.running {
            let _ = kill_process_group(*group, Signal::TERM);

            // A wrapper such as `npm start` exits at once, while its child is still saving its work.
            let group_has_exited = async {
                let _ = child.wait().await;

                while test_kill_process_group(*group).is_ok() {
                    sleep(POLL_INTERVAL).await;
                }
            };

            let _ = timeout(STOP_TIMEOUT, group_has_exited).await;
        }

        self.kill().await;
    }

    pub(super) async fn kill(&mut self) {
        if let Some((_, group)) = self.running.take() {
            // The group may be empty already. The runtime collects the child's exit status.
            let _ = kill_process_group(group, Signal::KILL);
            self.update_reaper().await;
        }
    }
}
