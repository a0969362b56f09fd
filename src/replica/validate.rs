//! The invariants of the log, the leader and the follower, checked in test builds so that a test fails at the step that
//! breaks one.
//!
//! Each invariant holds for any order of messages, including duplicates. The checks run for every write in builds whose
//! instructions and allocations are counted, so none allocates or walks the log.

use super::Validate;
use super::follower::{Follower, ReplicaState};
use super::incoming_sync::IncomingSync;
use super::leader::Leader;
use super::log::{Log, follows};
use super::message::CHUNK_WINDOW;
use super::peer::{InFlightRequest, Peer};

/// Panics with the name of the invariant, and the values that follow it.
macro_rules! ensure {
    ($holds:expr, $name:literal, $($value:expr),+) => {
        assert!($holds, "invariant broken: {}; {} = {:?}", $name, stringify!($($value),+), ($(&$value),+))
    };
}

impl Validate for Log {
    fn assert_invariants(&self) {
        newest_write_continues_log(self);
        log_is_within_bound(self);
    }
}

impl Validate for Leader {
    fn assert_invariants(&self) {
        committed_is_logged(self);

        for peer in self.peers.values() {
            acknowledged_is_logged(self, peer);
            caught_up_learner_has_committed_writes(self, peer);
            message_numbers_increase(self, peer);
            full_sync_clears_only_a_learner(peer);
            added_member_must_respond(peer);
        }
    }
}

impl Validate for Follower {
    fn assert_invariants(&self) {
        full_sync_is_from_current_owner(self);

        if let ReplicaState::Syncing(incoming) = &self.state {
            buffered_chunks_are_within_window(incoming);
            buffered_bytes_are_within_bound(incoming);
        }
    }
}

/// Every write is checked while it is the newest, so this covers the whole log.
fn newest_write_continues_log(log: &Log) {
    let mut newest_first = log.entries.iter().rev();
    let Some(newest) = newest_first.next() else { return };

    let (previous, total_before) = match newest_first.next() {
        Some(entry) => (entry.change.version, entry.total_bytes),
        None => (log.base(), log.total_at_base),
    };

    let version = newest.change.version;
    ensure!(follows(previous, version), "the log has no gaps", previous, version);

    let expected_total = total_before + newest.change.weight() as u64;
    ensure!(newest.total_bytes == expected_total, "the log counts every byte", newest.total_bytes, expected_total);
}

fn log_is_within_bound(log: &Log) {
    let bytes = log.bytes();
    if bytes <= log.max_bytes || log.entries.len() <= 1 {
        return;
    }

    let oldest = log.entries[0].change.version;
    let is_pinned = log.pin.is_some_and(|pin| pin.after < oldest && bytes <= pin.max_bytes);
    ensure!(is_pinned, "the log exceeds its bound only for a pin", bytes, log.max_bytes, log.pin);
}

fn committed_is_logged(leader: &Leader) {
    let tail = leader.tail();
    ensure!(leader.committed <= tail, "only logged writes are committed", leader.committed, tail);
}

fn acknowledged_is_logged(leader: &Leader, peer: &Peer) {
    let Some(acknowledged) = peer.acknowledged() else { return };

    let tail = leader.tail();
    ensure!(acknowledged <= tail, "no follower is ahead of its owner", tail, peer);
}

/// The learner may be added to the in-sync set at any moment. The same does not hold for a member, which may lag when
/// it is first listed.
fn caught_up_learner_has_committed_writes(leader: &Leader, peer: &Peer) {
    let is_behind = peer.joining && peer.acknowledged().is_some_and(|at| at < leader.committed);
    ensure!(!is_behind, "a caught-up learner has every committed write", leader.committed, peer);
}

/// Otherwise an old response could confirm a new ticket.
fn message_numbers_increase(leader: &Leader, peer: &Peer) {
    let is_ordered = match peer.in_flight {
        Some(InFlightRequest::Append { number } | InFlightRequest::FullSync { stream: number, .. }) => {
            peer.last_acked_number < number && number <= leader.last_number
        }
        Some(InFlightRequest::Queued) | None => peer.last_acked_number <= leader.last_number,
    };

    ensure!(is_ordered, "message numbers increase", leader.last_number, peer);
}

fn full_sync_clears_only_a_learner(peer: &Peer) {
    if matches!(peer.in_flight, Some(InFlightRequest::FullSync { .. })) {
        ensure!(peer.may_be_cleared(), "a full sync clears no member or caught-up learner", peer);
    }
}

/// `Leader::joined` lists only the followers that have this number.
fn added_member_must_respond(peer: &Peer) {
    let is_added = peer.pending && !peer.in_sync;
    ensure!(peer.added_after_number.is_some() == is_added, "exactly the added members must respond again", peer);
}

/// A new owner starts its numbers again, and may lack writes that are in the chunks of its predecessor.
fn full_sync_is_from_current_owner(follower: &Follower) {
    let stream = match &follower.state {
        ReplicaState::Syncing(incoming) => Some(incoming.stream),
        ReplicaState::Complete(replica) if replica.consistent_from.is_some() => replica.stream,
        ReplicaState::Complete(_) | ReplicaState::Empty => return,
    };

    let last_number = follower.last_message_number();
    let is_current = stream.is_some_and(|stream| stream <= last_number);
    ensure!(is_current, "a full sync is from the current owner", stream, last_number);
}

fn buffered_chunks_are_within_window(incoming: &IncomingSync) {
    let Some((&first, _)) = incoming.buffered.first_key_value() else { return };
    let Some((&last, _)) = incoming.buffered.last_key_value() else { return };

    let is_within = first > incoming.next && last - incoming.next < CHUNK_WINDOW;
    ensure!(is_within, "buffered chunks are early and within the window", incoming.next, first, last);
}

fn buffered_bytes_are_within_bound(incoming: &IncomingSync) {
    let bytes = incoming.buffered_bytes();
    let max_bytes = if incoming.buffered.is_empty() { 0 } else { incoming.max_buffered_bytes };
    ensure!(bytes <= max_bytes, "buffered chunks are within their bound", bytes, max_bytes);
}
