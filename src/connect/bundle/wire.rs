//! Writes and reads bundles, and the reply subjects that tell them from other messages.
//!
//! A bundle is frames, one after the other: 8 bytes token, 4 bytes length, both little-endian, then the payload.

use bytes::{Buf, Bytes};

pub(super) const FRAME_HEAD_BYTES: usize = 12;
/// Token of the frame that accepts an offer; its payload is the subject at which bundles are taken.
pub(in crate::connect) const ACCEPTANCE: u64 = u64::MAX;

/// The last token of a subject of an inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::connect) enum ReplyTo {
    /// A request by itself.
    Single(u64),
    /// The same, whose sender would like to send bundles.
    Offer(u64),
    /// A bundle of requests, by its first token. Only a server answers there: that nobody listens.
    Bundle(u64),
    /// A request that came in a bundle, and may be answered in one.
    Bundled(u64),
    /// Where bundles of answers go.
    Answers,
}

impl ReplyTo {
    /// With the inbox, which ends in a dot.
    pub(in crate::connect) fn of(subject: &str) -> Option<(&str, Self)> {
        let (inbox, last) = subject.split_at(subject.bytes().rposition(|byte| byte == b'.')? + 1);
        let (kind, digits) = last.split_at(last.bytes().position(|byte| byte.is_ascii_digit()).unwrap_or(last.len()));
        let reply_to = match (kind, digits.parse()) {
            ("", Ok(token)) => Self::Single(token),
            ("offer-", Ok(token)) => Self::Offer(token),
            ("bundle-", Ok(token)) => Self::Bundle(token),
            ("bundled-", Ok(token)) => Self::Bundled(token),
            _ if last == "answers" => Self::Answers,
            _ => return None,
        };
        Some((inbox, reply_to))
    }

    pub(in crate::connect) fn at(self, inbox: &str) -> String {
        let (kind, token) = match self {
            Self::Single(token) => ("", token),
            Self::Offer(token) => ("offer-", token),
            Self::Bundle(token) => ("bundle-", token),
            Self::Bundled(token) => ("bundled-", token),
            Self::Answers => return [inbox, "answers"].concat(),
        };
        [inbox, kind, itoa::Buffer::new().format(token)].concat()
    }
}

pub(super) fn add_frame(bundle: &mut Vec<u8>, token: u64, payload: &[u8]) {
    bundle.extend_from_slice(&token.to_le_bytes());
    bundle.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    bundle.extend_from_slice(payload);
}

/// Tokens and payloads, as far as they are whole; nothing is copied.
pub(in crate::connect) fn frames(mut bundle: Bytes) -> impl Iterator<Item = (u64, Bytes)> {
    std::iter::from_fn(move || {
        let (token, length) = (bundle.try_get_u64_le().ok()?, bundle.try_get_u32_le().ok()? as usize);
        (length <= bundle.len()).then(|| (token, bundle.split_to(length)))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn bytes_and_subjects_stay_as_released() {
        let mut bundle = Vec::new();
        add_frame(&mut bundle, 258, b"hi");
        assert_eq!(bundle, b"\x02\x01\0\0\0\0\0\0\x02\0\0\0hi");
        for (reply_to, subject) in [
            (ReplyTo::Single(7), "in.x.7"),
            (ReplyTo::Offer(7), "in.x.offer-7"),
            (ReplyTo::Bundle(7), "in.x.bundle-7"),
            (ReplyTo::Bundled(7), "in.x.bundled-7"),
            (ReplyTo::Answers, "in.x.answers"),
        ] {
            assert_eq!((&*reply_to.at("in.x."), ReplyTo::of(subject)), (subject, Some(("in.x.", reply_to))));
        }
    }

    proptest! {
        #[test]
        fn a_bundle_cut_anywhere_gives_the_frames_that_are_whole(sent: Vec<(u64, Vec<u8>)>, cut in 0..4000_usize) {
            let (mut bundle, mut whole) = (Vec::new(), Vec::new());
            for (token, payload) in sent {
                add_frame(&mut bundle, token, &payload);
                whole.extend((bundle.len() <= cut).then(|| (token, Bytes::from(payload))));
            }
            bundle.truncate(cut);
            prop_assert_eq!(frames(bundle.into()).collect::<Vec<_>>(), whole);
        }

        #[test]
        fn anything_is_read_without_a_panic(bytes: Vec<u8>, subject in "\\PC{0,9}\\.?(bundled?-)?\\PC{0,22}") {
            prop_assert!(frames(bytes.clone().into()).count() <= bytes.len() / FRAME_HEAD_BYTES);
            prop_assert!(ReplyTo::of(&subject).is_none_or(|(inbox, _)| subject.starts_with(inbox)));
        }
    }
}
