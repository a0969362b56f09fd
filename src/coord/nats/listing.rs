//! Collects the *listing*, the initial state that a feed (one JetStream consumer per key filter) delivers, and decides
//! when it is complete despite concurrent writes.
//!
//! Consumers start with the last write of each key. A key rewritten before its turn arrives later, behind writes of new
//! keys, and the server's pending count skips it. Completion is therefore detected by counting distinct keys.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use super::feed::Delivery;
use crate::coord::store::Revision;
use crate::types::covers;

/// How long to wait for missing initial keys once newer writes arrive. They may be rewritten continually, or have been
/// purged.
const LATE_KEYS_WAIT: Duration = Duration::from_millis(250);

/// The last write of each key.
pub(super) struct FeedListing {
    deliveries: HashMap<String, Delivery>,
    consumers: Vec<FilterProgress>,
    /// The stream's last revision before the consumers were created.
    head: Revision,
}

/// The messages that one consumer must deliver before the listing is complete.
pub(super) struct ExpectedKeys {
    pub(super) filter: String,
    /// Number of keys that match the filter.
    pub(super) count: u64,
    /// The stream's last revision, if the consumer is on the stream leader.
    pub(super) leader_revision: Option<Revision>,
}

/// Progress of one consumer.
struct FilterProgress {
    filter: String,
    /// Number of initial keys not yet received.
    missing_keys: u64,
    /// Revision of the last write received.
    last_revision: Revision,
    /// The stream's last revision, if the consumer is on the stream leader. Other servers may lag.
    leader_revision: Option<Revision>,
    /// When the first write newer than `head` arrived.
    late_since: Option<Instant>,
    /// No key is missing, or the missing ones were purged.
    complete: bool,
}

impl FeedListing {
    /// Takes the expected keys of each consumer. `head` is the last revision before the consumers were created.
    pub(super) fn new(expected: impl Iterator<Item = ExpectedKeys>, head: Revision) -> Self {
        let progress = |ExpectedKeys { filter, count: missing_keys, leader_revision }| FilterProgress {
            filter,
            missing_keys,
            last_revision: Revision::NONE,
            leader_revision,
            late_since: None,
            complete: missing_keys == 0,
        };

        Self { deliveries: HashMap::new(), consumers: expected.map(progress).collect(), head }
    }

    pub(super) fn add(&mut self, consumer: usize, delivery: Delivery, now: Instant) {
        let progress = &mut self.consumers[consumer];
        progress.last_revision = delivery.entry.revision;

        if progress.last_revision > self.head {
            progress.late_since.get_or_insert(now);
        }

        if self.deliveries.insert(delivery.entry.key.clone(), delivery).is_none() {
            progress.missing_keys = progress.missing_keys.saturating_sub(1);
            progress.complete |= progress.missing_keys == 0;
        }
    }

    /// Records that a consumer has nothing more to deliver for now.
    pub(super) fn mark_complete(&mut self, consumer: usize) {
        self.consumers[consumer].complete = true;
    }

    pub(super) fn is_complete(&self, now: Instant) -> bool {
        let waited = |progress: &FilterProgress| progress.late_since.is_some_and(|since| now - since >= LATE_KEYS_WAIT);
        self.consumers.iter().all(|progress| progress.complete || waited(progress))
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.deliveries.retain(|key, _| keep(key));
    }

    pub(super) fn get(&self, key: &str) -> Option<&Delivery> {
        self.deliveries.get(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Delivery> {
        self.deliveries.values()
    }

    /// The revision up to which the listing is known to be complete for the filter that matches `key`. If `key` was
    /// written at or before it and is not listed, it was removed. `Revision::NONE` if nothing is proved.
    pub(super) fn complete_up_to(&self, key: &str) -> Revision {
        let progress = self.consumers.iter().find(|progress| progress.complete && covers(&progress.filter, key));
        progress.map_or(Revision::NONE, |progress| progress.leader_revision.unwrap_or(progress.last_revision))
    }

    pub(super) fn into_deliveries(self) -> impl Iterator<Item = Delivery> {
        self.deliveries.into_values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coord::store::Entry;

    fn delivery(key: &str, revision: u64) -> Delivery {
        let entry = Entry { key: key.to_owned(), value: None, revision: Revision(revision) };
        Delivery { entry, published_nanos: 0 }
    }

    fn listing(keys: u64) -> FeedListing {
        let expected = ExpectedKeys { filter: "own.*".to_owned(), count: keys, leader_revision: Some(Revision(9)) };
        FeedListing::new(std::iter::once(expected), Revision(9))
    }

    #[test]
    fn a_key_rewritten_during_the_listing_is_awaited() {
        let mut listing = listing(3);
        let now = Instant::now();
        for (key, revision) in [("own.1", 3), ("own.2", 8), ("own.2", 10), ("own.2", 11)] {
            listing.add(0, delivery(key, revision), now);
            assert!(!listing.is_complete(now), "own.3 is missing after {key} at {revision}");
        }

        assert_eq!(listing.complete_up_to("own.3"), Revision::NONE, "nothing is proved yet");
        listing.add(0, delivery("own.3", 12), now);
        assert!(listing.is_complete(now));
        assert_eq!((listing.complete_up_to("own.7"), listing.complete_up_to("lease.7")), (Revision(9), Revision::NONE));
    }

    #[test]
    fn a_missing_key_times_out_and_counts_as_removed_only_once_the_consumer_is_idle() {
        let mut listing = listing(2);
        let now = Instant::now();
        listing.add(0, delivery("own.1", 10), now);
        assert!(!listing.is_complete(now) && listing.is_complete(now + LATE_KEYS_WAIT));
        assert_eq!(listing.complete_up_to("own.2"), Revision::NONE);

        listing.mark_complete(0);
        assert_eq!(listing.complete_up_to("own.2"), Revision(9));
    }
}
