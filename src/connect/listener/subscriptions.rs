//! A listener's protocol state: its subscriptions, outstanding PINGs and unsent bytes. Does no I/O.
//!
//! The server replies to PINGs in order, so each PONG confirms everything sent before the matching PING. Subscriptions
//! are restored on reconnect.

use std::collections::{HashMap, VecDeque};

use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use super::protocol::RawMessage;

/// Largest message count that servers accept in `UNSUB`. A larger count unsubscribes immediately.
const UNSUB_COUNT_MAX: u64 = 999_999_999;
/// Bounds the publish buffer, because the listener does not read while it writes.
const UNSENT_MAX_BYTES: usize = 256 * 1024;

/// All subscriptions of one listener.
#[derive(Default)]
pub(super) struct ListenerSubscriptions {
    next: u64,
    known: HashMap<u64, SubscriptionState>,
    connected: bool,
    /// Bytes to send, in order. Empty while disconnected.
    unsent: Vec<u8>,
    /// Purpose of each outstanding PING, oldest first.
    round_trips: VecDeque<PingPurpose>,
    /// Flush requests deferred until the next connection.
    waiting: Vec<oneshot::Sender<()>>,
}

/// The operation that a PONG confirms.
enum PingPurpose {
    /// The server is alive.
    Keepalive,
    /// All earlier subscriptions are active.
    Flush(oneshot::Sender<()>),
    /// The server has processed this subscription's `UNSUB`, and all messages sent before that have arrived.
    Unsubscribe(u64),
}

struct SubscriptionState {
    subject: String,
    queue: Option<String>,
    to: mpsc::Sender<RawMessage>,
    /// Messages received on the current connection. The server's count also restarts on each connection.
    received: u64,
    end: Option<AutoUnsubscribe>,
}

/// A pending auto-unsubscribe. The subscription ends at message number `last`, or later if more messages were already
/// in flight.
struct AutoUnsubscribe {
    last: u64,
    /// Whether the server has confirmed the `UNSUB`.
    is_confirmed: bool,
}

impl SubscriptionState {
    fn line(&self, number: u64) -> String {
        match &self.queue {
            Some(queue) => format!("SUB {} {queue} {number}\r\n", self.subject),
            None => format!("SUB {} {number}\r\n", self.subject),
        }
    }
}

impl ListenerSubscriptions {
    /// Adds a subscription. Returns its ID and a receiver that buffers at most `capacity` messages.
    pub(super) fn add(
        &mut self,
        subject: &str,
        queue: Option<&str>,
        capacity: usize,
    ) -> (u64, mpsc::Receiver<RawMessage>) {
        self.next += 1;
        let (to, from) = mpsc::channel(capacity);
        let (subject, queue) = (subject.to_owned(), queue.map(str::to_owned));
        let interest = SubscriptionState { subject, queue, to, received: 0, end: None };
        self.queue_line(&interest.line(self.next));
        self.known.insert(self.next, interest);
        (self.next, from)
    }

    /// Queues a message. Returns false if disconnected or the buffer is full.
    pub(super) fn publish(&mut self, head: &str, payload: &[u8]) -> bool {
        let is_taken = self.connected && self.unsent.len() < UNSENT_MAX_BYTES;
        if is_taken {
            [head.as_bytes(), payload, b"\r\n"].iter().for_each(|part| self.unsent.extend_from_slice(part));
        }
        is_taken
    }

    /// Unsubscribes immediately.
    pub(super) fn remove(&mut self, number: u64) {
        if self.known.remove(&number).is_some() {
            self.queue_line(&format!("UNSUB {number}\r\n"));
        }
    }

    /// Unsubscribes after `more` further messages. The server and `received` count from the same start, so both sides
    /// agree on the last one.
    pub(super) fn end_after(&mut self, number: u64, more: u64) {
        let Some(interest) = self.known.get_mut(&number) else { return };
        let last = interest.received + more;
        let (last, line) = match last <= UNSUB_COUNT_MAX {
            true => (last, format!("UNSUB {number} {last}\r\n")),
            // In-flight messages still arrive before the PONG.
            false => (interest.received, format!("UNSUB {number}\r\n")),
        };
        interest.end = Some(AutoUnsubscribe { last, is_confirmed: false });
        self.queue_line(&line);
        self.round_trip(PingPurpose::Unsubscribe(number));
    }

    /// Delivers a message to its subscription. Returns false if it was dropped because the buffer is full.
    pub(super) fn deliver(&mut self, number: u64, message: RawMessage) -> bool {
        // The subscription may have just been removed.
        let Some(interest) = self.known.get_mut(&number) else { return true };
        interest.received += 1;
        let delivered = !matches!(interest.to.try_send(message), Err(TrySendError::Full(_)));
        self.end_if_over(number);
        delivered
    }

    fn end_if_over(&mut self, number: u64) {
        let is_over = |interest: &SubscriptionState| {
            interest.end.as_ref().is_some_and(|end| end.is_confirmed && interest.received >= end.last)
        };
        if self.known.get(&number).is_some_and(is_over) {
            self.known.remove(&number);
        }
    }

    /// Restores all subscriptions and deferred flushes on a new connection.
    pub(super) fn connected(&mut self) {
        self.connected = true;
        self.known.retain(|_, interest| interest.end.as_ref().is_none_or(|end| interest.received < end.last));
        let mut numbers: Vec<u64> = self.known.keys().copied().collect();
        numbers.sort_unstable();
        for number in numbers {
            let Some(interest) = self.known.get_mut(&number) else { continue };
            let received = std::mem::take(&mut interest.received);
            let (line, more) = (interest.line(number), interest.end.take().map(|end| end.last - received));
            self.queue_line(&line);
            if let Some(more) = more {
                self.end_after(number, more);
            }
        }
        for waiting in std::mem::take(&mut self.waiting) {
            self.round_trip(PingPurpose::Flush(waiting));
        }
    }

    /// Discards per-connection state. Pending flushes carry over to the next connection.
    pub(super) fn disconnected(&mut self) {
        self.connected = false;
        self.unsent.clear();
        let unsure = self.round_trips.drain(..).filter_map(|purpose| match purpose {
            PingPurpose::Flush(waiting) => Some(waiting),
            PingPurpose::Keepalive | PingPurpose::Unsubscribe(_) => None,
        });
        self.waiting.extend(unsure);
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected
    }

    /// Signals `waiting` once all earlier subscriptions are active, on this connection or a later one.
    pub(super) fn flush(&mut self, waiting: oneshot::Sender<()>) {
        if self.connected {
            self.round_trip(PingPurpose::Flush(waiting));
        } else {
            self.waiting.retain(|waiting| !waiting.is_closed());
            self.waiting.push(waiting);
        }
    }

    /// Sends a keepalive PING.
    pub(super) fn send_keepalive(&mut self) {
        self.round_trip(PingPurpose::Keepalive);
    }

    fn round_trip(&mut self, purpose: PingPurpose) {
        if self.connected {
            self.queue_line("PING\r\n");
            self.round_trips.push_back(purpose);
        }
    }

    /// Handles a PONG, which completes the oldest round trip.
    pub(super) fn on_pong(&mut self) {
        match self.round_trips.pop_front() {
            // The caller may have stopped waiting.
            Some(PingPurpose::Flush(waiting)) => _ = waiting.send(()),
            Some(PingPurpose::Unsubscribe(number)) => {
                if let Some(end) = self.known.get_mut(&number).and_then(|interest| interest.end.as_mut()) {
                    end.is_confirmed = true;
                }
                self.end_if_over(number);
            }
            Some(PingPurpose::Keepalive) | None => {}
        }
    }

    /// Number of outstanding keepalive PINGs. Other PINGs do not count, because any number of them may be in flight.
    pub(super) fn pending_keepalives(&self) -> usize {
        self.round_trips.iter().filter(|purpose| matches!(purpose, PingPurpose::Keepalive)).count()
    }

    /// Queues a protocol line. Does nothing while disconnected.
    pub(super) fn queue_line(&mut self, line: &str) {
        if self.connected {
            self.unsent.extend_from_slice(line.as_bytes());
        }
    }

    pub(super) fn take_unsent(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.unsent)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn message() -> RawMessage {
        let empty = Bytes::new;
        RawMessage { subject: empty(), reply: None, headers: empty(), payload: empty() }
    }

    fn sent(interests: &mut ListenerSubscriptions) -> String {
        String::from_utf8(interests.take_unsent()).unwrap()
    }

    #[test]
    fn auto_unsubscribe_ends_at_the_servers_count_across_reconnects() {
        let mut interests = ListenerSubscriptions::default();
        let (number, mut from) = interests.add("ring.get", Some("group"), 8);
        assert_eq!(sent(&mut interests), "", "there is no server yet");
        interests.connected();
        assert_eq!(sent(&mut interests), "SUB ring.get group 1\r\n");
        assert!(interests.deliver(number, message()) && interests.deliver(number, message()));
        interests.end_after(number, 3);
        assert_eq!(sent(&mut interests), "UNSUB 1 5\r\nPING\r\n");
        assert!(interests.deliver(number, message()));

        interests.disconnected();
        interests.connected();
        assert_eq!(sent(&mut interests), "SUB ring.get group 1\r\nUNSUB 1 2\r\nPING\r\n");
        interests.on_pong();
        assert!(interests.deliver(number, message()) && interests.deliver(number, message()));
        let received = std::iter::from_fn(|| from.try_recv().ok()).count();
        assert!(received == 5 && from.is_closed(), "{received}");
        interests.remove(number);
        assert_eq!(sent(&mut interests), "", "it has ended by itself");
    }

    /// More messages were in flight than the `UNSUB` count allows for.
    #[test]
    fn auto_unsubscribe_delivers_messages_already_in_flight() {
        let mut interests = ListenerSubscriptions::default();
        let (number, mut from) = interests.add("ring.get", Some("group"), 8);
        interests.connected();
        interests.end_after(number, 1);
        for _ in 0..4 {
            assert!(interests.deliver(number, message()));
        }
        interests.on_pong();
        assert_eq!(std::iter::from_fn(|| from.try_recv().ok()).count(), 4);
        assert!(from.is_closed());
    }

    #[test]
    fn count_above_the_server_limit_unsubscribes_immediately() {
        let mut interests = ListenerSubscriptions::default();
        let (number, mut from) = interests.add("ring.get", None, 8);
        interests.connected();
        interests.end_after(number, UNSUB_COUNT_MAX + 1);
        assert!(sent(&mut interests).ends_with("UNSUB 1\r\nPING\r\n"));
        assert!(interests.deliver(number, message()));
        interests.on_pong();
        assert!(from.try_recv().is_ok() && from.try_recv().is_err() && from.is_closed());
    }

    #[test]
    fn overflow_is_reported_as_dropped_and_counts_towards_the_limit() {
        let mut interests = ListenerSubscriptions::default();
        let (number, mut from) = interests.add("slow", None, 1);
        interests.connected();
        interests.end_after(number, 2);
        interests.on_pong();
        assert!(interests.deliver(number, message()) && !interests.deliver(number, message()));
        assert!(from.try_recv().is_ok() && from.try_recv().is_err() && from.is_closed());
    }

    #[test]
    fn flush_completes_on_the_next_connection_after_a_disconnect() {
        let mut interests = ListenerSubscriptions::default();
        let (waiting, mut in_force) = oneshot::channel();
        interests.flush(waiting);
        interests.connected();
        interests.send_keepalive();
        assert_eq!((sent(&mut interests).as_str(), interests.pending_keepalives()), ("PING\r\nPING\r\n", 1));
        interests.disconnected();
        assert!(in_force.try_recv().is_err());
        interests.connected();
        assert_eq!((sent(&mut interests).as_str(), interests.pending_keepalives()), ("PING\r\n", 0));
        interests.on_pong();
        assert!(in_force.try_recv().is_ok());
    }
}
