//! The routing table: this process's view of partition owners. Every request reads it, and observed claims update it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::Notify;

use super::link::PeerLink;
use crate::rpc::wire::envelope::{ReplyHead, seal};
use crate::rpc::wire::subject::{self, Intent};
use crate::types::{CollectByInsertion, Epoch, NodeId, PartitionCount, PartitionId, ReadFrom, RingName, Time};

/// Minimum time between two latency samples from the bundled requests to one partition.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The owner of one partition, as returned by [`RingClient::route`](crate::RingClient::route).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The owning node.
    pub owner: NodeId,
    /// The epoch of its claim.
    pub epoch: Epoch,
    /// The prefix of the owner's NATS subjects: `<ring>.node.<node>.<incarnation>`.
    pub subject: Arc<str>,
}

/// A route, with the values that every call along it would otherwise compute.
#[derive(Debug)]
pub(in crate::rpc) struct PreparedRoute {
    pub(in crate::rpc) route: Route,
    pub(in crate::rpc) call_subject: String,
    pub(in crate::rpc) link: Arc<PeerLink>,
    /// The start of every successful response from this owner at this epoch.
    success_head: Option<Bytes>,
    sampled_at_nanos: AtomicU64,
}

impl PreparedRoute {
    fn new(ring: &RingName, owner: NodeId, epoch: Epoch, links: &mut BTreeMap<NodeId, Arc<PeerLink>>) -> Self {
        let subject = subject::node(ring, &owner);
        let call_subject = Intent::Call.at(&subject);
        let link = links.entry(owner.clone()).or_insert_with(|| PeerLink::new(owner.clone(), call_subject.clone()));

        Self {
            call_subject,
            link: Arc::clone(link),
            success_head: seal(&ReplyHead::Ok { node: owner.node.clone(), epoch }, &[]).ok(),
            sampled_at_nanos: AtomicU64::new(0),
            route: Route { owner, epoch, subject: subject.into() },
        }
    }

    /// Removes the head of `response` if it reports success from this owner at this epoch, and returns whether it did.
    pub(in crate::rpc) fn strip_success_head(&self, response: &mut Bytes) -> bool {
        let head = self.success_head.as_ref().filter(|head| response.starts_with(head));
        head.inspect(|head| response.advance(head.len())).is_some()
    }

    /// Whether to measure the latency of a bundled request sent at `sent_at`. Requests that travel together have the
    /// same latency, so a few of them are enough.
    pub(in crate::rpc) fn take_sample(&self, sent_at: Time) -> bool {
        let is_due = sent_at.since(Time::from_nanos(self.sampled_at_nanos.load(Ordering::Relaxed))) >= SAMPLE_INTERVAL;
        if is_due {
            self.sampled_at_nanos.store(sent_at.as_nanos(), Ordering::Relaxed);
        }

        is_due
    }
}

/// A partition that is unavailable because all its replicas are lost, or may be old.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Loss {
    /// The nodes that held the replicas, formatted for messages.
    pub(crate) nodes: String,
    pub(crate) end: LossEnd,
}

/// The event that makes the partition available again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LossEnd {
    EmptyStart(Time),
    /// A node returns, or an operator accepts the loss.
    Acceptance,
    /// A second node returns, or an operator forgets it.
    SecondNode,
}

impl Loss {
    /// The error message for callers.
    fn reason(&self, now: Time) -> String {
        const ADVICE: &str = "start each of those nodes that still has its data directory, and then follow the advice \
                              of 'nats-ring status'";

        let Self { nodes, end } = self;
        match end {
            LossEnd::EmptyStart(until) => {
                format!(
                    "all replicas are lost (they were on {nodes}) and the partition starts empty in {} s",
                    until.since(now).as_secs() + 1
                )
            }
            LossEnd::SecondNode => {
                format!("the partition waits for a second node that has a replica ({nodes}): {ADVICE}")
            }
            LossEnd::Acceptance => {
                format!("the partition waits for a stopped node that has a replica ({nodes}): {ADVICE}")
            }
        }
    }
}

#[derive(Debug)]
struct RouteTableState {
    routes: RwLock<VersionedRoutes>,
    lost: RwLock<BTreeMap<PartitionId, Loss>>,
    /// Whether `lost` is non-empty. Lets `loss_reason` skip the lock in the usual case that nothing is lost.
    any_lost: AtomicBool,
    /// The default read preference, as an index into [`ReadFrom::ALL`]. `usize::MAX` until it is set.
    read_preference: AtomicUsize,
    /// The operations that other members announce.
    peer_operations: RwLock<BTreeSet<String>>,
    /// Wakes waiters in FIFO order, which keeps simulations deterministic. `tokio::sync::watch` wakes its receivers in
    /// random order.
    changed: Notify,
}

#[derive(Debug)]
struct VersionedRoutes {
    /// Incremented by every update.
    version: u64,
    /// Indexed by partition.
    rows: Vec<Option<Arc<PreparedRoute>>>,
    /// The link that the routes to each owner share.
    links: BTreeMap<NodeId, Arc<PeerLink>>,
}

impl RouteTableState {
    fn read(&self) -> RwLockReadGuard<'_, VersionedRoutes> {
        self.routes.read()
    }
}

/// A subscription to changes of a routing table.
#[derive(Debug)]
pub struct RouteChanges {
    shared: Arc<RouteTableState>,
    seen_version: u64,
}

impl RouteChanges {
    /// Waits for an update since the subscription was created, this method last returned, or `mark_unchanged` was
    /// called.
    pub async fn changed(&mut self) {
        loop {
            let changed = self.shared.changed.notified();
            let version = self.shared.read().version;
            if std::mem::replace(&mut self.seen_version, version) != version {
                return;
            }

            changed.await;
        }
    }

    /// Marks all updates so far as seen.
    pub fn mark_unchanged(&mut self) {
        self.seen_version = self.shared.read().version;
    }
}

/// The routes of all partitions. Clones are cheap and share the same state.
#[derive(Debug, Clone)]
pub struct RouteTable {
    ring: RingName,
    shared: Arc<RouteTableState>,
}

impl RouteTable {
    /// Creates a table with no routes.
    pub fn new(ring: RingName, partitions: PartitionCount) -> Self {
        let rows = vec![None; usize::from(partitions.get())];
        let shared = RouteTableState {
            routes: RwLock::new(VersionedRoutes { version: 0, rows, links: BTreeMap::new() }),
            lost: RwLock::default(),
            any_lost: AtomicBool::new(false),
            read_preference: AtomicUsize::new(usize::MAX),
            peer_operations: RwLock::default(),
            changed: Notify::new(),
        };

        Self { ring, shared: Arc::new(shared) }
    }

    /// The default read preference at `eventual` consistency.
    pub(crate) fn read_preference(&self) -> ReadFrom {
        ReadFrom::ALL.get(self.shared.read_preference.load(Ordering::Relaxed)).copied().unwrap_or_default()
    }

    pub(crate) fn set_read_preference(&self, from: ReadFrom) {
        let index = ReadFrom::ALL.iter().position(|known| *known == from);
        self.shared.read_preference.store(index.unwrap_or(usize::MAX), Ordering::Relaxed);
    }

    pub(crate) fn is_offered_by_peer(&self, operation: &str) -> bool {
        self.shared.peer_operations.read().contains(operation)
    }

    pub(crate) fn set_peer_operations(&self, operations: BTreeSet<String>) {
        *self.shared.peer_operations.write() = operations;
    }

    pub(crate) fn ring(&self) -> &RingName {
        &self.ring
    }

    /// The route of one partition.
    pub fn route(&self, partition: PartitionId) -> Option<Route> {
        self.shared.read().rows.get(partition.index())?.as_ref().map(|prepared| prepared.route.clone())
    }

    pub(in crate::rpc) fn prepared_route(&self, partition: PartitionId) -> Option<Arc<PreparedRoute>> {
        self.shared.read().rows.get(partition.index())?.clone()
    }

    /// The nodes that own a partition.
    pub(in crate::rpc) fn owners(&self) -> Vec<NodeId> {
        let table = self.shared.read();
        let owners: BTreeSet<_> = table.rows.iter().flatten().map(|row| &row.route.owner).collect_by_insertion();

        owners.into_iter().cloned().collect()
    }

    /// The owners that have kept a request waiting since the last call.
    pub(in crate::rpc) fn take_overdue_owners(&self) -> Vec<NodeId> {
        self.shared.read().links.iter().filter(|(_, link)| link.take_overdue()).map(|(id, _)| id.clone()).collect()
    }

    /// Records an owner's count of possible losses, from a probe that its link did not send.
    pub(in crate::rpc) fn record_losses(&self, owner: &NodeId, losses: u64) {
        if let Some(link) = self.shared.read().links.get(owner) {
            link.record_losses(losses);
        }
    }

    /// Applies the ownership changes atomically and wakes subscribers.
    pub fn update(&self, changes: impl IntoIterator<Item = (PartitionId, Option<(NodeId, Epoch)>)>) {
        let mut table = self.shared.routes.write();
        let VersionedRoutes { rows, links, .. } = &mut *table;
        let mut has_replaced = false;

        for (partition, owner) in changes {
            let Some(row) = rows.get_mut(partition.index()) else { continue };

            // Most writes of a claim change only its replicas.
            let known = row.as_ref().map(|row| (&row.route.owner, row.route.epoch));
            if known != owner.as_ref().map(|(owner, epoch)| (owner, *epoch)) {
                has_replaced |= row.is_some();
                *row = owner.map(|(owner, epoch)| Arc::new(PreparedRoute::new(&self.ring, owner, epoch, links)));
            }
        }

        if has_replaced {
            links.retain(|_, link| Arc::strong_count(link) > 1);
        }

        table.version += 1;
        drop(table);
        self.shared.changed.notify_waiters();
    }

    /// Replaces the set of lost partitions.
    pub(crate) fn set_lost(&self, lost: BTreeMap<PartitionId, Loss>) {
        let any_lost = !lost.is_empty();
        *self.shared.lost.write() = lost;
        self.shared.any_lost.store(any_lost, Ordering::Relaxed);
    }

    /// Returns the reason if the partition is lost and will still be unavailable at `deadline`.
    pub(crate) fn loss_reason(&self, partition: PartitionId, now: Time, deadline: Time) -> Option<String> {
        if !self.shared.any_lost.load(Ordering::Relaxed) {
            return None;
        }

        let lost = self.shared.lost.read();
        let loss = lost.get(&partition)?;
        let ends_in_time = matches!(loss.end, LossEnd::EmptyStart(at) if at <= deadline);

        (!ends_in_time).then(|| self.ring.add_to_commands(&loss.reason(now)))
    }

    /// The epoch of every partition that has an owner.
    pub fn epochs(&self) -> Vec<(PartitionId, Epoch)> {
        let table = self.shared.read();
        let rows = (0u16..).zip(table.rows.iter());
        rows.filter_map(|(number, row)| Some((PartitionId::new(number), row.as_ref()?.route.epoch))).collect()
    }

    /// Waits until each of these partitions has a route at the given epoch or later. Cancel safe.
    pub async fn reached(&self, epochs: &[(PartitionId, Epoch)]) {
        let mut changes = self.subscribe();
        while !self.has_reached(epochs) {
            changes.changed().await;
        }
    }

    /// Waits until the partition no longer has this route.
    pub(in crate::rpc) async fn rerouted(&self, partition: PartitionId, route: &Route) {
        let mut changes = self.subscribe();
        while self.prepared_route(partition).is_some_and(|current| current.route == *route) {
            changes.changed().await;
        }
    }

    fn has_reached(&self, epochs: &[(PartitionId, Epoch)]) -> bool {
        let table = self.shared.read();
        epochs.iter().all(|(partition, epoch)| {
            table
                .rows
                .get(partition.index())
                .is_some_and(|row| row.as_ref().is_some_and(|row| row.route.epoch >= *epoch))
        })
    }

    /// Subscribes to later updates.
    pub fn subscribe(&self) -> RouteChanges {
        RouteChanges { seen_version: self.shared.read().version, shared: Arc::clone(&self.shared) }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_is_reported_only_if_the_deadline_precedes_the_empty_start() {
        let table = RouteTable::new(RingName::new("r").unwrap(), PartitionCount::DEFAULT);
        let lost = PartitionId::new(1);
        let accepted = PartitionId::new(2);
        let healthy = PartitionId::new(3);
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let loss = |until: Option<Time>| Loss {
            nodes: "a and b".to_owned(),
            end: until.map_or(LossEnd::Acceptance, LossEnd::EmptyStart),
        };

        table.set_lost(BTreeMap::from([(lost, loss(Some(at(12)))), (accepted, loss(None))]));
        let reason = |partition, deadline| table.loss_reason(partition, at(2), at(deadline));
        assert!(reason(lost, 7).unwrap().ends_with("on a and b) and the partition starts empty in 11 s"));
        assert_eq!((reason(lost, 13), reason(healthy, 7)), (None, None));
        let advice = "that still has its data directory, and then follow the advice of 'nats-ring status --platform r'";
        assert!(reason(accepted, 900).unwrap().ends_with(advice));

        table.set_lost(BTreeMap::new());
        assert_eq!(reason(lost, 7), None);
    }
}
