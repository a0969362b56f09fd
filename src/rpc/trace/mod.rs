//! W3C `traceparent`, from whoever asked to whoever answers: kept beside the task, so that a service that calls other
//! keys passes on what it was called with.
//!
//! In: the text that came with a request. Out: the text that goes with the next. Where spans are recorded (`span`), what is
//! *carried* has two more lines: `tracestate` and `baggage`.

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
pub const TRACE_HEADER: &str = "traceparent";
/// Longest text that is passed on. The format of today has 55 bytes; later ones may be longer.
const MAX_BYTES: usize = 128;
/// With all its lines.
const CARRIED_MAX_BYTES: usize = 1024;

/// What a span stands for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SpanRole {
    /// A request from outside.
    #[cfg(feature = "opentelemetry")]
    Answers,
    /// A request to a database.
    Asks,
    /// A step between the two.
    Works,
}

tokio::task_local! {
    static TRACE: String;
}

/// Runs `work` as part of this trace: calls by key that it makes carry it. Without one, or with a text that cannot be a
/// `traceparent`, `work` runs as it is.
pub fn traced<F: Future>(trace: Option<String>, work: F) -> impl Future<Output = F::Output> {
    carrying(trace.filter(|text| is_sound(text)), work)
}

/// The same with all that is carried.
pub(crate) fn carrying<F: Future>(carried: Option<String>, work: F) -> impl Future<Output = F::Output> {
    match carried.filter(|text| text.len() <= CARRIED_MAX_BYTES && is_sound(parent_of(text))) {
        Some(trace) => Either::Left(TRACE.scope(trace, work)),
        None => Either::Right(work),
    }
}

/// The trace that the running task is part of.
pub fn current_trace() -> Option<String> {
    TRACE.try_with(|carried| parent_of(carried).to_owned()).ok()
}

/// What calls of the running task carry.
pub(crate) fn carried() -> Option<String> {
    TRACE.try_with(String::clone).ok().or_else(span::of_program)
}

/// The same, where spans of that trace are recorded.
pub(crate) fn sampled() -> Option<String> {
    let is_sampled = |carried: &String| {
        parent_of(carried)
            .rsplit('-')
            .next()
            .and_then(|flags| u8::from_str_radix(flags, 16).ok())
            .is_some_and(|flags| flags & 1 == 1)
    };
    Span::is_on().then(carried).flatten().filter(is_sampled)
}

fn parent_of(carried: &str) -> &str {
    carried.lines().next().unwrap_or_default()
}

impl Span {
    /// Within the trace of the running task.
    pub(crate) fn here(role: SpanRole, name: &'static str) -> Self {
        Self::below(sampled().as_deref(), role, || name.to_owned())
    }

    /// It lasts as long as that, and fails with it.
    pub(crate) fn around(
        self,
        work: impl Future<Output = Result<(), ServiceError>> + Send + 'static,
    ) -> BoxFuture<'static, Result<(), ServiceError>> {
        work.map(move |result| result.inspect_err(|error| self.fail(&error.code))).boxed()
    }
}

/// The text, where it can be a `traceparent`: it comes from anybody, and goes into every request that follows.
pub fn sound_trace(text: &str) -> Option<String> {
    is_sound(text).then(|| text.to_owned())
}

fn is_sound(text: &str) -> bool {
    (1..=MAX_BYTES).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[tokio::test]
    async fn what_runs_in_a_trace_sees_it_and_nothing_else_does() {
        assert_eq!(traced(Some(PARENT.to_owned()), async { current_trace() }).await.as_deref(), Some(PARENT));
        assert_eq!(current_trace(), None);
        assert_eq!(traced(None, async { current_trace() }).await, None);
    }

    #[tokio::test]
    async fn text_that_cannot_be_a_traceparent_is_not_passed_on() {
        for text in [String::new(), "0".repeat(MAX_BYTES + 1), "00-\r\nx".to_owned()] {
            assert_eq!(traced(Some(text.clone()), async { current_trace() }).await, None, "{text:?}");
        }
    }
}
