//! Group commit on the link to one peer: decides when to send, and which appends share a message. Does no I/O.
//!
//! An idle link sends at once. While it awaits a reply, partitions queue up, and the next *round* of messages carries
//! everything that they have by then.

use std::time::Duration;

use crate::types::Time;

/// How long an unanswered round holds back the next. A lost message or a distant peer therefore delays only the
/// partitions in that round.
pub(in crate::node::replication) const MAX_HOLD: Duration = Duration::from_millis(2);

/// The partitions of type `P` that have something to send to one peer. Each is queued at most once.
pub(in crate::node::replication) struct Link<P> {
    queued: Vec<P>,
    /// When the latest round was sent, until it has a reply.
    unanswered_since: Option<Time>,
    /// The send window is full, so nothing leaves before the next reply.
    is_blocked: bool,
}

impl<P> Default for Link<P> {
    fn default() -> Self {
        Self { queued: Vec::new(), unanswered_since: None, is_blocked: false }
    }
}

impl<P> Link<P> {
    pub(in crate::node::replication) fn queue(&mut self, partition: P) {
        self.queued.push(partition);
    }

    /// When the queued partitions may be sent if no reply arrives earlier. `None` if none may.
    pub(in crate::node::replication) fn sends_at(&self) -> Option<Time> {
        (!self.queued.is_empty() && !self.is_blocked)
            .then(|| self.unanswered_since.map_or(Time::ZERO, |since| since + MAX_HOLD))
    }

    /// Takes the partitions that may be sent now.
    pub(in crate::node::replication) fn take_due(&mut self, now: Time) -> Vec<P> {
        if self.sends_at().is_some_and(|at| at <= now) { std::mem::take(&mut self.queued) } else { Vec::new() }
    }

    /// Takes back the partitions from `take_due` that did not fit the send window.
    pub(in crate::node::replication) fn defer(&mut self, partitions: impl Iterator<Item = P>) {
        self.queued.extend(partitions);
        self.is_blocked = !self.queued.is_empty();
    }

    pub(in crate::node::replication) fn on_sent(&mut self, now: Time) {
        self.unanswered_since = Some(now);
    }

    /// Handles the reply to a message, or its failure.
    pub(in crate::node::replication) fn on_reply(&mut self, sent_at: Time) {
        self.unanswered_since.take_if(|since| *since <= sent_at);
        self.is_blocked = false;
    }

    pub(in crate::node::replication) fn is_idle(&self) -> bool {
        self.queued.is_empty() && self.unanswered_since.is_none()
    }
}

/// Splits a round into messages of at most `max_bytes`. A larger item gets a message of its own.
pub(in crate::node::replication) fn split_into_messages<T>(
    round: Vec<T>,
    max_bytes: usize,
    bytes_of: impl Fn(&T) -> usize,
) -> Vec<Vec<T>> {
    let mut messages = Vec::<Vec<T>>::new();
    let mut free_bytes = 0;
    for item in round {
        let bytes = bytes_of(&item);
        match messages.last_mut() {
            Some(message) if bytes <= free_bytes => message.push(item),
            _ => {
                messages.push(vec![item]);
                free_bytes = max_bytes;
            }
        }

        free_bytes = free_bytes.saturating_sub(bytes);
    }

    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(micros: u64) -> Time {
        Time::ZERO + Duration::from_micros(micros)
    }

    #[test]
    fn an_idle_link_sends_at_once_and_a_busy_one_accumulates_until_the_reply() {
        let mut link = Link::default();
        link.queue(1);
        assert_eq!(link.take_due(at(10)), [1]);

        link.on_sent(at(10));
        link.queue(2);
        link.queue(3);
        assert!(link.take_due(at(20)).is_empty());

        link.on_reply(at(10));
        assert_eq!(link.take_due(at(30)), [2, 3]);
        assert!(link.is_idle());
    }

    #[test]
    fn an_unanswered_round_holds_the_next_only_briefly_and_its_late_reply_releases_nothing() {
        let mut link = Link::default();
        link.on_sent(at(0));
        link.queue(1);
        assert_eq!(link.sends_at(), Some(at(0) + MAX_HOLD));
        assert_eq!(link.take_due(at(2000)), [1]);

        link.on_sent(at(2000));
        link.queue(2);
        link.on_reply(at(0));
        assert!(link.take_due(at(2100)).is_empty());
    }

    #[test]
    fn a_round_is_split_in_order_and_an_oversized_append_travels_alone() {
        let messages = split_into_messages(vec![4, 6, 1, 11, 2, 3], 10, |bytes| *bytes);
        assert_eq!(messages, [vec![4, 6], vec![1], vec![11], vec![2, 3]]);
    }
}
