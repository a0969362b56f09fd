//! Deprecated names, kept for programs written against earlier releases.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{BusFaultCounts, FaultKind, Link, ObservedWrite, TestRing, TestRingBuilder};
use crate::node::{FullSyncLimits, RejoinSettings};
use crate::types::{NodeName, RandomSource};

/// The name of [`ObservedWrite`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ObservedWrite`")]
pub type Write = ObservedWrite;

/// The former name of [`BusFaultCounts`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `BusFaultCounts`")]
pub type BusFired = BusFaultCounts;

impl TestRing {
    /// The name of [`Self::fault_counts`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `fault_counts`")]
    pub fn fired(&self) -> BTreeMap<FaultKind, u64> {
        self.fault_counts()
    }

    /// The name of [`Self::collect_garbage`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `collect_garbage`")]
    pub async fn tidy(&self, max_age: Duration) -> Vec<NodeName> {
        self.collect_garbage(max_age).await
    }

    /// The name of [`Self::set_nats_outage`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `set_nats_outage`")]
    pub fn set_away(&self, link: Link) {
        self.set_nats_outage(link);
    }

    /// The name of [`Self::fork_rng`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `fork_rng`")]
    pub fn chance(&self) -> RandomSource {
        self.fork_rng()
    }

    /// The name of [`Self::participating_nodes`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `participating_nodes`")]
    pub fn takes_part(&self) -> Vec<NodeName> {
        self.participating_nodes()
    }

    /// The name of [`Self::crash_supervised`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `crash_supervised`")]
    pub async fn crash_seen(&self, name: &str) {
        self.crash_supervised(name).await;
    }
}

impl TestRingBuilder {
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
