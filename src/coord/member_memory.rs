//! Whether a member lacks entries that other replicas may have. A takeover prefers a member that does not.

const EVICTED_LABEL: &str = "evicted";
const FULL_LABEL: &str = "full";
const LIMIT_PREFIX: &str = "memory-";

/// Release 0.4 has the same labels with nearly the same meaning. It ignores them in a record without its label
/// `memory-<bytes>`, and then applies none of its own rules to that member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct MemberMemory {
    /// One of its replicas may lack entries that the owner holds.
    pub(crate) has_incomplete_replica: bool,
    /// It has evicted entries that it owns, and has had no memory to spare since.
    pub(crate) is_full: bool,
    /// Announced only by and for release 0.4; see `Machine::limit_to_announce`.
    pub(crate) limit_bytes: Option<u64>,
}

impl MemberMemory {
    /// Returns `false` if the label is about something else.
    pub(super) fn add_label(&mut self, label: &str) -> bool {
        if let Some(bytes) = label.strip_prefix(LIMIT_PREFIX).and_then(|number| number.parse().ok()) {
            self.limit_bytes = Some(bytes);
            return true;
        }

        match label {
            EVICTED_LABEL => self.has_incomplete_replica = true,
            FULL_LABEL => self.is_full = true,
            _ => return false,
        }

        true
    }

    pub(super) fn labels(self) -> impl Iterator<Item = String> {
        let limit = self.limit_bytes.map(|bytes| format!("{LIMIT_PREFIX}{bytes}"));
        let evicted = self.has_incomplete_replica.then(|| EVICTED_LABEL.to_owned());
        let full = self.is_full.then(|| FULL_LABEL.to_owned());

        [limit, evicted, full].into_iter().flatten()
    }
}
