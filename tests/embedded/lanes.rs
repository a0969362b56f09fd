//! A node with several threads executes pipelined calls in lanes.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits};
use nats_ring::client::RingClient;
use nats_ring::connect::Connections;
use nats_ring::types::{BootClock, NodeName, RingName};

use crate::common::nats_server::NatsServer;
use crate::common::recorder::Embedded;

const KEYS: i64 = 16;
const CALLS_PER_KEY: i64 = 16;

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn pipelined_calls_are_executed_once_and_get_their_own_responses() {
    let server = NatsServer::start();
    let nats = Connections::open(&server.connect_options()).await.unwrap();
    let limits = Limits::within_payload(nats.max_payload());
    let node = NodeName::new("one").unwrap();
    let config = CacheConfig { memory_bytes: 1 << 26, max_value_bytes: limits.max_value_bytes, node };
    let service = Arc::new(CacheService::new(config, Arc::new(BootClock)));
    let ring = Embedded::fast(server.connect_options()).start("one", service).await;
    let client = RingClient::connect(nats, RingName::new("embedded").unwrap()).await.unwrap();
    let cache = CacheClient::new(Arc::new(client), limits);
    // Its response is too large for a bundle.
    let large = Bytes::from(format!("\"{}\"", "x".repeat(8192)));
    cache.set("large".into(), large.clone(), None).await.unwrap();

    // The first round makes the node accept bundles.
    for round in 0..3 {
        let count = async |key: i64| {
            let calls = (0..CALLS_PER_KEY).map(|_| cache.increment(format!("key-{key}").into(), key, None));
            let (sums, read) = tokio::join!(join_all(calls), cache.get("large".into()));
            assert_eq!(read.unwrap().found.unwrap().value, large);

            let mut sums: Vec<_> = sums.into_iter().map(|reply| reply.unwrap().value).collect();
            sums.sort_unstable();

            let expected: Vec<_> = (1..=CALLS_PER_KEY).map(|call| (round * CALLS_PER_KEY + call) * key).collect();
            assert_eq!(sums, expected);
        };

        join_all((1..=KEYS).map(&count)).await;
    }
    ring.shutdown().await.unwrap();
}
