//! Converts plain clients' raw messages from the listener into `Message`s, flagging malformed subjects and headers.
//!
//! The *listener* is a separate connection that receives the requests of plain NATS clients as raw bytes. While no
//! server accepts that connection, a *fallback* subscription receives them on the data connection.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use tokio::sync::watch;

use super::renewing_source::{Interest, until_ok};
use crate::connect::{ListenerSubscription, NOP_HEADER, RawMessage, decode_text, read_headers};
use crate::rpc::wire::{BusError, Message, Source, Subscription, UNREADABLE_HEADER, reply_subject};

/// Messages that a fallback subscription still receives once the listener is back. More than are usually in flight.
const FALLBACK_EXTRA_MESSAGES: u64 = 256;

/// Adapts a listener subscription to the bus's `Source` trait. Each subscription is `None` once it has ended.
pub(super) struct ListenerSource {
    subscription: Option<ListenerSubscription>,
    /// The subscription on the data connection.
    fallback: Option<Subscription>,
    /// Yields a fallback when the listener is rejected, and `None` when it is back. Never ends.
    changes: BoxStream<'static, Option<Subscription>>,
    is_listener_rejected: bool,
    is_queue_member: bool,
    is_ending: bool,
    /// Whether the last message came from `fallback`.
    is_from_fallback: bool,
}

impl ListenerSource {
    /// `rejected` is [`Listener::rejected`](crate::connect::Listener::rejected).
    pub(super) async fn open(
        subscription: ListenerSubscription,
        rejected: watch::Receiver<bool>,
        interest: Interest,
    ) -> Result<Self, BusError> {
        let is_listener_rejected = *rejected.borrow();
        let is_queue_member = interest.queue.is_some();
        let fallback = if is_listener_rejected { Some(interest.subscribe().await?) } else { None };
        let state = (rejected, is_listener_rejected, interest);

        let changes = stream::unfold(state, |(mut rejected, was_rejected, interest)| async move {
            rejected.wait_for(|is_rejected| *is_rejected != was_rejected).await.map(drop).ok()?;
            let fallback = if was_rejected { None } else { Some(until_ok(|| interest.subscribe()).await) };
            Some((fallback, (rejected, !was_rejected, interest)))
        });

        let subscription = Some(subscription);
        let changes = changes.chain(stream::pending()).boxed();
        Ok(Self {
            subscription,
            fallback,
            changes,
            is_listener_rejected,
            is_queue_member,
            is_ending: false,
            is_from_fallback: false,
        })
    }

    fn on_change(&mut self, fallback: Option<Subscription>) {
        self.is_listener_rejected = fallback.is_some();

        match (fallback, &mut self.fallback) {
            // The listener's subscription would never receive its last messages.
            (Some(_), _) if self.is_ending => self.subscription = None,
            (Some(fallback), current) => *current = Some(fallback),
            (None, _) if self.is_ending => {}
            (None, Some(current)) if self.is_queue_member => current.let_go(FALLBACK_EXTRA_MESSAGES),
            // Outside a queue group, both subscriptions would receive every message.
            (None, current) => *current = None,
        }
    }
}

impl Source for ListenerSource {
    fn max_age(&self) -> Duration {
        match self.is_from_fallback {
            true => self.fallback.as_ref().map_or(Duration::ZERO, |fallback| fallback.max_age()),
            false => self.subscription.as_ref().map_or(Duration::ZERO, ListenerSubscription::max_age),
        }
    }

    fn let_go(&mut self, extra_messages: u64) {
        self.is_ending = true;

        if self.is_listener_rejected {
            self.subscription = None;
        }

        if let Some(subscription) = &self.subscription {
            subscription.end_after(extra_messages);
        }

        if let Some(fallback) = &mut self.fallback {
            fallback.let_go(extra_messages);
        }
    }
}

impl Stream for ListenerSource {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        loop {
            match self.fallback.as_mut().map(|fallback| fallback.poll_next_unpin(cx)) {
                Some(Poll::Ready(Some(message))) => {
                    self.is_from_fallback = true;
                    return Poll::Ready(Some(message));
                }
                Some(Poll::Ready(None)) => self.fallback = None,
                Some(Poll::Pending) | None => {}
            }

            match self.subscription.as_mut().map(|subscription| subscription.poll_next(cx)) {
                Some(Poll::Ready(Some(raw))) => {
                    self.is_from_fallback = false;
                    let message = decode(raw);

                    if is_misdirected_response(&message) {
                        continue;
                    }

                    return Poll::Ready(Some(message));
                }
                Some(Poll::Ready(None)) => self.subscription = None,
                Some(Poll::Pending) | None => {}
            }

            if self.subscription.is_none() && self.fallback.is_none() {
                return Poll::Ready(None);
            }

            let Some(fallback) = ready!(self.changes.poll_next_unpin(cx)) else { return Poll::Pending };
            self.on_change(fallback);
        }
    }
}

/// Decodes a raw message. Invalid text is converted lossily, and the first problem is reported in `UNREADABLE_HEADER`.
fn decode(RawMessage { subject, reply, headers, payload }: RawMessage) -> Message {
    let mut problem = None;
    let subject = decode_text(&subject, "subject", &mut problem);

    // A lossily decoded reply subject would reach no client, or the wrong one.
    let reply = reply.and_then(|reply| String::from_utf8(reply.into()).ok());
    let reply = reply.filter(|reply| !has_whitespace(reply) && reply_subject::is_allowed(&subject, reply));
    let mut headers = read_headers(&headers, &mut problem);

    headers.extend(problem.map(|problem| (UNREADABLE_HEADER.to_owned(), problem)));
    Message { subject, reply, headers, payload }
}

/// The server passes on whitespace such as U+2003 in a subject, but the client library splits the subject there and
/// drops its connection. A client could aim such a response at a node's inbox.
fn has_whitespace(subject: &str) -> bool {
    // Without an early exit, the usual case is checked many bytes at a time.
    let is_printable_ascii = subject.bytes().fold(true, |all, byte| all & byte.is_ascii_graphic());
    !is_printable_ascii && subject.contains(char::is_whitespace)
}

/// Whether this is a response to a client that named one of the ring's own subjects as its reply subject.
fn is_misdirected_response(message: &Message) -> bool {
    message.headers.iter().any(|(name, _)| name == NOP_HEADER) && reply_subject::is_internal(&message.subject)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn received(subject: &[u8], headers: &[u8]) -> Message {
        let bytes = Bytes::copy_from_slice;
        let reply = Some(bytes(b"_INBOX.1"));
        decode(RawMessage { subject: bytes(subject), reply, headers: bytes(headers), payload: bytes(b"\xff") })
    }

    fn header<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
        message.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    #[test]
    fn a_valid_message_is_decoded_unchanged() {
        let message =
            received("ring.key.get.Zoë".as_bytes(), b"NATS/1.0\r\nA b:  x: y \r\nEmpty:\r\n go\r\n on\r\n\r\n");
        assert_eq!((message.subject.as_str(), message.reply.as_deref()), ("ring.key.get.Zoë", Some("_INBOX.1")));
        assert_eq!((header(&message, "A b"), header(&message, "Empty")), (Some("x: y"), Some(" go on")));
        assert_eq!((message.headers.len(), &message.payload[..]), (2, &b"\xff"[..]));
        assert!(received(b"ring.get", b"").headers.is_empty());
    }

    #[test]
    fn a_reply_subject_with_whitespace_gets_no_response() {
        for (reply, is_kept) in [("_INBOX.Zoë", true), ("_INBOX.a\u{2003}b", false), ("a\x0cb", false), ("a\rb", false)]
        {
            let reply = Some(Bytes::from(reply));
            let raw = RawMessage { subject: "ring.get".into(), reply, headers: Bytes::new(), payload: Bytes::new() };
            assert_eq!(decode(raw.clone()).reply.is_some(), is_kept, "{raw:?}");
        }
    }

    #[test]
    fn a_response_is_not_an_announcement_of_a_watcher() {
        let marked = b"NATS/1.0\r\nNats-Ring-Nop: 1\r\n\r\n";
        assert!(is_misdirected_response(&received(b"ring.watch", marked)));
        assert!(!is_misdirected_response(&received(b"ring.watch", b"")));
        assert!(!is_misdirected_response(&received(b"ring.get", marked)), "the ingress handles these itself");
    }

    #[test]
    fn a_malformed_message_is_flagged_with_the_reason() {
        for (message, expected) in [
            (received(b"ring.key.get.Zo\xeb", b""), "the subject 'ring.key.get.Zo\u{fffd}' is not UTF-8"),
            (received(b"ring.get", b"NATS/1.0\r\nUser: Zo\xeb\r\n\r\n"), "is not UTF-8"),
            (received(b"ring.get", b"NATS/1.0\r\nno colon\r\n\r\n"), "the header line 'no colon' has no colon"),
        ] {
            let problem = header(&message, UNREADABLE_HEADER).unwrap_or_default();
            assert!(problem.contains(expected), "{problem}");
        }
    }
}
