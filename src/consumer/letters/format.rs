//! The headers of a dead letter, and the two parts of one that its headers make too large. Does no I/O.

use bytes::Bytes;

use crate::consumer::handler::StreamMessage;
use crate::types::{RingName, unescape_bytes};

pub(in crate::consumer) const ID_HEADER: &str = "Nats-Msg-Id";
pub(in crate::consumer) const SUBJECT_HEADER: &str = "Ring-Subject";
pub(in crate::consumer) const SEQUENCE_HEADER: &str = "Ring-Sequence";
const STREAM_HEADER: &str = "Ring-Stream";
const ERROR_HEADER: &str = "Ring-Error";
const PART_HEADER: &str = "Ring-Part";
/// Starts the ID of a redriven message. The ID of its letter follows.
pub(in crate::consumer) const REDRIVE_PREFIX: &str = "redrive.";
/// The values of `PART_HEADER`. Each also starts its part's ID.
pub(in crate::consumer) const PARTS: [&str; 2] = ["1/2", "2/2"];

#[derive(Clone)]
pub(in crate::consumer) struct DeadLetter {
    pub(super) id: String,
    /// Without the ID.
    pub(super) headers: Vec<(String, String)>,
    pub(super) body: Bytes,
}

impl DeadLetter {
    pub(in crate::consumer) fn new(ring: &RingName, stream: &str, message: &StreamMessage, reason: &str) -> Self {
        let added = [
            (STREAM_HEADER, stream.to_owned()),
            (SUBJECT_HEADER, message.subject.clone()),
            (SEQUENCE_HEADER, message.sequence.to_string()),
            (ERROR_HEADER, reason.to_owned()),
        ];

        let mut headers = own_headers(message);
        headers.extend(added.map(|(name, value)| (name.to_owned(), value)));

        // The time distinguishes the messages of a stream that was recreated.
        let id = format!("{}{}.{}", id_prefix(ring, stream), message.sequence, message.timestamp_nanos);
        Self { id, headers, body: message.payload.clone() }
    }

    /// An upper bound on the size that the server counts.
    pub(super) fn bytes(&self) -> usize {
        // The ID's header, and those that are added to a single attempt.
        const RESERVED_BYTES: usize = 128;

        RESERVED_BYTES + self.id.len() + wire_bytes(&self.headers, &self.body)
    }

    /// The letter itself, or its halves if it exceeds `max_bytes`.
    pub(super) fn into_parts(self, max_bytes: usize) -> Vec<Self> {
        if self.bytes() <= max_bytes {
            return vec![self];
        }

        let middle = self.body.len() / 2;
        let halves = [self.body.slice(..middle), self.body.slice(middle..)];

        let part_of = |(part, body): (&str, Bytes)| {
            let mut headers = self.headers.clone();
            headers.push((PART_HEADER.to_owned(), part.to_owned()));

            Self { id: format!("{part}{}", self.id), headers, body }
        };

        PARTS.into_iter().zip(halves).map(part_of).collect()
    }
}

/// Other rings may use the same subject. The IDs of one ring's letters start like this, after any part.
pub(in crate::consumer) fn id_prefix(ring: &RingName, stream: &str) -> String {
    format!("{ring}.{stream}.")
}

/// The sequence and timestamp of the original, if this ring's redrive has published the message.
pub(in crate::consumer) fn original_of(message: &StreamMessage, ring: &RingName, stream: &str) -> Option<(u64, u64)> {
    let letter_id = message.header(ID_HEADER)?.strip_prefix(REDRIVE_PREFIX)?;
    let mut numbers = letter_id.strip_prefix(&id_prefix(ring, stream))?.split('.').map(|number| number.parse().ok());

    let sequence = numbers.next()??;
    let timestamp_nanos = numbers.next()??;

    (sequence < message.sequence && timestamp_nanos < message.timestamp_nanos).then_some((sequence, timestamp_nanos))
}

/// The headers that pass between a message and its letter. JetStream would act on one such as `Nats-Rollup`.
pub(in crate::consumer) fn own_headers(message: &StreamMessage) -> Vec<(String, String)> {
    message.headers.iter().filter(|(name, _)| is_own_header(name)).cloned().collect()
}

pub(in crate::consumer) fn is_own_header(name: &str) -> bool {
    let added = [STREAM_HEADER, SUBJECT_HEADER, SEQUENCE_HEADER, ERROR_HEADER, PART_HEADER];
    !name.starts_with("Nats-") && !added.iter().any(|added| added.eq_ignore_ascii_case(name))
}

/// The size that counts towards `max_payload`.
pub(in crate::consumer) fn wire_bytes(headers: &[(String, String)], body: &[u8]) -> usize {
    let bytes_of = |text: &str| unescape_bytes(text).len();
    let lines: usize = headers.iter().map(|(name, value)| bytes_of(name) + bytes_of(value) + ": \r\n".len()).sum();

    "NATS/1.0\r\n\r\n".len() + lines + body.len()
}
