//! One reusable timer for the header read timeouts of a connection.
//!
//! hyper creates a timer for each request head, which takes the runtime's lock twice. Resetting one timer to a later
//! deadline takes no lock.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};

/// Tracks only the latest deadline, which suffices because HTTP/1 reads one head at a time.
#[derive(Clone)]
pub(super) struct HeadTimer(Arc<Mutex<Pin<Box<tokio::time::Sleep>>>>);

impl HeadTimer {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Box::pin(tokio::time::sleep(Duration::ZERO)))))
    }

    fn lock(&self) -> MutexGuard<'_, Pin<Box<tokio::time::Sleep>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.lock().as_mut().reset(deadline.into());
        Box::pin(self.clone())
    }

    #[allow(clippy::disallowed_methods, reason = "deadlines for the runtime's timer are on its clock")]
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into()
    }
}

impl Future for HeadTimer {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.lock().as_mut().poll(context)
    }
}

impl Sleep for HeadTimer {}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_head_gets_the_full_timeout_however_long_the_previous_request_took() {
        let (timer, timeout) = (HeadTimer::new(), Duration::from_secs(10));
        for request_duration in [timeout / 2, timeout * 2] {
            assert_eq!(timer.sleep(timeout).now_or_never(), None);
            tokio::time::sleep(request_duration).await;
            let started_at = timer.now();
            timer.sleep(timeout).await;
            assert_eq!(timer.now() - started_at, timeout);
        }
    }
}
