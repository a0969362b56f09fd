//! A listener's protocol state: its subscriptions, outstanding PINGs and unsent bytes. Does no I/O.
//!
//! The server replies to PINGs in order, so each PONG confirms everything sent before the matching PING. Subscriptions
//! are restored on reconnect. Each `SUB` is followed by a PING, which shows whether the server accepted it.
//!
//! A *sid* is a subscription's ID in the NATS protocol.

use std::collections::{BTreeMap, HashMap, VecDeque};

use bytes::Bytes;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

use super::age_bound::AgeBound;
use crate::connect::raw::protocol::{RawMessage, SubscriptionError};
use crate::types::{AdmissionBudget, BootClock, BudgetPermit, Clock, OVERLOADED_HEADER, Time};

/// Largest message count that servers accept in `UNSUB`. A larger count unsubscribes immediately.
const UNSUB_COUNT_MAX: u64 = 999_999_999;
/// Bounds the publish buffer, because the listener does not read while it writes.
const UNSENT_MAX_BYTES: usize = 256 * 1024;
/// Maximum number of unanswered age probes.
const AGE_PROBES_MAX: usize = 64;

/// All subscriptions of one listener.
#[derive(Default)]
pub(super) struct ListenerSubscriptions {
    /// Whether messages arrive only on request. They then need no admission.
    pub(super) is_pulled: bool,
    last_sid: u64,
    by_sid: HashMap<u64, SubscriptionState>,
    /// The server's error for each subscription that it rejected or removed, until it accepts a retry.
    lost: BTreeMap<u64, String>,
    connected: bool,
    /// Bytes to send, in order. Empty while disconnected.
    unsent: Vec<u8>,
    /// Purpose of each outstanding PING, oldest first.
    round_trips: VecDeque<PingPurpose>,
    pub(super) age_bound: AgeBound,
    /// Flush requests deferred until the next connection.
    deferred_flushes: Vec<oneshot::Sender<()>>,
}

/// The operation that a PONG confirms.
enum PingPurpose {
    /// The server is alive.
    Keepalive,
    /// All messages that the server had at this time, when the PING was queued, have arrived.
    Age(Time),
    /// The server has accepted this subscription, unless an error came first.
    Subscribe(u64),
    /// All earlier subscriptions are active.
    Flush(oneshot::Sender<()>),
    /// The server has processed this subscription's `UNSUB`, and all messages sent before that have arrived.
    Unsubscribe(u64),
}

struct SubscriptionState {
    subject: String,
    queue: Option<String>,
    sender: mpsc::Sender<BufferedMessage>,
    /// Messages received on the current connection. The server's count also restarts on each connection.
    received: u64,
    /// Whether the server has yet to accept or reject the last `SUB`.
    is_pending: bool,
    auto_unsubscribe: Option<AutoUnsubscribe>,
}

/// A pending auto-unsubscribe. The subscription ends after `final_count` messages, or later if more were already in
/// flight.
struct AutoUnsubscribe {
    final_count: u64,
    /// Whether the server has confirmed the `UNSUB`.
    is_confirmed: bool,
}

impl SubscriptionState {
    fn sub_line(&self, sid: u64) -> String {
        match &self.queue {
            Some(queue) => format!("SUB {} {queue} {sid}\r\n", self.subject),
            None => format!("SUB {} {sid}\r\n", self.subject),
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
    ) -> (u64, mpsc::Receiver<BufferedMessage>) {
        self.last_sid += 1;
        let (sender, messages) = mpsc::channel(capacity);
        let subject = subject.to_owned();
        let queue = queue.map(str::to_owned);
        let subscription =
            SubscriptionState { subject, queue, sender, received: 0, is_pending: false, auto_unsubscribe: None };

        self.by_sid.insert(self.last_sid, subscription);
        self.send_sub(self.last_sid);
        (self.last_sid, messages)
    }

    fn send_sub(&mut self, sid: u64) {
        let Some(subscription) = self.by_sid.get_mut(&sid) else { return };

        subscription.received = 0;
        subscription.is_pending = true;

        let line = subscription.sub_line(sid);
        self.queue_line(&line);
        self.round_trip(PingPurpose::Subscribe(sid));
    }

    /// Handles a server error, which may report the loss of subscriptions.
    pub(super) fn on_error(&mut self, error: &str) {
        let sids: Vec<u64> = match (SubscriptionError::parse(error), self.round_trips.front()) {
            (Some(SubscriptionError::Denied(subject)), _) => {
                self.by_sid.iter().filter(|(_, state)| state.subject == subject).map(|(sid, _)| *sid).collect()
            }
            (Some(SubscriptionError::TooMany), Some(PingPurpose::Subscribe(sid))) => vec![*sid],
            _ => return,
        };

        for sid in sids {
            match self.by_sid.get_mut(&sid) {
                Some(subscription) if subscription.auto_unsubscribe.is_none() => {
                    subscription.is_pending = false;
                    self.lost.insert(sid, error.to_owned());
                }
                // It would never receive its last messages.
                _ => self.remove(sid),
            }
        }
    }

    /// Makes the lost subscriptions again.
    pub(super) fn retry_lost(&mut self) {
        let is_idle = |sid: &u64| self.by_sid.get(sid).is_some_and(|subscription| !subscription.is_pending);
        let sids: Vec<u64> = self.lost.keys().copied().filter(is_idle).collect();
        sids.into_iter().for_each(|sid| self.send_sub(sid));
    }

    /// The subject and the server's error of each lost subscription.
    pub(super) fn lost(&self) -> impl Iterator<Item = (&str, &str)> {
        self.lost.iter().filter_map(|(sid, error)| Some((self.by_sid.get(sid)?.subject.as_str(), error.as_str())))
    }

    /// Queues a message. Returns false if disconnected or the buffer is full.
    pub(super) fn publish(&mut self, head: &[u8], payload: &[u8]) -> bool {
        let is_queued = self.connected && self.unsent.len() < UNSENT_MAX_BYTES;
        if is_queued {
            [head, payload, b"\r\n"].iter().for_each(|part| self.unsent.extend_from_slice(part));
        }

        is_queued
    }

    /// Unsubscribes immediately.
    pub(super) fn remove(&mut self, sid: u64) {
        self.lost.remove(&sid);

        if self.by_sid.remove(&sid).is_some() {
            self.queue_line(&format!("UNSUB {sid}\r\n"));
        }
    }

    /// Unsubscribes after `extra_messages` more. `UNSUB` takes a total, which the server counts from the `SUB` just as
    /// `received` does, so both sides agree on the last message.
    pub(super) fn end_after(&mut self, sid: u64, extra_messages: u64) {
        if self.lost.contains_key(&sid) {
            return self.remove(sid);
        }

        let Some(subscription) = self.by_sid.get_mut(&sid) else { return };

        let final_count = subscription.received + extra_messages;
        let (final_count, line) = match final_count <= UNSUB_COUNT_MAX {
            true => (final_count, format!("UNSUB {sid} {final_count}\r\n")),
            // The server cannot count that far, so unsubscribe now. In-flight messages still arrive before the PONG.
            false => (subscription.received, format!("UNSUB {sid}\r\n")),
        };

        subscription.auto_unsubscribe = Some(AutoUnsubscribe { final_count, is_confirmed: false });
        self.queue_line(&line);
        self.round_trip(PingPurpose::Unsubscribe(sid));
    }

    /// Delivers a message to its subscription. Returns false if it was dropped because the buffer is full.
    pub(super) fn deliver(&mut self, sid: u64, message: RawMessage) -> bool {
        // The subscription may have just been removed.
        let Some(subscription) = self.by_sid.get_mut(&sid) else { return true };

        subscription.received += 1;
        let (message, memory) = if self.is_pulled { (message, None) } else { admit(message) };
        let sent_after = self.age_bound.sent_after(|| BootClock.now());
        let message = BufferedMessage { message, sent_after, _memory: memory };
        let delivered = !matches!(subscription.sender.try_send(message), Err(TrySendError::Full(_)));

        self.remove_if_ended(sid);
        delivered
    }

    fn remove_if_ended(&mut self, sid: u64) {
        let has_ended = |subscription: &SubscriptionState| {
            subscription.auto_unsubscribe.as_ref().is_some_and(|auto_unsubscribe| {
                auto_unsubscribe.is_confirmed && subscription.received >= auto_unsubscribe.final_count
            })
        };

        if self.by_sid.get(&sid).is_some_and(has_ended) {
            self.by_sid.remove(&sid);
        }
    }

    /// Restores all subscriptions and deferred flushes on a new connection.
    pub(super) fn connected(&mut self) {
        self.connected = true;
        self.by_sid.retain(|_, subscription| {
            subscription
                .auto_unsubscribe
                .as_ref()
                .is_none_or(|auto_unsubscribe| subscription.received < auto_unsubscribe.final_count)
        });

        let mut sids: Vec<u64> = self.by_sid.keys().copied().collect();
        sids.sort_unstable();

        for sid in sids {
            let Some(subscription) = self.by_sid.get_mut(&sid) else { continue };

            let ending = subscription.auto_unsubscribe.take();
            let extra_messages = ending.map(|ending| ending.final_count - subscription.received);
            self.send_sub(sid);

            if let Some(extra_messages) = extra_messages {
                self.end_after(sid, extra_messages);
            }
        }

        for waiter in std::mem::take(&mut self.deferred_flushes) {
            self.round_trip(PingPurpose::Flush(waiter));
        }
    }

    /// Discards per-connection state. Pending flushes carry over to the next connection.
    pub(super) fn disconnected(&mut self) {
        self.connected = false;
        self.unsent.clear();

        let unconfirmed = self.round_trips.drain(..).filter_map(|purpose| match purpose {
            PingPurpose::Flush(waiter) => Some(waiter),
            PingPurpose::Keepalive | PingPurpose::Age(_) | PingPurpose::Subscribe(_) | PingPurpose::Unsubscribe(_) => {
                None
            }
        });

        self.deferred_flushes.extend(unconfirmed);
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected
    }

    /// Signals `waiter` once all earlier subscriptions are active, on this connection or a later one.
    pub(super) fn flush(&mut self, waiter: oneshot::Sender<()>) {
        if self.connected {
            self.round_trip(PingPurpose::Flush(waiter));
        } else {
            self.deferred_flushes.retain(|waiter| !waiter.is_closed());
            self.deferred_flushes.push(waiter);
        }
    }

    /// Sends a keepalive PING.
    pub(super) fn send_keepalive(&mut self) {
        self.round_trip(PingPurpose::Keepalive);
    }

    /// Sends a PING that bounds the age of the messages behind its PONG.
    pub(super) fn send_age_probe(&mut self, now: Time) {
        let pending = self.round_trips.iter().filter(|purpose| matches!(purpose, PingPurpose::Age(_))).count();
        if pending < AGE_PROBES_MAX {
            self.round_trip(PingPurpose::Age(now));
        }
    }

    fn round_trip(&mut self, purpose: PingPurpose) {
        if self.connected {
            self.queue_line("PING\r\n");
            self.round_trips.push_back(purpose);
        }
    }

    /// Handles a PONG, which completes the oldest round trip.
    pub(super) fn on_pong(&mut self, now: Time) {
        match self.round_trips.pop_front() {
            // The caller may have stopped waiting.
            Some(PingPurpose::Flush(waiter)) => _ = waiter.send(()),
            Some(PingPurpose::Subscribe(sid)) => {
                if self.by_sid.get_mut(&sid).is_some_and(|subscription| std::mem::take(&mut subscription.is_pending)) {
                    self.lost.remove(&sid);
                }
            }
            Some(PingPurpose::Unsubscribe(sid)) => {
                if let Some(auto_unsubscribe) =
                    self.by_sid.get_mut(&sid).and_then(|subscription| subscription.auto_unsubscribe.as_mut())
                {
                    auto_unsubscribe.is_confirmed = true;
                }

                self.remove_if_ended(sid);
            }
            Some(PingPurpose::Age(queued_at)) => self.age_bound.record_reply(queued_at, now),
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

/// A message in a subscription's buffer.
pub(super) struct BufferedMessage {
    pub(super) message: RawMessage,
    /// The server received the message after this time.
    pub(super) sent_after: Time,
    pub(super) _memory: Option<BudgetPermit>,
}

/// Counts the message against the admission budget. Returns it, or a marked copy without content if it does not fit.
///
/// The listener cannot stop reading when the budget is full, because the server would disconnect it and discard
/// requests without a response. It drops the payload instead, and the reader responds with `overloaded`.
fn admit(message: RawMessage) -> (RawMessage, Option<BudgetPermit>) {
    let address_bytes = message.subject.len() + message.reply.as_ref().map_or(0, Bytes::len);
    match AdmissionBudget::process().admit_message(address_bytes, message.headers.len() + message.payload.len()) {
        Ok(permit) => (message, Some(permit)),
        Err(permit) => {
            // Copied, because a slice would keep the whole read buffer alive.
            let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
            let subject = copy(&message.subject);
            let reply = message.reply.as_ref().map(copy);
            let headers = format!("NATS/1.0\r\n{OVERLOADED_HEADER}: 1\r\n\r\n").into();

            (RawMessage { subject, reply, headers, payload: Bytes::new() }, Some(permit))
        }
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

    fn sent(subscriptions: &mut ListenerSubscriptions) -> String {
        String::from_utf8(subscriptions.take_unsent()).unwrap()
    }

    #[test]
    fn auto_unsubscribe_ends_at_the_servers_count_across_reconnects() {
        let mut subscriptions = ListenerSubscriptions::default();
        let (sid, mut messages) = subscriptions.add("ring.get", Some("group"), 8);
        assert_eq!(sent(&mut subscriptions), "", "there is no server yet");
        subscriptions.connected();
        assert_eq!(sent(&mut subscriptions), "SUB ring.get group 1\r\nPING\r\n");
        assert!(subscriptions.deliver(sid, message()) && subscriptions.deliver(sid, message()));
        subscriptions.end_after(sid, 3);
        assert_eq!(sent(&mut subscriptions), "UNSUB 1 5\r\nPING\r\n");
        assert!(subscriptions.deliver(sid, message()));

        subscriptions.disconnected();
        subscriptions.connected();
        assert_eq!(sent(&mut subscriptions), "SUB ring.get group 1\r\nPING\r\nUNSUB 1 2\r\nPING\r\n");
        subscriptions.on_pong(Time::ZERO);
        subscriptions.on_pong(Time::ZERO);
        assert!(subscriptions.deliver(sid, message()) && subscriptions.deliver(sid, message()));
        let received = std::iter::from_fn(|| messages.try_recv().ok()).count();
        assert!(received == 5 && messages.is_closed(), "{received}");
        subscriptions.remove(sid);
        assert_eq!(sent(&mut subscriptions), "", "it has ended by itself");
    }

    /// More messages were in flight than the `UNSUB` count allows for.
    #[test]
    fn auto_unsubscribe_delivers_messages_already_in_flight() {
        let mut subscriptions = ListenerSubscriptions::default();
        let (sid, mut messages) = subscriptions.add("ring.get", Some("group"), 8);
        subscriptions.connected();
        subscriptions.on_pong(Time::ZERO);
        subscriptions.end_after(sid, 1);

        for _ in 0..4 {
            assert!(subscriptions.deliver(sid, message()));
        }

        subscriptions.on_pong(Time::ZERO);
        assert_eq!(std::iter::from_fn(|| messages.try_recv().ok()).count(), 4);
        assert!(messages.is_closed());
    }

    #[test]
    fn count_above_the_server_limit_unsubscribes_immediately() {
        let mut subscriptions = ListenerSubscriptions::default();
        let (sid, mut messages) = subscriptions.add("ring.get", None, 8);
        subscriptions.connected();
        subscriptions.on_pong(Time::ZERO);
        subscriptions.end_after(sid, UNSUB_COUNT_MAX + 1);
        assert!(sent(&mut subscriptions).ends_with("UNSUB 1\r\nPING\r\n"));
        assert!(subscriptions.deliver(sid, message()));

        subscriptions.on_pong(Time::ZERO);
        assert!(messages.try_recv().is_ok() && messages.try_recv().is_err() && messages.is_closed());
    }

    #[test]
    fn overflow_is_reported_as_dropped_and_counts_towards_the_limit() {
        let mut subscriptions = ListenerSubscriptions::default();
        let (sid, mut messages) = subscriptions.add("slow", None, 1);
        subscriptions.connected();
        subscriptions.on_pong(Time::ZERO);
        subscriptions.end_after(sid, 2);
        subscriptions.on_pong(Time::ZERO);
        assert!(subscriptions.deliver(sid, message()) && !subscriptions.deliver(sid, message()));
        assert!(messages.try_recv().is_ok() && messages.try_recv().is_err() && messages.is_closed());
    }

    #[test]
    fn only_lost_subscriptions_are_retried_until_the_server_accepts_them() {
        let mut subscriptions = ListenerSubscriptions::default();
        subscriptions.connected();
        let _receivers = ["a", "b", "c"].map(|subject| subscriptions.add(subject, None, 1));
        let lost = |subscriptions: &ListenerSubscriptions| -> String {
            subscriptions.lost().map(|(subject, _)| subject).collect()
        };
        subscriptions.on_pong(Time::ZERO);
        subscriptions.on_pong(Time::ZERO);
        subscriptions.on_error("maximum subscriptions exceeded");
        subscriptions.on_pong(Time::ZERO);
        subscriptions.on_error(r#"Permissions Violation for Subscription to "a" (sid "1")"#);
        subscriptions.on_error(r#"Permissions Violation for Publish to "b""#);
        assert_eq!(lost(&subscriptions), "ac");

        sent(&mut subscriptions);
        subscriptions.retry_lost();
        subscriptions.retry_lost();
        assert_eq!(sent(&mut subscriptions), "SUB a 1\r\nPING\r\nSUB c 3\r\nPING\r\n");
        subscriptions.on_error(r#"Permissions Violation for Subscription to "a""#);
        subscriptions.on_pong(Time::ZERO);
        subscriptions.on_pong(Time::ZERO);
        assert_eq!(lost(&subscriptions), "a");
    }

    #[test]
    fn flush_completes_on_the_next_connection_after_a_disconnect() {
        let mut subscriptions = ListenerSubscriptions::default();
        let (waiter, mut flushed) = oneshot::channel();
        subscriptions.flush(waiter);
        subscriptions.connected();
        subscriptions.send_keepalive();
        assert_eq!((sent(&mut subscriptions).as_str(), subscriptions.pending_keepalives()), ("PING\r\nPING\r\n", 1));

        subscriptions.disconnected();
        assert!(flushed.try_recv().is_err());

        subscriptions.connected();
        assert_eq!((sent(&mut subscriptions).as_str(), subscriptions.pending_keepalives()), ("PING\r\n", 0));

        subscriptions.on_pong(Time::ZERO);
        assert!(flushed.try_recv().is_ok());
    }
}
