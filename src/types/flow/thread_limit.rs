//! Bounds the threads that one kind of blocking work takes.

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::JoinError;

use crate::types::Process;

/// Blocking work cannot be cancelled, so it counts against the limit until it ends, even if its caller has timed out.
#[derive(Debug)]
pub(crate) struct ThreadLimit {
    permits: Arc<Semaphore>,
}

impl ThreadLimit {
    pub(crate) fn new(threads: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(threads)) }
    }

    /// Like [`Process::run_blocking`], but first waits for a free thread, in order of arrival.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        process: &Process,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;

        let counted_work = move || {
            let _permit = permit;
            work()
        };

        process.run_blocking(counted_work).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;
    use tokio::sync::RwLock;

    use super::*;

    #[tokio::test]
    async fn abandoned_work_counts_against_the_limit_until_it_ends() {
        let limit = ThreadLimit::new(2);
        let process = Process::real();

        let finished = Arc::new(RwLock::new(AtomicUsize::new(0)));
        let hang = finished.write().await;

        for _ in 0..10 {
            let finished = Arc::clone(&finished);
            let work = move || finished.blocking_read().fetch_add(1, Ordering::Relaxed);

            assert!(limit.run(&process, work).now_or_never().is_none());
        }

        let running = Arc::strong_count(&finished) - 1;
        assert_eq!(running, 2);

        drop(hang);
        limit.run(&process, || ()).await.unwrap();
        assert!(finished.read().await.load(Ordering::Relaxed) > 0);
    }
}
