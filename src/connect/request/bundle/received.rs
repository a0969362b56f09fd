//! Reads a bundle of requests in place, and queues their responses without building a reply subject for each.

use bytes::Buf;

use super::Bundler;
use super::wire::ReplyTo;

/// Iterates over the requests of a bundle, stopping at an incomplete frame.
pub(crate) struct RequestBundle<'a> {
    inbox: &'a str,
    frames: &'a [u8],
}

/// The destination of the response to a bundled request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BundledReply<'a> {
    /// The prefix of the sender's reply subjects, with its trailing dot.
    pub(crate) inbox: &'a str,
    pub(crate) token: u64,
}

impl<'a> RequestBundle<'a> {
    /// Returns `None` if the message with this reply subject is not a bundle.
    pub(crate) fn parse(reply: &'a str, payload: &'a [u8]) -> Option<Self> {
        let (inbox, ReplyTo::Bundle(_)) = ReplyTo::parse(reply)? else { return None };
        Some(Self { inbox, frames: payload })
    }
}

impl<'a> Iterator for RequestBundle<'a> {
    type Item = (BundledReply<'a>, &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let mut frames = self.frames;
        let token = frames.try_get_u64_le().ok()?;
        let length = frames.try_get_u32_le().ok()? as usize;
        let (request, rest) = frames.split_at_checked(length)?;

        self.frames = rest;
        Some((BundledReply { inbox: self.inbox, token }, request))
    }
}

impl BundledReply<'_> {
    pub(crate) fn subject(self) -> String {
        ReplyTo::Bundled(self.token).at(self.inbox)
    }
}

impl Bundler {
    /// Queues a response in a bundle for `inbox`. Returns false if the caller must send it singly.
    pub(crate) fn queue_response_to(&self, inbox: &str, token: u64, payload: &[u8]) -> bool {
        self.add_to_bundle(inbox, payload.len(), |bundle| bundle.add(token, payload)).is_some()
    }
}
