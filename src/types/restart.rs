//! Restarts background tasks after a panic. Used for connection and cache tasks, which no node supervises.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;

/// Much shorter than a lease, because some of these tasks carry heartbeats, but long enough that a failing task does
/// not spin.
const RESTART_PAUSE: Duration = Duration::from_millis(200);

/// Runs `work` and returns whether it panicked. After a panic, it logs an error and pauses before returning. The caller
/// does the restart, so `work` can borrow state that must survive:
///
/// `while run_catching_panic("reader", read(&mut messages)).await {}`
pub(crate) async fn run_catching_panic(task: &'static str, work: impl Future<Output = ()>) -> bool {
    let has_panicked = AssertUnwindSafe(work).catch_unwind().await.is_err();
    if has_panicked {
        tracing::error!(task, "background task panicked; restarting it");
        tokio::time::sleep(RESTART_PAUSE).await;
    }

    has_panicked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[allow(clippy::disallowed_methods)] // The test measures the runtime's paused clock.
    async fn a_panicked_task_resumes_after_a_pause_and_runs_to_completion() {
        let mut divisors = [1, 0, 2, 0, 3].into_iter();
        let mut quotients = Vec::new();
        let started_at = tokio::time::Instant::now();

        while run_catching_panic("divider", async { divisors.by_ref().for_each(|divisor| quotients.push(6 / divisor)) })
            .await
        {}

        assert_eq!((quotients, started_at.elapsed()), (vec![6, 3, 2], 2 * RESTART_PAUSE));
    }
}
