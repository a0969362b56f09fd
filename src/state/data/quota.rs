//! The limit on the memory of each partition, and the node whose settings decide it.
//!
//! Calls, messages and imports bring new work, and stop at the quota. Timers, sends, jobs and their results finish work
//! that was accepted, and may use a *reserve* beyond it. Without that, a full partition could not empty itself.

use crate::types::NodeName;

/// The size of the reserve, unless a single turn needs more.
pub(in crate::state) fn reserve_bytes(quota_bytes: u64) -> u64 {
    quota_bytes / 8
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::state) struct Quota {
    pub(in crate::state) bytes: u64,
    /// A member with the smallest setting. `None` if all members have the same.
    pub(in crate::state) set_by: Option<NodeName>,
}

impl Quota {
    /// Any member may come to hold any partition, so the smallest setting applies. Of equal ones, `own` is named.
    pub(in crate::state) fn smallest<'a>(
        own: QuotaSetting<'a>,
        peers: impl IntoIterator<Item = QuotaSetting<'a>>,
    ) -> Self {
        let mut smallest = own;
        let mut settings_differ = false;

        for peer in peers {
            settings_differ |= peer.bytes != own.bytes;

            if peer.bytes < smallest.bytes {
                smallest = peer;
            }
        }

        Self { bytes: smallest.bytes, set_by: settings_differ.then(|| smallest.node.clone()) }
    }

    /// Says how to raise the quota, or else to make room by the `alternative`.
    pub(in crate::state) fn advise(&self, alternative: &str) -> String {
        match &self.set_by {
            None => format!("{alternative}, or raise the state quota on all nodes"),
            Some(node) => {
                format!(
                    "node '{node}' has the smallest quota: raise its --memory or --state-quota, forget it if it is gone, \
                     or {alternative}"
                )
            }
        }
    }
}

/// The quota that one member has configured.
#[derive(Clone, Copy)]
pub(in crate::state) struct QuotaSetting<'a> {
    pub(in crate::state) node: &'a NodeName,
    pub(in crate::state) bytes: u64,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_setting_applies_and_its_node_is_named_only_if_the_settings_differ() {
        let nodes = ["own", "a", "b"].map(|name| NodeName::new(name).unwrap());

        for (settings, bytes, set_by) in [
            ([5, 5, 5], 5, None),
            ([5, 3, 5], 3, Some("a")),
            ([5, 3, 2], 2, Some("b")),
            ([5, 3, 3], 3, Some("a")),
            ([3, 3, 5], 3, Some("own")),
        ] {
            let mut members = nodes.iter().zip(settings).map(|(node, bytes)| QuotaSetting { node, bytes });
            let quota = Quota::smallest(members.next().unwrap(), members);

            assert_eq!((quota.bytes, quota.set_by.as_ref().map(NodeName::as_str)), (bytes, set_by), "{settings:?}");
        }
    }
}
