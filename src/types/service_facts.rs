//! The facts about a built-in service that its node announces, and that the other members' services act on.

use serde::{Deserialize, Serialize};

/// A part of the member's record. The default stands for a service that announces nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceFacts {
    /// `None` unless the service is stateful.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) state: Option<StateFacts>,
    /// The databases behind a cache.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) stores: Vec<StoreFacts>,
    /// Stands for a sidecar's settings on which all nodes should agree. A difference raises an alert.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) settings_hash: Option<u64>,
}

impl ServiceFacts {
    /// Whether the service acknowledges nothing that the logs of the in-sync replicas lack.
    pub(crate) fn syncs(&self) -> bool {
        self.state.is_some_and(|state| state.syncs)
    }

    /// Whether the member is a sidecar without state. It can share a ring with a program's own service.
    pub(crate) fn is_plain_sidecar(&self) -> bool {
        self.settings_hash.is_some() && self.state.is_none()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct StateFacts {
    /// The node's own setting. The quota in force is the smallest of all members.
    pub(crate) quota_bytes: u64,
    /// Whether replies wait until the logs are synced.
    pub(crate) syncs: bool,
}

/// The database from which a node loads the keys with a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct StoreFacts {
    pub(crate) prefix: Vec<u8>,
    /// Whether the node also writes those keys to the database.
    pub(crate) has_writer: bool,
}
