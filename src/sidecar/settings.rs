//! The settings that shape a sidecar's calls to its worker.

use std::num::NonZeroUsize;
use std::time::Duration;

#[derive(Debug, Clone, Copy)]
pub(crate) struct CallLimits {
    /// Each call in flight takes one connection to the worker.
    pub(crate) max_calls: usize,
    pub(crate) calls_per_key: NonZeroUsize,
    /// How long the owner waits for its worker.
    pub(crate) timeout: Duration,
    /// How long an HTTP caller waits, which has no way to choose that itself.
    pub(crate) http_timeout: Duration,
}
