//! A bounded history of values, for checking reads that may be stale.

use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of values retained.
const KEPT: usize = 256;

/// Past values, each with the time at which it was superseded.
pub(super) struct Past<T>(VecDeque<(Duration, T)>);

impl<T> Default for Past<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T: Copy> Past<T> {
    /// Records that `known` was current until `until`.
    pub(super) fn note(&mut self, until: Duration, known: T) {
        self.0.push_back((until, known));

        if self.0.len() > KEPT {
            self.0.pop_front();
        }
    }

    /// The value at `moment`, or `None` if the current value applies.
    pub(super) fn at(&self, moment: Duration) -> Option<T> {
        self.0.iter().find(|(until, _)| *until > moment).map(|(_, known)| *known)
    }
}
