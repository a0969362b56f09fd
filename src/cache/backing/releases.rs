//! Tracks the partitions that flush their pending writes before they are released, and counts the writes that they had
//! to abandon.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::watch;

use crate::cache::storage::partition::Partition;
use crate::service::Grant;
use crate::types::{Clock, PartitionId, Time};

/// How long a partition waits for the database before it is released.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// After a release has timed out, others do not wait for this long, or until a flush succeeds. Otherwise their waits
/// for a failing database would add up.
const GIVE_UP_PERIOD: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Flushing {
    grants: BTreeMap<PartitionId, Grant>,
    /// When the latest release stops waiting.
    deadline: Option<Time>,
}

#[derive(Default)]
struct Abandoned {
    /// When a release last timed out, unless a flush has succeeded since.
    timed_out_at: Option<Time>,
    /// The number of writes by partition. A partition that is released again replaces its count.
    writes: Vec<(Weak<Partition>, usize)>,
}

pub(in crate::cache) struct Releases {
    flushing: watch::Sender<Flushing>,
    abandoned: Mutex<Abandoned>,
}

/// Marks a partition as being released until it is dropped.
pub(super) struct ReleaseGuard<'a> {
    releases: &'a Releases,
    partition: PartitionId,
    /// How long the release may wait for the database.
    pub(super) timeout: Duration,
}

impl Drop for ReleaseGuard<'_> {
    fn drop(&mut self) {
        self.releases.flushing.send_modify(|flushing| flushing.grants.retain(|id, _| *id != self.partition));
    }
}

impl Releases {
    pub(super) fn new() -> Self {
        Self { flushing: watch::Sender::new(Flushing::default()), abandoned: Mutex::default() }
    }

    pub(super) fn begin(&self, grant: &Grant, now: Time) -> ReleaseGuard<'_> {
        let partition = grant.partition;
        let has_given_up = self.abandoned().timed_out_at.is_some_and(|at| now.since(at) < GIVE_UP_PERIOD);
        self.flushing.send_modify(|flushing| {
            flushing.grants.insert(partition, grant.clone());
            flushing.deadline = Some(now + FLUSH_TIMEOUT);
        });
        ReleaseGuard { releases: self, partition, timeout: if has_given_up { Duration::ZERO } else { FLUSH_TIMEOUT } }
    }

    /// Whether a release began recently. All of the node's partitions then skip their delays, because they may be next.
    pub(super) fn is_urgent(&self, now: Time) -> bool {
        Some(now) < self.flushing.borrow().deadline
    }

    /// Waits until `is_urgent` holds.
    pub(super) async fn urgent(&self, clock: &dyn Clock) {
        let _ = self.flushing.subscribe().wait_for(|flushing| Some(clock.now()) < flushing.deadline).await;
    }

    /// Waits until the partition is being released. It then executes no requests.
    pub(super) async fn releasing(&self, partition: PartitionId) {
        let _ = self.flushing.subscribe().wait_for(|flushing| flushing.grants.contains_key(&partition)).await;
    }

    /// Calls `change` if the partition is being released. The release cannot end meanwhile, so the next owner receives
    /// the change.
    pub(super) fn change_if_releasing(&self, partition: PartitionId, change: impl FnOnce(&Grant)) {
        if let Some(grant) = self.flushing.borrow().grants.get(&partition) {
            change(grant);
        }
    }

    /// Records that a release timed out with this many pending writes. Returns how many of them were not counted by an
    /// earlier release of the partition, whose handoff was then cancelled.
    pub(super) fn abandon(&self, partition: &Arc<Partition>, writes: usize, now: Time) -> usize {
        let mut abandoned = self.abandoned();
        abandoned.timed_out_at = Some(now);
        let earlier = abandoned.writes.iter().position(|(other, _)| other.as_ptr() == Arc::as_ptr(partition));
        let counted = earlier.map_or(0, |index| abandoned.writes.swap_remove(index).1);
        abandoned.writes.push((Arc::downgrade(partition), writes));
        writes.saturating_sub(counted)
    }

    /// Records a successful flush, which may have delivered writes that were counted as abandoned.
    pub(super) fn record_flush(&self, partition: &Arc<Partition>, still_pending: usize) {
        let mut abandoned = self.abandoned();
        abandoned.timed_out_at = None;
        if let Some((_, writes)) =
            abandoned.writes.iter_mut().find(|(other, _)| other.as_ptr() == Arc::as_ptr(partition))
        {
            *writes = still_pending.min(*writes);
        }
    }

    #[cfg(feature = "cli")]
    pub(in crate::cache) fn abandoned_writes(&self) -> u64 {
        self.abandoned().writes.iter().map(|(_, writes)| *writes as u64).sum()
    }

    fn abandoned(&self) -> MutexGuard<'_, Abandoned> {
        self.abandoned.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::cache::tests::grant;
    use crate::types::ManualClock;

    #[test]
    fn a_release_cuts_the_delays_of_all_partitions_short_for_a_limited_time() {
        let (releases, clock, partition) = (Releases::new(), ManualClock::default(), PartitionId::new(0));
        let mut waiting = Box::pin(releases.urgent(&clock));
        assert!(waiting.as_mut().now_or_never().is_none());
        drop(releases.begin(&grant(0, 1), clock.now()));
        assert!(waiting.now_or_never().is_some(), "the other partitions may be next");
        assert!(releases.releasing(partition).now_or_never().is_none());
        clock.advance(FLUSH_TIMEOUT);
        assert!(releases.urgent(&clock).now_or_never().is_none(), "a node that stays delays its writes again");
    }
}
