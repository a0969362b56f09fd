//! The owner's replication state for one follower.

use std::time::Duration;

use super::bounds::Bounds;
use super::log::Log;
use crate::types::guard::{Guard, holds};
use crate::types::{NodeId, Time, Version};

/// A member that does not respond for this long no longer delays `eventual` writes, even if a long lease keeps it in the
/// in-sync set.
const STALLED_AFTER: Duration = Duration::from_millis(750);

/// A follower's log position, as far as the owner knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum PeerPosition {
    /// The follower has to be probed.
    #[default]
    Unknown,
    /// The follower has acknowledged every write up to this version.
    At(Version),
    /// The follower cannot catch up from the owner's log.
    NeedsFullSync,
}

/// The request in flight to a follower. There is at most one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InFlightRequest {
    /// A message is due and waits for the link to the follower. Its content is chosen when it leaves.
    Queued,
    /// An append or a probe.
    Append { number: u64 },
    /// A full sync. `since` is its starting version, set once it has begun.
    FullSync { stream: u64, since: Option<Version> },
}

/// One follower or learner.
#[derive(Debug, Clone, Default)]
pub(super) struct Peer {
    /// In the recorded in-sync set.
    pub(super) in_sync: bool,
    /// In the set that is being written to replace the recorded one.
    pub(super) pending: bool,
    /// Reported as caught up. Commits wait for it from then on, because it may be added to the in-sync set at any
    /// moment.
    pub(super) joining: bool,
    pub(super) position: PeerPosition,
    /// For a learner, the owner's tail when the learner's position first became known. Until the learner reaches this
    /// version, its replica may contain parts of later writes from a full sync.
    pub(super) catch_up_target: Version,
    pub(super) in_flight: Option<InFlightRequest>,
    /// Earliest time of the next message, which delays a retry.
    pub(super) not_before: Time,
    /// Earliest start of the next full sync.
    pub(super) full_sync_not_before: Time,
    /// Number of full syncs since the follower last caught up.
    pub(super) full_syncs: u32,
    /// When the oldest unacknowledged message was sent.
    pub(super) unacked_since: Option<Time>,
    /// Number of the last message to which the follower replied with its position.
    pub(super) last_acked_number: u64,
    /// Number of the last message sent before a pending set change added this follower. Replies up to that number do
    /// not prove that its replica still exists.
    pub(super) added_after_number: Option<u64>,
    /// Reported as silent, with no acknowledgement since.
    pub(super) silent: bool,
    /// Overdue or not subscribed, with no acknowledgement since.
    pub(super) stalled: bool,
    /// A message has been lost since the last acknowledgement. A reply that was merely overtaken looks the same.
    pub(super) has_lost_message: bool,
    /// A message was rejected, or a second one lost, since the last acknowledgement, so a slow link is no excuse.
    pub(super) has_failed: bool,
    /// The time before this does not count as silence, because the link was slow or busy.
    pub(super) excused_until: Time,
}

impl Peer {
    pub(super) fn is_member(&self) -> bool {
        self.in_sync || self.pending
    }

    /// Whether a write is committed only once this follower has it.
    pub(super) fn required_for_commit(&self) -> bool {
        self.in_sync || (self.pending && holds(Guard::BothSets)) || (self.joining && holds(Guard::CaughtUpCounts))
    }

    /// Whether a full sync may clear the replica: it is in no in-sync set, and is not about to be added to one.
    pub(super) fn may_be_cleared(&self) -> bool {
        !self.is_member() && !self.joining
    }

    pub(super) fn acknowledged(&self) -> Option<Version> {
        match self.position {
            PeerPosition::At(version) => Some(version),
            PeerPosition::Unknown | PeerPosition::NeedsFullSync => None,
        }
    }

    /// The version after which the log must be retained for this follower.
    pub(super) fn needs_after(&self, log: &Log) -> Option<Version> {
        let after = match (self.in_flight, self.position) {
            (Some(InFlightRequest::FullSync { since, .. }), _) => since,
            (_, PeerPosition::At(version)) => Some(version),
            (_, PeerPosition::Unknown) if self.is_member() => Some(log.base()),
            (_, PeerPosition::Unknown | PeerPosition::NeedsFullSync) => None,
        };

        after.filter(|version| log.contains(*version))
    }

    /// The earliest time to send, or `None` if nothing is due. `confirm_after` is the message number of the newest
    /// ticket (see `confirm`): a follower that commits wait for must reply to a later message, even an empty one.
    pub(super) fn sends_at(&self, tail: Version, confirm_after: Option<u64>) -> Option<Time> {
        if self.in_flight.is_some() {
            return None;
        }

        match self.position {
            PeerPosition::Unknown => Some(self.not_before),
            PeerPosition::At(version) => {
                let must_confirm = self.required_for_commit()
                    && confirm_after.is_some_and(|confirm_after| self.last_acked_number <= confirm_after);
                let must_prove_replica = self
                    .added_after_number
                    .is_some_and(|added_after_number| self.last_acked_number <= added_after_number);

                (version != tail || must_confirm || must_prove_replica).then_some(self.not_before)
            }
            PeerPosition::NeedsFullSync => {
                self.may_be_cleared().then_some(self.not_before.max(self.full_sync_not_before))
            }
        }
    }

    /// Called when a full sync ends. Backs off the next one, in case the follower needs another before it catches up.
    pub(super) fn back_off_full_sync(&mut self, now: Time, bounds: &Bounds) {
        // The exponent is capped so that the shift cannot overflow.
        let pause = bounds.copy_pause.saturating_mul(1 << self.full_syncs.min(16));
        self.full_syncs = self.full_syncs.saturating_add(1);
        self.full_sync_not_before = now + pause.min(bounds.copy_pause_max);
    }

    /// When the follower will count as silent unless it replies.
    pub(super) fn silent_at(&self, silent_after: Duration) -> Option<Time> {
        let monitored = !self.silent && (self.is_member() || self.joining);
        if !monitored {
            return None;
        }

        Some(self.unacked_since?.max(self.excused_until) + silent_after)
    }

    /// When the follower will count as stalled or, if it does already, as silent.
    pub(super) fn overdue_at(&self, silent_after: Duration) -> Option<Time> {
        self.silent_at(if self.stalled { silent_after } else { silent_after.min(STALLED_AFTER) })
    }

    /// Records that the follower owes no reply.
    pub(super) fn end_silence(&mut self) {
        self.unacked_since = None;
        self.excused_until = Time::ZERO;
        self.has_lost_message = false;
        self.has_failed = false;
        self.stalled = false;
        self.silent = false;
    }

    pub(super) fn state(&self) -> PeerState {
        match (self.in_flight, self.position) {
            (Some(InFlightRequest::FullSync { .. }), _) => PeerState::Copying,
            (_, PeerPosition::At(_)) => PeerState::Following,
            (_, PeerPosition::Unknown) => PeerState::Asked,
            (_, PeerPosition::NeedsFullSync) => PeerState::Apart,
        }
    }
}

/// A follower's replication state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerState {
    /// Its position is not yet known.
    Asked,
    /// It is replicating from the owner's log.
    Following,
    /// It needs a full sync.
    Apart,
    /// A full sync is in progress.
    Copying,
}

/// A follower's replication progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The follower.
    pub node: NodeId,
    /// Whether it is in the in-sync set, or in a pending change to the set.
    pub member: bool,
    /// Its replication state.
    pub standing: PeerState,
    /// The version up to which it has acknowledged every write.
    pub acknowledged: Option<Version>,
    /// Bytes of unacknowledged writes, or `None` if the log does not go back far enough.
    pub behind_bytes: Option<usize>,
}
