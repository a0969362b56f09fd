//! Epoch confirmation: which followers must confirm, which replies count, and when confirmation is impossible.

use super::fixtures::{BOUNDS, change, due, id, leader, members, ms, nodes, v};
use crate::replica::{Leader, LeaderReport, ReplicationFailure, ReplicationResponse};
use crate::types::{Epoch, NodeId, Version};

fn ack_all(leader: &mut Leader, sent: &[(NodeId, u64)], at: Version) {
    sent.iter().for_each(|(to, number)| leader.on_response(ms(1), to, *number, Ok(ReplicationResponse::At(at))));
}

/// A leader with two followers, both at the tail.
fn idle_leader() -> Leader {
    let mut leader = leader(&members(&[1, 2], None, &[]));
    let requests = due(&mut leader, 0);
    ack_all(&mut leader, &requests, v(1, 5));
    assert_eq!(due(&mut leader, 1), [], "nothing to send");

    leader
}

#[test]
fn every_member_must_acknowledge_a_message_sent_after_the_ticket() {
    let mut leader = idle_leader();
    let ticket = leader.ticket().unwrap();
    assert!(!leader.confirmed().covers(ticket), "earlier acknowledgements do not count");

    let requests = due(&mut leader, 2);
    assert_eq!(requests.iter().map(|(to, _)| to.clone()).collect::<std::collections::BTreeSet<_>>(), nodes(&[1, 2]));

    ack_all(&mut leader, &requests[..1], v(1, 5));
    assert!(!leader.confirmed().covers(ticket), "every member must confirm");

    ack_all(&mut leader, &requests[1..], v(1, 5));
    assert!(leader.confirmed().covers(ticket));
    assert_eq!(due(&mut leader, 3), [], "a confirmed ticket needs no further messages");
}

#[test]
fn in_flight_messages_do_not_confirm_a_new_ticket_and_one_round_confirms_many() {
    let mut leader = idle_leader();
    let first = leader.ticket().unwrap();
    let requests = due(&mut leader, 2);
    let second = leader.ticket().unwrap();
    let third = leader.ticket().unwrap();

    ack_all(&mut leader, &requests, v(1, 5));
    assert!(leader.confirmed().covers(first) && !leader.confirmed().covers(second));

    let requests = due(&mut leader, 3);
    assert_eq!(requests.len(), 2);

    ack_all(&mut leader, &requests, v(1, 5));
    assert!(leader.confirmed().covers(second) && leader.confirmed().covers(third));
}

#[test]
fn confirmation_requires_all_writes_before_the_ticket() {
    let mut leader = idle_leader();
    leader.append(change(2, 1)).unwrap();

    let ticket = leader.ticket().unwrap();
    let requests = due(&mut leader, 2);
    ack_all(&mut leader, &requests, v(1, 5));
    assert!(!leader.confirmed().covers(ticket), "they have responded, but lack a write");

    let requests = due(&mut leader, 3);
    ack_all(&mut leader, &requests, v(2, 1));
    assert!(leader.confirmed().covers(ticket));
}

#[test]
fn confirmation_is_retried_on_timeout_and_ends_on_a_later_epoch() {
    let mut leader = idle_leader();
    let ticket = leader.ticket().unwrap();
    let requests = due(&mut leader, 2);

    ack_all(&mut leader, &requests[..1], v(1, 5));
    leader.on_response(ms(3), &requests[1].0, requests[1].1, Err(ReplicationFailure::Timeout));

    let retries = due(&mut leader, 100);
    assert_eq!(retries.len(), 1);

    leader.on_response(
        ms(101),
        &retries[0].0,
        retries[0].1,
        Ok(ReplicationResponse::Stale { promised: Epoch::new(3) }),
    );

    assert!(leader.confirmed().is_replaced() && !leader.confirmed().covers(ticket));
    assert_eq!(leader.ticket(), None);
}

#[test]
fn a_silent_member_is_reported_when_it_responds_again() {
    let mut leader = idle_leader();
    leader.ticket().unwrap();

    let requests = due(&mut leader, 2);
    ack_all(&mut leader, &requests[..1], v(1, 5));

    let late = 2 + u64::try_from(BOUNDS.silent_after.as_millis()).unwrap();
    assert_eq!(due(&mut leader, late), []);
    assert_eq!(leader.reports(), [LeaderReport::Silent(requests[1].0.clone())]);

    leader.on_response(ms(late), &requests[1].0, requests[1].1, Ok(ReplicationResponse::At(v(1, 5))));
    assert_eq!(leader.reports(), [LeaderReport::Heard(requests[1].0.clone())]);
}

#[test]
fn both_sets_must_confirm_and_an_owner_only_set_cannot() {
    let mut leader = leader(&members(&[1], None, &[]));
    let requests = due(&mut leader, 0);
    ack_all(&mut leader, &requests, v(1, 5));
    leader.set_members(&members(&[1], Some(&[2]), &[]));

    let ticket = leader.ticket().unwrap();
    let requests = due(&mut leader, 1);
    let requests_to = |node: usize| requests.iter().filter(|(to, _)| *to == id(node, 1)).cloned().collect::<Vec<_>>();

    ack_all(&mut leader, &requests_to(1), v(1, 5));
    assert!(!leader.confirmed().covers(ticket), "the other set may be the one on record");

    ack_all(&mut leader, &requests_to(2), v(1, 5));
    assert!(leader.confirmed().covers(ticket));

    leader.set_members(&members(&[1], Some(&[]), &[]));
    assert!(!leader.confirmed().covers(ticket), "the set on record may be the owner alone");
    assert_eq!(leader.ticket(), None);

    leader.set_members(&members(&[], Some(&[1]), &[]));
    assert_eq!(leader.ticket(), None);

    leader.set_members(&members(&[], None, &[1]));
    assert_eq!(leader.ticket(), None, "learners cannot take over, so they cannot confirm");
}
