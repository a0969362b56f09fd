//! Limits the requests that fetch a value at the same time.
//!
//! The size of a value is unknown until it has arrived from its owner, which is too late to refuse the memory. The
//! *window* is the number of fetches that may run at once. It starts small, and moves by one with each value towards
//! the number of such values that fit in the memory. Start at `ReadWindow::run`.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::types::lazy_timeout;

const INITIAL_SLOTS: usize = 12;
const MIN_SLOTS: usize = 2;
const MAX_SLOTS: usize = 4096;
/// How long a fetch may occupy a slot, so that an unreachable owner or a slow database does not hold up other keys.
const SLOT_TIMEOUT: Duration = Duration::from_millis(100);

/// See the [module](self).
pub(super) struct ReadWindow {
    free_slots: Semaphore,
    slots: AtomicUsize,
    /// The size that the latest value called for.
    target_slots: AtomicUsize,
}

impl ReadWindow {
    pub(super) fn new() -> Self {
        Self {
            free_slots: Semaphore::new(INITIAL_SLOTS),
            slots: AtomicUsize::new(INITIAL_SLOTS),
            target_slots: AtomicUsize::new(INITIAL_SLOTS),
        }
    }

    /// Runs `fetch` once a slot is free, in order of arrival. `memory_bytes` returns the memory that all values in
    /// flight may use now.
    pub(super) async fn run<T>(
        &self,
        memory_bytes: impl FnOnce() -> usize,
        mut fetch: Pin<&mut impl Future<Output = T>>,
        bytes_of: impl FnOnce(&T) -> usize,
    ) -> T {
        let mut slot = self.free_slots.acquire().await.ok();
        let fetched = match lazy_timeout(SLOT_TIMEOUT, fetch.as_mut()).await {
            Some(fetched) => fetched,
            None => {
                self.release(slot.take());
                fetch.await
            }
        };

        let target = (memory_bytes() / bytes_of(&fetched).max(1)).clamp(MIN_SLOTS, MAX_SLOTS);
        self.target_slots.store(target, Ordering::Relaxed);

        if self.free_slots.available_permits() == 0 && self.resize(|slots| (slots < target).then(|| slots + 1)) {
            self.free_slots.add_permits(1);
        }

        self.release(slot);
        fetched
    }

    /// Frees a slot, or removes it if the window is too large. Slots that time out are removed too, because fetches
    /// are slowest when too many large values are in flight.
    fn release(&self, slot: Option<SemaphorePermit<'_>>) {
        let target = self.target_slots.load(Ordering::Relaxed);

        if let Some(slot) = slot
            && self.resize(|slots| (slots > target).then(|| slots - 1))
        {
            slot.forget();
        }
    }

    /// Returns whether `change` gave a new size.
    fn resize(&self, change: impl FnMut(usize) -> Option<usize>) -> bool {
        self.slots.try_update(Ordering::Relaxed, Ordering::Relaxed, change).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use super::*;

    const MEMORY_BYTES: usize = 20_000_000;

    /// Starts 300 fetches at once, and returns the most that ran at the same time.
    async fn peak_concurrency(window: &ReadWindow, value_bytes: usize, latency: Duration) -> usize {
        let running = Cell::new(0);
        let peak = Cell::new(0);
        let fetch = || async {
            running.set(running.get() + 1);
            peak.set(peak.get().max(running.get()));
            tokio::time::sleep(latency).await;
            running.set(running.get() - 1);
        };

        let run = |_| async { window.run(|| MEMORY_BYTES, pin!(fetch()), |()| value_bytes).await };
        futures::future::join_all((0..300).map(run)).await;
        peak.get()
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_opens_for_small_values_and_closes_for_large_ones() {
        let window = ReadWindow::new();
        let latency = Duration::from_millis(5);
        assert!(peak_concurrency(&window, 1_000_000, latency).await <= 20);
        assert!(peak_concurrency(&window, 100, latency).await > 40);

        peak_concurrency(&window, 1_000_000, latency).await;
        assert!(peak_concurrency(&window, 1_000_000, latency).await <= 20);
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_closes_below_its_initial_size_even_if_fetches_outlast_their_slots() {
        for latency in [SLOT_TIMEOUT / 2, SLOT_TIMEOUT * 3 / 2] {
            let window = ReadWindow::new();
            peak_concurrency(&window, MEMORY_BYTES, latency).await;
            assert_eq!(peak_concurrency(&window, MEMORY_BYTES, SLOT_TIMEOUT / 2).await, MIN_SLOTS, "{latency:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn fetches_that_hang_give_up_their_slots() {
        assert_eq!(peak_concurrency(&ReadWindow::new(), 0, Duration::from_secs(60)).await, 300);
    }
}
