//! Limits the *backlog*: the writes of all partitions on this node that have yet to be replicated.
//!
//! The limits follow the rate at which followers have recently acknowledged writes, so they are limits in time. Above
//! the first, an `eventual` write is acknowledged only once it is replicated, which bounds what a crash can lose. Above
//! the second, writes wait before they execute, so that those that do execute are replicated before their deadlines.
//!
//! Size says nothing about a write that queues behind other traffic. While all links are slow, every write is therefore
//! treated as above the first limit.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};

use crate::types::{DeliveryRate, Time};

/// A limit in time. The lower bound applies to an idle link, and the upper one matters if a fast link suddenly slows.
struct BacklogLimit {
    duration: Duration,
    min_bytes: usize,
    max_bytes: usize,
}

const TO_ACKNOWLEDGE: BacklogLimit =
    BacklogLimit { duration: Duration::from_millis(250), min_bytes: 256 * 1024, max_bytes: 4 * 1024 * 1024 };
const TO_EXECUTE: BacklogLimit =
    BacklogLimit { duration: Duration::from_millis(750), min_bytes: 384 * 1024, max_bytes: 32 * 1024 * 1024 };
/// A slow link has been measured, and would need seconds for the usual minimum.
const TO_EXECUTE_ON_SLOW_LINKS: BacklogLimit = BacklogLimit { min_bytes: 64 * 1024, ..TO_EXECUTE };
/// From this size on, accumulating further writes saves little, and would bring the backlog close to its limits.
const ACCUMULATION_MAX_BYTES: usize = TO_ACKNOWLEDGE.min_bytes / 4;
/// A peak in lag decays over this many times its length.
const PEAK_LAG_DECAY: u64 = 8;
/// Low enough that a new write with the default timeout is never too late.
const PEAK_LAG_MAX_NANOS: u64 = 2_000_000_000;
/// The time that admitted writes get to execute before their room is offered again. Some of them change nothing.
const EXECUTION_PAUSE: Duration = Duration::from_millis(2);

impl BacklogLimit {
    fn bytes_at(&self, rate: &DeliveryRate, now: Time) -> usize {
        rate.bytes_in(now, self.duration).clamp(self.min_bytes, self.max_bytes)
    }
}

/// See the [module](self).
pub(in crate::node::replication) struct ReplicationBacklog {
    bytes: AtomicUsize,
    /// Bytes replicated since the limits were last updated.
    replicated_bytes: AtomicUsize,
    acknowledge_limit_bytes: AtomicUsize,
    execute_limit_bytes: AtomicUsize,
    are_links_slow: AtomicBool,
    /// The longest time that a write has recently taken to be replicated, and when that will have decayed to zero.
    peak_lag_nanos: AtomicU64,
    peak_lag_ends_at_nanos: AtomicU64,
    /// Bytes of admitted writes that may not have executed yet. The first waiting write holds the lock.
    admitted_bytes: Mutex<usize>,
    has_room: Notify,
}

impl Default for ReplicationBacklog {
    fn default() -> Self {
        Self {
            bytes: AtomicUsize::new(0),
            replicated_bytes: AtomicUsize::new(0),
            acknowledge_limit_bytes: AtomicUsize::new(TO_ACKNOWLEDGE.min_bytes),
            execute_limit_bytes: AtomicUsize::new(TO_EXECUTE.min_bytes),
            are_links_slow: AtomicBool::new(false),
            peak_lag_nanos: AtomicU64::new(0),
            peak_lag_ends_at_nanos: AtomicU64::new(0),
            admitted_bytes: Mutex::new(0),
            has_room: Notify::new(),
        }
    }
}

impl ReplicationBacklog {
    /// Changes one partition's share.
    pub(in crate::node::replication) fn replace(&self, old_bytes: usize, new_bytes: usize) {
        if new_bytes != old_bytes {
            self.bytes.fetch_add(new_bytes.wrapping_sub(old_bytes), Ordering::Relaxed);
        }
    }

    /// Records the replication of writes, the oldest of which was executed at `since`.
    pub(in crate::node::replication) fn record_replicated(&self, bytes: usize, since: Time, now: Time) {
        self.replicated_bytes.fetch_add(bytes, Ordering::Relaxed);

        let lag_nanos = now.as_nanos().saturating_sub(since.as_nanos()).min(PEAK_LAG_MAX_NANOS);
        self.peak_lag_ends_at_nanos.fetch_max(now.as_nanos() + PEAK_LAG_DECAY * lag_nanos, Ordering::Relaxed);
    }

    /// A generous estimate of the time that a new write needs behind the backlog. Zero if that is small.
    pub(in crate::node::replication) fn replication_time(&self) -> Duration {
        // Without a backlog, nothing would update the peak.
        if !self.delays_acknowledgement() || self.bytes.load(Ordering::Relaxed) == 0 {
            return Duration::ZERO;
        }

        Duration::from_nanos(self.peak_lag_nanos.load(Ordering::Relaxed) * 3 / 2)
    }

    /// Updates `rate` and the limits, and wakes the first waiting write if there is room.
    pub(in crate::node::replication) fn update_limits(&self, rate: &mut DeliveryRate, now: Time) {
        rate.record(now, self.replicated_bytes.swap(0, Ordering::Relaxed));

        let decay_nanos = self.peak_lag_ends_at_nanos.load(Ordering::Relaxed).saturating_sub(now.as_nanos());
        self.peak_lag_nanos.store(decay_nanos / PEAK_LAG_DECAY, Ordering::Relaxed);

        let to_execute = if self.are_links_slow() { TO_EXECUTE_ON_SLOW_LINKS } else { TO_EXECUTE };
        self.acknowledge_limit_bytes.store(TO_ACKNOWLEDGE.bytes_at(rate, now), Ordering::Relaxed);
        self.execute_limit_bytes.store(to_execute.bytes_at(rate, now), Ordering::Relaxed);

        if !self.delays_execution() {
            self.has_room.notify_one();
        }
    }

    pub(in crate::node::replication) fn are_links_slow(&self) -> bool {
        self.are_links_slow.load(Ordering::Relaxed)
    }

    pub(in crate::node::replication) fn set_links_slow(&self, are_slow: bool) {
        self.are_links_slow.store(are_slow, Ordering::Relaxed);
    }

    /// Whether the backlog is too large for its writes to wait for further ones.
    pub(in crate::node::replication) fn is_urgent(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= ACCUMULATION_MAX_BYTES
    }

    pub(in crate::node::replication) fn delays_acknowledgement(&self) -> bool {
        self.are_links_slow()
            || self.bytes.load(Ordering::Relaxed) > self.acknowledge_limit_bytes.load(Ordering::Relaxed)
    }

    pub(in crate::node::replication) fn delays_execution(&self) -> bool {
        self.room_bytes() == 0
    }

    fn room_bytes(&self) -> usize {
        self.execute_limit_bytes.load(Ordering::Relaxed).saturating_sub(self.bytes.load(Ordering::Relaxed))
    }

    /// Waits, in the order of arrival, until a write of this size may execute. The caller sets the deadline.
    pub(in crate::node::replication) async fn admit(&self, bytes: usize) {
        let mut admitted_bytes = self.admitted_bytes.lock().await;

        while self.room_bytes() <= *admitted_bytes {
            if *admitted_bytes == 0 {
                self.has_room.notified().await;
            } else {
                tokio::time::sleep(EXECUTION_PAUSE).await;
                *admitted_bytes = 0;
            }
        }

        *admitted_bytes += bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    #[test]
    fn the_limits_follow_the_recent_rate_of_replication() {
        let backlog = ReplicationBacklog::default();
        let mut rate = DeliveryRate::default();
        backlog.replace(0, 2_000_000);

        let mut delays_at = |second, replicated_bytes| {
            backlog.record_replicated(replicated_bytes, Time::ZERO, Time::ZERO);
            backlog.update_limits(&mut rate, Time::ZERO + Duration::from_secs(second));
            [backlog.delays_acknowledgement(), backlog.delays_execution()]
        };

        assert_eq!(delays_at(1, 10_000_000), [false, false]);
        assert_eq!(delays_at(2, 4_000_000), [true, false]);
        assert_eq!(delays_at(3, 0), [true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn room_admits_only_the_writes_that_fit_and_is_offered_again_if_they_change_nothing() {
        let backlog = ReplicationBacklog::default();
        backlog.replace(0, 1_000_000);
        let mut first = pin!(backlog.admit(500_000));
        let mut second = pin!(backlog.admit(500_000));
        assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());

        backlog.replace(1_000_000, 250_000);
        backlog.update_limits(&mut DeliveryRate::default(), Time::ZERO);

        assert!(first.now_or_never().is_some() && second.as_mut().now_or_never().is_none());
        assert!(tokio::time::timeout(2 * EXECUTION_PAUSE, second).await.is_ok());
    }
}
