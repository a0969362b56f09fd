//! Finds out whether the stream of the dead letters would keep one, as far as this user may ask.
//!
//! A node's permissions may allow none of these requests, and such a ring must keep working.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use crate::connect::{JetStreamError, PublishAck, Silence, StreamClient};
use crate::consumer::error::ConsumerError;
use crate::consumer::jetstream::consumers::ConsumerApi;
use crate::consumer::jetstream::fitness::{StreamRole, check_possible};
use crate::consumer::jetstream::lookup::MessageLookup;
use crate::consumer::jetstream::responses::{ConsumerInfo, Page};
use crate::consumer::jetstream::stream::{CLUSTER_ADVICE, StreamInfo, shell_word, stream_storing};
use crate::consumer::jetstream::transform::SubjectTransform;
use crate::service::BoxError;
use crate::types::{Clock, Time, covers};

/// A denied request takes its whole timeout, so it is not repeated for this long.
const DENIAL_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The endpoints that this user cannot reach, each with the time of the next attempt.
#[derive(Default)]
pub(super) struct DeniedEndpoints(Mutex<BTreeMap<&'static str, Time>>);

impl DeniedEndpoints {
    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, Time>> {
        self.0.lock()
    }
}

/// The stream of the dead letters at one moment.
pub(super) struct LetterStream {
    pub(super) info: StreamInfo,
    /// With interest retention, if they can be listed: the consumers for which it would keep a letter.
    pub(super) readers: Option<Vec<String>>,
}

impl LetterStream {
    /// Says that the stream republishes the letters on `subject` to the consumed stream, if it does.
    pub(super) fn describe_loop(&self, subject: &str, consumed: &StreamInfo) -> Option<String> {
        let republished = SubjectTransform::of(self.info.config.republish.as_ref()?).stored_pattern(subject);
        let returns = consumed.subjects().iter().any(|accepted| covers(accepted, &republished));

        returns.then(|| {
            format!(
                "stream {} republishes dead letters to {}, so a failing message can return for ever: republish them \
                 to another subject",
                self.info.name, consumed.name
            )
        })
    }

    /// Fails if the stream would not keep a letter on `subject`, whatever its size.
    pub(super) fn check(&self, subject: &str, consumed_stream: &str) -> Result<(), ConsumerError> {
        let name = &self.info.name;
        check_possible(&self.info, &StreamRole::DeadLetters)?;

        if name == consumed_stream {
            return Err(returns_to_ring(subject, name));
        }

        if self.readers.as_ref().is_some_and(Vec::is_empty) {
            return Err(ConsumerError::unsuitable(
                format!(
                    "stream {name} has interest retention, and none of its consumers wants {subject}, apart from any \
                     that expire when inactive"
                ),
                format!("run 'nats stream edit {} --retention limits'", shell_word(name)),
            ));
        }

        Ok(())
    }
}

pub(super) struct LetterInspector<'a> {
    pub(super) client: &'a StreamClient,
    pub(super) clock: &'a dyn Clock,
    pub(super) subject: &'a str,
    pub(super) denied: &'a DeniedEndpoints,
}

impl LetterInspector<'_> {
    /// `None` if this user may not read the stream's settings.
    pub(super) async fn stream(&self) -> Result<Option<LetterStream>, JetStreamError> {
        let Self { client, subject, .. } = *self;
        let name = stream_storing(client, subject).await?.ok_or_else(|| has_no_stream(subject).to_string())?;

        let request = StreamInfo::query(client, &name, Value::Null);
        let Some(mut info) = self.if_allowed("STREAM.INFO", request).await? else { return Ok(None) };

        let transform = info.config.subject_transform.as_ref().map(SubjectTransform::of);
        let stored = transform.map_or(subject.to_owned(), |transform| transform.stored_pattern(subject));

        if info.config.max_msgs_per_subject.is_set() {
            info = StreamInfo::query(client, &name, json!({ "subjects_filter": stored })).await?;
        }

        if info.is_leaderless() {
            return Err(format!("stream {name} has no leader").into());
        }

        let readers = if info.has_interest_retention() { self.readers(&name, &stored).await? } else { None };
        Ok(Some(LetterStream { info, readers }))
    }

    async fn readers(&self, stream: &str, stored: &str) -> Result<Option<Vec<String>>, JetStreamError> {
        let consumers = self.if_allowed("CONSUMER.LIST", ConsumerApi { client: self.client, stream }.list()).await?;

        consumers.map(|consumers| readers_among(&consumers, stream, stored)).transpose()
    }

    /// Whether the stream is known to lack the letter of this size that it has acknowledged.
    pub(super) async fn lacks(&self, ack: &PublishAck, bytes: usize) -> Result<bool, BoxError> {
        let stream = StreamInfo::fetch(self.client, &ack.stream).await?;
        let lookup = MessageLookup { client: self.client, stream: &stream };

        Ok(self.if_allowed("STREAM.MSG.GET", lookup.holds(ack.sequence, bytes)).await? == Some(false))
    }

    /// `None` if this user cannot reach the endpoint. JetStream must just have answered another request.
    async fn if_allowed<T>(
        &self,
        endpoint: &'static str,
        request: impl Future<Output = Result<T, JetStreamError>>,
    ) -> Result<Option<T>, JetStreamError> {
        if self.denied.lock().get(endpoint).is_some_and(|retry_at| self.clock.now() < *retry_at) {
            return Ok(None);
        }

        let result = request.await;
        let delay = match result.as_ref().err().and_then(|error| error.silence) {
            Some(Silence::Denied) => DENIAL_RETRY_DELAY,
            Some(Silence::NoResponders) => Duration::ZERO,
            None => {
                self.denied.lock().remove(endpoint);
                return result.map(Some);
            }
        };

        self.denied.lock().insert(endpoint, self.clock.now() + delay);
        Ok(None)
    }
}

/// The identities of the consumers for which an interest stream keeps a letter.
fn readers_among(consumers: &Page<ConsumerInfo>, stream: &str, stored: &str) -> Result<Vec<String>, JetStreamError> {
    let readers = Vec::from_iter(consumers.items.iter().filter(|consumer| retains(consumer, stored)).map(identity_of));

    match consumers.missing.first() {
        Some(silent) if readers.is_empty() => {
            Err(format!("consumer {silent} of stream {stream} does not respond").into())
        }
        _ => Ok(readers),
    }
}

/// Whether an interest stream keeps messages on these subjects until the consumer has them.
fn retains(consumer: &ConsumerInfo, stored: &str) -> bool {
    let config = &consumer.config;
    let filters = config.filter_subjects.iter().flatten().chain(&config.filter_subject);
    let filters = Vec::from_iter(filters.filter(|filter| !filter.is_empty()));

    let expires = config.inactive_threshold.is_set();
    !expires && (filters.is_empty() || filters.iter().any(|filter| covers(filter, stored)))
}

/// A consumer that is created again has lost its messages.
fn identity_of(consumer: &ConsumerInfo) -> String {
    format!("{} {}", consumer.name, consumer.created.text())
}

fn has_no_stream(subject: &str) -> ConsumerError {
    let subjects = shell_word(subject);
    let command = format!("nats stream add DEAD --subjects {subjects} --max-bytes 100MiB --defaults");
    let remedy = format!("to create one, run: {command}; {CLUSTER_ADVICE}");

    ConsumerError::unsuitable(format!("no stream stores the dead-letter subject {subject}"), remedy)
}

fn returns_to_ring(subject: &str, stream: &str) -> ConsumerError {
    let problem = format!("the dead-letter subject {subject} belongs to stream {stream}, which this ring consumes");
    ConsumerError::unsuitable(problem, "use a subject of another stream")
}

/// Checks that a stream stores the dead letters, and that they do not return to the consumed stream.
pub(in crate::consumer) async fn check_dead_letter(
    client: &StreamClient,
    consumed: &StreamInfo,
    subject: &str,
) -> Result<(), ConsumerError> {
    let name = stream_storing(client, subject).await?.ok_or_else(|| has_no_stream(subject))?;

    if name == consumed.name || consumed.origins().any(|origin| origin.name == name) {
        return Err(returns_to_ring(subject, &name));
    }

    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_consumer_is_named_unless_another_one_keeps_the_letter() {
        let readers = |consumers: Value| {
            let page = serde_json::from_value(json!({ "consumers": consumers, "missing": ["audit"] })).unwrap();
            readers_among(&page, "DEAD", "dead").map_err(|error| error.to_string())
        };

        assert_eq!(readers(json!([])).unwrap_err(), "consumer audit of stream DEAD does not respond");
        assert_eq!(readers(json!([{ "name": "alerts" }])).unwrap().len(), 1);
    }
}
