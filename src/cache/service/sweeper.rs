//! Removes expired entries in the background. Otherwise they would hold memory until they are overwritten or evicted.

use std::time::Duration;

use crate::cache::engine::store::CacheStore;

/// The longest interval between sweeps.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum entries examined in one slice of work, after which the sweeper yields to other tasks.
const ENTRIES_PER_SLICE: usize = 1024;
const MAX_SLICES_PER_TICK: usize = 64;

/// Sweeps the store at every tick. Never returns.
pub(super) async fn run(store: &CacheStore) {
    loop {
        // Started first, so that a long round is followed by the next at once.
        let next_tick = tokio::time::sleep(SWEEP_INTERVAL.min(store.clock().longest_sleep()));

        for _ in 0..MAX_SLICES_PER_TICK {
            if store.sweep(store.now(), ENTRIES_PER_SLICE).examined < ENTRIES_PER_SLICE {
                break;
            }

            tokio::task::yield_now().await;
        }

        next_tick.await;
    }
}
