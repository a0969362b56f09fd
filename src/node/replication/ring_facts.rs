//! Ring-wide settings and state that owned partitions read on each write. Updated from the ring state machine.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::ring::Machine;
use crate::types::{Consistency, NodeId};

/// A copy of ring-wide state that can be read without locking the state machine. `StatePublisher` refreshes it.
#[derive(Debug, Default)]
pub(in crate::node) struct RingFacts {
    members_without_log: Mutex<BTreeSet<NodeId>>,
    /// The version of the membership from which the lists of members were computed.
    membership_version: AtomicU64,
    /// The members of the plan.
    live_members: Mutex<Vec<NodeId>>,
    /// A majority of the configured replicas.
    majority: AtomicUsize,
    /// Zero means no default TTL.
    default_ttl_ms: AtomicU64,
    /// Whether reads renew the default TTL.
    is_sliding: AtomicBool,
    /// Default for requests that specify no consistency level.
    consistency: Mutex<Consistency>,
    /// Whether this incarnation has completed its initial sync. Never cleared, so that the failure of a peer cannot
    /// make the remaining nodes unready.
    is_synced: AtomicBool,
    /// Whether the ring must be marked as used before it acknowledges a change.
    is_unused: AtomicBool,
    first_change: Notify,
    marked_as_used: Notify,
}

impl RingFacts {
    pub(in crate::node) fn refresh(&self, machine: &Machine) {
        // Checked here too, so that readiness does not depend on when it is probed.
        self.check_initial_sync(machine);
        self.refresh_majority(machine);

        let is_unused = machine.is_unused();
        if self.is_unused.swap(is_unused, Ordering::AcqRel) && !is_unused {
            self.marked_as_used.notify_waiters();
        }

        let membership = machine.membership_version();
        if self.membership_version.swap(membership, Ordering::Relaxed) != membership {
            self.refresh_members(machine);
            *self.members_without_log.lock() = machine.members_without_log().collect();
        }

        let (default_ttl, is_sliding) = machine.default_ttl();

        self.is_sliding.store(is_sliding, Ordering::Relaxed);
        *self.consistency.lock() = machine.consistency();

        let ttl_ms = default_ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        self.default_ttl_ms.store(ttl_ms, Ordering::Relaxed);
    }

    /// Refreshes only what a takeover needs.
    pub(in crate::node) fn refresh_members(&self, machine: &Machine) {
        self.refresh_majority(machine);
        *self.live_members.lock() = machine.planned_members().cloned().collect();
    }

    fn refresh_majority(&self, machine: &Machine) {
        let majority = Consistency::Quorum.replicas_needed(machine.config().factor().get());
        self.majority.store(majority, Ordering::Relaxed);
    }

    /// Has an unused ring marked as used.
    pub(super) fn record_change(&self) {
        if self.is_unused.load(Ordering::Acquire) {
            self.first_change.notify_one();
        }
    }

    /// Completes once a partition has changed in an unused ring.
    pub(in crate::node) async fn first_change(&self) {
        self.first_change.notified().await;
    }

    /// Waits until no earlier ring can replace this one unasked.
    pub(super) async fn wait_until_used(&self) {
        let marked = self.marked_as_used.notified();

        if self.is_unused.load(Ordering::Acquire) {
            marked.await;
        }
    }

    pub(super) fn is_live(&self, node: &NodeId) -> bool {
        self.live_members.lock().contains(node)
    }

    pub(super) fn lacks_write_ahead_log(&self, node: &NodeId) -> bool {
        self.members_without_log.lock().contains(node)
    }

    pub(super) fn majority(&self) -> usize {
        self.majority.load(Ordering::Relaxed)
    }

    /// Whether the initial sync is complete, or has been at any earlier call.
    pub(in crate::node) fn check_initial_sync(&self, machine: &Machine) -> bool {
        let is_synced = self.is_synced.load(Ordering::Relaxed)
            || machine.awaited_partitions().is_some_and(|mut awaited| awaited.next().is_none());
        self.is_synced.fetch_or(is_synced, Ordering::Relaxed);
        is_synced
    }

    pub(super) fn consistency(&self) -> Consistency {
        *self.consistency.lock()
    }

    pub(super) fn sliding_ttl(&self) -> Option<Duration> {
        if self.is_sliding.load(Ordering::Relaxed) { self.default_ttl() } else { None }
    }

    pub(super) fn default_ttl(&self) -> Option<Duration> {
        let ttl_ms = self.default_ttl_ms.load(Ordering::Relaxed);
        (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms))
    }
}
