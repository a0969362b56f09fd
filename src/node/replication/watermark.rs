//! A monotonic value that tasks can wait on, such as a leader's committed or confirmed position.
//!
//! Waiters are woken in FIFO order, which keeps simulations deterministic. Tokio's `watch` wakes them in random order.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

pub(super) struct Watermark<T> {
    /// The value, and whether a task has looked at it since it last changed.
    state: Mutex<(T, bool)>,
    changed: Notify,
}

impl<T: Copy + PartialEq> Watermark<T> {
    pub(super) fn new(value: T) -> Self {
        Self { state: Mutex::new((value, false)), changed: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, (T, bool)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the value, and wakes all waiters if it changed.
    pub(super) fn set(&self, value: T) {
        let mut state = self.state();
        if std::mem::replace(&mut state.0, value) != value && std::mem::take(&mut state.1) {
            drop(state);
            self.changed.notify_waiters();
        }
    }

    /// Returns the first observed value that satisfies the predicate.
    pub(super) async fn wait_for(&self, predicate: impl Fn(&T) -> bool) -> T {
        loop {
            // Created before the check, so that a change just after it is not missed.
            let changed = self.changed.notified();
            let value = {
                let mut state = self.state();
                state.1 = true;
                state.0
            };
            if predicate(&value) {
                return value;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiters_wake_in_fifo_order() {
        for _ in 0..10 {
            let (watermark, order) = (Arc::new(Watermark::new(0)), Arc::new(Mutex::new(Vec::new())));
            let waiting: Vec<_> = (0..20)
                .map(|n| {
                    let (watermark, order) = (Arc::clone(&watermark), Arc::clone(&order));
                    tokio::spawn(async move {
                        watermark.wait_for(|value| *value >= 2).await;
                        order.lock().unwrap().push(n);
                    })
                })
                .collect();
            for value in [1, 2] {
                tokio::task::yield_now().await;
                watermark.set(value);
            }
            futures::future::join_all(waiting).await;
            assert_eq!(*order.lock().unwrap(), (0..20).collect::<Vec<_>>());
        }
    }
}
