//! Partition-wide commands at the owner: paginated listing, counting and invalidation.
//!
//! Keys are listed in the order of a hash that is the same on every node, so a listing can resume at a new owner. A key
//! that exists throughout a listing is returned at least once.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::bans::Selector;
use super::change::Effect;
use super::command::{CacheResponse, ListCursor};
use super::execute::Encode;
use super::item::Item;
use super::map::KeyDigest;
use super::once::DedupOutcome;
use super::partition::Partition;
use super::refused::RejectedRequest;
use super::store::{CacheStore, ensure_serving, not_held};
use super::write::Write;
use crate::replica::Change;
use crate::service::{Grant, ServiceError};
use crate::types::{ErrorCode, PartitionId, Time, Version};

/// Entries scanned per lock acquisition.
const SCAN_BATCH_ENTRIES: usize = 1024;
/// Maximum number of listings cached for their next page.
const MAX_CACHED_LISTINGS: usize = 8;
const LISTING_TTL: Duration = Duration::from_secs(30);
/// Maximum entries of a partition that one sweeper tick checks against invalidations.
const SWEEP_ENTRIES_PER_TICK: usize = 1024;
const SWEEP_BATCH_ENTRIES: usize = 256;

/// The entries that matched when the first page was requested, in hash order.
struct CachedListing {
    id: u64,
    partition: PartitionId,
    last_used: Time,
    entries: Arc<Vec<(u64, KeyDigest)>>,
}

#[derive(Default)]
pub(super) struct Listings(Mutex<VecDeque<CachedListing>>);

impl Listings {
    fn find(&self, id: u64, partition: PartitionId, now: Time) -> Option<Selected> {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.retain(|listing| now.since(listing.last_used) < LISTING_TTL);
        let listing = kept.iter_mut().find(|listing| (listing.id, listing.partition) == (id, partition))?;
        listing.last_used = now;
        Some(Arc::clone(&listing.entries))
    }

    fn insert(&self, listing: CachedListing) {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.push_back(listing);
        if kept.len() > MAX_CACHED_LISTINGS {
            kept.pop_front();
        }
    }

    /// Drops idle listings.
    pub(super) fn expire(&self, now: Time) {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.retain(|listing| now.since(listing.last_used) < LISTING_TTL);
    }
}

/// A partition's matching entries, sorted by key hash.
type Selected = Arc<Vec<(u64, KeyDigest)>>;

impl CacheStore {
    /// Returns the page of keys after the cursor, limited to about `limit` keys and `max_bytes`.
    pub(super) fn list(
        &self,
        grant: &Grant,
        selector: Selector<'_>,
        after: Option<ListCursor>,
        limit: usize,
        max_bytes: usize,
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), ServiceError> {
        let (now, partition) = (self.clock().now(), self.owned(grant)?);
        let known = after.and_then(|at| Some((at.listing, self.listings.find(at.listing, grant.partition, now)?)));
        let (listing, entries) = known.map_or_else(|| self.start_listing(&partition, selector, now), Ok)?;
        let begin = after.map_or(0, |at| entries.partition_point(|(hash, _)| *hash <= at.hash));
        let (mut keys, mut bytes, mut last) = (Vec::new(), 0, None);
        let left = entries[begin..].chunks(SCAN_BATCH_ENTRIES).flat_map(|chunk| {
            let held = partition.read();
            let live = |(hash, digest): &(u64, KeyDigest)| Some((*hash, held.map.peek(*digest, now)?.key.to_vec()));
            chunk.iter().filter_map(live).collect::<Vec<_>>()
        });
        // Keys with equal hashes must share a page, because the next page starts after that hash.
        for (hash, key) in left {
            let is_full = keys.len() >= limit || bytes >= max_bytes;
            if let Some(last) = last.filter(|last| is_full && hash != *last) {
                let next = Some(ListCursor { hash: last, listing });
                return self.encode_page(&partition, &keys, next, encode);
            }
            bytes += key.len() + 4;
            keys.push(key);
            last = Some(hash);
        }
        self.encode_page(&partition, &keys, None, encode)
    }

    fn encode_page(
        &self,
        partition: &Partition,
        keys: &[Vec<u8>],
        next: Option<ListCursor>,
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), ServiceError> {
        let version = partition.read().last_version();
        let keys = keys.iter().map(|key| super::command::WireKey(key)).collect();
        Ok((encode(&CacheResponse::Listed { keys, next })?, version))
    }

    fn start_listing(
        &self,
        partition: &Partition,
        selector: Selector<'_>,
        now: Time,
    ) -> Result<(u64, Selected), ServiceError> {
        let mut entries = Vec::new();
        for_each_live(partition, now, |digest, item| {
            if selector.matches(item) {
                entries.push((xxh3_64(item.key), digest));
            }
        });
        entries.sort_unstable();
        let (id, entries) = (self.random_u64(), Arc::new(entries));
        self.listings.insert(CachedListing {
            id,
            partition: partition.id,
            last_used: now,
            entries: Arc::clone(&entries),
        });
        Ok((id, entries))
    }

    /// Counts the live entries that match `selector`.
    pub(super) fn count(
        &self,
        grant: &Grant,
        selector: Selector<'_>,
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), ServiceError> {
        let (now, partition) = (self.clock().now(), self.owned(grant)?);
        let mut count = 0;
        for_each_live(&partition, now, |_, item| count += u64::from(selector.matches(item)));
        let version = partition.read().last_version();
        Ok((encode(&CacheResponse::Counted(count))?, version))
    }

    /// Invalidates the matching entries here and on the replicas. The cost is independent of their number, because the
    /// sweeper removes them later.
    pub(super) fn invalidate(
        &self,
        write: &Write<'_>,
        selector: Selector<'_>,
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), RejectedRequest> {
        let (grant, now) = (write.grant, self.clock().now());
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let mut held = partition.write();
        ensure_serving(&held, grant)?;
        let version = match write.executed_before(&held)? {
            Some((version, _)) => version,
            None if held.map.has_too_many_invalidations() => {
                let message = "not executed: too many invalidations are in progress; retry in a few seconds";
                return Err(ServiceError::new(ErrorCode::Overloaded, message).into());
            }
            None => {
                let version = held.next_version(grant.epoch());
                held.map.invalidate(selector, version);
                write.done(&mut held, version, now, DedupOutcome::Lifetime, &Effect::Invalidate(selector));
                // A load in flight may have read its value before the invalidation.
                held.permits.invalidate(selector);
                self.feed.record_invalidation(selector, write, version);
                version
            }
        };
        Ok((encode(&CacheResponse::Stored { version, created: false })?, version))
    }

    /// Records that the backing database has this prefix's writes up to `upto`, so that the replicas can drop them from
    /// their outboxes.
    pub(super) fn record_flushed(
        &self,
        write: &Write<'_>,
        (prefix, upto): (&[u8], Version),
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), RejectedRequest> {
        let grant = write.grant;
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let mut held = partition.write();
        ensure_serving(&held, grant)?;
        held.outbox.mark_flushed(prefix, upto);
        let version = held.next_version(grant.epoch());
        if let Some(log) = grant.log() {
            held.wrote(version);
            let body = Effect::Flushed { prefix, upto }.encode(None, None);
            log.append(Change { version, made: self.clock().now(), body });
        }
        Ok((encode(&CacheResponse::Stored { version, created: false })?, version))
    }

    /// Removes a bounded number of invalidated entries.
    pub(super) fn sweep_invalidated(&self, partition: &Partition, now: Time) {
        for _ in 0..SWEEP_ENTRIES_PER_TICK / SWEEP_BATCH_ENTRIES {
            let map = &mut partition.write().map;
            let before = map.len();
            // A pass that frees nothing is not urgent, so leave the CPU to requests.
            if map.sweep_invalidated(now, SWEEP_BATCH_ENTRIES) == 0
                || map.len() == before && !map.has_many_invalidations()
            {
                return;
            }
        }
    }
}

/// Visits all live entries, releasing the lock between batches.
fn for_each_live(partition: &Partition, now: Time, mut visit: impl FnMut(KeyDigest, &Item<'_>)) {
    let digests = partition.read().map.digests();
    for some in digests.chunks(SCAN_BATCH_ENTRIES) {
        let held = partition.read();
        for digest in some {
            if let Some(item) = held.map.peek(*digest, now) {
                visit(*digest, &item);
            }
        }
    }
}
