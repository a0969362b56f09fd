//! Deprecated names, kept for programs written against earlier releases.

use std::sync::Arc;

use super::{CacheClient, CacheConfig, CacheService, EntryTotals, LoadStats, RepairStats, WatchFilter, WriteFence};
use crate::rpc::Bus;
use crate::types::{Clock, PartitionId, Process, RandomSource, RingName};

/// Former name of [`EntryTotals`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `EntryTotals`")]
pub type Held = EntryTotals;

/// Former name of [`WriteFence`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `WriteFence`")]
pub type Turn = WriteFence;

/// Former name of [`WatchFilter`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `WatchFilter`")]
pub type Watched = WatchFilter;

impl CacheService {
    /// Former name of [`CacheService::new_in`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `new_in`")]
    pub fn within(config: CacheConfig, clock: Arc<dyn Clock>, process: Process, rng: RandomSource) -> Self {
        Self::new_in(config, clock, process, rng)
    }

    /// Former name of [`CacheService::hottest_key_rate`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `hottest_key_rate`")]
    pub fn hottest(&self) -> u64 {
        self.hottest_key_rate()
    }

    /// Former name of [`CacheService::load_stats`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `load_stats`")]
    pub fn loads(&self) -> Vec<(String, LoadStats)> {
        self.load_stats()
    }

    /// Former name of [`CacheService::repair_stats`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `repair_stats`")]
    pub fn repairs(&self) -> RepairStats {
        self.repair_stats()
    }

    /// Former name of [`CacheService::pending_write_bytes`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `pending_write_bytes`")]
    pub fn on_its_way(&self) -> u64 {
        self.pending_write_bytes()
    }

    /// Former name of [`CacheService::local_entry`].
    #[cfg(feature = "testing")]
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `local_entry`")]
    pub fn held(&self, partition: PartitionId, key: &[u8]) -> Option<(crate::types::Version, bytes::Bytes)> {
        self.local_entry(partition, key)
    }

    /// Former name of [`CacheService::run_sweeper`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `run_sweeper`")]
    pub async fn keep_sweeping(self: Arc<Self>) {
        self.run_sweeper().await;
    }

    /// Former name of [`CacheService::run_backing_stores`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `run_backing_stores`")]
    pub async fn keep_loading(self: Arc<Self>, client: CacheClient) {
        self.run_backing_stores(client).await;
    }

    /// Former name of [`CacheService::run_repair`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `run_repair`")]
    pub async fn keep_comparing(
        self: Arc<Self>,
        client: CacheClient,
        replicas: impl Fn() -> Vec<PartitionId> + Send + 'static,
    ) {
        self.run_repair(client, replicas).await;
    }

    /// Former name of [`CacheService::run_change_feed`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `run_change_feed`")]
    pub async fn keep_telling(self: Arc<Self>, bus: Arc<dyn Bus>, ring: RingName) {
        self.run_change_feed(bus, ring).await;
    }
}
