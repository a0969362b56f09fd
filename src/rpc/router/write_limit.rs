//! Lets a front end shorten the time of all writes that it makes for one request, because the request has waited.
//!
//! The limit belongs to the task, like a trace context, so it also covers batches and an application's own handlers.

use std::cell::RefCell;
use std::time::Duration;

#[cfg(feature = "http")]
use super::pauses::PauseTimer;
use crate::types::Time;

tokio::task_local! {
    static LIMIT: RefCell<WriteLimit>;
}

/// A front end's knowledge of the time that a request has left.
pub(crate) enum WriteLimit {
    /// The client has stated its timeout, which ends at this time.
    Deadline(Time),
    /// The request may have waited this long before it was read.
    Waited(Duration),
    /// The request has waited for as long as this process was paused.
    #[cfg(feature = "http")]
    Paused(PauseTimer),
}

impl WriteLimit {
    /// Applies the limit to the writes that `work` makes.
    pub(crate) fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        LIMIT.scope(RefCell::new(self), work)
    }

    /// Deducts a wait from the time of the current HTTP request.
    #[cfg(feature = "http")]
    pub(crate) fn deduct(waited: Duration) {
        let _ = LIMIT.try_with(|limit| {
            if let Self::Paused(timer) = &mut *limit.borrow_mut() {
                timer.queued += waited;
            }
        });
    }

    /// The part of `timeout` that is left for a write which the current task starts at `now`.
    #[inline]
    pub(crate) fn remaining(now: Time, timeout: Duration) -> Duration {
        let shorten = |limit: &RefCell<Self>| match &*limit.borrow() {
            Self::Deadline(deadline) => timeout.min(deadline.since(now)),
            Self::Waited(waited) => timeout.saturating_sub(*waited),
            #[cfg(feature = "http")]
            Self::Paused(timer) => timeout.saturating_sub(timer.elapsed()),
        };

        LIMIT.try_with(shorten).unwrap_or(timeout)
    }
}
