//! A machine's construction parameters: the node's identity and its timeouts.

use std::time::Duration;

use uuid::Uuid;

use crate::coord::MemberFacts;
use crate::types::{Generation, Incarnation, NodeId, NodeName, PartitionCount};

/// This node's identity in the ring.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    /// The node's name.
    pub(crate) node: NodeName,
    /// A fresh random ID that becomes part of the incarnation.
    pub(crate) incarnation_id: Uuid,
    /// The store generation to act under.
    pub(crate) generation: Generation,
    /// How many partitions the ring has.
    pub(crate) partitions: PartitionCount,
    /// Failure zone, if any.
    pub(crate) zone: Option<String>,
    /// Share relative to other nodes.
    pub(crate) weight: u32,
    /// The node's HTTP address, if it has one.
    pub(crate) http: Option<String>,
    /// The facts that the node announces.
    pub(crate) facts: MemberFacts,
    /// Whether the node's service keeps replicas of partitions that it does not own.
    pub(crate) replicates: bool,
    /// This process's last view of the ring, if it was a member before.
    pub(crate) former: Option<PreviousMembership>,
}

/// The ring's membership as the node's previous incarnation last knew it.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct PreviousMembership {
    /// The generation of the newest known plan.
    pub(crate) generation: Generation,
    /// The version of that plan.
    pub(crate) version: u64,
    /// That plan's members, plus the incarnations that it lists as gone but that claims still named. The latter may be
    /// isolated together with their in-sync sets, and so still be serving.
    pub(crate) members: Vec<NodeId>,
    /// This node's incarnation at the time.
    pub(crate) was: Incarnation,
}

/// Timeouts, delays and limits of the ring protocol.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use nats_ring::Timing;
///
/// let defaults = Timing::for_lease(Duration::from_secs(3));
/// let timing = Timing { parallel_moves: 8, hook_limit: Duration::from_secs(60), ..defaults };
/// assert_eq!(timing.lease, Duration::from_secs(3));
/// ```
#[derive(Debug, Clone)]
pub struct Timing {
    /// The lease duration. The node sends a heartbeat every sixth of it, acts for three quarters of it, and can be
    /// evicted after all of it.
    pub lease: Duration,
    /// How long the coordinator waits for more joining nodes before it plans. It waits longer if ten or more join,
    /// and before the first plan of a ring with 1,024 or more partitions.
    pub join_debounce: Duration,
    /// How long a handoff may make no progress before it is abandoned. Time in the service does not count.
    pub move_timeout: Duration,
    /// How long a hook may run before it is reported as slow.
    pub hook_slow: Duration,
    /// How long a hook may run before the node gives up its lease. A `snapshot` is cancelled instead.
    pub hook_limit: Duration,
    /// Minimum time for which a leaving node keeps forwarding after it has handed off everything.
    pub linger: Duration,
    /// Time limit, at the end of a drain, for ending all subscriptions and notifying all peers.
    pub let_go_limit: Duration,
    /// How long a drain may go without progress: a handoff, a replaced replica, or more data sent by this node.
    pub drain_timeout: Duration,
    /// Maximum number of concurrent handoffs from one node. A large or overloaded ring runs fewer.
    pub parallel_moves: usize,
    /// Initial delay after a failed `on_own` or an abandoned handoff; doubles up to [`Timing::backoff_max`].
    pub backoff: Duration,
    /// Maximum backoff delay.
    pub backoff_max: Duration,
    /// How long this node's replica assignments stay reserved after it leaves, so that it can return with its data. If
    /// zero, its replicas are recreated elsewhere before it leaves.
    pub returns_after_leaving: Duration,
    /// How long the assignments stay reserved after an eviction. If zero, the replicas are recreated immediately.
    pub returns_after_eviction: Duration,
}

impl Timing {
    /// Gives each hook, and so a drain, more time.
    pub(crate) fn extend_hook_limit(&mut self, extra: Duration) {
        self.hook_limit = self.hook_limit.saturating_add(extra);
        self.drain_timeout = self.drain_timeout.saturating_add(extra);
    }

    /// The defaults for a lease of this length.
    pub fn for_lease(lease: Duration) -> Self {
        Self {
            lease,
            join_debounce: Duration::from_millis(500),
            // Shorter than the timeout of plain NATS clients, which do not retry, so that a request parked at the start
            // of a handoff still gets a response.
            move_timeout: Duration::from_secs(3),
            hook_slow: Duration::from_secs(2),
            hook_limit: Duration::from_secs(30),
            linger: Duration::from_millis(250),
            let_go_limit: Duration::from_secs(10),
            drain_timeout: Duration::from_secs(60),
            parallel_moves: 4,
            backoff: Duration::from_millis(250),
            backoff_max: Duration::from_secs(60),
            returns_after_leaving: Duration::ZERO,
            returns_after_eviction: Duration::ZERO,
        }
    }

    /// Time between heartbeats, their timeout, and the longest reconnect delay: a sixth of the lease.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn beat(&self) -> Duration {
        self.lease / 6
    }

    /// How long after sending an acknowledged heartbeat the node may act: three quarters of the lease.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn act(&self) -> Duration {
        self.lease * 3 / 4
    }

    /// Whether a heartbeat that was acknowledged with only `margin` left to act is a sign of overload. A prompt one
    /// leaves 7/12 of the lease.
    pub(crate) fn is_margin_low(&self, margin: Duration) -> bool {
        margin < self.lease / 3
    }

    /// How long after sending an acknowledged heartbeat a suspended node may serve requests that its followers confirm:
    /// ten leases. All nodes rely on this ratio.
    pub(crate) fn suspend_limit(&self) -> Duration {
        self.lease * 10
    }

    /// How long a node waits before starting a partition empty while its old in-sync set may still be serving. Longer
    /// than [`Timing::suspend_limit`] on a clock that runs 5% slow.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn set_ends_after(&self) -> Duration {
        self.lease * 11
    }

    /// The delay before the next attempt after this many consecutive failures.
    pub(crate) fn backoff_after(&self, failures: u32) -> Duration {
        // The exponent is capped so that the shift cannot overflow.
        self.backoff.saturating_mul(1 << failures.saturating_sub(1).min(16)).min(self.backoff_max)
    }
}
