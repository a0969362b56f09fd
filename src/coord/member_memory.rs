//! A member's memory, as labels in the version of its record. Planned moves use it to avoid losing entries.

use crate::types::MEMORY_LABEL_PREFIX;

const SYNCED_PREFIX: &str = "synced-";
const EVICTED_LABEL: &str = "evicted";
const FULL_LABEL: &str = "full";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct MemberMemory {
    pub(crate) limit_bytes: u64,
    /// Its replicas may lack entries.
    pub(crate) has_evicted: bool,
    /// It has had no memory to spare since its last eviction.
    pub(crate) is_full: bool,
    /// The latest plan of which it has held every assignment without evicting. Announced only while another member has
    /// more memory.
    pub(crate) synced_plan: Option<u64>,
}

impl MemberMemory {
    pub(super) fn parse<'a>(labels: impl Iterator<Item = &'a str> + Clone) -> Option<Self> {
        let number = |prefix| labels.clone().find_map(|label| label.strip_prefix(prefix)?.parse().ok());

        Some(Self {
            limit_bytes: number(MEMORY_LABEL_PREFIX)?,
            has_evicted: labels.clone().any(|label| label == EVICTED_LABEL),
            is_full: labels.clone().any(|label| label == FULL_LABEL),
            synced_plan: number(SYNCED_PREFIX),
        })
    }

    pub(super) fn labels(self) -> String {
        let limit = format!("{MEMORY_LABEL_PREFIX}{}", self.limit_bytes);

        match self.synced_plan {
            _ if self.is_full => format!("{limit}.{EVICTED_LABEL}.{FULL_LABEL}"),
            _ if self.has_evicted => format!("{limit}.{EVICTED_LABEL}"),
            Some(version) => format!("{limit}.{SYNCED_PREFIX}{version}"),
            None => limit,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_are_stable_and_an_older_release_has_none() {
        let new = MemberMemory { limit_bytes: 1024, has_evicted: false, is_full: false, synced_plan: None };

        for (memory, labels) in [
            (new, "memory-1024"),
            (MemberMemory { synced_plan: Some(7), ..new }, "memory-1024.synced-7"),
            (MemberMemory { has_evicted: true, ..new }, "memory-1024.evicted"),
            (MemberMemory { has_evicted: true, is_full: true, ..new }, "memory-1024.evicted.full"),
        ] {
            assert_eq!(memory.labels(), labels);
            assert_eq!(MemberMemory::parse(labels.split('.')), Some(memory));
        }

        assert_eq!(MemberMemory::parse(["tags", "wal"].into_iter()), None);
    }
}
