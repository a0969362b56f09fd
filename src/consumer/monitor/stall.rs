//! Measures for how long work has been waiting without any of it finishing. Does no I/O.

use std::time::Duration;

use crate::types::Time;

#[derive(Default)]
pub(in crate::consumer) struct StallTimer {
    /// The count of finished work, and since when work has been waiting at that count.
    waiting: Option<(u64, Time)>,
}

impl StallTimer {
    /// Returns the length of the stall so far. `finished` changes whenever any work finishes.
    pub(in crate::consumer) fn observe(&mut self, now: Time, is_waiting: bool, finished: u64) -> Duration {
        let unchanged = self.waiting.filter(|(count, _)| *count == finished);
        self.waiting = is_waiting.then(|| unchanged.unwrap_or((finished, now)));

        self.waiting.map_or(Duration::ZERO, |(_, since)| now.since(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_ends_when_work_finishes_or_none_waits() {
        let mut timer = StallTimer::default();
        let samples = [(0, false, 0), (9, true, 0), (12, true, 0), (13, true, 1), (15, true, 1), (16, false, 1)];

        let observe = |(second, is_waiting, finished)| {
            timer.observe(Time::ZERO + Duration::from_secs(second), is_waiting, finished).as_secs()
        };
        assert_eq!(samples.map(observe), [0, 0, 3, 0, 2, 0]);
    }
}
