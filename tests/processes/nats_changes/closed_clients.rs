//! A node stops with an error when the task of either of its NATS clients ends, and another node takes over.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_nats::Client;
use nats_ring::Timing;
use nats_ring::connect::Connections;
use nats_ring::node::{NodeBuilder, NodeError, Ring};
use nats_ring::types::{NodeName, PartitionCount, RingName};

use super::*;
use crate::common::recorder::{Recorder, settled};

#[derive(Clone, Copy)]
enum Ending {
    Drain,
    Panic,
}

/// A client whose task can be ended.
struct MortalClient {
    client: Client,
    panics: Arc<AtomicBool>,
}

impl MortalClient {
    async fn connect(server: &NatsServer) -> Self {
        let panics = Arc::new(AtomicBool::new(false));
        let should_panic = Arc::clone(&panics);

        // The client calls this in its own task.
        let options = async_nats::ConnectOptions::new().reconnect_delay_callback(move |_| {
            assert!(!should_panic.load(Ordering::Relaxed), "on purpose");
            Duration::ZERO
        });

        Self { client: options.connect(server.url()).await.unwrap(), panics }
    }

    async fn end(&self, ending: Ending) {
        match ending {
            Ending::Drain => self.client.drain().await.unwrap(),
            Ending::Panic => {
                self.panics.store(true, Ordering::Relaxed);
                self.client.force_reconnect().await.unwrap();
            }
        }
    }
}

async fn start(connections: Connections, name: &str) -> Ring {
    let timing = Timing { drain_timeout: Duration::from_secs(5), ..Timing::for_lease(Duration::from_secs(3)) };
    let builder = NodeBuilder::new(connections, RingName::new("embedded").unwrap(), NodeName::new(name).unwrap());

    builder.partitions(PartitionCount::new(8).unwrap()).timing(timing).start(Recorder::new(name)).await.unwrap()
}

/// `role` is `data` or `heartbeat`.
async fn assert_node_stops(role: &str, ending: Ending) {
    let server = server("");
    let data = MortalClient::connect(&server).await;
    let heartbeat = MortalClient::connect(&server).await;
    let supplied = Connections::from_clients(data.client.clone(), heartbeat.client.clone()).await.unwrap();

    let node = start(supplied, "one").await;
    let survivor = start(Connections::open(&server.connect_options()).await.unwrap(), "two").await;
    settled(&survivor, 2, LIMIT).await;

    let client = if role == "data" { data } else { heartbeat };
    client.end(ending).await;

    let exit = tokio::time::timeout(LIMIT, node.wait()).await.unwrap();
    assert!(matches!(&exit, Err(NodeError::GaveUp(reason)) if reason.contains(role)), "{exit:?}");

    eventually(LIMIT, "the other node owns everything", || async {
        let owned = survivor.owned_partitions();
        (owned.len() == 8).then_some(()).ok_or(owned)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_when_its_data_client_panics() {
    assert_node_stops("data", Ending::Panic).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_when_its_data_client_is_drained() {
    assert_node_stops("data", Ending::Drain).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_when_its_heartbeat_client_panics() {
    assert_node_stops("heartbeat", Ending::Panic).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_stops_when_its_heartbeat_client_is_drained() {
    assert_node_stops("heartbeat", Ending::Drain).await;
}
