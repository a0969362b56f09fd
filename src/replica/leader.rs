//! The owner's side of replication, as a pure state machine: keeps the log and brings followers up to date from it.
//!
//! A write is committed once every member of the current and pending sets has it. The committed version never
//! decreases. Start at `Leader::append`, `Leader::due` and `Leader::on_response`.
//!
//! The *current* set is the in-sync set that the claim records, and the *pending* set is one that is being written to
//! replace it. A *member* is a follower in either. A *peer* is a member or a learner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[cfg(feature = "guard-switches")]
use super::Validate;
use super::bounds::Bounds;
use super::confirm::ConfirmationState;
use super::log::{Log, ReplicatedChange};
use super::message::{ReplicationRequest, ReplicationResponse};
use super::offline::OfflineReplicas;
use super::peer::{InFlightRequest, Peer, PeerPosition, Progress};
use crate::types::{Epoch, NodeId, Time, Version};

/// The partition's replicas, excluding the owner.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Members {
    /// The last settled in-sync set.
    pub in_sync: BTreeSet<NodeId>,
    /// The proposed in-sync set. Until the change settles, both sets count.
    pub pending: Option<BTreeSet<NodeId>>,
    /// Replicas that are catching up.
    pub learners: BTreeSet<NodeId>,
}

/// Work for one follower. Report its outcome, with its number, to [`Leader::on_response`] or
/// [`Leader::finish_full_sync`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg(test)]
pub(crate) struct ScheduledSend {
    /// The recipient.
    pub to: NodeId,
    /// Message number, which increases with everything that this owner sends.
    pub number: u64,
    /// The work to do.
    pub send: SendKind,
}

/// The kind of message to send to a follower.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SendKind {
    /// A single request.
    Append(ReplicationRequest),
    /// A full sync, whose stream ID is the message number. Call [`Leader::begin_full_sync`] when the snapshot starts,
    /// and [`Leader::full_sync_tail`] while it runs and for the [`ReplicationRequest::CopyEnd`].
    Copy,
}

/// Why a request did not yield the follower's position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReplicationFailure {
    /// No response arrived in time. The request may have been applied.
    Timeout,
    /// No subscriber is listening.
    NoResponders,
    /// The request was answered with this unexpected response. A local failure, such as a failed snapshot or an
    /// undecodable response, is given as `Refused`.
    Told(ReplicationResponse),
}

/// A notification for the ring state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LeaderReport {
    /// A learner has every committed write, and commits wait for it for as long as it is listed as a learner. Deliver
    /// this before the next [`Leader::set_members`].
    CaughtUp(NodeId),
    /// A member or caught-up learner is not acknowledging messages, or has lost its replica.
    Silent(NodeId),
    /// A member that was reported as silent is acknowledging messages again.
    Heard(NodeId),
    /// A follower knows a later epoch, so this owner has been replaced.
    Stale(Epoch),
}

/// A write was appended out of sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cannot log write {given}: it is not the owner's next write after {tail} at epoch {epoch}")]
pub(crate) struct OutOfOrder {
    /// Version of the rejected write.
    pub given: Version,
    /// The owner's epoch.
    pub epoch: Epoch,
    /// Version of the last write in the log.
    pub tail: Version,
}

/// Replicates one partition to its followers, with at most one request or full sync in flight to each.
#[derive(Debug)]
pub(crate) struct Leader {
    epoch: Epoch,
    pub(super) log: Log,
    /// The last write of earlier epochs.
    pub(super) inherited_tail: Version,
    bounds: Bounds,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    offline: OfflineReplicas,
    pub(super) committed: Version,
    /// Number of the last message sent to any follower.
    pub(super) last_number: u64,
    /// A follower reported a later epoch, so nothing more is sent.
    pub(super) replaced: bool,
    pub(super) confirming: ConfirmationState,
    reports: Vec<LeaderReport>,
}

impl Leader {
    /// Creates the leader for `epoch`, whose data is at the log's tail. Nothing is committed until the set is known.
    pub(crate) fn new(epoch: Epoch, log: Log, bounds: Bounds) -> Self {
        let mut offline = OfflineReplicas::default();

        if !bounds.return_delay.is_zero() {
            // Retain the writes from here on, so that the previous owner can return without a full sync. This is its
            // position, unless it had unreplicated writes.
            offline.record_departure(None, log.tail());
        }

        Self {
            epoch,
            inherited_tail: log.tail(),
            log,
            bounds,
            peers: BTreeMap::new(),
            offline,
            committed: Version::default(),
            last_number: 0,
            replaced: false,
            confirming: ConfirmationState::default(),
            reports: Vec::new(),
        }
    }

    /// The owner's epoch.
    #[cfg(test)]
    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Version of the last write.
    pub(crate) fn tail(&self) -> Version {
        self.log.tail()
    }

    /// The version for the next write.
    pub(crate) fn next_version(&self) -> Version {
        let tail = self.log.tail();
        if tail.epoch == self.epoch { tail.next() } else { Version::first_of(self.epoch) }
    }

    /// Consumes the leader, returning its log and limits.
    pub(crate) fn into_log(self) -> (Log, Bounds) {
        (self.log, self.bounds)
    }

    /// Replaces the whole membership. Idempotent.
    pub(crate) fn set_members(&mut self, members: &Members) {
        let tail = self.log.tail();
        let in_pending = |node: &NodeId| members.pending.as_ref().is_some_and(|pending| pending.contains(node));
        let is_listed =
            |node: &NodeId| members.in_sync.contains(node) || in_pending(node) || members.learners.contains(node);
        let departed = self.peers.iter().filter(|(node, peer)| !is_listed(node) && (peer.is_member() || peer.joining));
        let departed: Vec<_> =
            departed.filter_map(|(node, peer)| Some((node.node.clone(), peer.acknowledged()?))).collect();

        if !self.bounds.return_delay.is_zero() {
            for (node, at) in departed {
                self.offline.record_departure(Some(node), at);
            }
        }

        self.peers.retain(|node, _| is_listed(node));
        self.confirming.is_changing = members.pending.is_some();

        for node in members.in_sync.iter().chain(members.pending.iter().flatten()).chain(&members.learners) {
            let peer = self.peers.entry(node.clone()).or_default();
            let was_member = peer.is_member();
            peer.in_sync = members.in_sync.contains(node);
            peer.pending = in_pending(node);
            peer.added_after_number =
                (peer.pending && !peer.in_sync).then(|| peer.added_after_number.unwrap_or(self.last_number));

            if peer.is_member() {
                peer.joining = false;

                // A full sync clears the replica, which must never happen to a member. Cancel it.
                if matches!(peer.in_flight, Some(InFlightRequest::FullSync { .. })) {
                    peer.in_flight = None;
                    peer.position = PeerPosition::Unknown;
                }
            } else if was_member {
                // A member is now a learner because its addition was not recorded or must be redone. If it has every
                // committed write, it still counts as caught up.
                peer.joining = !peer.silent && peer.acknowledged().is_some_and(|at| at >= self.committed);

                if peer.joining {
                    self.reports.push(LeaderReport::CaughtUp(node.clone()));
                }

                peer.catch_up_target = tail;
                peer.end_silence();
            }
        }

        self.recompute();
    }

    /// Logs a write that the service has executed. Writes must be appended in version order.
    ///
    /// # Errors
    ///
    /// [`OutOfOrder`] if its version is not [`Leader::next_version`].
    #[cfg(test)]
    pub(crate) fn append(&mut self, change: ReplicatedChange) -> Result<(), OutOfOrder> {
        self.append_copy(&change)
    }

    /// Like [`Leader::append`], for a caller that still needs the write.
    pub(crate) fn append_copy(&mut self, change: &ReplicatedChange) -> Result<(), OutOfOrder> {
        if change.version != self.next_version() {
            return Err(OutOfOrder { given: change.version, epoch: self.epoch, tail: self.log.tail() });
        }

        let is_first = change.version == Version::first_of(self.epoch);
        self.log.push_copy(change);

        // A write moves no follower, so little of `recompute` applies.
        if !self.peers.values().any(Peer::required_for_commit) {
            self.committed = self.log.tail();
        }

        // Until the first write or the first set, the log has the pin of its previous role.
        if is_first || self.log.has_outgrown_pin() {
            self.update_log_pin();
        }

        Ok(())
    }

    /// Returns the work to send now.
    #[cfg(test)]
    pub(crate) fn due(&mut self, now: Time) -> Vec<ScheduledSend> {
        let mut nodes = Vec::new();
        self.queue_due(now, |node| nodes.push(node.clone()));

        let take = |to| self.take_queued(now, &to).map(|(number, send)| ScheduledSend { to, number, send });
        nodes.into_iter().filter_map(take).collect()
    }

    /// The first half of [`Leader::due`]: passes each follower that is due a message to `queue`. Nothing more is due to
    /// it until [`Leader::take_queued`] is called. The time in the queue counts towards its silence.
    pub(crate) fn queue_due(&mut self, now: Time, mut queue: impl FnMut(&NodeId)) {
        if self.replaced {
            return;
        }

        if self.offline.expire(now, self.bounds.return_delay) {
            self.update_log_pin();
        }

        self.check_silence(now);
        let tail = self.log.tail();
        let confirm_after = self.confirming.requested;

        for (node, peer) in &mut self.peers {
            if peer.sends_at(tail, confirm_after).is_some_and(|at| now >= at) {
                peer.in_flight = Some(InFlightRequest::Queued);

                if peer.position != PeerPosition::NeedsFullSync {
                    peer.unacked_since.get_or_insert(now);
                }

                queue(node);
            }
        }
    }

    /// The queued followers whose messages must not wait for further writes: all if `is_awaited`, and otherwise those
    /// that are joining the in-sync set or whose position is unknown.
    pub(crate) fn urgent_peers(&self, is_awaited: bool) -> impl Iterator<Item = &NodeId> {
        let is_urgent = move |peer: &Peer| is_awaited || !peer.in_sync || peer.acknowledged().is_none();
        let queued = self.peers.iter().filter(|(_, peer)| peer.in_flight == Some(InFlightRequest::Queued));

        queued.filter(move |(_, peer)| is_urgent(peer)).map(|(node, _)| node)
    }

    /// Returns the number and the work for a queued follower, with all writes up to now.
    pub(crate) fn take_queued(&mut self, now: Time, to: &NodeId) -> Option<(u64, SendKind)> {
        if self.replaced {
            return None;
        }

        let peer = self.peers.get_mut(to)?;
        peer.in_flight.take_if(|request| *request == InFlightRequest::Queued)?;

        let number = self.last_number + 1;
        let writes = match peer.position {
            // Probe the follower's position with an empty append.
            PeerPosition::Unknown => Some((self.log.tail(), Vec::new())),
            PeerPosition::At(at) => self.log.after(at, self.bounds.batch_max_bytes).map(|changes| (at, changes)),
            PeerPosition::NeedsFullSync => None,
        };

        let Some((prev, changes)) = writes else { return self.start_full_sync(now, to) };

        peer.in_flight = Some(InFlightRequest::Append { number });
        peer.unacked_since.get_or_insert(now);
        self.last_number = number;

        // Until the set is known, report the log's base: followers need not retain writes that this node no longer has.
        let committed = if self.committed == Version::default() { self.log.base() } else { self.committed };
        let request = ReplicationRequest::Append { epoch: self.epoch, number, prev, changes, committed };
        Some((number, SendKind::Append(request)))
    }

    /// Starts a full sync to a follower that cannot resume from the log, if its replica may be cleared now.
    fn start_full_sync(&mut self, now: Time, to: &NodeId) -> Option<(u64, SendKind)> {
        self.mark_needs_full_sync(to);
        let peer = self.peers.get_mut(to)?;
        peer.sends_at(self.log.tail(), None).filter(|at| now >= *at)?;
        self.last_number += 1;
        peer.in_flight = Some(InFlightRequest::FullSync { stream: self.last_number, since: None });

        #[cfg(feature = "guard-switches")]
        self.validate();

        Some((self.last_number, SendKind::Copy))
    }

    /// Handles the outcome of a [`SendKind::Append`]. Ignores a response that is no longer awaited.
    pub(crate) fn on_response(
        &mut self,
        now: Time,
        from: &NodeId,
        number: u64,
        response: Result<ReplicationResponse, ReplicationFailure>,
    ) {
        let Some(peer) =
            self.peers.get_mut(from).filter(|peer| peer.in_flight == Some(InFlightRequest::Append { number }))
        else {
            return;
        };

        peer.in_flight = None;

        match response {
            Ok(ReplicationResponse::At(at)) => {
                self.record_position(from, at);

                if let Some(peer) = self.peers.get_mut(from)
                    && peer.acknowledged() == Some(at)
                {
                    peer.last_acked_number = number;
                }
            }
            Ok(ReplicationResponse::Elsewhere { at: Some(at) }) => {
                // The follower rejected an append from the very position that it reports. Pause, or the same exchange
                // would repeat at once.
                if peer.position == PeerPosition::At(at) {
                    peer.not_before = now + self.bounds.resend_after;
                }

                self.record_position(from, at);
            }
            Ok(ReplicationResponse::Elsewhere { at: None }) => self.mark_needs_full_sync(from),
            Ok(ReplicationResponse::Stale { promised }) if promised > self.epoch => self.mark_replaced(promised),
            Ok(_) | Err(_) => {
                peer.not_before = now + self.bounds.resend_after;
                let is_lost = response == Err(ReplicationFailure::Timeout);
                peer.has_failed |= !is_lost || peer.has_lost_message;
                peer.has_lost_message |= is_lost;
                peer.stalled |= response == Err(ReplicationFailure::NoResponders);
            }
        }

        self.recompute();
    }

    /// Starts a full sync, and returns the version to send as `since`, or `None` if it was cancelled.
    ///
    /// Call this before reading the snapshot's first entry, so that the snapshot includes every write up to that
    /// version.
    pub(crate) fn begin_full_sync(&mut self, to: &NodeId, stream: u64) -> Option<Version> {
        let tail = self.full_sync_tail(to, stream)?;
        self.peers.get_mut(to)?.in_flight = Some(InFlightRequest::FullSync { stream, since: Some(tail) });
        self.recompute();

        Some(tail)
    }

    /// The owner's tail, for a running full sync. Returns `None` if it was cancelled, or if the log no longer reaches
    /// back to its start.
    pub(crate) fn full_sync_tail(&self, to: &NodeId, stream: u64) -> Option<Version> {
        match self.peers.get(to)?.in_flight {
            Some(InFlightRequest::FullSync { stream: current, since })
                if current == stream && !self.replaced && since.is_none_or(|since| self.log.contains(since)) =>
            {
                Some(self.log.tail())
            }
            _ => None,
        }
    }

    /// If the log no longer reaches back to the start of this full sync, returns the retention limit in bytes that was
    /// exceeded.
    pub(crate) fn outpaced(&self, to: &NodeId, stream: u64) -> Option<usize> {
        match self.peers.get(to)?.in_flight {
            Some(InFlightRequest::FullSync { stream: current, since: Some(since) }) if current == stream => {
                (!self.log.contains(since)).then_some(self.bounds.pinned_max_bytes)
            }
            _ => None,
        }
    }

    /// Handles the outcome of a [`SendKind::Copy`], even a cancelled one. `Ok` means that its final message was
    /// answered with `At`.
    pub(crate) fn finish_full_sync(
        &mut self,
        now: Time,
        to: &NodeId,
        stream: u64,
        result: Result<(), ReplicationFailure>,
    ) {
        let tail = self.log.tail();
        let Some(peer) = self.peers.get_mut(to) else { return };
        let Some(InFlightRequest::FullSync { stream: current, since }) = peer.in_flight else { return };

        if current != stream {
            return;
        }

        peer.in_flight = None;
        peer.back_off_full_sync(now, &self.bounds);

        match (result, since.filter(|since| self.log.contains(*since))) {
            (Ok(()), Some(since)) => {
                peer.position = PeerPosition::At(since);
                peer.catch_up_target = tail;
                peer.unacked_since = None;
            }
            (Err(ReplicationFailure::Told(ReplicationResponse::Stale { promised })), _) if promised > self.epoch => {
                self.mark_replaced(promised);
            }
            _ => {}
        }

        self.recompute();
    }

    /// The version up to which every member of the current and pending sets has all writes.
    pub(crate) fn committed(&self) -> Version {
        self.committed
    }

    /// Takes the pending reports. Each state change is reported once.
    pub(crate) fn reports(&mut self) -> Vec<LeaderReport> {
        std::mem::take(&mut self.reports)
    }

    /// The next time at which [`Leader::due`] has work even if no response arrives.
    pub(crate) fn next_wake(&self) -> Option<Time> {
        let tail = self.log.tail();
        let confirm_after = self.confirming.requested;
        let wake_time = |peer: &Peer| {
            peer.sends_at(tail, confirm_after).into_iter().chain(peer.silent_at(self.bounds.silent_after)).min()
        };

        let wakes = self.peers.values().filter_map(wake_time).chain(self.offline.next_deadline());
        if self.replaced { None } else { wakes.min() }
    }

    /// The progress of each follower and learner.
    pub(crate) fn progress(&self) -> Vec<Progress> {
        let peer_progress = |(node, peer): (&NodeId, &Peer)| Progress {
            node: node.clone(),
            member: peer.is_member(),
            standing: peer.state(),
            acknowledged: peer.acknowledged(),
            behind_bytes: peer.acknowledged().and_then(|version| self.log.bytes_after(version)),
        };

        self.peers.iter().map(peer_progress).collect()
    }

    /// Responds to a request that treats this owner as a follower.
    pub(crate) fn respond(&self, request: &ReplicationRequest) -> ReplicationResponse {
        if request.epoch() < self.epoch {
            return ReplicationResponse::Stale { promised: self.epoch };
        }

        let own = self.epoch;
        let later = request.epoch();
        ReplicationResponse::Refused(format!(
            "this node owns the partition at epoch {own} and has not yet seen the claim for epoch {later}: retry"
        ))
    }

    /// Does not count `stall`, during which this node could neither send nor read replies, as its followers' silence.
    pub(crate) fn discount_stall(&mut self, now: Time, stall: Duration) {
        for since in self.peers.values_mut().filter_map(|peer| peer.unacked_since.as_mut()) {
            *since = now.min(*since + stall);
        }
    }

    /// Whether a new write makes a message due, because some follower is neither queued nor awaited.
    pub(crate) fn has_idle_peer(&self) -> bool {
        self.peers.values().any(|peer| peer.in_flight.is_none() && peer.acknowledged().is_some())
    }

    /// The followers and learners.
    pub(crate) fn peer_ids(&self) -> impl Iterator<Item = &NodeId> {
        self.peers.keys()
    }

    pub(crate) fn bounds(&self) -> &Bounds {
        &self.bounds
    }

    /// Whether the node is in the current or the pending set.
    pub(crate) fn is_member(&self, node: &NodeId) -> bool {
        self.peers.get(node).is_some_and(Peer::is_member)
    }

    /// The nodes added by the pending set that have every committed write, and have responded since the set named them.
    /// An earlier response does not count, because the replica may have been dropped since.
    pub(crate) fn joined(&self) -> impl Iterator<Item = &NodeId> {
        let has_committed_writes = |peer: &Peer| peer.acknowledged().is_some_and(|at| at >= self.committed);
        let acked_since_added = |peer: &Peer| {
            peer.added_after_number.is_some_and(|added_after_number| peer.last_acked_number > added_after_number)
        };

        self.peers
            .iter()
            .filter(move |(_, peer)| acked_since_added(peer) && has_committed_writes(peer))
            .map(|(node, _)| node)
    }

    /// The earliest deadline for an offline node to return, and the bytes of writes retained only so that offline nodes
    /// can resume without a full sync.
    pub(crate) fn retained_for_absent(&self) -> Option<(Time, usize)> {
        let until = self.offline.next_deadline()?;
        Some((until, self.log.bytes().saturating_sub(self.lacking_bytes().max(self.bounds.log_bytes))))
    }

    /// Stops retaining writes for offline nodes.
    pub(crate) fn forget_absent(&mut self) {
        self.offline.clear();
        self.update_log_pin();
    }

    /// Memory used by the log.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.log.memory_bytes()
    }

    /// Bytes of writes that some follower or learner still lacks.
    pub(crate) fn lacking_bytes(&self) -> usize {
        self.needed_after().and_then(|after| self.log.bytes_after(after)).unwrap_or_default()
    }

    /// Bytes of writes in the log.
    #[cfg(test)]
    pub(crate) fn log_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// Records a follower's position. It must be in this owner's log and must not move backwards. Otherwise the
    /// follower has diverged or lost data.
    fn record_position(&mut self, node: &NodeId, at: Version) {
        let tail = self.log.tail();
        let Some(peer) = self.peers.get_mut(node) else { return };

        let previous = peer.acknowledged();
        let is_valid = previous == Some(at) || (previous.is_none_or(|previous| at > previous) && self.log.contains(at));
        if !is_valid {
            return self.mark_needs_full_sync(node);
        }

        if previous.is_none() {
            peer.catch_up_target = tail;
        }

        if peer.silent && peer.is_member() {
            self.reports.push(LeaderReport::Heard(node.clone()));
        }

        peer.position = PeerPosition::At(at);
        peer.end_silence();
    }

    /// Marks a follower as needing a full sync, because it cannot resume from this owner's log.
    fn mark_needs_full_sync(&mut self, node: &NodeId) {
        let Some(peer) = self.peers.get_mut(node) else { return };

        // No response is outstanding any more, and a full sync has no silence timeout.
        peer.position = PeerPosition::NeedsFullSync;
        peer.unacked_since = None;

        if !peer.may_be_cleared() && !peer.silent {
            peer.silent = true;
            self.reports.push(LeaderReport::Silent(node.clone()));
        }
    }

    fn mark_replaced(&mut self, promised: Epoch) {
        if !self.replaced {
            self.replaced = true;
            self.reports.push(LeaderReport::Stale(promised));
        }
    }

    fn check_silence(&mut self, now: Time) {
        for (node, peer) in &mut self.peers {
            if peer.silent_at(self.bounds.silent_after).is_some_and(|at| now >= at) {
                peer.silent = true;
                self.reports.push(LeaderReport::Silent(node.clone()));
            }
        }
    }

    /// Recomputes the committed version, the caught-up learners and the log's retention. Called after every change of a peer.
    fn recompute(&mut self) {
        let required = self.peers.values().filter(|peer| peer.required_for_commit());
        let acked_by_all =
            required.map(Peer::acknowledged).try_fold(self.log.tail(), |lowest, at| at.map(|at| lowest.min(at)));
        self.committed = self.committed.max(acked_by_all.unwrap_or_default());

        for (node, peer) in &mut self.peers {
            // Only an idle learner that has not yet been reported can become caught up.
            if !peer.may_be_cleared() || peer.in_flight.is_some() {
                continue;
            }

            let Some(at) = peer.acknowledged() else { continue };
            let is_within_one_batch =
                self.log.bytes_after(at).is_some_and(|bytes| bytes <= self.bounds.batch_max_bytes);
            if is_within_one_batch && at >= peer.catch_up_target && at >= self.committed {
                peer.joining = true;
                peer.full_syncs = 0;
                self.offline.returned(&node.node);
                self.reports.push(LeaderReport::CaughtUp(node.clone()));
            }
        }

        self.update_log_pin();

        #[cfg(feature = "guard-switches")]
        self.validate();
    }

    fn update_log_pin(&mut self) {
        let needed = self.needed_after().into_iter().chain(self.offline.retain_after(&self.log)).min();
        self.log.pin(needed, self.bounds.pinned_max_bytes);
    }

    /// The version after which followers and learners need the log.
    fn needed_after(&self) -> Option<Version> {
        self.peers.values().filter_map(|peer| peer.needs_after(&self.log)).min()
    }
}
