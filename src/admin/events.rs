//! Translates changes in the ring's bucket into `RingEvent`s.

use std::collections::VecDeque;

use futures::StreamExt;

use super::bucket::{BucketChanges, RingBucket};
use super::bucket_view::BucketView;
use super::error::AdminError;
use super::overview::pending_moves;
use super::types::{ConfigView, RingEvent, RingEvents};
use crate::coord::{Claim, Entry, Key, LeaseState, MemberState, PlanRecord, WatchItem};
use crate::types::{NodeId, NodeName, PartitionId};

/// Streams the ring's future changes.
pub(super) async fn watch(bucket: &RingBucket) -> Result<RingEvents, AdminError> {
    let (view, changes) = bucket.read_and_watch().await?;
    let watching = RingEvent::Watching {
        plan_version: view.plan.as_ref().map_or(0, |plan| plan.version),
        members: member_names(view.plan.as_ref()),
    };

    let source = RingEventSource { view, changes, pending: VecDeque::from([watching]), finished: false };
    let events = futures::stream::unfold(source, |mut source| async move {
        let event = source.next().await?;
        Some((event, source))
    });

    Ok(events.boxed())
}

/// The state behind a `RingEvents` stream.
struct RingEventSource {
    view: BucketView,
    changes: BucketChanges,
    /// Events that have not been delivered yet. One change can cause several.
    pending: VecDeque<RingEvent>,
    finished: bool,
}

impl RingEventSource {
    async fn next(&mut self) -> Option<RingEvent> {
        loop {
            if let Some(event) = self.pending.pop_front() {
                return Some(event);
            }

            if self.finished {
                return None;
            }

            let entries = match self.changes.next().await? {
                WatchItem::Snapshot(entries) => entries,
                WatchItem::Change(entry) => vec![entry],
                WatchItem::Gap(_) => Vec::new(),
                WatchItem::Reset(reason) => {
                    self.finished = true;
                    return Some(RingEvent::StoreReset { reason });
                }
            };

            for entry in entries {
                self.pending.extend(apply_entry(&mut self.view, &entry));
            }
        }
    }
}

/// Applies `entry` to `view` and returns the resulting events.
fn apply_entry(view: &mut BucketView, entry: &Entry) -> Vec<RingEvent> {
    let Some(key) = Key::parse(&entry.key) else { return Vec::new() };

    // The values from before the change. Only the record that `key` names is cloned.
    let old_error = view.unreadable.get(&entry.key).cloned();
    let old_config = view.effective_config();
    let (old_plan, old_lease, old_member, old_claim) = match &key {
        Key::Plan => (view.plan.clone(), None, None, None),
        Key::Lease(node) => (None, view.leases.get(node).cloned(), None, None),
        Key::Member(node) => (None, None, view.members.get(node).cloned(), None),
        Key::Own(partition) => (None, None, None, view.claims.get(partition).cloned()),
        Key::Meta | Key::Config => (None, None, None, None),
    };

    if !view.apply(entry) {
        return Vec::new();
    }

    if let Some(reason) = view.unreadable.get(&entry.key).filter(|reason| old_error.as_ref() != Some(reason)) {
        return vec![RingEvent::Unreadable { key: entry.key.clone(), reason: reason.clone() }];
    }

    match key {
        Key::Plan => plan_events(view, old_plan.as_ref()),
        Key::Config if view.effective_config() != old_config => {
            vec![RingEvent::ConfigChanged { config: ConfigView::from(&view.effective_config()) }]
        }
        Key::Lease(node) => {
            let Some(current) = view.leases.get(&node) else { return Vec::new() };

            let is_unchanged =
                old_lease.is_some_and(|old| old.incarnation == current.incarnation && old.state == current.state);
            let start = current.incarnation.start;
            match current.state {
                _ if is_unchanged => Vec::new(),
                LeaseState::Live => vec![RingEvent::MemberStarted { node, start }],
                LeaseState::Left => vec![RingEvent::MemberLeft { node, start }],
                LeaseState::Evicted => vec![RingEvent::MemberEvicted { node, start }],
            }
        }
        Key::Member(node) => {
            let Some(current) = view.members.get(&node) else { return Vec::new() };

            let is_unchanged =
                old_member.is_some_and(|old| old.incarnation == current.incarnation && old.state == current.state);
            let started_draining = current.state == MemberState::Draining && !is_unchanged;
            let start = current.incarnation.start;

            started_draining.then_some(RingEvent::MemberDraining { node, start }).into_iter().collect()
        }
        Key::Own(partition) => claim_event(view, partition, old_claim.as_ref()).into_iter().collect(),
        Key::Meta | Key::Config => Vec::new(),
    }
}

/// The events for a new plan: one for each member that `old_plan` lacks, then one for the plan itself.
fn plan_events(view: &BucketView, old_plan: Option<&PlanRecord>) -> Vec<RingEvent> {
    let Some(plan) = &view.plan else { return Vec::new() };

    let was_member =
        |id: &NodeId| old_plan.is_some_and(|old_plan| old_plan.members.iter().any(|member| member.id == *id));
    let joined = plan.members.iter().filter(|member| !was_member(&member.id));
    let mut events: Vec<RingEvent> = joined
        .map(|member| RingEvent::MemberJoined { node: member.id.node.clone(), start: member.id.incarnation.start })
        .collect();

    events.push(RingEvent::PlanWritten {
        version: plan.version,
        author: plan.author.node.clone(),
        members: member_names(Some(plan)),
        moves: pending_moves(view).len(),
    });

    events
}

/// The event for a changed claim. `None` if ownership is unchanged, for example if only the in-sync set changed.
fn claim_event(view: &BucketView, partition: PartitionId, old_claim: Option<&Claim>) -> Option<RingEvent> {
    let claim = view.claims.get(&partition)?;
    let epoch = claim.epoch;
    match claim.holder() {
        Some(owner) if old_claim.is_some_and(|old| old.epoch == epoch && old.holder() == Some(owner)) => None,
        Some(owner) => {
            let from = old_claim.and_then(Claim::holder).map(|id| id.node.clone());
            Some(RingEvent::PartitionOwned { partition, from, to: owner.node.clone(), epoch })
        }
        None if old_claim.is_some_and(|old_claim| old_claim.holder().is_none()) => None,
        None => Some(RingEvent::PartitionReleased { partition, from: claim.owner.node.clone(), epoch }),
    }
}

fn member_names(plan: Option<&PlanRecord>) -> Vec<NodeName> {
    plan.iter().flat_map(|plan| &plan.members).map(|member| member.id.node.clone()).collect()
}
