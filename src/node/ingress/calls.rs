//! The routed calls in a received message, which is a single call or a bundle. They are read in place.

use bytes::Bytes;

use crate::connect::{BundledReply, RequestBundle};
use crate::rpc::Message;
use crate::rpc::envelope::BorrowedCallHead;
use crate::rpc::subject::{self, Intent};
use crate::types::Time;

/// One routed call.
#[derive(Clone, Copy)]
pub(super) struct ReceivedCall<'a> {
    pub(super) message: &'a Message,
    /// The call's envelope, a part of the message's payload.
    pub(super) envelope: &'a [u8],
    /// Set if the message is a bundle.
    pub(super) bundled: Option<BundledReply<'a>>,
    /// When the call entered its lane, if it did. The time there counts towards its deadline and its age.
    pub(super) queued_at: Option<Time>,
}

impl ReceivedCall<'_> {
    pub(super) fn shared_envelope(&self) -> Bytes {
        self.message.payload.slice_ref(self.envelope)
    }

    pub(super) fn reply_subject(&self) -> Option<String> {
        self.bundled.map(BundledReply::subject).or_else(|| self.message.reply.clone())
    }

    /// Whether the caller's deadline has passed while the call was in transit or in its lane.
    pub(super) fn has_expired(&self, now: Time) -> bool {
        let Some((head, _)) = BorrowedCallHead::open(self.envelope) else { return false };
        let waited = now.since(head.sent_at.or(self.queued_at).unwrap_or(now));

        waited.as_millis() >= head.remaining_ms.into()
    }

    /// Whether an earlier attempt may already have been executed.
    pub(super) fn is_retry(&self) -> bool {
        is_retry(self.message)
    }
}

fn is_retry(message: &Message) -> bool {
    subject::last_token(&message.subject) == Intent::Again.token()
}

/// Iterates over the calls of a message.
pub(super) enum ReceivedCalls<'a> {
    Single(Option<&'a Message>),
    /// Has only first attempts.
    Bundle(&'a Message, RequestBundle<'a>),
}

impl<'a> ReceivedCalls<'a> {
    pub(super) fn of(message: &'a Message) -> Self {
        match message.reply.as_ref().and_then(|reply| RequestBundle::parse(reply, &message.payload)) {
            Some(bundle) if !is_retry(message) => Self::Bundle(message, bundle),
            _ => Self::Single(Some(message)),
        }
    }
}

impl<'a> Iterator for ReceivedCalls<'a> {
    type Item = ReceivedCall<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        match self {
            Self::Single(message) => message.take().map(|message| ReceivedCall {
                message,
                envelope: &message.payload,
                bundled: None,
                queued_at: None,
            }),
            Self::Bundle(message, bundle) => bundle.next().map(|(reply, envelope)| ReceivedCall {
                message,
                envelope,
                bundled: Some(reply),
                queued_at: None,
            }),
        }
    }
}
