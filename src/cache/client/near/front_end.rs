//! Front-end access to a node's near cache: a reader, statistics, and invalidation by watched changes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::NearCache;
use super::entries::NearStats;
use crate::cache::client::cache_client::CacheClient;
use crate::cache::client::watch::EntryChange;
use crate::types::{Consistency, ReadFrom};

/// Invalidates the keys that a watch reports as changed. Does not keep the near cache alive.
pub(crate) struct NearListener(pub(in crate::cache::client) Weak<NearCache>);

impl NearListener {
    pub(crate) fn on_change(&self, change: &EntryChange) {
        if let Some(near) = self.0.upgrade() {
            // An invalidation by prefix or tag has no key, so it invalidates everything.
            near.invalidate(change.key.as_deref().unwrap_or_default().as_bytes());
        }
    }
}

impl NearCache {
    pub(in crate::cache) fn stats(&self) -> NearStats {
        self.entries.stats()
    }

    /// Sets the key prefix and grace period of each backing store, longest prefix first. The first call wins.
    #[cfg(feature = "cli")]
    pub(in crate::cache) fn set_grace_periods(&self, grace_periods: Vec<(bytes::Bytes, Duration)>) {
        let _ = self.entries.grace_periods.set(grace_periods);
    }

    /// A client that reads through this near cache, or `None` if a read at this level must bypass it.
    pub(in crate::cache) fn reader(
        self: Arc<Self>,
        level: Option<Consistency>,
        timeout: Duration,
    ) -> Option<CacheClient> {
        let mut client = self.client.clone().with_timeouts(timeout, timeout);
        client.consistency = level;
        client.read_from = Some(ReadFrom::Available);
        client.near = Some(self);
        client.near()?;

        Some(client)
    }
}
