//! The settings that shape a sidecar's calls to its worker.

use std::num::NonZeroUsize;
use std::time::Duration;

use hyper::HeaderMap;

use super::body_label::BodyLabel;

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

/// The parts of the worker's responses that reach callers unchanged.
#[derive(Debug, Clone)]
pub(crate) struct Passthrough {
    /// Whether callers get any status with its body, instead of 200 or one of the ring's errors.
    pub(crate) status: bool,
    /// Spelt as the user gave them, because NATS headers are case-sensitive.
    pub(crate) headers: Vec<String>,
    /// Whether declared content types count. If not, the worker gets opaque bodies, as in release 0.3.
    pub(crate) content_types: bool,
}

impl Passthrough {
    pub(super) fn request_label(&self, declared: BodyLabel) -> BodyLabel {
        if self.content_types { declared } else { BodyLabel::opaque() }
    }

    pub(super) fn response_label(&self, headers: &HeaderMap) -> BodyLabel {
        if self.content_types { BodyLabel::of_http(headers) } else { BodyLabel::default() }
    }
}
