//! Stores messages in JetStream, and checks that the streams that receive them can store each message once.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Value, json};

use super::data::rows::OutgoingMessage;
use super::publisher::MessageSink;
use super::store::StateStore;
use super::subjects::matches_pattern;
use crate::connect::{JetStreamError, StreamClient};
use crate::types::Backoff;

const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The interval grows to this while checks fail, as they do for a user who may only publish.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// The number of streams that are checked for each subject pattern.
const STREAMS_MAX: usize = 32;
/// JetStream's `err_code` for "duplicate message id is in process".
const MESSAGE_ID_IN_PROCESS: u64 = 10158;

/// A stream that may store a message twice.
#[derive(Debug, PartialEq, Eq)]
struct UnfitStream {
    reason: String,
    /// The subjects on which nothing is sent, because every attempt would seem to fail.
    blocked_subjects: Vec<String>,
}

impl UnfitStream {
    fn of(name: &str, config: &Value) -> Option<Self> {
        if config["no_ack"] == true {
            let subjects = config["subjects"].as_array().into_iter().flatten().filter_map(Value::as_str);
            let reason = format!(
                "stream {name} does not acknowledge messages, so they are held back: run 'nats stream edit {name} \
                 --ack'"
            );

            return Some(Self { reason, blocked_subjects: subjects.map(str::to_owned).collect() });
        }

        let has_window = config["duplicate_window"].as_u64().is_some_and(|nanos| nanos > 0);
        let reason = format!(
            "stream {name} has no duplicate window, so it can store a message twice after a crash: run 'nats stream \
             edit {name} --dupe-window 2m'"
        );

        (!has_window).then_some(Self { reason, blocked_subjects: Vec::new() })
    }
}

pub(super) struct JetStreamSink {
    client: StreamClient,
    /// The subjects that turns may publish to.
    patterns: Vec<String>,
    unfit: Mutex<Vec<UnfitStream>>,
}

impl JetStreamSink {
    pub(super) fn new(client: StreamClient, patterns: Vec<String>) -> Self {
        Self { client, patterns, unfit: Mutex::default() }
    }

    fn unfit(&self) -> MutexGuard<'_, Vec<UnfitStream>> {
        self.unfit.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn check_subject(&self, subject: &str) -> Result<(), String> {
        let blocks =
            |stream: &&UnfitStream| stream.blocked_subjects.iter().any(|pattern| matches_pattern(pattern, subject));

        self.unfit().iter().find(blocks).map_or(Ok(()), |stream| Err(stream.reason.clone()))
    }

    async fn find_unfit(&self) -> Result<Vec<UnfitStream>, JetStreamError> {
        let mut unfit = Vec::new();

        for pattern in &self.patterns {
            let listing = self.client.call("STREAM.NAMES", json!({ "subject": pattern })).await?;
            let names = listing["streams"].as_array().into_iter().flatten().filter_map(Value::as_str);

            for name in Vec::from_iter(names.take(STREAMS_MAX)) {
                let info = self.client.call(&format!("STREAM.INFO.{name}"), Value::Null).await?;
                unfit.extend(UnfitStream::of(name, &info["config"]));
            }
        }

        Ok(unfit)
    }
}

#[async_trait]
impl MessageSink for JetStreamSink {
    async fn store(&self, message: OutgoingMessage) -> Result<(), String> {
        self.check_subject(&message.subject)?;

        let stored = self.client.store(&message.subject, &message.headers, message.body).await;
        stored.map_err(|error| describe_rejection(&error))
    }

    async fn monitor(&self, store: &StateStore) {
        let mut interval = Backoff::new(CHECK_INTERVAL, CHECK_INTERVAL_MAX);

        while !self.patterns.is_empty() {
            match self.find_unfit().await {
                Ok(unfit) => {
                    store.set_stream_problem(unfit.first().map(|stream| stream.reason.clone()));
                    *self.unfit() = unfit;
                    interval.reset();
                }
                Err(error) => tracing::debug!(%error, "cannot check the streams that turns publish to"),
            }

            tokio::time::sleep(interval.next_delay()).await;
        }
    }
}

fn describe_rejection(error: &JetStreamError) -> String {
    match error.code {
        Some(MESSAGE_ID_IN_PROCESS) => format!(
            "{error}; NATS 2.11 also records the ID of a rejected message, so publishing continues when the stream's \
             duplicate window has passed"
        ),
        _ => error.to_string(),
    }
}
