//! The keys whose writes reach a database, according to the stores that the ring's members announce.

use std::collections::BTreeMap;

use crate::types::StoreFacts;

#[derive(Default)]
pub(crate) struct DatabaseKeys {
    has_writer_by_prefix: BTreeMap<Vec<u8>, bool>,
}

impl DatabaseKeys {
    pub(crate) fn new(stores: impl IntoIterator<Item = StoreFacts>) -> Self {
        let mut keys = Self::default();

        for store in stores {
            *keys.has_writer_by_prefix.entry(store.prefix).or_default() |= store.has_writer;
        }

        keys
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        // Of the prefixes of one key, the longest sorts last.
        let store = self.has_writer_by_prefix.iter().rfind(|(prefix, _)| key.starts_with(prefix));
        store.is_some_and(|(_, has_writer)| *has_writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_with_the_longest_prefix_decides_whether_a_key_is_written() {
        let store = |prefix: &str, has_writer| StoreFacts { prefix: prefix.into(), has_writer };
        let keys = DatabaseKeys::new([store("a:", true), store("a:", false), store("a:view:", false)]);

        assert!(keys.contains(b"a:1"));
        assert!(!keys.contains(b"a:view:1"));
        assert!(!keys.contains(b"b:1"));
    }
}
