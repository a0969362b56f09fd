//! The NATS subjects of the change feed, which the publishing nodes and the watchers share.

use crate::types::{NodeName, RingName};

/// The subject on which watchers announce themselves.
pub(in crate::cache) fn interest_subject(ring: &RingName) -> String {
    format!("{ring}.watch")
}

/// The subject on which one node publishes its changes.
pub(in crate::cache) fn node_changes_subject(ring: &RingName, node: &NodeName) -> String {
    format!("{ring}.changes.{node}")
}

/// The wildcard subject for the changes of all nodes.
pub(in crate::cache) fn changes_subject(ring: &RingName) -> String {
    format!("{ring}.changes.*")
}
