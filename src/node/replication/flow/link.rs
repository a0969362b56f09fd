//! Group commit on the link to one peer: decides when to send, and which appends share a message. Does no I/O.
//!
//! An idle link sends at once. On a busy link, partitions queue up, and the next *round* of messages carries everything
//! that they have by then. An *urgent* round leaves as soon as the previous one is answered. Any other round also waits
//! until `ROUND_INTERVAL` has passed.

use std::time::Duration;

use crate::types::Time;

/// How long an unanswered round holds back the next. A lost message or a distant peer therefore delays only the
/// partitions in that round.
pub(in crate::node::replication) const MAX_HOLD: Duration = Duration::from_millis(2);
/// The time between rounds that are not urgent. A crash loses the writes of this time and of one transmission, and the
/// documented bound for their sum is 10 ms. A timer can fire 1 ms late.
const ROUND_INTERVAL: Duration = Duration::from_millis(4);

/// The partitions of type `P` that have something to send to one peer. Each is queued at most once.
pub(in crate::node::replication) struct Link<P> {
    queued: Vec<P>,
    /// Whether a queued partition must not wait for `ROUND_INTERVAL`.
    is_urgent: bool,
    /// The end of the interval that began with the latest round. The link is *busy* until then.
    busy_until: Option<Time>,
    /// When the latest round was sent, until it has a reply.
    unanswered_since: Option<Time>,
    /// The send window is full, so nothing leaves before the next reply.
    is_blocked: bool,
}

impl<P> Default for Link<P> {
    fn default() -> Self {
        Self { queued: Vec::new(), is_urgent: false, busy_until: None, unanswered_since: None, is_blocked: false }
    }
}

impl<P> Link<P> {
    pub(in crate::node::replication) fn queue(&mut self, partition: P) {
        self.queued.push(partition);
    }

    /// Makes the round of the queued partitions urgent.
    pub(in crate::node::replication) fn mark_urgent(&mut self) {
        self.is_urgent = !self.queued.is_empty();
    }

    /// When the queued partitions may be sent if no reply arrives earlier. `None` if none may.
    fn sends_at(&self) -> Option<Time> {
        if self.queued.is_empty() || self.is_blocked {
            return None;
        }

        let hold_ends_at = self.unanswered_since.map_or(Time::ZERO, |since| since + MAX_HOLD);
        if self.is_urgent {
            return Some(hold_ends_at);
        }

        let interval_ends_at = self.busy_until.unwrap_or(Time::ZERO);
        Some(hold_ends_at.max(interval_ends_at))
    }

    /// When the link may next send, or stops being busy.
    pub(in crate::node::replication) fn wake_at(&self) -> Option<Time> {
        self.sends_at().into_iter().chain(self.busy_until).min()
    }

    /// Ends the interval if its time has come, and returns whether it did.
    pub(in crate::node::replication) fn end_interval(&mut self, now: Time) -> bool {
        self.busy_until.take_if(|until| *until <= now).is_some()
    }

    pub(in crate::node::replication) fn is_busy(&self) -> bool {
        self.busy_until.is_some()
    }

    /// Takes the partitions that may be sent now.
    pub(in crate::node::replication) fn take_due(&mut self, now: Time) -> Vec<P> {
        if self.sends_at().is_none_or(|at| at > now) {
            return Vec::new();
        }

        self.is_urgent = false;
        std::mem::take(&mut self.queued)
    }

    /// Takes back the partitions from `take_due` that did not fit the send window.
    pub(in crate::node::replication) fn defer(&mut self, partitions: impl Iterator<Item = P>) {
        self.queued.extend(partitions);
        self.is_blocked = !self.queued.is_empty();
        self.mark_urgent();
    }

    pub(in crate::node::replication) fn on_sent(&mut self, now: Time) {
        self.unanswered_since = Some(now);
        self.busy_until = Some(now + ROUND_INTERVAL);
    }

    /// Handles the reply to a message, or its failure.
    pub(in crate::node::replication) fn on_reply(&mut self, sent_at: Time) {
        self.unanswered_since.take_if(|since| *since <= sent_at);
        self.is_blocked = false;
    }

    pub(in crate::node::replication) fn is_idle(&self) -> bool {
        self.queued.is_empty() && self.unanswered_since.is_none() && !self.is_busy()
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
    fn an_idle_link_sends_at_once_and_a_busy_one_accumulates_for_an_interval() {
        let mut link = Link::default();
        link.queue(1);
        assert_eq!(link.take_due(at(10)), [1]);

        link.on_sent(at(10));
        link.queue(2);
        link.queue(3);
        link.on_reply(at(10));
        assert!(link.take_due(at(30)).is_empty());

        let interval_end = at(10) + ROUND_INTERVAL;
        assert_eq!(link.sends_at(), Some(interval_end));
        assert_eq!(link.take_due(interval_end), [2, 3]);
        assert!(!link.end_interval(at(30)) && !link.is_idle());
        assert!(link.end_interval(interval_end) && link.is_idle());
    }

    #[test]
    fn an_urgent_round_waits_only_for_the_reply_and_leaves_the_next_round_ordinary() {
        let mut link = Link::default();
        link.on_sent(at(10));
        link.queue(1);
        link.queue(2);
        link.mark_urgent();
        assert!(link.take_due(at(20)).is_empty());

        link.on_reply(at(10));
        assert_eq!(link.take_due(at(30)), [1, 2]);

        link.on_sent(at(30));
        link.on_reply(at(30));
        link.mark_urgent();
        link.queue(3);
        assert_eq!(link.sends_at(), Some(at(30) + ROUND_INTERVAL));
    }

    #[test]
    fn partitions_that_did_not_fit_the_window_leave_with_the_next_reply() {
        let mut link = Link::default();
        link.on_sent(at(10));
        link.defer([1].into_iter());
        assert_eq!(link.sends_at(), None);

        link.on_reply(at(10));
        assert_eq!(link.take_due(at(20)), [1]);
    }

    #[test]
    fn an_unanswered_round_holds_the_next_only_briefly_and_its_late_reply_releases_nothing() {
        let mut link = Link::default();
        link.on_sent(at(0));
        link.queue(1);
        link.mark_urgent();
        assert_eq!(link.sends_at(), Some(at(0) + MAX_HOLD));
        assert_eq!(link.take_due(at(2000)), [1]);

        link.on_sent(at(2000));
        link.queue(2);
        link.mark_urgent();
        link.on_reply(at(0));
        assert!(link.take_due(at(2100)).is_empty());
    }

    #[test]
    fn a_round_is_split_in_order_and_an_oversized_append_travels_alone() {
        let messages = split_into_messages(vec![4, 6, 1, 11, 2, 3], 10, |bytes| *bytes);
        assert_eq!(messages, [vec![4, 6], vec![1], vec![11], vec![2, 3]]);
    }
}
