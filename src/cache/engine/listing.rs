//! Partition-wide commands at the owner: paginated listing, counting and invalidation.
//!
//! Keys are listed in the order of a hash that is the same on every node, so a listing can resume at a new owner. A key
//! that exists throughout a listing is returned at least once.
//!
//! The first page scans the partition and caches the sorted result as a *listing*. A cursor holds that listing's ID and
//! the last hash returned. If the listing is no longer cached, the partition is scanned again.

use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::context::CommandContext;
use super::store::CacheStore;
use crate::cache::model::hashing::KeyDigest;
use crate::cache::model::item::Item;
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::model::selector::Selector;
use crate::cache::protocol::command::{CacheResponse, Encode, ListCursor, WireKey};
use crate::cache::storage::change::Effect;
use crate::cache::storage::dedup::DedupOutcome;
use crate::cache::storage::listing_cache::{CachedListing, ListingEntries};
use crate::cache::storage::partition::{Partition, ensure_serving};
use crate::service::{Grant, ServiceError};
use crate::types::{ErrorCode, Time, Version};

/// Entries scanned per lock acquisition.
const SCAN_BATCH_ENTRIES: usize = 1024;

/// Returns the page of keys after the cursor, limited to about `limit` keys and `max_bytes`.
pub(super) fn list(
    store: &CacheStore,
    grant: &Grant,
    selector: Selector<'_>,
    after: Option<ListCursor>,
    limit: usize,
    max_bytes: usize,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), ServiceError> {
    let now = store.now();
    let partition = store.owned(grant)?;
    let (listing, entries, start) = resume_listing(store, grant, &partition, selector, after, now);
    let mut keys = Vec::new();
    let mut bytes = 0;
    let mut last_hash = None;

    let remaining = entries[start..].chunks(SCAN_BATCH_ENTRIES).flat_map(|chunk| {
        let data = partition.read();
        let live = |(hash, digest): &(u64, KeyDigest)| {
            // The digest of a removed entry may since have been given to another key.
            let item = data.map.peek(*digest, now).filter(|item| selector.matches(item))?;
            Some((*hash, item.key.to_vec()))
        };

        chunk.iter().filter_map(live).collect::<Vec<_>>()
    });

    // Keys with equal hashes must share a page, because the next page starts after that hash.
    for (hash, key) in remaining {
        let is_full = keys.len() >= limit || bytes >= max_bytes;
        if let Some(last_hash) = last_hash.filter(|last_hash| is_full && hash != *last_hash) {
            let next = Some(ListCursor { hash: last_hash, listing });
            return encode_page(&partition, &keys, next, encode);
        }

        // Allow for the key's length prefix.
        bytes += key.len() + 4;
        keys.push(key);
        last_hash = Some(hash);
    }

    encode_page(&partition, &keys, None, encode)
}

fn encode_page(
    partition: &Partition,
    keys: &[Vec<u8>],
    next: Option<ListCursor>,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), ServiceError> {
    let version = partition.read().last_version();
    let keys = keys.iter().map(|key| WireKey(key)).collect();
    Ok((encode(&CacheResponse::Listed { keys, next })?, version))
}

/// Returns the ID and the entries of the cursor's listing, or of a new one, and the index of the first entry after the
/// cursor.
pub(super) fn resume_listing(
    store: &CacheStore,
    grant: &Grant,
    partition: &Partition,
    selector: Selector<'_>,
    after: Option<ListCursor>,
    now: Time,
) -> (u64, ListingEntries, usize) {
    let cached = after.and_then(|cursor| Some((cursor.listing, store.listings.find(cursor.listing, grant, now)?)));
    let (listing, entries) = cached.unwrap_or_else(|| start_listing(store, grant, partition, selector, now));
    let start = after.map_or(0, |cursor| entries.partition_point(|(hash, _)| *hash <= cursor.hash));

    (listing, entries, start)
}

/// Scans the partition, caches the matching entries, and returns them with the new listing's ID.
fn start_listing(
    store: &CacheStore,
    grant: &Grant,
    partition: &Partition,
    selector: Selector<'_>,
    now: Time,
) -> (u64, ListingEntries) {
    let mut entries = Vec::new();
    for_each_live(partition, now, |digest, item| {
        if selector.matches(item) {
            entries.push((xxh3_64(item.key), digest));
        }
    });

    entries.sort_unstable();
    let id = store.random_u64();
    let entries = Arc::new(entries);

    store.listings.insert(CachedListing {
        id,
        partition: partition.id,
        token: grant.token.clone(),
        last_used: now,
        entries: Arc::clone(&entries),
    });

    (id, entries)
}

/// Counts the live entries that match `selector`.
pub(super) fn count(
    store: &CacheStore,
    grant: &Grant,
    selector: Selector<'_>,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), ServiceError> {
    let now = store.now();
    let partition = store.owned(grant)?;
    let mut count = 0;

    for_each_live(&partition, now, |_, item| count += u64::from(selector.matches(item)));
    let version = partition.read().last_version();
    Ok((encode(&CacheResponse::Counted(count))?, version))
}

/// Invalidates the matching entries here and on the replicas. The cost is independent of the number of entries: only
/// the selector is recorded, lookups ignore what it covers, and the sweeper removes those entries later.
pub(super) fn invalidate(
    store: &CacheStore,
    context: &CommandContext<'_>,
    selector: Selector<'_>,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let grant = context.grant;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let mut data = partition.write();

    ensure_serving(&data, grant)?;
    let version = match context.recorded_outcome(&data)? {
        Some((version, _)) => version,
        None if data.map.has_too_many_invalidations() => {
            let message = "too many invalidations are in progress; retry in a few seconds";
            return Err(ServiceError::not_executed(ErrorCode::Overloaded, message).into());
        }
        None => {
            let version = data.next_version(grant.epoch());
            data.map.invalidate(selector, version);
            context.finish(&mut data, version, now, DedupOutcome::Lifetime, &Effect::Invalidate(selector));

            // Revoke the affected load permits, because a load in flight may have read its value before the
            // invalidation.
            data.permits.invalidate(selector);
            store.feed.record_invalidation(selector, context, version);
            version
        }
    };

    Ok((encode(&CacheResponse::Stored { version, created: false })?, version))
}

/// Visits all live entries, releasing the lock between batches.
pub(super) fn for_each_live(partition: &Partition, now: Time, mut visit: impl FnMut(KeyDigest, &Item<'_>)) {
    let digests = partition.read().map.digests();
    for batch in digests.chunks(SCAN_BATCH_ENTRIES) {
        let data = partition.read();
        for digest in batch {
            if let Some(item) = data.map.peek(*digest, now) {
                visit(*digest, &item);
            }
        }
    }
}
