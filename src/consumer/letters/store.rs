//! Stores dead letters, and makes sure that a stream holds each one without discarding another.
//!
//! An acknowledgement does not show that. A stream also acknowledges a message that no consumer wants, one that pushes
//! out an older one, and a repeat of one that it no longer has.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde_json::{Value, json};

use super::format::{DeadLetter, ID_HEADER};
use crate::connect::{JetStreamError, PublishAck, StreamClient};
use crate::consumer::error::ConsumerError;
use crate::consumer::jetstream::consumers::ConsumerApi;
use crate::consumer::jetstream::fitness::{StreamRole, check_possible};
use crate::consumer::jetstream::lookup::{LOOKUP_PREFIX, MessageLookup};
use crate::consumer::jetstream::stream::{StreamInfo, items, shell_word, stream_storing};
use crate::consumer::layout::covers;
use crate::service::BoxError;
use crate::types::guard::{self, Guard};
use crate::types::{Clock, Time};

/// A denied request takes its whole timeout, so it is not repeated for this long.
const DENIAL_RETRY_DELAY: Duration = Duration::from_secs(600);
/// With room for fewer letters, concurrent ones could exceed a limit.
const CONCURRENT_LETTERS_MAX: u64 = 4096;
/// What a stream stores with each message besides its subject, at most.
const RECORD_OVERHEAD_BYTES: usize = 64;
const WRONG_LAST_SEQUENCE: [u64; 2] = [10071, 10164];
/// Attempts while other writers take a stream's last room.
const CONFLICTS_MAX: usize = 8;

pub(in crate::consumer) struct LetterStore {
    subject: String,
    consumed_stream: String,
    /// Held while a letter goes to a stream that is near a limit.
    turn: tokio::sync::Mutex<()>,
    /// When this user was last forbidden to inspect the stream.
    denied_at: Mutex<Option<Time>>,
}

/// The stream of the dead letters at one moment.
struct LetterStream {
    info: StreamInfo,
    /// With interest retention: the consumers for which it would keep a letter.
    readers: Vec<String>,
}

impl LetterStore {
    pub(in crate::consumer) fn new(subject: &str, consumed_stream: &str) -> Self {
        Self {
            subject: subject.to_owned(),
            consumed_stream: consumed_stream.to_owned(),
            turn: tokio::sync::Mutex::default(),
            denied_at: Mutex::default(),
        }
    }

    /// Returns once a stream holds the letter, or has passed it to a consumer.
    pub(in crate::consumer) async fn store(
        &self,
        client: &StreamClient,
        clock: &dyn Clock,
        letter: DeadLetter,
    ) -> Result<(), BoxError> {
        let stream = self.inspect_if_allowed(client, clock).await?.filter(|_| guard::holds(Guard::LetterHeld));
        let own_limit = stream.as_ref().and_then(|stream| stream.info.limit("max_msg_size"));
        let max_bytes = client.max_payload().min(own_limit.map_or(usize::MAX, |limit| limit as usize));

        for part in letter.into_parts(max_bytes) {
            match &stream {
                Some(stream) if stream.limit_reached_by(&part, CONCURRENT_LETTERS_MAX).is_some() => {
                    self.store_near_limit(client, &part).await?;
                }
                Some(stream) => self.store_in(client, stream, part).await?,
                None => drop(self.publish(client, &part).await?),
            }
        }

        Ok(())
    }

    /// Makes the server reject the letter if another one has taken the room.
    async fn store_near_limit(&self, client: &StreamClient, letter: &DeadLetter) -> Result<(), BoxError> {
        let _turn = self.turn.lock().await;
        let is_conflict = |error: &JetStreamError| error.code.is_some_and(|code| WRONG_LAST_SEQUENCE.contains(&code));

        for _ in 0..CONFLICTS_MAX {
            let stream = self.inspect(client).await?;
            let name = &stream.info.name;

            if let Some(limit) = stream.limit_reached_by(letter, 1) {
                let remedy = "raise that limit, or redrive or remove some letters";
                return Err(format!("stream {name} is at its {limit} and would discard a letter: {remedy}").into());
            }

            let mut letter = letter.clone();
            letter.headers.push(("Nats-Expected-Last-Sequence".to_owned(), stream.info.state("last_seq").to_string()));

            match self.store_in(client, &stream, letter).await {
                Err(error) if error.downcast_ref().is_some_and(is_conflict) => {}
                result => return result,
            }
        }

        Err("its stream is near a limit, and other writers keep taking the room".into())
    }

    async fn store_in(&self, client: &StreamClient, stream: &LetterStream, letter: DeadLetter) -> Result<(), BoxError> {
        let name = &stream.info.name;
        self.check(stream)?;

        let mut ack = self.publish(client, &letter).await?;
        if ack.is_duplicate && !holds(client, &ack, &letter).await? {
            let id = format!("{}.{:x}", letter.id, client.random_number());
            ack = self.publish(client, &DeadLetter { id, ..letter }).await?;
        }

        let mut has_changed = ack.stream != *name;
        if stream.info.has_interest_retention() {
            let readers = self.inspect(client).await?.readers;
            has_changed |= !readers.iter().any(|reader| stream.readers.contains(reader));
        }

        if has_changed { Err(format!("stream {name} or its consumers have just changed").into()) } else { Ok(()) }
    }

    fn check(&self, stream: &LetterStream) -> Result<(), ConsumerError> {
        let name = &stream.info.name;
        check_possible(&stream.info, &StreamRole::DeadLetters)?;

        if *name == self.consumed_stream {
            return Err(returns_to_ring(&self.subject, name));
        }

        if stream.info.has_interest_retention() && stream.readers.is_empty() {
            return Err(ConsumerError::unsuitable(
                format!("stream {name} has interest retention, and none of its consumers wants {}", self.subject),
                format!("run 'nats stream edit {} --retention limits'", shell_word(name)),
            ));
        }

        Ok(())
    }

    async fn publish(&self, client: &StreamClient, letter: &DeadLetter) -> Result<PublishAck, JetStreamError> {
        let mut headers = letter.headers.clone();
        headers.push((ID_HEADER.to_owned(), letter.id.clone()));

        client.store(&self.subject, &headers, letter.body.clone()).await
    }

    /// The stream's settings. `None` if this user may not inspect it.
    pub(in crate::consumer) async fn stream(
        &self,
        client: &StreamClient,
        clock: &dyn Clock,
    ) -> Result<Option<StreamInfo>, JetStreamError> {
        Ok(self.inspect_if_allowed(client, clock).await?.map(|stream| stream.info))
    }

    /// The permissions that release 0.4 needed do not allow an inspection, and such a ring must keep working.
    async fn inspect_if_allowed(
        &self,
        client: &StreamClient,
        clock: &dyn Clock,
    ) -> Result<Option<LetterStream>, JetStreamError> {
        let denied_at = || self.denied_at.lock().unwrap_or_else(PoisonError::into_inner);
        if denied_at().is_some_and(|time| clock.now().since(time) < DENIAL_RETRY_DELAY) {
            return Ok(None);
        }

        match self.inspect(client).await {
            Err(error) if error.is_denied => {
                *denied_at() = Some(clock.now());
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    async fn inspect(&self, client: &StreamClient) -> Result<LetterStream, JetStreamError> {
        let name =
            stream_storing(client, &self.subject).await?.ok_or_else(|| has_no_stream(&self.subject).to_string())?;
        let endpoint = format!("STREAM.INFO.{name}");

        let mut info = StreamInfo::new(&name, client.call(&endpoint, Value::Null).await?);
        let stored = stored_pattern(&info, &self.subject);

        if info.has_limit("max_msgs_per_subject") {
            info = StreamInfo::new(&name, client.call(&endpoint, json!({ "subjects_filter": stored })).await?);
        }

        if info.is_leaderless() {
            return Err(format!("stream {name} has no leader").into());
        }

        let mut readers = Vec::new();
        if info.has_interest_retention() {
            let consumers = ConsumerApi { client, stream: &name }.list().await?;
            readers.extend(consumers.iter().filter(|consumer| wants(consumer, &stored)).map(identity_of));
        }

        Ok(LetterStream { info, readers })
    }
}

impl LetterStream {
    /// The limit at which the stream would discard old messages to store `count` letters like this one.
    fn limit_reached_by(&self, letter: &DeadLetter, count: u64) -> Option<&'static str> {
        let info = &self.info;
        let discards_old = info.config()["discard"] != "new";
        let subject_bytes = info.subjects().iter().map(|subject| subject.len()).max().unwrap_or_default();
        let bytes = (letter.bytes() + subject_bytes + RECORD_OVERHEAD_BYTES) as u64;

        let limits = [
            ("max_msgs", discards_old, info.state("messages") + count),
            ("max_bytes", discards_old, info.state("bytes") + count * bytes),
            ("max_msgs_per_subject", info.config()["discard_new_per_subject"] != true, info.most_per_subject() + count),
        ];

        let is_exceeded = |setting, needed| info.limit(setting).is_some_and(|limit| needed > limit);
        limits
            .into_iter()
            .find_map(|(setting, discards, needed)| (discards && is_exceeded(setting, needed)).then_some(setting))
    }
}

async fn holds(client: &StreamClient, ack: &PublishAck, letter: &DeadLetter) -> Result<bool, BoxError> {
    let stream = StreamInfo::fetch(client, &ack.stream).await?;
    Ok(MessageLookup { client, stream: &stream }.holds(ack.sequence, letter.bytes()).await?)
}

/// Matches the subject under which the stream stores a message on `subject`.
fn stored_pattern(stream: &StreamInfo, subject: &str) -> String {
    let transform = &stream.config()["subject_transform"];
    let source = transform["src"].as_str().filter(|source| !source.is_empty()).unwrap_or(">");
    let Some(destination) = transform["dest"].as_str().filter(|_| covers(source, subject)) else {
        return subject.to_owned();
    };

    match destination.find(['{', '$']) {
        Some(function) => format!("{}>", &destination[..destination[..function].rfind('.').map_or(0, |dot| dot + 1)]),
        None => destination.to_owned(),
    }
}

fn wants(consumer: &Value, stored: &str) -> bool {
    let config = &consumer["config"];
    let filters = items(&config["filter_subjects"]).chain(config.get("filter_subject")).filter_map(Value::as_str);
    let filters = Vec::from_iter(filters.filter(|filter| !filter.is_empty()));

    let is_lookup = consumer["name"].as_str().is_some_and(|name| name.starts_with(LOOKUP_PREFIX));
    !is_lookup && (filters.is_empty() || filters.iter().any(|filter| covers(filter, stored)))
}

/// A consumer that is created again has lost its messages.
fn identity_of(consumer: &Value) -> String {
    format!("{} {}", consumer["name"], consumer["created"])
}

fn has_no_stream(subject: &str) -> ConsumerError {
    let remedy = format!("to create one, run: nats stream add DEAD --subjects {} --defaults", shell_word(subject));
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

    if name == consumed.name || consumed.origins().any(|origin| origin["name"] == name) {
        return Err(returns_to_ring(subject, &name));
    }

    Ok(())
}
