//! Caches the sorted entries of a paginated listing between its pages.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::cache::model::hashing::KeyDigest;
use crate::service::Grant;
use crate::types::{FencingToken, PartitionId, Time};

/// Maximum number of listings cached for their next page.
const MAX_CACHED_LISTINGS: usize = 8;

/// How long a listing stays cached after its last use.
const LISTING_TTL: Duration = Duration::from_secs(30);

/// A partition's matching entries, as pairs of key hash and digest, sorted by hash.
pub(in crate::cache) type ListingEntries = Arc<Vec<(u64, KeyDigest)>>;

/// The entries that matched when the first page was requested, in hash order.
pub(in crate::cache) struct CachedListing {
    pub(in crate::cache) id: u64,
    pub(in crate::cache) partition: PartitionId,
    /// The digests are valid only within one grant, because a partition that returns may have been rebuilt.
    pub(in crate::cache) token: FencingToken,
    pub(in crate::cache) last_used: Time,
    pub(in crate::cache) entries: ListingEntries,
}

#[derive(Default)]
pub(in crate::cache) struct ListingCache(Mutex<VecDeque<CachedListing>>);

impl ListingCache {
    pub(in crate::cache) fn find(&self, id: u64, grant: &Grant, now: Time) -> Option<ListingEntries> {
        let mut listings = self.0.lock();
        listings.retain(|listing| now.since(listing.last_used) < LISTING_TTL);

        let listing = listings
            .iter_mut()
            .find(|listing| (listing.id, listing.partition, &listing.token) == (id, grant.partition, &grant.token))?;

        listing.last_used = now;
        Some(Arc::clone(&listing.entries))
    }

    pub(in crate::cache) fn insert(&self, listing: CachedListing) {
        let mut listings = self.0.lock();
        listings.push_back(listing);

        if listings.len() > MAX_CACHED_LISTINGS {
            listings.pop_front();
        }
    }

    /// Drops idle listings.
    pub(in crate::cache) fn expire(&self, now: Time) {
        let mut listings = self.0.lock();
        listings.retain(|listing| now.since(listing.last_used) < LISTING_TTL);
    }
}
