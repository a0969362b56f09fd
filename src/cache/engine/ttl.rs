//! TTL changes: touch, persist and sliding expiry. The owner executes each as a write under the partition's lock.
//!
//! An entry *slides* if each use renews its TTL. That applies to entries that took the ring's default TTL while sliding
//! was enabled, and the `SLIDING` tag marks them. Tags are stored as a suffix of the entry's content type (see
//! `model::tags`).

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::context::{CommandContext, PreparedChange};
use super::store::CacheStore;
use super::writes::{check_condition, rejection_based_on};
use crate::cache::model::condition::Condition;
use crate::cache::model::encoding::nanos;
use crate::cache::model::item::{EXPIRY_CHANGE_MAX_BYTES, Item, NEVER, deadline};
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::model::tags::{CACHE_ONLY, SLIDING, tags_of, with_tag, without_tag};
use crate::cache::protocol::command::{CacheResponse, Encode, found_entry};
use crate::cache::storage::change::Effect;
use crate::cache::storage::dedup::DedupOutcome;
use crate::cache::storage::partition::{Locked, Partition, PartitionData};
use crate::cache::storage::stats::add;
use crate::service::ServiceError;
use crate::types::{Time, Version};

/// A renewal is a write, so it happens only after this fraction (1/n) of the TTL has passed, not on every read.
const RENEWAL_DIVISOR: u32 = 10;

impl CommandContext<'_> {
    pub(super) fn sliding_ttl(&self) -> Option<Duration> {
        self.grant.log()?.sliding_ttl()
    }

    /// The content type to store: with the sliding tag if the value has no TTL and the ring's default TTL slides,
    /// otherwise without it.
    pub(super) fn stored_type<'t>(
        &self,
        content_type: &'t [u8],
        ttl_ms: Option<u64>,
    ) -> Result<Cow<'t, [u8]>, ServiceError> {
        let stored: Cow<'t, [u8]> = match ttl_ms {
            None if self.sliding_ttl().is_some() => with_tag(content_type, SLIDING)?.into(),
            _ => without_tag(content_type, SLIDING).map_or(content_type.into(), Cow::from),
        };

        // A write whose own tags leave no room for this one still succeeds.
        Ok(if self.is_cache_only { with_tag(&stored, CACHE_ONLY).map_or(stored, Cow::from) } else { stored })
    }
}

pub(super) fn is_sliding(item: &Item<'_>) -> bool {
    tags_of(item.content_type).any(|tag| tag == SLIDING)
}

/// Whether a use of the key must renew its entry, given the ring's sliding TTL.
pub(in crate::cache) fn is_renewal_due(data: &PartitionData, key: &[u8], ttl: Duration, now: Time) -> bool {
    let remaining = data.map.peek_key(key, now).filter(is_sliding).and_then(|item| item.remaining(now));
    remaining.is_some_and(|remaining| remaining < ttl - ttl / RENEWAL_DIVISOR)
}

/// Renews a sliding entry before a read, and returns the version of that write. Skipped without a valid lease, because
/// the node must then make no writes on its own initiative.
pub(super) fn slide(store: &CacheStore, context: &CommandContext<'_>) -> Option<Version> {
    let ttl = context.sliding_ttl()?;
    if !context.grant.is_current() {
        return None;
    }

    let partition = store.partition(context.grant.partition)?;
    let now = store.now();

    if !is_renewal_due(&partition.read(), context.key, ttl, now) {
        return None;
    }

    // The renewal is not the write that the caller requested, so it gets no deduplication record.
    let context = &CommandContext { dedup_key: None, ..*context };

    let mut data = partition.write();
    if !is_renewal_due(&data, context.key, ttl, now) || context.ensure_serving(&data, now).is_err() {
        return None;
    }

    renew(store, &mut data, context, ttl, now)
}

/// Restarts an entry's TTL and keeps its version, so that a compare-and-set on it still succeeds. The write has a
/// version of its own, which orders it in the replication log and is returned.
fn renew(
    store: &CacheStore,
    data: &mut PartitionData,
    context: &CommandContext<'_>,
    ttl: Duration,
    now: Time,
) -> Option<Version> {
    let Item { key, value, content_type, version: entry_version, written, .. } = data.map.peek_key(context.key, now)?;
    let effect = Effect::Set { key, value, content_type, ttl_ns: Some(nanos(ttl)), age_ns: nanos(written.age(now)) };
    let change = PreparedChange::replicating(effect.encode_renewal(entry_version));
    let version = data.next_version(context.grant.epoch());

    store.feed.record_change("touch", context, version, content_type);
    store.counters.record_removals(data.map.change_expiry(context.key, entry_version, now + ttl, now));
    context.commit(data, version, now, change);

    Some(version)
}

/// Sets an entry's TTL from now, or removes it, if the condition holds. The value and age are unchanged. Returns
/// the entry's resulting version (`None` if there is no entry) and the version that the response depends on.
pub(super) fn set_ttl(
    store: &CacheStore,
    context: &CommandContext<'_>,
    ttl: Option<Duration>,
    condition: &Condition,
) -> Result<(Option<Version>, Version), RejectedRequest> {
    let CommandContext { grant, key, .. } = *context;
    let now = store.now();
    let partition = store.partition_for(grant)?;

    let mut data = match ttl {
        Some(_) => lock_for_deadline(store, &partition, key, condition, now),
        None => partition.write(),
    };

    context.ensure_serving(&data, now)?;

    match context.recorded_outcome(&data)? {
        Some((version, DedupOutcome::Nothing { entry })) => return Ok((entry, version)),
        Some((version, _)) => return Ok((Some(version), version)),
        None => {}
    }

    let Some(item) = data.map.peek_key(key, now) else {
        let no_op_version = context.finish_no_op(&mut data, now, None);
        return Ok((None, no_op_version.unwrap_or(data.last_version())));
    };

    let current_version = item.version;
    let has_no_ttl = item.deadline == NEVER;
    check_condition(&data, condition, Some(current_version))?;

    if ttl.is_none() && has_no_ttl {
        let no_op_version = context.finish_no_op(&mut data, now, Some(current_version));
        return Ok((Some(current_version), no_op_version.unwrap_or(current_version)));
    }

    let version = change_expiry(store, &mut data, context, ttl, now);
    Ok((version, version.unwrap_or(current_version)))
}

/// Locks the partition, with room for a new deadline if the key has an entry that meets the condition.
fn lock_for_deadline<'a>(
    store: &CacheStore,
    partition: &'a Arc<Partition>,
    key: &[u8],
    condition: &Condition,
    now: Time,
) -> Locked<'a> {
    let data = partition.write();
    if data.map.has_room_for(EXPIRY_CHANGE_MAX_BYTES) {
        return data;
    }

    let entry = data.map.peek_key(key, now).filter(|item| condition.check(Some(item.version)).is_ok());
    match entry.map(|item| item.weight()) {
        Some(weight) => store.make_room(partition, data, key, weight + EXPIRY_CHANGE_MAX_BYTES, now),
        None => data,
    }
}

/// Changes a live entry's expiry and returns the version of that write.
fn change_expiry(
    store: &CacheStore,
    data: &mut PartitionData,
    context: &CommandContext<'_>,
    ttl: Option<Duration>,
    now: Time,
) -> Option<Version> {
    // An explicit TTL stops the entry from sliding.
    let non_sliding_type = without_tag(data.map.peek_key(context.key, now)?.content_type, SLIDING);
    write_expiry(store, data, context, ttl, non_sliding_type.as_deref(), now)
}

/// Writes the new expiry, and replaces the stored content type if `new_content_type` is given.
fn write_expiry(
    store: &CacheStore,
    data: &mut PartitionData,
    context: &CommandContext<'_>,
    ttl: Option<Duration>,
    new_content_type: Option<&[u8]>,
    now: Time,
) -> Option<Version> {
    let Item { key, value, content_type, written, .. } = data.map.peek_key(context.key, now)?;
    let content_type = new_content_type.unwrap_or(content_type);

    // Replicate the whole entry, so that it is restored on a replica where it has already expired.
    let effect = Effect::Set { key, value, content_type, ttl_ns: ttl.map(nanos), age_ns: nanos(written.age(now)) };
    let change = context.prepare(DedupOutcome::Lifetime, &effect);
    let type_and_tags = if store.feed.is_watched() { content_type.to_vec() } else { Vec::new() };
    let version = data.next_version(context.grant.epoch());
    let key = context.key;
    let deadline = deadline(ttl, now);

    let removals = match new_content_type {
        Some(content_type) => {
            let value = &value.to_vec();
            let (removals, _) = data.map.insert(&Item { key, value, content_type, version, deadline, written }, now);
            removals
        }
        None => data.map.change_expiry(key, version, deadline, now),
    };

    context.commit(data, version, now, change);
    store.feed.record_change("touch", context, version, &type_and_tags);
    store.counters.record_removals(removals);

    Some(version)
}

/// Reads an entry and restarts its TTL. Idempotent, so a retry needs no deduplication.
pub(super) fn get_and_touch(
    store: &CacheStore,
    context: &CommandContext<'_>,
    ttl: Duration,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let CommandContext { grant, key, .. } = *context;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let mut data = lock_for_deadline(store, &partition, key, &Condition::default(), now);

    context.ensure_serving(&data, now)?;
    let found = data.map.get(key, now);
    add(if found.is_some() { store.counters.hits.local() } else { store.counters.misses.local() }, 1);

    let Some(item) = found else { return Ok((encode(&CacheResponse::Got(None))?, data.last_version())) };

    let version = data.next_version(grant.epoch());
    let renewed = Item { version, deadline: now + ttl, ..item };
    let response = encode(&CacheResponse::Got(Some(found_entry(&renewed, now))));
    let response = response.map_err(rejection_based_on(&data, Some(item)))?;

    change_expiry(store, &mut data, context, Some(ttl), now);
    Ok((response, version))
}
