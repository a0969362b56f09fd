//! An operator's actions on a ring's stream: commands for the relay, and the redrive of dead letters.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use super::error::ConsumerError;
use super::handler::StreamMessage;
use super::jetstream::consumers::ConsumerApi;
use super::jetstream::lookup::{LOOKUP_PREFIX, MESSAGE_NOT_FOUND, MessageLookup};
use super::jetstream::names::DurableId;
use super::jetstream::stream::{StreamInfo, stream_storing};
use super::layout::covers;
use super::relay::wire::{RelayCommand, RelayReply, RelayState, control_subject};
use crate::connect::{Connection, JetStreamError, StreamClient, read_headers};
use crate::rpc::{Bus, RequestError};
use crate::types::{BootClock, Clock, RingName};

/// A ring has no relay for a moment while its partition moves.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The headers that a dead letter has gained.
const ADDED_HEADERS: [&str; 5] = ["Nats-Msg-Id", "Ring-Stream", "Ring-Subject", "Ring-Sequence", "Ring-Error"];

/// Returns once the relay has stored the command's effect.
pub(crate) async fn command_relay(
    bus: &dyn Bus,
    ring: &RingName,
    command: RelayCommand,
    timeout: Duration,
) -> Result<RelayState, ConsumerError> {
    let deadline = BootClock.now() + timeout;
    let payload = serde_json::to_vec(&command)
        .map_err(|error| ConsumerError::unsuitable("invalid position", error.to_string()))?;

    let response = loop {
        match bus.request(&control_subject(ring), Vec::new(), payload.clone().into(), timeout).await {
            Ok(response) => break response,
            Err(RequestError::NoResponders(_)) if BootClock.now() < deadline => tokio::time::sleep(RETRY_DELAY).await,
            Err(RequestError::NoResponders(_)) => {
                let problem =
                    format!("ring '{ring}' is not running, consumes no stream, or reads a prepared one by partition");
                return Err(ConsumerError::unsuitable(problem, "check --platform"));
            }
            Err(error) => return Err(ConsumerError::JetStream(format!("{error}; the command may have taken effect"))),
        }
    };

    match serde_json::from_slice(&response.payload) {
        Ok(RelayReply::Done(state)) => Ok(state),
        Ok(RelayReply::Rejected { problem, remedy }) => Err(ConsumerError::Unsuitable { problem, remedy }),
        Ok(RelayReply::Failed(reason)) => Err(ConsumerError::JetStream(reason)),
        Err(error) => Err(ConsumerError::JetStream(format!("cannot parse the ring's response: {error}"))),
    }
}

/// Moves a ring's dead letters back to the stream that first stored them.
pub(crate) struct Redrive {
    client: StreamClient,
    letters: StreamInfo,
    letter_subject: String,
    /// Other rings may use the same subject. The IDs of this ring's letters start like this.
    id_prefix: String,
    target: StreamInfo,
    next_sequence: u64,
}

impl Redrive {
    /// Unless `is_forced`, fails if other readers of the stream would be affected.
    pub(crate) async fn new(
        nats: &Connection,
        ring: &RingName,
        stream: &str,
        letter_subject: &str,
        is_forced: bool,
    ) -> Result<Self, ConsumerError> {
        let client = StreamClient::new(nats);

        let Some(name) = stream_storing(&client, letter_subject).await? else {
            return Err(ConsumerError::unsuitable(format!("no stream stores {letter_subject}"), "check --dead-letter"));
        };

        let letters = StreamInfo::fetch(&client, &name).await?;
        if letters.config()["deny_delete"] == true {
            let problem = format!("stream {name} forbids deleting messages, so each redrive would repeat them");
            return Err(ConsumerError::unsuitable(problem, "publish the dead letters yourself"));
        }

        let mut target = StreamInfo::fetch(&client, stream).await?;
        if let Some(origin) = target.config()["mirror"]["name"].as_str() {
            target = StreamInfo::fetch(&client, origin).await?;
        }

        if !is_forced {
            check_affects_no_others(&client, ring, &target).await?;
        }

        let id_prefix = format!("{ring}.{stream}.");
        Ok(Self { client, letters, letter_subject: letter_subject.to_owned(), id_prefix, target, next_sequence: 1 })
    }

    /// Moves the oldest letter. Returns false once all are moved that existed at the start.
    pub(crate) async fn move_next(&mut self) -> Result<bool, ConsumerError> {
        let last = self.letters.state("last_seq");

        while let Some(letter) = self.next_letter().await?.filter(|letter| letter.sequence <= last) {
            self.next_sequence = letter.sequence + 1;

            if let Some(id) = letter.header("Nats-Msg-Id").filter(|id| id.starts_with(&self.id_prefix)) {
                self.publish(id, &letter).await?;

                let request = json!({ "seq": letter.sequence, "no_erase": true });
                self.client.call(&format!("STREAM.MSG.DELETE.{}", self.letters.name), request).await?;
                return Ok(true);
            }
        }

        Ok(false)
    }

    async fn next_letter(&self) -> Result<Option<StreamMessage>, JetStreamError> {
        if self.letters.keeps_acked_messages() {
            let lookup = MessageLookup { client: &self.client, stream: &self.letters };
            return lookup.next(self.next_sequence, json!({ "filter_subject": self.letter_subject })).await;
        }

        let request = json!({ "seq": self.next_sequence, "next_by_subj": self.letter_subject });
        match self.client.call(&format!("STREAM.MSG.GET.{}", self.letters.name), request).await {
            Err(error) if error.code == Some(MESSAGE_NOT_FOUND) => Ok(None),
            found => decode_stored(&found?["message"]).map(Some).map_err(|error| error.to_string().into()),
        }
    }

    async fn publish(&self, id: &str, letter: &StreamMessage) -> Result<(), ConsumerError> {
        let subject = letter.header("Ring-Subject").unwrap_or_default();

        if !self.target.subjects().iter().any(|accepted| covers(accepted, subject)) {
            let problem = format!("stream {} accepts no messages on '{}'", self.target.name, subject.escape_debug());
            let remedy = format!("publish or delete message {} of {} yourself", letter.sequence, self.letters.name);
            return Err(ConsumerError::unsuitable(problem, remedy));
        }

        let mut headers = letter.headers.clone();
        headers.retain(|(name, _)| !ADDED_HEADERS.contains(&name.as_str()));

        // The stream drops the repeat if the command is interrupted before the deletion, and run again.
        headers.push(("Nats-Msg-Id".to_owned(), format!("redrive.{id}.{}", letter.sequence)));

        Ok(self.client.store(subject, &headers, letter.payload.clone()).await?)
    }
}

fn decode_stored(stored: &Value) -> Result<StreamMessage, base64::DecodeError> {
    let bytes_of = |field: &str| BASE64.decode(stored[field].as_str().unwrap_or_default());

    Ok(StreamMessage {
        sequence: stored["seq"].as_u64().unwrap_or(u64::MAX),
        headers: read_headers(&bytes_of("hdrs")?.into(), &mut None),
        payload: bytes_of("data")?.into(),
        ..StreamMessage::default()
    })
}

async fn check_affects_no_others(
    client: &StreamClient,
    ring: &RingName,
    target: &StreamInfo,
) -> Result<(), ConsumerError> {
    let names = ConsumerApi { client, stream: &target.name }.names().await?;
    let is_own = |name: &str| DurableId::parse(name, ring).is_some() || DurableId::parse_relay(name, ring).is_some();
    let other = names.iter().find(|name| !is_own(name) && !name.starts_with(LOOKUP_PREFIX));

    let problem = match other {
        _ if target.has_limit("max_msgs_per_subject") => "would replace newer messages of their subjects".to_owned(),
        Some(name) if !target.is_work_queue() => format!("would reach its consumer {name} a second time"),
        _ => return Ok(()),
    };

    Err(ConsumerError::unsuitable(
        format!("in stream {}, the dead letters {problem}", target.name),
        "to accept that, add --force",
    ))
}
