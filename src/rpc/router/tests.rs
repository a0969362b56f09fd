//! Calls whose first attempt the bus queues, as it does on a busy NATS connection.
#![allow(clippy::unwrap_used)]

use std::task::{Context, Poll};

use futures::future::BoxFuture;

use super::remote::POLL_INTERVAL;
use super::*;
use crate::rpc::wire::envelope::{CallHead, ReplyHead, open, seal};
use crate::rpc::wire::link_probe::LINK_PROBE;
use crate::rpc::wire::{BusError, Headers, Message, QueuedRequest, RequestError, Subscription};
use crate::types::{Incarnation, ManualClock, NodeId, NodeName, RingName};

const LATE_AFTER: Duration = Duration::from_millis(40);
const TIMEOUT: Duration = Duration::from_secs(5);

fn success(node: &str, epoch: u64, payload: &str) -> Bytes {
    seal(&ReplyHead::Ok { node: NodeName::new(node).unwrap(), epoch: Epoch::new(epoch) }, payload.as_bytes()).unwrap()
}

/// Gives every queued request the same fate, and answers other requests with their subject's last token.
#[derive(Clone, Default)]
struct QueueingBus {
    clock: Arc<ManualClock>,
    in_time: Option<Bytes>,
    late: Option<Bytes>,
    sent: Arc<parking_lot::Mutex<Vec<Bytes>>>,
}

impl QueuedRequest for QueueingBus {
    fn poll_until_late(&mut self, _: &mut Context<'_>) -> Poll<Option<Bytes>> {
        self.clock.advance(LATE_AFTER);
        Poll::Ready(self.in_time.take())
    }

    fn into_response(
        self: Box<Self>,
        _: String,
        waited: Duration,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Message, RequestError>> {
        assert_eq!((waited, timeout), (LATE_AFTER, TIMEOUT));

        match self.late {
            Some(payload) => std::future::ready(Ok(Message { payload, ..Message::default() })).boxed(),
            None => std::future::pending().boxed(),
        }
    }
}

#[async_trait]
impl Bus for QueueingBus {
    fn is_bundling(&self) -> bool {
        true
    }

    fn queue_request(&self, _: &str, message: &[u8]) -> Option<Box<dyn QueuedRequest>> {
        self.sent.lock().push(Bytes::copy_from_slice(message));
        Some(Box::new(self.clone()))
    }

    async fn request(&self, subject: &str, _: Headers, message: Bytes, _: Duration) -> Result<Message, RequestError> {
        if message != LINK_PROBE {
            self.sent.lock().push(message);
        }

        Ok(Message { payload: success("a", 1, crate::rpc::wire::subject::last_token(subject)), ..Message::default() })
    }

    async fn publish(&self, _: Message) -> Result<(), BusError> {
        Err(BusError::Disconnected)
    }

    async fn subscribe(&self, _: &str, _: Option<&str>, _: usize) -> Result<Subscription, BusError> {
        Err(BusError::Disconnected)
    }

    async fn flush(&self) -> Result<(), BusError> {
        Ok(())
    }

    fn is_connected(&self) -> bool {
        true
    }

    fn max_payload(&self) -> usize {
        usize::MAX
    }

    fn dropped(&self) -> u64 {
        0
    }
}

fn set_owner(router: &Router, epoch: u64) {
    let incarnation = Incarnation { start: 1, id: uuid::Uuid::nil() };
    let owner = NodeId { node: NodeName::new("a").unwrap(), incarnation };
    router.table().update([(router.partition(b"k"), Some((owner, Epoch::new(epoch))))]);
}

/// A router that has already probed the owner, so that its first write need not wait.
async fn router(bus: QueueingBus) -> Router {
    let partitions = PartitionCount::DEFAULT;
    let clock = Arc::clone(&bus.clock);
    let table = RouteTable::new(RingName::new("r").unwrap(), partitions);
    let bus = Arc::new(bus);
    let chance = RandomSource::seeded(1);
    let key_hash = KeyHash::Xxh3;
    let router = Router::new(RouterParts { bus, table, clock, chance, key_hash, partitions });
    set_owner(&router, 1);

    let route = router.table().prepared_route(router.partition(b"k")).unwrap();
    let demand = route.link.demand(0, router.now() + TIMEOUT, false, "set");
    route.link.admit(router.link_io(), demand, std::future::pending()).await.unwrap();
    router
}

/// The node, epoch and payload of the reply.
async fn write(router: &Router, timeout: Duration) -> Result<String, CallError> {
    let call = router.call_owner("k".into(), "set", Bytes::new(), CallOptions { timeout, resend: Resend::Once(None) });
    let Reply { node, epoch, payload, .. } = tokio::time::timeout(TIMEOUT, call).await.unwrap()?;
    Ok(format!("{node} {epoch} {}", String::from_utf8_lossy(&payload)))
}

#[tokio::test(start_paused = true)]
async fn a_reply_names_the_node_that_responded_whether_in_time_or_late() {
    for (node, epoch) in [("a", 1), ("a", 2), ("b", 1)] {
        let response = Some(success(node, epoch, "done"));
        for (in_time, late) in [(response.clone(), None), (None, response)] {
            let router = router(QueueingBus { in_time, late, ..QueueingBus::default() }).await;
            assert_eq!(write(&router, TIMEOUT).await, Ok(format!("{node} {epoch} done")));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_rejection_of_a_queued_request_ends_the_call() {
    let error = ServiceError::new("precondition_failed", "another version");
    let in_time = seal(&ReplyHead::Service(error.clone()), &[]).ok();
    let router = router(QueueingBus { in_time, ..QueueingBus::default() }).await;
    assert_eq!(write(&router, TIMEOUT).await, Err(CallError::Service(error)));
}

#[tokio::test(start_paused = true)]
async fn a_late_request_notices_a_new_owner_one_poll_interval_after_it_was_sent() {
    let router = router(QueueingBus::default()).await;
    let mut call = std::pin::pin!(write(&router, TIMEOUT));
    assert!(futures::poll!(&mut call).is_pending());

    set_owner(&router, 2);
    let reply = tokio::time::timeout(POLL_INTERVAL - LATE_AFTER + Duration::from_millis(5), call).await;
    assert_eq!((reply.unwrap().unwrap().as_str(), router.resends()), ("a 1 again", 1));
}

#[tokio::test(start_paused = true)]
async fn a_call_with_little_time_is_not_queued() {
    assert_eq!(write(&router(QueueingBus::default()).await, LATE_AFTER).await.unwrap(), "a 1 call");
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_queued_write_has_its_request_id_payload_and_age() {
    let bus = QueueingBus::default();
    let router = router(bus.clone()).await;
    let options = CallOptions { timeout: TIMEOUT, resend: Resend::Once(None) };
    let mut call = std::pin::pin!(router.call_owner("k".into(), "set", "value".into(), options));
    assert!(futures::poll!(&mut call).is_pending());

    set_owner(&router, 2);
    tokio::time::timeout(TIMEOUT, call).await.unwrap().unwrap();

    let sent: Vec<_> = bus.sent.lock().iter().map(|message| open::<CallHead>(message).unwrap()).collect();
    let first = sent[0].0.clone();
    let mut retry = CallHead { epoch: Epoch::new(2), remaining_ms: first.remaining_ms - 40, ..first.clone() };

    retry.once.as_mut().unwrap().age_ms = 40;
    assert_eq!(sent, [(first, "value".into()), (retry, "value".into())]);
}
