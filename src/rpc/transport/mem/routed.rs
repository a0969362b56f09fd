//! A message as the in-memory switch passes it on, and its reply subject.

use tokio::time::Instant;

use crate::rpc::wire::Message;

/// Prefix of reply subjects; the inbox number follows.
pub(super) const INBOX_PREFIX: &str = "_INBOX.";

/// A message for a subscription, and when the switch received it.
#[derive(Debug)]
pub(super) struct Routed {
    pub(super) message: Message,
    pub(super) at: Instant,
}

/// The inbox number in a reply subject.
pub(super) fn inbox_of(subject: &str) -> Option<u64> {
    subject.strip_prefix(INBOX_PREFIX)?.parse().ok()
}
