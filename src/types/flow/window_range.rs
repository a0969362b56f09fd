//! The arithmetic that the adaptive limits share.
//!
//! Each of them is a *window*: a number of operations, messages or bytes that may be in flight. A *success* may widen
//! it, and *congestion* narrows it. What counts as either is a policy, which is tuned beside the code that it limits.

use std::time::Duration;

/// The sizes that a window may have.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowRange {
    pub(crate) min: usize,
    pub(crate) max: usize,
}

/// Judges a response by the time that it took. Between the two times, it is neither a success nor congestion.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResponseTimes {
    pub(crate) success_below: Duration,
    pub(crate) congestion_above: Duration,
}

impl WindowRange {
    /// A range without an upper bound.
    pub(crate) const fn at_least(min: usize) -> Self {
        Self { min, max: usize::MAX }
    }

    pub(crate) fn double(self, size: usize) -> usize {
        size.saturating_mul(2).clamp(self.min, self.max)
    }

    /// Rounds down.
    pub(crate) fn halve(self, size: usize) -> usize {
        (size / 2).clamp(self.min, self.max)
    }

    /// Rounds up, so that a batch of `size` fits in two windows.
    pub(crate) fn split(self, size: usize) -> usize {
        size.div_ceil(2).clamp(self.min, self.max)
    }

    /// Doubles the window after a success, and halves it after congestion.
    pub(crate) fn after_response(self, size: usize, elapsed: Duration, times: ResponseTimes) -> usize {
        if elapsed < times.success_below {
            self.double(size)
        } else if elapsed > times.congestion_above {
            self.halve(size)
        } else {
            size
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: WindowRange = WindowRange { min: 2, max: 8 };

    #[test]
    fn a_window_stays_within_its_range() {
        assert_eq!([0, 3, 5, usize::MAX].map(|size| RANGE.double(size)), [2, 6, 8, 8]);
        assert_eq!([3, 7, 99].map(|size| RANGE.halve(size)), [2, 3, 8]);
        assert_eq!([1, 7, 99].map(|size| RANGE.split(size)), [2, 4, 8]);
    }

    #[test]
    fn a_response_between_the_two_times_leaves_the_window_unchanged() {
        let times = ResponseTimes { success_below: Duration::from_secs(1), congestion_above: Duration::from_secs(2) };
        let sizes = [0, 1, 2, 3].map(|seconds| RANGE.after_response(4, Duration::from_secs(seconds), times));

        assert_eq!(sizes, [8, 4, 4, 2]);
    }
}
