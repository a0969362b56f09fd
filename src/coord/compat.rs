//! Deprecated names, kept for programs written against earlier releases.

use super::mem::{MemStore, WatchFaultCounts};
use super::{PlanReservation, PriorKnowledge, RecordWatcher, RejoinInfo, RingConfig};
use crate::types::{RandomSource, ReplicationSettings};

/// The name of [`WatchFaultCounts`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `WatchFaultCounts`")]
pub type WatchesFired = WatchFaultCounts;

/// The name of [`RecordWatcher`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `RecordWatcher`")]
pub type Follower = RecordWatcher;

/// The name of `RecordEvent` in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `RecordEvent`")]
pub use super::RecordEvent as Followed;

/// The name of [`PriorKnowledge`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `PriorKnowledge`")]
pub type Knew = PriorKnowledge;

/// The name of [`RejoinInfo`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `RejoinInfo`")]
pub type Resumed = RejoinInfo;

/// The name of [`PlanReservation`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `PlanReservation`")]
pub type KeptPlaces = PlanReservation;

impl MemStore {
    /// The name of [`Self::fault_counts`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `fault_counts`")]
    pub fn fired(&self) -> WatchFaultCounts {
        self.fault_counts()
    }
}

impl RecordWatcher {
    /// The name of [`Self::with_rng`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `with_rng`")]
    #[must_use]
    pub fn with_chance(self, rng: RandomSource) -> Self {
        self.with_rng(rng)
    }
}

impl RingConfig {
    /// The name of [`Self::replication_settings`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `replication_settings`")]
    #[must_use]
    pub fn copy_rules(&self) -> ReplicationSettings {
        self.replication_settings()
    }
}
