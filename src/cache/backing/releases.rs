//! Tracks the partitions that flush their pending writes before they are released, and counts the writes that they had
//! to abandon.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::cache::storage::partition::Partition;
use crate::service::Grant;
use crate::types::{Clock, PartitionId, Time};

/// How long a partition waits for the database before it is released, unless only that wait can save its writes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it then waits for a database that commits nothing. The node still exits within the time that a supervisor
/// must allow for a stalled drain, so the loss is reported.
const STALL_TIMEOUT: Duration = Duration::from_secs(50);
/// How long it waits at most for a database that keeps committing.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(3600);
const PROGRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After a release has timed out, others do not wait for this long, or until a flush succeeds. Otherwise their waits
/// for a failing database would add up.
const GIVE_UP_PERIOD: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Flushing {
    grants: BTreeMap<PartitionId, Grant>,
    /// Until when other partitions are likely to follow the latest release.
    urgent_until: Option<Time>,
}

impl Flushing {
    fn is_urgent(&self, now: Time) -> bool {
        !self.grants.is_empty() || Some(now) < self.urgent_until
    }
}

/// The handling of a node's pending writes when it stops.
pub(in crate::cache) struct StopConditions {
    /// Reports whether another node remains to take them over.
    pub(in crate::cache) others_remain: Box<dyn Fn() -> bool + Send + Sync>,
    pub(in crate::cache) has_data_dir: bool,
}

#[derive(Default)]
struct Abandoned {
    /// When a release last timed out, unless a flush has succeeded since.
    timed_out_at: Option<Time>,
    /// The same for a release that had waited for `STALL_TIMEOUT`.
    stalled_at: Option<Time>,
    /// The number of writes by partition. A partition that is released again replaces its count.
    writes: Vec<(Weak<Partition>, usize)>,
}

pub(in crate::cache) struct Releases {
    flushing: watch::Sender<Flushing>,
    abandoned: Mutex<Abandoned>,
    /// Counts the commits of partitions that were being released.
    commits: AtomicU64,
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
        Self {
            flushing: watch::Sender::new(Flushing::default()),
            abandoned: Mutex::default(),
            commits: AtomicU64::new(0),
        }
    }

    pub(super) fn begin(&self, grant: &Grant, now: Time) -> ReleaseGuard<'_> {
        let partition = grant.partition;
        let has_given_up = self.abandoned().timed_out_at.is_some_and(|at| now.since(at) < GIVE_UP_PERIOD);
        self.flushing.send_modify(|flushing| {
            flushing.grants.insert(partition, grant.clone());
            flushing.urgent_until = Some(now + FLUSH_TIMEOUT);
        });

        ReleaseGuard { releases: self, partition, timeout: if has_given_up { Duration::ZERO } else { FLUSH_TIMEOUT } }
    }

    /// Whether a release is running or began recently. All partitions then skip their delays, because they may be next.
    pub(super) fn is_urgent(&self, now: Time) -> bool {
        self.flushing.borrow().is_urgent(now)
    }

    /// Waits until `is_urgent` holds.
    pub(super) async fn urgent(&self, clock: &dyn Clock) {
        let _ = self.flushing.subscribe().wait_for(|flushing| flushing.is_urgent(clock.now())).await;
    }

    /// Whether any partition waits for a database before its release.
    pub(in crate::cache) fn is_any_waiting(&self) -> bool {
        !self.flushing.borrow().grants.is_empty()
    }

    /// Continues a wait that has lasted for `waited`, until the releases have stopped making progress. The commits
    /// of all of them count, because they share the connections to the database.
    pub(super) async fn stalled(&self, mut waited: Duration, clock: &dyn Clock) {
        let stalled_at = self.abandoned().stalled_at;
        if stalled_at.is_some_and(|at| clock.now().since(at) < GIVE_UP_PERIOD) {
            return;
        }

        let mut commits = self.commits.load(Ordering::Relaxed);
        let mut limit = STALL_TIMEOUT;

        while waited < limit {
            tokio::time::sleep(PROGRESS_CHECK_INTERVAL).await;
            waited += PROGRESS_CHECK_INTERVAL;

            let latest_commits = self.commits.load(Ordering::Relaxed);
            if latest_commits != commits {
                commits = latest_commits;
                limit = FLUSH_TIME_MAX.min(waited + STALL_TIMEOUT);
            }
        }

        self.abandoned().stalled_at = Some(clock.now());
    }

    /// Records that the database has taken writes of this partition.
    pub(super) fn record_commit(&self, partition: PartitionId) {
        self.abandoned().timed_out_at = None;
        self.abandoned().stalled_at = None;

        if self.flushing.borrow().grants.contains_key(&partition) {
            self.commits.fetch_add(1, Ordering::Relaxed);
        }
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
        self.abandoned.lock()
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
        let releases = Releases::new();
        let clock = ManualClock::default();
        let partition = PartitionId::new(0);
        let mut waiting = Box::pin(releases.urgent(&clock));
        assert!(waiting.as_mut().now_or_never().is_none());

        drop(releases.begin(&grant(0, 1), clock.now()));
        assert!(waiting.now_or_never().is_some(), "the other partitions may be next");
        assert!(releases.releasing(partition).now_or_never().is_none());

        clock.advance(FLUSH_TIMEOUT);
        assert!(releases.urgent(&clock).now_or_never().is_none(), "a node that stays delays its writes again");
    }
}
