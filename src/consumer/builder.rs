//! Configures a consumer, checks its stream, and starts its node.

use std::sync::Arc;
use std::time::Duration;

use super::context::NodeAccess;
use super::error::ConsumerError;
use super::handler::Handler;
use super::key::MessageKey;
use super::options::{StartPosition, StreamOptions};
use super::service::{ConsumerService, NoRequests};
use super::startup::OpenedStream;
use crate::node::{MetaError, NodeBuilder, NodeError, Ring, StartError};
use crate::service::Service;
use crate::types::KeyHash;

/// Configures and starts a node that consumes a stream. See the [module's example](crate::consumer).
///
/// The ring is the consumer group: its nodes share the messages, and each ring has its own position in the stream.
#[must_use]
pub struct Consumer {
    settings: StreamOptions,
    handler: Box<dyn Handler>,
    service: Arc<dyn Service>,
}

impl Consumer {
    /// Passes the messages of `stream` to `handler`.
    pub fn new(stream: impl Into<String>, handler: impl Handler) -> Self {
        Self::with_options(StreamOptions::new(stream), handler)
    }

    pub(crate) fn with_options(settings: StreamOptions, handler: impl Handler) -> Self {
        Self { settings, handler: Box::new(handler), service: Arc::new(NoRequests) }
    }

    /// The part of each message that is its key. The default is the whole subject, or the key of a prepared stream. A
    /// message without it fails at once. It is fixed when the ring first consumes.
    pub fn message_key(self, key: MessageKey) -> Self {
        Self { settings: self.settings.message_key(key), ..self }
    }

    /// Adds a subject to consume, with or without wildcards; all subjects by default. The filters are fixed when the
    /// ring first consumes.
    pub fn filter(self, subject: impl Into<String>) -> Self {
        Self { settings: self.settings.filter(subject), ..self }
    }

    /// Where a ring starts that has not consumed the stream yet; at the oldest message by default.
    pub fn start_at(self, position: StartPosition) -> Self {
        Self { settings: self.settings.start_at(position), ..self }
    }

    /// Maximum number of messages that this node handles at once, from 1 to 65,536; 64 by default.
    pub fn concurrency(mut self, messages: usize) -> Self {
        self.settings.concurrency = messages;
        self
    }

    /// Number of failed attempts after which a message is dead-lettered or blocks its key; 5 by default. Each owner
    /// counts from zero.
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.settings.max_attempts = attempts;
        self
    }

    /// Delay before the first retry, from 1 ms to 1 h; 100 ms by default. It doubles with each attempt, up to 10 s.
    pub fn retry_delay(mut self, delay: Duration) -> Self {
        self.settings.retry_delay = delay;
        self
    }

    /// Time limit for one attempt, from 1 ms to 1 h; 30 s by default. A handoff waits for running attempts.
    pub fn message_timeout(mut self, timeout: Duration) -> Self {
        self.settings.message_timeout = timeout;
        self
    }

    /// Moves a message that has used up its attempts to this subject, which another stream must store. By default,
    /// such a message blocks its key, and is retried until it succeeds.
    pub fn dead_letter(mut self, subject: impl Into<String>) -> Self {
        self.settings.dead_letter = Some(subject.into());
        self
    }

    /// The lag of one partition above which the node raises the `consumer-lag` alert; 10,000 messages by default.
    pub fn lag_alert(mut self, messages: u64) -> Self {
        self.settings.lag_alert = messages;
        self
    }

    /// Runs `service` on the same node, for hooks, snapshots and routed requests. A partition's messages are handled
    /// only between its `on_own` and its `on_release`. The service must not replicate.
    pub fn service(self, service: Arc<dyn Service>) -> Self {
        Self { service, ..self }
    }

    /// Checks the stream, which is never changed, and starts the node. Its hook limit is extended so that handoffs can
    /// wait for the handler. A node that takes its keys from the stream's partitioning uses [`KeyHash::Nats`], as the
    /// stream does.
    ///
    /// # Errors
    /// [`ConsumerError`] if a setting is invalid, the stream is unsuitable or unreadable, or the node cannot start.
    pub async fn start(self, mut node: NodeBuilder) -> Result<Ring, ConsumerError> {
        if self.service.replicates() {
            return Err(ConsumerError::unsuitable("invalid service", "expected one that does not replicate"));
        }

        self.settings.check()?;

        let access = NodeAccess::connect(&mut node).await?;
        let stream = OpenedStream::open(self.settings, self.handler, None, access).await?;

        let service = Arc::new(ConsumerService { tasks: Arc::clone(&stream.tasks), inner: self.service });
        let node = node.extend_hook_limit(stream.tasks.stop_timeout()).with_default_queries();

        match stream.has_server_hash {
            true => stream.start(node.key_hash(KeyHash::Nats).start(service)).await.map_err(explain_mismatch),
            false => Ok(stream.start(node.start(service)).await?),
        }
    }

    /// Starts the node in the crate's simulation, whose bus has a model of JetStream.
    #[cfg(feature = "testing")]
    pub async fn start_in(self, ring: &crate::testing::TestRing, name: &str) -> Result<Ring, ConsumerError> {
        let mut node = ring.prepare_node(name.into(), Arc::clone(&self.service)).await;
        let access = super::in_memory::access_of(ring, &node);
        let stream = OpenedStream::open(self.settings, self.handler, None, access).await?;

        node.parts.service = Arc::new(ConsumerService { tasks: Arc::clone(&stream.tasks), inner: self.service });
        node.parts.timing.extend_hook_limit(stream.tasks.stop_timeout());

        super::in_memory::start(stream, ring, node).await
    }
}

/// A prepared stream dictates the ring's hash and number of partitions.
fn explain_mismatch(error: StartError) -> ConsumerError {
    match error {
        StartError::Node(NodeError::Meta(MetaError::Disagrees { what, ring, node, .. }))
            if what != MetaError::SERVICE_KIND =>
        {
            ConsumerError::unsuitable(
                format!("this ring was created with {what} = {ring}, but the stream needs {what} = {node}"),
                "start a new ring with another --platform",
            )
        }
        error => error.into(),
    }
}
