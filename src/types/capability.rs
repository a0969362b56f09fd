//! Capabilities: the features that a member supports, and that others may use only if it does.
//!
//! A member announces them in its record; see `coord::MemberFacts`.

/// The label of a stateful node that understands the rows of sends and of named timers.
pub(crate) const SENDS: &str = "sends";
/// The same for the rows of jobs.
pub(crate) const JOBS: &str = "jobs";

/// A feature that some releases lack. Add a variant for each new feature that an older member would mishandle.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
    /// Sends and takes the entries that the target of a handoff has evicted. Only a service that evicts has this.
    Refills,
    /// Takes over a partition in place of a survivor that comes first in the plan but has an incomplete replica.
    CompleteFirst,
    /// Responds to a forwarded plain request at the inbox of the node that relays the response, from its data connection.
    InboxRelay,
    /// Lists eligible nodes in claims, and does not trust one node's files alone. Only a stateful service has this.
    DiskRecovery,
}

impl Capability {
    /// The capabilities of this build.
    pub(crate) const ALL: [Self; 10] = [
        Self::Tags,
        Self::DatabaseWrites,
        Self::Renewals,
        Self::Requeue,
        Self::GroupedAppends,
        Self::UseReports,
        Self::Refills,
        Self::CompleteFirst,
        Self::InboxRelay,
        Self::DiskRecovery,
    ];

    /// The announced name, of letters, digits and hyphens. It must never change.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Tags => "tags",
            Self::DatabaseWrites => "db-writes",
            Self::Renewals => "renewals",
            Self::Requeue => "db-requeue",
            Self::GroupedAppends => "grouped-appends",
            Self::UseReports => "use-reports",
            Self::Refills => "refills",
            Self::CompleteFirst => "complete-first",
            Self::InboxRelay => "inbox-relay",
            Self::DiskRecovery => "disk-recovery",
        }
    }
}
