//! Per-thread instances of a hot value, to avoid cache-line contention.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

const STRIPES: usize = 32;

/// Aligned to 128 bytes, because processors fetch 64-byte cache lines in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Stripe<T>(T);

/// One value for each of 32 threads. Additional threads share them.
#[derive(Debug, Default)]
pub(crate) struct Striped<T>(Box<[Stripe<T>; STRIPES]>);

impl<T> Striped<T> {
    /// The current thread's stripe.
    pub(crate) fn local(&self) -> &T {
        static NEXT_THREAD_NUMBER: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static THREAD_NUMBER: usize = NEXT_THREAD_NUMBER.fetch_add(1, Ordering::Relaxed));
        self.at(THREAD_NUMBER.with(|number| *number))
    }

    /// The stripe for `number`, regardless of the thread.
    pub(crate) fn at(&self, number: usize) -> &T {
        &self.0[number % STRIPES].0
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|stripe| &stripe.0)
    }
}

impl Striped<AtomicU64> {
    pub(crate) fn sum(&self) -> u64 {
        self.iter().map(|stripe| stripe.load(Ordering::Relaxed)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_use_separate_stripes_and_the_sum_includes_all() {
        let counter = Striped::<AtomicU64>::default();
        std::thread::scope(|scope| {
            for _ in 0..100 {
                scope.spawn(|| counter.local().fetch_add(1, Ordering::Relaxed));
            }
        });

        assert_eq!(counter.sum(), 100);
        assert!(counter.iter().all(|stripe| stripe.load(Ordering::Relaxed) < 50));
    }
}
