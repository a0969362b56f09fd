//! Library consumers of the ring `billing` and the stream `ORDERS`, with a handler that records its messages.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use nats_ring::connect::Nats;
use nats_ring::consumer::{Consumer, ConsumerError, Handler, StreamMessage};
use nats_ring::{BoxError, Grant, NodeBuilder, NodeName, PartitionCount, Ring, RingName};
use nats_ring::{ServiceError, Timing, async_trait};
use serde_json::{Value, json};

use super::fixture::{LIMIT, WorkerRing, until};
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::nats_server::{NatsServer, ServerOptions, old_server};

pub fn oldest_server() -> NatsServer {
    server_of("2.11.11")
}

pub fn server_of(version: &str) -> NatsServer {
    NatsServer::start_with(ServerOptions { program: Some(old_server(version)), ..Default::default() })
}

/// The newest server, with these lines in its configuration.
pub fn server_with(extra: &str) -> NatsServer {
    NatsServer::start_with(ServerOptions { extra: extra.to_owned(), ..Default::default() })
}

/// Makes two tests of each function that takes a way to start a server.
macro_rules! on_each_server {
    ($($name:ident,)*) => {$(
        mod $name {
            #[tokio::test]
            async fn oldest() {
                super::$name(crate::workers::consumer_group::oldest_server).await;
            }

            #[tokio::test]
            async fn newest() {
                super::$name(crate::common::nats_server::NatsServer::start).await;
            }
        }
    )*};
}

pub(super) use on_each_server;

/// Records the messages that succeed. Until it is repaired, a payload that names a failure causes that failure.
#[derive(Default)]
pub struct Recording {
    handled: Mutex<Vec<StreamMessage>>,
    running: Mutex<HashSet<String>>,
    pub most_running: AtomicUsize,
    has_overlapped: AtomicBool,
    pub is_repaired: AtomicBool,
}

#[async_trait]
impl Handler for Recording {
    async fn handle(&self, _: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
        match message.payload.trim_ascii_end() {
            _ if self.is_repaired.load(SeqCst) => {}
            b"fail" => return Err("poison\r\nmessage".into()),
            b"unavailable" => return Err(ServiceError::new("unavailable", "database down").into()),
            b"panic" => panic!("poison"),
            b"hang" => std::future::pending().await,
            _ => {}
        }

        self.handled.lock().unwrap().push(message.clone());
        self.has_overlapped.fetch_or(!self.running.lock().unwrap().insert(message.key.clone()), SeqCst);
        self.most_running.fetch_max(self.running.lock().unwrap().len(), SeqCst);
        tokio::time::sleep(Duration::from_millis(if message.payload == "slow" { 5000 } else { message.sequence % 5 }))
            .await;
        self.running.lock().unwrap().remove(&message.key);

        Ok(())
    }
}

pub struct ConsumerGroup {
    pub recording: Arc<Recording>,
    partitions: u16,
    pub billing: WorkerRing,
    pub cluster: Cluster,
}

impl ConsumerGroup {
    pub async fn new(partitions: u16) -> Self {
        Self::on(NatsServer::start(), partitions, json!({})).await
    }

    pub async fn without_stream(server: NatsServer, partitions: u16) -> Self {
        let billing = WorkerRing::new(server.url()).await;
        Self { recording: Arc::default(), partitions, billing, cluster: Cluster::new(server, []) }
    }

    /// With a prepared stream.
    pub async fn on(server: NatsServer, partitions: u16, stream: Value) -> Self {
        let group = Self::without_stream(server, partitions).await;
        group.billing.add_orders(partitions, stream).await;
        group
    }

    pub async fn unprepared(server: NatsServer, partitions: u16, stream: Value) -> Self {
        let group = Self::without_stream(server, partitions).await;
        group.billing.add_stream("ORDERS", stream).await;
        group
    }

    /// An unprepared and a prepared stream, each with one partition.
    pub async fn both_ways(server: fn() -> NatsServer, stream: Value) -> [Self; 2] {
        [Self::unprepared(server(), 1, stream.clone()).await, Self::on(server(), 1, stream).await]
    }

    pub fn consumer(&self) -> Consumer {
        Consumer::new("ORDERS", self.recording.clone())
            .concurrency(4)
            .max_attempts(2)
            .retry_delay(Duration::from_millis(10))
    }

    pub fn node(&self, name: &str, nats: impl Into<Nats>) -> NodeBuilder {
        NodeBuilder::new(nats, RingName::new("billing").unwrap(), NodeName::new(name).unwrap())
            .partitions(PartitionCount::new(self.partitions).unwrap())
            .timing(Timing::for_lease(Duration::from_secs(30)))
            .degraded_above(None)
    }

    pub async fn start(&self, name: &str, consumer: Consumer) -> Result<Ring, ConsumerError> {
        let ring = consumer.start(self.node(name, self.cluster.server.connect_options())).await?;
        ring.ready().await.unwrap();
        Ok(ring)
    }

    pub async fn join(&self, name: &str) -> Ring {
        self.start(name, self.consumer()).await.unwrap()
    }

    pub async fn join_with_dead_letters(&self, name: &str) -> Ring {
        self.start(name, self.consumer().dead_letter("dead.x")).await.unwrap()
    }

    /// Returns the error.
    pub async fn assert_rejected(&self, consumer: Consumer, cause: &str) -> String {
        let error = self.start("rejected", consumer).await.err().unwrap();
        assert!(matches!(error, ConsumerError::Unsuitable { .. }) && error.to_string().contains(cause), "{error}");

        error.to_string()
    }

    /// Runs a node until it has handled the stream's first messages.
    pub async fn handle_and_stop(&self, count: u64) {
        let ring = self.join("a").await;
        self.billing.publish_numbers(1, 0..count).await;
        self.handled(count as usize).await;
        ring.shutdown().await.unwrap();
    }

    pub async fn publish_many(&self, subject: &str, payload: &str, count: usize) {
        futures::stream::iter(0..count).for_each_concurrent(500, |_| self.billing.publish(subject, payload)).await;
    }

    pub async fn stream_info(&self) -> Value {
        self.billing.api("STREAM.INFO.ORDERS", Value::Null).await
    }

    pub async fn add_other_consumer(&self, filter: &str) {
        let config = json!({ "durable_name": "other", "ack_policy": "explicit", "filter_subject": filter });
        self.billing.api("CONSUMER.CREATE.ORDERS.other", json!({ "stream_name": "ORDERS", "config": config })).await;
    }

    /// Deletes the only consumer, unless the ring has just replaced it.
    pub async fn delete_consumer(&self) {
        let name = self.consumers(1).await[0]["name"].as_str().unwrap().to_owned();
        self.billing.client.request(format!("$JS.API.CONSUMER.DELETE.ORDERS.{name}"), "".into()).await.unwrap();
    }

    pub async fn wait_for_stored(&self, count: u64) {
        eventually(LIMIT, &format!("the stream has {count} messages"), || async {
            let state = self.stream_info().await["state"].clone();
            (state["messages"] == count).then_some(()).ok_or(state)
        })
        .await;
    }

    /// Sorted.
    pub async fn handled_keys(&self, count: usize) -> Vec<String> {
        let mut keys = Vec::from_iter(self.handled(count).await.into_iter().map(|message| message.key));
        keys.sort();
        keys
    }

    pub async fn handled_sequences(&self, count: usize) -> Vec<u64> {
        self.handled(count).await.iter().map(|message| message.sequence).collect()
    }

    pub async fn handled(&self, count: usize) -> Vec<StreamMessage> {
        let handled = || self.recording.handled.lock().unwrap();
        eventually(LIMIT, &format!("{count} messages"), || async {
            let length = handled().len();
            (length >= count).then_some(()).ok_or(length)
        })
        .await;

        handled().clone()
    }

    /// Waits for `count` messages, and checks that none was repeated or out of order.
    pub async fn assert_once_in_order(&self, count: usize) {
        let mut handled = self.handled(count).await;
        handled.sort_by(|a, b| a.key.cmp(&b.key));

        let wrong = handled.windows(2).find(|pair| pair[0].key == pair[1].key && pair[0].sequence >= pair[1].sequence);
        assert!(wrong.is_none() && !self.recording.has_overlapped.load(SeqCst), "{wrong:?}");
        assert_eq!(handled.len(), count);
    }

    /// Waits until the stream has one consumer, for whose state `holds` is true.
    pub async fn wait_for_consumer(&self, what: &str, holds: impl Fn(&Value) -> bool) {
        eventually(LIMIT, what, || async {
            let consumers = self.consumers(1).await;
            holds(&consumers[0]).then_some(()).ok_or(consumers)
        })
        .await;
    }

    pub async fn consumers(&self, count: u16) -> Value {
        eventually(LIMIT, "the number of consumers", || async {
            let list = self.billing.api("CONSUMER.LIST.ORDERS", Value::Null).await;
            if list["total"] == count { Ok(list["consumers"].clone()) } else { Err(list["total"].clone()) }
        })
        .await
    }
}

/// Returns the reason for the alert `consumer-stalled`, once it contains `text`.
pub async fn wait_for_stall(ring: &Ring, text: &str) -> String {
    eventually(LIMIT, text, || async {
        let stalled = ring.consumer_report().unwrap().stalled.unwrap_or_default();
        if stalled.contains(text) { Ok(stalled) } else { Err(stalled) }
    })
    .await
}

/// Returns the warning that contains `text`.
pub async fn wait_for_warning(ring: &Ring, text: &str) -> String {
    eventually(LIMIT, text, || async {
        let warnings = ring.consumer_report().unwrap().warnings;
        warnings.iter().find(|warning| warning.contains(text)).cloned().ok_or(warnings)
    })
    .await
}

pub async fn wait_for_no_faults(ring: &Ring) {
    eventually(LIMIT, "no stall and no warning", || async {
        let report = ring.consumer_report().unwrap();
        (report.stalled.is_none() && report.warnings.is_empty()).then_some(()).ok_or_else(|| format!("{report:?}"))
    })
    .await;
}

pub async fn wait_for_dead_letters(ring: &Ring, count: u64) {
    until(&format!("{count} dead letters"), || ring.consumer_report().unwrap().dead_lettered == count).await;
}

/// Returns the detail of the alert `consumer-missed`, once it contains `text`.
pub async fn wait_for_missed(ring: &Ring, text: &str) -> String {
    eventually(LIMIT, text, || async {
        let alerts = ring.health().alerts;
        let found = alerts.iter().find(|alert| alert.name == "consumer-missed" && alert.detail.contains(text));

        found.map(|alert| alert.detail.clone()).ok_or_else(|| format!("{alerts:?}"))
    })
    .await
}
