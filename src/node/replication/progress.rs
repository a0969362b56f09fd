//! Tracks the progress of a full sync, for reporting to operators.

use std::time::Duration;

use crate::types::Time;

/// A node evicted live entries during a full sync, so its memory limit is too small for its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(in crate::node) struct MemoryShortage {
    /// Number of entries evicted.
    pub(in crate::node) evicted: u64,
    /// The node's memory limit.
    pub(in crate::node) bound_bytes: u64,
}

/// Progress of the current or last full sync to a node.
#[derive(Debug, Clone, Copy)]
pub(in crate::node) struct FullSyncProgress {
    started_at: Time,
    updated_at: Time,
    /// Acknowledged so far.
    pub(in crate::node) bytes: u64,
    /// The partition's size as reported by the service, which approximates the bytes to send.
    estimate: Option<u64>,
    /// Caps the reported rate, which would otherwise be inflated because the first chunk is not delayed.
    max_bytes_per_second: u64,
    done: bool,
    /// Set if the receiver evicted entries.
    pub(in crate::node) shortage: Option<MemoryShortage>,
}

impl FullSyncProgress {
    pub(super) fn new(now: Time, estimate: Option<u64>, max_bytes_per_second: u64) -> Self {
        Self { started_at: now, updated_at: now, bytes: 0, estimate, max_bytes_per_second, done: false, shortage: None }
    }

    pub(super) fn acknowledged(&mut self, now: Time, bytes: usize) {
        self.updated_at = now;
        self.bytes += bytes as u64;
    }

    pub(super) fn finish(&mut self, now: Time, shortage: Option<MemoryShortage>) {
        self.updated_at = now;
        self.done = true;
        self.shortage = shortage;
    }

    /// Time from the start to the last acknowledgement or to completion.
    pub(super) fn elapsed(self) -> Duration {
        self.updated_at.since(self.started_at)
    }

    /// Total size: an estimate until the full sync completes, then exact.
    pub(in crate::node) fn total_bytes(self) -> Option<u64> {
        if self.done { Some(self.bytes) } else { self.estimate.map(|estimate| estimate.max(self.bytes)) }
    }

    /// The partition's size when the full sync began.
    pub(in crate::node) fn estimate(self) -> Option<u64> {
        self.estimate
    }

    /// Average rate so far, or `None` if too little time has passed.
    pub(in crate::node) fn bytes_per_second(self) -> Option<u64> {
        let seconds = self.elapsed().as_secs_f64();
        (seconds >= 0.001).then(|| ((self.bytes as f64 / seconds) as u64).min(self.max_bytes_per_second))
    }

    /// Estimated time remaining at the average rate, if known.
    pub(in crate::node) fn remaining(self) -> Option<Duration> {
        let rate = self.bytes_per_second().filter(|rate| *rate > 0)?;
        let remaining_bytes = self.total_bytes()?.saturating_sub(self.bytes);
        Some(Duration::from_millis(remaining_bytes.saturating_mul(1000) / rate))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_time_follows_the_rate_and_total_is_exact_once_done() {
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let mut rate_limited = FullSyncProgress::new(at(0), None, 100);
        rate_limited.acknowledged(at(1), 500);
        assert_eq!(rate_limited.bytes_per_second(), Some(100));

        let mut progress = FullSyncProgress::new(at(10), Some(1000), 500);
        assert_eq!((progress.bytes_per_second(), progress.remaining()), (None, None));

        progress.acknowledged(at(12), 250);
        assert_eq!((progress.bytes_per_second(), progress.total_bytes()), (Some(125), Some(1000)));
        assert_eq!(progress.remaining(), Some(Duration::from_secs(6)));

        progress.acknowledged(at(16), 950);
        assert_eq!(
            (progress.total_bytes(), progress.remaining()),
            (Some(1200), Some(Duration::ZERO)),
            "the total grows beyond the estimate"
        );

        progress.finish(at(16), None);
        assert_eq!((progress.total_bytes(), progress.elapsed()), (Some(1200), Duration::from_secs(6)));
    }
}
