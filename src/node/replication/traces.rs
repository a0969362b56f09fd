//! Remembers the trace contexts of a partition's latest writes, so that replicas can add their spans.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::replica::ReplicationRequest;
use crate::rpc::trace::{self, Span, SpanRole};
use crate::rpc::{Headers, Message};
use crate::types::Version;

/// Carries one serialised trace context, with tabs in place of newlines.
const HEADER: &str = "Nats-Ring-Trace";
/// With more traced writes in flight than this, the oldest get no span at the replicas.
const MAX_TRACED_WRITES: usize = 16;
/// Upper bound on the size of a message's trace headers.
pub(super) const HEADERS_MAX_BYTES: usize = 20 * 1024;

/// The serialised trace contexts of the latest sampled writes, newest first.
#[derive(Default)]
pub(super) struct WriteTraces(Mutex<VecDeque<(Version, String)>>);

impl WriteTraces {
    /// Associates the write with the current task's trace, if that is sampled.
    pub(super) fn record(&self, version: Version) {
        if let Some(trace_context) = trace::sampled_context() {
            let mut traces = self.0.lock();
            traces.truncate(MAX_TRACED_WRITES - 1);
            traces.push_front((version, trace_context.replace(['\t', '\r'], " ").replace('\n', "\t")));
        }
    }

    /// Adds trace headers for the writes in the request, as far as the message has room for them.
    pub(super) fn add_headers(&self, request: &ReplicationRequest, headers: &mut Headers) {
        if !Span::is_recording() {
            return;
        }

        let ReplicationRequest::Append { changes, .. } = request else { return };

        let traces = self.0.lock();
        let sent =
            traces.iter().filter(|(version, _)| changes.binary_search_by_key(version, |change| change.version).is_ok());
        let sent = sent.take(MAX_TRACED_WRITES.saturating_sub(headers.len()));

        headers.extend(sent.map(|(_, trace_context)| (HEADER.to_owned(), trace_context.clone())));
    }
}

/// Opens a span at the replica for each traced write in the message.
pub(in crate::node) fn replica_spans(message: &Message) -> Vec<Span> {
    let headers = message.headers.iter().filter(|(name, _)| name == HEADER).take(MAX_TRACED_WRITES);
    headers
        .map(|(_, text)| {
            Span::child_of(Some(&text.replace('\t', "\n")), SpanRole::Internal, || "apply at copy".to_owned())
        })
        .collect()
}
