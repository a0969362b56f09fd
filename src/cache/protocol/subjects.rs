//! The NATS subjects of the change feed and the announcement, which the publishing nodes and the watchers share.

use serde::Deserialize;

use crate::types::{NodeName, RingName};

/// The announcement of a watcher that also wants expiries.
pub(in crate::cache) const EXPIRY_ANNOUNCEMENT: &str = r#"{"expiry":true}"#;

/// Any other payload is an ordinary announcement.
pub(in crate::cache) fn asks_for_expiry(announcement: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Announcement {
        expiry: bool,
    }

    serde_json::from_slice(announcement).is_ok_and(|Announcement { expiry }| expiry)
}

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
