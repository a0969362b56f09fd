//! Deprecated names, kept for programs written against earlier releases.

use super::{FullSyncLimits, InitialRingSettings, NodeBuilder, RejoinSettings, ReservationStatus, Ring};
use crate::types::NodeId;

/// The former name of [`FullSyncLimits`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `FullSyncLimits`")]
pub type Copying = FullSyncLimits;

/// The former name of [`InitialRingSettings`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `InitialRingSettings`")]
pub type CreatedWith = InitialRingSettings;

/// The former name of [`ReservationStatus`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReservationStatus`")]
pub type PlacesKept = ReservationStatus;

/// The former name of [`RejoinSettings`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `RejoinSettings`")]
pub type Returning = RejoinSettings;

impl NodeBuilder {
    /// The former name of [`Self::initial_settings`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `initial_settings`")]
    #[must_use]
    pub fn created_with(self, settings: InitialRingSettings) -> Self {
        self.initial_settings(settings)
    }

    /// The former name of [`Self::full_sync_limits`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `full_sync_limits`")]
    #[must_use]
    pub fn copying(self, limits: FullSyncLimits) -> Self {
        self.full_sync_limits(limits)
    }

    /// The former name of [`Self::rejoin_settings`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `rejoin_settings`")]
    #[must_use]
    pub fn returning(self, settings: RejoinSettings) -> Self {
        self.rejoin_settings(settings)
    }
}

impl Ring {
    /// The former name of [`Ring::treat_as_degraded`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `treat_as_degraded`")]
    #[cfg(feature = "testing")]
    pub fn take_for_degraded(&self, nodes: std::collections::BTreeSet<crate::types::NodeName>) {
        self.treat_as_degraded(nodes);
    }

    /// The former name of [`Ring::node_id`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `node_id`")]
    pub fn life(&self) -> Option<NodeId> {
        self.node_id()
    }
}
