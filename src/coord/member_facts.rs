//! The facts that a member announces about itself. `stored_facts` has their form in the member's record.

use serde::{Deserialize, Serialize};

use crate::types::{Consistency, OnLoss, ServiceFacts};

/// The major and minor version of the oldest release that can share a ring with this one.
pub(crate) const OLDEST_PEER_RELEASE: (u64, u64) = (0, 8);

/// What other nodes and operators need to know about a member, apart from its share of the partitions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberFacts {
    /// The program's version, such as `0.9.0`. It is stored in the record's field `version`.
    #[serde(skip)]
    pub(crate) release: String,
    /// Whether its replicas survive a crash.
    pub(crate) has_write_ahead_log: bool,
    /// Whether it sends and takes the entries that the target of a handoff has evicted. Only a cache does.
    pub(crate) takes_refills: bool,
    /// Whether it lists eligible nodes in claims, and does not trust one node's files alone. Only a stateful node does.
    pub(crate) recovers_disks: bool,
    /// The start number of the first incarnation of the member's process, if that is an earlier one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) first_start: Option<u64>,
    /// Whether an operator had forgotten the node when its process started.
    pub(crate) was_forgotten: bool,
    /// Whether a stateful node is leaving, or has left, with `drain --for-good`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) leaves_for_good: bool,
    /// The ring-wide settings with which a stateful node was started. `None` if its release does not announce them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) choices: Option<Choices>,
    /// Stands for the machine's boot ID, if the node has no zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) machine: Option<String>,
    /// Whether a stateful node has since tried to start, and could not write to its disk.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_failed_disk: bool,
    /// Whether it responds to a request for the boot clocks that it knows. Only a stateful node does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) keeps_boot_clocks: bool,
    /// The operations of a service whose operations can change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) operations: Vec<String>,
    pub(crate) memory: MemberMemory,
    pub(crate) service: ServiceFacts,
}

/// The values that the user has given a node for the settings that a stateful ring otherwise sets itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Choices {
    pub(crate) consistency: Option<Consistency>,
    pub(crate) on_loss: Option<OnLoss>,
}

/// Whether a member lacks entries that other replicas may have. A takeover prefers a member that does not.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberMemory {
    /// One of its replicas may lack entries that the owner holds.
    pub(crate) has_incomplete_replica: bool,
    /// It has evicted entries that it owns, and has had no memory to spare since.
    pub(crate) is_full: bool,
}

impl MemberFacts {
    /// The facts of a member that announces only its release.
    pub fn of_release(release: &str) -> Self {
        Self { release: release.to_owned(), ..Self::default() }
    }

    /// Whether the member's release is too old to share a ring with this one.
    pub(crate) fn is_too_old(&self) -> bool {
        major_and_minor(&self.release).is_some_and(|release| release < OLDEST_PEER_RELEASE)
    }
}

fn major_and_minor(release: &str) -> Option<(u64, u64)> {
    let mut numbers = release.split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;

    Some((major, minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_number() {
        for release in ["0.1.0", "0.7.0", "0.7.12"] {
            assert!(MemberFacts::of_release(release).is_too_old(), "{release}");
        }

        for release in ["0.8.0", "0.10.0", "1.0.0-rc.1", env!("CARGO_PKG_VERSION")] {
            assert!(!MemberFacts::of_release(release).is_too_old(), "{release}");
        }
    }
}
