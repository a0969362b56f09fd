//! Tests of the two forwarding rules that hold whatever other nodes believe: the hop limit, and that a request is never
//! forwarded to an older epoch. Also tests that a malformed batch has no effect.
//!
//! Whole-ring simulations exercise neither rule. A claimant parks requests before it sends its claim, so no route names
//! a node that is behind, and ownership changes too rarely to exhaust the hops. These tests disable each rule in
//! isolation.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use uuid::Uuid;

use super::*;
use crate::rpc::routes::RouteTable;
use crate::rpc::transport::mem::MemSwitch;
use crate::rpc::wire::batch::BatchFrames;
use crate::rpc::wire::envelope::{CallHead, open, seal};
use crate::rpc::wire::{Bus, Subscription, subject};
use crate::service::{Form, Gate, Preparation, Request, Service, ServiceError, Validity};
use crate::types::guard::without;
use crate::types::{
    Clock, FencingToken, Generation, Incarnation, ManualClock, NodeId, NodeName, PartitionCount, Process, RingName,
};

const PARTITION: PartitionId = PartitionId::new(0);
const REPLY: &str = "reply";

thread_local! {
    static PANICS_ONCE: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Responds with the name of its node.
struct NameEchoService(&'static str);

#[async_trait]
impl Service for NameEchoService {
    fn operations(&self) -> Vec<&'static str> {
        vec!["get"]
    }

    fn only_reads(&self, operation: &str) -> bool {
        operation == "get"
    }

    fn prepare(&self, _: &Grant, _: &Request) -> Option<Preparation> {
        assert!(!PANICS_ONCE.take(), "injected");
        None
    }

    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Ok(Bytes::from_static(self.0.as_bytes()))
    }
}

/// A server and its subscription.
struct Node {
    me: NodeId,
    server: Arc<Server>,
    table: RouteTable,
    gate: Arc<Gate>,
    messages: Subscription,
}

impl Node {
    async fn start(switch: &MemSwitch, name: &'static str) -> Self {
        let ring = RingName::new("r").unwrap();
        let me = NodeId {
            node: NodeName::new(name).unwrap(),
            incarnation: Incarnation { start: 1, id: Uuid::from_u128(name.len() as u128) },
        };

        let bus: Arc<dyn Bus> = Arc::new(switch.bus());
        let messages = bus.subscribe(&format!("{}.>", subject::node(&ring, &me)), None, 64).await.unwrap();
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::default());
        let gate = Gate::closed(Arc::clone(&clock));

        gate.open_until(Time::from_nanos(u64::MAX));
        let partitions = PartitionCount::new(1).unwrap();
        let table = RouteTable::new(ring, partitions);

        let server = Server::new(ServerParts {
            me: me.clone(),
            partitions,
            service: Arc::new(NameEchoService(name)),
            bus,
            gate: Arc::clone(&gate),
            clock,
            process: Process::real(),
            table: table.clone(),
            limits: ServerLimits::default(),
            notices: Arc::default(),
            observer: Arc::new(Unobserved),
        });

        Self { me, server, table, gate, messages }
    }

    /// Sets the owner in this node's routing table.
    fn set_owner(&self, owner: &NodeId, epoch: u64) {
        self.table.update([(PARTITION, Some((owner.clone(), Epoch::new(epoch))))]);
        self.server.routes_changed(&[PARTITION]);
    }

    fn serve(&self, epoch: u64) {
        let token = FencingToken {
            ring: Uuid::nil(),
            generation: Generation::new(1),
            epoch: Epoch::new(epoch),
            incarnation: self.me.incarnation,
        };

        self.server.serve_partition(Grant::new(PARTITION, token, Validity::new(Arc::clone(&self.gate))));
    }

    async fn dispatch(&self, epoch: u64, hops: u8) {
        self.dispatch_operation("get", epoch, hops, REPLY).await;
    }

    async fn dispatch_operation(&self, operation: &str, epoch: u64, hops: u8, reply: &str) {
        let remaining = Duration::from_secs(5);
        let request = Request {
            operation: operation.into(),
            key: Bytes::new(),
            payload: Bytes::new(),
            form: Form::Plain,
            remaining,
            once: None,
        };

        self.server
            .dispatch(Job {
                partition: PARTITION,
                epoch: Epoch::new(epoch),
                hops,
                request,
                trace: None,
                deadline: Time::from_nanos(u64::MAX),
                answer: ResponseTarget::Plain(reply.to_owned()),
            })
            .await;
    }

    /// Dispatches one forwarded request. Returns false if there was none.
    async fn dispatch_next(&mut self) -> bool {
        let Some(Some(message)) = self.messages.next().now_or_never() else { return false };

        let (head, _) = open::<CallHead>(&message.payload).unwrap();
        self.dispatch(head.epoch.get(), head.hops).await;
        true
    }
}

/// Counts the forwards between the two nodes until they stop, up to `max_forwards`.
async fn count_forwards(first: &mut Node, second: &mut Node, max_forwards: usize) -> usize {
    let mut count = 0;
    while count < max_forwards && (first.dispatch_next().await || second.dispatch_next().await) {
        count += 1;
    }

    count
}

async fn pair() -> (Node, Node, Subscription) {
    let switch = MemSwitch::new(1);
    let responses = switch.bus().subscribe(REPLY, None, 8).await.unwrap();
    (Node::start(&switch, "a").await, Node::start(&switch, "bb").await, responses)
}

/// Each node believes that the other is the owner at the same epoch. This should never happen, but the request must
/// still terminate.
async fn forwards_in_routing_loop() -> usize {
    let (mut a, mut b, mut responses) = pair().await;
    a.set_owner(&b.me, 5);
    b.set_owner(&a.me, 5);
    a.dispatch(0, 0).await;

    let count = count_forwards(&mut a, &mut b, 100).await;
    if count < 100 {
        let response = responses.next().now_or_never().flatten().expect("the caller gets a response");
        assert!(format!("{:?}", response.headers).contains("forwarded 8 times"), "{response:?}");
    }

    count
}

#[tokio::test]
async fn a_request_in_a_routing_loop_is_rejected_after_eight_hops() {
    assert_eq!(forwards_in_routing_loop().await, 8);
    let _guard_disabled = without(&[Guard::HopLimit]);
    assert_eq!(forwards_in_routing_loop().await, 100, "without the rule it never ends");
}

/// Counts the forwards while `bb` owns the partition at epoch 6 but does not know it yet.
async fn forwards_to_lagging_owner() -> usize {
    let (mut a, mut b, mut responses) = pair().await;
    a.set_owner(&b.me, 6);
    b.set_owner(&a.me, 5);
    a.dispatch(0, 0).await;

    let count = count_forwards(&mut a, &mut b, 100).await;
    b.set_owner(&b.me.clone(), 6);
    b.serve(6);

    let response = tokio::time::timeout(Duration::from_secs(10), responses.next()).await.unwrap().unwrap();
    assert!(count > 1 || response.payload == "bb", "{response:?}");

    count
}

#[tokio::test]
async fn a_request_with_a_newer_epoch_is_parked_and_then_executed() {
    assert_eq!(forwards_to_lagging_owner().await, 1);
    let _guard_disabled = without(&[Guard::EpochOfRequest]);
    assert!(forwards_to_lagging_owner().await > 1, "without the rule the request bounces between the nodes");
}

/// The caller gets a "not executed" error and retries the whole batch, so no request in it may have run.
#[tokio::test]
async fn no_request_of_a_batch_with_a_malformed_frame_is_submitted() {
    let (node, _, _) = pair().await;
    node.server.slot(PARTITION).unwrap().mode = PartitionMode::Parked(Epoch::new(1));

    let head = CallHead {
        partition: PARTITION,
        epoch: Epoch::new(1),
        hops: 0,
        plain: false,
        remaining_ms: 5000,
        operation: "incr".to_owned(),
        key: b"k".to_vec(),
        trace: None,
        once: None,
    };

    let mut frames = BatchFrames::default();
    frames.add(&seal(&head, b"").unwrap());
    frames.add(b"not an envelope");

    let timing = CallTiming { sent_at: None, remaining_ms: head.remaining_ms };
    assert!(node.server.execute_batch(&frames.into_payload(), None, timing).await.is_err());
    assert_eq!(node.server.slot(PARTITION).unwrap().parked.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_new_write_does_not_overtake_parked_writes() {
    let switch = MemSwitch::new(1);
    let node = Node::start(&switch, "a").await;
    let client = switch.bus();
    let responses = client.subscribe("order.*", None, 64).await.unwrap();

    node.server.park_partition(PARTITION, Epoch::new(1));
    node.dispatch_operation("set", 1, 0, "order.1").await;
    node.dispatch_operation("set", 1, 0, "order.2").await;
    node.serve(1);
    node.dispatch_operation("set", 1, 0, "order.3").await;

    let order = responses.take(3).map(|response| response.subject).collect::<Vec<_>>();
    let order = tokio::time::timeout(Duration::from_secs(1), order).await.unwrap();
    assert_eq!(order, ["order.1", "order.2", "order.3"]);
}

#[tokio::test(start_paused = true)]
async fn a_panic_on_a_parked_request_does_not_hold_up_later_writes() {
    let switch = MemSwitch::new(1);
    let node = Node::start(&switch, "a").await;
    let client = switch.bus();
    let mut responses = client.subscribe("order.*", None, 64).await.unwrap();

    node.server.park_partition(PARTITION, Epoch::new(1));
    node.dispatch_operation("set", 1, 0, "order.1").await;
    PANICS_ONCE.set(true);
    node.serve(1);
    node.dispatch_operation("set", 1, 0, "order.2").await;

    for subject in ["order.1", "order.2"] {
        let response = tokio::time::timeout(Duration::from_secs(1), responses.next()).await.unwrap();
        assert_eq!(response.unwrap().subject, subject);
    }
}
