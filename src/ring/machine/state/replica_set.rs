//! The replication state of one partition: learners, silent followers and the pending change to the in-sync set.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::coord::{Claim, Key, Record, Revision};
use crate::ring::io::{Action, CopySet, OpId};
use crate::types::{Epoch, NodeId, PartitionId, Time};

/// Replication state of one partition.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct ReplicaSetState {
    pub(crate) change: Option<ClaimChange>,
    pub(crate) learners: BTreeMap<NodeId, Learner>,
    pub(crate) silent: BTreeMap<NodeId, FollowerSilence>,
    /// The contents of the last [`Action::Replicate`].
    pub(crate) last_sent: Option<(Epoch, CopySet)>,
    /// On a non-owner, the last reported claim epoch and whether a replica is wanted here.
    pub(crate) last_wanted: Option<(Epoch, bool)>,
    /// The revision of the claim whose whole set was last reported as lost.
    pub(crate) loss_reported: Option<Revision>,
    /// The revision of a claim whose owner is gone, and the time at which its set can no longer be serving.
    pub(crate) orphaned: Option<(Revision, Time)>,
    /// If no member of the set remains, the last reported time at which the partition may restart empty.
    pub(crate) empty_restart_at: Option<Time>,
    /// The revision of a claim that awaits listed nodes, and the time at which `on-loss accept` ends that wait.
    pub(crate) listed_deadline: Option<(Revision, Time)>,
}

impl ReplicaSetState {
    /// The pending deadlines.
    pub(crate) fn wakes(&self) -> impl Iterator<Item = Time> {
        let change = self.change.as_ref().filter(|change| change.op.is_none()).map(|change| change.retry_at);
        change
            .into_iter()
            .chain(self.empty_restart_at)
            .chain(self.listed_deadline.map(|(_, deadline)| deadline))
            .chain(self.silent.values().filter(|silence| silence.ongoing).map(|silence| silence.until))
    }

    /// Resets the state for a new ownership, retaining the silence history.
    pub(crate) fn begin(&mut self) {
        let silent = std::mem::take(&mut self.silent);
        *self = Self { silent, ..Self::default() };
    }

    /// Each learner, and whether it has caught up.
    pub(crate) fn learners(&self) -> impl Iterator<Item = (&NodeId, bool)> {
        self.learners.iter().map(|(id, learner)| (id, learner.caught_up))
    }

    pub(crate) fn is_backing_off(&self, id: &NodeId, now: Time) -> bool {
        self.silent.get(id).is_some_and(|silence| silence.ongoing && now < silence.until)
    }

    pub(crate) fn needs_full_sync(&self, id: &NodeId) -> bool {
        self.silent.get(id).is_some_and(|silence| silence.needs_full_sync)
    }

    pub(crate) fn is_silent(&self, id: &NodeId) -> bool {
        self.silent.get(id).is_some_and(|silence| silence.ongoing)
    }
}

/// A pending update to the in-sync set or state of an existing claim.
#[derive(Debug, Clone, Hash)]
pub(crate) struct ClaimChange {
    pub(crate) op: Option<OpId>,
    pub(crate) expected: Revision,
    pub(crate) claim: Claim,
    pub(crate) retry_at: Time,
    /// Added members that still lack writes from before they were added. The change is not sent until this is empty.
    pub(crate) lagging_members: BTreeSet<NodeId>,
    /// The [`Action::Replicate`] that first listed the added members.
    pub(crate) replicate_op: Option<OpId>,
}

impl ClaimChange {
    /// A change that replaces the claim at revision `expected`, due immediately.
    pub(crate) fn new(expected: Revision, claim: Claim, now: Time) -> Self {
        Self { op: None, expected, claim, retry_at: now, lagging_members: BTreeSet::new(), replicate_op: None }
    }

    /// The compare-and-set action for this change.
    pub(crate) fn write(&self, partition: PartitionId, timeout: Duration) -> Action {
        Action::Cas {
            op: self.op.unwrap_or(OpId(0)),
            key: Key::Own(partition),
            expected: self.expected,
            record: Record::Own(self.claim.clone()),
            heartbeat: false,
            subscribe: None,
            timeout,
        }
    }
}

/// A replica that is catching up.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Learner {
    /// The [`Action::Replicate`] that first listed it.
    pub(crate) since: Option<OpId>,
    pub(crate) caught_up: bool,
}

/// A follower's most recent silence report.
#[derive(Debug, Clone, Hash)]
pub(crate) struct FollowerSilence {
    /// The follower has not recovered since.
    pub(crate) ongoing: bool,
    /// The follower cannot catch up from the log, so waiting for it is futile.
    pub(crate) needs_full_sync: bool,
    /// The number of silence reports in quick succession, which sets the backoff.
    pub(crate) failures: u32,
    pub(crate) at: Time,
    /// The follower may not become a learner again before this time.
    pub(crate) until: Time,
}
