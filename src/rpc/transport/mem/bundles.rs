//! Bundles on the in-memory bus, which forms them at the receiver from the calls that are waiting to be read.
//!
//! Senders, faults and taps therefore see single messages. Inbox numbers are unique within a switch, and serve as the
//! tokens. `connect::request::bundle::wire` defines the format.

use tokio::sync::mpsc;

use super::routed::{INBOX_PREFIX, Routed, inbox_of};
use crate::connect::{BUNDLED_PAYLOAD_MAX_BYTES, ReplyTo, add_frame};
use crate::rpc::wire::Message;
use crate::rpc::wire::envelope::{CallHead, open};
use crate::rpc::wire::subject::{Intent, last_token};

/// The token and head of a message that a real connection could have bundled: a small first attempt, sent by the bus
/// that awaits its response. In a cluster, that includes the first hop of a plain request.
fn bundled_call(message: &Message, is_clustered: bool) -> Option<(u64, CallHead)> {
    let is_first_attempt = last_token(&message.subject) == Intent::Call.token();
    if !is_first_attempt || !message.headers.is_empty() || message.payload.len() > BUNDLED_PAYLOAD_MAX_BYTES {
        return None;
    }

    let (head, _) = open::<CallHead>(&message.payload).ok()?;
    let is_awaited_by_sender = if head.plain { is_clustered && head.hops == 1 } else { head.hops == 0 };
    if !is_awaited_by_sender {
        return None;
    }

    Some((inbox_of(message.reply.as_ref()?)?, head))
}

/// If `first` can be bundled, replaces it by a bundle that also has the calls directly behind it. Returns the message
/// that ended the bundle, which must be read next. Counts the plain requests that join in `plain_requests`.
pub(super) fn bundle_waiting(
    first: &mut Message,
    waiting: &mut mpsc::Receiver<Routed>,
    is_clustered: bool,
    plain_requests: &mut u64,
) -> Option<Routed> {
    let (first_token, _) = bundled_call(first, is_clustered)?;
    let mut frames = Vec::new();
    add_frame(&mut frames, first_token, &first.payload);

    let next = loop {
        let Ok(routed) = waiting.try_recv() else { break None };

        match bundled_call(&routed.message, is_clustered) {
            Some((token, head)) if routed.message.subject == first.subject => {
                add_frame(&mut frames, token, &routed.message.payload);
                *plain_requests += u64::from(head.plain);
            }
            _ => break Some(routed),
        }
    };

    first.reply = Some(ReplyTo::Bundle(first_token).at(INBOX_PREFIX));
    first.payload = frames.into();
    next
}

/// Replaces the reply subject of a bundled call by its caller's inbox, in a response or a forwarded call.
pub(super) fn restore_inboxes(message: &mut Message) {
    for subject in std::iter::once(&mut message.subject).chain(&mut message.reply) {
        if let Some(token) = subject.strip_prefix(INBOX_PREFIX).and_then(|rest| rest.strip_prefix("bundled-")) {
            *subject = [INBOX_PREFIX, token].concat();
        }
    }
}
