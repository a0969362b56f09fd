//! Unit tests of the leader.

use super::fixtures::{BOUNDS, change, due, id, leader, members, ms, v};
use crate::replica::{
    Follower, Leader, LeaderReport, Log, PeerState, ReplicatedChange, ReplicationFailure, ReplicationRequest,
    ReplicationResponse, ScheduledSend, SendKind,
};
use crate::types::{Epoch, Time, Version};

/// Probes every follower, and has each one reply with position `at`.
fn probe_all(leader: &mut Leader, at: Version) {
    for (to, number) in due(leader, 0) {
        leader.on_response(ms(0), &to, number, Ok(ReplicationResponse::At(at)));
    }
}

fn prev_and_versions(due: &ScheduledSend) -> (Version, Vec<Version>) {
    let SendKind::Append(ReplicationRequest::Append { prev, changes, .. }) = &due.send else { panic!("{due:?}") };
    (*prev, changes.iter().map(|change| change.version).collect())
}

#[test]
fn nothing_is_committed_until_all_members_report_their_position() {
    let mut leader = leader(&members(&[1, 2], None, &[]));
    let requests = leader.due(ms(0));
    assert_eq!(requests.iter().map(prev_and_versions).collect::<Vec<_>>(), vec![(v(1, 5), vec![]); 2]);
    assert_eq!(leader.due(ms(1)), [], "at most one request is in flight per follower");

    leader.on_response(ms(1), &requests[0].to, requests[0].number, Ok(ReplicationResponse::At(v(1, 5))));
    assert_eq!(leader.committed(), Version::default());

    leader.on_response(
        ms(1),
        &requests[1].to,
        requests[1].number,
        Ok(ReplicationResponse::Elsewhere { at: Some(v(1, 3)) }),
    );

    assert_eq!(leader.committed(), v(1, 3));
    leader.append(change(2, 1)).unwrap();

    let due = leader.due(ms(2));
    assert_eq!(
        prev_and_versions(&due[0]),
        (v(1, 5), vec![v(2, 1)]),
        "the first of an epoch follows the tail of the one before"
    );
    assert_eq!(prev_and_versions(&due[1]), (v(1, 3), vec![v(1, 4), v(1, 5), v(2, 1)]));
    assert_eq!(leader.append(change(2, 3)).map_err(|error| error.tail), Err(v(2, 1)));
}

#[test]
fn until_a_change_is_settled_both_sets_count() {
    let mut leader = leader(&members(&[1], None, &[2]));
    probe_all(&mut leader, v(1, 5));
    assert_eq!(leader.reports(), [LeaderReport::CaughtUp(id(2, 1))]);

    leader.set_members(&members(&[1], Some(&[2]), &[]));
    leader.append(change(2, 1)).unwrap();

    let requests = due(&mut leader, 1);
    leader.on_response(ms(1), &requests[1].0, requests[1].1, Ok(ReplicationResponse::At(v(2, 1))));
    assert_eq!(leader.committed(), v(1, 5), "1 is in the set until the record says otherwise");

    leader.set_members(&members(&[2], None, &[]));
    assert_eq!(leader.committed(), v(2, 1));

    leader.on_response(ms(2), &requests[0].0, requests[0].1, Ok(ReplicationResponse::At(v(2, 1))));
    leader.set_members(&members(&[], None, &[]));
    leader.append(change(2, 2)).unwrap();
    assert_eq!(leader.committed(), v(2, 2), "without followers, a write commits at once");
}

#[test]
fn a_caught_up_learner_is_required_for_commit_until_it_is_removed() {
    let mut leader = leader(&members(&[], None, &[1]));
    probe_all(&mut leader, v(1, 5));
    assert_eq!(leader.reports(), [LeaderReport::CaughtUp(id(1, 1))]);

    leader.append(change(2, 1)).unwrap();
    leader.set_members(&members(&[], None, &[1]));
    assert_eq!((leader.committed(), leader.reports()), (v(1, 5), vec![]));

    leader.set_members(&members(&[], Some(&[1]), &[]));
    leader.set_members(&members(&[], None, &[1]));
    assert_eq!(
        leader.reports(),
        [LeaderReport::CaughtUp(id(1, 1))],
        "its addition was not recorded, so it may be retried"
    );
    assert_eq!(leader.committed(), v(1, 5));

    leader.set_members(&members(&[], None, &[]));
    assert_eq!(leader.committed(), v(2, 1));
}

#[test]
fn a_stale_response_is_ignored() {
    let mut leader = leader(&members(&[1], None, &[]));
    let first = due(&mut leader, 0);
    leader.on_response(ms(1), &first[0].0, first[0].1, Err(ReplicationFailure::Timeout));
    assert_eq!(leader.next_wake(), Some(ms(1) + BOUNDS.resend_after));

    let second = due(&mut leader, 20);
    leader.on_response(ms(21), &first[0].0, first[0].1, Ok(ReplicationResponse::At(v(1, 5))));
    assert_eq!(leader.committed(), Version::default());

    leader.set_members(&members(&[], None, &[]));
    leader.set_members(&members(&[1], None, &[]));
    leader.on_response(ms(22), &second[0].0, second[0].1, Ok(ReplicationResponse::At(v(1, 5))));
    assert_eq!(leader.progress()[0].standing, PeerState::Asked, "a response from before its removal is ignored");
}

#[test]
fn a_position_outside_the_log_needs_a_full_sync_which_only_learners_get() {
    for at in [
        ReplicationResponse::At(v(1, 9)),
        ReplicationResponse::Elsewhere { at: Some(v(1, 9)) },
        ReplicationResponse::Elsewhere { at: None },
    ] {
        let mut leader = leader(&members(&[1], None, &[2]));
        for (to, number) in due(&mut leader, 0) {
            leader.on_response(ms(0), &to, number, Ok(at.clone()));
        }

        assert_eq!(leader.reports(), [LeaderReport::Silent(id(1, 1))]);
        let due = leader.due(ms(1));
        assert!(matches!(&due[..], [ScheduledSend { to, send: SendKind::Copy, .. }] if *to == id(2, 1)), "{due:?}");

        leader.set_members(&members(&[], None, &[1, 2]));
        assert!(matches!(&leader.due(ms(2))[..], [ScheduledSend { to, send: SendKind::Copy, .. }] if *to == id(1, 1)));
    }
}

#[test]
fn a_full_sync_starts_at_the_tail_and_pins_the_log_up_to_its_bound() {
    let mut leader = leader(&members(&[], None, &[1]));
    let requests = due(&mut leader, 0);
    leader.on_response(ms(0), &requests[0].0, requests[0].1, Ok(ReplicationResponse::Elsewhere { at: None }));

    let (to, stream) = due(&mut leader, 0).remove(0);
    leader.append(change(2, 1)).unwrap();
    assert_eq!(leader.begin_full_sync(&to, stream), Some(v(2, 1)));

    (2..=20).for_each(|sequence| leader.append(change(2, sequence)).unwrap());
    assert_eq!((leader.full_sync_tail(&to, stream), leader.full_sync_tail(&to, stream + 1)), (Some(v(2, 20)), None));

    leader.finish_full_sync(ms(1), &to, stream, Ok(()));
    assert_eq!(prev_and_versions(&leader.due(ms(1))[0]).0, v(2, 1));

    let mut sequence = 20;
    while leader.progress()[0].behind_bytes.is_some() {
        sequence += 1;
        leader.append(change(2, sequence)).unwrap();
        assert!(leader.log_bytes() <= BOUNDS.pinned_max_bytes);
    }

    leader.on_response(ms(2), &to, stream + 1, Err(ReplicationFailure::Timeout));
    assert_eq!(leader.due(ms(2)), [], "the next full sync is backed off");

    let retries = leader.due(ms(2) + BOUNDS.copy_pause.max(BOUNDS.resend_after));
    assert!(matches!(&retries[..], [ScheduledSend { send: SendKind::Copy, .. }]), "{retries:?}");

    leader.set_members(&members(&[1], None, &[]));
    assert_eq!(leader.begin_full_sync(&to, retries[0].number), None, "an in-sync replica is never cleared");
}

/// There are no writes, so the probe is the only reason to send the follower anything.
#[test]
fn a_joining_follower_is_probed_again_after_the_set_change_adds_it() {
    for (response, joins) in
        [(ReplicationResponse::At(v(1, 5)), true), (ReplicationResponse::Elsewhere { at: None }, false)]
    {
        let mut leader = leader(&members(&[], None, &[1]));
        probe_all(&mut leader, v(1, 5));
        assert_eq!(leader.reports(), [LeaderReport::CaughtUp(id(1, 1))]);
        assert_eq!(leader.due(ms(1)), []);

        let both = members(&[], Some(&[1]), &[]);
        leader.set_members(&both);
        assert_eq!(leader.joined().count(), 0, "an earlier response does not count");

        let requests = leader.due(ms(2));
        assert_eq!(prev_and_versions(&requests[0]), (v(1, 5), vec![]));

        leader.set_members(&both);
        leader.on_response(ms(3), &requests[0].to, requests[0].number, Ok(response));
        assert_eq!(leader.joined().count(), usize::from(joins));
        assert_eq!(leader.reports(), if joins { vec![] } else { vec![LeaderReport::Silent(id(1, 1))] });
        assert_eq!(leader.due(ms(4)), [], "it is probed once");

        leader.set_members(&members(&[1], None, &[]));
        assert_eq!(leader.joined().count(), 0);
    }
}

#[test]
fn a_full_sync_outpaced_by_writes_is_detected() {
    let mut leader = leader(&members(&[], None, &[1]));
    let requests = due(&mut leader, 0);
    leader.on_response(ms(0), &requests[0].0, requests[0].1, Ok(ReplicationResponse::Elsewhere { at: None }));

    let (to, stream) = due(&mut leader, 0).remove(0);
    assert_eq!(leader.begin_full_sync(&to, stream), Some(v(1, 5)));

    let mut sequence = 0;
    while leader.full_sync_tail(&to, stream).is_some() {
        assert_eq!(leader.outpaced(&to, stream), None);
        sequence += 1;
        leader.append(change(2, sequence)).unwrap();
    }

    assert_eq!(leader.outpaced(&to, stream), Some(BOUNDS.pinned_max_bytes));
    leader.set_members(&members(&[], None, &[]));
    assert_eq!(leader.outpaced(&to, stream), None, "the full sync was cancelled");
}

#[test]
fn silence_is_reported_once_until_the_member_responds() {
    let mut leader = leader(&members(&[1, 2], None, &[]));
    probe_all(&mut leader, v(1, 5));
    leader.append(change(2, 1)).unwrap();

    let mut at = 0;
    for _ in 0..40 {
        for (to, number) in due(&mut leader, at) {
            let response = if to == id(2, 1) {
                Ok(ReplicationResponse::At(v(2, 1)))
            } else {
                Err(ReplicationFailure::NoResponders)
            };

            leader.on_response(ms(at), &to, number, response);
        }

        at += 10;
    }

    assert_eq!(leader.reports(), [LeaderReport::Silent(id(1, 1))]);
    let (to, number) = due(&mut leader, at).remove(0);
    leader.on_response(ms(at), &to, number, Ok(ReplicationResponse::At(v(2, 1))));
    leader.append(change(2, 2)).unwrap();
    due(&mut leader, at);
    due(&mut leader, at + 120);

    let expected = [LeaderReport::Heard(id(1, 1)), LeaderReport::Silent(id(1, 1)), LeaderReport::Silent(id(2, 1))];
    assert_eq!(leader.reports(), expected);
}

#[test]
fn a_batch_is_bounded_and_a_larger_write_goes_alone() {
    let mut leader = leader(&members(&[1], None, &[]));
    probe_all(&mut leader, v(1, 5));
    leader.append(ReplicatedChange { version: v(2, 1), made: Time::ZERO, body: vec![0; 400].into() }).unwrap();
    (2..=6).for_each(|sequence| leader.append(change(2, sequence)).unwrap());

    let mut batches = Vec::new();
    while let Some(due) = leader.due(ms(1)).first() {
        let (_, versions) = prev_and_versions(due);
        leader.on_response(ms(1), &due.to, due.number, Ok(ReplicationResponse::At(*versions.last().unwrap())));
        batches.push(versions.len());
    }

    assert_eq!(batches, [1, 4, 1]);
}

#[test]
fn a_replaced_owner_says_so_once_and_sends_nothing_more() {
    let mut leader = leader(&members(&[1, 2], None, &[]));
    for (to, number) in due(&mut leader, 0) {
        leader.on_response(ms(0), &to, number, Ok(ReplicationResponse::Stale { promised: Epoch::new(3) }));
    }

    assert_eq!(leader.reports(), [LeaderReport::Stale(Epoch::new(3))]);
    assert_eq!((leader.due(ms(500)), leader.next_wake()), (vec![], None));

    let promise = |epoch| ReplicationRequest::Promise { epoch: Epoch::new(epoch) };
    assert_eq!(leader.respond(&promise(1)), ReplicationResponse::Stale { promised: Epoch::new(2) });
    assert!(matches!(leader.respond(&promise(3)), ReplicationResponse::Refused(_)));
}

#[test]
fn a_handoff_preserves_the_log_on_both_sides() {
    let mut before = leader(&members(&[1], None, &[]));
    before.append(change(2, 1)).unwrap();

    let mut previous_owner = Follower::from_leader(Epoch::new(3), before);
    let mut target = previous_owner.clone().into_leader(Epoch::new(3)).unwrap();
    target.append(change(3, 1)).unwrap();
    target.set_members(&members(&[0], None, &[]));
    probe_all(&mut target, v(2, 1));

    let Some(ScheduledSend { send: SendKind::Append(request), .. }) = target.due(ms(1)).pop() else {
        panic!("expected an append")
    };

    assert_eq!(previous_owner.handle(ms(1), request).1, ReplicationResponse::At(v(3, 1)));
    assert_eq!(target.tail(), v(3, 1));
}

#[test]
fn a_probe_before_a_full_sync_does_not_make_the_member_silent() {
    let mut leader = leader(&members(&[], None, &[1]));
    let requests = due(&mut leader, 0);
    leader.on_response(ms(1), &requests[0].0, requests[0].1, Ok(ReplicationResponse::Elsewhere { at: None }));

    let full_sync = due(&mut leader, 1);
    leader.begin_full_sync(&full_sync[0].0, full_sync[0].1).unwrap();
    leader.finish_full_sync(ms(2), &full_sync[0].0, full_sync[0].1, Ok(()));
    assert_eq!(leader.reports(), [LeaderReport::CaughtUp(id(1, 1))]);

    leader.set_members(&members(&[1], None, &[]));
    let much_later = ms(0) + BOUNDS.silent_after * 10;
    assert_eq!((leader.next_wake(), leader.due(much_later), leader.reports()), (None, vec![], vec![]));
}

/// Writes far more than the normal log bound, with every follower acknowledging. Returns the tail.
fn overflow_log(leader: &mut Leader) -> Version {
    for _ in 0..3 * BOUNDS.log_bytes / change(2, 1).weight() {
        let version = leader.next_version();
        leader.append(change(2, version.sequence)).unwrap();

        for due in leader.due(ms(1)) {
            let SendKind::Append(ReplicationRequest::Append { prev, changes, .. }) = due.send else {
                panic!("{due:?}")
            };

            let at = changes.last().map_or(prev, |change| change.version);
            leader.on_response(ms(1), &due.to, due.number, Ok(ReplicationResponse::At(at)));
        }
    }

    leader.tail()
}

#[test]
fn writes_missed_by_a_removed_member_are_retained_until_it_returns_or_the_delay_ends() {
    for (return_ms, in_time) in [(150, true), (250, false)] {
        let mut leader = leader(&members(&[1, 2], None, &[]));
        probe_all(&mut leader, v(1, 5));

        let left_at = overflow_log(&mut leader);
        assert!(leader.committed() == left_at && leader.log_bytes() <= BOUNDS.log_bytes);

        leader.set_members(&members(&[1], None, &[]));
        overflow_log(&mut leader);

        let (until, bytes) = leader.retained_for_absent().unwrap();
        assert!(until == ms(1) + BOUNDS.return_delay && bytes >= BOUNDS.log_bytes, "{until:?} {bytes}");
        assert_eq!(leader.next_wake(), Some(until));

        leader.due(ms(return_ms));
        assert_eq!(leader.retained_for_absent().is_some(), in_time);

        leader.set_members(&members(&[1], None, &[2]));
        let requests = leader.due(ms(return_ms));
        leader.on_response(
            ms(return_ms),
            &requests[0].to,
            requests[0].number,
            Ok(ReplicationResponse::Elsewhere { at: Some(left_at) }),
        );

        let learner = leader.progress().into_iter().find(|follower| follower.node == id(2, 1)).unwrap();
        assert_eq!(learner.standing, if in_time { PeerState::Following } else { PeerState::Apart }, "{return_ms}");
    }
}

#[test]
fn retention_for_absent_nodes_can_end_early_and_does_not_affect_commits() {
    let mut log = Log::starting_at(v(1, 0), BOUNDS.log_bytes);
    (1..=5).for_each(|sequence| log.push_copy(&change(1, sequence)));

    let mut leader = Leader::new(Epoch::new(2), log, BOUNDS);
    leader.due(ms(0));
    assert!(leader.retained_for_absent().is_some(), "the former owner may come back");

    leader.forget_absent();
    assert_eq!((leader.retained_for_absent(), leader.committed()), (None, Version::default()));

    leader.set_members(&members(&[1], None, &[]));
    probe_all(&mut leader, v(1, 5));
    overflow_log(&mut leader);
    assert!(leader.log_bytes() <= BOUNDS.log_bytes);
}
