//! Corrupts the state of the log, the leader and the follower, and expects validation to name the broken invariant.

use std::time::Duration;

use bytes::Bytes;

use super::fixtures::{BOUNDS, change, id, leader, members, v};
use crate::replica::follower::ReplicaState;
use crate::replica::incoming_sync::IncomingSync;
use crate::replica::peer::{InFlightRequest, Peer, PeerPosition};
use crate::replica::{CHUNK_WINDOW, Follower, Log, ReplicationRequest, Validate};
use crate::types::guard::{Guard, without};
use crate::types::{Epoch, Time};

/// A log with the writes 1.1 to 1.3.
fn short_log() -> Log {
    let mut log = Log::starting_at(v(1, 0), BOUNDS.log_bytes);
    (1..=3).for_each(|sequence| log.push_copy(&change(1, sequence)));
    log
}

/// Validates a leader that has committed 1.5, after corrupting its only peer, a learner.
fn validate_with_peer(corrupt: impl FnOnce(&mut Peer)) {
    let mut leader = leader(&members(&[], None, &[2]));
    corrupt(leader.peers.get_mut(&id(2, 1)).unwrap());
    leader.validate();
}

/// Lets a follower handle a request, after corrupting its full sync, which has buffered chunk 2.
fn handle_with_full_sync(corrupt: impl FnOnce(&mut IncomingSync)) {
    let epoch = Epoch::new(1);
    let mut follower = Follower::new(epoch, BOUNDS);
    follower.handle(Time::ZERO, ReplicationRequest::CopyBegin { epoch, stream: 1, since: v(1, 1) });
    follower.handle(Time::ZERO, ReplicationRequest::chunk(epoch, 1, 2, Duration::ZERO, Bytes::from_static(b"early")));

    let ReplicaState::Syncing(incoming) = &mut follower.state else { panic!("the full sync has not begun") };
    corrupt(incoming);

    follower.handle(Time::ZERO, ReplicationRequest::Fetch { epoch, after: v(1, 1) });
}

#[test]
#[should_panic(expected = "the log has no gaps")]
fn a_skipped_write_is_caught() {
    short_log().push_copy(&change(1, 5));
}

#[test]
fn nothing_is_validated_while_a_guard_is_disabled() {
    let _off = without(&[Guard::ReplicaPrev]);
    short_log().push_copy(&change(1, 5));
}

#[test]
#[should_panic(expected = "the log counts every byte")]
fn a_wrong_byte_total_is_caught() {
    let mut log = short_log();
    log.entries[2].total_bytes += 1;
    log.pin(None, 0);
}

#[test]
#[should_panic(expected = "the log exceeds its bound only for a pin")]
fn an_untrimmed_log_is_caught() {
    let mut log = short_log();
    log.max_bytes = 1;
    log.validate();
}

#[test]
#[should_panic(expected = "only logged writes are committed")]
fn a_commit_beyond_the_tail_is_caught() {
    let members = members(&[2], None, &[]);
    let mut leader = leader(&members);
    leader.committed = v(2, 1);
    leader.set_members(&members);
}

#[test]
#[should_panic(expected = "no follower is ahead of its owner")]
fn an_acknowledgement_beyond_the_tail_is_caught() {
    validate_with_peer(|peer| peer.position = PeerPosition::At(v(2, 1)));
}

#[test]
#[should_panic(expected = "a caught-up learner has every committed write")]
fn a_caught_up_learner_that_lags_is_caught() {
    validate_with_peer(|peer| {
        peer.joining = true;
        peer.position = PeerPosition::At(v(1, 4));
    });
}

#[test]
#[should_panic(expected = "message numbers increase")]
fn a_response_to_an_unsent_message_is_caught() {
    validate_with_peer(|peer| peer.last_acked_number = 1);
}

#[test]
#[should_panic(expected = "a full sync clears no member or caught-up learner")]
fn a_full_sync_to_a_member_is_caught() {
    let mut leader = leader(&members(&[2], None, &[]));
    leader.last_number = 1;
    leader.peers.get_mut(&id(2, 1)).unwrap().in_flight = Some(InFlightRequest::FullSync { stream: 1, since: None });
    leader.validate();
}

#[test]
#[should_panic(expected = "exactly the added members must respond again")]
fn an_added_member_that_need_not_respond_is_caught() {
    validate_with_peer(|peer| peer.pending = true);
}

#[test]
#[should_panic(expected = "a full sync is from the current owner")]
fn a_full_sync_of_an_earlier_owner_is_caught() {
    handle_with_full_sync(|incoming| incoming.stream = 9);
}

#[test]
#[should_panic(expected = "buffered chunks are early and within the window")]
fn a_buffered_chunk_that_was_skipped_is_caught() {
    handle_with_full_sync(|incoming| incoming.next = CHUNK_WINDOW);
}

#[test]
#[should_panic(expected = "buffered chunks are within their bound")]
fn bytes_counted_for_no_chunk_are_caught() {
    handle_with_full_sync(|incoming| incoming.buffered.clear());
}
