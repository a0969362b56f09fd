//! Capabilities: the features that a member supports, and that others may use only if it does.
//!
//! A member announces them as the build metadata of the version in its record, as in `0.2.0+tags.db-writes`. The record
//! has no field for them, because `coord::Member` is a released struct that cannot gain one.

/// Starts the label with a member's memory limit in bytes.
pub(crate) const MEMORY_LABEL_PREFIX: &str = "memory-";

/// A feature that some releases lack. Add a variant for each new feature that an older member would mishandle.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Capability {
    /// Replicates and hands off tags and invalidations. Sliding expiry is marked by a tag.
    Tags,
    /// Replicates and hands off writes that are pending for a database.
    DatabaseWrites,
    /// Keeps an entry's version when it replicates the renewal of a sliding TTL.
    Renewals,
    /// Replicates the requeueing of a pending database write.
    Requeue,
    /// Applies the appends of several partitions from one replication message.
    GroupedAppends,
    /// Takes reports of the entries that were read at a replica.
    UseReports,
}

impl Capability {
    /// The capabilities of this build.
    pub(crate) const ALL: [Self; 6] =
        [Self::Tags, Self::DatabaseWrites, Self::Renewals, Self::Requeue, Self::GroupedAppends, Self::UseReports];
    /// The capabilities of release 0.2, which announces none. Release 0.1 has none.
    const OF_RELEASE_0_2: [Self; 2] = [Self::Tags, Self::DatabaseWrites];

    /// The announced name, of letters, digits and hyphens. It must never change.
    fn as_str(self) -> &'static str {
        match self {
            Self::Tags => "tags",
            Self::DatabaseWrites => "db-writes",
            Self::Renewals => "renewals",
            Self::Requeue => "db-requeue",
            Self::GroupedAppends => "grouped-appends",
            Self::UseReports => "use-reports",
        }
    }

    /// Whether the member that announced `version` has this capability.
    pub(crate) fn is_in(self, version: &str) -> bool {
        let is_release_0_2 = version.starts_with("0.2.") && !version.contains('+');

        announces(version, self.as_str()) || (is_release_0_2 && Self::OF_RELEASE_0_2.contains(&self))
    }
}

/// Whether an announced version has a capability or service label of this name.
pub(crate) fn announces(version: &str, name: &str) -> bool {
    version.split_once('+').is_some_and(|(_, names)| names.split('.').any(|announced| announced == name))
}

/// The version that this build announces, with its capabilities.
pub(crate) fn announced_version() -> String {
    format!("{}+{}", env!("CARGO_PKG_VERSION"), Capability::ALL.map(Capability::as_str).join("."))
}

/// An announced version without its capabilities.
pub(crate) fn release_of(version: &str) -> &str {
    version.split_once('+').map_or(version, |(release, _)| release)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capabilities(version: &str) -> Vec<Capability> {
        Capability::ALL.into_iter().filter(|capability| capability.is_in(version)).collect()
    }

    #[test]
    fn a_member_that_announces_no_capabilities_has_those_of_its_release() {
        assert_eq!(capabilities("0.1.0"), []);
        assert_eq!(capabilities("0.2.0"), [Capability::Tags, Capability::DatabaseWrites]);
        assert_eq!(release_of("0.2.0"), "0.2.0");
    }

    #[test]
    fn announced_capabilities_count_instead_of_the_release_and_unknown_ones_are_ignored() {
        assert_eq!(capabilities("0.2.0+db-writes"), [Capability::DatabaseWrites]);
        assert_eq!(capabilities("1.0.0-rc.1+later.tags"), [Capability::Tags]);
        assert_eq!(capabilities("0.9.0+tags-2"), []);
        assert_eq!(capabilities(&announced_version()), Capability::ALL);
        assert_eq!(release_of(&announced_version()), env!("CARGO_PKG_VERSION"));
    }
}
