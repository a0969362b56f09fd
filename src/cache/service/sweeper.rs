//! Removes expired entries in the background. Otherwise they would hold memory until they are read.

use std::time::Duration;

use tokio::time::MissedTickBehavior;

use crate::cache::engine::store::CacheStore;

/// Interval between sweeps.
const SWEEP_EVERY: Duration = Duration::from_millis(100);
/// Entries removed between yields to other tasks, and the maximum number of such slices per tick.
const SWEEP_SLICE: usize = 1024;
const SWEEP_SLICES_MAX: usize = 64;

/// Sweeps the store at every tick. Never returns.
pub(super) async fn run(store: &CacheStore) {
    let mut ticks = tokio::time::interval(SWEEP_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        for _ in 0..SWEEP_SLICES_MAX {
            if store.sweep(store.now(), SWEEP_SLICE) < SWEEP_SLICE {
                break;
            }
            tokio::task::yield_now().await;
        }
    }
}
