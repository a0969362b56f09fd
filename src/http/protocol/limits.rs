//! The limits on time and memory that apply to requests.

use std::time::Duration;

/// Bounds on requests.
#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    /// How long a body may take to arrive.
    pub body_timeout: Duration,
    /// Overall request timeout. Should exceed the cache client's timeouts, whose errors are more precise.
    pub request_timeout: Duration,
    /// Total memory for bodies being read or processed. Further requests wait.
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
