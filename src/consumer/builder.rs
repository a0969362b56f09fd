//! Configures a consumer, checks its stream, and starts its node.

use std::sync::Arc;
use std::time::Duration;

use super::context::{ConsumerContext, ConsumerSettings};
use super::error::ConsumerError;
use super::handler::Handler;
use super::layout::{SubjectLayout, is_token};
use super::service::{ConsumerService, NoRequests};
use super::stream::{StreamInfo, check_dead_letter};
use crate::connect::StreamClient;
use crate::node::{MetaError, NodeBuilder, NodeError, Ring, StartError};
use crate::service::Service;
use crate::types::{BootClock, Clock, KeyHash};

const CONCURRENCY_MAX: usize = 65_536;
const DURATIONS: std::ops::RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(3600);
const CHECK_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Configures and starts a node that consumes a stream. See the [module's example](crate::consumer).
///
/// The ring is the consumer group: its nodes share the messages, and each ring has its own position in the stream. A
/// new ring starts at the oldest message.
#[must_use]
pub struct Consumer {
    settings: ConsumerSettings,
    service: Arc<dyn Service>,
}

impl Consumer {
    /// Passes the messages of `stream` to `handler`.
    pub fn new(stream: impl Into<String>, handler: impl Handler) -> Self {
        let settings = ConsumerSettings {
            stream: stream.into(),
            handler: Box::new(handler),
            concurrency: 64,
            max_attempts: 5,
            retry_delay: Duration::from_millis(100),
            message_timeout: Duration::from_secs(30),
            timeout_margin: Duration::ZERO,
            dead_letter: None,
            lag_alert: 10_000,
        };

        Self { settings, service: Arc::new(NoRequests) }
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

    /// Extra time for a handler that enforces the message timeout itself.
    #[cfg(feature = "cli")]
    pub(crate) fn timeout_margin(mut self, margin: Duration) -> Self {
        self.settings.timeout_margin = margin;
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

    /// Checks the stream, which is never changed, and starts the node. The node uses [`KeyHash::Nats`], as the stream
    /// does, and its hook limit is extended so that handoffs can wait for the handler.
    ///
    /// # Errors
    /// [`ConsumerError`] if a setting is invalid, the stream is unsuitable or unreadable, or the node cannot start.
    pub async fn start(self, mut node: NodeBuilder) -> Result<Ring, ConsumerError> {
        self.check_settings()?;
        let nats = node.connect().await?;
        let client = StreamClient::new(nats.data());
        let deadline = BootClock.now() + nats.data().startup_timeout();

        let layout = loop {
            match self.check_stream(&client, &node).await {
                Err(ConsumerError::JetStream(reason)) if BootClock.now() < deadline => {
                    tracing::info!(reason, "waiting for the stream");
                    tokio::time::sleep(CHECK_RETRY_DELAY).await;
                }
                result => break result?,
            }
        };

        let context = ConsumerContext::new(self.settings, client, node.ring_name().clone(), layout);
        let service = Arc::new(ConsumerService::new(context, self.service));
        let node = node.key_hash(KeyHash::Nats).extend_hook_limit(service.stop_timeout()).with_default_queries();

        let ring = node.start(service.clone()).await.map_err(|error| match error {
            StartError::Node(NodeError::Meta(MetaError::Disagrees { what, ring, node, .. }))
                if what != MetaError::SERVICE_KIND =>
            {
                ConsumerError::unsuitable(
                    format!("this ring was created with {what} = {ring}, but the stream needs {what} = {node}"),
                    "start a new ring with another --platform",
                )
            }
            error => error.into(),
        })?;

        tokio::spawn(service.supervise(ring.ended()));
        Ok(ring)
    }

    fn check_settings(&self) -> Result<(), ConsumerError> {
        let settings = &self.settings;
        let is_subject = |subject: &String| subject.len() <= 1024 && subject.split('.').all(is_token);
        let checks = [
            ("concurrency", (1..=CONCURRENCY_MAX).contains(&settings.concurrency), "1 to 65536"),
            ("max-attempts", settings.max_attempts > 0, "1 or more"),
            ("retry-delay", DURATIONS.contains(&settings.retry_delay), "1ms to 1h"),
            ("message-timeout", DURATIONS.contains(&settings.message_timeout), "1ms to 1h"),
            (
                "dead-letter",
                settings.dead_letter.as_ref().is_none_or(is_subject),
                "a subject without wildcards or spaces",
            ),
            ("service", !self.service.replicates(), "one that does not replicate"),
        ];

        match checks.into_iter().find(|(_, is_valid, _)| !is_valid) {
            Some((setting, _, limit)) => {
                Err(ConsumerError::unsuitable(format!("invalid {setting}"), format!("expected {limit}")))
            }
            None => Ok(()),
        }
    }

    async fn check_stream(&self, client: &StreamClient, node: &NodeBuilder) -> Result<SubjectLayout, ConsumerError> {
        let stream = StreamInfo::fetch(client, &self.settings.stream).await?;
        let layout = stream.check(client, node.partition_count()).await?;
        stream.check_consumer_limits(client, node.ring_name(), node.partition_count()).await?;

        if let Some(subject) = &self.settings.dead_letter {
            check_dead_letter(client, &stream, subject).await?;
        }

        Ok(layout)
    }
}
