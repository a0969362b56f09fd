//! Collects the initial state of a feed, and decides when it is complete despite concurrent writes.
//!
//! Consumers start with the last write of each key. A key rewritten before its turn arrives later, behind writes of new
//! keys, and the server's pending count skips it. Completion is therefore detected by counting distinct keys.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use super::feed::Delivery;
use crate::coord::store::Revision;

/// How long to wait for missing initial keys once newer writes arrive. They may be rewritten continually, or have been
/// purged.
const LATE_KEYS_WAIT: Duration = Duration::from_millis(250);

/// The last write of each key.
pub(super) struct FeedListing {
    found: HashMap<String, Delivery>,
    parts: Vec<FilterProgress>,
    head: Revision,
}

/// What one consumer must deliver before the listing is complete.
pub(super) struct ExpectedKeys {
    pub(super) filter: String,
    /// Number of keys that match the filter.
    pub(super) count: u64,
    /// The stream's last revision, if the consumer is on the stream leader.
    pub(super) leader_at: Option<Revision>,
}

/// Progress of one consumer.
struct FilterProgress {
    filter: String,
    /// Number of initial keys not yet received.
    missing: u64,
    last: Revision,
    /// The stream's last revision, if the consumer is on the stream leader. Other servers may lag.
    leader_at: Option<Revision>,
    /// When the first write newer than `head` arrived.
    late_since: Option<Instant>,
    /// No key is missing, or the missing ones were purged.
    complete: bool,
}

impl FeedListing {
    /// Takes the expected keys of each consumer. `head` is the last revision before the consumers were created.
    pub(super) fn new(parts: impl Iterator<Item = ExpectedKeys>, head: Revision) -> Self {
        let part = |ExpectedKeys { filter, count: missing, leader_at }| FilterProgress {
            filter,
            missing,
            last: Revision::NONE,
            leader_at,
            late_since: None,
            complete: missing == 0,
        };
        Self { found: HashMap::new(), parts: parts.map(part).collect(), head }
    }

    pub(super) fn add(&mut self, consumer: usize, delivery: Delivery, now: Instant) {
        let part = &mut self.parts[consumer];
        part.last = delivery.entry.revision;
        if part.last > self.head {
            part.late_since.get_or_insert(now);
        }
        if self.found.insert(delivery.entry.key.clone(), delivery).is_none() {
            part.missing = part.missing.saturating_sub(1);
            part.complete |= part.missing == 0;
        }
    }

    /// Records that a consumer has nothing more to deliver for now.
    pub(super) fn mark_complete(&mut self, consumer: usize) {
        self.parts[consumer].complete = true;
    }

    pub(super) fn is_complete(&self, now: Instant) -> bool {
        let waited = |part: &FilterProgress| part.late_since.is_some_and(|since| now - since >= LATE_KEYS_WAIT);
        self.parts.iter().all(|part| part.complete || waited(part))
    }

    pub(super) fn retain(&mut self, wanted: impl Fn(&str) -> bool) {
        self.found.retain(|key, _| wanted(key));
    }

    pub(super) fn get(&self, key: &str) -> Option<&Delivery> {
        self.found.get(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Delivery> {
        self.found.values()
    }

    /// The revision up to which the absence of `key` proves that it was removed.
    pub(super) fn reached(&self, key: &str) -> Revision {
        let part = self.parts.iter().find(|part| part.complete && matches(&part.filter, key));
        part.map_or(Revision::NONE, |part| part.leader_at.unwrap_or(part.last))
    }

    pub(super) fn into_deliveries(self) -> impl Iterator<Item = Delivery> {
        self.found.into_values()
    }
}

/// NATS subject matching, where `*` matches one token.
fn matches(filter: &str, key: &str) -> bool {
    let (mut wanted, mut words) = (filter.split('.'), key.split('.'));
    loop {
        match (wanted.next(), words.next()) {
            (None, None) => return true,
            (Some(wanted), Some(word)) if wanted == "*" || wanted == word => {}
            _ => return false,
        }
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
        let part = ExpectedKeys { filter: "own.*".to_owned(), count: keys, leader_at: Some(Revision(9)) };
        FeedListing::new(std::iter::once(part), Revision(9))
    }

    #[test]
    fn a_key_rewritten_during_the_listing_is_awaited() {
        let (mut listing, now) = (listing(3), Instant::now());
        for (key, revision) in [("own.1", 3), ("own.2", 8), ("own.2", 10), ("own.2", 11)] {
            listing.add(0, delivery(key, revision), now);
            assert!(!listing.is_complete(now), "own.3 is missing after {key} at {revision}");
        }
        assert_eq!(listing.reached("own.3"), Revision::NONE, "nothing is proved yet");
        listing.add(0, delivery("own.3", 12), now);
        assert!(listing.is_complete(now));
        assert_eq!((listing.reached("own.7"), listing.reached("lease.7")), (Revision(9), Revision::NONE));
    }

    #[test]
    fn a_missing_key_times_out_and_counts_as_removed_only_once_the_consumer_is_idle() {
        let (mut listing, now) = (listing(2), Instant::now());
        listing.add(0, delivery("own.1", 10), now);
        assert!(!listing.is_complete(now) && listing.is_complete(now + LATE_KEYS_WAIT));
        assert_eq!(listing.reached("own.2"), Revision::NONE);
        listing.mark_complete(0);
        assert_eq!(listing.reached("own.2"), Revision(9));
    }

    #[test]
    fn filters_match_like_nats_subjects() {
        let cases = [("own.*", "own.1"), ("*", "meta"), ("lease.a", "lease.a")];
        assert!(cases.iter().all(|(filter, key)| matches(filter, key)));
        let cases = [("own.*", "own"), ("*", "own.1"), ("lease.a", "lease.b"), ("own.*", "own.1.2")];
        assert!(!cases.iter().any(|(filter, key)| matches(filter, key)));
    }
}
