//! Starts a consumer in a `TestRing`, for the crate's simulation. A model of JetStream must respond on the ring's bus.
//!
//! That bus has no status lines, and delivers a message only under the subject of its subscription. The model therefore
//! sends the status, or the stored subject, as the first header.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;

use super::context::NodeAccess;
use super::error::ConsumerError;
use super::relay::bucket::ProgressBucket;
use super::startup::OpenedStream;
use crate::connect::{
    JetStreamError, PullInbox, Pulled, STREAM_REQUEST_TIMEOUT, StreamClient, StreamDelivery, StreamTransport,
};
use crate::node::{Ring, StartError};
use crate::rpc::{Bus, Message};
use crate::testing::{PendingNode, TestRing};
use crate::types::RandomSource;

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

struct BusTransport {
    bus: Arc<dyn Bus>,
    rng: RandomSource,
}

#[async_trait]
impl StreamTransport for BusTransport {
    fn max_payload(&self) -> usize {
        self.bus.max_payload()
    }

    fn server_version(&self) -> String {
        String::new()
    }

    fn random_number(&self) -> u64 {
        self.rng.number()
    }

    async fn request(&self, subject: &str, headers: &[(String, String)], body: Bytes) -> Result<Bytes, JetStreamError> {
        let response = self.bus.request(subject, headers.to_vec(), body, STREAM_REQUEST_TIMEOUT).await;
        response.map(|response| response.payload).map_err(|error| error.to_string().into())
    }

    async fn open_inbox(&self, capacity: usize) -> Result<PullInbox, JetStreamError> {
        let prefix = format!("_PULL.{:x}", self.rng.number());
        let messages = self.bus.subscribe(&format!("{prefix}.*"), None, capacity).await;
        let messages = messages.map_err(|error| error.to_string())?;

        Ok(PullInbox { prefix, responses: messages.map(decode_pulled).boxed() })
    }

    async fn pull(&self, subject: String, reply: String, body: Bytes) {
        let _ = self.bus.publish(Message { subject, reply: Some(reply), payload: body, ..Message::default() }).await;
    }

    async fn ack(&self, subjects: Vec<String>) {
        for subject in subjects {
            let _ = self.bus.publish(Message { subject, ..Message::default() }).await;
        }
    }
}

fn decode_pulled(message: Message) -> Pulled {
    let mut headers = message.headers.into_iter();
    let (_, first) = headers.next().unwrap_or_default();
    let headers = headers.collect();

    let Some(ack_subject) = message.reply else {
        return Pulled::Status { subject: message.subject, status: first, headers };
    };

    let bytes = message.payload.len();
    Pulled::Delivery(StreamDelivery { subject: first, ack_subject, headers, payload: message.payload, bytes })
}

pub(crate) fn access_of(ring: &TestRing, node: &PendingNode) -> NodeAccess {
    let parts = &node.parts;
    let transport = BusTransport { bus: Arc::clone(&parts.bus), rng: ring.fork_rng() };

    NodeAccess {
        ring: parts.ring.clone(),
        partitions: parts.partitions,
        client: StreamClient::over(transport, None),
        bucket: ProgressBucket::in_store(Arc::clone(&parts.store)),
        clock: Arc::clone(&parts.clock),
        process: parts.process.clone(),
        startup_timeout: STARTUP_TIMEOUT,
    }
}

pub(crate) async fn start(stream: OpenedStream, ring: &TestRing, node: PendingNode) -> Result<Ring, ConsumerError> {
    let started = async { ring.start_node(node).await.map_err(StartError::from) };
    Ok(stream.start(started).await?)
}
