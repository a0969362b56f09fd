//! The responses that `nats-ring export` and `import` use, and the test of whether a partition has lost entries.
//!
//! Replicas and files get a partition's writes in version order. A later owner that has one write of an epoch therefore
//! has the earlier ones too, unless it has evicted them. See `Census::includes`.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

#[cfg(feature = "cli")]
use crate::cache::model::content_type;
use crate::cache::model::encoding::as_bytes;
use crate::types::{Epoch, Version};

/// A whole entry in a page of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExportedEntry<'a> {
    #[serde(serialize_with = "as_bytes")]
    pub(crate) key: &'a [u8],
    #[serde(serialize_with = "as_bytes")]
    pub(crate) value: &'a [u8],
    /// In stored form, with the tags.
    #[serde(serialize_with = "as_bytes")]
    pub(crate) content_type: &'a [u8],
    pub(crate) remaining_ttl_ms: Option<u64>,
}

#[cfg(feature = "cli")]
impl ExportedEntry<'_> {
    pub(crate) fn media_type(&self) -> &str {
        content_type::as_str(self.content_type)
    }

    pub(crate) fn is_json(&self) -> bool {
        content_type::is_json(self.content_type)
    }
}

/// Identifies one owner's tenure of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Tenure {
    pub(crate) ring: Uuid,
    pub(crate) epoch: Epoch,
}

/// An owner's summary of a partition, all of whose writes the in-sync replicas have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Census {
    pub(crate) tenure: Tenure,
    /// The number of selected entries, and the newest version among them.
    pub(crate) entries: u64,
    pub(crate) newest: Version,
    /// The last write that the owner is known to have had when its tenure began.
    pub(crate) inherited: Version,
    /// Whether this node has ever evicted an entry of the partition, also as a replica.
    pub(crate) has_evicted: bool,
    /// The number of entries that the node has evicted, in all partitions.
    pub(crate) node_evictions: u64,
}

#[cfg(feature = "cli")]
impl Census {
    /// Whether the partition has not started empty since `epoch`. The census must be of all entries up to that epoch.
    pub(crate) fn has_data_from(&self, epoch: Epoch) -> bool {
        self.entries > 0 || (self.inherited != Version::default() && self.inherited.epoch <= epoch)
    }

    /// Whether the partition certainly descends from the data that had `write` during the tenure `earlier`. The census
    /// must be of all entries up to that epoch.
    pub(crate) fn includes(&self, earlier: Tenure, write: Version) -> bool {
        if self.tenure.ring != earlier.ring {
            return false;
        }

        // The write of an owner in between proves nothing, because that owner may have started empty.
        let has_inherited = self.inherited >= write && self.inherited.epoch <= earlier.epoch;

        self.tenure == earlier || has_inherited || self.newest >= write
    }
}

#[cfg(test)]
#[cfg(feature = "cli")]
mod tests {
    use super::*;

    fn version(epoch: u64, sequence: u64) -> Version {
        Version { epoch: Epoch::new(epoch), sequence }
    }

    #[test]
    fn a_later_owner_includes_a_write_only_with_evidence_from_before_the_change() {
        let earlier = Tenure { ring: Uuid::nil(), epoch: Epoch::new(4) };
        let none = Version::default();
        let includes = |ring, epoch, inherited, newest| {
            let tenure = Tenure { ring, epoch: Epoch::new(epoch) };
            let census = Census { tenure, entries: 0, newest, inherited, has_evicted: false, node_evictions: 0 };

            census.includes(earlier, version(4, 10))
        };

        assert!(includes(earlier.ring, 4, none, none), "the same owner");
        assert!(includes(earlier.ring, 5, version(4, 10), none), "a takeover, after which all was overwritten");
        assert!(includes(earlier.ring, 6, version(5, 3), version(4, 12)), "two moves");

        assert!(!includes(earlier.ring, 5, none, none), "an empty start");
        assert!(!includes(earlier.ring, 5, version(4, 9), version(4, 9)), "a restart from older files");
        assert!(!includes(earlier.ring, 6, version(5, 30), none), "an empty start, and then a move");
        assert!(!includes(Uuid::max(), 4, version(4, 10), version(4, 10)), "another ring");
    }
}
