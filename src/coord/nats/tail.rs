//! Lets a watch with many claims replace its feed without reading them all again. Does no I/O.
//!
//! The server's work for a listing grows with the square of the number of keys. After an outage, all nodes of a large
//! ring would list at once, and overload the server for minutes. A new feed therefore starts at the *tail*, the newest
//! claims that the watch has seen. The bucket is a log, so if one of them is unchanged, so is all history before it.

use std::collections::HashMap;

use super::feed::{CLAIMS_FILTER, Delivery};
use super::listing::FeedListing;
use crate::coord::store::Revision;
use crate::types::covers;

/// The number of claims that are read again. One of them must be unchanged, even in a ring that moves partitions.
const TAIL_CLAIMS: usize = 128;
/// A listing of up to this many claims is cheap.
const FULL_LISTING_CLAIMS_MAX: usize = 2 * TAIL_CLAIMS;

/// Where the claims of a new feed start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Tail {
    pub(super) start: Revision,
    /// The newest known claim. The old feed may deliver later ones while the new feed opens.
    end: Revision,
    /// The number of known claims before `start`.
    pub(super) older_claims: u64,
}

impl Tail {
    /// The tail of the last writes that a watch has seen. `None` if the new feed should list all claims.
    pub(super) fn of(seen: &HashMap<String, Delivery>) -> Option<Self> {
        let mut revisions = Vec::from_iter(claims(seen).map(|claim| claim.entry.revision));
        if revisions.len() <= FULL_LISTING_CLAIMS_MAX {
            return None;
        }

        let older_claims = revisions.len() - TAIL_CLAIMS;
        let (_, start, newer) = revisions.select_nth_unstable(older_claims);
        let end = newer.iter().max()?;

        Some(Self { start: *start, end: *end, older_claims: older_claims as u64 })
    }

    /// Whether the new feed leaves out this write.
    pub(super) fn skips(&self, write: &Delivery) -> bool {
        write.entry.revision < self.start && covers(CLAIMS_FILTER, &write.entry.key)
    }

    /// Whether the listing continues the history in `seen`, so that the skipped claims still hold. `stored_claims` is
    /// the bucket's count. If not, the bucket may have been rolled back or purged, which only a full listing can tell.
    pub(super) fn is_confirmed(
        &self,
        seen: &HashMap<String, Delivery>,
        listing: &FeedListing,
        stored_claims: u64,
    ) -> bool {
        let is_unchanged = |claim: &Delivery| {
            let listed = listing.get(&claim.entry.key).map(|listed| (listed.entry.revision, listed.published_nanos));
            listed == Some((claim.entry.revision, claim.published_nanos))
        };

        // A claim that went back to before the tail cannot be told from one that is late, so both count as missing.
        let is_missing = |claim: &Delivery| {
            let end = self.end.max(listing.complete_up_to(&claim.entry.key));
            let is_in_tail = (self.start..=end).contains(&claim.entry.revision);
            let listed = listing.get(&claim.entry.key);
            is_in_tail && listed.is_none_or(|listed| listed.entry.revision < claim.entry.revision)
        };

        let has_all_keys = stored_claims >= self.older_claims + TAIL_CLAIMS as u64;
        has_all_keys && claims(seen).any(is_unchanged) && !claims(seen).any(is_missing)
    }
}

fn claims(seen: &HashMap<String, Delivery>) -> impl Iterator<Item = &Delivery> {
    seen.values().filter(|write| covers(CLAIMS_FILTER, &write.entry.key))
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::coord::nats::listing::ExpectedKeys;
    use crate::coord::store::Entry;

    const CLAIMS: u64 = 1000;
    const START: u64 = CLAIMS - TAIL_CLAIMS as u64 + 1;
    const HEAD: Revision = Revision(3 * CLAIMS);

    /// Claim `number`, written at `revision`.
    fn write(number: u64, revision: u64) -> Delivery {
        let entry = Entry { key: format!("own.{number}"), value: None, revision: Revision(revision) };
        Delivery { entry, published_nanos: 0 }
    }

    fn seen(claims: u64) -> HashMap<String, Delivery> {
        (1..=claims).map(|number| (format!("own.{number}"), write(number, number))).collect()
    }

    fn listing(writes: impl Iterator<Item = Delivery>) -> FeedListing {
        let expected =
            ExpectedKeys { filter: CLAIMS_FILTER.to_owned(), count: TAIL_CLAIMS as u64, leader_revision: Some(HEAD) };

        let mut listing = FeedListing::new(std::iter::once(expected), HEAD);
        writes.for_each(|write| listing.add(0, write, Instant::now()));
        listing
    }

    fn is_confirmed(stored_claims: u64, writes: impl Iterator<Item = Delivery>) -> bool {
        let mut seen = seen(CLAIMS);
        let tail = Tail::of(&seen).unwrap();

        // The old feed is ahead of the listing.
        seen.insert("own.1".to_owned(), write(1, HEAD.0 + 1));
        tail.is_confirmed(&seen, &listing(writes), stored_claims)
    }

    #[test]
    fn only_a_watch_with_many_claims_has_a_tail() {
        assert_eq!(Tail::of(&seen(256)), None);

        let tail = Tail { start: Revision(START), end: Revision(CLAIMS), older_claims: START - 1 };
        assert_eq!(Tail::of(&seen(CLAIMS)), Some(tail));
    }

    #[test]
    fn one_unchanged_claim_confirms_the_tail() {
        let rewritten = || (START + 1..=CLAIMS).map(|number| write(number, CLAIMS + number));
        let recreated = Delivery { published_nanos: 1, ..write(START, START) };

        assert!(is_confirmed(CLAIMS, rewritten().chain([write(START, START)])));
        assert!(!is_confirmed(CLAIMS, rewritten().chain([write(START, CLAIMS + START)])));
        assert!(!is_confirmed(CLAIMS, rewritten().chain([recreated])));
    }

    #[test]
    fn a_missing_claim_needs_a_full_listing() {
        let up_to = |last| (START..=last).map(|number| write(number, number));

        assert!(is_confirmed(CLAIMS, up_to(CLAIMS)));
        assert!(!is_confirmed(CLAIMS, up_to(CLAIMS - 1)), "the newest claim went back to before the tail");
        assert!(!is_confirmed(CLAIMS, up_to(CLAIMS - 1).chain([write(CLAIMS, START)])), "it went back within the tail");
        assert!(!is_confirmed(CLAIMS - 1, up_to(CLAIMS)), "an older claim was purged");
    }

    #[test]
    fn a_lost_write_that_the_old_feed_delivered_late_needs_a_full_listing() {
        let mut seen = seen(CLAIMS);
        let tail = Tail::of(&seen).unwrap();
        let listing = listing((START..=CLAIMS).map(|number| write(number, number)));
        assert!(tail.is_confirmed(&seen, &listing, CLAIMS));

        seen.insert("own.1".to_owned(), write(1, HEAD.0));
        assert!(!tail.is_confirmed(&seen, &listing, CLAIMS));
    }
}
