//! Spawns tasks without generating a task type for each future.

use futures::FutureExt;
use tokio::task::JoinHandle;

/// Like `tokio::spawn`. All futures with the same output share one task type.
pub(crate) fn spawn_boxed<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}
