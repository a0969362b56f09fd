//! The wire format between nodes: a compact binary head followed by the unmodified payload.
//!
//! Layout: format (one byte), head length (two bytes, little endian), head (postcard), payload. NATS headers are
//! avoided because two small ones would cost 10 to 25% of the throughput.
//!
//! postcard is not self-describing. Within one format, fields may only be appended to a head, and must be safe to
//! ignore, because readers skip trailing bytes. Any other change needs a new format.
//!
//! To *seal* a message is to encode it in this format, and to *open* it is to decode it. Neither involves encryption.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};

use crate::service::{Form, ServiceError, UpcomingKey};
use crate::types::guard::{self, Guard};
use crate::types::{BinaryError, DedupInfo, Epoch, NodeName, PartitionId, RequestId, Time, append_binary};

/// The format this release writes, and the only one it reads.
pub(crate) const FORMAT: u8 = 1;

/// Bytes before the head: the format and the head length.
const PREFIX_BYTES: usize = 3;
/// Capacity reserved for a head; most are smaller.
const TYPICAL_HEAD_BYTES: usize = 93;

/// Maximum number of times a request may be forwarded. Each hop goes to a later owner, so this also bounds the
/// ownership changes that a request in flight can follow.
pub const MAX_HOPS: u8 = 8;

/// Head of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallHead {
    /// The key's partition.
    pub partition: PartitionId,
    /// The epoch known to the sender. A receiver that has not seen it yet parks the request.
    pub epoch: Epoch,
    /// Number of times the request has been forwarded.
    pub hops: u8,
    /// Whether the response goes to a plain client.
    pub plain: bool,
    /// The caller's remaining time. It counts from the send time that follows a write's head, or else from the arrival.
    pub remaining_ms: u32,
    /// The operation's name.
    pub operation: String,
    /// The raw key.
    #[serde(with = "as_byte_slice")]
    pub key: Vec<u8>,
    /// W3C `traceparent`, if the caller gave one.
    pub trace: Option<String>,
    /// The request ID, if the request may be retried. Omitted when `None`. It is
    /// always written if a send time follows.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "or_missing")]
    pub once: Option<DedupHead>,
}

/// A [`CallHead`] and the field that follows it.
#[derive(Deserialize)]
pub(crate) struct TimedCallHead {
    pub(crate) head: CallHead,
    /// See [`CallTiming::sent_at`].
    #[serde(deserialize_with = "send_time")]
    pub(crate) sent_at: Option<Time>,
}

/// A request's deadline, in the form that its receiver can check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CallTiming {
    /// When the request was sent, on the receiver's clock. Encoded as an option of eight bytes: nanoseconds, little
    /// endian.
    pub(crate) sent_at: Option<Time>,
    pub(crate) remaining_ms: u32,
}

impl CallTiming {
    /// A timing that ignores the time in transit: for a read, or for a receiver that does not report its clock.
    #[inline]
    pub(crate) fn from_arrival(now: Time, deadline: Time) -> Self {
        let remaining_ms = deadline.as_nanos().saturating_sub(now.as_nanos()) / 1_000_000;

        Self { sent_at: None, remaining_ms: u32::try_from(remaining_ms).unwrap_or(u32::MAX) }
    }
}

fn send_time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Time>, D::Error> {
    let sent_at = or_missing(deserializer)?.map(u64::from_le_bytes).map(Time::from_nanos);

    Ok(if guard::holds(Guard::WriteDeadline) { sent_at } else { None })
}

/// ID and age of a request that may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DedupHead {
    /// The same for every attempt.
    pub id: RequestId,
    /// Time since the first attempt.
    pub age_ms: u32,
}

impl DedupHead {
    /// The wire form of `dedup` for a request sent at `now`.
    pub fn leaving(dedup: DedupInfo, now: Time) -> Self {
        let age_ms = u32::try_from(now.since(dedup.first_sent).as_millis()).unwrap_or(u32::MAX);
        Self { id: dedup.id, age_ms }
    }

    /// The local form for a request received at `now`. `is_retry` means that it may already have been executed.
    pub fn arrived(self, now: Time, is_retry: bool) -> DedupInfo {
        DedupInfo { id: self.id, first_sent: now - Duration::from_millis(u64::from(self.age_ms)), again: is_retry }
    }
}

/// Deserialises a trailing field that a head may lack.
fn or_missing<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    // postcard reports the end of input as an error that serde cannot distinguish from others.
    Ok(Option::deserialize(deserializer).unwrap_or_default())
}

/// Serialises bytes in one call rather than byte by byte. The postcard encoding is the same.
mod as_byte_slice {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        bytes::Bytes::deserialize(deserializer).map(Vec::from)
    }
}

/// Follows an error with its facts. They must be the last field of a head, because nodes of release 0.8 omit them.
mod with_facts {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::or_missing;
    use crate::rpc::wire::rejection::Rejection;
    use crate::service::ServiceError;
    use crate::service::error_facts::ErrorFacts;

    #[derive(Deserialize)]
    struct Received {
        error: ServiceError,
        #[serde(deserialize_with = "or_missing")]
        facts: Option<ErrorFacts>,
    }

    pub(super) fn serialize<S: Serializer>(error: &ServiceError, serializer: S) -> Result<S::Ok, S::Error> {
        (error, Some(&error.facts)).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ServiceError, D::Error> {
        let Received { mut error, facts } = Received::deserialize(deserializer)?;
        error.facts = facts.unwrap_or_else(|| Rejection::from_message(&error.message).facts());

        Ok(error)
    }
}

impl CallHead {
    /// The form of the request and response payloads.
    pub fn form(&self) -> Form {
        if self.plain { Form::Plain } else { Form::Native }
    }
}

/// A [`TimedCallHead`] that borrows from its message.
#[derive(Debug, Deserialize)]
pub(crate) struct BorrowedCallHead<'a> {
    pub(crate) partition: PartitionId,
    pub(crate) epoch: Epoch,
    pub(crate) hops: u8,
    pub(crate) plain: bool,
    pub(crate) remaining_ms: u32,
    pub(crate) operation: &'a str,
    pub(crate) key: &'a [u8],
    pub(crate) trace: Option<&'a str>,
    #[serde(default, deserialize_with = "or_missing")]
    pub(crate) once: Option<DedupHead>,
    #[serde(deserialize_with = "send_time")]
    pub(crate) sent_at: Option<Time>,
}

impl<'a> BorrowedCallHead<'a> {
    /// Splits a sealed request into its head and payload. If this fails, [`open`] gives the reason.
    #[inline]
    pub(crate) fn open(message: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let [FORMAT, low, high, rest @ ..] = message else { return None };
        let (head, payload) = rest.split_at_checked(usize::from(u16::from_le_bytes([*low, *high])))?;
        Some((postcard::from_bytes(head).ok()?, payload))
    }
}

/// Reads the partition of a sealed request, which is the first field of its [`CallHead`].
#[inline]
pub(crate) fn partition_of(message: &[u8]) -> Option<PartitionId> {
    let [FORMAT, _, _, head @ ..] = message else { return None };
    postcard::from_bytes(head).ok()
}

/// Like `partition_of`, with the call's key and request ID.
#[inline]
pub(crate) fn upcoming_key(message: &[u8]) -> Option<UpcomingKey<'_>> {
    /// The fields of a head before `once`, with texts as bytes, which need no validation.
    type LeadingFields<'a> = (PartitionId, Epoch, u8, bool, u32, &'a [u8], &'a [u8], Option<&'a [u8]>);

    let [FORMAT, low, high, rest @ ..] = message else { return None };

    let head = rest.get(..usize::from(u16::from_le_bytes([*low, *high])))?;
    let ((partition, .., key, _), once) = postcard::take_from_bytes::<LeadingFields<'_>>(head).ok()?;
    Some(UpcomingKey { partition, key, request_id: postcard::from_bytes(once).unwrap_or(None) })
}

/// Replaces `message` by a sealed [`ReplyHead::Ok`], to which the caller appends the payload.
pub(crate) fn begin_ok_reply(message: &mut Vec<u8>, node: &NodeName, epoch: Epoch) {
    const OK_VARIANT: u8 = 0;
    fn push_varint(message: &mut Vec<u8>, mut number: u64) {
        while number >= 0x80 {
            message.push(number as u8 | 0x80);
            number >>= 7;
        }

        message.push(number as u8);
    }

    message.clear();
    message.extend_from_slice(&[FORMAT, 0, 0, OK_VARIANT]);
    push_varint(message, node.as_str().len() as u64);
    message.extend_from_slice(node.as_str().as_bytes());
    push_varint(message, epoch.get());

    // A node's name is short.
    let length = (message.len() - PREFIX_BYTES) as u16;
    message[1..PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
}

/// Head of a response to a native request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplyHead {
    /// Executed; the payload is the service's response.
    Ok {
        /// The node that responded.
        node: NodeName,
        /// The epoch at which the node responded.
        epoch: Epoch,
    },
    /// The service rejected the request or failed.
    Service(#[serde(with = "with_facts")] ServiceError),
    /// Not executed; may be retried.
    NotExecuted(String),
    /// Not executed: a limit was reached.
    Overloaded(String),
    /// May have been executed.
    Unknown(String),
}

/// Head of a chunk of a partition's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkHead {
    /// The partition being transferred.
    pub partition: PartitionId,
    /// The sending owner's epoch.
    pub epoch: Epoch,
    /// Identifies the transfer stream. Each attempt uses a new one.
    pub stream: u64,
    /// The chunk's index in the stream, from zero.
    pub sequence: u32,
    /// XXH3-64 of the payload.
    pub checksum: u64,
}

/// Offers ownership of a partition whose state has been transferred completely.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferHead {
    /// The offered partition.
    pub partition: PartitionId,
    /// The offering owner's epoch.
    pub epoch: Epoch,
    /// The revision of that owner's claim.
    pub revision: crate::coord::Revision,
    /// The offering owner.
    pub from: crate::types::NodeId,
    /// The stream that carried the state.
    pub stream: u64,
    /// Number of chunks in the stream.
    pub chunks: u32,
    /// Time since the last chunk was produced.
    pub age_ms: u32,
}

/// The notification that a leaving node sends to each peer. The peer responds once its routing table has these epochs
/// or later ones. Any requests that it routed with its old table have reached the leaving node by then, because they
/// precede the response on the same path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FarewellHead {
    /// Each partition's epoch, as the leaving node knows it.
    pub epochs: Vec<(PartitionId, Epoch)>,
}

/// Response to a chunk, offer or leave notification: accepted, or the reason for rejection.
pub type Verdict = Result<(), String>;

/// Why a message could not be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    /// The message has an unsupported format.
    #[error("message has format {0}, but this release reads format {FORMAT}: upgrade the older of the two programs")]
    Format(u8),
    /// The message is truncated or is not an envelope.
    #[error("malformed message: {0}")]
    Malformed(String),
    /// The head does not fit: key or operation too long.
    #[error("message header of {0} bytes exceeds the limit of 65535 bytes")]
    HeadTooLarge(usize),
}

/// Encodes a head and payload as one message.
///
/// # Errors
/// [`EnvelopeError::HeadTooLarge`] if the key and operation together exceed 64 KiB.
pub fn seal<T: Serialize>(head: &T, payload: &[u8]) -> Result<Bytes, EnvelopeError> {
    let mut message = Vec::with_capacity(PREFIX_BYTES + TYPICAL_HEAD_BYTES + payload.len());
    message.extend([FORMAT, 0, 0]);

    append_binary(&mut message, head).map_err(|error| EnvelopeError::Malformed(error.to_string()))?;
    let head_bytes = message.len() - PREFIX_BYTES;
    let length = u16::try_from(head_bytes).map_err(|_| EnvelopeError::HeadTooLarge(head_bytes))?;

    message[1..PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
    message.extend_from_slice(payload);
    Ok(message.into())
}

/// Splits a message into its head and payload, without copying the payload.
///
/// # Errors
/// [`EnvelopeError`] if the message is truncated, is not an envelope or has another format.
pub fn open<T: DeserializeOwned>(message: &Bytes) -> Result<(T, Bytes), EnvelopeError> {
    let truncated = || EnvelopeError::Malformed(format!("truncated at {} bytes", message.len()));
    let format = *message.first().ok_or_else(truncated)?;
    if format != FORMAT {
        return Err(EnvelopeError::Format(format));
    }

    let length: [u8; 2] = message.get(1..PREFIX_BYTES).and_then(|bytes| bytes.try_into().ok()).ok_or_else(truncated)?;
    let end = PREFIX_BYTES + usize::from(u16::from_le_bytes(length));
    let head = message.get(PREFIX_BYTES..end).ok_or_else(truncated)?;

    // Trailing bytes are fields from a later version.
    let (head, _) = postcard::take_from_bytes(head)
        .map_err(|error| EnvelopeError::Malformed(BinaryError::from(error).to_string()))?;
    Ok((head, message.slice(end..)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn head() -> CallHead {
        CallHead {
            partition: PartitionId::new(7),
            epoch: Epoch::new(3),
            hops: 1,
            plain: true,
            remaining_ms: 2000,
            operation: "get".to_owned(),
            key: b"user:1".to_vec(),
            trace: None,
            once: None,
        }
    }

    #[test]
    fn seal_and_open_round_trip() {
        let message = seal(&head(), b"payload").unwrap();
        let (opened, payload) = open::<CallHead>(&message).unwrap();
        assert_eq!((opened, &payload[..]), (head(), &b"payload"[..]));
        assert_eq!(partition_of(&message), Some(head().partition));
    }

    #[test]
    fn a_borrowed_head_has_the_fields_of_the_owned_one() {
        let dedup = DedupHead { id: RequestId::named(b"n", "set", b"k").unwrap(), age_ms: 300 };
        for sent in [head(), CallHead { trace: Some("00-1".to_owned()), once: Some(dedup), ..head() }] {
            let message = seal(&sent, b"\x01payload").unwrap();
            let (read, payload) = BorrowedCallHead::open(&message).unwrap();
            assert_eq!((read.partition, read.epoch, read.plain), (sent.partition, sent.epoch, sent.plain));
            assert_eq!((read.remaining_ms, read.operation, read.key), (2000, "get", &sent.key[..]));
            assert_eq!((read.trace, read.once, payload), (sent.trace.as_deref(), sent.once, &b"\x01payload"[..]));

            let partition = sent.partition;
            let request_id = sent.once.map(|once| once.id);
            assert_eq!(upcoming_key(&message), Some(UpcomingKey { partition, key: &sent.key, request_id }));
            assert!((0..message.len() - payload.len()).all(|end| upcoming_key(&message[..end]).is_none()));
            assert!((0..message.len() - payload.len()).all(|end| BorrowedCallHead::open(&message[..end]).is_none()));
        }
    }

    #[test]
    fn a_reply_that_is_built_in_place_equals_a_sealed_one() {
        let node = NodeName::new("node-1").unwrap();
        let mut message = Vec::new();
        for epoch in [0, 127, 128, 16_384, u64::MAX].map(Epoch::new) {
            begin_ok_reply(&mut message, &node, epoch);
            assert_eq!(message, seal(&ReplyHead::Ok { node: node.clone(), epoch }, &[]).unwrap());
        }
    }

    #[test]
    fn a_request_id_round_trips_with_its_age_and_is_optional() {
        let dedup = DedupInfo {
            id: RequestId::named(b"n", "set", b"k").unwrap(),
            first_sent: Time::from_nanos(7_000_000_000),
            again: false,
        };

        let sent = DedupHead::leaving(dedup, Time::from_nanos(8_500_000_000));
        assert_eq!(sent.age_ms, 1500);

        let with_id = CallHead { once: Some(sent), ..head() };
        let (opened, payload) = open::<CallHead>(&seal(&with_id, b"payload").unwrap()).unwrap();
        assert_eq!((&opened, &payload[..]), (&with_id, &b"payload"[..]));

        let arrived = sent.arrived(Time::from_nanos(2_000_000_000), true);
        assert_eq!(arrived, DedupInfo { id: dedup.id, first_sent: Time::from_nanos(500_000_000), again: true });

        let (without_id, _) = open::<CallHead>(&seal(&head(), b"payload").unwrap()).unwrap();
        assert_eq!(without_id.once, None);
    }

    /// The head of an error in release 0.8: the index of `ReplyHead::Service`, a code and a message.
    type ErrorHeadOf08 = (u8, String, String);

    fn opened_error(message: &Bytes) -> ServiceError {
        match open(message).unwrap() {
            (ReplyHead::Service(error), _) => error,
            (head, _) => panic!("{head:?}"),
        }
    }

    #[test]
    fn an_error_keeps_its_facts_to_and_from_nodes_of_either_release() {
        let mut error = ServiceError::worker_status(crate::types::ErrorCode::PreconditionFailed, 409, Some("60"));
        error.mark_final();

        let message = seal(&ReplyHead::Service(error.clone()), &[]).unwrap();
        assert_eq!(opened_error(&message).facts, error.facts);

        let (old_head, _) = open::<ErrorHeadOf08>(&message).unwrap();
        assert_eq!(old_head, (1, error.code, error.message));
        assert_eq!(opened_error(&seal(&old_head, &[]).unwrap()).facts, error.facts);
    }

    #[test]
    fn the_text_of_a_handler_gains_no_facts_between_nodes() {
        for text in [
            "not executed: no stock; safe to retry",
            "the worker responded with 429 (Retry-After: 5); no other attempt was or will be executed",
        ] {
            let error = ServiceError::bad_request(text);
            let message = seal(&ReplyHead::Service(error.clone()), &[]).unwrap();

            assert_eq!(opened_error(&message).facts, error.facts, "{text}");
        }
    }

    #[test]
    fn truncated_messages_and_other_formats_are_rejected_without_a_panic() {
        let message = seal(&head(), b"").unwrap();
        for length in 0..message.len() {
            assert!(open::<CallHead>(&message.slice(..length)).is_err(), "{length} bytes were accepted");
        }

        let mut other_format = message.to_vec();
        other_format[0] = 2;
        assert_eq!(open::<CallHead>(&other_format.into()), Err(EnvelopeError::Format(2)));
    }
}
