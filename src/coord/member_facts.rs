//! The facts that a member announces about itself, and their encoding.
//!
//! [`Member`] is a released struct that cannot gain a field, so the facts are stored as the build metadata of its
//! version: *labels* that are separated by dots, as in `0.4.0+tags.wal`. No other file reads or writes that form.

use std::collections::BTreeSet;

use super::member_memory::MemberMemory;
use super::records::Member;
use crate::types::Capability;

const WRITE_AHEAD_LOG_LABEL: &str = "wal";
const FIRST_START_PREFIX: &str = "first-start-";
const WAS_FORGOTTEN_LABEL: &str = "was-forgotten";
const OPERATION_PREFIX: &str = "op-";
/// Release 0.2 announces no capabilities, but has these. Release 0.1 has none.
const CAPABILITIES_OF_0_2: [Capability; 2] = [Capability::Tags, Capability::DatabaseWrites];

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct MemberFacts {
    /// The program's version, such as `0.4.0`.
    pub(crate) release: String,
    pub(crate) capabilities: BTreeSet<Capability>,
    /// The labels of the member's service, and those that this release does not know.
    pub(crate) service_labels: Vec<String>,
    /// Whether its replicas survive a crash.
    pub(crate) has_write_ahead_log: bool,
    /// The start number of the first incarnation of the member's process, if that is an earlier one.
    pub(crate) first_start: Option<u64>,
    /// Whether an operator had forgotten the node when its process started.
    pub(crate) was_forgotten: bool,
    /// The operations of a service whose operations can change.
    pub(crate) operations: Vec<String>,
    pub(crate) memory: MemberMemory,
}

impl MemberFacts {
    /// The release and the capabilities of this build.
    pub(crate) fn of_this_build() -> Self {
        Self { release: env!("CARGO_PKG_VERSION").to_owned(), capabilities: Capability::ALL.into(), ..Self::default() }
    }

    pub(crate) fn of(member: &Member) -> Self {
        Self::decode(&member.version)
    }

    pub(crate) fn decode(version: &str) -> Self {
        let mut facts = Self { release: release_in(version).to_owned(), ..Self::default() };

        let Some((_, labels)) = version.split_once('+') else {
            if version.starts_with("0.2.") {
                facts.capabilities = CAPABILITIES_OF_0_2.into();
            }

            return facts;
        };

        labels.split('.').for_each(|label| facts.add_label(label));
        facts
    }

    fn add_label(&mut self, label: &str) {
        if let Some(capability) = Capability::ALL.into_iter().find(|capability| capability.label() == label) {
            self.capabilities.insert(capability);
        } else if let Some(operation) = label.strip_prefix(OPERATION_PREFIX) {
            self.operations.push(operation.to_owned());
        } else if let Some(start) = label.strip_prefix(FIRST_START_PREFIX) {
            self.first_start = start.parse().ok();
        } else if label == WRITE_AHEAD_LOG_LABEL {
            self.has_write_ahead_log = true;
        } else if label == WAS_FORGOTTEN_LABEL {
            self.was_forgotten = true;
        } else if !self.memory.add_label(label) {
            self.service_labels.push(label.to_owned());
        }
    }

    /// The value of [`Member::version`].
    pub(crate) fn encode(&self) -> String {
        let mut labels = Vec::from_iter(self.capabilities.iter().map(|capability| capability.label().to_owned()));
        labels.extend(self.service_labels.iter().cloned());

        if self.has_write_ahead_log {
            labels.push(WRITE_AHEAD_LOG_LABEL.to_owned());
        }

        labels.extend(self.first_start.map(|start| format!("{FIRST_START_PREFIX}{start}")));

        if self.was_forgotten {
            labels.push(WAS_FORGOTTEN_LABEL.to_owned());
        }

        // A name with a dot fits only `<ring>.<operation>`, which needs no announcement.
        let operations = self.operations.iter().filter(|operation| !operation.contains('.'));
        labels.extend(operations.map(|operation| format!("{OPERATION_PREFIX}{operation}")));
        labels.extend(self.memory.labels());

        format!("{}+{}", self.release, labels.join("."))
    }

    pub(crate) fn has(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }
}

impl Member {
    /// [`MemberFacts::release`], without the cost of decoding the other facts.
    pub(crate) fn release(&self) -> &str {
        release_in(&self.version)
    }
}

fn release_in(version: &str) -> &str {
    version.split_once('+').map_or(version, |(release, _)| release)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capabilities(version: &str) -> Vec<Capability> {
        Vec::from_iter(MemberFacts::decode(version).capabilities)
    }

    #[test]
    fn a_member_that_announces_no_capabilities_has_those_of_its_release() {
        assert_eq!(capabilities("0.1.0"), []);
        assert_eq!(capabilities("0.2.0"), [Capability::Tags, Capability::DatabaseWrites]);
        assert_eq!(MemberFacts::decode("0.2.0").release, "0.2.0");
    }

    #[test]
    fn announced_capabilities_count_instead_of_the_release_and_unknown_ones_are_ignored() {
        assert_eq!(capabilities("0.2.0+db-writes"), [Capability::DatabaseWrites]);
        assert_eq!(capabilities("1.0.0-rc.1+later.tags"), [Capability::Tags]);
        assert_eq!(capabilities("0.9.0+tags-2"), []);
        assert_eq!(capabilities(&MemberFacts::of_this_build().encode()), Capability::ALL);
    }

    #[test]
    fn the_labels_are_stable() {
        let version = "0.4.0+tags.db-writes.renewals.db-requeue.grouped-appends.use-reports.quota-9.wal.op-add.op-get";
        let facts = MemberFacts::decode(version);

        assert_eq!((facts.release.as_str(), facts.has_write_ahead_log), ("0.4.0", true));
        assert_eq!(facts.service_labels, ["quota-9"]);
        assert_eq!(facts.operations, ["add", "get"]);
        assert_eq!(facts.encode(), version);
    }

    #[test]
    fn a_rejoined_member_announces_the_first_start_of_its_process() {
        let version = "0.8.0+disk-recovery.wal.first-start-12";
        let facts = MemberFacts::decode(version);

        assert_eq!(facts.first_start, Some(12));
        assert!(facts.has(Capability::DiskRecovery));
        assert_eq!(facts.encode(), version);
    }

    #[test]
    fn the_memory_labels_are_those_of_release_0_4() {
        let version = "0.4.0+tags.memory-1024.evicted.full";
        let memory = MemberMemory { has_incomplete_replica: true, is_full: true, limit_bytes: Some(1024) };
        assert_eq!(MemberFacts::decode(version).memory, memory);
        assert_eq!(MemberFacts::decode(version).encode(), version);

        let memory = MemberMemory { limit_bytes: None, ..memory };
        let facts = MemberFacts { memory, ..MemberFacts::decode("0.5.0+refills") };
        assert_eq!(facts.encode(), "0.5.0+refills.evicted.full");
    }
}
