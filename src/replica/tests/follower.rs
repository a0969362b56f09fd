//! Unit tests of the log and the follower.

use std::time::Duration;

use bytes::Bytes;

use super::fixtures::{BOUNDS, change, v};
use crate::replica::{Apply, Follower, Log, ReplicatedChange, ReplicationRequest, ReplicationResponse};
use crate::types::{Epoch, Time, Version};

fn append(epoch: u64, number: u64, prev: Version, changes: &[ReplicatedChange]) -> ReplicationRequest {
    let committed = Version::default();
    ReplicationRequest::Append { epoch: Epoch::new(epoch), number, prev, changes: changes.to_vec(), committed }
}

fn begin(epoch: u64, stream: u64, since: Version) -> ReplicationRequest {
    ReplicationRequest::CopyBegin { epoch: Epoch::new(epoch), stream, since }
}

fn chunk(epoch: u64, stream: u64, number: u32, body: &'static [u8]) -> ReplicationRequest {
    ReplicationRequest::chunk(Epoch::new(epoch), stream, number, Duration::from_millis(5), Bytes::from_static(body))
}

fn end(epoch: u64, stream: u64, chunks: u32, until: Version) -> ReplicationRequest {
    ReplicationRequest::CopyEnd { epoch: Epoch::new(epoch), stream, chunks, until }
}

fn handle(follower: &mut Follower, request: ReplicationRequest) -> (Vec<Apply>, ReplicationResponse) {
    follower.handle(Time::ZERO, request)
}

/// Asserts that the request is rejected with nothing to apply, and returns the reason.
#[track_caller]
fn assert_rejected(follower: &mut Follower, request: ReplicationRequest) -> String {
    match handle(follower, request) {
        (apply, ReplicationResponse::Refused(reason)) if apply.is_empty() => reason,
        other => panic!("expected a rejection: {other:?}"),
    }
}

/// A follower in epoch 1 that has completed a full sync and has every write up to 1.3.
fn synced_follower() -> Follower {
    let mut follower = Follower::new(Epoch::new(1), BOUNDS);
    assert_eq!(handle(&mut follower, begin(1, 1, v(1, 1))), (vec![Apply::Clear], ReplicationResponse::Accepted));
    assert_eq!(handle(&mut follower, end(1, 1, 0, v(1, 3))), (vec![], ReplicationResponse::At(v(1, 1))));
    assert!(!follower.is_consistent(), "its chunks may hold what was written up to 1.3");

    let changes = [change(1, 2), change(1, 3)];
    let response = handle(&mut follower, append(1, 2, v(1, 1), &changes));
    assert_eq!(response, (vec![Apply::Changes(changes.to_vec())], ReplicationResponse::At(v(1, 3))));
    assert!(follower.is_consistent());

    follower
}

/// A successor may lack these writes, and no other replica may have them.
#[test]
fn a_follower_retains_uncommitted_writes_beyond_the_log_bound() {
    let mut follower = synced_follower();
    let write_count = u64::try_from(BOUNDS.log_bytes / change(1, 4).weight()).unwrap() + 20;
    let changes: Vec<ReplicatedChange> = (4..4 + write_count).map(|sequence| change(1, sequence)).collect();
    let ReplicationRequest::Append { epoch, number, prev, changes, .. } = append(1, 3, v(1, 3), &changes) else {
        unreachable!()
    };

    handle(&mut follower, ReplicationRequest::Append { epoch, number, prev, changes, committed: v(1, 3) });
    let fetch = |after| ReplicationRequest::Fetch { epoch: Epoch::new(2), after };
    let (_, ReplicationResponse::Fetched(fetched)) = handle(&mut follower, fetch(v(1, 3))) else {
        panic!("expected fetched writes")
    };

    assert_eq!(fetched.first().map(|change| change.version), Some(v(1, 4)));

    // Once the writes are committed, the normal bound applies again.
    let committed = v(1, 3 + write_count);
    handle(
        &mut follower,
        ReplicationRequest::Append { epoch: Epoch::new(2), number: 1, prev: committed, changes: vec![], committed },
    );

    let (_, response) = handle(&mut follower, fetch(v(1, 3)));
    assert_eq!(response, ReplicationResponse::Fetched(vec![]));
}

#[test]
fn a_released_replica_rejects_a_full_sync_from_a_replaced_owner() {
    let mut emptied = synced_follower().without_replica(Epoch::new(5));
    assert_eq!(emptied.at(), None);

    let stale = ReplicationResponse::Stale { promised: Epoch::new(5) };
    assert_eq!(
        handle(&mut emptied, begin(3, 9, v(3, 1))),
        (vec![], stale),
        "the sender does not know that it was replaced"
    );
    assert_eq!(handle(&mut emptied, begin(5, 1, v(5, 1))), (vec![Apply::Clear], ReplicationResponse::Accepted));

    // The promised epoch never decreases.
    assert_eq!(emptied.without_replica(Epoch::new(4)).promised(), Epoch::new(5));
}

#[test]
fn a_log_keeps_the_newest_writes_and_more_only_while_they_are_needed() {
    let weight = change(1, 1).weight();
    let mut log = Log::starting_at(v(1, 0), 2 * weight);
    (1..=3).for_each(|sequence| log.push_copy(&change(1, sequence)));
    assert_eq!((log.base(), log.tail(), log.contains(v(1, 0)), log.bytes()), (v(1, 1), v(1, 3), false, 2 * weight));

    log.pin(Some(v(1, 1)), 4 * weight);
    (4..=5).for_each(|sequence| log.push_copy(&change(1, sequence)));
    assert!(log.contains(v(1, 1)));

    log.push_copy(&change(2, 1));
    assert!(!log.contains(v(1, 1)), "a pin retains nothing beyond its bound");

    log.pin(None, 0);
    assert_eq!((log.base(), log.bytes()), (v(1, 4), 2 * weight));

    let huge = ReplicatedChange { version: v(2, 2), made: Time::ZERO, body: vec![0; 5000].into() };
    log.push_copy(&huge);
    assert_eq!(log.after(v(2, 1), 1), Some(vec![huge]), "the newest write is retained, and is sent alone");
    assert_eq!((log.after(v(2, 2), 1), log.after(v(1, 5), 1), log.bytes_after(v(2, 2))), (Some(vec![]), None, Some(0)));
}

#[test]
fn duplicates_are_applied_once_and_delayed_messages_are_rejected() {
    let mut follower = synced_follower();
    let both = [change(1, 2), change(1, 3)];
    assert_eq!(handle(&mut follower, append(1, 2, v(1, 1), &both)), (vec![], ReplicationResponse::At(v(1, 3))));

    let overlapping = [change(1, 3), change(1, 4)];
    let (apply, response) = handle(&mut follower, append(1, 5, v(1, 2), &overlapping));
    assert_eq!((apply, response), (vec![Apply::Changes(vec![change(1, 4)])], ReplicationResponse::At(v(1, 4))));
    assert_rejected(&mut follower, append(1, 4, v(1, 4), &[change(1, 5)]));
    assert_rejected(&mut follower, begin(1, 3, v(1, 4)));
    assert_eq!(follower.at(), Some(v(1, 4)));
}

#[test]
fn a_mismatched_follower_reports_its_position_and_applies_nothing() {
    let mut follower = synced_follower();
    let response = handle(&mut follower, append(1, 3, v(1, 7), &[change(1, 8)]));
    assert_eq!(response, (vec![], ReplicationResponse::Elsewhere { at: Some(v(1, 3)) }));

    // The owner of epoch 2 continued from 1.2, so 1.3 is not in its history.
    let response = handle(&mut follower, append(2, 1, v(1, 2), &[change(2, 1)]));
    assert_eq!(response, (vec![], ReplicationResponse::Elsewhere { at: Some(v(1, 3)) }));

    let gap = append(2, 2, v(1, 3), &[change(2, 2)]);
    assert_rejected(&mut follower, gap);

    let (apply, response) = handle(&mut follower, append(2, 3, v(1, 3), &[change(2, 1)]));
    assert_eq!(
        (apply.len(), response),
        (1, ReplicationResponse::At(v(2, 1))),
        "the first write after a takeover follows the tail before it"
    );
    assert_eq!(follower.failed(), ReplicationResponse::Elsewhere { at: None });
    assert_eq!(
        handle(&mut follower, append(2, 4, v(2, 1), &[])),
        (vec![], ReplicationResponse::Elsewhere { at: None })
    );
}

#[test]
fn a_promise_rejects_every_lower_epoch() {
    let mut follower = synced_follower();
    let promise = |epoch| ReplicationRequest::Promise { epoch: Epoch::new(epoch) };
    for _ in 0..2 {
        assert_eq!(handle(&mut follower, promise(3)), (vec![], ReplicationResponse::Promised { at: Some(v(1, 3)) }));
    }

    let stale = ReplicationResponse::Stale { promised: Epoch::new(3) };
    for late in [append(2, 9, v(1, 3), &[]), begin(2, 9, v(1, 3)), promise(2), end(2, 9, 0, v(1, 3))] {
        assert_eq!(handle(&mut follower, late), (vec![], stale.clone()));
    }

    let fetch = ReplicationRequest::Fetch { epoch: Epoch::new(3), after: v(1, 2) };
    assert_eq!(handle(&mut follower, fetch), (vec![], ReplicationResponse::Fetched(vec![change(1, 3)])));

    let unknown = ReplicationRequest::Fetch { epoch: Epoch::new(3), after: v(1, 9) };
    assert_eq!(handle(&mut follower, unknown), (vec![], ReplicationResponse::Fetched(vec![])));
    assert!(follower.clone().into_leader(Epoch::new(2)).is_none());
    assert_eq!(follower.into_leader(Epoch::new(3)).map(|leader| leader.next_version()), Some(v(3, 1)));
}

#[test]
fn chunks_are_applied_in_order_with_bounded_buffering() {
    let mut follower = Follower::new(Epoch::new(1), BOUNDS);
    handle(&mut follower, begin(1, 1, v(1, 1)));

    for number in [1, 2, 7] {
        assert_eq!(handle(&mut follower, chunk(1, 1, number, b"x")), (vec![], ReplicationResponse::Accepted));
    }

    for rejected in [chunk(1, 1, 8, b"x"), chunk(1, 1, 3, &[0; 120]), end(1, 1, 1, v(1, 1)), chunk(1, 2, 0, b"x")] {
        assert_rejected(&mut follower, rejected);
    }

    let ReplicationRequest::CopyChunk { epoch, stream, number, checksum, age_ms, .. } = chunk(1, 1, 0, b"a") else {
        panic!()
    };

    let corrupt =
        ReplicationRequest::CopyChunk { epoch, stream, number, checksum, age_ms, body: Bytes::from_static(b"b") };
    assert!(assert_rejected(&mut follower, corrupt).contains("corrupt"));

    let (apply, response) = follower.handle(Time::ZERO + Duration::from_millis(10), chunk(1, 1, 0, b"first"));
    let ages: Vec<_> = apply
        .iter()
        .map(|apply| match apply {
            Apply::Chunk { age, .. } => age.as_millis(),
            _ => panic!("{apply:?}"),
        })
        .collect();

    assert_eq!(
        (ages, response),
        (vec![5, 15, 15], ReplicationResponse::Accepted),
        "buffering time adds to a chunk's age"
    );
    assert_eq!(handle(&mut follower, chunk(1, 1, 1, b"x")), (vec![], ReplicationResponse::Accepted));

    for number in 3..7 {
        handle(&mut follower, chunk(1, 1, number, b"x"));
    }

    for _ in 0..2 {
        assert_eq!(handle(&mut follower, end(1, 1, 8, v(1, 1))), (vec![], ReplicationResponse::At(v(1, 1))));
    }

    assert_eq!(handle(&mut follower, chunk(1, 1, 7, b"x")), (vec![], ReplicationResponse::Accepted));
    assert_eq!(
        handle(&mut follower, begin(1, 1, v(1, 1))),
        (vec![], ReplicationResponse::Accepted),
        "a duplicate start does not clear the replica"
    );
}

#[test]
fn a_restarted_full_sync_rejects_chunks_of_the_previous_one() {
    let mut follower = Follower::new(Epoch::new(1), BOUNDS);
    handle(&mut follower, begin(1, 1, v(1, 1)));
    handle(&mut follower, chunk(1, 1, 0, b"old"));
    assert_eq!(handle(&mut follower, begin(1, 2, v(1, 5))), (vec![Apply::Clear], ReplicationResponse::Accepted));

    for late in [chunk(1, 1, 1, b"old"), end(1, 1, 2, v(1, 3)), begin(1, 1, v(1, 1))] {
        assert_rejected(&mut follower, late);
    }

    assert_eq!(handle(&mut follower, chunk(1, 2, 0, b"new")).1, ReplicationResponse::Accepted);
    assert_eq!(handle(&mut follower, end(1, 2, 1, v(1, 6))).1, ReplicationResponse::At(v(1, 5)));
}

#[test]
fn an_inexact_replica_reports_no_position_to_the_next_owner() {
    let mut follower = Follower::new(Epoch::new(1), BOUNDS);
    handle(&mut follower, begin(1, 1, v(1, 1)));
    handle(&mut follower, end(1, 1, 0, v(1, 3)));
    assert_eq!(follower.clone().promise(Epoch::new(2)), None);
    assert_eq!(
        handle(&mut follower, append(1, 2, v(1, 1), &[change(1, 2), change(1, 3)])).1,
        ReplicationResponse::At(v(1, 3))
    );
    assert_eq!(follower.promise(Epoch::new(2)), Some(v(1, 3)));
}

/// Postcard is not self-describing, and one release must be able to read another's messages.
#[test]
fn message_encoding_is_stable() {
    let encoded = |request: &ReplicationRequest| postcard::to_vec(request).unwrap();
    let written = append(2, 7, v(1, 9), &[change(2, 1)]);
    assert_eq!(encoded(&written), [&[0, 2, 7, 1, 9, 1, 2, 1, 4][..], b"body"].concat());
    assert_eq!(encoded(&begin(2, 7, v(1, 9))), [1, 2, 7, 1, 9]);
    assert_eq!(encoded(&end(2, 7, 3, v(2, 1))), [3, 2, 7, 3, 2, 1]);
    assert_eq!(encoded(&ReplicationRequest::Promise { epoch: Epoch::new(3) }), [4, 3]);
    assert_eq!(encoded(&ReplicationRequest::Fetch { epoch: Epoch::new(3), after: v(1, 9) }), [5, 3, 1, 9]);
    assert_eq!(
        postcard::from_bytes::<ReplicationRequest>(&encoded(&chunk(2, 7, 1, b"x"))).unwrap(),
        chunk(2, 7, 1, b"x")
    );

    let response = [
        (ReplicationResponse::At(v(1, 9)), vec![0, 1, 9]),
        (ReplicationResponse::Elsewhere { at: Some(v(1, 9)) }, vec![1, 1, 1, 9]),
        (ReplicationResponse::Accepted, vec![2]),
        (ReplicationResponse::Stale { promised: Epoch::new(3) }, vec![3, 3]),
        (ReplicationResponse::Promised { at: None }, vec![4, 0]),
        (ReplicationResponse::Fetched(vec![]), vec![5, 0]),
        (ReplicationResponse::Refused("no".to_owned()), vec![6, 2, b'n', b'o']),
    ];

    for (response, bytes) in response {
        assert_eq!(postcard::to_vec(&response).unwrap(), bytes, "{response:?}");
    }
}
