//! Wire format of replication messages: an envelope whose header names the partition, and a postcard payload.
//!
//! A *group* is a message with the appends of several partitions. Its reply has a response for each.
//!
//! Clocks are never compared across nodes. A write is sent with its age, from which the receiver derives a local
//! timestamp. New fields are appended after the body, where earlier releases ignore them.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::progress::MemoryShortage;
use crate::coord::Revision;
use crate::node::persistence::ClockReading;
use crate::replica::{ReplicatedChange, ReplicationRequest, ReplicationResponse};
use crate::rpc::envelope::{EnvelopeError, open, seal};
use crate::types::{BinaryError, Epoch, NodeId, PartitionId, Time, Version, append_binary};

/// Buffer space reserved for the overhead of the message and of each change. Usually more than enough.
const OVERHEAD_BYTES_HINT: usize = 32;

/// The partition in the header of a group and of its reply. No ring has that many partitions.
const GROUP: PartitionId = PartitionId::new(u16::MAX);
/// The partition in the header of a durability request and of its reply.
const DURABILITY: PartitionId = PartitionId::new(u16::MAX - 2);
/// The partition in the header of a refill's message and of its reply.
const REFILL: PartitionId = PartitionId::new(u16::MAX - 3);
/// The partition in the header of a recovery request and of its reply.
const RECOVERY: PartitionId = PartitionId::new(u16::MAX - 4);
/// Upper bound on the bytes of an append apart from its changes, and on those of its response.
const APPEND_OVERHEAD_BYTES: usize = 192;

/// A received replication message.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::node) enum ReplicationMessage {
    Single(PartitionId, ReplicationRequest),
    Group(Vec<(PartitionId, ReplicationRequest)>),
    /// Asks the receiver to make its replicas durable up to these versions.
    Durability(Vec<(PartitionId, Version)>),
    Refill(RefillMessage),
    Recovery(RecoveryRequest),
}

/// A request to a member of a stateful ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) enum RecoveryRequest {
    /// Like `ReplicationRequest::Promise`, but the receiver loads its fallback if it has no other replica.
    /// `has_rebooted` says that the sender's replica is from an earlier boot.
    Promise { partition: PartitionId, epoch: Epoch, has_rebooted: bool },
    /// The receiver is about to get a full sync, and is to save its replica first.
    SaveFallback { partition: PartitionId },
    /// Asks for the boot clocks that the receiver knows. Release 0.8 does not respond.
    ReadClocks,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RecoveryResponse {
    /// `version` is `None` if the receiver has no replica.
    Promised {
        version: Option<Version>,
        has_rebooted: bool,
        is_from_fallback: bool,
    },
    Saved,
    /// The request is not done. It may succeed later.
    NotDone,
    Clocks(Vec<ClockReading>),
}

/// A message of a refill. It is not sent to a member that is known to take no refills.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct RefillMessage {
    pub(super) partition: PartitionId,
    pub(super) epoch: Epoch,
    /// The owner's last write before it made `body`.
    pub(super) tail: Version,
    pub(super) age_ms: u32,
    /// In the service's own encoding.
    pub(super) body: Bytes,
}

/// The service's response, or why the message was rejected.
pub(in crate::node) type RefillResponse = Result<Bytes, String>;

/// Whether each requested version is durable, or why the node can make none durable.
pub(super) type DurabilityResponse = Result<Vec<bool>, String>;

/// One append in a group.
#[derive(Serialize, Deserialize)]
struct GroupedAppend<R> {
    partition: PartitionId,
    request: R,
    committed: Version,
}

/// Header of every replication message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReplicationHeader {
    pub(super) partition: PartitionId,
}

/// Offers a partition to a member of its in-sync set. No state is transferred: the member only needs to be at `tail`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct HandoffHeader {
    pub(in crate::node) partition: PartitionId,
    /// The current owner's epoch.
    pub(in crate::node) epoch: Epoch,
    /// Revision of the current owner's claim.
    pub(in crate::node) revision: Revision,
    /// The current owner.
    pub(in crate::node) from: NodeId,
    /// The owner's last write.
    pub(in crate::node) tail: Version,
    /// The in-sync set.
    pub(in crate::node) replicas: Vec<NodeId>,
}

/// A replication response with its optional trailing fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::node) struct WireResponse {
    pub(in crate::node) response: ReplicationResponse,
    /// In the response to `CopyEnd`: set if the receiver had to evict entries to make room for the full sync.
    pub(in crate::node) shortage: Option<MemoryShortage>,
}

impl From<ReplicationResponse> for WireResponse {
    fn from(response: ReplicationResponse) -> Self {
        Self { response, shortage: None }
    }
}

#[derive(Serialize, Deserialize)]
struct WireBody<T> {
    /// The request or response.
    content: T,
    /// Age of each change in the message, in order.
    ages_ms: Vec<u32>,
}

/// A request that a follower answers only after it has synced its write-ahead log. It has the form of a fetch that
/// finds nothing.
pub(super) fn disk_sync_request(epoch: Epoch) -> ReplicationRequest {
    ReplicationRequest::Fetch { epoch, after: Version { epoch, sequence: u64::MAX } }
}

/// A small request that every release rejects without any effect, because no ring has its partition.
pub(super) fn encode_probe() -> Bytes {
    let request = ReplicationRequest::Fetch { epoch: Epoch::ZERO, after: Version::default() };

    encode_request(PartitionId::new(u16::MAX - 1), &request, Time::ZERO).unwrap_or_default()
}

pub(in crate::node) fn is_disk_sync_request(request: &ReplicationRequest) -> bool {
    matches!(request, ReplicationRequest::Fetch { after: Version { sequence: u64::MAX, .. }, .. })
}

pub(super) fn changes_in(request: &ReplicationRequest) -> &[ReplicatedChange] {
    if let ReplicationRequest::Append { changes, .. } = request { changes } else { &[] }
}

/// Upper bound on the bytes that an append adds to a group, or to its reply.
pub(super) fn append_bytes(request: &ReplicationRequest) -> usize {
    APPEND_OVERHEAD_BYTES + changes_in(request).iter().map(ReplicatedChange::weight).sum::<usize>()
}

pub(super) fn encode_group(appends: &[(PartitionId, ReplicationRequest)], now: Time) -> Result<Bytes, EnvelopeError> {
    let content: Vec<_> = appends
        .iter()
        .map(|&(partition, ref request)| match *request {
            ReplicationRequest::Append { committed, .. } => Ok(GroupedAppend { partition, request, committed }),
            _ => Err(not_an_append()),
        })
        .collect::<Result<_, _>>()?;

    let changes = appends.iter().flat_map(|(_, request)| changes_in(request));

    let message = start_message(GROUP, appends.len() * OVERHEAD_BYTES_HINT + size_hint(changes.clone()))?;
    let body = WireBody { content, ages_ms: ages_ms(changes, now) };

    Ok(with_body(message, &body)?.into())
}

/// A header with room for the body. Encoding the body behind it spares a copy of all the writes.
fn start_message(partition: PartitionId, body_bytes: usize) -> Result<Vec<u8>, EnvelopeError> {
    let header = seal(&ReplicationHeader { partition }, &[])?;
    let mut message = Vec::with_capacity(header.len() + body_bytes);
    message.extend_from_slice(&header);

    Ok(message)
}

pub(in crate::node) fn encode_group_response(responses: &[ReplicationResponse]) -> Result<Bytes, EnvelopeError> {
    let body = with_body(Vec::with_capacity(responses.len() * OVERHEAD_BYTES_HINT), responses)?;
    seal(&ReplicationHeader { partition: GROUP }, &body)
}

/// Decodes the reply to a group of `count` appends.
pub(super) fn decode_group_response(message: &Bytes, count: usize) -> Result<Vec<ReplicationResponse>, EnvelopeError> {
    let (ReplicationHeader { partition }, payload) = open(message)?;
    let (responses, _) = postcard::take_from_bytes::<Vec<ReplicationResponse>>(&payload).map_err(malformed)?;
    if partition != GROUP || responses.len() != count {
        return Err(EnvelopeError::Malformed(format!("expected responses to {count} appends")));
    }

    Ok(responses)
}

/// Encodes a durability request or its response.
pub(super) fn encode_durability<T: Serialize + ?Sized>(content: &T) -> Result<Bytes, EnvelopeError> {
    seal(&ReplicationHeader { partition: DURABILITY }, &postcard::to_vec(content).map_err(malformed)?)
}

pub(super) fn decode_durability_response(message: &Bytes) -> Result<DurabilityResponse, EnvelopeError> {
    let (ReplicationHeader { .. }, payload) = open(message)?;
    Ok(postcard::take_from_bytes(&payload).map_err(malformed)?.0)
}

/// Encodes a message of a refill or its response.
pub(in crate::node) fn encode_refill(content: &impl Serialize) -> Result<Bytes, EnvelopeError> {
    Ok(with_body(start_message(REFILL, 0)?, content)?.into())
}

pub(super) fn decode_refill_response(message: &Bytes) -> Result<RefillResponse, EnvelopeError> {
    let (ReplicationHeader { .. }, payload) = open(message)?;
    Ok(postcard::take_from_bytes(&payload).map_err(malformed)?.0)
}

/// Encodes a recovery request or its response.
pub(super) fn encode_recovery(content: &impl Serialize) -> Result<Bytes, EnvelopeError> {
    Ok(with_body(start_message(RECOVERY, 0)?, content)?.into())
}

pub(super) fn decode_recovery_response(message: &Bytes) -> Result<RecoveryResponse, EnvelopeError> {
    let (ReplicationHeader { .. }, payload) = open(message)?;
    Ok(postcard::take_from_bytes(&payload).map_err(malformed)?.0)
}

fn not_an_append() -> EnvelopeError {
    EnvelopeError::Malformed("a group may contain only appends".to_owned())
}

pub(super) fn encode_request(
    partition: PartitionId,
    request: &ReplicationRequest,
    now: Time,
) -> Result<Bytes, EnvelopeError> {
    let mut message = encode_single(partition, request, changes_in(request).iter(), now)?;

    if let ReplicationRequest::Append { committed, .. } = request {
        append_binary(&mut message, committed).map_err(malformed)?;
    }

    Ok(message.into())
}

pub(in crate::node) fn encode_response(
    partition: PartitionId,
    response: &WireResponse,
    now: Time,
) -> Result<Bytes, EnvelopeError> {
    let changes = if let ReplicationResponse::Fetched(changes) = &response.response { &changes[..] } else { &[] };
    let mut message = encode_single(partition, &response.response, changes.iter(), now)?;

    if let Some(shortage) = &response.shortage {
        append_binary(&mut message, shortage).map_err(malformed)?;
    }

    Ok(message.into())
}

/// Encodes a message of one partition, up to its trailing fields.
fn encode_single<'a, T: Serialize>(
    partition: PartitionId,
    content: &T,
    changes: impl Iterator<Item = &'a ReplicatedChange> + Clone,
    now: Time,
) -> Result<Vec<u8>, EnvelopeError> {
    let body = WireBody { content, ages_ms: ages_ms(changes.clone(), now) };
    let message = start_message(partition, size_hint(changes))?;

    with_body(message, &body)
}

fn ages_ms<'a>(changes: impl Iterator<Item = &'a ReplicatedChange>, now: Time) -> Vec<u32> {
    changes.map(|change| u32::try_from(now.since(change.made).as_millis()).unwrap_or(u32::MAX)).collect()
}

fn size_hint<'a>(changes: impl Iterator<Item = &'a ReplicatedChange>) -> usize {
    OVERHEAD_BYTES_HINT + changes.map(|change| change.body.len() + OVERHEAD_BYTES_HINT).sum::<usize>()
}

fn with_body<T: Serialize + ?Sized>(mut message: Vec<u8>, body: &T) -> Result<Vec<u8>, EnvelopeError> {
    append_binary(&mut message, body).map_err(malformed)?;
    Ok(message)
}

fn malformed(error: impl Into<BinaryError>) -> EnvelopeError {
    EnvelopeError::Malformed(error.into().to_string())
}

pub(in crate::node) fn decode_message(message: &Bytes, now: Time) -> Result<ReplicationMessage, EnvelopeError> {
    let (ReplicationHeader { partition }, payload) = open(message)?;
    if partition == GROUP {
        return decode_group(&payload, now).map(ReplicationMessage::Group);
    }

    if partition == REFILL {
        return Ok(ReplicationMessage::Refill(postcard::take_from_bytes(&payload).map_err(malformed)?.0));
    }

    if partition == RECOVERY {
        return Ok(ReplicationMessage::Recovery(postcard::take_from_bytes(&payload).map_err(malformed)?.0));
    }

    if partition == DURABILITY {
        return Ok(ReplicationMessage::Durability(postcard::take_from_bytes(&payload).map_err(malformed)?.0));
    }

    let (WireBody { mut content, ages_ms }, rest) = decode_body::<ReplicationRequest>(&payload)?;
    if let ReplicationRequest::Append { changes, committed, .. } = &mut content {
        set_write_times(changes, &ages_ms, now);

        if !rest.is_empty() {
            *committed = postcard::take_from_bytes(rest).map_err(malformed)?.0;
        }
    }

    Ok(ReplicationMessage::Single(partition, content))
}

fn decode_group(payload: &[u8], now: Time) -> Result<Vec<(PartitionId, ReplicationRequest)>, EnvelopeError> {
    let (WireBody { content, ages_ms }, _) = decode_body::<Vec<GroupedAppend<ReplicationRequest>>>(payload)?;
    let mut ages_ms = &ages_ms[..];
    let complete = |GroupedAppend { partition, mut request, committed: version }| {
        let ReplicationRequest::Append { changes, committed, .. } = &mut request else { return Err(not_an_append()) };

        *committed = version;
        set_write_times(changes, ages_ms, now);
        ages_ms = ages_ms.get(changes.len()..).unwrap_or_default();

        Ok((partition, request))
    };

    content.into_iter().map(complete).collect()
}

pub(super) fn decode_response(message: &Bytes, now: Time) -> Result<WireResponse, EnvelopeError> {
    let (ReplicationHeader { .. }, payload) = open(message)?;
    let (WireBody { mut content, ages_ms }, rest) = decode_body::<ReplicationResponse>(&payload)?;
    if let ReplicationResponse::Fetched(changes) = &mut content {
        set_write_times(changes, &ages_ms, now);
    }

    let shortage = if rest.is_empty() { None } else { Some(postcard::take_from_bytes(rest).map_err(malformed)?.0) };
    Ok(WireResponse { response: content, shortage })
}

/// Decodes the body. The remaining bytes are fields added by later releases.
fn decode_body<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> Result<(WireBody<T>, &'a [u8]), EnvelopeError> {
    postcard::take_from_bytes(payload).map_err(malformed)
}

fn set_write_times(changes: &mut [ReplicatedChange], ages_ms: &[u32], now: Time) {
    for (change, age_ms) in changes.iter_mut().zip(ages_ms) {
        change.made = now - Duration::from_millis(u64::from(*age_ms));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn committed_version_is_a_backward_compatible_trailing_field() {
        let version = |sequence| Version { epoch: Epoch::new(2), sequence };
        let request = |committed| ReplicationRequest::Append {
            epoch: Epoch::new(2),
            number: 9,
            prev: version(7),
            changes: vec![ReplicatedChange {
                version: version(8),
                made: Time::ZERO,
                body: Bytes::from_static(b"body"),
            }],
            committed,
        };

        let partition = PartitionId::new(3);
        let now = Time::ZERO;
        let message = encode_request(partition, &request(version(6)), now).unwrap();
        assert_eq!(decode_message(&message, now), Ok(ReplicationMessage::Single(partition, request(version(6)))));

        // Decode and encode as a release that does not know the field.
        let (ReplicationHeader { .. }, payload) = open(&message).unwrap();
        assert_eq!(decode_body::<ReplicationRequest>(&payload).unwrap().0.content, request(Version::default()));

        let old_format = Bytes::from(encode_single(partition, &request(version(6)), [].iter(), now).unwrap());

        assert_eq!(
            decode_message(&old_format, now),
            Ok(ReplicationMessage::Single(partition, request(Version::default())))
        );
    }

    fn group_of_two() -> Vec<(PartitionId, ReplicationRequest)> {
        let version = |sequence| Version { epoch: Epoch::new(2), sequence };
        let append = |partition: u16, made_ms: &[u64]| {
            let change = |(sequence, made_ms): (u64, &u64)| ReplicatedChange {
                version: version(sequence),
                made: Time::ZERO + Duration::from_millis(*made_ms),
                body: Bytes::from_static(b"b"),
            };

            let changes = (8..).zip(made_ms).map(change).collect();
            let committed = version(partition.into());
            let epoch = Epoch::new(2);

            (
                PartitionId::new(partition),
                ReplicationRequest::Append { epoch, number: 9, prev: version(7), changes, committed },
            )
        };

        vec![append(3, &[10, 20]), append(5, &[30])]
    }

    #[test]
    fn a_group_keeps_each_appends_partition_committed_version_and_write_times() {
        let now = Time::ZERO + Duration::from_millis(100);
        let message = encode_group(&group_of_two(), now).unwrap();
        let first = b"\x03\x00\x02\x09\x02\x07\x02\x02\x08\x01b\x02\x09\x01b\x02\x03";
        let second = b"\x05\x00\x02\x09\x02\x07\x01\x02\x08\x01b\x02\x05";
        assert_eq!(message, [&b"\x01\x03\x00\xff\xff\x03\x02"[..], first, second, b"\x03\x5a\x50\x46"].concat());
        assert_eq!(decode_message(&message, now), Ok(ReplicationMessage::Group(group_of_two())));

        for length in 0..message.len() {
            assert!(decode_message(&message.slice(..length), now).is_err(), "{length}");
        }
    }

    #[test]
    fn the_reply_to_a_group_must_have_one_response_per_append() {
        let responses = [ReplicationResponse::At(Version::default()), ReplicationResponse::Elsewhere { at: None }];
        let reply = encode_group_response(&responses).unwrap();
        assert_eq!(decode_group_response(&reply, 2).unwrap(), responses);
        assert!(decode_group_response(&reply, 3).is_err());
    }

    proptest::proptest! {
        #[test]
        fn a_damaged_group_is_decoded_without_a_panic(index in 0..40_usize, byte: u8) {
            let mut message = encode_group(&group_of_two(), Time::ZERO).unwrap().to_vec();
            message[index] = byte;
            if let Ok(ReplicationMessage::Group(appends)) = decode_message(&message.into(), Time::ZERO) {
                assert!(appends.iter().all(|(_, request)| matches!(request, ReplicationRequest::Append { .. })));
            }
        }
    }

    #[test]
    fn the_encoding_of_recovery_messages_is_stable() {
        let partition = PartitionId::new(3);
        let header = &b"\x01\x03\x00\xfb\xff\x03"[..];

        let promise = RecoveryRequest::Promise { partition, epoch: Epoch::new(2), has_rebooted: true };
        let save = RecoveryRequest::SaveFallback { partition };
        let read_clocks = RecoveryRequest::ReadClocks;
        for (request, body) in [(promise, &b"\x00\x03\x02\x01"[..]), (save, b"\x01\x03"), (read_clocks, b"\x02")] {
            let message = encode_recovery(&request).unwrap();

            assert_eq!(message, [header, body].concat());
            assert_eq!(decode_message(&message, Time::ZERO), Ok(ReplicationMessage::Recovery(request)));
        }

        let version = Some(Version { epoch: Epoch::new(2), sequence: 7 });
        let promised = RecoveryResponse::Promised { version, has_rebooted: false, is_from_fallback: true };
        let node = crate::types::NodeName::new("n").unwrap();
        let reading = ClockReading { node, boot_id: "b".to_owned(), since_boot_ms: 7, age_ms: 5, is_disputed: false };
        for (response, body) in [
            (promised, &b"\x00\x01\x02\x07\x00\x01"[..]),
            (RecoveryResponse::Saved, b"\x01"),
            (RecoveryResponse::NotDone, b"\x02"),
            (RecoveryResponse::Clocks(vec![reading]), b"\x03\x01\x01n\x01b\x07\x05\x00"),
        ] {
            let message = encode_recovery(&response).unwrap();

            assert_eq!(message, [header, body].concat());
            assert_eq!(decode_recovery_response(&message), Ok(response));
        }
    }

    /// The trailing field is optional.
    #[test]
    fn memory_shortage_is_a_backward_compatible_trailing_field() {
        let partition = PartitionId::new(3);
        let now = Time::ZERO;
        let shortage = Some(MemoryShortage { evicted: 7, bound_bytes: 1 << 20 });

        for sent in [
            WireResponse { response: ReplicationResponse::At(Version::default()), shortage },
            WireResponse::from(ReplicationResponse::Accepted),
        ] {
            let message = encode_response(partition, &sent, now).unwrap();
            assert_eq!(decode_response(&message, now), Ok(sent.clone()));

            let (ReplicationHeader { .. }, payload) = open(&message).unwrap();
            let (WireBody { content, .. }, rest) = decode_body::<ReplicationResponse>(&payload).unwrap();
            assert_eq!((content, rest.is_empty()), (sent.response, sent.shortage.is_none()));
        }
    }
}
