//! Adapts the size of batches. Does no I/O.
//!
//! The limit starts low. Prompt successes raise it, and a failed batch halves it. A worker that is too slow for its
//! declared size, or a stream with many poisonous messages, thus gets smaller batches instead of failing all of them.

use parking_lot::{Mutex, MutexGuard};

/// The *weight* of an attempt is its share of a request, in these units. It is also the largest batch.
pub(in crate::consumer) const REQUEST_WEIGHT: usize = 1000;
/// `express.json()` accepts 100 kB by default.
pub(crate) const BATCH_MAX_BYTES: usize = 96 * 1024;
/// With state, each attempt is a running request of the node, and must leave room for calls.
const ATTEMPTS_MAX: usize = 2048;
/// This many successes raise the limit by one.
const SUCCESSES_PER_STEP: usize = 8;

#[derive(Debug, Default)]
pub(super) struct BatchSize {
    /// 0 for a worker that takes no batches.
    pub(super) declared: usize,
    /// In messages.
    pub(super) limit: usize,
    successes: usize,
    average_bytes: usize,
}

#[cfg(feature = "cli")]
impl BatchSize {
    pub(super) fn declare(&mut self, messages: usize) {
        const FIRST_LIMIT: usize = 32;

        let declared = messages.min(REQUEST_WEIGHT);

        if declared != self.declared {
            *self = Self { declared, limit: declared.min(FIRST_LIMIT), ..Self::default() };
        }
    }

    pub(super) fn record_item(&mut self, bytes: usize) {
        const SMOOTHING: usize = 16;

        self.average_bytes = (self.average_bytes * (SMOOTHING - 1) + bytes) / SMOOTHING;
    }

    /// A batch of this many messages has failed.
    pub(super) fn on_congestion(&mut self, messages: usize) {
        self.limit = self.limit.min(messages.div_ceil(2));
    }
}

#[derive(Debug, Default)]
pub(crate) struct SharedBatchSize(Mutex<BatchSize>);

impl SharedBatchSize {
    pub(super) fn lock(&self) -> MutexGuard<'_, BatchSize> {
        self.0.lock()
    }

    /// The weight of an attempt that may join a batch. The attempts that run at once then fit in `concurrency`
    /// requests, so none spends its time limit in a queue.
    pub(in crate::consumer) fn weight(&self, concurrency: usize) -> usize {
        let size = self.lock();
        let by_bytes = BATCH_MAX_BYTES / size.average_bytes.max(1);
        let per_request = size.limit.min(by_bytes).min(ATTEMPTS_MAX / concurrency);

        REQUEST_WEIGHT / per_request.max(1)
    }

    /// An attempt has succeeded promptly.
    pub(in crate::consumer) fn on_success(&self) {
        let mut size = self.lock();
        size.successes += 1;

        if size.successes == SUCCESSES_PER_STEP {
            size.successes = 0;
            size.limit = size.declared.min(size.limit + 1);
        }
    }
}

#[cfg(feature = "cli")]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_and_large_messages_admit_fewer_attempts_and_successes_more() {
        let size = SharedBatchSize::default();
        let attempts = |concurrency| concurrency * REQUEST_WEIGHT / size.weight(concurrency);
        assert_eq!(attempts(2), 2);

        size.lock().declare(100);
        assert_eq!([attempts(2), attempts(1024), attempts(5000)], [64, 2048, 5000]);

        size.lock().on_congestion(2);
        size.lock().declare(100);
        assert_eq!(attempts(2), 2);

        (0..1000).for_each(|_| size.on_success());
        assert_eq!(attempts(2), 200);

        (0..20).for_each(|_| size.lock().record_item(BATCH_MAX_BYTES));
        assert_eq!(attempts(2), 2);
    }
}
