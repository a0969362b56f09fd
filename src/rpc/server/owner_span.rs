//! The part of a trace that covers one request at its owner.

use futures::FutureExt;

use crate::rpc::trace::{Span, SpanRole, in_trace_context, with_trace_context};
use crate::service::{Grant, Preparation};
use crate::types::{http_status_of, split_operation};

/// Ends when it is dropped. Costs nothing for a request without a trace.
pub(crate) struct OwnerSpan(Option<Box<TracedRequest>>);

struct TracedRequest {
    span: Span,
    /// The span's context, or the caller's if spans are not recorded.
    context: String,
}

impl OwnerSpan {
    #[inline]
    pub(crate) fn begin(trace: Option<&str>, operation: &str, grant: &Grant) -> Self {
        Self(trace.map(|trace| TracedRequest::begin(trace, operation, grant)))
    }

    pub(super) fn context(&self) -> Option<String> {
        self.0.as_ref().map(|traced| traced.context.clone())
    }

    /// Calls `work` within the trace.
    #[inline(always)]
    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        match &self.0 {
            None => work(),
            Some(traced) => in_trace_context(&traced.context, work),
        }
    }

    /// Makes `wait` run within the trace, whichever task polls it.
    pub(crate) fn attach(&self, wait: Preparation) -> Preparation {
        match self.context() {
            None => wait,
            context => with_trace_context(context, wait).boxed(),
        }
    }

    pub(crate) fn record_error(&self, code: &str) {
        let Some(traced) = &self.0 else { return };

        traced.span.set_text("nats_ring.outcome", &code);
        if http_status_of(code) >= 500 {
            traced.span.fail(code);
        }
    }
}

impl TracedRequest {
    fn begin(trace: &str, operation: &str, grant: &Grant) -> Box<Self> {
        let (operation, _) = split_operation(operation);
        let span = Span::child_of(Some(trace), SpanRole::Internal, || format!("{operation:.64} at owner"));
        span.set_number("nats_ring.partition", grant.partition.get().into());
        span.set_text("nats_ring.epoch", &grant.epoch());

        let context = span.context().unwrap_or_else(|| trace.to_owned());
        Box::new(Self { span, context })
    }
}
