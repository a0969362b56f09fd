//! Lazy invalidation: entries that an active invalidation covers count as absent although they are still stored.
//!
//! Versions order all writes to a partition, so one small record (a tag or prefix, and a version) covers any number of
//! older entries. The sweeper removes those entries and then retires the record.

use std::collections::{BTreeSet, HashMap};

use foldhash::fast::RandomState;

use crate::cache::model::item::Item;
use crate::cache::model::selector::Selector;
use crate::cache::model::tags::tags_of;
use crate::types::{CollectByInsertion, Version};

/// Maximum number of active invalidations per partition.
const MAX_INVALIDATIONS: usize = 4096;

/// A partition's active invalidations. Each covers the matching entries written before its version.
#[derive(Debug, Default)]
pub(super) struct Invalidations {
    /// Version of the latest invalidation, even if it has been retired.
    newest: Version,
    prefixes: HashMap<Box<[u8]>, Version, RandomState>,
    /// The distinct prefix lengths. A key needs one lookup per length, and there are few even with many prefixes.
    prefix_lengths: BTreeSet<usize>,
    tags: HashMap<Box<[u8]>, Version, RandomState>,
}

impl Invalidations {
    pub(super) fn is_empty(&self) -> bool {
        self.prefixes.is_empty() && self.tags.is_empty()
    }

    /// Whether enough invalidations have accumulated that they should be swept.
    pub(super) fn needs_sweep(&self) -> bool {
        self.prefixes.len() + self.tags.len() >= MAX_INVALIDATIONS / 16
    }

    pub(super) fn is_full(&self) -> bool {
        self.prefixes.len() + self.tags.len() >= MAX_INVALIDATIONS
    }

    /// Adds an invalidation. `Selector::All` is stored as the empty prefix.
    pub(super) fn add(&mut self, selector: Selector<'_>, version: Version) {
        self.newest = self.newest.max(version);
        let (invalidations, pattern) = match selector {
            Selector::All => (&mut self.prefixes, &b""[..]),
            Selector::Prefix(prefix) => (&mut self.prefixes, prefix),
            Selector::Tag(tag) => (&mut self.tags, tag),
        };

        let latest = invalidations.entry(pattern.into()).or_default();
        *latest = version.max(*latest);

        if let Selector::All | Selector::Prefix(_) = selector {
            self.prefix_lengths.insert(pattern.len());

            // Drop older, longer prefixes that this one subsumes.
            self.prefixes.retain(|prefix, prefix_version| {
                *prefix_version >= version || prefix.len() == pattern.len() || !prefix.starts_with(pattern)
            });
        }
    }

    /// Whether an entry is invalidated. The common case, an entry newer than all invalidations, costs one comparison.
    #[inline(always)] // Most entries are newer than every invalidation.
    pub(super) fn covers(&self, item: &Item<'_>) -> bool {
        let Item { key, content_type, version, .. } = *item;
        version < self.newest && (self.covers_key(key, version) || self.covers_tag(content_type, version))
    }

    fn covers_key(&self, key: &[u8], written: Version) -> bool {
        let mut prefixes = self.prefix_lengths.iter().map_while(|length| key.get(..*length));
        prefixes.any(|prefix| self.prefixes.get(prefix).is_some_and(|version| written < *version))
    }

    fn covers_tag(&self, content_type: &[u8], written: Version) -> bool {
        // An entry's tags are stored after its content type, in the same field.
        !self.tags.is_empty()
            && tags_of(content_type).any(|tag| self.tags.get(tag).is_some_and(|version| written < *version))
    }

    /// Drops the invalidations up to `upto`. The entries that they cover must already have been removed.
    pub(super) fn retire(&mut self, upto: Version) {
        self.prefixes.retain(|_, version| *version > upto);
        self.tags.retain(|_, version| *version > upto);
        self.prefixes.shrink_to_fit();
        self.tags.shrink_to_fit();
        self.prefix_lengths = self.prefixes.keys().map(|prefix| prefix.len()).collect_by_insertion();
    }

    pub(super) fn newest(&self) -> Version {
        self.newest
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::cache::model::item::{NEVER, WrittenAt};
    use crate::types::{Epoch, Time};

    fn version(sequence: u64) -> Version {
        Version { epoch: Epoch::new(1), sequence }
    }

    fn item<'a>(key: &'a [u8], content_type: &'a [u8], sequence: u64) -> Item<'a> {
        let written = WrittenAt::before(Time::ZERO, Duration::ZERO);
        Item { key, value: b"", content_type, version: version(sequence), deadline: NEVER, written }
    }

    proptest! {
        /// Compares with a linear scan of all invalidations.
        #[test]
        fn entry_is_covered_iff_a_later_invalidation_matches(
            added in prop::collection::vec((prop::collection::vec(0_u8..3, 0..4), any::<bool>()), 0..20),
            entries in prop::collection::vec((prop::collection::vec(0_u8..3, 0..6), 0_u64..22, 0_u8..3), 0..40),
        ) {
            let mut invalidations = Invalidations::default();
            let selectors: Vec<Selector<'_>> =
                added.iter()
                    .map(|(pattern, is_tag)| if *is_tag { Selector::Tag(pattern) } else { Selector::Prefix(pattern) })
                    .collect();
            for (number, selector) in selectors.iter().enumerate() {
                invalidations.add(*selector, version(number as u64 + 1));
            }
            for (key, sequence, tag) in &entries {
                // A stored content type with one tag. 0x1f is the separator that precedes each tag.
                let stored = [0x1f, *tag];
                let item = item(key, &stored, *sequence);
                let later = selectors.iter().enumerate().filter(|(number, _)| *sequence < *number as u64 + 1);
                let expected = later.into_iter().any(|(_, selector)| selector.matches(&item));
                prop_assert_eq!(invalidations.covers(&item), expected, "{:?} {:?}", item, invalidations);
            }
        }
    }

    #[test]
    fn retire_drops_only_invalidations_up_to_the_version() {
        let mut invalidations = Invalidations::default();
        invalidations.add(Selector::Prefix(b"a"), version(3));
        invalidations.add(Selector::All, version(5));
        assert!(invalidations.covers(&item(b"b", b"", 4)) && !invalidations.covers(&item(b"b", b"", 5)));

        invalidations.retire(version(4));
        assert!(invalidations.covers(&item(b"a", b"", 1)));

        invalidations.retire(version(5));
        assert!(invalidations.is_empty() && !invalidations.covers(&item(b"a", b"", 1)));
    }
}
