//! Wire format of bundles, and the reply subjects that distinguish them from other messages.
//!
//! A bundle is one NATS message that holds several requests or responses, as a sequence of frames. Each frame has an
//! 8-byte token, which matches a response to its request, and a 4-byte length, both little-endian, followed by the
//! payload.
//!
//! The connection bundles unrelated requests without their callers' knowledge. A *batch* (`rpc::wire::batch`) is
//! different: it is one request that a caller built from several.

use core::fmt::NumBuffer;

use bytes::{Buf, Bytes};

pub(super) const FRAME_HEAD_BYTES: usize = 12;
/// Length of the random token that ends an inbox prefix.
const INBOX_ID_CHARS: usize = 22;
/// Token of a frame that accepts an offer to send bundles (`ReplyTo::Offer`). Its payload is the subject that accepts
/// them.
pub(in crate::connect::request) const ACCEPTANCE: u64 = u64::MAX;

/// The last part of an inbox subject: the kind of request, and its token, which is the number that identifies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyTo {
    /// An unbundled request.
    Single(u64),
    /// An unbundled request whose sender offers to send bundles.
    Offer(u64),
    /// An unbundled request of a plain client, whose response the sender relays.
    Relay(u64),
    /// A bundle of requests, identified by its first token. Nodes never reply here; the server does if there are no
    /// responders.
    Bundle(u64),
    /// A request that arrived in a bundle. Its response may be bundled too.
    Bundled(u64),
    /// Destination of the parts of a response that exceeds the payload limit.
    Part(u64),
    /// Destination of response bundles.
    Responses,
}

impl ReplyTo {
    /// Parses a subject into its inbox prefix, including the trailing dot, and its last token.
    pub(crate) fn parse(subject: &str) -> Option<(&str, Self)> {
        let (start, digits) = subject.split_at(subject.bytes().rposition(|byte| !byte.is_ascii_digit())? + 1);
        let (inbox, kind) = start.split_at(memchr::memrchr(b'.', start.as_bytes())? + 1);

        let reply_to = match kind {
            "" => Self::Single(digits.parse().ok()?),
            "offer-" => Self::Offer(digits.parse().ok()?),
            "relay-" => Self::Relay(digits.parse().ok()?),
            "bundle-" => Self::Bundle(digits.parse().ok()?),
            "bundled-" => Self::Bundled(digits.parse().ok()?),
            "part-" => Self::Part(digits.parse().ok()?),
            "answers" if digits.is_empty() => Self::Responses,
            _ => return None,
        };

        Some((inbox, reply_to))
    }

    /// Builds the subject, given the inbox prefix with its trailing dot.
    pub(crate) fn at(self, inbox: &str) -> String {
        let (kind, token) = match self {
            Self::Single(token) => ("", token),
            Self::Offer(token) => ("offer-", token),
            Self::Relay(token) => ("relay-", token),
            Self::Bundle(token) => ("bundle-", token),
            Self::Bundled(token) => ("bundled-", token),
            Self::Part(token) => ("part-", token),
            Self::Responses => return [inbox, "answers"].concat(),
        };

        let mut buffer = NumBuffer::new();
        let digits = token.format_into(&mut buffer);
        let mut subject = String::with_capacity(inbox.len() + kind.len() + digits.len());

        subject.push_str(inbox);
        subject.push_str(kind);
        subject.push_str(digits);

        subject
    }
}

/// The subject for the parts of a response to `reply`, or `None` if that is not a reply subject of this library.
pub(crate) fn subject_of_response_parts(reply: &str) -> Option<String> {
    let (inbox, ReplyTo::Single(token) | ReplyTo::Offer(token) | ReplyTo::Bundled(token)) = ReplyTo::parse(reply)?
    else {
        return None;
    };

    // Other subjects end with a number too.
    let has_inbox_id = inbox.rsplit('.').nth(1).is_some_and(|id| id.len() == INBOX_ID_CHARS);
    has_inbox_id.then(|| ReplyTo::Part(token).at(inbox))
}

/// Whether `reply` is of a kind that is used only for requests to a node's own subject.
pub(crate) fn is_reply_to_node_request(reply: &str) -> bool {
    matches!(ReplyTo::parse(reply), Some((_, ReplyTo::Offer(_) | ReplyTo::Relay(_) | ReplyTo::Bundled(_))))
}

pub(crate) fn add_frame(bundle: &mut Vec<u8>, token: u64, payload: &[u8]) {
    bundle.extend_from_slice(&token.to_le_bytes());
    bundle.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    bundle.extend_from_slice(payload);
}

/// Iterates over tokens and payloads without copying, stopping at an incomplete frame.
pub(crate) fn frames(mut bundle: Bytes) -> impl Iterator<Item = (u64, Bytes)> {
    std::iter::from_fn(move || {
        let token = bundle.try_get_u64_le().ok()?;
        let length = bundle.try_get_u32_le().ok()? as usize;
        (length <= bundle.len()).then(|| (token, bundle.split_to(length)))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn wire_format_is_stable() {
        let mut bundle = Vec::new();
        add_frame(&mut bundle, 258, b"hi");
        assert_eq!(bundle, b"\x02\x01\0\0\0\0\0\0\x02\0\0\0hi");

        for (reply_to, subject) in [
            (ReplyTo::Single(7), "in.x.7"),
            (ReplyTo::Offer(7), "in.x.offer-7"),
            (ReplyTo::Relay(7), "in.x.relay-7"),
            (ReplyTo::Bundle(7), "in.x.bundle-7"),
            (ReplyTo::Bundled(7), "in.x.bundled-7"),
            (ReplyTo::Part(7), "in.x.part-7"),
            (ReplyTo::Responses, "in.x.answers"),
        ] {
            assert_eq!((&*reply_to.at("in.x."), ReplyTo::parse(subject)), (subject, Some(("in.x.", reply_to))));
        }
    }

    #[test]
    fn other_subjects_are_not_reply_subjects() {
        let too_large = "in.18446744073709551616";
        for subject in ["", "7", "answers", "in.", "in.x7", "in.bundled-", "in.unbundled-7", "in.answers7", too_large] {
            assert_eq!(ReplyTo::parse(subject), None, "{subject}");
        }
    }

    proptest! {
        #[test]
        fn a_bundle_cut_anywhere_gives_the_frames_that_are_whole(sent: Vec<(u64, Vec<u8>)>, cut in 0..4000_usize) {
            let mut bundle = Vec::new();
            let mut complete = Vec::new();
            for (token, payload) in sent {
                add_frame(&mut bundle, token, &payload);
                complete.extend((bundle.len() <= cut).then(|| (token, Bytes::from(payload))));
            }
            bundle.truncate(cut);
            prop_assert_eq!(frames(bundle.into()).collect::<Vec<_>>(), complete);
        }

        #[test]
        fn anything_is_read_without_a_panic(bytes: Vec<u8>, subject in "\\PC{0,9}\\.?(bundled?-)?\\PC{0,22}") {
            prop_assert!(frames(bytes.clone().into()).count() <= bytes.len() / FRAME_HEAD_BYTES);
            prop_assert!(ReplyTo::parse(&subject).is_none_or(|(inbox, _)| subject.starts_with(inbox)));
        }
    }
}
