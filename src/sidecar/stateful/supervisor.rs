//! Checks a stateful worker's health, and restarts it if the sidecar started it.
//!
//! The node stays in the ring whatever the worker does, because it holds replicas that one request, by killing every
//! worker, would otherwise erase. While the worker stays down, the ring only hands this node's partitions to others.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::handler::{StatefulWorker, WorkerHealth};
use crate::sidecar::process::WorkerProcess;
use crate::sidecar::supervisor::{STARTUP_PROBE_INTERVAL, describe_slow_start, exited, start_worker};
use crate::sidecar::worker::{PROBE_INTERVAL, ProbeError};
use crate::types::{Backoff, BootClock, Clock, Time};

/// The delay before a restart doubles up to this. A worker that has run for this long is restarted at once.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(5);

pub(crate) struct StatefulSupervisor {
    worker: Arc<StatefulWorker>,
    /// `None` if something else runs the worker.
    process: Option<WorkerProcess>,
    /// How long the worker may fail its health checks before it counts as down.
    worker_timeout: Duration,
    /// How long a worker may take to become healthy.
    start_timeout: Duration,
    /// For how long the worker has not been healthy, across restarts.
    unhealthy_for: Duration,
    /// Names the jobs that were running when it fell silent. They end once it is down, but may still occupy it.
    occupation: Option<String>,
}

impl StatefulSupervisor {
    pub(crate) fn new(
        worker: Arc<StatefulWorker>,
        process: Option<WorkerProcess>,
        worker_timeout: Duration,
        start_timeout: Duration,
    ) -> Self {
        Self { worker, process, worker_timeout, start_timeout, unhealthy_for: Duration::ZERO, occupation: None }
    }

    /// Starts the worker, if that is this sidecar's job, and waits until it is healthy.
    pub(crate) async fn start(&mut self) -> Result<(), ProbeError> {
        let check = || async {
            match self.worker.check_health(self.worker_timeout / 2).await {
                WorkerHealth::Healthy => Ok(()),
                WorkerHealth::Silent(error) | WorkerHealth::Failed(error) => Err(error),
            }
        };

        start_worker(&mut self.process, self.start_timeout, check).await
    }

    /// Never returns.
    pub(crate) async fn run(&mut self) {
        let mut delay = Duration::ZERO;
        let mut is_starting = false;

        loop {
            let started_at = BootClock.now();
            let reason = self.watch(is_starting).await;
            tracing::warn!(reason, "restarting the worker");

            if BootClock.now().since(started_at) > RESTART_DELAY_MAX {
                delay = Duration::ZERO;
            }

            self.restart(delay, &reason).await;
            delay = Backoff::new(PROBE_INTERVAL, RESTART_DELAY_MAX).delay_following(delay);
            is_starting = true;
        }
    }

    /// Checks the worker until its process must be replaced, and returns the reason.
    async fn watch(&mut self, mut is_starting: bool) -> String {
        let mut failing_for = Duration::ZERO;
        let mut grace = Duration::ZERO;

        loop {
            let interval = if is_starting { STARTUP_PROBE_INTERVAL } else { PROBE_INTERVAL };
            let began_at = BootClock.now();
            let check = async {
                sleep(interval).await;
                self.worker.check_health(self.worker_timeout / 2).await
            };

            let health = tokio::select! {
                health = check => health,
                reason = exited(&mut self.process) => return reason,
            };

            // A turn may block the worker for its whole time limit.
            if !matches!(health, WorkerHealth::Silent(_)) {
                grace = Duration::ZERO;
            } else if failing_for.is_zero() && self.worker.link.has_running_calls() {
                grace = self.worker.limits.timeout;
            }

            let reason = match health {
                WorkerHealth::Healthy => {
                    if is_starting
                        && let Some(process) = &self.process
                        && let Err(reason) = process.check_exposure().await
                    {
                        return reason;
                    }

                    self.record_healthy();
                    failing_for = Duration::ZERO;
                    is_starting = false;
                    continue;
                }
                WorkerHealth::Silent(error) => {
                    self.occupation = self.occupation.take().or_else(|| self.worker.jobs.describe_occupation());
                    format!("{error}{}", self.occupation.as_deref().unwrap_or_default())
                }
                WorkerHealth::Failed(error) => error.to_string(),
            };

            let elapsed = self.elapsed_since(began_at, interval);
            failing_for += elapsed;
            self.record_unhealthy(failing_for.saturating_sub(grace).min(elapsed), &reason);

            let limit = if is_starting { self.start_timeout } else { self.worker.limits.timeout + self.worker_timeout };
            if self.process.is_some() && failing_for >= limit {
                return match is_starting {
                    true => describe_slow_start(limit, &reason),
                    false => format!("the worker failed its health checks for {limit:?}: {reason}"),
                };
            }
        }
    }

    /// Counts a check as at most its timeout, so that a pause of this process is not blamed on the worker.
    fn elapsed_since(&self, began_at: Time, interval: Duration) -> Duration {
        BootClock.now().since(began_at).min(interval + self.worker_timeout / 2)
    }

    /// A failure to start shows as a worker that has exited.
    async fn restart(&mut self, delay: Duration, reason: &str) {
        self.worker.end_instance(reason);
        self.record_unhealthy(delay, reason);

        let Some(process) = &mut self.process else { return };
        process.kill().await;
        sleep(delay).await;

        if let Err(reason) = process.start().await {
            tracing::warn!(reason, "cannot restart the worker");
            self.record_unhealthy(self.worker_timeout, &reason);
        }
    }

    fn record_healthy(&mut self) {
        self.unhealthy_for = Duration::ZERO;
        self.occupation = None;

        if self.worker.set_failure(None) {
            tracing::info!("the worker is healthy again");
        }
    }

    fn record_unhealthy(&mut self, duration: Duration, reason: &str) {
        self.unhealthy_for = self.unhealthy_for.saturating_add(duration);
        if self.unhealthy_for < self.worker_timeout {
            return;
        }

        let was_down = self.worker.set_failure(Some(format!("the worker is down: {reason}")));
        if !was_down {
            tracing::warn!(reason, "the worker is down; this node keeps its replicas, and hands off its partitions");
        }
    }

    pub(crate) async fn stop(self) {
        if let Some(mut process) = self.process {
            process.stop().await;
        }
    }
}
