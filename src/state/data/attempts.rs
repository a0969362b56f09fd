//! Counts the attempts of the calls that have no outcome yet, on their current owner. That is not replicated.

use std::collections::{BTreeMap, VecDeque};

use crate::types::RequestId;

/// A call that has failed may never be retried, so only the counts of this many recent calls are retained.
const CALLS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(in crate::state) struct CallAttempts {
    counts: BTreeMap<RequestId, u32>,
    /// The keys of `counts`, oldest first.
    order: VecDeque<RequestId>,
}

impl CallAttempts {
    /// Returns the number of the attempt that starts now, from 1.
    pub(in crate::state) fn start(&mut self, id: RequestId) -> u32 {
        if let Some(count) = self.counts.get_mut(&id) {
            *count = count.saturating_add(1);
            return *count;
        }

        if self.order.len() == CALLS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.counts.remove(&oldest);
        }

        self.counts.insert(id, 1);
        self.order.push_back(id);
        1
    }

    pub(in crate::state) fn has_started(&self, id: RequestId) -> bool {
        self.counts.get(&id).is_some_and(|count| *count > 0)
    }

    /// Takes back an attempt that did not start after all.
    pub(in crate::state) fn undo(&mut self, id: RequestId) {
        self.counts.entry(id).and_modify(|count| *count = count.saturating_sub(1));
    }

    /// Forgets a call that has an outcome.
    pub(in crate::state) fn finish(&mut self, id: RequestId) {
        if self.counts.remove(&id).is_some()
            && let Some(index) = self.order.iter().rposition(|other| *other == id)
        {
            self.order.remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unfinished_calls_displace_a_count() {
        let mut attempts = CallAttempts::default();
        let failing = RequestId::from_u128(0);
        let others = || (1..=CALLS_MAX as u128).map(RequestId::from_u128);
        assert_eq!([attempts.start(failing), attempts.start(failing)], [1, 2]);

        for id in others() {
            attempts.start(id);
            attempts.finish(id);
        }
        assert_eq!(attempts.start(failing), 3);

        others().for_each(|id| _ = attempts.start(id));
        assert_eq!(attempts.start(failing), 1);
    }
}
