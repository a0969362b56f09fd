//! Remembers which traces a partition's newest writes belong to, so that its copies can record their part in them.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use crate::replica::Ask;
use crate::rpc::trace::{self, Span, SpanRole};
use crate::rpc::{Headers, Message};
use crate::types::Version;

/// Has a context as it is carried, with tabs between its lines.
const HEADER: &str = "Nats-Ring-Trace";
/// Of more that are under way at a time the oldest get no span at the copies.
const REMEMBERED_MAX: usize = 16;
/// More than they take in a message.
pub(super) const HEADERS_MAX_BYTES: usize = 20 * 1024;

#[derive(Default)]
pub(super) struct WriteTraces(Mutex<VecDeque<(Version, String)>>);

impl WriteTraces {
    /// The running task makes this write.
    pub(super) fn note(&self, version: Version) {
        if let Some(carried) = trace::sampled() {
            let mut traces = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            traces.truncate(REMEMBERED_MAX - 1);
            traces.push_front((version, carried.replace(['\t', '\r'], " ").replace('\n', "\t")));
        }
    }

    /// For the writes in this message.
    pub(super) fn headers(&self, ask: &Ask) -> Headers {
        let (true, Ask::Append { changes, .. }) = (Span::is_on(), ask) else { return Headers::new() };
        let traces = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let sent =
            traces.iter().filter(|(version, _)| changes.binary_search_by_key(version, |change| change.version).is_ok());
        sent.map(|(_, carried)| (HEADER.to_owned(), carried.clone())).collect()
    }
}

/// At a copy: one for each traced write in the message.
pub(in crate::node) fn spans_at_copy(message: &Message) -> Vec<Span> {
    let carried = message.headers.iter().filter(|(name, _)| name == HEADER).take(REMEMBERED_MAX);
    carried
        .map(|(_, text)| Span::below(Some(&text.replace('\t', "\n")), SpanRole::Works, || "apply at copy".to_owned()))
        .collect()
}
