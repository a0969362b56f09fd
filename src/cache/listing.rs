//! What is asked of a whole partition at its owner: its keys page by page, how many there are, and that some are gone.
//!
//! Keys are listed in the order of a hash that is the same at every node, so that a page goes on at the next owner where the last one ended:
//! a key that is there throughout comes at least once.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::bans::Selector;
use super::change::Effect;
use super::command::{Answer, Position};
use super::execute::Encode;
use super::item::Item;
use super::map::KeyDigest;
use super::once::Outcome;
use super::partition::Partition;
use super::refused::Refused;
use super::store::{Store, ensure_serving, not_held};
use super::write::Write;
use crate::replica::Change;
use crate::service::{Grant, ServiceError};
use crate::types::{ErrorCode, PartitionId, Time, Version};

/// Entries looked at under one lock.
const LOOKED_AT_ONCE: usize = 1024;
/// Listings kept for the next page, and for how long.
const KEPT: usize = 8;
const KEPT_FOR: Duration = Duration::from_secs(30);
/// Of each partition, at every tick of the sweeper, while something is to be taken out.
const BANNED_PER_TICK: usize = 1024;
const BANNED_AT_ONCE: usize = 256;

/// The selected entries of a partition as its first page was asked for, in the order of their hashes.
struct Listing {
    id: u64,
    partition: PartitionId,
    used: Time,
    entries: Arc<Vec<(u64, KeyDigest)>>,
}

#[derive(Default)]
pub(super) struct Listings(Mutex<VecDeque<Listing>>);

impl Listings {
    fn find(&self, id: u64, partition: PartitionId, now: Time) -> Option<Selected> {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.retain(|listing| now.since(listing.used) < KEPT_FOR);
        let listing = kept.iter_mut().find(|listing| (listing.id, listing.partition) == (id, partition))?;
        listing.used = now;
        Some(Arc::clone(&listing.entries))
    }

    fn keep(&self, listing: Listing) {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.push_back(listing);
        if kept.len() > KEPT {
            kept.pop_front();
        }
    }

    /// Those that nobody asks for any more.
    pub(super) fn expire(&self, now: Time) {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        kept.retain(|listing| now.since(listing.used) < KEPT_FOR);
    }
}

/// What was selected of a partition, by the hashes of the keys.
type Selected = Arc<Vec<(u64, KeyDigest)>>;

impl Store {
    /// A page of keys behind this position, of at most so many entries and about so many bytes.
    pub(super) fn list(
        &self,
        grant: &Grant,
        selector: Selector<'_>,
        (after, limit, max_bytes): (Option<Position>, usize, usize),
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), ServiceError> {
        let (now, partition) = (self.clock().now(), self.owned(grant)?);
        let known = after.and_then(|at| Some((at.listing, self.listings.find(at.listing, grant.partition, now)?)));
        let (listing, entries) = known.map_or_else(|| self.selected(&partition, selector, now), Ok)?;
        let begin = after.map_or(0, |at| entries.partition_point(|(hash, _)| *hash <= at.hash));
        let (mut keys, mut bytes, mut last) = (Vec::new(), 0, None);
        let left = entries[begin..].chunks(LOOKED_AT_ONCE).flat_map(|chunk| {
            let held = partition.read();
            let live = |(hash, digest): &(u64, KeyDigest)| Some((*hash, held.map.peek(*digest, now)?.key.to_vec()));
            chunk.iter().filter_map(live).collect::<Vec<_>>()
        });
        // Those of one hash go together: a page begins behind it.
        for (hash, key) in left {
            let is_full = keys.len() >= limit || bytes >= max_bytes;
            if let Some(last) = last.filter(|last| is_full && hash != *last) {
                let next = Some(Position { hash: last, listing });
                return self.listed(&partition, &keys, next, encode);
            }
            bytes += key.len() + 4;
            keys.push(key);
            last = Some(hash);
        }
        self.listed(&partition, &keys, None, encode)
    }

    fn listed(
        &self,
        partition: &Partition,
        keys: &[Vec<u8>],
        next: Option<Position>,
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), ServiceError> {
        let version = partition.read().last_version();
        let keys = keys.iter().map(|key| super::command::Key(key)).collect();
        Ok((encode(&Answer::Listed { keys, next })?, version))
    }

    fn selected(
        &self,
        partition: &Partition,
        selector: Selector<'_>,
        now: Time,
    ) -> Result<(u64, Selected), ServiceError> {
        let mut entries = Vec::new();
        each(partition, now, |digest, item| {
            if selector.matches(item) {
                entries.push((xxh3_64(item.key), digest));
            }
        });
        entries.sort_unstable();
        let (id, entries) = (self.number(), Arc::new(entries));
        self.listings.keep(Listing { id, partition: partition.id, used: now, entries: Arc::clone(&entries) });
        Ok((id, entries))
    }

    /// How many live entries there are of these.
    pub(super) fn count(
        &self,
        grant: &Grant,
        selector: Selector<'_>,
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), ServiceError> {
        let (now, partition) = (self.clock().now(), self.owned(grant)?);
        let mut count = 0;
        each(&partition, now, |_, item| count += u64::from(selector.matches(item)));
        let version = partition.read().last_version();
        Ok((encode(&Answer::Counted(count))?, version))
    }

    /// What this selects is gone from now on, here and at the copies. How much that is does not matter: it is taken out later.
    pub(super) fn invalidate(
        &self,
        write: &Write<'_>,
        selector: Selector<'_>,
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), Refused> {
        let (grant, now) = (write.grant, self.clock().now());
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let mut held = partition.write();
        ensure_serving(&held, grant)?;
        let version = match write.executed_before(&held)? {
            Some((version, _)) => version,
            None if held.map.has_too_many_bans() => {
                let message = "not executed: too many invalidations are in progress; retry in a few seconds";
                return Err(ServiceError::new(ErrorCode::Overloaded, message).into());
            }
            None => {
                let version = held.next_version(grant.epoch());
                held.map.ban(selector, version);
                write.done(&mut held, version, now, Outcome::Lifetime, &Effect::Ban(selector));
                // What is being loaded may be of before.
                held.permits.invalidate(selector);
                self.feed.tell_invalidated(selector, write, version);
                version
            }
        };
        Ok((encode(&Answer::Stored { version, created: false })?, version))
    }

    /// What was written up to there to keys with this prefix is in the database behind them: the copies need not know it any more.
    pub(super) fn tell_arrived(
        &self,
        write: &Write<'_>,
        (prefix, upto): (&[u8], Version),
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), Refused> {
        let grant = write.grant;
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let mut held = partition.write();
        ensure_serving(&held, grant)?;
        held.outbox.arrived(prefix, upto);
        let version = held.next_version(grant.epoch());
        if let Some(log) = grant.log() {
            held.wrote(version);
            let body = Effect::Arrived { prefix, upto }.encode(None, None);
            log.append(Change { version, made: self.clock().now(), body });
        }
        Ok((encode(&Answer::Stored { version, created: false })?, version))
    }

    /// Takes out some of what was invalidated.
    pub(super) fn sweep_banned(&self, partition: &Partition, now: Time) {
        for _ in 0..BANNED_PER_TICK / BANNED_AT_ONCE {
            let map = &mut partition.write().map;
            let before = map.len();
            // A walk that frees nothing is in no hurry, and leaves the processor to requests.
            if map.sweep_banned(now, BANNED_AT_ONCE) == 0 || map.len() == before && !map.has_many_bans() {
                return;
            }
        }
    }
}

/// Looks at all live entries, a few under one lock.
fn each(partition: &Partition, now: Time, mut look: impl FnMut(KeyDigest, &Item<'_>)) {
    let digests = partition.read().map.digests();
    for some in digests.chunks(LOOKED_AT_ONCE) {
        let held = partition.read();
        for digest in some {
            if let Some(item) = held.map.peek(*digest, now) {
                look(*digest, &item);
            }
        }
    }
}
