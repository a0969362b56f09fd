//! Takes out expired entries in the background: without it they hold memory until they are read.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use super::CacheService;
use crate::types::panics;

/// How often expired entries are looked for.
const SWEEP_EVERY: Duration = Duration::from_millis(100);
/// Entries taken out between two moments in which other tasks may run, and how often per tick.
const SWEEP_SLICE: usize = 1024;
const SWEEP_SLICES_MAX: usize = 64;

impl CacheService {
    /// Sweeps until it is dropped; starts again should it ever fail.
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
