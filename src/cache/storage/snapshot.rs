//! Partition snapshots: chunks that each fit in one message, followed by a trailer. `SnapshotWriter` produces them.
//! `verify` reads a whole snapshot, and `each_entry` one chunk at a time.
//!
//! # Format 1
//! - Entry chunk: `[1][0]`, then in postcard the chunk number (from 0), its age mark (nanoseconds since the snapshot
//!   began), and entries to the end of the chunk. An entry with an empty key is a *use marker*: its one byte of value
//!   is the number of uses of the entries that follow in the chunk. It has expired.
//! - Pending chunk, if there are writes that the backing database lacks: `[1][2]`, then each write in postcard. Only a
//!   receiver that applies chunks one by one can read these; `verify` does not accept them, so a handoff has none.
//! - Trailer, the last chunk: `[1][1]`, then in postcard the number of entry chunks, the number of entries and its age
//!   mark; then the deduplication records; then the records of no-op writes and those of writes that the database
//!   rejected, whether entries were evicted, and whether the replica is complete nevertheless, omitting empty lists and
//!   `false` at the end; then the little-endian XXH3-64 of all
//!   preceding bytes, including this chunk's but not those of pending chunks.
//!   A replica receives as many trailers as the records need.
//!
//! An entry carries its age and remaining TTL as of its chunk's creation. The difference between the trailer's and the
//! chunk's age marks is how long the chunk waited. The receiver adds it to the age and subtracts it from the TTL, so
//! clocks of different nodes are never compared.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use super::dedup::{DedupOutcome, DedupRecord, ExecutedWrite, RecordCopy};
use super::outbox::PendingWrite;
use super::partition::{Partition, PartitionData};
use crate::cache::model::content_type;
use crate::cache::model::encoding::{as_bytes, nanos};
use crate::cache::model::hashing::KeyDigest;
use crate::cache::model::item::{Item, NEVER, WrittenAt};
use crate::types::{BinaryError, Clock, Time, Version, append_binary};

const FORMAT: u8 = 1;
// The second byte of a chunk, its tag, gives its kind.
const ENTRIES: u8 = 0;
const TRAILER: u8 = 1;
const PENDING: u8 = 2;
/// The format byte and the tag.
const CHUNK_PREFIX_BYTES: usize = 2;
const CHECKSUM_BYTES: usize = 8;
/// Target chunk size. Several chunks are in flight at once, and requests queue behind them.
const TARGET_CHUNK_BYTES: usize = 128 * 1024;
/// Worst-case encoding overhead of an entry and of a chunk, with every integer at its longest.
const ENTRY_OVERHEAD_BYTES: usize = 64;
const CHUNK_OVERHEAD_BYTES: usize = 32;
/// The size of a use marker. The first in a chunk is covered by `CHUNK_OVERHEAD_BYTES`.
const USE_MARKER_BYTES: usize = 9;
/// Maximum encoded size of a deduplication record.
const WIRE_RECORD_BYTES: usize = 96;

/// Why a snapshot could not be written or was rejected. A rejected snapshot installs nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SnapshotError {
    /// An entry is larger than a chunk may be.
    #[error("an entry of {size} bytes does not fit in a snapshot chunk of {limit} bytes")]
    EntryTooLarge {
        /// Size of the entry, including its encoding overhead.
        size: usize,
        /// Size of a chunk.
        limit: usize,
    },
    /// Written by a release that this one does not understand.
    #[error("snapshot chunk {position}: unsupported format {format}; supported: {FORMAT}")]
    UnknownFormat {
        /// Index of the chunk, from 0.
        position: usize,
        /// The format that the chunk declares.
        format: u8,
    },
    /// A chunk is missing or out of order.
    #[error("snapshot: chunk {expected} is missing or out of order")]
    Missing {
        /// The number of the chunk expected.
        expected: usize,
    },
    /// A chunk is corrupt or truncated.
    #[error("snapshot chunk {position} is damaged: {what}")]
    Damaged {
        /// Index of the chunk, from 0.
        position: usize,
        /// Description of the damage.
        what: String,
    },
}

#[derive(Serialize, Deserialize)]
struct SnapshotChunkHeader {
    number: u32,
    age_ns: u64,
}

#[derive(Serialize, Deserialize)]
struct Trailer {
    chunks: u32,
    entries: u64,
    age_ns: u64,
}

/// Wire form of the deduplication records: all of them, or the newest.
#[derive(Serialize, Deserialize)]
struct WireDedupRecords {
    /// Age of the newest executed write that is not included, if there is one.
    #[serde(rename = "forgotten_ns")]
    dropped_age_ns: Option<u64>,
    /// Oldest first.
    writes: Vec<WireDedupRecord>,
    /// Records of no-op writes, which are encoded separately.
    #[serde(skip)]
    no_ops: Vec<WireDedupRecord>,
    /// Records of writes that the database rejected. The format lists them separately.
    #[serde(skip)]
    rejected: Vec<WireDedupRecord>,
    /// See `PartitionData::may_lack_entries`. Encoded after the lists.
    #[serde(skip)]
    may_lack_entries: bool,
    /// See `PartitionData::is_complete`. Encoded last, and only if entries were evicted.
    #[serde(skip)]
    is_complete: bool,
}

/// Version, age in nanoseconds, and the write.
type WireDedupRecord = (Version, u64, ExecutedWrite);

/// Received deduplication records, with times on the local clock.
pub(in crate::cache) struct ReceivedDedupRecords {
    records: Vec<DedupRecord>,
    /// The versions of the records whose writes the database rejected.
    rejected: Vec<Version>,
    dropped_until: Option<Time>,
    may_lack_entries: bool,
    is_complete: bool,
}

#[derive(Serialize, Deserialize)]
struct SnapshotEntry<'a> {
    version: Version,
    age_ns: u64,
    remaining_ns: Option<u64>,
    #[serde(serialize_with = "as_bytes")]
    content_type: &'a [u8],
    #[serde(serialize_with = "as_bytes")]
    key: &'a [u8],
    #[serde(serialize_with = "as_bytes")]
    value: &'a [u8],
}

/// Produces a snapshot's chunks lazily.
pub(in crate::cache) struct SnapshotWriter {
    partition: Arc<Partition>,
    /// Entries still to be written.
    unwritten: Vec<KeyDigest>,
    max_bytes: usize,
    clock: Arc<dyn Clock>,
    started_at: Time,
    hash: Xxh3,
    chunks: u32,
    entries: u64,
    done: bool,
    /// Whether this is a replica's full sync. A replica applies chunks one by one, so it is sent all deduplication
    /// records, in as many trailers as they need. Any other snapshot has one trailer, with the newest records that fit.
    for_replica: bool,
    /// Whether this is a handoff, which abandons the pending database writes.
    for_handoff: bool,
    /// The map's evictions when the snapshot began, if the replica was complete then.
    was_complete_at: Option<u64>,
    /// Whether to write use markers. Fetched entries have none.
    marks_uses: bool,
    /// Pending database writes still to be sent; `None` until that phase starts.
    pending: Option<VecDeque<Vec<u8>>>,
    /// Deduplication records still to be sent, oldest first, and the time up to which records may be missing; `None`
    /// until that phase starts.
    dedup: Option<(RecordCopy, Option<Time>)>,
}

impl SnapshotWriter {
    /// Starts a snapshot of the entries that the partition has now. They are written in eviction order, so that the
    /// receiver evicts the same entries first.
    pub(in crate::cache) fn new(partition: Arc<Partition>, max_bytes: usize, clock: Arc<dyn Clock>) -> Self {
        let data = partition.read();
        let unwritten = data.map.digests_by_priority();
        let was_complete_at = data.is_complete().then(|| data.map.evictions());
        drop(data);

        Self { was_complete_at, ..Self::of(partition, unwritten, max_bytes, clock) }
    }

    fn of(partition: Arc<Partition>, unwritten: Vec<KeyDigest>, max_bytes: usize, clock: Arc<dyn Clock>) -> Self {
        let started_at = clock.now();

        Self {
            partition,
            unwritten,
            max_bytes,
            clock,
            started_at,
            hash: Xxh3::new(),
            chunks: 0,
            entries: 0,
            done: false,
            for_replica: false,
            for_handoff: false,
            was_complete_at: None,
            marks_uses: true,
            pending: None,
            dedup: None,
        }
    }

    /// Starts a snapshot of the given entries only, without pending database writes.
    pub(in crate::cache) fn for_entries(
        partition: Arc<Partition>,
        unwritten: Vec<KeyDigest>,
        max_bytes: usize,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self { marks_uses: false, pending: Some(VecDeque::new()), ..Self::of(partition, unwritten, max_bytes, clock) }
    }

    /// Starts a snapshot of the given entries, with their uses, for [`SnapshotWriter::next_entry_chunk`].
    pub(in crate::cache) fn for_refill(
        partition: Arc<Partition>,
        unwritten: Vec<KeyDigest>,
        max_bytes: usize,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self { marks_uses: true, ..Self::for_entries(partition, unwritten, max_bytes, clock) }.for_replica()
    }

    /// Like `next`, but ends with the entries.
    pub(in crate::cache) fn next_entry_chunk(&mut self) -> Option<Result<Bytes, SnapshotError>> {
        if self.unwritten.is_empty() { None } else { self.next() }
    }

    /// Makes this a snapshot for a replica's full sync.
    pub(in crate::cache) fn for_replica(self) -> Self {
        Self { for_replica: true, ..self }
    }

    /// Makes this a snapshot for a handoff, whose receiver does not accept pending database writes. Their entries and
    /// deduplication records are omitted too, or the next owner would serve and confirm what the database never gets.
    pub(in crate::cache) fn for_handoff(self) -> Self {
        Self { for_handoff: true, pending: Some(VecDeque::new()), ..self }
    }

    fn age_ns(&self, now: Time) -> u64 {
        nanos(now.since(self.started_at))
    }

    /// Returns the next chunk: entries while any remain, then pending writes, then trailers.
    fn next_chunk(&mut self) -> Result<Bytes, SnapshotError> {
        let now = self.clock.now();
        let mut out = start_chunk(ENTRIES, &SnapshotChunkHeader { number: self.chunks, age_ns: self.age_ns(now) });
        let empty_len = out.len();
        let mut marked_uses = 0;

        // The lock is held for one chunk at a time.
        let data = self.partition.read();
        let is_abandoned = |item: &Item<'_>| self.for_handoff && data.outbox.pending(item.key).is_some();
        while let Some(digest) = self.unwritten.last() {
            if let Some(item) = data.map.peek(*digest, now).filter(|item| !is_abandoned(item)) {
                let size = item.key.len() + item.content_type.len() + item.value.len() + ENTRY_OVERHEAD_BYTES;
                // An entry may predate a lower `max_payload`. It then gets its own chunk, which the bus sends in parts.
                if size + CHUNK_OVERHEAD_BYTES > self.max_bytes && !self.for_replica && !self.for_handoff {
                    return Err(SnapshotError::EntryTooLarge { size, limit: self.max_bytes });
                }
                let is_full = out.len() + USE_MARKER_BYTES + size > self.max_bytes.min(TARGET_CHUNK_BYTES);
                if is_full && out.len() > empty_len {
                    break;
                }

                let uses = if self.marks_uses { data.map.uses(*digest) } else { 0 };
                if uses != marked_uses {
                    out = append(out, &SnapshotEntry::use_marker(&[uses]));
                    marked_uses = uses;
                    self.entries += 1;
                }

                out = append(out, &SnapshotEntry::of(&item, now));
                self.entries += 1;
            }

            self.unwritten.pop();
        }

        drop(data);

        if out.len() == empty_len {
            return Ok(self.next_pending_chunk().unwrap_or_else(|| self.next_trailer(now)));
        }

        self.chunks += 1;
        self.hash.update(&out);
        Ok(out.into())
    }

    /// Returns the next chunk of pending database writes, if any remain.
    fn next_pending_chunk(&mut self) -> Option<Bytes> {
        let partition = &self.partition;
        let remaining_writes = self.pending.get_or_insert_with(|| partition.read().outbox.for_full_sync().into());
        let mut out = vec![FORMAT, PENDING];

        while let Some(write) = remaining_writes.front() {
            if out.len() > CHUNK_PREFIX_BYTES && out.len() + write.len() > self.max_bytes.min(TARGET_CHUNK_BYTES) {
                break;
            }

            out.extend(remaining_writes.pop_front()?);
        }

        (out.len() > CHUNK_PREFIX_BYTES).then(|| out.into())
    }

    fn next_trailer(&mut self, now: Time) -> Bytes {
        let trailer = Trailer { chunks: self.chunks, entries: self.entries, age_ns: self.age_ns(now) };
        let records = self.next_records(now);
        let mut out = append(start_chunk(TRAILER, &trailer), &records);

        if !records.no_ops.is_empty() || !records.rejected.is_empty() || records.may_lack_entries {
            out = append(out, &records.no_ops);
        }

        if !records.rejected.is_empty() || records.may_lack_entries {
            out = append(out, &records.rejected);
        }

        if records.may_lack_entries {
            out = append(out, &true);
        }

        if records.may_lack_entries && records.is_complete {
            out = append(out, &true);
        }

        self.hash.update(&out);
        out.extend_from_slice(&self.hash.digest().to_le_bytes());
        out.into()
    }

    /// Takes the records for one trailer, and ends the snapshot if none remain.
    fn next_records(&mut self, now: Time) -> WireDedupRecords {
        let max_records = self.max_bytes.saturating_sub(2 * CHUNK_OVERHEAD_BYTES + CHECKSUM_BYTES) / WIRE_RECORD_BYTES;
        let (mut remaining_records, dropped_until) = self.dedup.take().unwrap_or_else(|| {
            let data = self.partition.read();
            let (mut newest, dropped_until) =
                data.dedup.newest(if self.for_replica { usize::MAX } else { max_records });

            // A flush in progress may still deliver an abandoned write, so the outcome of its retry must be unknown.
            let abandoned_from = if self.for_handoff { data.outbox.oldest_unflushed() } else { None };
            let abandoned_until = abandoned_from.and_then(|version| newest.drop_from(version));

            (newest, dropped_until.max(abandoned_until))
        });

        let batch = remaining_records.by_ref().take(max_records.max(1));
        let batch = batch.map(|record| (record.version, nanos(now.since(record.at)), record.executed));
        let rejected_versions = self.partition.read().outbox.rejected_versions();
        let (rejected, others): (Vec<_>, Vec<_>) =
            batch.partition(|(version, _, _)| rejected_versions.contains(version));
        let (no_ops, writes) =
            others.into_iter().partition(|(_, _, executed)| matches!(executed.outcome, DedupOutcome::Nothing { .. }));

        self.done = remaining_records.is_empty();
        self.dedup = Some((remaining_records, dropped_until));
        let data = self.partition.read();

        WireDedupRecords {
            dropped_age_ns: dropped_until.map(|until| nanos(now.since(until))),
            writes,
            no_ops,
            rejected,
            may_lack_entries: data.may_lack_entries(),
            is_complete: self.was_complete_at == Some(data.map.evictions()),
        }
    }
}

impl WireDedupRecords {
    /// Converts ages to local times, given that the records were encoded `waited` before `now`.
    fn into_local_times(self, now: Time, waited: Duration) -> ReceivedDedupRecords {
        let ago = |ns: u64| now - Duration::from_nanos(ns).saturating_add(waited);
        let to_record = |(version, age_ns, executed)| DedupRecord { version, at: ago(age_ns), executed };
        let rejected = self.rejected.iter().map(|(version, _, _)| *version).collect();
        let mut records: Vec<_> =
            self.writes.into_iter().chain(self.no_ops).chain(self.rejected).map(to_record).collect();

        records.sort_unstable_by_key(|record| record.version);
        let dropped_until = self.dropped_age_ns.map(ago);

        ReceivedDedupRecords {
            records,
            rejected,
            dropped_until,
            may_lack_entries: self.may_lack_entries,
            is_complete: self.is_complete,
        }
    }
}

impl ReceivedDedupRecords {
    pub(in crate::cache) fn merge_into(self, data: &mut PartitionData) {
        data.dedup.merge(self.records, self.dropped_until);
        data.outbox.add_earlier_rejections(self.rejected);
        data.has_inherited_evictions |= self.may_lack_entries;
        data.is_source_incomplete |= self.may_lack_entries && !self.is_complete;
    }
}

impl Iterator for SnapshotWriter {
    type Item = Result<Bytes, SnapshotError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.done {
            return None;
        }

        let chunk = self.next_chunk();
        self.done |= chunk.is_err();
        Some(chunk)
    }
}

impl<'a> SnapshotEntry<'a> {
    fn use_marker(uses: &'a [u8; 1]) -> Self {
        Self { version: Version::default(), age_ns: 0, remaining_ns: Some(0), content_type: b"", key: b"", value: uses }
    }

    fn of(item: &Item<'a>, now: Time) -> Self {
        Self {
            version: item.version,
            age_ns: nanos(item.written.age(now)),
            remaining_ns: item.remaining(now).map(nanos),
            content_type: item.content_type,
            key: item.key,
            value: item.value,
        }
    }
}

fn start_chunk(tag: u8, header: &impl Serialize) -> Vec<u8> {
    append(vec![FORMAT, tag], header)
}

fn append(mut out: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    // Writing integers and bytes to memory cannot fail. If it did, the reader would report a damaged chunk.
    if append_binary(&mut out, value).is_err() {
        out.clear();
    }

    out
}

/// A snapshot verified to be complete and intact.
pub(in crate::cache) struct VerifiedSnapshot<'a> {
    chunks: &'a [Bytes],
    age_ns: u64,
    records: Option<WireDedupRecords>,
}

/// Verifies all chunks first, so that no part of an incomplete snapshot is installed.
pub(in crate::cache) fn verify(chunks: &[Bytes]) -> Result<VerifiedSnapshot<'_>, SnapshotError> {
    let Some((last_chunk, preceding)) = chunks.split_last() else { return Err(SnapshotError::Missing { expected: 0 }) };

    let (trailer, records) = check_trailer(last_chunk, preceding)?;
    let verified = VerifiedSnapshot { chunks: preceding, age_ns: trailer.age_ns, records };
    let entries = verified.for_each(Time::ZERO, Duration::ZERO, |_, _| Ok(()))?;

    if entries != trailer.entries {
        let what = format!("read {entries} entries, expected {}", trailer.entries);
        return Err(SnapshotError::Damaged { position: preceding.len(), what });
    }

    Ok(verified)
}

fn check_trailer(
    last_chunk: &Bytes,
    preceding: &[Bytes],
) -> Result<(Trailer, Option<WireDedupRecords>), SnapshotError> {
    let position = preceding.len();
    let damaged = |what: &str| SnapshotError::Damaged { position, what: what.to_owned() };

    // If the snapshot is truncated, the last chunk holds entries and this fails.
    let TrailerChunk { trailer, records, checksum } = read_trailer(last_chunk, position)?;
    if trailer.chunks as usize != position {
        return Err(SnapshotError::Missing { expected: position.min(trailer.chunks as usize) });
    }

    let mut hash = Xxh3::new();
    preceding.iter().for_each(|chunk| hash.update(chunk));
    hash.update(&last_chunk[..last_chunk.len() - CHECKSUM_BYTES]);

    if hash.digest().to_le_bytes() != checksum {
        return Err(damaged("the snapshot checksum does not match"));
    }

    Ok((trailer, records))
}

/// The parsed contents of a trailer chunk.
struct TrailerChunk<'a> {
    trailer: Trailer,
    /// `None` if the sender's release does not support request IDs.
    records: Option<WireDedupRecords>,
    checksum: &'a [u8],
}

fn read_trailer(chunk: &Bytes, position: usize) -> Result<TrailerChunk<'_>, SnapshotError> {
    let damaged = |what: String| SnapshotError::Damaged { position, what };
    let body = chunk_body(chunk, TRAILER, position)?;
    let split = body.len().checked_sub(CHECKSUM_BYTES).ok_or_else(|| damaged("the chunk is too short".to_owned()))?;
    let (body, checksum) = body.split_at(split);
    let (trailer, rest) =
        postcard::take_from_bytes(body).map_err(|error| damaged(BinaryError::from(error).to_string()))?;

    if rest.is_empty() {
        return Ok(TrailerChunk { trailer, records: None, checksum });
    }

    let (mut records, rest): (WireDedupRecords, _) =
        postcard::take_from_bytes(rest).map_err(|error| damaged(BinaryError::from(error).to_string()))?;

    let mut rest = rest;
    for list in [&mut records.no_ops, &mut records.rejected] {
        if !rest.is_empty() {
            (*list, rest) =
                postcard::take_from_bytes(rest).map_err(|error| damaged(BinaryError::from(error).to_string()))?;
        }
    }

    // Any further bytes are fields of a later release, and are ignored.
    records.may_lack_entries = rest.first() == Some(&1);
    records.is_complete = rest.get(1) == Some(&1);

    Ok(TrailerChunk { trailer, records: Some(records), checksum })
}

/// Returns the deduplication records of a chunk created `age` ago. Only trailers have them.
pub(in crate::cache) fn dedup_records(
    chunk: &Bytes,
    now: Time,
    age: Duration,
) -> Result<Option<ReceivedDedupRecords>, SnapshotError> {
    let [FORMAT, TRAILER, ..] = chunk.as_ref() else { return Ok(None) };
    let TrailerChunk { records, .. } = read_trailer(chunk, 0)?;
    Ok(records.map(|records| records.into_local_times(now, age)))
}

/// Passes each pending database write in the chunk to `visit`. Returns whether it is a pending chunk.
pub(in crate::cache) fn each_pending(
    chunk: &Bytes,
    mut visit: impl FnMut(PendingWrite<'_>),
) -> Result<bool, SnapshotError> {
    let [FORMAT, PENDING, rest @ ..] = chunk.as_ref() else { return Ok(false) };

    let mut rest = rest;
    while !rest.is_empty() {
        let (write, tail) = postcard::take_from_bytes(rest)
            .map_err(|error| SnapshotError::Damaged { position: 0, what: BinaryError::from(error).to_string() })?;
        visit(write);
        rest = tail;
    }

    Ok(true)
}

/// Checks the format and tag, and returns the rest of the chunk.
fn chunk_body(chunk: &Bytes, tag: u8, position: usize) -> Result<&[u8], SnapshotError> {
    match chunk.as_ref() {
        [FORMAT, found, body @ ..] if *found == tag => Ok(body),
        [FORMAT, ..] => Err(SnapshotError::Missing { expected: position }),
        [format, ..] => Err(SnapshotError::UnknownFormat { position, format: *format }),
        [] => Err(SnapshotError::Damaged { position, what: "the chunk is empty".to_owned() }),
    }
}

impl VerifiedSnapshot<'_> {
    /// Takes the deduplication records, given that the last chunk was created `waited` before `now`.
    pub(in crate::cache) fn dedup_records(&mut self, now: Time, waited: Duration) -> Option<ReceivedDedupRecords> {
        self.records.take().map(|records| records.into_local_times(now, waited))
    }

    /// Passes each entry and its uses to `visit`, with its times adjusted for a last chunk created `waited` before
    /// `now`. Entries whose TTL has elapsed are passed as expired. Returns the number of entries and use markers.
    pub(in crate::cache) fn for_each(
        &self,
        now: Time,
        waited: Duration,
        mut visit: impl FnMut(Item<'_>, u8) -> Result<(), SnapshotError>,
    ) -> Result<u64, SnapshotError> {
        let mut count = 0;
        for (position, chunk) in self.chunks.iter().enumerate() {
            let (header, body) = chunk_header(chunk, position)?;
            let waited_ns = self.age_ns.saturating_sub(header.age_ns).saturating_add(nanos(waited));
            count += decode_entries(body, position, now, waited_ns, &mut visit)?;
        }

        Ok(count)
    }
}

/// Splits an entry chunk into its header and its encoded entries.
fn chunk_header(chunk: &Bytes, position: usize) -> Result<(SnapshotChunkHeader, &[u8]), SnapshotError> {
    let body = chunk_body(chunk, ENTRIES, position)?;
    let (header, rest): (SnapshotChunkHeader, _) = postcard::take_from_bytes(body)
        .map_err(|error| SnapshotError::Damaged { position, what: BinaryError::from(error).to_string() })?;
    if header.number as usize != position {
        return Err(SnapshotError::Missing { expected: position });
    }

    Ok((header, rest))
}

/// Passes each encoded entry and its uses to `visit`, aged by `waited_ns`. `position` is the chunk number, for errors.
/// Returns the number of entries and use markers.
fn decode_entries(
    mut rest: &[u8],
    position: usize,
    now: Time,
    waited_ns: u64,
    mut visit: impl FnMut(Item<'_>, u8) -> Result<(), SnapshotError>,
) -> Result<u64, SnapshotError> {
    let mut count = 0;
    let mut uses = 0;
    let damaged = |what: String| SnapshotError::Damaged { position, what };

    while !rest.is_empty() {
        let (entry, tail): (SnapshotEntry<'_>, _) =
            postcard::take_from_bytes(rest).map_err(|error| damaged(BinaryError::from(error).to_string()))?;
        rest = tail;
        count += 1;

        if let SnapshotEntry { key: [], value: [marked_uses], .. } = entry {
            uses = *marked_uses;
            continue;
        }

        content_type::check_stored(entry.content_type).map_err(|error| damaged(error.message))?;
        let ttl = |remaining_ns: u64| Duration::from_nanos(remaining_ns.saturating_sub(waited_ns));
        let deadline = entry.remaining_ns.map_or(NEVER, |remaining_ns| now + ttl(remaining_ns));
        let written = WrittenAt::before(now, Duration::from_nanos(entry.age_ns.saturating_add(waited_ns)));
        let SnapshotEntry { key, value, content_type, version, .. } = entry;
        visit(Item { key, value, content_type, version, deadline, written }, uses)?;
    }

    Ok(count)
}

/// Passes each entry of a chunk created `age` ago to `visit`. A trailer has none. For receivers that apply chunks as
/// they arrive, and verify completeness and integrity by other means.
pub(in crate::cache) fn each_entry(
    chunk: &Bytes,
    now: Time,
    age: Duration,
    mut visit: impl FnMut(Item<'_>) -> Result<(), SnapshotError>,
) -> Result<(), SnapshotError> {
    each_entry_with_uses(chunk, now, age, |item, _| visit(item))
}

/// Like [`each_entry`], with the uses that each entry had left.
pub(in crate::cache) fn each_entry_with_uses(
    chunk: &Bytes,
    now: Time,
    age: Duration,
    visit: impl FnMut(Item<'_>, u8) -> Result<(), SnapshotError>,
) -> Result<(), SnapshotError> {
    if let [FORMAT, TRAILER, ..] = chunk.as_ref() {
        return Ok(());
    }

    let body = chunk_body(chunk, ENTRIES, 0)?;
    let (header, rest): (SnapshotChunkHeader, _) = postcard::take_from_bytes(body)
        .map_err(|error| SnapshotError::Damaged { position: 0, what: BinaryError::from(error).to_string() })?;
    decode_entries(rest, header.number as usize, now, nanos(age), visit).map(drop)
}
