//! The basic writes at the owner (set, delete and get-or-set), and the precondition checks that all writes share.
//!
//! A first check runs before any eviction, so a rejected write or a get-or-set hit never evicts other entries. The second
//! check, under the write lock, is authoritative.

use std::time::Duration;

use bytes::Bytes;

use super::context::Write;
use super::store::CacheStore;
use crate::cache::model::condition::Condition;
use crate::cache::model::encoding::nanos;
use crate::cache::model::item::{Item, WrittenAt, deadline, max_weight};
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::protocol::command::{CacheResponse, Encode};
use crate::cache::storage::bounded_map::Liveness;
use crate::cache::storage::change::Effect;
use crate::cache::storage::dedup::DedupOutcome;
use crate::cache::storage::partition::{PartitionData, ensure_serving, live_version};
use crate::cache::storage::permits::LoadedValue;
use crate::cache::storage::stats::add;
use crate::replica::Change;
use crate::service::{ServiceError, UNKNOWN};
use crate::types::{Time, Version};

/// A value to be stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewValue<'a> {
    pub(super) bytes: &'a [u8],
    /// Empty for JSON.
    pub(super) content_type: &'a [u8],
    pub(super) ttl: Option<Duration>,
}

/// The result of storing a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stored {
    pub(super) version: Version,
    /// The key had no entry before.
    pub(super) created: bool,
}

impl Stored {
    /// Rebuilds the result for a retry from its deduplication record.
    pub(super) fn replayed(version: Version, outcome: DedupOutcome) -> Self {
        Self { version, created: outcome == DedupOutcome::Stored { created: true } }
    }
}

/// Stores a value if the condition holds, replacing any existing entry.
pub(super) fn set(
    store: &CacheStore,
    write: &Write<'_>,
    value: NewValue<'_>,
    condition: &Condition,
) -> Result<Stored, RejectedRequest> {
    let Write { grant, key, .. } = *write;
    let content_len = key.len() + value.content_type.len() + value.bytes.len();
    store.ensure_can_ever_fit(content_len, value.bytes.len())?;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let loaded = LoadedValue { key, content_type: value.content_type, now };
    if !condition.is_none() || write.records_no_op() {
        // Check early to avoid evicting entries for a write that will be rejected. The check below is
        // authoritative.
        let held = partition.read();
        write.ensure_serving(&held, now)?;
        if let Some((version, outcome)) = write.executed_before(&held)? {
            return Ok(Stored::replayed(version, outcome));
        }
        check_condition_or_permit(&held, loaded, condition, live_version(&held, key, now))?;
    }
    store.prepare_room(&partition, max_weight(content_len), now);
    let mut held = partition.write();
    write.ensure_serving(&held, now)?;
    if let Some((version, outcome)) = write.executed_before(&held)? {
        return Ok(Stored::replayed(version, outcome));
    }
    let before = live_version(&held, key, now);
    check_condition_or_permit(&held, loaded, condition, before)?;
    let created = before.is_none();
    let version = replace(store, &mut held, write, value, now, DedupOutcome::Stored { created })?;
    Ok(Stored { version, created })
}

/// Writes a value under the partition's lock, and returns the write's version.
pub(super) fn replace(
    store: &CacheStore,
    held: &mut PartitionData,
    write: &Write<'_>,
    value: NewValue<'_>,
    now: Time,
    outcome: DedupOutcome,
) -> Result<Version, ServiceError> {
    let Write { grant, key, .. } = *write;
    let version = held.next_version(grant.epoch());
    let NewValue { bytes: value, content_type, ttl } = value;
    let (deadline, written) = (deadline(ttl, now), WrittenAt::before(now, Duration::ZERO));
    store.insert(held, &Item { key, value, content_type, version, deadline, written }, now)?;
    let effect = Effect::Set { key, value, content_type, ttl_ns: ttl.map(nanos), age_ns: 0 };
    write.done(held, version, now, outcome, &effect);
    held.permits.end(key);
    store.feed.record_change("set", write, version, content_type);
    Ok(version)
}

/// Deletes an entry if the condition holds for it. Returns whether a live entry existed, and the deletion's
/// version.
pub(in crate::cache) fn delete(
    store: &CacheStore,
    write: &Write<'_>,
    condition: &Condition,
) -> Result<(bool, Version), RejectedRequest> {
    let (Write { grant, key, .. }, now) = (*write, store.now());
    let partition = store.partition_for(grant)?;
    let mut held = partition.write();
    write.ensure_serving(&held, now)?;
    if let Some((version, outcome)) = write.executed_before(&held)? {
        return Ok((outcome == DedupOutcome::Deleted { existed: true }, version));
    }
    let rejection = write.rejection(&held, condition);
    if let Some(version) = live_version(&held, key, now).filter(|_| rejection.is_none()) {
        check_condition(&held, condition, Some(version))?;
    }
    let version = held.next_version(grant.epoch());
    let removed = held.map.remove(key, now);
    let existed = removed == Some(Liveness::Live);
    write.done(&mut held, version, now, DedupOutcome::Deleted { existed }, &Effect::Delete { key });
    if let Some(rejection) = rejection {
        write.log_rejection(&mut held, now, &rejection);
    }
    held.permits.end(key);
    if existed {
        store.feed.record_change("delete", write, version, b"");
    }
    add(&store.counters.expired, u64::from(removed == Some(Liveness::Expired)));
    Ok((existed, version))
}

/// Reads the live entry, or stores `value` if there is none. Returns the result of `respond` for a found entry or
/// `None` if the value was stored, and the version that the result depends on.
pub(super) fn get_or_set<T>(
    store: &CacheStore,
    write: &Write<'_>,
    value: NewValue<'_>,
    respond: impl Fn(&Item<'_>, Time) -> Result<T, ServiceError>,
) -> Result<(Option<T>, Version), RejectedRequest> {
    let Write { grant, key, .. } = *write;
    let content_len = key.len() + value.content_type.len() + value.bytes.len();
    store.ensure_can_ever_fit(content_len, value.bytes.len())?;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let first_look = existing_result(&partition.read(), write, now, &respond)?;
    match first_look {
        Some((found, version)) if !write.records_no_op() => return Ok(count_hit(store, found, version)),
        Some(_) => {}
        None => store.prepare_room(&partition, max_weight(content_len), now),
    }
    let mut held = partition.write();
    if let Some((found, version)) = existing_result(&held, write, now, &respond)? {
        let remembered = found.as_ref().and_then(|_| write.changed_nothing(&mut held, now, Some(version)));
        return Ok(count_hit(store, found, remembered.unwrap_or(version)));
    }
    add(store.counters.misses.local(), 1);
    Ok((None, replace(store, &mut held, write, value, now, DedupOutcome::Stored { created: true })?))
}

/// Counts a hit if an entry was found.
fn count_hit<T>(store: &CacheStore, found: Option<T>, version: Version) -> (Option<T>, Version) {
    add(store.counters.hits.local(), u64::from(found.is_some()));
    (found, version)
}

/// Returns the result of `get_or_set` if nothing needs storing, because the request was already executed or the entry
/// exists.
fn existing_result<T>(
    held: &PartitionData,
    write: &Write<'_>,
    now: Time,
    respond: impl Fn(&Item<'_>, Time) -> Result<T, ServiceError>,
) -> Result<Option<(Option<T>, Version)>, RejectedRequest> {
    write.ensure_serving(held, now)?;
    let before = write.executed_before(held)?;
    if let Some((version, DedupOutcome::Stored { .. })) = before {
        return Ok(Some((None, version)));
    }
    match (held.map.get(write.key, now), before) {
        (Some(item), before) => {
            let version = before.map_or(item.version, |(version, _)| version.max(item.version));
            let respond = respond(&item, now).map_err(RejectedRequest::by(version))?;
            Ok(Some((Some(respond), version)))
        }
        (None, None) => Ok(None),
        // Storing now would undo whatever removed the entry after the first attempt.
        (None, Some(_)) => {
            let message = "outcome unknown: an earlier attempt found an existing entry, which has since been \
                           removed; nothing was stored, so send a new request";
            Err(ServiceError::new(UNKNOWN, message).into())
        }
    }
}

/// Records that the backing database has this prefix's writes up to `upto`, so that the replicas can drop them from
/// their outboxes.
pub(super) fn record_flushed(
    store: &CacheStore,
    write: &Write<'_>,
    prefix: &[u8],
    upto: Version,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let grant = write.grant;
    let partition = store.partition_for(grant)?;
    let mut held = partition.write();
    ensure_serving(&held, grant)?;
    held.outbox.mark_flushed(prefix, upto);
    let version = held.next_version(grant.epoch());
    if let Some(log) = grant.log() {
        held.wrote(version);
        let body = Effect::Flushed { prefix, upto }.encode(None, None);
        log.append(Change { version, made: store.now(), body });
    }
    Ok((encode(&CacheResponse::Stored { version, created: false })?, version))
}

pub(super) fn check_condition(
    held: &PartitionData,
    condition: &Condition,
    current: Option<Version>,
) -> Result<(), RejectedRequest> {
    condition.check(current).map_err(RejectedRequest::by(current.unwrap_or(held.last_version())))
}

/// Like `check_condition`, for a write that stores a value: the key's load permit also satisfies the condition.
pub(super) fn check_condition_or_permit(
    held: &PartitionData,
    loaded: LoadedValue<'_>,
    condition: &Condition,
    current: Option<Version>,
) -> Result<(), RejectedRequest> {
    if held.permits.satisfy(condition, loaded) { Ok(()) } else { check_condition(held, condition, current) }
}

/// Marks an error as based on the entry's version, or on the partition's last version if there is no entry.
pub(super) fn rejection_based_on(
    held: &PartitionData,
    item: Option<Item<'_>>,
) -> impl FnOnce(ServiceError) -> RejectedRequest + use<> {
    RejectedRequest::by(item.map_or(held.last_version(), |item| item.version))
}
