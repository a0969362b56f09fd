//! The lifecycle stages of an incarnation. `lifecycle` holds the transitions between them.

use crate::coord::Revision;
use crate::ring::io::{IncarnationOutcome, OpId};
use crate::types::{Incarnation, Time};

/// The lifecycle stage of this incarnation.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Stage {
    /// Waiting, before taking a lease, until the nodes of the previous generation can no longer be acting as owners.
    HoldingOff,
    /// Waiting to read the lease of this node's name, or for another holder's lease to expire. `renewals_seen` counts
    /// that holder's renewals, and `wait_reported` is set once `Event::LeaseWaiting` has been emitted.
    Seeking { renewals_seen: u32, wait_reported: bool },
    /// Creating the lease.
    Acquiring(Acquisition),
    /// Holding the lease, possibly suspended.
    Running,
    /// Drained and releasing subscriptions, but still forwarding requests. `unsubscribed` is set once no peer routes
    /// here and the subscriptions have ended.
    Lingering { since: Time, unsubscribed: bool },
    /// Giving up the lease. `op` is the write in flight, and `tried` the lease revision that the last write expected.
    /// The incarnation ends with `outcome`, at `until` at the latest.
    GivingUp { op: Option<OpId>, tried: Revision, outcome: IncarnationOutcome, until: Time },
    /// Evicted, or the store was reset; the service is being told that it has lost its partitions. The incarnation ends
    /// with `outcome`, at `until` at the latest.
    Losing { outcome: IncarnationOutcome, until: Time },
    /// The incarnation has ended.
    Over,
}

/// An attempt to create this node's lease.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Acquisition {
    /// The attempt in flight, if any.
    pub(crate) op: Option<OpId>,
    /// The revision of the lease record that the compare-and-set expects.
    pub(crate) expected: Revision,
    pub(crate) incarnation: Incarnation,
    /// The write may be sent several times, and it is not always known which attempt landed.
    pub(crate) first_sent: Time,
    pub(crate) last_sent: Time,
    /// An attempt ended without a definite result, so it may have landed or may yet land.
    pub(crate) unsettled: bool,
    /// No attempt landed: the view of this name's lease is stale.
    pub(crate) rejected: bool,
    pub(crate) retry_at: Time,
}
