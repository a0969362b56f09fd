//! Conformance tests for `Bus`, run against both the NATS bus and the in-memory fake.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use crate::common;

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use common::nats_server::NatsServer;
use futures::StreamExt;
use nats_ring::connect::{ConnectOptions, Connection, Connections};
use nats_ring::internals::rpc::mem::{MemBus, MemSwitch};
use nats_ring::internals::rpc::nats::NatsBus;
use nats_ring::internals::rpc::{Bus, Message, Subscription};
use nats_ring::rpc::{BusError, RequestError};

const TIMEOUT: Duration = Duration::from_secs(5);
const SHORT: Duration = Duration::from_millis(200);

/// A bus under test, with controls that the `Bus` trait lacks.
#[async_trait]
trait Fixture: Sized {
    async fn open() -> Self;
    /// The first connection.
    fn bus(&self) -> Arc<dyn Bus>;
    /// Another connection to the same network.
    async fn another(&self) -> Arc<dyn Bus>;
    /// Number of requests on the first connection that are awaiting a response.
    fn pending(&self) -> usize;
    /// Disconnects the first connection.
    async fn cut(&mut self);
}

struct NatsFixture {
    server: NatsServer,
    connection: Connection,
    bus: NatsBus,
}

#[async_trait]
impl Fixture for NatsFixture {
    async fn open() -> Self {
        let server = NatsServer::start();
        let connection = server.connect().await;
        let bus = NatsBus::new(connection.clone());

        Self { server, connection, bus }
    }

    fn bus(&self) -> Arc<dyn Bus> {
        Arc::new(self.bus.clone())
    }

    async fn another(&self) -> Arc<dyn Bus> {
        Arc::new(NatsBus::new(self.server.connect().await))
    }

    fn pending(&self) -> usize {
        self.bus.pending()
    }

    async fn cut(&mut self) {
        let mut connected = self.connection.connected();
        self.server.stop();
        tokio::time::timeout(TIMEOUT, connected.wait_for(|up| !up)).await.unwrap().unwrap();
    }
}

struct MemFixture {
    switch: MemSwitch,
    bus: MemBus,
}

#[async_trait]
impl Fixture for MemFixture {
    async fn open() -> Self {
        let switch = MemSwitch::new(1);
        let bus = switch.bus();
        Self { switch, bus }
    }

    fn bus(&self) -> Arc<dyn Bus> {
        Arc::new(self.bus.clone())
    }

    async fn another(&self) -> Arc<dyn Bus> {
        Arc::new(self.switch.bus())
    }

    fn pending(&self) -> usize {
        self.bus.pending()
    }

    async fn cut(&mut self) {
        self.bus.set_connected(false);
    }
}

fn message(subject: &str, payload: &str) -> Message {
    Message { subject: subject.to_owned(), payload: Bytes::copy_from_slice(payload.as_bytes()), ..Message::default() }
}

async fn next(subscription: &mut Subscription) -> Message {
    tokio::time::timeout(TIMEOUT, subscription.next()).await.expect("nothing came").expect("ended")
}

/// Subscribes, and waits until the server has registered the subscription.
async fn subscribe(bus: &Arc<dyn Bus>, subject: &str, queue: Option<&str>) -> Subscription {
    let subscription = bus.subscribe(subject, queue, 1024).await.unwrap();
    bus.flush().await.unwrap();
    subscription
}

/// Spawns a task that responds to every request with the request's headers and payload.
fn echo(bus: Arc<dyn Bus>, mut requests: Subscription) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            let Some(reply) = request.reply else { continue };
            let answer = Message { subject: reply, headers: request.headers, payload: request.payload, reply: None };
            bus.publish(answer).await.unwrap();
        }
    })
}

/// Flushes `bus`, then drains each subscription and returns its message count.
async fn arrived(bus: &Arc<dyn Bus>, subscriptions: &mut [Subscription]) -> Vec<usize> {
    bus.flush().await.unwrap();
    let mut counts = Vec::new();
    for subscription in subscriptions {
        let mut count = 0;
        while tokio::time::timeout(SHORT, subscription.next()).await.is_ok() {
            count += 1;
        }

        counts.push(count);
    }

    counts
}

mod suite;

macro_rules! conformance {
    ($($name:ident)*) => {
        mod real { $(#[tokio::test] async fn $name() { super::suite::$name(<super::NatsFixture as super::Fixture>::open().await).await })* }
        mod twin { $(#[tokio::test] async fn $name() { super::suite::$name(<super::MemFixture as super::Fixture>::open().await).await })* }
    };
}

conformance! {
    a_request_gets_its_own_answer_with_headers_and_bytes_unchanged
    a_request_nobody_listens_to_fails_at_once
    of_a_request_forwarded_to_nobody_nobody_is_told
    a_request_that_times_out_or_is_dropped_leaves_nothing_behind
    one_of_a_queue_group_gets_each_message_and_every_plain_subscriber_does
    messages_of_one_sender_arrive_in_order
    a_dropped_subscription_is_unsubscribed
    a_subscription_let_go_of_ends_after_so_many_more_at_the_most_and_loses_nothing
    messages_beyond_the_capacity_are_dropped_and_counted
    a_message_over_the_limit_is_refused_and_one_at_the_limit_is_not
    malformed_subjects_are_refused
    nothing_is_sent_while_disconnected
}

#[tokio::test]
async fn disconnect_after_sending_causes_a_timeout_and_subscriptions_are_restored() {
    let mut real = NatsFixture::open().await;
    let bus = real.bus();
    let mut requests = subscribe(&bus, "deaf", None).await;
    let caller = Arc::clone(&bus);
    let asking = tokio::spawn(async move { caller.request("deaf", Vec::new(), Bytes::new(), SHORT * 5).await });

    next(&mut requests).await;
    real.cut().await;
    assert_eq!(asking.await.unwrap(), Err(RequestError::Timeout("deaf".to_owned(), SHORT * 5)));

    real.server.start_again();
    let mut connected = real.connection.connected();
    tokio::time::timeout(TIMEOUT, connected.wait_for(|up| *up)).await.unwrap().unwrap();
    bus.flush().await.unwrap();
    bus.publish(message("deaf", "after")).await.unwrap();
    assert_eq!(next(&mut requests).await.payload, "after");
}

#[tokio::test]
async fn messages_dropped_by_the_client_buffer_are_counted() {
    let server = NatsServer::start();
    let options = ConnectOptions { subscription_capacity: 4, ..server.connect_options() };
    let receiver: Arc<dyn Bus> = Arc::new(NatsBus::new(Connection::open(&options).await.unwrap()));
    let sender: Arc<dyn Bus> = Arc::new(NatsBus::new(server.connect().await));
    let mut slow = receiver.subscribe("slow", None, 1024).await.unwrap();

    receiver.flush().await.unwrap();

    for n in 0..12 {
        sender.publish(message("slow", &n.to_string())).await.unwrap();
    }

    sender.flush().await.unwrap();
    receiver.flush().await.unwrap();
    assert_eq!(arrived(&receiver, std::slice::from_mut(&mut slow)).await, [4]);
    assert_eq!(receiver.dropped(), 8);
}

/// After a reconnect, the server restarts a subscription's message count from zero, but the client does not.
#[tokio::test]
async fn a_subscription_released_after_a_reconnect_loses_nothing() {
    let mut server = NatsServer::start();
    let leaving = server.connect().await;
    let sender = server.connect().await;
    let leaving: Arc<dyn Bus> = Arc::new(NatsBus::new(leaving));
    let sender: Arc<dyn Bus> = Arc::new(NatsBus::new(sender));
    let mut old = subscribe(&leaving, "moving", Some("group")).await;

    for number in 0..200 {
        sender.publish(message("moving", &number.to_string())).await.unwrap();
        next(&mut old).await;
    }

    server.restart();
    common::eventually::eventually(TIMEOUT * 3, "both are connected again", || async {
        if leaving.flush().await.is_ok() && sender.flush().await.is_ok() { Ok(()) } else { Err("not yet") }
    })
    .await;

    // In production a reader always polls the subscription, and so detects the reconnect without receiving a message.
    assert!(tokio::time::timeout(SHORT, old.next()).await.is_err());
    leaving.flush().await.unwrap();

    let mut new = subscribe(&leaving, "moving", Some("group")).await;
    old.let_go(16);

    // Ensure that the server has processed the release before the first message arrives.
    leaving.flush().await.unwrap();

    for number in 0..500 {
        sender.publish(message("moving", &number.to_string())).await.unwrap();
    }

    sender.flush().await.unwrap();
    let mut count = 0;
    let mut both = futures::stream::select(&mut old, &mut new);

    while let Ok(Some(_)) = tokio::time::timeout(SHORT * 5, both.next()).await {
        count += 1;
    }

    assert_eq!(count, 500);
}

/// A release requested while disconnected reaches the server after the server's message count has restarted from zero.
#[tokio::test]
async fn a_subscription_released_while_disconnected_loses_nothing() {
    let mut server = NatsServer::start();
    let leaving: Arc<dyn Bus> = Arc::new(NatsBus::new(server.connect().await));
    let sender: Arc<dyn Bus> = Arc::new(NatsBus::new(server.connect().await));
    let mut old = subscribe(&leaving, "moving", Some("group")).await;

    for number in 0..200 {
        sender.publish(message("moving", &number.to_string())).await.unwrap();
        next(&mut old).await;
    }

    server.stop();
    common::eventually::eventually(TIMEOUT, "the connection is away", || async {
        if leaving.is_connected() { Err("not yet") } else { Ok(()) }
    })
    .await;

    old.let_go(16);
    server.start_again();
    connected_again(&[&leaving, &sender]).await;
    assert!(tokio::time::timeout(SHORT, old.next()).await.is_err());

    leaving.flush().await.unwrap();
    let mut new = subscribe(&leaving, "moving", Some("group")).await;
    leaving.flush().await.unwrap();

    for number in 0..500 {
        sender.publish(message("moving", &number.to_string())).await.unwrap();
    }

    sender.flush().await.unwrap();
    assert_eq!(count(futures::stream::select(&mut old, &mut new)).await, 500);
    assert_eq!(tokio::time::timeout(TIMEOUT, old.next()).await.unwrap(), None);
}

/// A task can receive only a limited number of messages per poll. The rest must remain available for the next poll.
#[tokio::test]
async fn unread_messages_survive_a_reconnect() {
    let mut server = NatsServer::start();
    let receiver: Arc<dyn Bus> = Arc::new(NatsBus::new(server.connect().await));
    let sender: Arc<dyn Bus> = Arc::new(NatsBus::new(server.connect().await));
    let mut subscription = subscribe(&receiver, "behind", Some("group")).await;

    for number in 0..1000 {
        sender.publish(message("behind", &number.to_string())).await.unwrap();
    }

    sender.flush().await.unwrap();
    receiver.flush().await.unwrap();
    server.restart();
    connected_again(&[&receiver, &sender]).await;
    assert_eq!(count(&mut subscription).await, 1000);
}

/// Requests from plain clients arrive on a separate connection, which must give the same guarantee.
#[tokio::test]
async fn a_listener_released_after_a_reconnect_or_while_disconnected_loses_nothing() {
    let mut server = NatsServer::start();
    let leaving: Arc<dyn Bus> = Arc::new(NatsBus::from(&Connections::open(&server.connect_options()).await.unwrap()));
    let sender: Arc<dyn Bus> = Arc::new(NatsBus::new(server.connect().await));

    for away in [false, true] {
        let mut old = leaving.listen("moving", Some("group"), 1024).await.unwrap();
        for number in 0..200 {
            sender.publish(message("moving", &number.to_string())).await.unwrap();
            next(&mut old).await;
        }

        server.stop();

        if away {
            old.let_go(16);
        }

        server.start_again();
        connected_again(&[&leaving, &sender]).await;

        let mut new = leaving.listen("moving", Some("group"), 1024).await.unwrap();

        if !away {
            old.let_go(16);
            drop(leaving.listen("round trip", None, 1).await.unwrap());
        }

        for number in 0..500 {
            sender.publish(message("moving", &number.to_string())).await.unwrap();
        }

        sender.flush().await.unwrap();
        assert_eq!(count(futures::stream::select(&mut old, &mut new)).await, 500, "let go of while away: {away}");
        assert_eq!(tokio::time::timeout(TIMEOUT, old.next()).await.unwrap(), None);
    }
}

#[tokio::test]
async fn messages_dropped_by_a_listener_are_counted() {
    let server = NatsServer::start();
    let receiver: Arc<dyn Bus> = Arc::new(NatsBus::from(&Connections::open(&server.connect_options()).await.unwrap()));
    let sender: Arc<dyn Bus> = Arc::new(NatsBus::new(server.connect().await));
    let mut slow = receiver.listen("slow", None, 4).await.unwrap();

    for n in 0..12 {
        sender.publish(message("slow", &n.to_string())).await.unwrap();
    }

    sender.flush().await.unwrap();
    drop(receiver.listen("round trip", None, 1).await.unwrap());
    assert_eq!((count(&mut slow).await, receiver.dropped()), (4, 8));
}

async fn connected_again(buses: &[&Arc<dyn Bus>]) {
    for bus in buses {
        common::eventually::eventually(TIMEOUT * 3, "it is connected again", || async {
            bus.flush().await.map_err(|error| error.to_string())
        })
        .await;
    }
}

/// Counts messages until the stream ends or goes idle.
async fn count(mut messages: impl futures::Stream<Item = Message> + Unpin) -> usize {
    let mut count = 0;
    while let Ok(Some(_)) = tokio::time::timeout(SHORT * 5, messages.next()).await {
        count += 1;
    }

    count
}
