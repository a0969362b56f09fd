//! The limits on time and memory that apply to requests.

use std::time::Duration;

/// The memory of a connection while it is not idle: hyper's buffers, a handler, and one small request and response.
pub(crate) const ACTIVE_CONNECTION_BYTES: usize = 32 * 1024;
/// A body up to this size needs no admission of its own, because `ACTIVE_CONNECTION_BYTES` covers it.
pub(crate) const UNCOUNTED_BYTES: usize = 4 * 1024;

/// Marks an event stream whose handler has a limit of its own. Its connection stops counting against the listener's
/// limits, so that it takes no room from other requests, and closes when the stream ends.
#[derive(Clone)]
pub(crate) struct CountedByHandler;

/// Bounds on requests, for [`AppState::new`](crate::http::AppState::new).
///
/// ```
/// use std::time::Duration;
///
/// use nats_ring::http::RequestLimits;
///
/// let limits = RequestLimits { body_timeout: Duration::from_secs(2), ..RequestLimits::default() };
/// assert_eq!(limits.request_timeout, Duration::from_secs(20));
/// ```
#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    /// How long a body may take to arrive, and how long it may wait for memory before that. 10 s by default.
    pub body_timeout: Duration,
    /// Overall request timeout, 20 s by default. It should exceed the cache client's timeouts, whose errors are more
    /// precise.
    pub request_timeout: Duration,
    /// Total size of the bodies being read or processed, 32 MiB by default. Further requests wait. Unsent responses and
    /// running batches share this memory.
    pub all_bodies_bytes: usize,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            body_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(20),
            all_bodies_bytes: 32 << 20,
        }
    }
}
