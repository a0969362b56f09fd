//! Records spans with the process's OpenTelemetry tracer. While recording is off, a span costs one atomic load.

use std::fmt::Display;
use std::sync::OnceLock;

use opentelemetry::baggage::{Baggage, BaggageExt};
use opentelemetry::global::{self, BoxedTracer};
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator};
use opentelemetry::trace::{SpanKind, Status, TraceContextExt, Tracer};
use opentelemetry::{Context, InstrumentationScope, KeyValue};
use opentelemetry_sdk::propagation::{BaggagePropagator, TraceContextPropagator};

use super::{CONTEXT_MAX_BYTES, SpanRole, TRACE_HEADER};
use crate::rpc::wire::REQUEST_ID_HEADER;

/// The lines of a propagated context, in order.
const LINES: [&str; 3] = [TRACE_HEADER, "tracestate", "baggage"];
/// Indices into [`LINES`].
const TRACEPARENT_LINE: usize = 0;
const TRACESTATE_LINE: usize = 1;
/// The baggage key of the request ID.
const REQUEST_ID: &str = "request.id";
/// The baggage keys that are propagated and added to every span. Other keys may hold anything, and are dropped.
const BAGGAGE: [&str; 2] = [REQUEST_ID, "user.id"];
const BAGGAGE_VALUE_MAX_BYTES: usize = 128;
/// Headers that supply the request ID if the baggage has none, in order of preference.
const REQUEST_ID_HEADERS: [&str; 3] = ["x-request-id", "idempotency-key", REQUEST_ID_HEADER];

static TRACER: OnceLock<BoxedTracer> = OnceLock::new();

/// Makes the nodes of this process record spans with OpenTelemetry's global tracer provider, which must be set first.
/// Calls made within a current `opentelemetry::Context` join its trace.
///
/// ```no_run
/// # fn example(provider: opentelemetry_sdk::trace::SdkTracerProvider) {
/// opentelemetry::global::set_tracer_provider(provider);
/// nats_ring::rpc::record_spans();
/// # }
/// ```
pub fn record_spans() {
    let scope = InstrumentationScope::builder("nats-ring").with_version(env!("CARGO_PKG_VERSION")).build();
    TRACER.get_or_init(|| global::tracer_with_scope(scope));
}

/// The values of [`LINES`].
#[derive(Default)]
struct Carrier([String; 3]);

impl Extractor for Carrier {
    fn get(&self, key: &str) -> Option<&str> {
        LINES
            .iter()
            .zip(&self.0)
            .find(|(name, value)| **name == key && !value.is_empty())
            .map(|(_, value)| value.as_str())
    }

    fn keys(&self) -> Vec<&str> {
        LINES.into()
    }
}

impl Injector for Carrier {
    fn set(&mut self, key: &str, value: String) {
        if let Some(line) = LINES.iter().position(|name| *name == key) {
            self.0[line] = value;
        }
    }
}

impl Carrier {
    fn context(&self) -> Context {
        let context = TraceContextPropagator::new().extract_with_context(&Context::new(), self);
        BaggagePropagator::new().extract_with_context(&context, self)
    }
}

/// Escapes `=` in baggage values, such as base64 padding. The SDK would truncate the value there.
fn with_padding_escaped(baggage: &str) -> String {
    let members = baggage.split(',').filter_map(|member| member.split_once('='));
    members.map(|(name, value)| format!("{name}={}", value.replace('=', "%3D"))).collect::<Vec<_>>().join(",")
}

fn propagated_baggage(context: &Context) -> impl Iterator<Item = KeyValue> {
    let present = BAGGAGE.into_iter().filter_map(|name| Some((name, context.baggage().get(name)?)));
    present
        .filter(|(_, value)| value.as_str().len() <= BAGGAGE_VALUE_MAX_BYTES)
        .map(|(name, value)| KeyValue::new(name, value.clone()))
}

/// Encodes a context as [`LINES`], dropping an unprintable or oversized `tracestate`. `None` if it has no span.
fn encode_context(context: &Context) -> Option<String> {
    let mut carrier = Carrier::default();
    TraceContextPropagator::new().inject_context(context, &mut carrier);

    let baggage = Context::new().with_baggage(propagated_baggage(context).collect::<Baggage>());
    BaggagePropagator::new().inject_context(&baggage, &mut carrier);

    // The text goes into headers, and the SDK does not filter control characters.
    let is_printable = carrier.0[TRACESTATE_LINE].bytes().all(|byte| (b' '..=b'~').contains(&byte));
    if !is_printable || carrier.0.iter().map(|line| line.len() + 1).sum::<usize>() > CONTEXT_MAX_BYTES {
        carrier.0[TRACESTATE_LINE].clear();
    }

    (!carrier.0[TRACEPARENT_LINE].is_empty()).then(|| carrier.0.join("\n").trim_end().to_owned())
}

/// The current context of the program that embeds the node.
pub(super) fn ambient_context() -> Option<String> {
    TRACER.get().and_then(|_| Context::map_current(encode_context))
}

/// A step of a request. The span ends when dropped.
pub(crate) struct Span(Option<Box<Context>>);

impl Span {
    pub(crate) const NONE: Self = Self(None);

    pub(crate) fn is_recording() -> bool {
        TRACER.get().is_some()
    }

    /// Starts the server span of an incoming request. `header` returns the values of a header.
    pub(crate) fn for_request<'h>(
        name: impl FnOnce() -> String,
        header: impl Fn(&'static str) -> Vec<&'h str>,
    ) -> Self {
        let Some(tracer) = TRACER.get() else { return Self::NONE };

        let [parent, state, baggage] = LINES.map(|name| header(name).join(","));
        let context = Carrier([parent, state, with_padding_escaped(&baggage)]).context();
        let request_id =
            REQUEST_ID_HEADERS.into_iter().flat_map(header).next().map(|id| KeyValue::new(REQUEST_ID, id.to_owned()));
        let baggage: Baggage = request_id.into_iter().chain(propagated_baggage(&context)).collect();

        Self::begin(tracer, &context.with_baggage(baggage), name(), SpanRole::Server)
    }

    /// Starts a child span of `parent`, if given. An empty string starts a new trace.
    pub(crate) fn child_of(parent: Option<&str>, role: SpanRole, name: impl FnOnce() -> String) -> Self {
        let Some((parent, tracer)) = parent.zip(TRACER.get()) else { return Self::NONE };

        let mut lines = parent.lines();
        let context = Carrier(LINES.map(|_| lines.next().unwrap_or_default().to_owned())).context();
        Self::begin(tracer, &context, name(), role)
    }

    fn begin(tracer: &BoxedTracer, parent: &Context, name: String, role: SpanRole) -> Self {
        let kind = match role {
            SpanRole::Server => SpanKind::Server,
            SpanRole::Client => SpanKind::Client,
            SpanRole::Internal => SpanKind::Internal,
        };

        let span = tracer.span_builder(name).with_kind(kind).with_attributes(propagated_baggage(parent));
        Self(Some(Box::new(parent.with_span(span.start_with_context(tracer, parent)))))
    }

    /// The context to propagate to work done within this span.
    pub(crate) fn context(&self) -> Option<String> {
        self.0.as_deref().and_then(encode_context)
    }

    pub(crate) fn set_text(&self, name: &'static str, value: &dyn Display) {
        if let Some(context) = &self.0 {
            context.span().set_attribute(KeyValue::new(name, value.to_string()));
        }
    }

    pub(crate) fn set_number(&self, name: &'static str, value: i64) {
        if let Some(context) = &self.0 {
            context.span().set_attribute(KeyValue::new(name, value));
        }
    }

    /// Marks the span as failed. Only the code is recorded, because the message may quote keys and values.
    pub(crate) fn fail(&self, code: &str) {
        if let Some(context) = &self.0 {
            self.set_text("error.type", &code);
            context.span().set_status(Status::error(code.to_owned()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A header with a control character would be rejected, and so would the write that carries it.
    #[test]
    fn a_tracestate_with_a_control_character_is_not_propagated() {
        let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let encoded = |state| encode_context(&Carrier([parent, state, ""].map(str::to_owned)).context()).unwrap();
        assert_eq!((encoded("a=bc"), encoded("a=b\rc")), (format!("{parent}\na=bc"), parent.to_owned()));
    }
}
