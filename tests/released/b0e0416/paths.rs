//! Uses every path, method, field and variant that release 0.4 added and documented. This file compiles only while all
//! of them exist with the same types.

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nats_ring::consumer::{Consumer, ConsumerError, MessageKey, StartPosition, StreamMessage, StreamOptions, StreamPlan};
use nats_ring::health::{AlertKind, ConsumerReport};
use nats_ring::state::{KeyPage, KeyState, KeySummary, StateClient, StateHandler, Stateful, StatefulConsumer, Turn};
use nats_ring::testing::{LinkShape, TestRing};
use nats_ring::types::{Capability, InvalidRequestId, RequestId};
use nats_ring::{BoxError, Bytes, CallError, Caller, Grant, NodeBuilder, Release, Request, Ring, Service, ServiceError};
use nats_ring::{StartError, async_trait};

const SECOND: Duration = Duration::from_secs(1);

struct Totals;

#[async_trait]
impl StateHandler for Totals {
    type State = i64;

    async fn call(&self, turn: &mut Turn<i64>, _: Request) -> Result<Bytes, ServiceError> {
        let _: &str = turn.key();
        let _: RequestId = turn.id();
        let _: Option<&i64> = turn.state();
        let _: &mut i64 = turn.state_or_default();
        let _: Option<Duration> = turn.timer();

        turn.set(1);
        turn.set_timer(SECOND);
        turn.publish("events.a", "body");
        turn.publish_with_headers("events.a".to_owned(), vec![("A".to_owned(), "b".to_owned())], Bytes::new());
        Ok(Bytes::new())
    }

    async fn timer(&self, turn: &mut Turn<i64>) -> Result<(), ServiceError> {
        turn.delete();
        turn.cancel_timer();
        Ok(())
    }

    async fn message(&self, _: &mut Turn<i64>, message: &StreamMessage) -> Result<(), ServiceError> {
        let _: Option<&str> = message.header("A");
        let _: u64 = message.timestamp_nanos;
        Ok(())
    }
}

fn stateful() -> Stateful<Totals> {
    Stateful::new(Totals)
        .operations(["add"])
        .reads(["get"])
        .memory(1_u64 << 30)
        .quota(1_u64 << 20)
        .dedup_window(SECOND)
        .publish(["events.>"])
        .publish(vec!["events.>".to_owned()])
        .data_dir("data")
        .data_dir(PathBuf::new())
        .sync(true)
}

async fn start(node: NodeBuilder) -> Result<Ring, StartError> {
    stateful().start(node.call_timeout(SECOND)).await
}

async fn start_in(ring: &TestRing) -> Result<Ring, StartError> {
    stateful().start_in(ring, "node-1").await
}

async fn start_consuming(node: NodeBuilder) -> Result<Ring, ConsumerError> {
    let stream = StreamOptions::new("ORDERS")
        .message_key(MessageKey::Subject)
        .filter("orders.*")
        .start_at(StartPosition::Oldest)
        .concurrency(8_usize)
        .max_attempts(3_u32)
        .retry_delay(SECOND)
        .dead_letter("dead.orders")
        .lag_alert(100_u64);

    let consumer: StatefulConsumer<Totals> = stateful().consume(stream.clone());
    consumer.start(node).await
}

async fn inspect(caller: Arc<dyn Caller>) -> Result<(), CallError> {
    let client = StateClient::new(caller).with_timeout(SECOND).clone();
    let _: bool = client.delete("a").await?;
    let _: bool = client.purge("a").await?;

    if let Some(KeyState { state, timer, pending_messages, .. }) = client.get("a").await? {
        let _: (Option<String>, Option<Duration>, u64) = (state, timer, pending_messages);
    }

    let KeyPage { keys, has_more, .. } = client.list("", Some("a"), 10_usize).await?;
    let _: (&Vec<KeySummary>, bool) = (&keys, has_more);

    for KeySummary { key, state_bytes, timer, .. } in keys {
        let _: (String, u64, Option<Duration>) = (key, state_bytes, timer);
    }

    Ok(())
}

fn request_id() -> Result<RequestId, InvalidRequestId> {
    nats_ring::state::request_id("order-7", "add", "a")
}

fn consumer(consumer: Consumer, plan: &StreamPlan, report: ConsumerReport) -> Consumer {
    let _: &[String] = plan.warnings();
    let _: (u64, u64, bool) = (report.relay_lag, report.missed, report.paused);
    let _: [Option<String>; 2] = [report.dead_letter, report.recently_missed];

    consumer.filter("orders.*").message_key(MessageKey::Subject).start_at(StartPosition::New)
}

fn variants(time: SystemTime) {
    let _ = [MessageKey::Tokens(vec![2_usize]), MessageKey::Header(String::new()), MessageKey::JsonField(String::new())];
    let _: String = MessageKey::Subject.to_string();
    let _ = [StartPosition::Sequence(1_u64), StartPosition::Time(time)];
    let _ = [AlertKind::ConsumerMissed, AlertKind::StateQuota, AlertKind::StateStalled, AlertKind::TokensInvalid];
    let _ = Capability::UseReports;
}

fn slow_link(ring: &TestRing) -> Duration {
    let shape = LinkShape::default().latency(SECOND).bandwidth(1_000_u64).stall(SECOND);
    ring.set_link_shape("node-1", shape, shape);
    ring.link_round_trip("node-1")
}

struct Serial;

#[async_trait]
impl Service for Serial {
    async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
        Ok(())
    }

    async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
        Ok(())
    }

    async fn handle(&self, _: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        Err(ServiceError::unknown_operation(&request.operation, &["add"]))
    }

    fn calls_per_key(&self) -> Option<NonZeroUsize> {
        NonZeroUsize::new(1)
    }
}
