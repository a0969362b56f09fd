//! The wire format of a replicated cache write.
//!
//! A change is one format byte followed by these postcard values:
//!
//! 1. The effect.
//! 2. The optional deduplication (dedup) record. A change that ends after the effect comes from a release without
//!    request IDs.
//! 3. For a `Set`, the value's age; otherwise the dedup record of a no-op, a write that changed nothing. Omitted if it
//!    is zero or absent and no fourth value follows.
//! 4. If the write is pending for a backing database, the length of the key prefix that selects that database (see
//!    `outbox`). Or `RENEWAL_MARKER`, if the change is a `Set` that renews a sliding TTL. Or
//!    `SUPERSEDED_MARKER`, if it requeues a write that is not its key's latest.
//! 5. For a renewal, the version that the entry keeps: its epoch and sequence number, as two little-endian `u64`s.
//!    For a requeue, `REQUEUE_TAG`, the prefix length, the write's own version and its new position.
//!
//! Readers ignore trailing values that they do not know, so new values must be appended.
//!
//! A replica applies a change unconditionally, and its effect depends on no clock except the change's own age. That is
//! why a TTL change is sent as a whole `Set`: a change that applied only to live entries would be lost on a lagging
//! replica that considers the entry expired.
//!
//! Ages and TTLs are relative to the time the change was made (`ReplicatedChange::made`). The replica adjusts them
//! by the time elapsed since.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::dedup::{DedupOutcome, ExecutedWrite};
use super::outbox::PendingWrite;
use crate::cache::model::encoding::{as_bytes, put};
use crate::cache::model::selector::Selector;
use crate::cache::model::{content_type, varint};
use crate::types::{BinaryError, Epoch, RequestId, Version, append_binary};

const FORMAT: u8 = 1;
/// Postcard's number for `Effect::Set`.
const SET_VARIANT: u8 = 0;
/// Room for a TTL and the values that follow an effect, with every integer at its longest.
const TAIL_MAX_BYTES: usize = 96;
/// Takes the place of a database prefix's length, and is longer than any key.
const RENEWAL_MARKER: u16 = u16::MAX;
/// Like `RENEWAL_MARKER`, for a requeued write that is not the latest of its key.
const SUPERSEDED_MARKER: u16 = u16::MAX - 1;
/// Distinguishes a requeue from trailing values that later releases may add.
const REQUEUE_TAG: &[u8] = b"RQ";

/// The effect of a write on an entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::cache) enum Effect<'a> {
    Set {
        #[serde(serialize_with = "as_bytes")]
        key: &'a [u8],
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
        #[serde(serialize_with = "as_bytes")]
        content_type: &'a [u8],
        ttl_ns: Option<u64>,
        /// The value's age in nanoseconds. Non-zero when a write changes only the TTL. Encoded separately, as the
        /// change's third value.
        #[serde(skip)]
        age_ns: u64,
    },
    Delete {
        #[serde(serialize_with = "as_bytes")]
        key: &'a [u8],
    },
    /// Changes the TTL and keeps the value and age. Only old logs have this, because it is lost if the replica
    /// considers the entry expired.
    Lifetime {
        #[serde(serialize_with = "as_bytes")]
        key: &'a [u8],
        ttl_ns: Option<u64>,
    },
    /// Invalidates the selected entries written earlier.
    Invalidate(#[serde(borrow)] Selector<'a>),
    /// The backing database has all writes to this prefix up to `upto`. Sent only if all members support it.
    ///
    /// If the change also has a prefix length (its fourth value), it means instead that the database rejected the write
    /// at `upto`.
    Flushed {
        #[serde(serialize_with = "as_bytes")]
        prefix: &'a [u8],
        upto: Version,
    },
    /// Moves a pending database write to this change's version. It carries the whole write, because a replica in a full
    /// sync may not have it yet. Sent only if all members support it.
    ///
    /// It is encoded as a pending `Delete`, or as a pending `Set` that has already expired.
    #[serde(skip)]
    Requeued {
        write: PendingWrite<'a>,
        /// The key has no later pending write.
        is_latest: bool,
    },
}

/// A write's dedup record, if it has one; `Err` if the sender does not support request IDs.
pub(super) type ChangeDedup = Result<Option<ExecutedWrite>, DedupUnsupported>;

/// Marks a change from a release that does not support request IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cache) struct DedupUnsupported;

/// A change that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode a replicated cache change: {0}")]
pub(in crate::cache) struct ChangeDecodeError(String);

impl<'a> Effect<'a> {
    /// A no-op, because no entry has an empty key.
    pub(in crate::cache) const NOTHING: Self = Self::Delete { key: b"" };

    /// Encodes the change. `executed` is its dedup record, and `backing_prefix_len` is the prefix length of the backing
    /// store that must receive the write.
    pub(in crate::cache) fn encode(&self, executed: Option<ExecutedWrite>, backing_prefix_len: Option<u16>) -> Bytes {
        // The format has the record of a no-op in the third value.
        let (legacy_record, no_op_record) = match &executed {
            Some(no_op @ ExecutedWrite { outcome: DedupOutcome::Nothing { .. }, .. }) => (None, Some(no_op)),
            other => (other.as_ref(), None),
        };

        let mut tail = [0; TAIL_MAX_BYTES];
        let mut rest = match self {
            Self::Requeued { write, is_latest } => return Self::encode_requeue(write, *is_latest),
            Self::Set { ttl_ns: Some(ttl_ns), .. } => varint::put(put(&mut tail, &[1]), (*ttl_ns).into()),
            Self::Set { ttl_ns: None, .. } => put(&mut tail, &[0]),
            _ => &mut tail[..],
        };

        rest = put_record(rest, legacy_record);
        rest = match *self {
            Self::Set { age_ns, .. } if age_ns > 0 || backing_prefix_len.is_some() => varint::put(rest, age_ns.into()),
            Self::Set { .. } => rest,
            _ if no_op_record.is_some() || backing_prefix_len.is_some() => put_record(rest, no_op_record),
            _ => rest,
        };

        if let Some(prefix_len) = backing_prefix_len {
            rest = varint::put(rest, prefix_len.into());
        }

        let tail_len = TAIL_MAX_BYTES - rest.len();
        let tail = &tail[..tail_len];
        match *self {
            Self::Set { key, value, content_type, .. } => encode_set(key, value, content_type, tail),
            _ => self.encode_other(tail),
        }
    }

    /// Encodes an effect other than `Set`, followed by `tail`.
    #[inline(never)]
    fn encode_other(&self, tail: &[u8]) -> Bytes {
        // Serialising bytes and numbers to memory cannot fail. If it did, the reader would reject the empty change.
        let effect_len = postcard::serialized_size(self).unwrap_or(0);
        let mut out = Vec::with_capacity(1 + effect_len + tail.len());
        out.push(FORMAT);

        if append_binary(&mut out, self).is_err() {
            return Bytes::new();
        }

        out.extend_from_slice(tail);
        out.into()
    }

    fn encode_requeue(write: &PendingWrite<'a>, is_latest: bool) -> Bytes {
        let PendingWrite { prefix, version, since, key, exists, value, content_type } = *write;
        let effect = if exists {
            Self::Set { key, value, content_type, ttl_ns: Some(0), age_ns: 0 }
        } else {
            Self::Delete { key }
        };

        let legacy_prefix_len = match u16::try_from(prefix.len()) {
            Ok(length) if is_latest => length,
            _ => SUPERSEDED_MARKER,
        };

        let mut out = [&effect.encode(None, Some(legacy_prefix_len))[..], REQUEUE_TAG].concat();
        if append_binary(&mut out, &(prefix.len(), since, version)).is_err() {
            return Bytes::new();
        }

        out.into()
    }

    /// Rebuilds a requeue from the effect that it was encoded as, and the values that follow `REQUEUE_TAG`.
    fn decode_requeue(&self, is_latest: bool, values: &[u8]) -> Option<Self> {
        let (prefix_len, since, version): (usize, Version, Version) = postcard::from_bytes(values).ok()?;
        let (key, exists, value, content_type) = match *self {
            Self::Set { key, value, content_type, .. } => (key, true, value, content_type),
            Self::Delete { key } => (key, false, &b""[..], &b""[..]),
            _ => return None,
        };

        let write = PendingWrite { prefix: key.get(..prefix_len)?, version, since, key, exists, value, content_type };
        Some(Self::Requeued { write, is_latest })
    }

    /// Encodes a `Set` that renews the TTL of the entry with `entry_version`, which the entry keeps.
    pub(in crate::cache) fn encode_renewal(&self, entry_version: Version) -> Bytes {
        let epoch = entry_version.epoch.get().to_le_bytes();
        let sequence = entry_version.sequence.to_le_bytes();
        [&self.encode(None, Some(RENEWAL_MARKER))[..], &epoch, &sequence].concat().into()
    }

    /// The version that the entry keeps, if the change is a renewal. `prefix_len` is as [`Effect::decode`] returned it.
    pub(in crate::cache) fn renewed_version(body: &[u8], prefix_len: Option<u16>) -> Option<Version> {
        if prefix_len != Some(RENEWAL_MARKER) {
            return None;
        }

        let (rest, sequence) = body.split_last_chunk()?;
        let epoch = Epoch::new(u64::from_le_bytes(*rest.last_chunk()?));
        Some(Version { epoch, sequence: u64::from_le_bytes(*sequence) })
    }

    /// The key of an encoded `Set`, without decoding the rest.
    pub(in crate::cache) fn key_of_set(body: &[u8]) -> Option<&[u8]> {
        postcard::from_bytes(body.strip_prefix(&[FORMAT, SET_VARIANT])?).ok()
    }

    /// Returns the effect, the dedup record, and the prefix length of the backing store that must receive the write.
    #[inline]
    pub(in crate::cache) fn decode(body: &'a [u8]) -> Result<(Self, ChangeDedup, Option<u16>), ChangeDecodeError> {
        let Some((format, rest)) = body.split_first() else {
            return Err(ChangeDecodeError("the change is empty".to_owned()));
        };

        if *format != FORMAT {
            return Err(ChangeDecodeError(format!("unsupported format {format}; supported: {FORMAT}")));
        }

        let decode_error = |error| ChangeDecodeError(BinaryError::from(error).to_string());
        let malformed_record = || ChangeDecodeError("malformed deduplication record".to_owned());
        let (mut effect, rest) = postcard::take_from_bytes(rest).map_err(decode_error)?;

        let (mut dedup, rest) = match rest {
            [] => (Err(DedupUnsupported), rest),
            _ => take_record(rest).map(|(dedup, rest)| (Ok(dedup), rest)).ok_or_else(malformed_record)?,
        };

        let mut tail = rest;

        if !rest.is_empty() {
            if let Self::Set { age_ns, .. } = &mut effect {
                (*age_ns, tail) = postcard::take_from_bytes(rest).map_err(decode_error)?;
            } else {
                let (no_op_record, after_record) = take_record(rest).ok_or_else(malformed_record)?;
                dedup = no_op_record.map_or(dedup, |executed| Ok(Some(executed)));
                tail = after_record;
            }
        }

        let (backing_prefix_len, tail) = match tail {
            [] => (None, tail),
            _ => postcard::take_from_bytes::<u16>(tail).map(|(len, tail)| (Some(len), tail)).map_err(decode_error)?,
        };

        if let Self::Set { content_type: content_type @ [_, ..], .. } = effect {
            content_type::check_stored(content_type).map_err(|error| ChangeDecodeError(error.message))?;
        }

        // A renewal's version may start with the same bytes as the tag.
        if backing_prefix_len != Some(RENEWAL_MARKER)
            && let Some(values) = tail.strip_prefix(REQUEUE_TAG)
        {
            let requeue = effect.decode_requeue(backing_prefix_len != Some(SUPERSEDED_MARKER), values);
            return Ok((requeue.ok_or_else(|| ChangeDecodeError("malformed requeue".to_owned()))?, dedup, None));
        }

        Ok((effect, dedup, backing_prefix_len))
    }
}

/// Encodes a `Set`, the most frequent effect, as postcard would but more cheaply. `tail` starts with the TTL.
#[inline(always)]
fn encode_set(key: &[u8], value: &[u8], content_type: &[u8], tail: &[u8]) -> Bytes {
    let encoded_len = |field: &[u8]| varint::len(field.len() as u64) + field.len();

    // With the exact capacity, `Bytes` needs no second allocation.
    let mut out =
        Vec::with_capacity(2 + encoded_len(key) + encoded_len(value) + encoded_len(content_type) + tail.len());
    out.extend_from_slice(&[FORMAT, SET_VARIANT]);
    push_field(&mut out, key);
    push_field(&mut out, value);
    push_field(&mut out, content_type);
    out.extend_from_slice(tail);

    out.into_boxed_slice().into()
}

#[inline(always)]
fn push_field(out: &mut Vec<u8>, field: &[u8]) {
    let mut len = field.len();
    while len >= 0x80 {
        out.push(len as u8 | 0x80);
        len >>= 7;
    }

    out.push(len as u8);

    if !field.is_empty() {
        out.extend_from_slice(field);
    }
}

/// Writes an optional dedup record as postcard would, and returns the rest of `out`.
#[inline(always)]
fn put_record<'o>(out: &'o mut [u8], executed: Option<&ExecutedWrite>) -> &'o mut [u8] {
    let out = put(out, &[executed.is_some().into()]);
    let Some(ExecutedWrite { id, fingerprint, outcome }) = executed else { return out };

    let out = varint::put(varint::put(out, id.get()), (*fingerprint).into());

    // `TAIL_MAX_BYTES` leaves room for the longest outcome.
    let outcome_len = postcard::to_slice(outcome, out).map_or(0, |written| written.len());
    &mut out[outcome_len..]
}

/// Reads what `put_record` wrote, and returns the bytes after it.
#[inline]
fn take_record(bytes: &[u8]) -> Option<(Option<ExecutedWrite>, &[u8])> {
    let (id, rest) = match bytes {
        [0, rest @ ..] => return Some((None, rest)),
        [1, rest @ ..] => varint::take(rest)?,
        _ => return None,
    };

    let (fingerprint, rest) = varint::take(rest)?;
    let (outcome, rest) = postcard::take_from_bytes(rest).ok()?;
    Some((
        Some(ExecutedWrite { id: RequestId::from_u128(id), fingerprint: fingerprint.try_into().ok()?, outcome }),
        rest,
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_set_has_the_bytes_that_postcard_gives_it() {
        for value_len in [0, 127, 128, 16_383, 16_384] {
            for ttl_ns in [None, Some(0), Some(128), Some(u64::MAX)] {
                let effect =
                    Effect::Set { key: b"k", value: &vec![7; value_len], content_type: b"a/b", ttl_ns, age_ns: 0 };
                let expected = postcard::to_vec(&(FORMAT, &effect, None::<ExecutedWrite>)).unwrap();
                assert_eq!(effect.encode(None, None), expected);
            }
        }
    }

    #[test]
    fn the_longest_trailing_values_have_the_bytes_that_postcard_gives_them() {
        let id = RequestId::from_u128(u128::MAX);
        let max = u64::MAX;
        let record = |outcome| Some(ExecutedWrite { id, fingerprint: max, outcome });
        let set = Effect::Set { key: b"k", value: b"1", content_type: b"", ttl_ns: Some(max), age_ns: max };
        let increment = record(DedupOutcome::Incremented(i64::MIN));
        let expected = postcard::to_vec(&(FORMAT, &set, increment, max, u16::MAX)).unwrap();
        assert_eq!(set.encode(increment, Some(u16::MAX)), expected);

        let no_op = record(DedupOutcome::Nothing { entry: Some(Version { epoch: Epoch::new(max), sequence: max }) });
        let expected = postcard::to_vec(&(FORMAT, Effect::NOTHING, None::<ExecutedWrite>, no_op, u16::MAX)).unwrap();
        assert_eq!(Effect::NOTHING.encode(no_op, Some(u16::MAX)), expected);

        let body = Effect::NOTHING.encode(no_op, None);

        // The first five bytes end with the tag of the record.
        assert!((5..body.len()).all(|len| Effect::decode(&body[..len]).is_err()));
    }

    #[test]
    fn change_round_trips_and_unknown_or_corrupt_input_is_rejected() {
        let outcome = DedupOutcome::Incremented(i64::MIN);
        for effect in [
            Effect::Set { key: b"k", value: b"[1]", content_type: b"", ttl_ns: Some(7), age_ns: 0 },
            Effect::Set { key: b"k", value: b"<b>", content_type: b"text/html", ttl_ns: None, age_ns: 0 },
            Effect::Delete { key: b"k" },
            Effect::Lifetime { key: b"k", ttl_ns: None },
            Effect::Invalidate(Selector::All),
            Effect::Invalidate(Selector::Tag(b"user:1")),
        ] {
            let executed =
                ExecutedWrite { id: RequestId::named(b"n", "set", b"k").unwrap(), fingerprint: u64::MAX, outcome };
            for executed in [None, Some(executed)] {
                for backing_prefix_len in [Some(0), Some(300), None] {
                    let body = effect.encode(executed, backing_prefix_len);
                    assert_eq!(Effect::decode(&body).unwrap(), (effect.clone(), Ok(executed), backing_prefix_len));
                }

                let body = effect.encode(executed, None);

                // The previous release ignores everything after the effect, and writes only the effect.
                assert_eq!(postcard::from_bytes::<Effect<'_>>(&body[1..]).unwrap(), effect);
                let legacy = postcard::to_vec(&(FORMAT, &effect)).unwrap();
                assert_eq!(Effect::decode(&legacy).unwrap(), (effect.clone(), Err(DedupUnsupported), None));
            }
        }

        let outcome = DedupOutcome::Nothing { entry: Some(Version { epoch: Epoch::new(7), sequence: u64::MAX }) };
        let no_op = ExecutedWrite { id: RequestId::named(b"n", "touch", b"k").unwrap(), fingerprint: 7, outcome };
        let body = Effect::NOTHING.encode(Some(no_op), None);
        assert_eq!(Effect::decode(&body).unwrap(), (Effect::NOTHING, Ok(Some(no_op)), None));

        // Decode as the previous release does.
        let legacy: (Effect<'_>, Option<ExecutedWrite>) = postcard::from_bytes(&body[1..]).unwrap();
        assert_eq!(legacy, (Effect::NOTHING, None));

        let set = Effect::Set { key: b"k", value: b"[1]", content_type: b"", ttl_ns: Some(7), age_ns: 0 };
        let set = set.encode(None, None);
        for bad in [&b""[..], &[9, 0], &[FORMAT, 77], &set[..4]] {
            assert!(Effect::decode(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn release_0_2_reads_a_requeue_as_an_eviction_and_queues_only_the_latest_write() {
        let at = |sequence| Version { epoch: Epoch::new(2), sequence };
        let prefix = &b"p"[..];
        let key = &b"pk"[..];
        let content_type = &b""[..];
        let set = PendingWrite { prefix, version: at(9), since: at(3), key, exists: true, value: b"1", content_type };
        let delete = PendingWrite { exists: false, value: b"", ..set.clone() };
        let expired = Effect::Set { key, value: b"1", content_type, ttl_ns: Some(0), age_ns: 0 };

        for (write, legacy) in [(set, expired), (delete, Effect::Delete { key })] {
            for (is_latest, prefix_len) in [(true, 1), (false, SUPERSEDED_MARKER)] {
                let requeue = Effect::Requeued { write: write.clone(), is_latest };
                let body = requeue.encode(None, None);
                assert_eq!(Effect::decode(&body).unwrap(), (requeue, Ok(None), None));

                // Release 0.2 ignores everything after the fourth value.
                assert_eq!(body, [&legacy.encode(None, Some(prefix_len))[..], b"RQ", &[1, 2, 3, 2, 9]].concat());
                assert!(Effect::decode(&body[..body.len() - 1]).is_err());
            }
        }
    }

    /// The previous release decodes everything except the age, with or without a request ID.
    #[test]
    fn value_age_is_encoded_after_the_fields_older_versions_read() {
        let executed = ExecutedWrite {
            id: RequestId::named(b"n", "touch", b"k").unwrap(),
            fingerprint: 7,
            outcome: DedupOutcome::Lifetime,
        };

        let set = |age_ns| Effect::Set { key: b"k", value: b"[1]", content_type: b"", ttl_ns: Some(7), age_ns };
        for executed in [None, Some(executed)] {
            let body = set(u64::MAX).encode(executed, None);
            assert_eq!(Effect::decode(&body).unwrap(), (set(u64::MAX), Ok(executed), None));

            let (effect, rest) = postcard::take_from_bytes::<Effect<'_>>(&body[1..]).unwrap();
            assert_eq!((effect, postcard::from_bytes::<Option<ExecutedWrite>>(rest).unwrap()), (set(0), executed));
        }
    }
}
