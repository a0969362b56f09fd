//! A subscription on a real connection: bounded, had anew after a reconnect, and let go of without a loss.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};

use async_nats::connection::State;
use async_nats::{Client, Subject, Subscriber};
use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use tokio::sync::watch;
use tokio::task::unconstrained;

use super::{NatsBus, received};
use crate::connect::{Bundler, SEND_TIMEOUT};
use crate::rpc::{BusError, Headers, Message, Source, Subscription, subject};

pub(super) async fn open(
    bus: &NatsBus,
    subject: &str,
    queue: Option<&str>,
    capacity: usize,
) -> Result<Subscription, BusError> {
    let how = SubscriptionSpec {
        client: bus.connection.client().clone(),
        subject: subject.into(),
        queue: queue.map(str::to_owned),
    };
    let (from, connects) = how.subscribe().await?;
    let bundler = subject::is_of_one_node(subject).then(|| bus.bundler().clone());
    let unread = Unread { messages: VecDeque::new(), capacity, dropped: Arc::clone(&bus.dropped), bundler };
    let reconnected = changed(bus.connection.connected());
    Ok(Box::new(Bounded {
        from,
        how,
        connects,
        reconnected,
        renewing: None,
        unread,
        received: 0,
        leaving: Leaving::No,
    }))
}

/// How a subscription is had, and had again.
#[derive(Clone)]
struct SubscriptionSpec {
    client: Client,
    subject: Subject,
    queue: Option<String>,
}

impl SubscriptionSpec {
    /// The subscription, and how often the client had connected by then.
    async fn subscribe(&self) -> Result<(Subscriber, u64), BusError> {
        let connects = self.connects();
        let (client, subject) = (&self.client, self.subject.clone());
        let subscribe = async {
            match &self.queue {
                Some(queue) => client.queue_subscribe(subject, queue.clone()).await,
                None => client.subscribe(subject).await,
            }
            .map_err(|error| BusError::Client(error.to_string()))
        };
        let from = tokio::time::timeout(SEND_TIMEOUT, subscribe).await.unwrap_or(Err(BusError::Disconnected))?;
        Ok((from, connects))
    }

    fn is_connected(&self) -> bool {
        self.client.connection_state() == State::Connected
    }

    fn connects(&self) -> u64 {
        self.client.statistics().connects.load(Ordering::Relaxed)
    }
}

/// Ends when the connection has gone up or down.
fn changed(mut connected: watch::Receiver<bool>) -> BoxFuture<'static, watch::Receiver<bool>> {
    Box::pin(async move {
        // A closed channel says that the connection itself is gone: nothing will ever change again.
        if connected.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        connected
    })
}

/// A subscription that drops what arrives beyond its capacity.
///
/// The client bounds all subscriptions alike; this one bound is applied when the reader comes to read, by taking in
/// all that has arrived. A task in between would cost every message a wake-up.
struct Bounded {
    from: Subscriber,
    how: SubscriptionSpec,
    connects: u64,
    reconnected: BoxFuture<'static, watch::Receiver<bool>>,
    renewing: Option<BoxFuture<'static, Result<(Subscriber, u64), BusError>>>,
    unread: Unread,
    received: u64,
    leaving: Leaving,
}

/// How far a subscription is on its way out.
enum Leaving {
    No,
    /// This many more messages are wanted; not yet told to the client.
    After(u64),
    Told,
}

impl Bounded {
    /// After a reconnect the server counts a subscription's messages from zero and the client does not, and then it could
    /// not be let go of without a loss. So it is had anew at once, while the clients are still coming back themselves.
    fn renew(&mut self, cx: &mut Context<'_>) {
        if matches!(self.leaving, Leaving::Told) {
            return;
        }
        if self.renewing.is_none() && self.is_outdated() {
            let how = self.how.clone();
            self.renewing = Some(Box::pin(async move { how.subscribe().await }));
        }
        let Some(Poll::Ready(renewed)) = self.renewing.as_mut().map(|renewing| renewing.as_mut().poll(cx)) else {
            return;
        };
        self.renewing = None;
        // Where it failed the connection is away again: the next reconnect is the next occasion.
        if let Ok((fresh, connects)) = renewed {
            let mut old = std::mem::replace(&mut self.from, fresh);
            (self.connects, self.received) = (connects, 0);
            // Sent right behind the new one; where there is no room for it, dropping the old one asks for the same.
            let _ = unconstrained(old.unsubscribe()).now_or_never();
            take_in_all(&mut old, cx, |message| self.unread.add(message));
        }
    }

    /// Whether it is from before the last reconnect, and matters.
    fn is_outdated(&self) -> bool {
        self.how.queue.is_some() && self.how.connects() != self.connects
    }

    /// The server ends a subscription after a number of messages exactly, and the client counts along: an unsubscribe
    /// (and the client's own drain) drops what is in flight.
    fn leave(&mut self, cx: &mut Context<'_>) {
        self.renew(cx);
        let Leaving::After(more) = self.leaving else { return };
        // What the client is told while it is away reaches the server after the reconnect: behind a count from zero.
        if !self.how.is_connected() || self.renewing.is_some() || self.is_outdated() {
            return;
        }
        let (unread, received) = (&mut self.unread, &mut self.received);
        take_in_all(&mut self.from, cx, |message| {
            *received += 1;
            unread.add(message);
        });
        if unconstrained(self.from.unsubscribe_after(self.received + more)).now_or_never().is_some() {
            self.leaving = Leaving::Told;
        }
    }

    /// Takes in what has arrived; whether the subscription has ended.
    fn take_in(&mut self, cx: &mut Context<'_>) -> bool {
        let (unread, received) = (&mut self.unread, &mut self.received);
        take_in(&mut self.from, cx, |message| {
            *received += 1;
            unread.add(message);
        })
    }
}

/// What has arrived at a subscription, as far as the task's budget goes; whether it has ended.
fn take_in(from: &mut Subscriber, cx: &mut Context<'_>, mut each: impl FnMut(async_nats::Message)) -> bool {
    loop {
        match Pin::new(&mut *from).poll_next(cx) {
            Poll::Ready(Some(message)) => each(message),
            Poll::Ready(None) => return true,
            Poll::Pending => return false,
        }
    }
}

/// All that has arrived, whatever is left of the task's budget: what stayed behind would be lost, or not counted.
fn take_in_all(from: &mut Subscriber, cx: &mut Context<'_>, mut each: impl FnMut(async_nats::Message)) {
    let all = std::future::poll_fn(|cx| Poll::Ready(take_in(from, cx, &mut each)));
    let _ = pin!(unconstrained(all)).poll(cx);
}

struct Unread {
    messages: VecDeque<Message>,
    capacity: usize,
    dropped: Arc<AtomicU64>,
    /// Where bundles are taken.
    bundler: Option<Bundler>,
}

impl Unread {
    fn add(&mut self, message: async_nats::Message) {
        let mut keep = |message| match self.messages.len() < self.capacity {
            true => self.messages.push_back(message),
            false => _ = self.dropped.fetch_add(1, Ordering::Relaxed),
        };
        if let Some(requests) = self.bundler.as_ref().and_then(|bundler| bundler.unbundle(&message)) {
            let subject = message.subject.as_str();
            return requests.for_each(|(reply, payload)| {
                keep(Message { subject: subject.to_owned(), reply: Some(reply), headers: Headers::new(), payload });
            });
        }
        keep(received(message));
    }
}

impl Source for Bounded {
    fn let_go(&mut self, more: u64) {
        self.leaving = Leaving::After(more);
        // What cannot be done at once is done by the reader's next look.
        self.leave(&mut Context::from_waker(Waker::noop()));
    }
}

impl Stream for Bounded {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        let this = &mut *self;
        loop {
            this.leave(cx);
            let ended = this.take_in(cx);
            if let Some(message) = this.unread.messages.pop_front() {
                return Poll::Ready(Some(message));
            }
            if ended {
                return Poll::Ready(None);
            }
            // Whoever is idle when the connection comes back is woken to renew; what is renewed has to be looked at.
            match this.reconnected.as_mut().poll(cx) {
                Poll::Ready(connected) => this.reconnected = changed(connected),
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}
