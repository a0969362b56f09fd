//! Stores dead letters, and makes sure that a stream holds each one without discarding another.
//!
//! An acknowledgement does not show that. A stream also acknowledges a message that no consumer wants, one that pushes
//! out an older one, and a repeat of one that it no longer has.

use super::format::{DeadLetter, ID_HEADER};
use super::inspector::{DeniedEndpoints, LetterInspector, LetterStream};
use crate::connect::{JetStreamError, PublishAck, StreamClient};
use crate::consumer::jetstream::fitness::{Severity, StreamRole, flaws_of};
use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::jetstream::weakness::find_weakness;
use crate::service::BoxError;
use crate::types::guard::{self, Guard};
use crate::types::{Clock, RingName};

/// With room for fewer letters, concurrent ones could exceed a limit.
const CONCURRENT_LETTERS_MAX: u64 = 4096;
const WRONG_LAST_SEQUENCE: [u64; 2] = [10071, 10164];
/// Attempts while other writers take a stream's last room.
const CONFLICTS_MAX: usize = 8;
const IDS_MAX: usize = 64;

const DENIAL_WARNING: &str = "this user cannot check that dead letters are kept: allow $JS.API.STREAM.INFO.<their \
    stream>, $JS.API.STREAM.MSG.GET.<their stream> and $JS.API.CONSUMER.LIST.<their stream>, and restart the node";

#[derive(Default)]
pub(in crate::consumer) struct LetterFindings {
    /// Why a letter might not be stored, or might disappear later.
    pub(in crate::consumer) warnings: Vec<String>,
    /// Why the failure of one server would lose letters.
    pub(in crate::consumer) weakness: Option<String>,
}

pub(in crate::consumer) struct LetterStore {
    subject: String,
    consumed_stream: String,
    /// Held while a letter goes to a stream that is near a limit.
    turn: tokio::sync::Mutex<()>,
    denied: DeniedEndpoints,
}

impl LetterStore {
    pub(in crate::consumer) fn new(subject: &str, consumed_stream: &str) -> Self {
        Self {
            subject: subject.to_owned(),
            consumed_stream: consumed_stream.to_owned(),
            turn: tokio::sync::Mutex::default(),
            denied: DeniedEndpoints::default(),
        }
    }

    fn inspector<'a>(&'a self, client: &'a StreamClient, clock: &'a dyn Clock) -> LetterInspector<'a> {
        LetterInspector { client, clock, subject: &self.subject, denied: &self.denied }
    }

    /// Returns once a stream holds the letter, or has passed it to a consumer.
    pub(in crate::consumer) async fn store(
        &self,
        client: &StreamClient,
        clock: &dyn Clock,
        letter: DeadLetter,
    ) -> Result<(), BoxError> {
        let inspector = self.inspector(client, clock);
        let stream = if guard::holds(Guard::LetterHeld) { inspector.stream().await? } else { None };

        let own_limit = stream.as_ref().and_then(|stream| stream.info.config.max_msg_size.get());
        let max_bytes = client.max_payload().min(own_limit.map_or(usize::MAX, |limit| limit as usize));
        let mut parts = letter.into_parts(max_bytes).into_iter();

        while let Some(part) = parts.next() {
            match &stream {
                Some(stream) if stream.info.limit_reached_by(CONCURRENT_LETTERS_MAX, part.bytes()).is_some() => {
                    self.store_near_limit(&inspector, &part, parts.len() as u64).await?;
                }
                Some(stream) => self.store_in(&inspector, stream, part).await?,
                None => drop(self.publish(client, &part).await?),
            }
        }

        Ok(())
    }

    /// Makes the server reject the letter if another one has taken the room.
    async fn store_near_limit(
        &self,
        inspector: &LetterInspector<'_>,
        letter: &DeadLetter,
        later_parts: u64,
    ) -> Result<(), BoxError> {
        let _turn = self.turn.lock().await;
        let is_conflict = |error: &JetStreamError| error.code.is_some_and(|code| WRONG_LAST_SEQUENCE.contains(&code));

        for _ in 0..CONFLICTS_MAX {
            let stream = inspector.stream().await?.ok_or(DENIAL_WARNING)?;
            let name = &stream.info.name;

            if let Some(limit) = stream.info.limit_reached_by(1 + later_parts, letter.bytes()) {
                let remedy = "raise that limit, or redrive or remove some letters";
                return Err(format!("stream {name} is at its {limit} and would discard a letter: {remedy}").into());
            }

            let mut letter = letter.clone();
            letter.headers.push(("Nats-Expected-Last-Sequence".to_owned(), stream.info.state.last_seq.to_string()));

            match self.store_in(inspector, &stream, letter).await {
                Err(error) if error.downcast_ref().is_some_and(is_conflict) => {}
                result => return result,
            }
        }

        Err("its stream is near a limit, and other writers keep taking the room".into())
    }

    async fn store_in(
        &self,
        inspector: &LetterInspector<'_>,
        stream: &LetterStream,
        letter: DeadLetter,
    ) -> Result<(), BoxError> {
        let name = &stream.info.name;
        stream.check(&self.subject, &self.consumed_stream)?;

        let ack = self.publish_with_usable_id(inspector, letter).await?;

        let mut has_changed = ack.stream != *name;
        if let Some(before) = &stream.readers {
            let after = inspector.stream().await?.and_then(|stream| stream.readers).unwrap_or_default();
            has_changed |= !after.iter().any(|reader| before.contains(reader));
        }

        if has_changed { Err(format!("stream {name} or its consumers have just changed").into()) } else { Ok(()) }
    }

    /// A stream also remembers the ID of a letter that it has removed or, in a cluster of 2.11, rejected. Every attempt
    /// tries the same IDs in turn, and so finds a letter that an earlier one has stored.
    async fn publish_with_usable_id(
        &self,
        inspector: &LetterInspector<'_>,
        mut letter: DeadLetter,
    ) -> Result<PublishAck, BoxError> {
        let first_id = letter.id.clone();

        for suffix in 1..=IDS_MAX {
            match self.publish(inspector.client, &letter).await {
                Ok(ack) if ack.is_duplicate && inspector.lacks(&ack, letter.bytes()).await? => {}
                Err(error) if error.is_id_in_process() => {}
                result => return Ok(result?),
            }

            letter.id = format!("{first_id}.{suffix}");
        }

        Err("its stream rejects it as a repeat until the duplicate window has passed".into())
    }

    async fn publish(&self, client: &StreamClient, letter: &DeadLetter) -> Result<PublishAck, JetStreamError> {
        let mut headers = letter.headers.clone();
        headers.push((ID_HEADER.to_owned(), letter.id.clone()));

        client.store_verbatim(&self.subject, &headers, letter.body.clone()).await
    }

    pub(in crate::consumer) async fn check(
        &self,
        client: &StreamClient,
        clock: &dyn Clock,
        ring: &RingName,
        consumed: &StreamInfo,
    ) -> LetterFindings {
        let inspected = self.inspect(&self.inspector(client, clock), ring, consumed).await;

        let mut findings = inspected.unwrap_or_else(|error| LetterFindings {
            warnings: vec![format!("cannot check the stream of the dead letters: {error}")],
            weakness: None,
        });

        if !self.denied.lock().is_empty() {
            findings.warnings.push(DENIAL_WARNING.to_owned());
        }

        findings
    }

    async fn inspect(
        &self,
        inspector: &LetterInspector<'_>,
        ring: &RingName,
        consumed: &StreamInfo,
    ) -> Result<LetterFindings, JetStreamError> {
        let Some(stream) = inspector.stream().await? else { return Ok(LetterFindings::default()) };
        let weakness = find_weakness(inspector.client, ring, &stream.info).await?;

        Ok(LetterFindings { warnings: self.describe_flaws(&stream, consumed), weakness })
    }

    fn describe_flaws(&self, stream: &LetterStream, consumed: &StreamInfo) -> Vec<String> {
        let obstacle = stream.check(&self.subject, &self.consumed_stream).err();
        let flaws = flaws_of(&stream.info, &StreamRole::DeadLetters);
        let harmful = flaws.iter().filter(|flaw| flaw.severity == Severity::Harmful);

        let described = obstacle.iter().map(ToString::to_string).chain(harmful.map(ToString::to_string));
        described.chain(stream.describe_loop(&self.subject, consumed)).collect()
    }
}
