//! The labels with which a node announces its backing stores in its member record: `loads-<prefix>` and
//! `writes-<prefix>`, with the prefix in hexadecimal.

#[cfg(feature = "cli")]
use std::collections::BTreeMap;

/// A node's use of the database of a key prefix.
#[derive(Debug, Clone, Copy)]
pub(in crate::cache) enum StoreAccess {
    Loads,
    Writes,
}

impl StoreAccess {
    pub(in crate::cache) fn label(self, prefix: &[u8]) -> String {
        let name = match self {
            Self::Loads => "loads-",
            Self::Writes => "writes-",
        };

        prefix.iter().fold(name.to_owned(), |label, byte| label + &format!("{byte:02x}"))
    }

    pub(in crate::cache) fn parse(label: &str) -> Option<(Self, Vec<u8>)> {
        let (access, hex) = match label.split_once('-')? {
            ("loads", hex) => (Self::Loads, hex),
            ("writes", hex) => (Self::Writes, hex),
            _ => return None,
        };

        let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
        Some((access, bytes.collect::<Option<_>>()?))
    }
}

/// The keys whose writes reach a database.
#[cfg(feature = "cli")]
#[derive(Default)]
pub(crate) struct DatabaseKeys {
    has_writer_by_prefix: BTreeMap<Vec<u8>, bool>,
}

#[cfg(feature = "cli")]
impl DatabaseKeys {
    pub(crate) fn from_labels(labels: &[String]) -> Self {
        let mut keys = Self::default();

        for (access, prefix) in labels.iter().filter_map(|label| StoreAccess::parse(label)) {
            *keys.has_writer_by_prefix.entry(prefix).or_default() |= matches!(access, StoreAccess::Writes);
        }

        keys
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        // Of the prefixes of one key, the longest sorts last.
        let store = self.has_writer_by_prefix.iter().rfind(|(prefix, _)| key.starts_with(prefix));
        store.is_some_and(|(_, has_writer)| *has_writer)
    }
}

#[cfg(all(test, feature = "cli"))]
mod tests {
    use super::DatabaseKeys;
    use super::StoreAccess::{Loads, Writes};

    #[test]
    fn the_store_with_the_longest_prefix_decides_whether_a_key_is_written() {
        let keys = DatabaseKeys::from_labels(&[Writes.label(b"a:"), Loads.label(b"a:"), Loads.label(b"a:view:")]);

        assert!(keys.contains(b"a:1"));
        assert!(!keys.contains(b"a:view:1"));
        assert!(!keys.contains(b"b:1"));
    }
}
