//! Request deduplication: an owner records writes by request ID, and replays the outcome to a retry instead of
//! executing it again.
//!
//! The records travel with the partition, in every replicated change and every snapshot. They are bounded by count and
//! by age, so the outcome of a request first sent before the newest dropped record is unknown. Start at
//! `DedupTable::look_up`.
//!
//! A retry with a *generated* ID states its age, so a dropped record only makes its outcome unknown. A retry with a
//! *caller's* ID looks like a new request, and would be executed again. Such records therefore have a limit of their
//! own, which `share` takes from the memory of the whole node.

mod queue;
mod record;
mod share;

use std::collections::VecDeque;
use std::time::Duration;

use crate::rpc::WRITE_TIMEOUT;
use crate::service::{Form, REQUEST_ID_REUSED, Request, ServiceError};
use crate::types::{DedupInfo, RequestId, Time, Version};
use queue::DedupQueue;
use record::PackedRecord;
pub(in crate::cache) use record::{DedupOutcome, DedupRecord, ExecutedWrite};
pub(in crate::cache) use share::CallerIdShare;

/// Maximum number of records of generated IDs per partition, memory permitting.
pub(in crate::cache) const DEDUP_RECORDS_MAX: usize = 8192;
/// Record limit under memory pressure. Must exceed the number of requests that can be parked for a partition, or the
/// longest-waiting ones would be rejected as too old.
const DEDUP_RECORDS_MIN: usize = 3072;
/// The bytes that a record counts against the memory limit. This allows for a record that cannot be packed, and for
/// vacant slots.
const DEDUP_RECORD_BYTES: usize = 144;
/// Maximum time a record is retained.
pub(in crate::cache) const DEDUP_RETENTION: Duration = Duration::from_secs(60);
/// Upper bound on a request's time in transit, provided that no caller raises its timeout. `DedupInfo::first_sent` is
/// computed from an age that excludes the transit, so it can be late by this much.
const TRANSIT_TIME_MAX: Duration = WRITE_TIMEOUT;

/// Identifies a write that must be executed at most once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::cache) struct DedupKey {
    /// The request ID, when it was first sent, and whether this attempt is a retry.
    pub(in crate::cache) dedup: DedupInfo,
    /// XXH3-64 of the request's content.
    pub(in crate::cache) fingerprint: u64,
}

impl DedupKey {
    /// `body` is the request's content other than operation and key. It must exclude the consistency level, which may
    /// differ in a retry.
    pub(in crate::cache) fn of(request: &Request, dedup: DedupInfo, body: &[u8]) -> Self {
        Self::new(dedup, request.form, &request.operation, &request.key, body)
    }

    pub(in crate::cache) fn new(dedup: DedupInfo, form: Form, operation: &str, key: &[u8], body: &[u8]) -> Self {
        Self { dedup, fingerprint: RequestId::fingerprint([operation.as_bytes(), key, body], form == Form::Plain) }
    }
}

/// The deduplication records of one partition, in version order.
#[derive(Debug)]
pub(in crate::cache) struct DedupTable {
    generated: DedupQueue,
    max_generated: usize,
    callers: DedupQueue,
    max_callers: usize,
    /// When the newest write was executed whose caller's ID was dropped for lack of room.
    displaced_until: Option<Time>,
    /// Records of writes executed up to this time may have been dropped. `None` if none were.
    dropped_until: Option<Time>,
    /// Writes executed up to this time were never recorded here.
    unrecorded_until: Option<Time>,
    /// Whether the latest data may be from before request IDs were recorded, as an old snapshot is.
    owner_lacks_ids: bool,
}

impl DedupTable {
    /// Creates a table for a partition without earlier writes. `seed` seeds the hashes of the request IDs.
    pub(in crate::cache) fn new(seed: u64) -> Self {
        Self {
            generated: DedupQueue::new(seed),
            max_generated: DEDUP_RECORDS_MAX,
            callers: DedupQueue::new(seed),
            max_callers: DEDUP_RECORDS_MAX,
            displaced_until: None,
            dropped_until: None,
            unrecorded_until: None,
            owner_lacks_ids: false,
        }
    }

    /// Creates a table for a partition whose history before `now` is unknown.
    pub(in crate::cache) fn with_unknown_history(seed: u64, now: Time) -> Self {
        Self { unrecorded_until: Some(now), owner_lacks_ids: true, ..Self::new(seed) }
    }

    /// Returns the recorded outcome of the request, or `None` if it has not been executed.
    ///
    /// # Errors
    /// The request ID was used for a different request, or the request is too old for its outcome to be known.
    pub(in crate::cache) fn look_up(
        &self,
        dedup_key: &DedupKey,
    ) -> Result<Option<(Version, DedupOutcome)>, ServiceError> {
        let DedupKey { dedup: DedupInfo { id, first_sent, again: is_retry }, fingerprint } = *dedup_key;
        if let Some(record) = self.queue_of(id).get(id).map(PackedRecord::unpack) {
            if record.executed.fingerprint == fingerprint {
                return Ok(Some((record.version, record.executed.outcome)));
            }

            let message = "the request ID was already used for a different request; use a unique ID per request";
            return Err(ServiceError::not_executed(REQUEST_ID_REUSED, message));
        }

        let unknown_until = self.dropped_until.max(self.unrecorded_until);
        let too_old = match is_retry {
            true => unknown_until.is_some_and(|until| first_sent <= until + TRANSIT_TIME_MAX),
            // A delayed first attempt can arrive after its retry was executed and the record was dropped.
            false => self.dropped_until.is_some_and(|until| first_sent < until),
        };

        if too_old {
            let message = "the request is too old to check whether an earlier attempt was \
                           executed; read the key before retrying";
            return Err(ServiceError::outcome_unknown(message));
        }

        Ok(None)
    }

    /// Records a write that was executed here or replicated from the owner.
    pub(in crate::cache) fn record(&mut self, record: DedupRecord) {
        let id = record.executed.id;

        // An ID recurs with another version if the owner had dropped its record. Lookups then find the later one.
        if self.queue_of(id).contains(id, record.version) {
            return;
        }

        // Evict before inserting, because one extra element would double the queue's capacity.
        let queue = if id.is_generated() {
            while self.generated.len() >= self.max_generated {
                self.dropped_until = self.dropped_until.max(self.generated.pop_oldest());
            }

            &mut self.generated
        } else {
            self.trim_callers(self.max_callers - 1);
            &mut self.callers
        };

        queue.insert(PackedRecord::of(record));
    }

    #[inline]
    fn queue_of(&self, id: RequestId) -> &DedupQueue {
        if id.is_generated() { &self.generated } else { &self.callers }
    }

    fn trim_callers(&mut self, max_records: usize) {
        while self.callers.len() > max_records {
            self.displaced_until = self.displaced_until.max(self.callers.pop_oldest());
            self.dropped_until = self.dropped_until.max(self.displaced_until);
        }
    }

    /// Reads the memory that a write with this ID will need, and returns a meaningless number. See `prefetch`.
    pub(super) fn sample(&self, id: RequestId) -> u16 {
        self.queue_of(id).sample(id).unwrap_or(0)
    }

    /// Frees the memory that only an owner needs.
    pub(super) fn drop_index(&mut self) {
        self.generated.drop_index();
        self.callers.drop_index();
    }

    /// Sets the limit on generated IDs from a memory budget.
    pub(in crate::cache) fn set_budget(&mut self, bytes: u64) {
        self.max_generated = records_within(bytes).clamp(DEDUP_RECORDS_MIN, DEDUP_RECORDS_MAX);
    }

    /// Sets the limit on callers' IDs, and drops those beyond it. It is never below the limit on generated IDs.
    pub(in crate::cache) fn limit_callers(&mut self, max_records: usize) {
        self.max_callers = max_records.max(self.max_generated);
        self.trim_callers(self.max_callers);
    }

    pub(in crate::cache) fn caller_ids(&self) -> usize {
        self.callers.len()
    }

    /// When the newest write was executed whose caller's ID was dropped for lack of room.
    pub(in crate::cache) fn displaced_until(&self) -> Option<Time> {
        self.displaced_until
    }

    /// The version of the oldest write that a retry can still find.
    pub(in crate::cache) fn oldest_version(&self) -> Option<Version> {
        self.generated.oldest_version().into_iter().chain(self.callers.oldest_version()).min()
    }

    /// Estimated memory use.
    pub(in crate::cache) fn bytes(&self) -> u64 {
        ((self.generated.len() + self.callers.len()) * DEDUP_RECORD_BYTES) as u64
    }

    /// Marks writes executed up to `time` as unknown.
    pub(in crate::cache) fn mark_unrecorded_until(&mut self, time: Time) {
        self.unrecorded_until = self.unrecorded_until.max(Some(time));
    }

    /// Notes that the owner runs a release without request IDs, as seen from a change that it made at `time`. The
    /// writes that it executed up to then have no records.
    pub(in crate::cache) fn mark_no_ids_until(&mut self, time: Time) {
        self.owner_lacks_ids = true;
        self.mark_unrecorded_until(time);
    }

    /// Notes that the owner supports request IDs from `time` on.
    ///
    /// If the previous owner did not, all writes up to `time` are marked as unknown, not only those up to its last
    /// change. In a handoff such an owner forwards its parked requests without their IDs, so they too are executed
    /// without a record.
    pub(in crate::cache) fn mark_ids_from(&mut self, time: Time) {
        if std::mem::take(&mut self.owner_lacks_ids) {
            self.mark_unrecorded_until(time);
        }
    }

    /// Merges a batch of the owner's records from a snapshot. The batches together cover the owner's history since
    /// `dropped_until`, so no period counts as unrecorded any more.
    pub(super) fn merge(&mut self, records: Vec<DedupRecord>, dropped_until: Option<Time>) {
        self.dropped_until = self.dropped_until.max(dropped_until);
        self.unrecorded_until = None;
        self.owner_lacks_ids = false;

        records.into_iter().for_each(|record| self.record(record));
    }

    /// Drops expired records.
    pub(in crate::cache) fn expire(&mut self, now: Time) {
        for queue in [&mut self.generated, &mut self.callers] {
            while queue.oldest_time().is_some_and(|at| at + DEDUP_RETENTION < now) {
                self.dropped_until = self.dropped_until.max(queue.pop_oldest());
            }

            queue.shrink();
        }
    }

    /// Returns up to `max_records` of the newest records, oldest first, and the time up to which executed writes may be
    /// missing from them. Callers' IDs take precedence.
    pub(in crate::cache) fn newest(&self, max_records: usize) -> (RecordCopy, Option<Time>) {
        let (callers, callers_skipped_until) = self.callers.newest(max_records);
        let (generated, generated_skipped_until) = self.generated.newest(max_records - callers.len());

        let skipped_until = callers_skipped_until.max(generated_skipped_until);
        let missing_until = self.dropped_until.max(self.unrecorded_until).max(skipped_until);

        (RecordCopy([callers, generated]), missing_until)
    }
}

/// Records for a snapshot, which it takes in version order. They stay packed, because there may be millions.
pub(in crate::cache) struct RecordCopy([VecDeque<PackedRecord>; 2]);

impl RecordCopy {
    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(VecDeque::is_empty)
    }

    /// Drops the records with this version or a later one, and returns when the last of them was executed.
    pub(super) fn drop_from(&mut self, version: Version) -> Option<Time> {
        let mut dropped_until = None;

        for queue in &mut self.0 {
            let kept = queue.partition_point(|record| record.version() < version);
            dropped_until = queue.drain(kept..).map(|record| record.at).chain(dropped_until).max();
        }

        dropped_until
    }
}

impl Iterator for RecordCopy {
    type Item = DedupRecord;

    fn next(&mut self) -> Option<DedupRecord> {
        let remaining = self.0.iter_mut().filter(|queue| !queue.is_empty());
        let oldest = remaining.min_by_key(|queue| queue.front().map(PackedRecord::version))?;

        oldest.pop_front().as_ref().map(PackedRecord::unpack)
    }
}

fn records_within(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX) / DEDUP_RECORD_BYTES
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::Xxh3;

    use super::*;

    #[test]
    fn short_and_long_requests_have_the_fingerprint_that_earlier_releases_compute() {
        let bytes = Vec::from_iter((0..512_usize).map(|byte| byte as u8));
        for body_len in 0..bytes.len() {
            let parts = [&b"set"[..], b"key", &bytes[..body_len]];
            let is_plain = body_len % 2 == 0;
            let mut hash = Xxh3::new();

            for part in parts {
                hash.update(&(part.len() as u64).to_le_bytes());
                hash.update(part);
            }

            hash.update(&[u8::from(is_plain)]);
            assert_eq!(RequestId::fingerprint(parts, is_plain), hash.digest(), "{body_len}");
        }
    }
}
