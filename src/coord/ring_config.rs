//! The `config` record: settings that operators can change at runtime, read by every node.
//!
//! Unknown fields are preserved when the record is rewritten.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::types::{Consistency, Factor, NodeName, OnLoss, PartitionId, ReadFrom, ReplicationSettings};

/// Operator settings of a ring. A missing record means all defaults: nothing paused, cordoned or pinned.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct RingConfig {
    /// Whether rebalancing is paused, so that no partition moves between healthy members.
    #[serde(default)]
    pub paused: bool,
    /// Nodes that keep their partitions but receive no new ones.
    #[serde(default)]
    pub cordoned: BTreeSet<NodeName>,
    /// Partitions assigned to a specific node for as long as it can own them.
    #[serde(default)]
    pub pins: BTreeMap<PartitionId, NodeName>,
    /// Replicas per partition, including the owner's. Defaults to 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<Factor>,
    /// Default consistency level, for requests that specify none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub consistency: Consistency,
    /// Policy for a partition that has lost all its replicas.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_loss: OnLoss,
    /// TTL in milliseconds for entries stored without one. If unset, they never expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_ttl_ms: Option<u64>,
    /// Whether the default TTL is sliding, that is, restarts on each read.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sliding: bool,
    /// Default read preference at *eventual* consistency.
    #[serde(default, skip_serializing_if = "is_default")]
    pub read_from: ReadFrom,
    /// Fields written by other versions.
    #[serde(flatten)]
    other: Map<String, Value>,
}

/// Omits a default, so that the encoding matches that of earlier versions.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl RingConfig {
    /// The replication factor.
    #[must_use]
    pub fn factor(&self) -> Factor {
        self.replicas.unwrap_or_default()
    }

    /// The replication settings.
    #[must_use]
    pub fn replication_settings(&self) -> ReplicationSettings {
        ReplicationSettings { replicas: self.factor(), consistency: self.consistency, on_loss: self.on_loss }
    }

    /// Removes the record's `format` field, which decoding collects as an unknown field.
    pub(super) fn without_format(mut self) -> Self {
        self.other.remove("format");
        self
    }

    /// Returns the configuration without unknown fields.
    #[must_use]
    pub fn known(&self) -> Self {
        Self { other: Map::new(), ..self.clone() }
    }
}
