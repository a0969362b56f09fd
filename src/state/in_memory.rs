//! Starts a stateful node in a `TestRing`, whose bus stands in for JetStream.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use super::builder::{NodeFacts, StateSettings};
use super::data::rows::OutgoingMessage;
use super::handler::RawHandler;
use super::publisher::MessageSink;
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
    let facts = NodeFacts {
        ring: test_ring.ring_name().clone(),
        partitions: test_ring.partition_count(),
        clock: test_ring.clock_of(&node),
        rng: test_ring.fork_rng(),
        max_payload_bytes: test_ring.bus().max_payload(),
        has_data_dir: test_ring.has_write_ahead_log(),
    };

    let service = settings.build_service(handler, facts)?;
    let ring = test_ring.try_add_node(node, service.clone()).await?;
    settings.spawn_tasks(&ring, &service, BusSink(ring.bus()));

    Ok(ring)
}
