//! Lets a background task outlive a panic, where no node's supervisor is above it: the tasks of a connection, and of the cache.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;

/// Short beside a lease, since heartbeats go through some of these tasks; long enough that one that always fails does not spin.
const RESTART_PAUSE: Duration = Duration::from_millis(200);

/// Runs `work`, and says whether it panicked; if so, after a line in the log and a pause. The caller starts it again, so it may
/// borrow what has to outlive it: `while panics("reader", read(&mut messages)).await {}`.
pub(crate) async fn panics(task: &'static str, work: impl Future<Output = ()>) -> bool {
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
    #[allow(clippy::disallowed_methods)] // The runtime's paused time is what is looked at.
    async fn a_task_goes_on_behind_what_made_it_panic_after_a_pause_and_ends_when_it_is_done() {
        let (mut divisors, mut done, began) = ([1, 0, 2, 0, 3].into_iter(), Vec::new(), tokio::time::Instant::now());
        while panics("divider", async { divisors.by_ref().for_each(|by| done.push(6 / by)) }).await {}
        assert_eq!((done, began.elapsed()), (vec![6, 3, 2], 2 * RESTART_PAUSE));
    }
}
