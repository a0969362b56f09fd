//! The basic writes at the owner (set, delete and get-or-set), and the precondition checks that all writes share.
//!
//! A write that stores a value, but may be rejected or change nothing, is checked twice. The first check runs before
//! entries are evicted to make room, so a rejected write or a get-or-set hit never evicts any. The second, under the
//! write lock, is authoritative.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::context::CommandContext;
use super::store::CacheStore;
use crate::cache::model::condition::Condition;
use crate::cache::model::encoding::nanos;
use crate::cache::model::item::{Item, WrittenAt, deadline, max_weight};
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::protocol::command::{CacheResponse, Encode};
use crate::cache::storage::bounded_map::{KeyLookup, Liveness};
use crate::cache::storage::change::Effect;
use crate::cache::storage::dedup::DedupOutcome;
use crate::cache::storage::outbox::PendingWrite;
use crate::cache::storage::partition::{PartitionData, ensure_serving, live_version};
use crate::cache::storage::permits::LoadedValue;
use crate::cache::storage::stats::add;
use crate::replica::ReplicatedChange;
use crate::service::{Grant, ServiceError};
use crate::types::{Time, Version};

/// A value to be stored.
#[derive(Debug, Clone, Copy)]
pub(super) struct NewValue<'a> {
    pub(super) bytes: &'a [u8],
    /// The stored form: the media type (empty for JSON), followed by any tags.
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
    context: &CommandContext<'_>,
    value: NewValue<'_>,
    condition: &Condition,
) -> Result<Stored, RejectedRequest> {
    let CommandContext { grant, key, .. } = *context;
    let content_len = key.len() + value.content_type.len() + value.bytes.len();
    store.ensure_can_ever_fit(content_len, value.bytes.len())?;

    let now = store.now();
    let partition = store.partition_for(grant)?;
    let loaded = LoadedValue { key, content_type: value.content_type, now };
    let is_conditional = !condition.is_none();
    let weight = max_weight(content_len);

    let mut data = partition.write();
    if !data.map.has_room_for(weight) {
        // Nothing is evicted for a write that will not be stored. The checks below are authoritative.
        if is_conditional || context.may_be_repeat() {
            context.ensure_serving(&data, now)?;

            if let Some((version, outcome)) = context.recorded_outcome(&data)? {
                return Ok(Stored::replayed(version, outcome));
            }
        }
        if is_conditional {
            check_condition_or_permit(&data, loaded, condition, live_version(&data, key, now))?;
        }

        data = store.make_room(&partition, data, key, weight, now);
    }

    context.ensure_serving(&data, now)?;

    if let Some((version, outcome)) = context.recorded_outcome(&data)? {
        return Ok(Stored::replayed(version, outcome));
    }

    let lookup @ KeyLookup { live_version: current_version, .. } = data.map.look_up(key, now);

    if is_conditional {
        check_condition_or_permit(&data, loaded, condition, current_version)?;
    }

    let created = current_version.is_none();
    let version = replace(store, &mut data, context, &lookup, value, now, DedupOutcome::Stored { created })?;
    Ok(Stored { version, created })
}

/// Writes a value under the partition's lock, and returns the write's version.
pub(super) fn replace(
    store: &CacheStore,
    data: &mut PartitionData,
    context: &CommandContext<'_>,
    lookup: &KeyLookup,
    value: NewValue<'_>,
    now: Time,
    outcome: DedupOutcome,
) -> Result<Version, ServiceError> {
    let CommandContext { grant, key, .. } = *context;
    let version = data.next_version(grant.epoch());
    let NewValue { bytes: value, content_type, ttl } = value;
    let deadline = deadline(ttl, now);
    let written = WrittenAt::before(now, Duration::ZERO);

    store.insert_at(lookup, data, &Item { key, value, content_type, version, deadline, written }, now)?;
    let effect = Effect::Set { key, value, content_type, ttl_ns: ttl.map(nanos), age_ns: 0 };
    context.finish(data, version, now, outcome, &effect);
    data.permits.revoke(key);
    store.feed.record_change("set", context, version, content_type);

    Ok(version)
}

/// Deletes an entry if the condition holds for it. Returns whether a live entry existed, and the deletion's
/// version.
pub(in crate::cache) fn delete(
    store: &CacheStore,
    context: &CommandContext<'_>,
    condition: &Condition,
) -> Result<(bool, Version), RejectedRequest> {
    let CommandContext { grant, key, .. } = *context;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let mut data = partition.write();

    context.ensure_serving(&data, now)?;

    if let Some((version, outcome)) = context.recorded_outcome(&data)? {
        return Ok((outcome == DedupOutcome::Deleted { existed: true }, version));
    }

    // If this delete removes a write that the backing database rejected, it applies whatever the entry's version.
    let rejection = context.rejection(&data, condition);
    if let Some(rejection) = rejection.as_ref().filter(|rejection| rejection.is_superseded) {
        // The entry holds a later write, which the database may accept.
        context.log_rejection(&mut data, now, rejection);
        return Ok((false, data.last_version()));
    }

    if let Some(version) = live_version(&data, key, now)
        && rejection.is_none()
    {
        check_condition(&data, condition, Some(version))?;
    }

    let version = data.next_version(grant.epoch());
    let removed = data.map.remove(key, now);
    let existed = removed == Some(Liveness::Live);

    context.finish(&mut data, version, now, DedupOutcome::Deleted { existed }, &Effect::Delete { key });

    if let Some(rejection) = &rejection {
        context.log_rejection(&mut data, now, rejection);
    }

    data.permits.revoke(key);

    // A rejection changes the result of a read even without an entry, as when the rejected write was a delete.
    if existed || rejection.is_some() {
        store.feed.record_change("delete", context, version, b"");
    }

    add(&store.counters.expired, u64::from(removed == Some(Liveness::Expired)));
    Ok((existed, version))
}

/// Reads the live entry, or stores `value` if there is none. Returns the result of `respond` for a found entry or
/// `None` if the value was stored, and the version that the result depends on.
pub(super) fn get_or_set<T>(
    store: &CacheStore,
    context: &CommandContext<'_>,
    value: NewValue<'_>,
    respond: impl Fn(&Item<'_>, Time) -> Result<T, ServiceError>,
) -> Result<(Option<T>, Version), RejectedRequest> {
    let CommandContext { grant, key, .. } = *context;
    let content_len = key.len() + value.content_type.len() + value.bytes.len();
    store.ensure_can_ever_fit(content_len, value.bytes.len())?;

    let now = store.now();
    let partition = store.partition_for(grant)?;
    let first_lookup = existing_result(&partition.read(), context, now, &respond)?;

    let mut data = match first_lookup {
        // A hit that needs a deduplication record continues under the write lock.
        Some((found, version)) if context.dedup_key.is_none() => return Ok(count_hit(store, found, version)),
        Some(_) => partition.write(),
        None => store.lock_with_room(&partition, key, max_weight(content_len), now),
    };

    if let Some((found, version)) = existing_result(&data, context, now, &respond)? {
        let is_new_hit = found.is_some() && context.recorded_outcome(&data)?.is_none();
        let no_op_version = is_new_hit.then(|| context.finish_no_op(&mut data, now, Some(version))).flatten();
        return Ok(count_hit(store, found, no_op_version.unwrap_or(version)));
    }

    add(store.counters.misses.local(), 1);
    let lookup = data.map.look_up(key, now);
    Ok((None, replace(store, &mut data, context, &lookup, value, now, DedupOutcome::Stored { created: true })?))
}

/// Counts a hit if an entry was found.
fn count_hit<T>(store: &CacheStore, found: Option<T>, version: Version) -> (Option<T>, Version) {
    add(store.counters.hits.local(), u64::from(found.is_some()));
    (found, version)
}

/// Returns the result of `get_or_set` if nothing needs storing, because the request was already executed or the entry
/// exists.
fn existing_result<T>(
    data: &PartitionData,
    context: &CommandContext<'_>,
    now: Time,
    respond: impl Fn(&Item<'_>, Time) -> Result<T, ServiceError>,
) -> Result<Option<(Option<T>, Version)>, RejectedRequest> {
    context.ensure_serving(data, now)?;
    let recorded = context.recorded_outcome(data)?;
    if let Some((version, DedupOutcome::Stored { .. })) = recorded {
        return Ok(Some((None, version)));
    }

    match (data.map.get(context.key, now), recorded) {
        (Some(item), recorded) => {
            let version = recorded.map_or(item.version, |(version, _)| version.max(item.version));
            let response = respond(&item, now).map_err(RejectedRequest::based_on(version))?;
            Ok(Some((Some(response), version)))
        }
        (None, None) => Ok(None),
        // Storing now would undo whatever removed the entry after the first attempt.
        (None, Some((version, _))) if context.dedup_key.is_some_and(|key| key.dedup.id.is_generated()) => {
            Err(RejectedRequest::response_gone(version))
        }
        // The code that callers with their own request IDs have always received.
        (None, Some(_)) => {
            let message = "an earlier attempt found an existing entry, which has since been \
                           removed; nothing was stored, so send a new request";
            Err(ServiceError::outcome_unknown(message).into())
        }
    }
}

/// Records that the backing database has this prefix's writes up to `upto`, so that the replicas can drop them from
/// their outboxes (their queues of writes that the database lacks). Also performs a requested requeue.
pub(super) fn record_flushed(
    store: &CacheStore,
    context: &CommandContext<'_>,
    prefix: &[u8],
    upto: Version,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let grant = context.grant;
    let partition = store.partition_for(grant)?;
    let mut data = partition.write();

    ensure_serving(&data, grant)?;
    data.outbox.mark_flushed(prefix, upto);
    requeue(&mut data, grant, prefix, store.now());

    let version = log_progress(&mut data, grant, prefix, store.now());
    Ok((encode(&CacheResponse::Stored { version, created: false })?, version))
}

/// Tells the replicas how far the backing database has this prefix's writes, and returns the version of that change.
pub(in crate::cache) fn log_progress(data: &mut PartitionData, grant: &Grant, prefix: &[u8], now: Time) -> Version {
    let version = data.next_version(grant.epoch());

    if let Some(log) = grant.log()
        && data.serves(grant.epoch())
    {
        data.record_write(version);
        let body = Effect::Flushed { prefix, upto: data.outbox.flushed(prefix) }.encode(None, None);
        log.append(ReplicatedChange { version, made: now, body });
    }

    version
}

/// Moves the writes that the flush has asked to requeue to the end of the outbox, here and on the replicas.
pub(in crate::cache) fn requeue(data: &mut PartitionData, grant: &Grant, prefix: &[u8], now: Time) {
    if !data.serves(grant.epoch()) {
        return;
    }

    let writes = data.outbox.take_requeue(prefix);
    let mut latest = BTreeMap::new();
    latest.extend(writes.iter().map(|write| (&write.key, write.version)));

    for write in &writes {
        let version = data.next_version(grant.epoch());
        data.record_write(version);

        let moved = PendingWrite::moved(prefix, write, version);
        data.outbox.add_synced(&moved);

        if let Some(log) = grant.log() {
            let effect = Effect::Requeued { write: moved, is_latest: latest.get(&write.key) == Some(&write.version) };
            log.append(ReplicatedChange { version, made: now, body: effect.encode(None, None) });
        }
    }
}

/// Checks the condition against `current`, the entry's version, and notes which write a rejection is based on.
pub(super) fn check_condition(
    data: &PartitionData,
    condition: &Condition,
    current: Option<Version>,
) -> Result<(), RejectedRequest> {
    condition.check(current).map_err(RejectedRequest::based_on(current.unwrap_or(data.last_version())))
}

/// Like `check_condition`, for a write that stores a value: the key's load permit also satisfies the condition.
pub(super) fn check_condition_or_permit(
    data: &PartitionData,
    loaded: LoadedValue<'_>,
    condition: &Condition,
    current: Option<Version>,
) -> Result<(), RejectedRequest> {
    if data.permits.allows(condition, loaded) { Ok(()) } else { check_condition(data, condition, current) }
}

/// Marks an error as based on the entry's version, or on the partition's last version if there is no entry.
pub(super) fn rejection_based_on(
    data: &PartitionData,
    item: Option<Item<'_>>,
) -> impl FnOnce(ServiceError) -> RejectedRequest + use<> {
    RejectedRequest::based_on(item.map_or(data.last_version(), |item| item.version))
}
