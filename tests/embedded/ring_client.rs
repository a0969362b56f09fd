//! `RingClient` routes requests to their owners in one hop without joining the ring, and follows partition moves.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use crate::common;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream;
use bytes::Bytes;
use common::eventually::eventually;
use common::nats_server::NatsServer;
use common::recorder::{Embedded, Recorder, settled};
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::client::{ClientError, RingClient};
use nats_ring::connect::Connections;
use nats_ring::rpc::CallError;
use nats_ring::types::{BootClock, NodeName, RingName};

/// The stream behind the bucket of the ring that [`Embedded`] starts.
const BUCKET: &str = "KV_ring-embedded";
const SOON: Duration = Duration::from_secs(30);

fn ring_name() -> RingName {
    RingName::new("embedded").unwrap()
}

/// Sends requests for many keys, checks each response's partition, node and epoch, and returns the nodes that
/// responded.
async fn answerers(client: &RingClient) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for number in 0..100 {
        let key = format!("key-{number}");
        let reply = client.call(&key, "who", "").await.unwrap();
        assert_eq!(reply.partition, client.partition_for(&key));
        assert_eq!(reply.payload, Bytes::from(format!("{}@{}", reply.node, reply.epoch)));

        names.insert(reply.node.to_string());
    }

    names
}

#[tokio::test]
async fn a_client_reaches_every_owner_without_being_a_member() {
    let server = NatsServer::start();
    let embedded = Embedded::fast(server.connect_options());
    let one = embedded.start("one", Recorder::new("one")).await;
    let two = embedded.start("two", Recorder::new("two")).await;

    settled(&one, 2, SOON).await;
    let client = RingClient::connect(server.connect_options(), ring_name()).await.unwrap();
    assert_eq!(client.partitions(), one.shape().partitions);
    assert_eq!(answerers(&client).await, ["one", "two"].map(str::to_owned).into());

    for number in 0..100 {
        let key = format!("key-{number}");
        assert_eq!(client.node_for(&key), one.node_for(&key));
    }

    assert_eq!(one.status().members.len(), 2, "the client is no member");
    one.shutdown().await.unwrap();
    assert_eq!(answerers(&client).await, ["two".to_owned()].into(), "the client follows every move");

    two.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_missing_ring_is_named_in_the_error_and_not_created() {
    let server = NatsServer::start();
    let error = RingClient::connect(server.connect_options(), RingName::new("nowhere").unwrap()).await.err().unwrap();
    assert!(matches!(&error, ClientError::NoSuchRing { .. }), "{error:?}");
    assert!(error.to_string().contains("'nowhere'") && error.to_string().contains("ring-nowhere"), "{error}");

    let jetstream = jetstream::new(async_nats::connect(server.url()).await.unwrap());
    assert!(jetstream.get_key_value("ring-nowhere").await.is_err(), "a client created the bucket");
}

#[tokio::test]
async fn the_cache_works_through_a_ring_client() {
    let server = NatsServer::start();
    let nats = Connections::open(&server.connect_options()).await.unwrap();
    let limits = Limits::within_payload(nats.max_payload());
    let node = NodeName::new("one").unwrap();
    let config = CacheConfig { memory_bytes: 1 << 24, max_value_bytes: limits.max_value_bytes, node };
    let service = Arc::new(CacheService::new(config, Arc::new(BootClock)));
    let ring = Embedded::fast(server.connect_options()).start("one", service).await;
    let client = RingClient::connect(nats, ring_name()).await.unwrap();
    let cache = CacheClient::new(Arc::new(client), limits);
    let key = Bytes::from_static(b"user:1");

    cache.set(key.clone(), Bytes::from_static(b"\"Alice\""), None).await.unwrap();
    let found = cache.get(key).await.unwrap();
    assert_eq!(found.found.unwrap().value, Bytes::from_static(b"\"Alice\""));

    ring.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_closed_client_rejects_calls_and_a_dropped_one_leaks_no_consumer() {
    let server = NatsServer::start();
    let ring = Embedded::fast(server.connect_options()).start("one", Recorder::new("one")).await;
    settled(&ring, 1, SOON).await;

    let jetstream = jetstream::new(async_nats::connect(server.url()).await.unwrap());
    let consumers = async || jetstream.get_stream(BUCKET).await.unwrap().cached_info().state.consumer_count;
    let before = consumers().await;
    let nats = Connections::open(&server.connect_options()).await.unwrap();
    let closed = RingClient::connect(&nats, ring_name()).await.unwrap();
    let dropped = RingClient::connect(&nats, ring_name()).await.unwrap();
    assert!(consumers().await >= before + 2);

    closed.close().await;
    let refused = closed.call("key", "who", "").await.unwrap_err();
    assert!(matches!(&refused, CallError::Unavailable { reason, .. } if reason.contains("closed")), "{refused}");

    drop(dropped);
    eventually(SOON, "its consumers are gone", || async {
        let count = consumers().await;
        if count <= before { Ok(()) } else { Err(count) }
    })
    .await;

    ring.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_reads_on_multithreaded_nodes_return_correct_values_while_a_node_leaves() {
    let server = NatsServer::start();
    let start = async |name: &str| {
        let node = NodeName::new(name).unwrap();
        let config = CacheConfig { memory_bytes: 1 << 26, max_value_bytes: 1024, node: node.clone() };
        let cache = Arc::new(CacheService::new(config, Arc::new(BootClock)));

        nats_ring::NodeBuilder::new(server.connect_options(), ring_name(), node).start(cache).await.unwrap()
    };

    let one = start("one").await;
    let two = start("two").await;
    settled(&one, 2, SOON).await;

    let client = RingClient::connect(server.connect_options(), ring_name()).await.unwrap();
    let cache = CacheClient::new(Arc::new(client), Limits::default());
    let numbers = cache.typed::<u32>();

    let named = nats_ring::cache::ReplicatedMap::<u32>::new(cache.clone(), "named");
    named.insert("cleared", &1).await.unwrap();
    numbers.insert("cleared", &1).await.unwrap();

    named.clear().await.unwrap();
    assert_eq!(named.get("cleared").await.unwrap(), None);
    assert_eq!(numbers.get("cleared").await.unwrap(), Some(1));

    // This is deprecated, but released programs rely on it.
    numbers.clear().await.unwrap();
    assert_eq!(numbers.get("cleared").await.unwrap(), None);

    numbers.insert("cleared", &1).await.unwrap();
    cache.clear_whole_cache().await.unwrap();
    assert_eq!(numbers.get("cleared").await.unwrap(), None);

    let write_and_read = async |number: u32| {
        let key = format!("key-{number}");
        numbers.insert(&key, &number).await.unwrap();

        for _ in 0..10 {
            assert_eq!(numbers.get(&key).await.unwrap(), Some(number));
        }
    };

    futures::future::join_all((0..200).map(write_and_read)).await;
    tokio::join!(futures::future::join_all((200..400).map(write_and_read)), one.shutdown()).1.unwrap();
    assert_eq!(numbers.len().await.unwrap(), 400);
    assert_eq!(cache.get("key-7".into()).await.unwrap().found.unwrap().value, "7", "typed keys have no prefix");

    two.shutdown().await.unwrap();
}
