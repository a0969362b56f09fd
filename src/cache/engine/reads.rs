//! Read-only commands at the owner: key lookups, hot keys and the recent writes that near caches poll for.

use bytes::Bytes;

use super::context::CommandContext;
use super::store::CacheStore;
use crate::cache::model::item::Item;
use crate::cache::protocol::command::{CacheResponse, Encode, HotKeyRate, WireKey};
use crate::cache::storage::partition::ensure_serving;
use crate::cache::storage::stats::add;
use crate::service::{Grant, ServiceError};
use crate::types::{Time, Version};

/// Reads the key's live entry, if any, and calls `respond` on it under the lock. Also returns the version that the
/// response depends on: the entry's, or the partition's last write if there is no entry.
#[inline(always)]
pub(super) fn get<T>(
    store: &CacheStore,
    context: &CommandContext<'_>,
    respond: impl FnOnce(Option<Item<'_>>, Time) -> T,
) -> Result<(T, Version), ServiceError> {
    let CommandContext { grant, key, .. } = *context;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let data = partition.read();

    ensure_serving(&data, grant)?;

    let found = data.map.get(key, now);
    context.ensure_loaded(&data, found.as_ref(), now)?;

    add(if found.is_some() { store.counters.hits.local() } else { store.counters.misses.local() }, 1);
    store.journal.sample_read(grant.partition, found.is_some(), now);

    let version = found.map_or(data.last_version(), |item| item.version);
    Ok((respond(found, now), version))
}

/// Like [`get`], but affects neither the statistics nor the eviction order.
pub(super) fn inspect<T>(
    store: &CacheStore,
    context: &CommandContext<'_>,
    respond: impl FnOnce(Option<Item<'_>>, Time) -> T,
) -> Result<(T, Version), ServiceError> {
    let CommandContext { grant, key, .. } = *context;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let data = partition.read();

    context.ensure_serving(&data, now)?;
    let found = data.map.peek_key(key, now);
    let version = found.map_or(data.last_version(), |item| item.version);

    Ok((respond(found, now), version))
}

/// Delays the entry's eviction as a read does, and returns whether it exists. The replica has counted the hit.
pub(super) fn mark_used(store: &CacheStore, context: &CommandContext<'_>) -> Result<(bool, Version), ServiceError> {
    let now = store.now();
    let partition = store.partition_for(context.grant)?;
    let data = partition.read();
    context.ensure_serving(&data, now)?;

    Ok((data.map.get(context.key, now).is_some(), data.last_version()))
}

pub(super) fn hot_keys(
    store: &CacheStore,
    grant: &Grant,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), ServiceError> {
    let partition = store.partition_for(grant)?;
    let data = partition.read();
    ensure_serving(&data, grant)?;

    let version = data.last_version();
    drop(data);

    let hot = store.hot_keys.for_partition(grant.partition, store.now());
    let hot = hot.iter().map(|(key, per_second)| HotKeyRate { key: WireKey(key), per_second: *per_second }).collect();
    Ok((encode(&CacheResponse::Hot(hot))?, version))
}

/// Returns the hashes of the keys written to a partition after version `since`, or `None` if they are unknown, and the
/// version of its last write.
pub(super) fn changes_since(
    store: &CacheStore,
    grant: &Grant,
    since: Option<Version>,
) -> Result<(Option<Vec<u64>>, Version), ServiceError> {
    let partition = store.partition_for(grant)?;
    let mut data = partition.write();
    ensure_serving(&data, grant)?;

    Ok(data.changes_since(since, store.now()))
}
