//! The `config` record: settings that operators can change at runtime, read by every node.
//!
//! Unknown fields are preserved when the record is rewritten.

use super::succession::Succession;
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
    /// Who has set `consistency`, in a stateful ring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    consistency_set_by: Option<SetBy>,
    /// Who has set `on_loss`, in a stateful ring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    on_loss_set_by: Option<SetBy>,
    /// The node whose removal has left too few for a quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lowered_for: Option<NodeName>,
    /// Whether the files of an earlier ring may replace this one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) succession: Succession,
    /// Fields written by other versions.
    #[serde(flatten)]
    other: Map<String, Value>,
}

/// The origin of a setting. Where it is not recorded, only the user can have replaced the default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SetBy {
    User,
    Ring,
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

    /// Sets the level of a stateful ring, which then never changes by itself.
    pub fn choose_consistency(&mut self, level: Consistency) {
        self.consistency = level;
        self.consistency_set_by = Some(SetBy::User);
        self.lowered_for = None;
    }

    /// Sets the loss policy of a stateful ring, which then never changes by itself.
    pub fn choose_on_loss(&mut self, policy: OnLoss) {
        self.on_loss = policy;
        self.on_loss_set_by = Some(SetBy::User);
    }

    /// Requires a quorum, because a stateful ring has grown.
    pub(crate) fn raise_level(&mut self) {
        self.consistency = Consistency::Quorum;
        self.consistency_set_by = Some(SetBy::Ring);
        self.lowered_for = None;
    }

    /// Requires none, because `removed` leaves. This changes the record even at that level, and so defeats a rise that
    /// is being written.
    pub(crate) fn lower_level(&mut self, removed: &NodeName) {
        self.consistency = Consistency::Eventual;
        self.consistency_set_by = Some(SetBy::Ring);
        self.lowered_for = Some(removed.clone());
    }

    /// Whether the level of a stateful ring follows its size, because the user has chosen none.
    pub(crate) fn follows_size(&self) -> bool {
        match self.consistency {
            Consistency::Eventual => self.consistency_set_by != Some(SetBy::User),
            Consistency::Quorum => self.consistency_set_by == Some(SetBy::Ring),
            Consistency::Strong => false,
        }
    }

    /// Whether the level was lowered because nodes left for good.
    pub(crate) fn was_lowered(&self) -> bool {
        self.lowered_for.is_some()
    }

    /// Whether a stateful ring accepts losses although the user has not asked for that.
    pub(crate) fn accepts_loss_by_default(&self) -> bool {
        self.on_loss == OnLoss::Accept && self.on_loss_set_by.is_none()
    }

    /// Whether one node cannot acknowledge a change alone.
    pub(crate) fn needs_second_replica(&self) -> bool {
        self.consistency.replicas_needed(self.factor().get()) > 1
    }

    /// How many replicas are a majority of the configured ones.
    pub(crate) fn majority(&self) -> usize {
        Consistency::Quorum.replicas_needed(self.factor().get())
    }

    /// Removes the record's `format` field, which decoding collects as an unknown field.
    pub(super) fn without_format(mut self) -> Self {
        self.other.remove("format");
        self
    }

    /// Returns the values that this version acts on, as the plan records them.
    #[must_use]
    pub fn known(&self) -> Self {
        Self {
            consistency_set_by: None,
            on_loss_set_by: None,
            lowered_for: None,
            succession: Succession::default(),
            other: Map::new(),
            ..self.clone()
        }
    }
}
