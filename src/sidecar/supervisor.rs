//! Keeps the node in the ring for exactly as long as its worker is healthy.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::process::WorkerProcess;
use super::service::WorkerService;
use super::worker::{PROBE_INTERVAL, ProbeError};
use crate::node::Ring;
use crate::types::{Backoff, BootClock, Clock};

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
        if let Some(process) = &mut self.process {
            process.start().await.map_err(ProbeError::Misconfigured)?;
        }

        let deadline = BootClock.now() + self.start_timeout;
        let adopt = async {
            loop {
                match self.service.adopt().await {
                    Err(ProbeError::Down(_)) if BootClock.now() < deadline => sleep(PROBE_INTERVAL).await,
                    result => return result,
                }
            }
        };

        tokio::select! {
            result = adopt => result,
            reason = exited(&mut self.process) => Err(ProbeError::Down(reason)),
        }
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
                self.service.worker.instance().fail(&reason);
                self.service.suspects.blame_unanswered();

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

pub(super) async fn exited(process: &mut Option<WorkerProcess>) -> String {
    match process {
        Some(process) => process.exited().await,
        None => std::future::pending().await,
    }
}
