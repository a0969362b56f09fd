//! Ring-wide settings and state that owned partitions read on each write. Updated from the ring state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::ring::Machine;
use crate::types::{Capability, Consistency, NodeId, NodeName};

/// A copy of ring-wide state that can be read without locking the state machine. `StatePublisher` refreshes it.
#[derive(Debug, Default)]
pub(in crate::node) struct RingFacts {
    /// For each capability that the ring cannot use, a member that lacks it.
    lacking: Mutex<BTreeMap<Capability, NodeName>>,
    /// The members that take the appends of several partitions in one message.
    grouping_peers: Mutex<BTreeSet<NodeId>>,
    members_without_log: Mutex<BTreeSet<NodeId>>,
    /// The version of the membership from which the fields above were computed.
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
}

impl RingFacts {
    pub(in crate::node) fn refresh(&self, machine: &Machine) {
        // Checked here too, so that readiness does not depend on when it is probed.
        self.check_initial_sync(machine);
        self.refresh_majority(machine);

        let membership = machine.membership_version();
        if self.membership_version.swap(membership, Ordering::Relaxed) != membership {
            self.refresh_members(machine);
            self.refresh_capabilities(machine);
        }

        let (default_ttl, is_sliding) = machine.default_ttl();

        // A sliding TTL is marked by a tag.
        self.is_sliding.store(is_sliding && self.member_without(Capability::Tags).is_none(), Ordering::Relaxed);
        *self.consistency.lock() = machine.consistency();

        let ttl_ms = default_ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        self.default_ttl_ms.store(ttl_ms, Ordering::Relaxed);
    }

    fn refresh_capabilities(&self, machine: &Machine) {
        let lacking_member = |capability| Some((capability, machine.member_without(capability)?));
        let lacking = Capability::ALL.into_iter().filter_map(lacking_member).collect();
        *self.lacking.lock() = lacking;

        self.set_grouping_peers(machine.members_with(Capability::GroupedAppends).collect());
        *self.members_without_log.lock() = machine.members_without_log().collect();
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

    /// A member that lacks `capability`, if any.
    pub(in crate::node) fn member_without(&self, capability: Capability) -> Option<NodeName> {
        self.lacking.lock().get(&capability).cloned()
    }

    pub(super) fn set_grouping_peers(&self, peers: BTreeSet<NodeId>) {
        *self.grouping_peers.lock() = peers;
    }

    pub(super) fn takes_grouped_appends(&self, peer: &NodeId) -> bool {
        self.grouping_peers.lock().contains(peer)
    }

    pub(super) fn sliding_ttl(&self) -> Option<Duration> {
        if self.is_sliding.load(Ordering::Relaxed) { self.default_ttl() } else { None }
    }

    pub(super) fn default_ttl(&self) -> Option<Duration> {
        let ttl_ms = self.default_ttl_ms.load(Ordering::Relaxed);
        (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms))
    }
}
