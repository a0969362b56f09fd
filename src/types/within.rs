//! A time-out for hot paths: what is ready at once costs neither a timer nor a look at the clock.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;

/// `None` where the work is not done within so long after it first had to wait.
pub(crate) async fn within<F: Future + Unpin>(limit: Duration, mut work: F) -> Option<F::Output> {
    match poll_fn(|context| Poll::Ready(work.poll_unpin(context))).await {
        Poll::Ready(done) => Some(done),
        // Boxed, so that it adds nothing to the size of who awaits this.
        Poll::Pending => Box::pin(tokio::time::timeout(limit, &mut work)).await.ok(),
    }
}
