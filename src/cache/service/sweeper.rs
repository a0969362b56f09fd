//! Removes expired entries in the background. Otherwise they would hold memory until they are read.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use super::CacheService;
use crate::types::panics;

/// Interval between sweeps.
const SWEEP_EVERY: Duration = Duration::from_millis(100);
/// Entries removed between yields to other tasks, and the maximum number of such slices per tick.
const SWEEP_SLICE: usize = 1024;
const SWEEP_SLICES_MAX: usize = 64;

impl CacheService {
    /// Sweeps until the future is dropped, restarting after a panic.
    pub async fn keep_sweeping(self: Arc<Self>) {
        while panics("sweeper", self.sweep_for_ever()).await {}
    }

    async fn sweep_for_ever(&self) {
        let mut ticks = tokio::time::interval(SWEEP_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            for _ in 0..SWEEP_SLICES_MAX {
                if self.sweep(self.now(), SWEEP_SLICE) < SWEEP_SLICE {
                    break;
                }
                tokio::task::yield_now().await;
            }
        }
    }
}
