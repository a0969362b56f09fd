//! Wire format of replication messages: an envelope whose header names the partition, and a postcard payload.
//!
//! Clocks are never compared across nodes. A write is sent with its age, from which the receiver derives a local
//! timestamp. New fields are appended after the body, where earlier releases ignore them.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::progress::Shortage;
use crate::coord::Revision;
use crate::replica::{Ask, Change, Told};
use crate::rpc::envelope::{EnvelopeError, open, seal};
use crate::types::{Epoch, NodeId, PartitionId, Time, Version};

/// Buffer space reserved for the overhead of the message and of each change. Usually more than enough.
const USUAL_BYTES_AROUND: usize = 32;

/// Header of every replication message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct CopyHead {
    pub(in crate::node) partition: PartitionId,
}

/// Offers a partition to a member of its in-sync set. No state is transferred: the member only needs to be at `tail`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct SwitchHead {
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
pub(in crate::node) struct Heard {
    pub(in crate::node) told: Told,
    /// In the response to `CopyEnd`: set if the full sync caused evictions.
    pub(in crate::node) short: Option<Shortage>,
}

impl From<Told> for Heard {
    fn from(told: Told) -> Self {
        Self { told, short: None }
    }
}

#[derive(Serialize, Deserialize)]
struct Body<T> {
    what: T,
    /// Age of each change in the message, in order.
    ages_ms: Vec<u32>,
}

pub(super) fn seal_ask(partition: PartitionId, ask: &Ask, now: Time) -> Result<Bytes, EnvelopeError> {
    let changes = if let Ask::Append { changes, .. } = ask { &changes[..] } else { &[] };
    let mut body = encode_body(ask, changes, now)?;
    if let Ask::Append { committed, .. } = ask {
        body = postcard::to_extend(committed, body).map_err(malformed)?;
    }
    seal(&CopyHead { partition }, &body)
}

pub(in crate::node) fn seal_told(partition: PartitionId, heard: &Heard, now: Time) -> Result<Bytes, EnvelopeError> {
    let changes = if let Told::Fetched(changes) = &heard.told { &changes[..] } else { &[] };
    let mut body = encode_body(&heard.told, changes, now)?;
    if let Some(short) = &heard.short {
        // Appended after the original fields, so that earlier releases ignore it.
        body = postcard::to_extend(short, body).map_err(malformed)?;
    }
    seal(&CopyHead { partition }, &body)
}

fn encode_body<T: Serialize>(what: &T, changes: &[Change], now: Time) -> Result<Vec<u8>, EnvelopeError> {
    let age = |change: &Change| u32::try_from(now.since(change.made).as_millis()).unwrap_or(u32::MAX);
    let body = Body { what, ages_ms: changes.iter().map(age).collect() };
    let bytes: usize = changes.iter().map(|change| change.body.len() + USUAL_BYTES_AROUND).sum();
    postcard::to_io(&body, Vec::with_capacity(USUAL_BYTES_AROUND + bytes)).map_err(malformed)
}

fn malformed(error: postcard::Error) -> EnvelopeError {
    EnvelopeError::Malformed(error.to_string())
}

pub(in crate::node) fn open_ask(message: &Bytes, now: Time) -> Result<(PartitionId, Ask), EnvelopeError> {
    let (CopyHead { partition }, payload) = open(message)?;
    let (Body { mut what, ages_ms }, rest) = open_body::<Ask>(&payload)?;
    if let Ask::Append { changes, committed, .. } = &mut what {
        date(changes, &ages_ms, now);
        if !rest.is_empty() {
            *committed = postcard::take_from_bytes(rest).map_err(malformed)?.0;
        }
    }
    Ok((partition, what))
}

pub(super) fn open_told(message: &Bytes, now: Time) -> Result<Heard, EnvelopeError> {
    let (CopyHead { .. }, payload) = open(message)?;
    let (Body { mut what, ages_ms }, rest) = open_body::<Told>(&payload)?;
    if let Told::Fetched(changes) = &mut what {
        date(changes, &ages_ms, now);
    }
    let short = if rest.is_empty() { None } else { Some(postcard::take_from_bytes(rest).map_err(malformed)?.0) };
    Ok(Heard { told: what, short })
}

/// Decodes the body. The remaining bytes are fields added by later releases.
fn open_body<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> Result<(Body<T>, &'a [u8]), EnvelopeError> {
    postcard::take_from_bytes(payload).map_err(malformed)
}

fn date(changes: &mut [Change], ages_ms: &[u32], now: Time) {
    for (change, age_ms) in changes.iter_mut().zip(ages_ms) {
        change.made = now - Duration::from_millis(u64::from(*age_ms));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn what_is_committed_travels_behind_all_that_is_known_elsewhere() {
        let version = |sequence| Version { epoch: Epoch::new(2), sequence };
        let ask = |committed| Ask::Append {
            epoch: Epoch::new(2),
            number: 9,
            prev: version(7),
            changes: vec![Change { version: version(8), made: Time::ZERO, body: Bytes::from_static(b"body") }],
            committed,
        };
        let (partition, now) = (PartitionId::new(3), Time::ZERO);
        let message = seal_ask(partition, &ask(version(6)), now).unwrap();
        assert_eq!(open_ask(&message, now), Ok((partition, ask(version(6)))));
        // Decode and encode as a release that does not know the field.
        let (CopyHead { .. }, payload) = open(&message).unwrap();
        assert_eq!(open_body::<Ask>(&payload).unwrap().0.what, ask(Version::default()));
        let before = seal(&CopyHead { partition }, &encode_body(&ask(version(6)), &[], now).unwrap()).unwrap();
        assert_eq!(open_ask(&before, now), Ok((partition, ask(Version::default()))));
    }

    /// An earlier release ignores the trailing field, and does not send it.
    #[test]
    fn what_an_answer_says_of_memory_comes_behind_all_that_is_known_elsewhere() {
        let (partition, now) = (PartitionId::new(3), Time::ZERO);
        let short = Some(Shortage { evicted: 7, bound_bytes: 1 << 20 });
        for heard in [Heard { told: Told::At(Version::default()), short }, Heard::from(Told::Accepted)] {
            let message = seal_told(partition, &heard, now).unwrap();
            assert_eq!(open_told(&message, now), Ok(heard.clone()));
            let (CopyHead { .. }, payload) = open(&message).unwrap();
            let (Body { what, .. }, rest) = open_body::<Told>(&payload).unwrap();
            assert_eq!((what, rest.is_empty()), (heard.told, heard.short.is_none()));
        }
    }
}
