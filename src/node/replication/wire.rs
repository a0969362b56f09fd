//! Wire format of replication messages: an envelope whose header names the partition, and a postcard payload.
//!
//! Clocks are never compared across nodes. A write is sent with its age, from which the receiver derives a local
//! timestamp. New fields are appended after the body, where earlier releases ignore them.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::progress::MemoryShortage;
use crate::coord::Revision;
use crate::replica::{ReplicatedChange, ReplicationRequest, ReplicationResponse};
use crate::rpc::envelope::{EnvelopeError, open, seal};
use crate::types::{Epoch, NodeId, PartitionId, Time, Version};

/// Buffer space reserved for the overhead of the message and of each change. Usually more than enough.
const OVERHEAD_BYTES_HINT: usize = 32;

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
/// finds nothing, so earlier releases respond to it too, although without syncing.
pub(super) fn disk_sync_request(epoch: Epoch) -> ReplicationRequest {
    ReplicationRequest::Fetch { epoch, after: Version { epoch, sequence: u64::MAX } }
}

pub(in crate::node) fn is_disk_sync_request(request: &ReplicationRequest) -> bool {
    matches!(request, ReplicationRequest::Fetch { after: Version { sequence: u64::MAX, .. }, .. })
}

pub(super) fn encode_request(
    partition: PartitionId,
    request: &ReplicationRequest,
    now: Time,
) -> Result<Bytes, EnvelopeError> {
    let changes = if let ReplicationRequest::Append { changes, .. } = request { &changes[..] } else { &[] };
    let mut body = encode_body(request, changes, now)?;
    if let ReplicationRequest::Append { committed, .. } = request {
        body = postcard::to_extend(committed, body).map_err(malformed)?;
    }
    seal(&ReplicationHeader { partition }, &body)
}

pub(in crate::node) fn encode_response(
    partition: PartitionId,
    response: &WireResponse,
    now: Time,
) -> Result<Bytes, EnvelopeError> {
    let changes = if let ReplicationResponse::Fetched(changes) = &response.response { &changes[..] } else { &[] };
    let mut body = encode_body(&response.response, changes, now)?;
    if let Some(shortage) = &response.shortage {
        // Appended after the original fields, so that earlier releases ignore it.
        body = postcard::to_extend(shortage, body).map_err(malformed)?;
    }
    seal(&ReplicationHeader { partition }, &body)
}

fn encode_body<T: Serialize>(content: &T, changes: &[ReplicatedChange], now: Time) -> Result<Vec<u8>, EnvelopeError> {
    let age = |change: &ReplicatedChange| u32::try_from(now.since(change.made).as_millis()).unwrap_or(u32::MAX);
    let body = WireBody { content, ages_ms: changes.iter().map(age).collect() };
    let bytes: usize = changes.iter().map(|change| change.body.len() + OVERHEAD_BYTES_HINT).sum();
    postcard::to_io(&body, Vec::with_capacity(OVERHEAD_BYTES_HINT + bytes)).map_err(malformed)
}

fn malformed(error: postcard::Error) -> EnvelopeError {
    EnvelopeError::Malformed(error.to_string())
}

pub(in crate::node) fn decode_request(
    message: &Bytes,
    now: Time,
) -> Result<(PartitionId, ReplicationRequest), EnvelopeError> {
    let (ReplicationHeader { partition }, payload) = open(message)?;
    let (WireBody { mut content, ages_ms }, rest) = decode_body::<ReplicationRequest>(&payload)?;
    if let ReplicationRequest::Append { changes, committed, .. } = &mut content {
        set_write_times(changes, &ages_ms, now);
        if !rest.is_empty() {
            *committed = postcard::take_from_bytes(rest).map_err(malformed)?.0;
        }
    }
    Ok((partition, content))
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
        let (partition, now) = (PartitionId::new(3), Time::ZERO);
        let message = encode_request(partition, &request(version(6)), now).unwrap();
        assert_eq!(decode_request(&message, now), Ok((partition, request(version(6)))));
        // Decode and encode as a release that does not know the field.
        let (ReplicationHeader { .. }, payload) = open(&message).unwrap();
        assert_eq!(decode_body::<ReplicationRequest>(&payload).unwrap().0.content, request(Version::default()));
        let old_format =
            seal(&ReplicationHeader { partition }, &encode_body(&request(version(6)), &[], now).unwrap()).unwrap();
        assert_eq!(decode_request(&old_format, now), Ok((partition, request(Version::default()))));
    }

    /// An earlier release ignores the trailing field, and does not send it.
    #[test]
    fn memory_shortage_is_a_backward_compatible_trailing_field() {
        let (partition, now) = (PartitionId::new(3), Time::ZERO);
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
