//! A subscription on a real NATS connection that is bounded and can be ended without losing messages.
//!
//! Lossless ending relies on the client and server agreeing on the message count, so queue subscriptions are recreated
//! after a reconnect. Start at `BoundedSubscription::poll_next`.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use async_nats::connection::State;
use async_nats::{Client, Subject, Subscriber};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use tokio::sync::watch;
use tokio::task::coop::has_budget_remaining;
use tokio::task::unconstrained;

use super::round_trips::RoundTripWatch;
use super::{NatsBus, from_nats};
use crate::connect::{Bundler, NOP_HEADER, RequestBundle, SEND_TIMEOUT};
use crate::rpc::wire::envelope::{CallHead, open as open_envelope, seal};
use crate::rpc::wire::subject::Intent;
use crate::rpc::wire::{BusError, Headers, Message, Source, Subscription, reply_subject, subject};
use crate::types::{AdmissionBudget, BootClock, BudgetPermit, BudgetShare, Clock, OVERLOADED_HEADER, Time};

/// The memory of a queued bundle, apart from its payload.
const QUEUED_BUNDLE_BYTES: usize = 512;

pub(super) async fn open(
    bus: &NatsBus,
    subject: &str,
    queue: Option<&str>,
    capacity: usize,
) -> Result<Subscription, BusError> {
    let spec = SubscriptionSpec {
        client: bus.connection.client().clone(),
        subject: subject.into(),
        queue: queue.map(str::to_owned),
    };

    let sent_after = BootClock.now();
    let (subscriber, connects) = spec.subscribe().await?;
    let bundler = subject::is_single_node_pattern(subject).then(|| bus.bundler().clone());

    let senders = match queue {
        Some(subject::QUEUE) => Senders::PlainClients,
        _ if bundler.is_some() => Senders::NodesAndRouters,
        _ => Senders::Other,
    };

    let dropped = Arc::clone(&bus.dropped);
    let unread = UnreadBuffer {
        messages: VecDeque::new(),
        capacity,
        dropped,
        bundler,
        senders,
        keeps_bundles: false,
        sent_after,
    };

    let round_trips = matches!(senders, Senders::PlainClients).then(|| bus.round_trips.watch(&bus.connection));
    let link_changed = next_link_change(bus.connection.connected());
    Ok(Box::new(BoundedSubscription {
        subscriber,
        spec,
        connects,
        link_changed,
        resubscribing: None,
        unread,
        received: 0,
        round_trips,
        last_sent_after: sent_after,
        unsubscribe_state: UnsubscribeState::Subscribed,
    }))
}

/// The parameters needed to create or recreate a subscription.
#[derive(Clone)]
struct SubscriptionSpec {
    client: Client,
    subject: Subject,
    queue: Option<String>,
}

impl SubscriptionSpec {
    /// Subscribes. Also returns the client's connect count from just before.
    async fn subscribe(&self) -> Result<(Subscriber, u64), BusError> {
        let connects = self.connects();
        let client = &self.client;
        let subject = self.subject.clone();

        let subscribe = async {
            match &self.queue {
                Some(queue) => client.queue_subscribe(subject, queue.clone()).await,
                None => client.subscribe(subject).await,
            }
            .map_err(|error| BusError::Client(error.to_string()))
        };

        let subscriber = tokio::time::timeout(SEND_TIMEOUT, subscribe).await.unwrap_or(Err(BusError::Disconnected))?;
        Ok((subscriber, connects))
    }

    fn is_connected(&self) -> bool {
        self.client.connection_state() == State::Connected
    }

    fn connects(&self) -> u64 {
        self.client.statistics().connects.load(Ordering::Relaxed)
    }
}

/// Completes when the connection goes up or down.
fn next_link_change(mut connected: watch::Receiver<bool>) -> BoxFuture<'static, watch::Receiver<bool>> {
    Box::pin(async move {
        // A closed channel means that the connection was dropped, so it will never change again.
        if connected.changed().await.is_err() {
            std::future::pending::<()>().await;
        }

        connected
    })
}

/// A subscription that drops messages beyond its capacity.
///
/// The client has only one bound for all subscriptions. This per-subscription bound is applied when the reader polls,
/// by draining everything that has arrived. An intermediate task would add a wake-up per message.
struct BoundedSubscription {
    subscriber: Subscriber,
    spec: SubscriptionSpec,
    /// The client's connect count when `subscriber` was created.
    connects: u64,
    link_changed: BoxFuture<'static, watch::Receiver<bool>>,
    resubscribing: Option<BoxFuture<'static, Result<(Subscriber, u64), BusError>>>,
    unread: UnreadBuffer,
    /// Messages taken from `subscriber`, including those dropped for lack of capacity.
    received: u64,
    unsubscribe_state: UnsubscribeState,
    /// Set if the age of the messages matters.
    round_trips: Option<RoundTripWatch>,
    /// The server received the last message that was read after this time.
    last_sent_after: Time,
}

/// Progress of a lossless unsubscribe.
enum UnsubscribeState {
    Subscribed,
    /// Unsubscribe after this many more messages; not yet passed to the client.
    After(u64),
    /// The client has been given the final message count.
    Requested,
}

impl BoundedSubscription {
    /// Recreates the subscription after a reconnect. The server restarts its message count from zero but the client
    /// does not, which would make a lossless unsubscribe impossible. Done immediately, while other clients are still
    /// reconnecting.
    fn resubscribe_if_outdated(&mut self, cx: &mut Context<'_>) {
        if matches!(self.unsubscribe_state, UnsubscribeState::Requested) {
            return;
        }

        if self.resubscribing.is_none() && self.is_outdated() {
            let spec = self.spec.clone();
            self.resubscribing = Some(Box::pin(async move { spec.subscribe().await }));
        }

        let Some(Poll::Ready(result)) =
            self.resubscribing.as_mut().map(|resubscribing| resubscribing.as_mut().poll(cx))
        else {
            return;
        };

        self.resubscribing = None;

        // A failure means that the connection is down again; the next reconnect retries.
        if let Ok((new_subscriber, connects)) = result {
            let mut old = std::mem::replace(&mut self.subscriber, new_subscriber);
            self.connects = connects;
            self.received = 0;

            // Sent directly after the new subscription. If the client's queue is full, dropping `old` unsubscribes too.
            let _ = unconstrained(old.unsubscribe()).now_or_never();
            drain_all_ready(&mut old, cx, |message| self.unread.add(message));
            self.unread.sent_after = BootClock.now();
        }
    }

    /// Whether this is a queue subscription that predates the last reconnect.
    fn is_outdated(&self) -> bool {
        self.spec.queue.is_some() && self.spec.connects() != self.connects
    }

    /// Advances a lossless unsubscribe. It uses unsubscribe-after, for which the server and client count messages
    /// exactly; a plain unsubscribe, or the client's own drain, drops messages in flight.
    fn advance_unsubscribe(&mut self, cx: &mut Context<'_>) {
        self.resubscribe_if_outdated(cx);
        let UnsubscribeState::After(extra_messages) = self.unsubscribe_state else { return };

        // A command issued while disconnected would reach the server after the reconnect has reset its count.
        if !self.spec.is_connected() || self.resubscribing.is_some() || self.is_outdated() {
            return;
        }

        let unread = &mut self.unread;
        let received = &mut self.received;
        drain_all_ready(&mut self.subscriber, cx, |message| {
            *received += 1;
            unread.add(message);
        });

        if unconstrained(self.subscriber.unsubscribe_after(self.received + extra_messages)).now_or_never().is_some() {
            self.unsubscribe_state = UnsubscribeState::Requested;
        }
    }

    /// Buffers the messages that have arrived. Returns whether the subscription has ended.
    fn buffer_ready(&mut self, cx: &mut Context<'_>) -> bool {
        let round_trip_start = self.round_trips.as_mut().map(|round_trips| round_trips.poll_latest(cx));
        let has_ended = drain_ready(&mut self.subscriber, cx, |message| {
            self.received += 1;
            self.unread.add(message);
        });

        // Without budget, messages from before the round trip may have been left behind.
        if let Some(started_at) = round_trip_start
            && has_budget_remaining()
        {
            self.unread.sent_after = self.unread.sent_after.max(started_at);
        }
        has_ended
    }
}

/// Passes ready messages to `on_message`, within the task's cooperative budget. Returns whether the subscription has
/// ended.
fn drain_ready(
    subscriber: &mut Subscriber,
    cx: &mut Context<'_>,
    mut on_message: impl FnMut(async_nats::Message),
) -> bool {
    loop {
        match Pin::new(&mut *subscriber).poll_next(cx) {
            Poll::Ready(Some(message)) => on_message(message),
            Poll::Ready(None) => return true,
            Poll::Pending => return false,
        }
    }
}

/// Drains all ready messages regardless of the task's budget: any left behind would be lost or not counted.
fn drain_all_ready(subscriber: &mut Subscriber, cx: &mut Context<'_>, mut on_message: impl FnMut(async_nats::Message)) {
    let drain = std::future::poll_fn(|cx| Poll::Ready(drain_ready(subscriber, cx, &mut on_message)));
    let _ = pin!(unconstrained(drain)).poll(cx);
}

/// The senders on a subscription's subject, which decide whether its messages need admission.
#[derive(Clone, Copy)]
enum Senders {
    PlainClients,
    /// A node's own subject. Calls need admission; replication, handoffs and probes never do.
    NodesAndRouters,
    Other,
}

impl Senders {
    /// Counts a client's request against the admission budget. If it does not fit, marks it and keeps only the parts
    /// that a rejection needs.
    fn admit(self, mut message: Message) -> (Message, Option<BudgetPermit>) {
        let is_call =
            || matches!(Intent::parse(subject::last_token(&message.subject)), Some(Intent::Call | Intent::Again));
        match self {
            Self::PlainClients => {}
            Self::NodesAndRouters if is_call() => {}
            Self::NodesAndRouters => {
                let permit = AdmissionBudget::process().charge_replication(message.payload.len());
                return (message, permit);
            }
            Self::Other => return (message, None),
        }

        let subject_bytes = message.subject.len() + message.reply.as_ref().map_or(0, String::len);
        let header_bytes: usize = message.headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        let admitted = AdmissionBudget::process().admit_message(subject_bytes, header_bytes + message.payload.len());

        let permit = admitted.unwrap_or_else(|permit| {
            message.headers = vec![(OVERLOADED_HEADER.to_owned(), "1".to_owned())];
            message.payload = match self {
                Self::NodesAndRouters => head_only(&message.payload),
                Self::PlainClients | Self::Other => Bytes::new(),
            };

            permit
        });

        (message, Some(permit))
    }
}

/// Copies a call without its payload. The head says in which form the caller expects the response.
fn head_only(call: &Bytes) -> Bytes {
    open_envelope::<CallHead>(call).and_then(|(head, _)| seal(&head, &[])).unwrap_or_default()
}

struct UnreadBuffer {
    /// Each message has the value that `sent_after` had when it was added.
    messages: VecDeque<(Message, Option<BudgetPermit>, Time)>,
    /// Every message that is still to be added reached the server after this time.
    sent_after: Time,
    senders: Senders,
    capacity: usize,
    dropped: Arc<AtomicU64>,
    /// Set if the subject accepts *bundles*: several requests packed into one NATS message.
    bundler: Option<Bundler>,
    /// Whether the reader splits bundles of calls itself.
    keeps_bundles: bool,
}

impl UnreadBuffer {
    /// Admits a bundle of calls as a whole. If it does not fit, it is split, and each call is admitted or rejected.
    fn admit_bundle(&self, message: &async_nats::Message) -> Option<BudgetPermit> {
        let is_call = subject::last_token(&message.subject) == Intent::Call.token();
        if !self.keeps_bundles || !is_call || self.messages.len() >= self.capacity {
            return None;
        }

        RequestBundle::parse(message.reply.as_ref()?, &message.payload)?;
        AdmissionBudget::process().try_reserve(BudgetShare::Incoming, QUEUED_BUNDLE_BYTES + message.payload.len())
    }

    fn add(&mut self, mut message: async_nats::Message) {
        let is_response = message.headers.as_ref().is_some_and(|headers| headers.get(NOP_HEADER).is_some());
        if is_response && reply_subject::is_internal(&message.subject) {
            return;
        }

        message.reply.take_if(|reply| !reply_subject::is_allowed(&message.subject, reply));

        if let Some(permit) = self.admit_bundle(&message) {
            return self.messages.push_back((from_nats(message), Some(permit), self.sent_after));
        }

        let mut push = |message| match self.messages.len() < self.capacity {
            true => {
                let (message, permit) = self.senders.admit(message);
                self.messages.push_back((message, permit, self.sent_after));
            }
            false => _ = self.dropped.fetch_add(1, Ordering::Relaxed),
        };

        if let Some(requests) = self.bundler.as_ref().and_then(|bundler| bundler.unbundle(&message)) {
            let subject = message.subject.as_str();
            return requests.for_each(|(reply, payload)| {
                push(Message { subject: subject.to_owned(), reply: Some(reply), headers: Headers::new(), payload });
            });
        }

        push(from_nats(message));
    }
}

impl Source for BoundedSubscription {
    fn let_go(&mut self, extra_messages: u64) {
        self.unsubscribe_state = UnsubscribeState::After(extra_messages);
        // Whatever cannot be done immediately is done on the reader's next poll.
        self.advance_unsubscribe(&mut Context::from_waker(Waker::noop()));
    }

    fn max_age(&self) -> Duration {
        BootClock.now().since(self.last_sent_after)
    }

    fn keep_bundles(&mut self) {
        self.unread.keeps_bundles = true;
    }
}

impl Stream for BoundedSubscription {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        let this = &mut *self;
        loop {
            this.advance_unsubscribe(cx);
            let ended = this.buffer_ready(cx);

            if let Some((message, _permit, sent_after)) = this.unread.messages.pop_front() {
                this.last_sent_after = sent_after;
                return Poll::Ready(Some(message));
            }

            if ended {
                return Poll::Ready(None);
            }

            // Wakes an idle reader on reconnect, then loops to renew the subscription and poll the new one.
            match this.link_changed.as_mut().poll(cx) {
                Poll::Ready(connected) => this.link_changed = next_link_change(connected),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}
