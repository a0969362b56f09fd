//! Read-only commands at the owner: key lookups, hot keys and the recent writes that near caches poll for.

use bytes::Bytes;

use super::context::Write;
use super::store::CacheStore;
use crate::cache::model::item::Item;
use crate::cache::protocol::command::{CacheResponse, Encode, HotKeyRate, WireKey};
use crate::cache::storage::partition::ensure_serving;
use crate::cache::storage::stats::add;
use crate::service::{Grant, ServiceError};
use crate::types::{Time, Version};

/// Reads the key's live entry, if any, and calls `answer` on it under the lock. Also returns the version that the
/// response depends on: the entry's, or the partition's last write if there is no entry.
pub(super) fn get<T>(
    store: &CacheStore,
    write: &Write<'_>,
    answer: impl FnOnce(Option<Item<'_>>, Time) -> T,
) -> Result<(T, Version), ServiceError> {
    let (Write { grant, key, .. }, now) = (*write, store.now());
    let partition = store.partition_for(grant)?;
    let held = partition.read();
    write.ensure_serving(&held, now)?;
    let found = held.map.get(key, now);
    add(if found.is_some() { store.counters.hits.local() } else { store.counters.misses.local() }, 1);
    store.notes.read(grant.partition, key, found.is_some(), now);
    let version = found.map_or(held.last_version(), |item| item.version);
    Ok((answer(found, now), version))
}

/// Like [`get`], but affects neither the statistics nor the eviction order.
pub(super) fn inspect<T>(
    store: &CacheStore,
    write: &Write<'_>,
    answer: impl FnOnce(Option<Item<'_>>, Time) -> T,
) -> Result<(T, Version), ServiceError> {
    let (Write { grant, key, .. }, now) = (*write, store.now());
    let partition = store.partition_for(grant)?;
    let held = partition.read();
    write.ensure_serving(&held, now)?;
    let found = held.map.look(key, now);
    let version = found.map_or(held.last_version(), |item| item.version);
    Ok((answer(found, now), version))
}

pub(super) fn hot_keys(
    store: &CacheStore,
    grant: &Grant,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), ServiceError> {
    let partition = store.partition_for(grant)?;
    let held = partition.read();
    ensure_serving(&held, grant)?;
    let version = held.last_version();
    drop(held);
    let hot = store.hot.for_partition(grant.partition, store.now());
    let hot = hot.iter().map(|(key, per_second)| HotKeyRate { key: WireKey(key), per_second: *per_second }).collect();
    Ok((encode(&CacheResponse::Hot(hot))?, version))
}

/// Returns the keys written to a partition since `position`, and the current position.
pub(super) fn changes_since(
    store: &CacheStore,
    grant: &Grant,
    position: Option<Version>,
) -> Result<(Option<Vec<u64>>, Version), ServiceError> {
    let partition = store.partition_for(grant)?;
    let mut held = partition.write();
    ensure_serving(&held, grant)?;
    Ok(held.changes_since(position, store.now()))
}
