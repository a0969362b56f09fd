//! Moves a ring's dead letters back to the stream that first stored them.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::capacity::check_room;
use crate::connect::{Connection, JetStreamError, PublishAck, StreamClient};
use crate::consumer::error::ConsumerError;
use crate::consumer::handler::StreamMessage;
use crate::consumer::jetstream::consumers::ConsumerApi;
use crate::consumer::jetstream::lookup::{LOOKUP_PREFIX, MessageLookup, MessageReader};
use crate::consumer::jetstream::mirror::is_replaced;
use crate::consumer::jetstream::names::DurableId;
use crate::consumer::jetstream::stream::{StreamInfo, stream_storing};
use crate::consumer::jetstream::transform::SubjectTransform;
use crate::consumer::key::MessageKey;
use crate::consumer::letters::format::{
    ID_HEADER, PARTS, REDRIVE_PREFIX, SEQUENCE_HEADER, SUBJECT_HEADER, id_prefix, is_own_header, own_headers,
    wire_bytes,
};
use crate::consumer::relay::bucket::ProgressBucket;
use crate::types::{RingName, covers, has_escaped_bytes};

/// Selects letters by the messages that they were. The default selects all.
#[derive(Default)]
pub(crate) struct LetterSelection {
    /// May have wildcards.
    pub(crate) subject: Option<String>,
    pub(crate) sequences: Vec<u64>,
}

impl LetterSelection {
    fn includes(&self, letter: &StreamMessage) -> bool {
        let subject = letter.header(SUBJECT_HEADER).unwrap_or_default();
        let sequence = letter.header(SEQUENCE_HEADER).and_then(|text| text.parse().ok()).unwrap_or_default();

        self.subject.as_ref().is_none_or(|pattern| covers(pattern, subject))
            && (self.sequences.is_empty() || self.sequences.contains(&sequence))
    }
}

enum RedrivePass<'a> {
    /// A message that has failed again after a crash or a replay has several letters. Only its first stays, so that a
    /// redrive that is interrupted and repeated publishes it once. Holds the IDs of the messages so far.
    DeleteRepeats(BTreeSet<String>),
    /// Counts the letters.
    Move(&'a mut u64),
}

pub(crate) struct Redrive {
    client: StreamClient,
    ring: RingName,
    bucket: ProgressBucket,
    letters: StreamInfo,
    letter_subject: String,
    id_prefix: String,
    consumed: StreamInfo,
    /// The origin, if the consumed stream is a mirror.
    origin: Option<StreamInfo>,
    /// Whether the letters' subjects lack the token of the stream's partition.
    hides_partition: bool,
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
        if letters.config.deny_delete {
            let problem = format!("stream {name} forbids deleting messages, so each redrive would repeat them");
            return Err(ConsumerError::unsuitable(problem, "publish the dead letters yourself"));
        }

        let bucket = ProgressBucket::for_operator(nats, ring);
        let record = bucket.read_record().await.map_err(|error| ConsumerError::JetStream(error.to_string()))?;

        if let Some(record) = &record
            && is_lost_in_letter(&record.selection.key.parse()?)
        {
            let problem = "the ring takes its keys from a Nats-* or Ring-* header, which dead letters do not keep";
            return Err(ConsumerError::unsuitable(problem, "publish the dead letters yourself"));
        }

        let consumed = StreamInfo::fetch(&client, stream).await?;
        let origin = match &consumed.config.mirror {
            Some(origin) => Some(StreamInfo::fetch(&client, &origin.name).await?),
            None => None,
        };

        if origin.as_ref().is_some_and(|origin| is_replaced(origin, &consumed)) {
            let problem =
                format!("mirror {stream} no longer follows its origin, so the letters would not reach the ring");
            return Err(ConsumerError::unsuitable(problem, "see 'nats-ring alerts'"));
        }

        if !is_forced {
            check_affects_no_others(&client, ring, origin.as_ref().unwrap_or(&consumed)).await?;
        }

        Ok(Self {
            client,
            ring: ring.clone(),
            bucket,
            letters,
            letter_subject: letter_subject.to_owned(),
            id_prefix: id_prefix(record.as_ref().map_or(ring, |record| record.letter_ring(ring)), stream),
            consumed,
            origin,
            hides_partition: record.is_none_or(|record| record.partition_token.is_some()),
        })
    }

    /// Moves the selected letters that existed at the start, oldest first, and counts them in `moved`. Stops at the
    /// first one that it cannot move.
    pub(crate) async fn run(&self, selection: &LetterSelection, moved: &mut u64) -> Result<(), ConsumerError> {
        self.run_pass(selection, RedrivePass::DeleteRepeats(BTreeSet::new())).await?;
        self.run_pass(selection, RedrivePass::Move(moved)).await
    }

    async fn run_pass(&self, selection: &LetterSelection, pass: RedrivePass<'_>) -> Result<(), ConsumerError> {
        // A consumer would remove the letters of any other kind of stream.
        let mut reader = match self.letters.keeps_acked_messages() {
            true => Some(self.lookup().open_reader(1, json!({ "filter_subject": self.stored_filter() })).await?),
            false => None,
        };

        let result = self.visit_all(&mut reader, selection, pass).await;
        if let Some(reader) = reader {
            reader.close().await;
        }

        result
    }

    async fn visit_all(
        &self,
        reader: &mut Option<MessageReader<'_>>,
        selection: &LetterSelection,
        mut pass: RedrivePass<'_>,
    ) -> Result<(), ConsumerError> {
        let last = self.letters.state.last_seq;
        let mut first_parts = BTreeMap::new();
        let mut read_through = 0;

        while let Some(letter) = self.next_letter(reader, read_through).await?.filter(|next| next.sequence <= last) {
            read_through = letter.sequence;

            let id = letter.header(ID_HEADER).unwrap_or_default();
            let part = PARTS.iter().position(|part| id.starts_with(part));
            let Some(id) = id[part.map_or(0, |part| PARTS[part].len())..].strip_prefix(&self.id_prefix) else {
                continue;
            };

            // The message's sequence and time, without the suffix of a repeated letter.
            let message_id = Vec::from_iter(id.split('.').take(2)).join(".");

            let parts = match part {
                _ if !selection.includes(&letter) => continue,
                None => vec![letter],
                Some(0) => {
                    first_parts.entry(message_id).or_insert_with(Vec::new).push(letter);
                    continue;
                }
                Some(_) => match first_parts.get_mut(&message_id).and_then(Vec::pop) {
                    Some(first) => vec![first, letter],
                    None => continue,
                },
            };

            match &mut pass {
                RedrivePass::DeleteRepeats(seen) if seen.contains(&message_id) => self.delete(&parts).await?,
                RedrivePass::DeleteRepeats(seen) => _ = seen.insert(message_id),
                RedrivePass::Move(moved) => {
                    self.publish(&message_id, &parts).await?;
                    self.delete(&parts).await?;
                    **moved += 1;
                }
            }
        }

        Ok(())
    }

    fn lookup(&self) -> MessageLookup<'_> {
        MessageLookup { client: &self.client, stream: &self.letters }
    }

    /// Matches the subject under which the letters are stored.
    fn stored_filter(&self) -> &str {
        if self.letters.stores_other_subjects() { ">" } else { &self.letter_subject }
    }

    async fn next_letter(
        &self,
        reader: &mut Option<MessageReader<'_>>,
        after: u64,
    ) -> Result<Option<StreamMessage>, JetStreamError> {
        match reader {
            Some(reader) => reader.next().await,
            None => self.lookup().get(json!({ "seq": after + 1, "next_by_subj": self.stored_filter() })).await,
        }
    }

    async fn publish(&self, message_id: &str, parts: &[StreamMessage]) -> Result<(), ConsumerError> {
        let letter = &parts[0];
        let subject = self.published_subject(letter)?;
        let body = Vec::from_iter(parts.iter().map(|part| &part.payload[..])).concat();

        // With an ID, the stream drops the repeat if the command is interrupted before the deletion, and run again.
        let mut headers = own_headers(letter);
        headers.push((
            ID_HEADER.to_owned(),
            format!("{REDRIVE_PREFIX}{}{message_id}.{}", self.id_prefix, letter.sequence),
        ));

        let own_limit = self.target().config.max_msg_size.get().map_or(usize::MAX, |limit| limit as usize);
        if wire_bytes(&headers, &body) > self.client.max_payload().min(own_limit) {
            headers.pop();
        }

        let bytes = subject.len() + wire_bytes(&headers, &body);
        for stream in self.origin.iter().chain([&self.consumed]) {
            check_room(&self.client, &self.bucket, stream, bytes).await?;
        }

        self.check_interest().await?;

        let ack = self.client.store_verbatim(&subject, &headers, body.into()).await?;
        self.check_not_mapped(&subject, &ack, bytes).await
    }

    /// An interest stream acknowledges a message that no consumer wants, and drops it.
    async fn check_interest(&self) -> Result<(), ConsumerError> {
        if !self.consumed.has_interest_retention() {
            return Ok(());
        }

        let stream = &self.consumed.name;
        let names = ConsumerApi { client: &self.client, stream }.names().await?;
        if names.iter().any(|name| is_consumer_of(&self.ring, name)) {
            return Ok(());
        }

        Err(ConsumerError::unsuitable(
            format!("the ring has no consumer on interest stream {stream}, which would drop the letters"),
            "repeat the command when the ring is reading again",
        ))
    }

    /// The subject mappings of an account show only in the stored message, which may be gone already.
    async fn check_not_mapped(&self, subject: &str, ack: &PublishAck, bytes: usize) -> Result<(), ConsumerError> {
        let PublishAck { stream, sequence, .. } = ack;
        let mut is_mapped = *stream != self.target().name;

        // The server's response cannot show a subject that is not UTF-8.
        if !is_mapped && bytes <= MessageLookup::get_max_bytes(&self.client) && !has_escaped_bytes(subject) {
            let lookup = MessageLookup { client: &self.client, stream: self.target() };
            let stored = lookup.get(json!({ "seq": sequence })).await.unwrap_or_default();

            is_mapped =
                stored.is_some_and(|stored| self.before_target(&stored.subject, false).as_deref() != Some(subject));
        }

        if !is_mapped {
            return Ok(());
        }

        Err(ConsumerError::unsuitable(
            format!(
                "the server has mapped {subject} to another subject, so message {sequence} of {stream} may have \
                 the wrong key"
            ),
            "its letter is kept; check that message, and publish the dead letters yourself",
        ))
    }

    async fn delete(&self, parts: &[StreamMessage]) -> Result<(), JetStreamError> {
        for part in parts {
            let request = json!({ "seq": part.sequence, "no_erase": true });
            self.client.call(&format!("STREAM.MSG.DELETE.{}", self.letters.name), request).await?;
        }

        Ok(())
    }

    fn target(&self) -> &StreamInfo {
        self.origin.as_ref().unwrap_or(&self.consumed)
    }

    /// A subject that reaches the ring as the letter's original one, and so has the same key.
    fn published_subject(&self, letter: &StreamMessage) -> Result<String, ConsumerError> {
        let stored = letter.header(SUBJECT_HEADER).unwrap_or_default();
        let mirrored = self.consumed.config.mirror.iter().flat_map(|mirror| &mirror.subject_transforms);
        let mirrored = Vec::from_iter(mirrored.map(SubjectTransform::of));

        let published = match mirrored.is_empty() {
            true => self.before_target(stored, self.hides_partition),
            false => {
                mirrored.iter().find_map(|each| self.before_target(&each.invert(stored, self.hides_partition)?, false))
            }
        };

        published.ok_or_else(|| {
            let stored = stored.escape_debug();
            let problem = format!("stream {} accepts no subject that is sure to become '{stored}'", self.target().name);
            let remedy = format!("publish or delete message {} of {} yourself", letter.sequence, self.letters.name);

            ConsumerError::unsuitable(problem, remedy)
        })
    }

    /// A subject that the target accepts, and stores as `stored`.
    fn before_target(&self, stored: &str, hides_partition: bool) -> Option<String> {
        let target = self.target();
        let transform = target.config.subject_transform.as_ref().map(SubjectTransform::of);

        let unchanged = transform.as_ref().is_none_or(|each| !each.applies_to(stored)).then(|| stored.to_owned());
        let inverted = transform.and_then(|transform| transform.invert(stored, hides_partition));

        let is_accepted = |subject: &String| target.subjects().iter().any(|accepted| covers(accepted, subject));
        unchanged.into_iter().chain(inverted).find(is_accepted)
    }
}

fn is_lost_in_letter(key: &MessageKey) -> bool {
    match key {
        MessageKey::Header(name) => name.starts_with("nats-") || !is_own_header(name),
        MessageKey::FirstOf(sources) => sources.iter().any(is_lost_in_letter),
        _ => false,
    }
}

fn is_consumer_of(ring: &RingName, name: &str) -> bool {
    DurableId::parse(name, ring).is_some() || DurableId::parse_relay(name, ring).is_some()
}

async fn check_affects_no_others(
    client: &StreamClient,
    ring: &RingName,
    target: &StreamInfo,
) -> Result<(), ConsumerError> {
    let names = ConsumerApi { client, stream: &target.name }.names().await?;
    let other = names.iter().find(|name| !is_consumer_of(ring, name) && !name.starts_with(LOOKUP_PREFIX));

    let problem = match other {
        _ if target.config.max_msgs_per_subject.is_set() => "would replace newer messages of their subjects".to_owned(),
        Some(name) if !target.is_work_queue() => format!("would reach its consumer {name} a second time"),
        _ => return Ok(()),
    };

    Err(ConsumerError::unsuitable(
        format!("in stream {}, the dead letters {problem}", target.name),
        "to accept that, add --force",
    ))
}
