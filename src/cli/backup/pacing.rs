//! Adapts the size of requests to the speed of the link, and repeats those that fail.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::cli::common::client::call_failure;
use crate::cli::common::exit::CliError;
use crate::rpc::CallError;
use crate::types::{BootClock, Clock, ErrorCode, ResponseTimes, Time, WindowRange};

const INITIAL_BYTES: usize = 32 * 1024;
const BYTES_RANGE: WindowRange = WindowRange { min: 2 * 1024, max: 512 * 1024 };
/// The size doubles after a response within the first fraction (1/n) of the timeout, and halves after the second.
const FAST_DIVISOR: u32 = 20;
const SLOW_DIVISOR: u32 = 5;
/// A command gives up after this many timeouts without progress, which is enough for a failover.
const PATIENCE_TIMEOUTS: u32 = 12;
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct RequestPacing {
    timeout: Duration,
    bytes: AtomicUsize,
}

impl RequestPacing {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { timeout, bytes: AtomicUsize::new(INITIAL_BYTES) }
    }

    /// For one request.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The size of the next page or batch.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Runs a request of about `bytes`, and adapts the size to the time that it takes.
    pub(super) async fn measure<T>(&self, request: impl Future<Output = T>) -> T {
        let started_at = BootClock.now();
        let response = request.await;
        let elapsed = BootClock.now().since(started_at);

        let times =
            ResponseTimes { success_below: self.timeout / FAST_DIVISOR, congestion_above: self.timeout / SLOW_DIVISOR };
        let resize = |bytes| BYTES_RANGE.after_response(bytes, elapsed, times);
        self.bytes.update(Ordering::Relaxed, Ordering::Relaxed, resize);

        response
    }

    /// Repeats an idempotent request until it succeeds, fails for good, or has failed for too long.
    pub(super) async fn retry<T, F>(&self, request: impl Fn() -> F) -> Result<T, CliError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let started_at = BootClock.now();

        loop {
            match request().await {
                Ok(response) => return Ok(response),
                Err(error) => self.wait_for_retry(error, started_at).await?,
            }
        }
    }

    /// Fails unless the request should be repeated.
    pub(super) async fn wait_for_retry(&self, error: CallError, last_progress_at: Time) -> Result<(), CliError> {
        if !is_transient(&error) || self.has_waited_too_long(last_progress_at) {
            return Err(call_failure(error));
        }

        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }

    fn has_waited_too_long(&self, since: Time) -> bool {
        BootClock.now().since(since) > self.timeout.saturating_mul(PATIENCE_TIMEOUTS)
    }
}

pub(super) fn is_transient(error: &CallError) -> bool {
    error.is_retryable() || error.code() == ErrorCode::Unknown.as_str()
}
