//! Stores messages in JetStream, and checks that the streams that receive them store each message once, and safely.

use std::time::Duration;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;

use super::publisher::MessageSink;
use crate::connect::{JetStreamError, StreamClient};
use crate::consumer::{Severity, StreamInfo, StreamRole, find_weakness, flaws_of, streams_storing};
use crate::state::data::rows::OutgoingMessage;
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::subjects::matches_pattern;
use crate::types::{Backoff, RingName};

const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The interval grows to this while checks fail, as they do for a user who may only publish.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// The number of streams that are checked for each subject pattern.
const STREAMS_MAX: usize = 32;

/// A stream that may lose a message, or store it twice.
#[derive(Debug, PartialEq, Eq)]
struct UnfitStream {
    reason: String,
    /// The subjects on which nothing is sent.
    blocked_subjects: Vec<String>,
}

impl UnfitStream {
    fn of(stream: &StreamInfo) -> Option<Self> {
        let flaw = flaws_of(stream, &StreamRole::Published).into_iter().next()?;
        let blocked = if flaw.severity == Severity::Impossible { stream.subjects() } else { Vec::new() };

        Some(Self { reason: flaw.to_string(), blocked_subjects: blocked.into_iter().map(str::to_owned).collect() })
    }
}

#[derive(Default)]
struct SinkFindings {
    unfit: Vec<UnfitStream>,
    /// Describes the first stream that would lose messages in the failure of one server.
    weakness: Option<String>,
}

pub(in crate::state) struct JetStreamSink {
    client: StreamClient,
    /// The subjects that turns may publish to.
    patterns: Vec<String>,
    unfit: Mutex<Vec<UnfitStream>>,
}

impl JetStreamSink {
    pub(in crate::state) fn new(client: StreamClient, patterns: Vec<String>) -> Self {
        Self { client, patterns, unfit: Mutex::default() }
    }

    fn unfit(&self) -> MutexGuard<'_, Vec<UnfitStream>> {
        self.unfit.lock()
    }

    fn check_subject(&self, subject: &str) -> Result<(), String> {
        let blocks =
            |stream: &&UnfitStream| stream.blocked_subjects.iter().any(|pattern| matches_pattern(pattern, subject));

        self.unfit().iter().find(blocks).map_or(Ok(()), |stream| Err(stream.reason.clone()))
    }

    async fn check_streams(&self, ring: &RingName) -> Result<SinkFindings, JetStreamError> {
        let mut findings = SinkFindings::default();

        for pattern in &self.patterns {
            let names = streams_storing(&self.client, pattern).await?;

            for name in names.iter().take(STREAMS_MAX) {
                let stream = StreamInfo::query(&self.client, name, Value::Null).await?;
                findings.unfit.extend(UnfitStream::of(&stream));

                if findings.weakness.is_none() {
                    findings.weakness = find_weakness(&self.client, ring, &stream).await?;
                }
            }
        }

        Ok(findings)
    }
}

#[async_trait]
impl MessageSink for JetStreamSink {
    async fn store(&self, message: OutgoingMessage) -> Result<(), String> {
        self.check_subject(&message.subject)?;

        let stored = self.client.store(&message.subject, &message.headers, message.body).await;
        stored.map(drop).map_err(|error| describe_rejection(&error))
    }

    async fn monitor(&self, executor: &TurnExecutor) {
        let mut interval = Backoff::new(CHECK_INTERVAL, CHECK_INTERVAL_MAX);

        while !self.patterns.is_empty() {
            match self.check_streams(&executor.publish_rules.ring).await {
                Ok(SinkFindings { unfit, weakness }) => {
                    executor.store.set_stream_problem(unfit.first().map(|stream| stream.reason.clone()));
                    *self.unfit() = unfit;
                    interval.reset();

                    if let Some(ring) = executor.ring.get().and_then(|ring| ring.upgrade()) {
                        ring.report_weak_stream(weakness);
                    }
                }
                Err(error) => tracing::debug!(%error, "cannot check the streams that turns publish to"),
            }

            tokio::time::sleep(interval.next_delay()).await;
        }
    }
}

fn describe_rejection(error: &JetStreamError) -> String {
    match error.is_id_in_process() {
        true => format!(
            "{error}; NATS 2.11 also records the ID of a rejected message, so publishing continues when the stream's \
             duplicate window has passed"
        ),
        false => error.to_string(),
    }
}
