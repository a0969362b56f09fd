//! A timeout for hot paths. A future that is immediately ready needs no timer and no clock read.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;

/// Awaits `work`, or returns `None` if it does not finish within `limit` of first returning `Pending`.
pub(crate) async fn lazy_timeout<F: Future + Unpin>(limit: Duration, mut work: F) -> Option<F::Output> {
    match poll_fn(|context| Poll::Ready(work.poll_unpin(context))).await {
        Poll::Ready(output) => Some(output),
        // Boxed, so that the timer does not enlarge the caller's future.
        Poll::Pending => Box::pin(tokio::time::timeout(limit, &mut work)).await.ok(),
    }
}
