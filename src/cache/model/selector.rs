//! Selects entries by key prefix or tag.

use serde::{Deserialize, Serialize};

use super::encoding::as_bytes;
use super::item::Item;
use super::tags::tags_of;

/// Selects entries for listing, counting or invalidation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Selector<'a> {
    All,
    /// Entries whose key has this prefix.
    Prefix(#[serde(serialize_with = "as_bytes")] &'a [u8]),
    /// Entries with this tag.
    Tag(#[serde(serialize_with = "as_bytes")] &'a [u8]),
}

impl Selector<'_> {
    pub(in crate::cache) fn matches(&self, item: &Item<'_>) -> bool {
        match self {
            Self::All => true,
            Self::Prefix(prefix) => item.key.starts_with(prefix),
            // An entry's tags are stored as a suffix of its content type.
            Self::Tag(tag) => tags_of(item.content_type).any(|entry_tag| entry_tag == *tag),
        }
    }
}
