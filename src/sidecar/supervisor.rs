//! Keeps the node in the ring for exactly as long as its worker is healthy.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::process::WorkerProcess;
use super::service::WorkerService;
use super::worker::{PROBE_INTERVAL, ProbeError};
use crate::node::Ring;
use crate::types::{Backoff, BootClock, Clock};

/// Short, because calls are waiting for a worker that starts.
pub(super) const STARTUP_PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The delay before a restart doubles up to this. A worker that has run for this long resets it.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);

pub(crate) struct WorkerSupervisor {
    pub(crate) service: Arc<WorkerService>,
    /// `None` if something else runs the worker.
    pub(crate) process: Option<WorkerProcess>,
    /// How long a worker may take to become healthy.
    pub(crate) start_timeout: Duration,
}

impl WorkerSupervisor {
    /// Starts the worker, if that is this sidecar's job, and adopts it.
    pub(crate) async fn start(&mut self) -> Result<(), ProbeError> {
        start_worker(&mut self.process, self.start_timeout, || self.service.adopt()).await
    }

    /// Never returns.
    pub(crate) async fn run(&mut self, ring: &Ring) {
        let mut backoff = Backoff::new(PROBE_INTERVAL, RESTART_DELAY_MAX);
        loop {
            let adopted_at = BootClock.now();
            let mut reason = tokio::select! {
                reason = self.service.worker.watch() => reason,
                reason = self.service.wait_for_lost_state() => reason,
                reason = exited(&mut self.process) => reason,
            };

            self.service.record_drain_failure(&reason);

            if BootClock.now().since(adopted_at) > RESTART_DELAY_MAX {
                backoff.reset();
            }

            loop {
                tracing::warn!(reason, "worker failed; this node is out of the ring until it is healthy");
                self.service.worker.link.instance().fail(&reason);
                self.service.worker.link.suspects.blame_unanswered();

                if let Some(process) = &mut self.process {
                    process.kill().await;
                }

                ring.withdraw(reason).await;
                sleep(backoff.next_delay()).await;

                let Err(error) = self.start().await else { break };
                reason = error.to_string();
            }

            tracing::info!("worker is healthy; rejoining the ring");
            ring.rejoin();
        }
    }

    /// Stops the worker. Fails if it failed while the node was handing off its partitions.
    pub(crate) async fn stop(self) -> Result<(), String> {
        if let Some(mut process) = self.process {
            process.stop().await;
        }

        self.service.drain_failure.get().cloned().map_or(Ok(()), Err)
    }
}

/// Starts the process, if there is one, and repeats `check` for up to `limit`, until the worker passes it.
pub(super) async fn start_worker<F: Future<Output = Result<(), ProbeError>>>(
    process: &mut Option<WorkerProcess>,
    limit: Duration,
    check: impl Fn() -> F,
) -> Result<(), ProbeError> {
    if let Some(process) = process {
        process.start().await.map_err(ProbeError::Misconfigured)?;
    }

    let deadline = BootClock.now() + limit;
    let describe_exit = |reason| ProbeError::Down(format!("{reason}: check the worker and --worker"));

    loop {
        let result = tokio::select! {
            result = check() => result,
            reason = exited(process) => return Err(describe_exit(reason)),
        };

        match result {
            Err(ProbeError::Down(_)) if BootClock.now() < deadline => sleep(STARTUP_PROBE_INTERVAL).await,
            Err(ProbeError::Down(reason)) => return Err(ProbeError::Down(describe_slow_start(limit, &reason))),
            Err(error) => return Err(error),
            Ok(()) => break,
        }
    }

    match process {
        Some(process) => process.check_exposure().await.map_err(ProbeError::Misconfigured),
        None => Ok(()),
    }
}

pub(super) fn describe_slow_start(limit: Duration, reason: &str) -> String {
    format!(
        "the worker was not healthy within {limit:?}: {reason}; raise --wait if it starts slowly, and otherwise check \
         the worker and --worker"
    )
}

pub(super) async fn exited(process: &mut Option<WorkerProcess>) -> String {
    match process {
        Some(process) => process.exited().await,
        None => std::future::pending().await,
    }
}
