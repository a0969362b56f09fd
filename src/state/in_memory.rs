//! Starts a stateful node in a `TestRing`, whose bus stands in for JetStream.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::api::handler::RawHandler;
use super::builder::{NodeFacts, StateSettings};
use super::consumption::open_stream;
use super::data::rows::OutgoingMessage;
use super::messages::publisher::MessageSink;
use crate::consumer::{ConsumerError, StreamOptions, in_memory};
use crate::node::{Ring, StartError};
use crate::rpc::Bus;
use crate::testing::{TestNode, TestRing};

const STORE_TIMEOUT: Duration = Duration::from_secs(5);

struct BusSink(Arc<dyn Bus>);

#[async_trait]
impl MessageSink for BusSink {
    async fn store(&self, message: OutgoingMessage) -> Result<(), String> {
        let response = self.0.request(&message.subject, message.headers, message.body, STORE_TIMEOUT).await;
        response.map(drop).map_err(|error| error.to_string())
    }
}

pub(super) async fn start(
    settings: &StateSettings,
    handler: Arc<dyn RawHandler>,
    test_ring: &TestRing,
    node: TestNode,
) -> Result<Ring, StartError> {
    let service = settings.build_service(handler, facts_of(test_ring, &node))?;
    let ring = test_ring.try_add_node(node, service.clone()).await?;
    settings.spawn_tasks(&ring, &service, BusSink(ring.bus()));

    Ok(ring)
}

pub(super) async fn start_consuming(
    settings: &StateSettings,
    handler: Arc<dyn RawHandler>,
    options: StreamOptions,
    test_ring: &TestRing,
    node: TestNode,
) -> Result<Ring, ConsumerError> {
    let service = settings.build_service(handler, facts_of(test_ring, &node))?;
    let node = test_ring.prepare_node(node, service.clone()).await;

    let access = in_memory::access_of(test_ring, &node);
    let stream = open_stream(&service, options, node.parts.limits.execution, access).await?;

    let ring = in_memory::start(stream, test_ring, node).await?;
    settings.spawn_tasks(&ring, &service, BusSink(ring.bus()));

    Ok(ring)
}

fn facts_of(test_ring: &TestRing, node: &TestNode) -> NodeFacts {
    NodeFacts {
        ring: test_ring.ring_name().clone(),
        name: node.name.clone(),
        partitions: test_ring.partition_count(),
        clock: test_ring.clock_of(node),
        rng: test_ring.fork_rng(),
        max_payload_bytes: test_ring.bus().max_payload(),
        has_data_dir: test_ring.has_write_ahead_log(),
    }
}
