//! Bundled requests keep all the guarantees of individual requests. Runs against a real server.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use nats_ring::internals::rpc::nats::NatsBus;
use nats_ring::internals::rpc::{Bus, Message, Subscription};
use nats_ring::rpc::RequestError;
use tokio::time::timeout;

use crate::common::nats_server::NatsServer;

const LIMIT: Duration = Duration::from_secs(10);
const NODE: &str = "ring.node.a.1.*";
const CALL: &str = "ring.node.a.1.call";

async fn ask(bus: &NatsBus, payloads: &[Bytes]) -> Vec<Result<Bytes, RequestError>> {
    let one = async |payload: &Bytes| {
        bus.request(CALL, Vec::new(), payload.clone(), LIMIT).await.map(|answer| answer.payload)
    };

    join_all(payloads.iter().map(one)).await
}

fn numbered(count: usize) -> Vec<Bytes> {
    (0..count).map(|number| number.to_string().into()).collect()
}

fn echoed(payloads: &[Bytes]) -> Vec<Result<Bytes, RequestError>> {
    payloads.iter().cloned().map(Ok).collect()
}

async fn take(requests: &mut Subscription, count: usize) -> Vec<Message> {
    timeout(LIMIT, requests.take(count).collect()).await.unwrap()
}

async fn echo(bus: &NatsBus, requests: Vec<Message>) {
    for Message { reply, payload, .. } in requests {
        bus.publish(Message { subject: reply.unwrap(), payload, ..Message::default() }).await.unwrap();
    }
}

/// A caller and a node that have negotiated bundling.
struct BusPair {
    server: NatsServer,
    caller: NatsBus,
    node: NatsBus,
    requests: Subscription,
}

impl BusPair {
    async fn negotiated() -> Self {
        let server = NatsServer::start();
        let caller = NatsBus::new(server.connect().await);
        let node = NatsBus::new(server.connect().await);
        let requests = node.subscribe(NODE, None, 10_000).await.unwrap();

        node.flush().await.unwrap();
        let mut pair = Self { server, caller, node, requests };
        pair.exchange(&numbered(10)).await;

        pair
    }

    async fn exchange(&mut self, payloads: &[Bytes]) {
        let answering = async { echo(&self.node, take(&mut self.requests, payloads.len()).await).await };
        assert_eq!(tokio::join!(ask(&self.caller, payloads), answering).0, echoed(payloads));
        assert_eq!(self.caller.pending(), 0);
    }
}

#[tokio::test]
async fn thirty_concurrent_requests_use_one_message_each_way() {
    let mut pair = BusPair::negotiated().await;
    let observer = NatsBus::new(pair.server.connect().await);
    observer.flush().await.unwrap();

    let mut seen = observer.subscribe(">", None, 1000).await.unwrap();
    observer.flush().await.unwrap();
    take(&mut seen, 1).await;
    pair.exchange(&numbered(30)).await;
    pair.node.publish(Message { subject: "end".into(), ..Message::default() }).await.unwrap();

    let messages = seen.take_while(|message| std::future::ready(message.subject != "end")).count();
    assert_eq!(timeout(LIMIT, messages).await.unwrap(), 2);
}

#[tokio::test]
async fn each_request_gets_its_own_response_for_any_count_and_size() {
    let mut pair = BusPair::negotiated().await;
    pair.exchange(&numbered(9000)).await;

    let sized = (0..250_u8).map(|number| vec![number; [0, 4096, 100, 4097, 70_000][usize::from(number % 5)]].into());
    pair.exchange(&sized.collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn responses_in_a_bundle_are_independent_and_any_client_may_send_them() {
    let BusPair { server, caller, node, mut requests } = BusPair::negotiated().await;
    let payloads = numbered(20);
    let other = async_nats::connect(server.url()).await.unwrap();

    let answering = async {
        let mut all = take(&mut requests, 20).await;
        let slow = all.remove(10);
        echo(&node, all).await;

        let only_one_waits = || async { (caller.pending() == 1).then_some(()).ok_or(caller.pending()) };
        crate::eventually::eventually(LIMIT, "the others are answered", only_one_waits).await;
        other.publish(slow.reply.unwrap(), slow.payload).await.unwrap();
    };

    assert_eq!(tokio::join!(ask(&caller, &payloads), answering).0, echoed(&payloads));
}

#[tokio::test]
async fn unbundled_messages_stay_in_order_with_bundles() {
    let BusPair { server: _server, caller, mut requests, .. } = BusPair::negotiated().await;
    let mut payloads = numbered(21);
    payloads[10] = vec![0; 5000].into();

    // Poll only once, so that the ordering cannot depend on the request futures running again.
    let mut asking = std::pin::pin!(ask(&caller, &payloads[..20]));
    assert!(futures::poll!(&mut asking).is_pending());

    caller.publish(Message { subject: CALL.into(), payload: "20".into(), ..Message::default() }).await.unwrap();
    let arrived: Vec<_> = take(&mut requests, 21).await.into_iter().map(|request| request.payload).collect();
    assert_eq!(arrived, payloads);
}

#[tokio::test]
async fn all_requests_in_a_bundle_fail_immediately_without_responders() {
    let BusPair { server: _server, caller, node, requests } = BusPair::negotiated().await;
    drop(requests);

    // The client unsubscribes in a separate task.
    node.flush().await.unwrap();
    node.flush().await.unwrap();
    assert_eq!(ask(&caller, &numbered(100)).await, vec![Err(RequestError::NoResponders(CALL.into())); 100]);
}

#[tokio::test]
async fn a_subscriber_without_bundle_support_receives_no_bundles() {
    let server = NatsServer::start();
    let caller = NatsBus::new(server.connect().await);
    let older = async_nats::connect(server.url()).await.unwrap();
    let mut requests = older.subscribe(NODE).await.unwrap();
    let payloads = numbered(100);

    older.request("nobody", Bytes::new()).await.unwrap_err();
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            older.publish(request.reply.unwrap(), request.payload).await.unwrap();
        }
    });

    for _ in 0..3 {
        assert_eq!(ask(&caller, &payloads).await, echoed(&payloads));
    }
}

#[tokio::test]
async fn a_queued_request_without_a_response_becomes_late_and_can_still_be_answered() {
    let BusPair { server: _server, caller, node, mut requests } = BusPair::negotiated().await;
    assert!(caller.queue_request("ring.node.b.1.call", b"").is_none(), "this subject has accepted no offer");

    let mut request = caller.queue_request(CALL, b"slow").unwrap();
    let until_late = std::future::poll_fn(|context| request.poll_until_late(context));
    assert_eq!(timeout(LIMIT, until_late).await.unwrap(), None);

    echo(&node, take(&mut requests, 1).await).await;
    assert_eq!(request.into_response(CALL.into(), Duration::ZERO, LIMIT).await.unwrap().payload, "slow");
    assert_eq!(caller.pending(), 0);
}

#[tokio::test]
async fn bundling_is_renegotiated_after_a_response_times_out() {
    let BusPair { server: _server, caller, mut requests, .. } = BusPair::negotiated().await;
    for word in [".bundled-", ".offer-"] {
        caller.request(CALL, Vec::new(), Bytes::new(), Duration::from_millis(50)).await.unwrap_err();
        let reply = take(&mut requests, 1).await.remove(0).reply.unwrap();
        assert!(reply.contains(word), "{reply}");
    }
}
