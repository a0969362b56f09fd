//! TTL changes: touch, persist and sliding expiry. The owner executes each as a write under the partition's lock.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;

use super::context::Write;
use super::store::CacheStore;
use super::writes::{check_condition, rejection_based_on};
use crate::cache::model::condition::Condition;
use crate::cache::model::encoding::nanos;
use crate::cache::model::item::{Item, LIFETIME_MAX_BYTES, NEVER, deadline};
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::model::tags::{SLIDING, tags_of, with_tag, without_tag};
use crate::cache::protocol::command::{CacheResponse, Encode, found_entry};
use crate::cache::storage::change::Effect;
use crate::cache::storage::dedup::DedupOutcome;
use crate::cache::storage::partition::PartitionData;
use crate::cache::storage::stats::add;
use crate::service::ServiceError;
use crate::types::{Time, Version};

/// A renewal is a write, so it happens only after this fraction (1/n) of the TTL has passed, not on every read.
const RENEWAL_DIVISOR: u32 = 10;

impl Write<'_> {
    fn sliding_ttl(&self) -> Option<Duration> {
        self.grant.log()?.sliding_ttl()
    }

    /// Adds the sliding tag if the value has no TTL and the ring's default TTL slides; otherwise removes the tag.
    pub(super) fn stored_type<'t>(&self, given: &'t [u8], ttl_ms: Option<u64>) -> Result<Cow<'t, [u8]>, ServiceError> {
        Ok(match ttl_ms {
            None if self.sliding_ttl().is_some() => with_tag(given, SLIDING)?.into(),
            _ => without_tag(given, SLIDING).map_or(given.into(), Cow::from),
        })
    }
}

/// Renews a sliding entry before a read. Skipped without a valid lease, when a node must make no writes of its own.
pub(super) fn slide(store: &CacheStore, read: &Write<'_>) {
    let Some(ttl) = read.sliding_ttl().filter(|_| read.grant.is_current()) else { return };
    let (Some(partition), now) = (store.partition(read.grant.partition), store.now()) else { return };
    let is_due = |held: &PartitionData| {
        let sliding = held.map.look(read.key, now).filter(|item| tags_of(item.content_type).any(|tag| tag == SLIDING));
        sliding.and_then(|item| item.remaining(now)).is_some_and(|left| left < ttl - ttl / RENEWAL_DIVISOR)
    };
    if !is_due(&partition.read()) {
        return;
    }
    let mut held = partition.write();
    if is_due(&held) && read.ensure_serving(&held, now).is_ok() {
        write_lifetime(store, &mut held, &Write { dedup_key: None, ..*read }, Some(ttl), None, now);
    }
}

/// Sets an entry's TTL from now, or removes it, if the condition holds. The value and age are unchanged. Returns
/// the entry's resulting version (`None` if there is no entry) and the version that the response depends on.
pub(super) fn set_ttl(
    store: &CacheStore,
    write: &Write<'_>,
    ttl: Option<Duration>,
    condition: &Condition,
) -> Result<(Option<Version>, Version), RejectedRequest> {
    let (Write { grant, key, .. }, now) = (*write, store.now());
    let partition = store.partition_for(grant)?;
    if ttl.is_some() {
        store.prepare_room(&partition, LIFETIME_MAX_BYTES, now);
    }
    let mut held = partition.write();
    write.ensure_serving(&held, now)?;
    match write.executed_before(&held)? {
        Some((version, DedupOutcome::Nothing { entry })) => return Ok((entry, version)),
        Some((version, _)) => return Ok((Some(version), version)),
        None => {}
    }
    let Some(item) = held.map.look(key, now) else {
        let upto = write.changed_nothing(&mut held, now, None);
        return Ok((None, upto.unwrap_or(held.last_version())));
    };
    let (found, has_none) = (item.version, item.deadline == NEVER);
    check_condition(&held, condition, Some(found))?;
    if ttl.is_none() && has_none {
        let upto = write.changed_nothing(&mut held, now, Some(found));
        return Ok((Some(found), upto.unwrap_or(found)));
    }
    let version = change_lifetime(store, &mut held, write, ttl, now);
    Ok((version, version.unwrap_or(found)))
}

/// Changes a live entry's expiry and returns the version of that write.
fn change_lifetime(
    store: &CacheStore,
    held: &mut PartitionData,
    write: &Write<'_>,
    ttl: Option<Duration>,
    now: Time,
) -> Option<Version> {
    // An explicit TTL stops the entry from sliding.
    let fixed = without_tag(held.map.look(write.key, now)?.content_type, SLIDING);
    write_lifetime(store, held, write, ttl, fixed.as_deref(), now)
}

/// Writes the new expiry, and replaces the stored content type if `retyped` is given.
fn write_lifetime(
    store: &CacheStore,
    held: &mut PartitionData,
    write: &Write<'_>,
    ttl: Option<Duration>,
    retyped: Option<&[u8]>,
    now: Time,
) -> Option<Version> {
    let Item { key, value, content_type, written, .. } = held.map.look(write.key, now)?;
    let content_type = retyped.unwrap_or(content_type);
    // Replicate the whole entry, so that it is restored on a replica where it has already expired.
    let effect = Effect::Set { key, value, content_type, ttl_ns: ttl.map(nanos), age_ns: nanos(written.age(now)) };
    let change = write.prepare(DedupOutcome::Lifetime, &effect);
    let tags = if store.feed.is_watched() { content_type.to_vec() } else { Vec::new() };
    let version = held.next_version(write.grant.epoch());
    let (key, deadline) = (write.key, deadline(ttl, now));
    let gone = match retyped {
        Some(content_type) => {
            let value = &value.to_vec();
            held.map.insert(&Item { key, value, content_type, version, deadline, written }, now).0
        }
        None => held.map.change_lifetime(key, version, deadline, now),
    };
    write.commit(held, version, now, change);
    store.feed.record_change("touch", write, version, &tags);
    store.counters.gone(gone);
    Some(version)
}

/// Reads an entry and restarts its TTL. Idempotent, so it needs no request ID.
pub(super) fn get_and_touch(
    store: &CacheStore,
    write: &Write<'_>,
    ttl: Duration,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let (Write { grant, key, .. }, now) = (*write, store.now());
    let partition = store.partition_for(grant)?;
    store.prepare_room(&partition, LIFETIME_MAX_BYTES, now);
    let mut held = partition.write();
    write.ensure_serving(&held, now)?;
    let found = held.map.get(key, now);
    add(if found.is_some() { store.counters.hits.local() } else { store.counters.misses.local() }, 1);
    let Some(item) = found else { return Ok((encode(&CacheResponse::Got(None))?, held.last_version())) };
    let version = held.next_version(grant.epoch());
    let renewed = Item { version, deadline: now + ttl, ..item };
    let answer = encode(&CacheResponse::Got(Some(found_entry(&renewed, now))));
    let answer = answer.map_err(rejection_based_on(&held, Some(item)))?;
    change_lifetime(store, &mut held, write, Some(ttl), now);
    Ok((answer, version))
}
