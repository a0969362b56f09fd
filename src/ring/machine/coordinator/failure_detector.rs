//! Watches the leases of older members to decide whether this node coordinates and, if it does, evicts silent members.
//!
//! A node that does not coordinate watches only a few leases. It declares others failed only while its own heartbeats
//! succeed.
//!
//! The failure of a coordinator with a long lease is noticed late, and other failovers would wait for that. So a node
//! whose lease is shorter than those of all older members is the *standby*: it watches all leases and evicts silent
//! members like the coordinator, but writes a plan only to remove a member that is gone.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::coord::{CasError, Key, Lease, LeaseState, MemberState, Record, Revision, Update, WatchScope};
use crate::ring::event::Event;
use crate::ring::io::Action;
use crate::ring::machine::state::{Coordination, MachineState};
use crate::ring::view::View;
use crate::types::guard::{self, Guard};
use crate::types::{NodeId, NodeName};

/// Maximum number of nodes that an alert names for one lease duration.
const NAMED_NODES_MAX: usize = 3;

/// The coordinator as seen by this node: the oldest member that is not known to be gone.
pub(crate) fn current_coordinator(state: &MachineState) -> Option<NodeId> {
    let older = older_members(state);
    let member = older.iter().find(|member| !state.view.is_gone(member) && !is_missing(state, member));
    member.cloned().or_else(|| state.id())
}

/// Members older than this node, oldest first, whether in the plan or only announced.
fn older_members(state: &MachineState) -> Vec<NodeId> {
    let Some(own_lease) = &state.lease else { return Vec::new() };

    let planned = state.view.plan.iter().flat_map(|plan| &plan.record.members);
    let planned = planned.map(|member| (member.since, &member.id.node, member.id.incarnation));
    let announced = state.view.members.iter().filter(|(_, seen)| seen.record.state != MemberState::Left);
    let announced = announced.map(|(node, seen)| (seen.record.since, node, seen.record.incarnation));
    let older =
        planned.chain(announced).filter(|(since, node, _)| *since < own_lease.since && **node != state.identity.node);

    // A member that is both planned and announced has the same age in both, so its entries are equal.
    let mut sorted = Vec::from_iter(older);
    sorted.sort_unstable();
    sorted.dedup();

    sorted.into_iter().map(|(_, node, incarnation)| NodeId { node: node.clone(), incarnation }).collect()
}

pub(super) fn list_older_members(state: &mut MachineState) {
    state.coordination.older_members = older_members(state);
}

/// Whether no older member seems alive, so that this node should coordinate.
pub(super) fn is_oldest(state: &MachineState) -> bool {
    state.coordination.older_members.iter().all(|member| state.view.is_gone(member) || !seems_alive(state, member))
}

/// The older members whose leases to watch, or `None` if this node should watch all leases, as coordinator or standby.
///
/// Oldest first, these are the members that are passed over because they are silent or have a longer lease, the first
/// other one, and as many further members as were passed over. The number watched thus doubles with each round of
/// failures, so many simultaneous failures are detected within a few leases, rather than one per lease.
pub(super) fn older_members_to_watch(state: &MachineState) -> Option<Vec<NodeName>> {
    let remaining = || state.coordination.older_members.iter().filter(|member| !state.view.is_gone(member));
    let passed_over = remaining().position(|member| seems_alive(state, member) && !has_longer_lease(state, member))?;

    Some(remaining().take(2 * passed_over + 1).map(|member| member.node.clone()).collect())
}

/// A watch scope covering the leases of `names` and of this node.
pub(super) fn scope_with(state: &mut MachineState, mut names: Vec<NodeName>) -> WatchScope {
    names.iter().for_each(|name| state.observer.expect_lease(name, state.now));
    names.push(state.identity.node.clone());
    names.sort_unstable();
    names.dedup();

    WatchScope::Leases(names)
}

/// Replaces the lease watch if its scope has changed.
pub(super) fn set_watch_scope(state: &mut MachineState, scope: WatchScope) {
    if state.coordination.scope.as_ref() == Some(&scope) {
        return;
    }

    state.coordination.all_leases_seen = false;
    let previous = state.coordination.scope.replace(scope.clone());
    state.coordination.previous_scope = if scope == WatchScope::AllLeases { previous } else { None };
    state.actions.push(Action::WatchLeases(scope));
}

/// Forgets live leases that are in the watch's scope but absent from its snapshot. A watch that is being replaced
/// may deliver one more snapshot; the next watch restores any lease wrongly forgotten because of it.
pub(crate) fn forget_removed_leases(state: &mut MachineState, covers_all_leases: bool, snapshot: &[Update]) {
    let own_name = &state.identity.node;
    let scope = &state.coordination.scope;
    let in_scope = |node: &NodeName| matches!(scope, Some(WatchScope::Leases(names)) if names.contains(node));

    state.view.forget_missing_leases(snapshot, |node| node != own_name && (covers_all_leases || in_scope(node)));
    state.observer.mark_missing_except(&state.view.leases);
}

/// Whether this older member, which has not ended, still seems alive, so that this node leaves coordination to it.
fn seems_alive(state: &MachineState, member: &NodeId) -> bool {
    !state.is_silent(&member.node, member.incarnation) && !is_missing(state, member)
}

fn has_longer_lease(state: &MachineState, member: &NodeId) -> bool {
    state.view.lease_duration(&member.node, member.incarnation).is_some_and(|lease| lease > state.timing.lease)
}

/// Whether the plan still has a member that will never act again.
pub(super) fn plan_has_gone_member(state: &MachineState) -> bool {
    state.current_plan().is_some_and(|plan| plan.members.iter().any(|member| state.view.is_gone(&member.id)))
}

/// Lists the plan's members by lease duration, if the durations differ.
pub(crate) fn describe_lease_difference(view: &View) -> Option<String> {
    let mut by_duration: BTreeMap<Duration, Vec<&str>> = BTreeMap::new();
    for id in view.plan.as_ref()?.record.members.iter().map(|member| &member.id) {
        if let Some(duration) = view.lease_duration(&id.node, id.incarnation) {
            by_duration.entry(duration).or_default().push(id.node.as_str());
        }
    }

    let describe_group = |(duration, nodes): (&Duration, &Vec<&str>)| match nodes.split_at_checked(NAMED_NODES_MAX) {
        Some((named, rest)) if !rest.is_empty() => {
            format!("{duration:?} on {} and {} more", named.join(", "), rest.len())
        }
        _ => format!("{duration:?} on {}", nodes.join(", ")),
    };

    (by_duration.len() > 1).then(|| {
        let groups: Vec<String> = by_duration.iter().map(describe_group).collect();
        format!("the lease is {}", groups.join("; "))
    })
}

/// Whether this older member's lease has been expected but not seen for a full lease duration.
///
/// This is no proof of failure, so the member is neither evicted nor replaced. But this node stops deferring to it,
/// because a deleted lease never appears and two coordinators are harmless.
///
/// The lease also counts as missing if another incarnation's lease is stored instead and has expired. That happens when
/// a store rollback brings back an earlier lease, and the member's announcement is applied after the rollback.
fn is_missing(state: &MachineState, member: &NodeId) -> bool {
    match state.view.leases.get(&member.node) {
        Some(seen) if seen.record.incarnation != member.incarnation => {
            state.now >= state.observer.expires_at(&member.node, seen)
        }
        _ => state.observer.missing_since(&member.node).is_some_and(|since| state.now >= since + state.timing.lease),
    }
}

/// A node may declare others failed only while its own heartbeats succeed: shortly after an acknowledgement.
pub(super) fn may_detect_failures(state: &MachineState) -> bool {
    state.may_act()
        && (!guard::holds(Guard::JudgeWhileHeard)
            || state.lease.as_ref().is_some_and(|lease| state.now.since(lease.acked_at()) <= state.timing.beat()))
}

/// Whether this node coordinates, has seen all leases, and may currently declare them expired.
pub(super) fn monitors_all_leases(state: &MachineState) -> bool {
    state.coordination.coordinating && state.coordination.all_leases_seen && may_detect_failures(state)
}

/// Whether the view of this lease is current. Until the snapshot of all leases arrives, only the previously watched
/// ones are.
///
/// An eviction based on an outdated lease would conflict, which restarts all expiry timers. That includes the timers
/// for older members whose leases are missing, so this node might never get to plan.
fn is_watched(coordination: &Coordination, node: &NodeName) -> bool {
    let Coordination { all_leases_seen, previous_scope, .. } = coordination;
    *all_leases_seen || matches!(previous_scope, Some(WatchScope::Leases(names)) if names.contains(node))
}

/// Evicts every watched member whose lease has expired, unless that eviction is already in flight.
pub(super) fn evict_silent(state: &mut MachineState) {
    let silent: Vec<(NodeName, Revision, Lease)> = state
        .view
        .leases
        .iter()
        .filter(|(node, seen)| {
            **node != state.identity.node
                && seen.record.state == LeaseState::Live
                && is_watched(&state.coordination, node)
                && state.now >= state.observer.expires_at(node, seen)
        })
        .map(|(node, seen)| (node.clone(), seen.revision, seen.record.clone()))
        .collect();

    for (node, expected, lease) in silent {
        let id = NodeId { node: node.clone(), incarnation: lease.incarnation };
        if state.coordination.evictions.values().any(|(target, _)| *target == id) {
            continue;
        }

        let op = state.next_op();
        let silent = state.observer.silent_for(&node, state.now);
        state.coordination.evictions.insert(op, (id, silent));
        state.actions.push(Action::Cas {
            op,
            key: Key::Lease(node),
            expected,
            record: Record::Lease(Lease { state: LeaseState::Evicted, ..lease }),
            heartbeat: true,
            subscribe: None,
            timeout: state.timing.beat(),
        });
    }
}

/// Handles the result of evicting `id`, which had been silent for `silent`.
pub(super) fn eviction_done(
    state: &mut MachineState,
    id: &NodeId,
    silent: Duration,
    result: &Result<Revision, CasError>,
) {
    match result {
        Ok(revision) => {
            if let Some(seen) = state.view.leases.get(&id.node) {
                let lease = Lease { state: LeaseState::Evicted, ..seen.record.clone() };
                state.view.apply(Key::Lease(id.node.clone()), *revision, Record::Lease(lease));
            }

            state.emit(Event::Evicted { node: id.node.clone(), silent });
        }
        // The lease was renewed, another node evicted it, or the outcome is unknown. Restart the timers.
        Err(_) if guard::holds(Guard::ObserverConflict) => state.observer.restart(state.now),
        Err(_) => {}
    }
}
