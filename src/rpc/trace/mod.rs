//! Propagates the W3C `traceparent` from caller to handler. It is stored in a task-local, so a service that calls other
//! keys forwards the trace that it was called with.
//!
//! When spans are recorded (see `span`), the propagated context has two more lines: `tracestate` and `baggage`.

#[cfg_attr(not(feature = "opentelemetry"), path = "no_span.rs")]
mod span;

use std::future::Future;

use futures::FutureExt;
use futures::future::{BoxFuture, Either};

use crate::service::ServiceError;
pub(crate) use span::Span;
#[cfg(feature = "opentelemetry")]
pub use span::record_spans;

/// Name of the header, over HTTP and NATS.
pub(crate) const TRACE_HEADER: &str = "traceparent";
/// Maximum length of a propagated `traceparent`. The current format has 55 bytes, but later versions may be longer.
const TRACEPARENT_MAX_BYTES: usize = 128;
/// Maximum length of the whole context, including `tracestate` and `baggage`.
const CONTEXT_MAX_BYTES: usize = 1024;

/// The kind of a span.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SpanRole {
    /// Serves an external request.
    #[cfg(feature = "opentelemetry")]
    Server,
    /// Sends a request to a database.
    Client,
    /// An internal step.
    Internal,
}

tokio::task_local! {
    static TRACE: String;
}

/// Runs `work` within `trace`, so that the keyed calls it makes propagate the trace. If `trace` is `None` or cannot be
/// a `traceparent`, `work` runs unchanged.
pub fn traced<F: Future>(trace: Option<String>, work: F) -> impl Future<Output = F::Output> {
    with_trace_context(trace.filter(|text| is_valid_traceparent(text)), work)
}

/// Like `traced`, but takes the whole context.
pub(crate) fn with_trace_context<F: Future>(context: Option<String>, work: F) -> impl Future<Output = F::Output> {
    match context.filter(|text| is_valid_context(text)) {
        Some(trace) => Either::Left(TRACE.scope(trace, work)),
        None => Either::Right(work),
    }
}

/// Like `with_trace_context`, for a function.
#[inline(never)]
pub(crate) fn in_trace_context<T>(context: &str, work: impl FnOnce() -> T) -> T {
    if is_valid_context(context) { TRACE.sync_scope(context.to_owned(), work) } else { work() }
}

/// Returns the `traceparent` of the current task: the one given to [`traced`] or, in a service's handler, that of the
/// request.
pub fn current_trace() -> Option<String> {
    TRACE.try_with(|context| traceparent_of(context).to_owned()).ok()
}

/// Returns the context to propagate with the current task's calls.
pub(crate) fn trace_context() -> Option<String> {
    TRACE.try_with(String::clone).ok().or_else(span::ambient_context)
}

/// Returns the current context if spans are being recorded and the trace is sampled.
#[inline]
pub(crate) fn sampled_context() -> Option<String> {
    if !Span::is_recording() {
        return None;
    }

    // The last field of a `traceparent` holds its flags, of which bit 0 means "sampled".
    let is_sampled = |context: &String| {
        traceparent_of(context)
            .rsplit('-')
            .next()
            .and_then(|flags| u8::from_str_radix(flags, 16).ok())
            .is_some_and(|flags| flags & 1 == 1)
    };

    trace_context().filter(is_sampled)
}

fn traceparent_of(context: &str) -> &str {
    context.lines().next().unwrap_or_default()
}

impl Span {
    /// Starts a span within the current task's trace.
    pub(crate) fn in_current_trace(role: SpanRole, name: &'static str) -> Self {
        Self::child_of(sampled_context().as_deref(), role, || name.to_owned())
    }

    /// Keeps the span open until `work` completes, and records its error, if any.
    pub(crate) fn around(
        self,
        work: impl Future<Output = Result<(), ServiceError>> + Send + 'static,
    ) -> BoxFuture<'static, Result<(), ServiceError>> {
        work.map(move |result| result.inspect_err(|error| self.fail(&error.code))).boxed()
    }
}

/// Returns `text` if it can be a `traceparent`. The header is untrusted and is copied into every subsequent request.
pub(crate) fn parse_traceparent(text: &str) -> Option<String> {
    is_valid_traceparent(text).then(|| text.to_owned())
}

fn is_valid_context(text: &str) -> bool {
    // Most contexts have one line.
    is_valid_traceparent(text) || text.len() <= CONTEXT_MAX_BYTES && is_valid_traceparent(traceparent_of(text))
}

fn is_valid_traceparent(text: &str) -> bool {
    if !(1..=TRACEPARENT_MAX_BYTES).contains(&text.len()) {
        return false;
    }

    // Without an early exit, the loop checks many bytes at once.
    text.bytes().fold(true, |is_valid, byte| is_valid & (byte.is_ascii_hexdigit() | (byte == b'-')))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[tokio::test]
    async fn a_trace_is_visible_only_within_its_scope() {
        assert_eq!(traced(Some(PARENT.to_owned()), async { current_trace() }).await.as_deref(), Some(PARENT));
        assert_eq!(current_trace(), None);
        assert_eq!(traced(None, async { current_trace() }).await, None);
    }

    #[tokio::test]
    async fn an_invalid_traceparent_is_not_propagated() {
        for text in [String::new(), "0".repeat(TRACEPARENT_MAX_BYTES + 1), "00-\r\nx".to_owned()] {
            assert_eq!(traced(Some(text.clone()), async { current_trace() }).await, None, "{text:?}");
        }
    }
}
