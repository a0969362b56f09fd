//! Carries replication messages and handoff chunks that exceed the payload limit, in several parts.
//!
//! Parts go to the message's subject with [`SUFFIX`] appended. Only the last part has a reply subject.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::{Stream, StreamExt};

use crate::connect::Reassembly;
use crate::rpc::wire::subject::{self, Intent};
use crate::rpc::wire::{Message, Source, Subscription};

const SUFFIX: &str = "-part";

/// The subject for the parts of a request to `subject`, or `None` if such requests are not split. Calls are not,
/// because the limit applies to new values.
pub(super) fn subject_of_parts(subject: &str) -> Option<String> {
    let carries_stored_data = matches!(Intent::parse(subject::last_token(subject)), Some(Intent::Copy | Intent::Chunk));
    (carries_stored_data && subject::is_single_node_pattern(subject)).then(|| [subject, SUFFIX].concat())
}

/// A subscription to a node's subjects that yields whole messages in place of their parts.
pub(super) struct JoiningSource {
    messages: Subscription,
    reassembly: Reassembly,
}

impl JoiningSource {
    pub(super) fn new(messages: Subscription) -> Self {
        Self { messages, reassembly: Reassembly::default() }
    }
}

impl Source for JoiningSource {
    fn let_go(&mut self, extra_messages: u64) {
        self.messages.let_go(extra_messages);
    }

    fn keep_bundles(&mut self) {
        self.messages.keep_bundles();
    }
}

impl Stream for JoiningSource {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        while let Some(message) = ready!(self.messages.poll_next_unpin(cx)) {
            let whole_subject = message.subject.strip_suffix(SUFFIX);

            // The last token of a relay subject is base64, which may also end with the suffix.
            let Some(subject) = whole_subject.filter(|subject| subject_of_parts(subject).is_some()) else {
                return Poll::Ready(Some(message));
            };

            if let Some(payload) = self.reassembly.add(subject, message.payload.clone()) {
                return Poll::Ready(Some(Message { subject: subject.to_owned(), payload, ..message }));
            }
        }

        Poll::Ready(None)
    }
}
