//! The limits on time and memory that apply to requests.

use std::time::Duration;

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
    /// Total memory for bodies being read or processed, 32 MiB by default. Further requests wait.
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
