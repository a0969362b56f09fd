//! The state of congestion control, which `pacing` maintains.

use std::collections::{BTreeMap, BTreeSet};

use crate::coord::Revision;
use crate::ring::congestion::{CongestionWindow, Priority};
use crate::types::{PartitionId, Time};

/// The partitions on which this node is working, and those that wait for their turn.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Pacing {
    pub(crate) window: CongestionWindow,
    pub(crate) admitted: BTreeMap<PartitionId, Admission>,
    /// Most urgent first. A partition may no longer need the work when its turn comes.
    pub(crate) waiting: BTreeSet<(Priority, PartitionId)>,
    /// The revision of the plan under which the partitions in `waiting` were queued.
    pub(crate) waiting_plan: Option<Revision>,
}

/// A partition's place in the window.
#[derive(Debug, Clone, Copy, Hash)]
pub(crate) struct Admission {
    pub(crate) priority: Priority,
    /// When unfinished work stops counting, so that it cannot block other partitions for ever.
    pub(crate) expires_at: Time,
    /// The partition's count of abandoned handoffs when it was admitted.
    pub(crate) move_failures: u32,
    /// A change of the in-sync set is waiting for the remaining learners.
    pub(crate) defers_set_change: bool,
}
