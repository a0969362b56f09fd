//! The stand-in's subjects and messages. Their sizes are those of a ring with 100-byte values; most bytes are padding.

use async_nats::Subject;
use bytes::{Buf, Bytes};

/// Bytes of a record in a replication message, with its share of the per-partition headers.
pub(super) const RECORD_BYTES: usize = 190;
/// Bytes of one partition's outcome in the reply to a replication message.
const OUTCOME_BYTES: usize = 8;
/// A third of the default 64 partitions.
const PARTITIONS_PER_NODE: usize = 21;
const PADDING: &[u8] = &[b'v'; 256];

/// What a request asks for. The discriminant is the request's first byte.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Get,
    EventualSet,
    QuorumSet,
}

impl Operation {
    pub(crate) fn named(name: &str) -> Option<Self> {
        match name {
            "get" => Some(Self::Get),
            "eventual" => Some(Self::EventualSet),
            "quorum" => Some(Self::QuorumSet),
            _ => None,
        }
    }

    pub(super) fn of_request(request: &[u8]) -> Option<Self> {
        [Self::Get, Self::EventualSet, Self::QuorumSet].get(usize::from(*request.first()?)).copied()
    }

    /// The bytes of a request apart from its first byte, key and value. A write has a request ID.
    pub(super) fn request_padding(self) -> &'static [u8] {
        &PADDING[..if self == Self::Get { 16 } else { 42 }]
    }

    /// The whole response, including the value of a read.
    pub(super) fn response(self) -> &'static [u8] {
        &PADDING[..if self == Self::Get { 125 } else { 17 }]
    }
}

/// The reply to a replication message: an outcome for each partition that can have a record in it.
pub(super) fn outcomes(records: &[u8]) -> Bytes {
    Bytes::from_static(&PADDING[..OUTCOME_BYTES * PARTITIONS_PER_NODE.min(records.len() / RECORD_BYTES)])
}

/// A node's subject. The zeros take the place of its incarnation.
pub(super) fn subject(node: usize, last_token: &str) -> Subject {
    format!("bare-ring.node.node-{node}.1-{:032}.{last_token}", 0).into()
}

pub(super) fn owner(key: &[u8], nodes: usize) -> usize {
    (xxhash_rust::xxh3::xxh3_64(key) % nodes as u64) as usize
}

/// Appends a frame to a bundle: the token that matches a response to its request, the length, and the payload's parts.
pub(super) fn add_frame(bundle: &mut Vec<u8>, token: u64, parts: &[&[u8]]) {
    bundle.extend_from_slice(&token.to_le_bytes());
    bundle.extend_from_slice(&(parts.iter().map(|part| part.len()).sum::<usize>() as u32).to_le_bytes());
    parts.iter().for_each(|part| bundle.extend_from_slice(part));
}

/// The tokens and payloads of a bundle.
pub(super) fn frames(mut bundle: Bytes) -> impl Iterator<Item = (u64, Bytes)> {
    std::iter::from_fn(move || {
        let token = bundle.try_get_u64_le().ok()?;
        let length = bundle.try_get_u32_le().ok()? as usize;
        (length <= bundle.len()).then(|| (token, bundle.split_to(length)))
    })
}
