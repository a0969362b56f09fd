//! Lease timing: `OwnLease` renews this node's lease, and `LeaseObserver` detects the expiry of other nodes' leases.
//!
//! Both work from the local times at which acknowledgements and lease updates arrived. Only this node's monotonic clock
//! is used; the clocks of two nodes are never compared.

use std::collections::BTreeMap;
use std::time::Duration;

use super::io::OpId;
use super::settings::Timing;
use super::view::Revisioned;
use crate::coord::{Lease, Revision};
use crate::types::guard::{self, Guard};
use crate::types::{Incarnation, NodeName, Time};

#[derive(Debug, Clone, Copy, Hash)]
struct PendingHeartbeat {
    op: OpId,
    sent: Time,
}

/// This node's own lease, once it has one.
#[derive(Debug, Clone, Hash)]
pub(crate) struct OwnLease {
    pub(crate) incarnation: Incarnation,
    /// The revision at which the lease was created, which orders members by age.
    pub(crate) since: Revision,
    /// The last revision known to have been written by this node.
    pub(crate) revision: Revision,
    /// The number of renewals sent.
    pub(crate) beat: u64,
    /// When the newest acknowledged write was sent.
    last_acked_sent_at: Time,
    acked_at: Time,
    renew_at: Time,
    in_flight: Option<PendingHeartbeat>,
    /// The writes since the last acknowledgement that were stored, but timed out.
    pub(crate) late_writes: u32,
}

impl OwnLease {
    /// A lease whose creation, sent at `sent`, was acknowledged at `now`.
    pub(crate) fn created(
        incarnation: Incarnation,
        revision: Revision,
        sent: Time,
        now: Time,
        timing: &Timing,
    ) -> Self {
        let renew_at = sent + timing.beat();
        Self {
            incarnation,
            since: revision,
            revision,
            beat: 0,
            last_acked_sent_at: sent,
            acked_at: now,
            renew_at,
            in_flight: None,
            late_writes: 0,
        }
    }

    /// The self-fencing deadline: three quarters of a lease after the last acknowledged heartbeat was *sent*.
    pub(crate) fn act_until(&self, timing: &Timing) -> Time {
        // Only tests switch the guard off, which makes the deadline practically infinite.
        let act_for = if guard::holds(Guard::SelfFence) { timing.act() } else { timing.act() * 1000 };
        self.last_acked_sent_at + act_for
    }

    /// When the last acknowledgement arrived.
    pub(crate) fn acked_at(&self) -> Time {
        self.acked_at
    }

    /// Whether to renew now.
    pub(crate) fn is_due(&self, now: Time) -> bool {
        self.in_flight.is_none() && now >= self.renew_at
    }

    /// Whether a renewal is in flight.
    pub(crate) fn is_renewing(&self) -> bool {
        self.in_flight.is_some()
    }

    /// When the next renewal is due, or `None` while one is in flight.
    pub(crate) fn next_wake(&self) -> Option<Time> {
        self.in_flight.is_none().then_some(self.renew_at)
    }

    /// Postpones the next renewal to `until`.
    pub(crate) fn postpone(&mut self, until: Time) {
        self.renew_at = until;
    }

    /// Records that a renewal was sent.
    pub(crate) fn sent(&mut self, op: OpId, now: Time, timing: &Timing) {
        self.beat += 1;
        self.in_flight = Some(PendingHeartbeat { op, sent: now });
        self.renew_at = now + timing.beat();
    }

    /// If `op` is the renewal in flight, clears it and returns when it was sent.
    pub(crate) fn take(&mut self, op: OpId) -> Option<Time> {
        let in_flight = self.in_flight.filter(|heartbeat| heartbeat.op == op)?;
        self.in_flight = None;
        Some(in_flight.sent)
    }

    /// Records that the store has renewal number `beat` at `revision`, which the next renewal must expect.
    pub(crate) fn saw_stored(&mut self, revision: Revision, beat: u64) {
        let is_awaited = self.is_renewing() && beat == self.beat;
        if revision > self.revision && !is_awaited {
            self.late_writes = self.late_writes.saturating_add(1);
        }

        self.revision = self.revision.max(revision);
    }

    /// Records the acknowledgement of the renewal sent at `sent`. Returns the time since the previous acknowledgement.
    pub(crate) fn acked(&mut self, revision: Revision, sent: Time, now: Time) -> Duration {
        let gap = now.since(self.acked_at);
        self.revision = self.revision.max(revision);
        self.last_acked_sent_at = self.last_acked_sent_at.max(sent);
        self.acked_at = now;
        self.late_writes = 0;

        gap
    }
}

/// Tracks when this node last saw each other node's lease renewed.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct LeaseObserver {
    /// Each lease's newest revision and when it arrived. `Revision::NONE` marks a lease that is expected but missing.
    last_seen: BTreeMap<NodeName, (Revision, Time)>,
    /// No expiry timer starts before this time.
    observing_since: Time,
}

impl LeaseObserver {
    /// Records that a lease was seen at `revision`.
    pub(crate) fn saw(&mut self, node: &NodeName, revision: Revision, now: Time) {
        match self.last_seen.get(node) {
            Some((known_revision, _)) if *known_revision >= revision => {}
            _ => {
                self.last_seen.insert(node.clone(), (revision, now));
            }
        }
    }

    /// Starts waiting for a lease, unless it is already tracked.
    pub(crate) fn expect_lease(&mut self, node: &NodeName, now: Time) {
        if !self.last_seen.contains_key(node) {
            self.last_seen.insert(node.clone(), (Revision::NONE, now));
        }
    }

    /// Treats every tracked lease that is not in `known` as removed, and as missing since it was last seen.
    pub(crate) fn mark_missing_except(&mut self, known: &BTreeMap<NodeName, Revisioned<Lease>>) {
        let removed = self.last_seen.iter_mut().filter(|(node, _)| !known.contains_key(*node));
        removed.for_each(|(_, (revision, _))| *revision = Revision::NONE);
    }

    /// Clamps `time` to the last restart of the timers.
    pub(crate) fn clamp_to_restart(&self, time: Time) -> Time {
        time.max(self.observing_since)
    }

    /// Stops tracking a lease that was removed and is no longer expected.
    pub(crate) fn forget(&mut self, node: &NodeName) {
        self.last_seen.remove(node);
    }

    /// For each expected lease that has not been seen, the time since which it has been missing.
    pub(crate) fn missing(&self) -> impl Iterator<Item = Time> {
        let unseen = self.last_seen.values().filter(|(revision, _)| *revision == Revision::NONE);
        unseen.map(|(_, at)| self.clamp_to_restart(*at))
    }

    /// Since when this lease has been missing, or `None` if it was seen or is not expected.
    pub(crate) fn missing_since(&self, node: &NodeName) -> Option<Time> {
        let (revision, at) = self.last_seen.get(node)?;
        (*revision == Revision::NONE).then(|| self.clamp_to_restart(*at))
    }

    /// Restarts all expiry timers at `at`, when this node may have missed renewals: after a gap in its own heartbeats,
    /// a reconnect or a failed eviction. Never shortens a timer.
    pub(crate) fn restart(&mut self, at: Time) {
        self.observing_since = self.observing_since.max(at);
    }

    /// When the lease expires unless a renewal is seen.
    pub(crate) fn expires_at(&self, node: &NodeName, lease: &Revisioned<Lease>) -> Time {
        let seen_at = self.last_seen.get(node).map_or(self.observing_since, |(_, at)| *at);
        let lease = Duration::from_millis(lease.record.lease_ms);
        seen_at.max(self.observing_since) + if guard::holds(Guard::FullLeaseSilence) { lease } else { lease / 2 }
    }

    /// Time since the last renewal was seen.
    pub(crate) fn silent_for(&self, node: &NodeName, now: Time) -> Duration {
        self.last_seen.get(node).map_or(Duration::ZERO, |(_, at)| now.since(*at))
    }
}
