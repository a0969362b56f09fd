//! Limits and constructors shared by the unit tests and the simulation.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use crate::replica::{Bounds, Leader, Log, Members, ReplicatedChange};
use crate::types::{Epoch, Incarnation, NodeId, NodeName, Time, Version};

pub(super) const BOUNDS: Bounds = Bounds {
    batch_max_bytes: 300,
    log_bytes: 500,
    pinned_max_bytes: 2500,
    held_max_bytes: 120,
    silent_after: Duration::from_millis(120),
    resend_after: Duration::from_millis(8),
    copy_pause: Duration::from_millis(10),
    copy_pause_max: Duration::from_millis(100),
    return_delay: Duration::from_millis(200),
};

pub(super) fn id(node: usize, start: u64) -> NodeId {
    let incarnation = Incarnation { start, id: Uuid::from_u128(u128::from(start) << 8 | node as u128) };
    NodeId { node: NodeName::new(format!("n{node}")).unwrap(), incarnation }
}

pub(super) fn v(epoch: u64, sequence: u64) -> Version {
    Version { epoch: Epoch::new(epoch), sequence }
}

pub(super) fn change(epoch: u64, sequence: u64) -> ReplicatedChange {
    ReplicatedChange { version: v(epoch, sequence), made: Time::ZERO, body: Bytes::from_static(b"body") }
}

pub(super) fn ms(ms: u64) -> Time {
    Time::ZERO + Duration::from_millis(ms)
}

pub(super) fn nodes(numbers: &[usize]) -> BTreeSet<NodeId> {
    numbers.iter().map(|number| id(*number, 1)).collect()
}

pub(super) fn members(in_sync: &[usize], pending: Option<&[usize]>, learners: &[usize]) -> Members {
    Members { in_sync: nodes(in_sync), pending: pending.map(nodes), learners: nodes(learners) }
}

/// The owner of epoch 2, which has everything up to 1.5.
pub(super) fn leader(members: &Members) -> Leader {
    let mut log = Log::starting_at(v(1, 0), BOUNDS.log_bytes);
    (1..=5).for_each(|sequence| log.push_copy(&change(1, sequence)));

    let mut leader = Leader::new(Epoch::new(2), log, BOUNDS);
    leader.forget_absent();
    leader.set_members(members);

    leader
}

pub(super) fn due(leader: &mut Leader, at_ms: u64) -> Vec<(NodeId, u64)> {
    leader.due(ms(at_ms)).into_iter().map(|due| (due.to, due.number)).collect()
}
