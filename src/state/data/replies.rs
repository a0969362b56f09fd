//! The recorded replies of one partition, from which a retried call gets the outcome of its first attempt.
//!
//! A *generated* request ID covers the ring's own retries of one call, so its reply is needed only briefly and may be
//! dropped to save memory. Large replies are dropped before their IDs, because the IDs show that other calls have not
//! been executed. A *caller's* ID can return at any time within the deduplication window. Its reply counts against the
//! quota. A full partition drops such replies once they are a minute old, but never their IDs. Each replica drops
//! replies by its own clock.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::rows::{Outcome, ReplyRow, age_ms, remaining_ms};
use crate::rpc::WRITE_TIMEOUT;
use crate::service::{CallerHeaders, Form, Request, ServiceError};
use crate::state::protocol::full_reply::FullReply;
use crate::types::{DedupInfo, ErrorCode, InvalidRequestId, RequestId, Time};

const GENERATED_RETENTION: Duration = Duration::from_secs(60);
/// Even a full partition retains the reply to a caller's ID for this long.
const CALLERS_REPLY_RETENTION_MIN: Duration = Duration::from_secs(60);
const GENERATED_RECORDS_MAX: usize = 8192;
/// The memory of a record apart from its reply: its slots in the map and the queue, with their spare capacity.
const RECORD_OVERHEAD_BYTES: u64 = 160;
/// The bits of a fingerprint that the caller's headers change.
const HEADER_BITS: u64 = (1 << 40) - 1;
/// Replaces a reply that is dropped before its ID.
const REPLY_GONE: &str = "the request was executed, but its reply is no longer retained";
/// At least the memory of a record with that outcome.
const BARE_RECORD_BYTES: u64 = 288;
/// `DedupInfo::first_sent` excludes the time in transit, so it can be late by this much.
const TRANSIT_TIME_MAX: Duration = WRITE_TIMEOUT;

/// The request ID for [`RoutedCall::once_as`](crate::RoutedCall::once_as) that stands for `Idempotency-Key: <name>`.
/// A repeated call with this ID gets the first reply throughout the
/// [deduplication window](crate::state::Stateful::dedup_window), also over HTTP or plain NATS.
///
/// # Errors
/// [`InvalidRequestId`] unless `name` has 1 to 64 printable ASCII characters.
///
/// # Examples
/// ```no_run
/// # async fn example(ring: nats_ring::Ring) -> Result<(), nats_ring::BoxError> {
/// let id = nats_ring::state::request_id("order-7", "add", "visits")?;
/// ring.call("visits", "add", "1").once_as(id).await?;
/// # Ok(()) }
/// ```
pub fn request_id(name: &str, operation: &str, key: &str) -> Result<RequestId, InvalidRequestId> {
    RequestId::named(name.as_bytes(), operation, key.as_bytes())
}

/// Identifies a call that must take effect at most once.
#[derive(Debug, Clone, Copy)]
pub(in crate::state) struct CallIdentity {
    pub(in crate::state) dedup: DedupInfo,
    pub(in crate::state) fingerprint: u64,
}

impl CallIdentity {
    /// `None` if the request has no ID.
    pub(in crate::state) fn of(request: &Request) -> Option<Self> {
        let mut dedup = request.once?;

        // The ring generates no IDs for plain clients.
        if request.form == Form::Plain {
            dedup.id = dedup.id.marked_as_callers();
        }

        // The form is left out, so that a retry may use another interface.
        let fingerprint = RequestId::fingerprint([request.operation.as_bytes(), &request.key, &request.payload], false);

        Some(Self { dedup, fingerprint })
    }

    /// The record of the call's outcome. That of a caller's own ID is retained for `dedup_window`.
    pub(in crate::state) fn reply_row(self, outcome: &Result<Bytes, ServiceError>, dedup_window: Duration) -> ReplyRow {
        let id = self.dedup.id;
        let retention = if id.is_generated() { GENERATED_RETENTION } else { dedup_window };
        let outcome = outcome.as_deref().map(Box::from).map_err(|rejection| Box::new(rejection.clone()));

        ReplyRow { id, fingerprint: self.fingerprint, age_ms: 0, remaining_ms: remaining_ms(retention), outcome }
    }

    /// The headers can identify a user, who must not get the reply to another user's call.
    pub(in crate::state) fn with_headers(mut self, headers: &CallerHeaders) -> Self {
        if !headers.is_empty() {
            self.fingerprint ^= xxh3_64(headers.encode().as_bytes()) & HEADER_BITS;
        }

        self
    }
}

/// Counts towards a quota, so it must be the same on nodes of all releases.
const ERROR_OVERHEAD_BYTES: usize = 48;

/// The memory that a record with this outcome takes.
pub(in crate::state) fn record_bytes(outcome: &Outcome) -> u64 {
    let content_bytes = match outcome {
        Ok(reply) => reply.len(),
        Err(error) => ERROR_OVERHEAD_BYTES + error.code.len() + error.message.len(),
    };

    RECORD_OVERHEAD_BYTES + content_bytes as u64
}

#[derive(Debug)]
struct ReplyRecord {
    fingerprint: u64,
    recorded_at: Time,
    expires_at: Time,
    outcome: Outcome,
}

impl ReplyRecord {
    /// Replaces a large reply with an error, and returns the bytes that this frees.
    fn drop_reply(&mut self) -> u64 {
        let Ok(reply) = &self.outcome else { return 0 };

        let bytes = record_bytes(&self.outcome);
        if bytes <= BARE_RECORD_BYTES {
            return 0;
        }

        // `answer_gone` would make a rejected call look like a successful one.
        let reply_gone = || ServiceError::new(ErrorCode::AnswerGone, REPLY_GONE);
        let bare = Err(Box::new(FullReply::rejection_in(reply).unwrap_or_else(reply_gone)));

        let freed_bytes = bytes.saturating_sub(record_bytes(&bare));
        if freed_bytes > 0 {
            self.outcome = bare;
        }

        freed_bytes
    }
}

/// The records of one kind of request ID.
#[derive(Debug, Default)]
pub(in crate::state) struct ReplyWindow {
    records: HashMap<RequestId, ReplyRecord>,
    /// IDs and expiry times, oldest first. An entry is void if its record has been replaced by a later one.
    queue: VecDeque<(RequestId, Time)>,
    /// The position of the queue's first entry among all that were ever added.
    first_position: u64,
    /// The records before this position have no large reply.
    bare_until: u64,
    bytes: u64,
    /// The records made up to this time may have been dropped.
    dropped_until: Option<Time>,
}

impl ReplyWindow {
    pub(in crate::state) fn len(&self) -> usize {
        self.records.len()
    }

    pub(in crate::state) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(in crate::state) fn dropped_until(&self) -> Option<Time> {
        self.dropped_until
    }

    pub(in crate::state) fn end_position(&self) -> u64 {
        self.first_position + self.queue.len() as u64
    }

    /// The records from `start` on, each with its position.
    pub(in crate::state) fn rows_from(&self, start: u64, now: Time) -> impl Iterator<Item = (u64, ReplyRow)> {
        let start = start.clamp(self.first_position, self.end_position());
        let entries = self.queue.range((start - self.first_position) as usize..);

        (start..).zip(entries).filter_map(move |(position, (id, expires_at))| {
            let record = self.records.get(id).filter(|record| record.expires_at == *expires_at)?;
            let row = ReplyRow {
                id: *id,
                fingerprint: record.fingerprint,
                age_ms: age_ms(now.since(record.recorded_at)),
                remaining_ms: remaining_ms(record.expires_at.since(now)),
                outcome: record.outcome.clone(),
            };

            Some((position, row))
        })
    }

    fn insert(&mut self, row: ReplyRow, encoded_at: Time) {
        let ReplyRow { id, fingerprint, age_ms, remaining_ms, outcome } = row;
        let recorded_at = encoded_at - Duration::from_millis(age_ms);
        let expires_at = encoded_at + Duration::from_millis(remaining_ms);

        self.bytes += record_bytes(&outcome);
        self.queue.push_back((id, expires_at));

        if let Some(replaced) = self.records.insert(id, ReplyRecord { fingerprint, recorded_at, expires_at, outcome }) {
            self.bytes -= record_bytes(&replaced.outcome);
        }
    }

    fn drop_oldest(&mut self) {
        let Some((id, expires_at)) = self.queue.pop_front() else { return };
        self.first_position += 1;

        let is_current = self.records.get(&id).is_some_and(|record| record.expires_at == expires_at);
        if is_current && let Some(record) = self.records.remove(&id) {
            self.bytes -= record_bytes(&record.outcome);
            self.dropped_until = self.dropped_until.max(Some(record.recorded_at));
        }
    }

    /// Drops the oldest large reply and retains its ID, if `may_drop` accepts its position and time. Returns whether it
    /// did.
    fn drop_oldest_reply(&mut self, may_drop: impl Fn(u64, Time) -> bool) -> bool {
        self.bare_until = self.bare_until.max(self.first_position);

        while let Some((id, _)) = self.queue.get((self.bare_until - self.first_position) as usize) {
            let record = self.records.get_mut(id);
            if record.as_ref().is_some_and(|record| !may_drop(self.bare_until, record.recorded_at)) {
                break;
            }

            let freed_bytes = record.map_or(0, ReplyRecord::drop_reply);
            self.bytes -= freed_bytes;
            self.bare_until += 1;

            if freed_bytes > 0 {
                return true;
            }
        }

        false
    }

    /// Drops replies and records until they take at most `max_bytes`, apart from the newest reply. IDs may take half.
    fn shrink_to(&mut self, max_bytes: u64) {
        while self.len() > GENERATED_RECORDS_MAX {
            self.drop_oldest();
        }

        let newest = self.end_position().saturating_sub(1);

        while self.bytes > max_bytes && self.len() > 1 {
            if self.len() as u64 * BARE_RECORD_BYTES > max_bytes / 2 {
                self.drop_oldest();
            } else if !self.drop_oldest_reply(|position, _| position < newest) {
                break;
            }
        }
    }

    fn expire(&mut self, now: Time) {
        while self.queue.front().is_some_and(|(_, expires_at)| *expires_at < now) {
            self.drop_oldest();
        }

        // Return the memory of a burst.
        if self.queue.len() < self.queue.capacity() / 4 {
            self.queue.shrink_to_fit();
            self.records.shrink_to_fit();
        }
    }

    /// Whether an earlier attempt of this call may have had a record that was dropped.
    fn may_have_dropped(&self, dedup: DedupInfo) -> bool {
        let Some(until) = self.dropped_until else { return false };

        match dedup.again {
            true => dedup.first_sent <= until + TRANSIT_TIME_MAX,
            // A delayed first attempt can arrive after its retry was executed.
            false => dedup.first_sent < until,
        }
    }
}

#[derive(Debug, Default)]
pub(in crate::state) struct Replies {
    generated: ReplyWindow,
    callers: ReplyWindow,
    /// When the reply to a caller's ID was last dropped early.
    pub(in crate::state) freed_at: Option<Time>,
}

impl Replies {
    pub(in crate::state) fn window(&self, is_generated: bool) -> &ReplyWindow {
        if is_generated { &self.generated } else { &self.callers }
    }

    fn window_mut(&mut self, is_generated: bool) -> &mut ReplyWindow {
        if is_generated { &mut self.generated } else { &mut self.callers }
    }

    /// The outcome of the call, or `None` if it has not been executed.
    ///
    /// # Errors
    /// The ID was used for a different request, or the call is too old for its outcome to be known.
    pub(in crate::state) fn look_up(&self, call: &CallIdentity) -> Result<Option<&Outcome>, ServiceError> {
        let window = self.window(call.dedup.id.is_generated());

        match window.records.get(&call.dedup.id) {
            Some(record) if record.fingerprint == call.fingerprint => Ok(Some(&record.outcome)),
            // A caller that took a new ID could repeat its own call.
            Some(record) if record.fingerprint ^ call.fingerprint <= HEADER_BITS => Err(ServiceError::not_executed(
                ErrorCode::RequestIdReused,
                "the same call with this request ID but other forwarded headers already has an outcome; \
                 if that call was yours, repeat it with its headers",
            )),
            Some(_) => Err(ServiceError::not_executed(
                ErrorCode::RequestIdReused,
                "the request ID was already used for a different request; use a unique ID per request",
            )),
            None if window.may_have_dropped(call.dedup) => Err(ServiceError::outcome_unknown(
                "the request is too old to check whether an earlier attempt was executed; read the key before retrying",
            )),
            None => Ok(None),
        }
    }

    /// Whether the call certainly has no recorded outcome, and never had one.
    pub(in crate::state) fn is_unexecuted(&self, dedup: DedupInfo) -> bool {
        let window = self.window(dedup.id.is_generated());

        !window.records.contains_key(&dedup.id) && !window.may_have_dropped(dedup)
    }

    /// Stores a reply. The replies to generated IDs then take about `generated_max_bytes` at most.
    pub(in crate::state) fn insert(&mut self, row: ReplyRow, encoded_at: Time, generated_max_bytes: u64) {
        self.window_mut(row.id.is_generated()).insert(row, encoded_at);
        self.generated.shrink_to(generated_max_bytes);
    }

    /// Drops the oldest replies to callers' IDs until `bytes` are free, or the remaining ones are too recent.
    pub(in crate::state) fn free(&mut self, bytes: u64, now: Time) {
        let target_bytes = self.callers.bytes.saturating_sub(bytes);
        let is_old = |_, recorded_at| now.since(recorded_at) > CALLERS_REPLY_RETENTION_MIN;

        while self.callers.bytes > target_bytes && self.callers.drop_oldest_reply(is_old) {
            self.freed_at = Some(now);
        }
    }

    pub(in crate::state) fn mark_dropped_until(&mut self, is_generated: bool, time: Time) {
        let window = self.window_mut(is_generated);
        window.dropped_until = window.dropped_until.max(Some(time));
    }

    pub(in crate::state) fn expire(&mut self, now: Time) {
        self.generated.expire(now);
        self.callers.expire(now);
    }
}
