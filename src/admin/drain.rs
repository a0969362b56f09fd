//! Sends a drain request to a node and follows its progress in the bucket.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tokio::time::Instant;

use super::bucket::{BucketChanges, RingBucket, into_entries, watch_closed};
use super::bucket_view::BucketView;
use super::config::{ConfigUpdate, update_config};
use super::error::AdminError;
use super::node_reports::{collect_memory, mark_shutting_down};
use super::preview::{below_consistency_without, live_node, stranded_by};
use super::projection::objection_to_stop;
use super::types::{DrainOptions, DrainStep, DrainSteps};
use super::{failing_logs, level};
use crate::coord::{ApprovedDrains, DRAINS_KEY, LeaseState, MemberState};
use crate::rpc::drain::{CheckedDrainRequest, DrainAnswer, DrainApproval, DrainRejection, DrainRequest};
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Bus, RequestError};
use crate::types::{NodeId, NodeName, PartitionId, RingName};

/// How long each attempt waits for the node to acknowledge. Drain requests are idempotent, so they can be retried.
const ACK_TIMEOUT: Duration = Duration::from_secs(2);
const ACK_ATTEMPTS: u32 = 3;
/// Each repeated check means that another drain was approved, so this many can be requested at the same time.
const CHECKS_MAX: u32 = 128;
/// Departed nodes stay in the record, because a later check may read a lagging replica that still shows them as active.
const DEPARTED_MAX: usize = 32;
/// Upper bound on `DrainOptions::limit`. It keeps the deadline from overflowing.
const WATCH_LIMIT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Asks `node` to drain, and returns its progress once it has acknowledged.
pub(super) async fn start(
    bucket: &RingBucket,
    bus: &dyn Bus,
    node: &NodeName,
    options: DrainOptions,
) -> Result<DrainSteps, AdminError> {
    let (tracker, response) = start_with_retries(bucket, bus, node, &options).await?;
    let owned = tracker.initially_owned;
    let acknowledged = DrainStep::Acknowledged { node: response.node, start: response.start, partitions: owned };

    let later_steps = futures::stream::unfold(tracker, |mut tracker| async move {
        let step = tracker.next().await?;
        Some((step, tracker))
    });

    Ok(futures::stream::once(std::future::ready(Ok(acknowledged))).chain(later_steps).boxed())
}

/// Checks and requests the drain, and does both again if another drain was approved in between.
async fn start_with_retries(
    bucket: &RingBucket,
    bus: &dyn Bus,
    node: &NodeName,
    options: &DrainOptions,
) -> Result<(DrainTracker, DrainAnswer), AdminError> {
    for _ in 0..CHECKS_MAX {
        // Read before the view, which therefore shows the end of every drain that the record no longer lists.
        let mut approved = if options.force { None } else { Some(bucket.read_approved_drains().await?) };
        // Start watching before the request is sent, so that no change is missed.
        let (mut view, changes) = bucket.read_and_watch().await?;
        let id = live_node(&view, node)?;

        let lowers_level = options.for_good && assume_lower_level(&mut view, node);

        if let Some(approved) = &mut approved {
            mark_shutting_down(bus, bucket, &mut view, node).await;
            approve(approved, &mut view, &id)?;
            check_other_nodes(bucket, bus, &view, &id, options).await?;
        }

        // This comes first, because the in-sync sets shrink as soon as the node drains.
        if lowers_level {
            update_config(bucket, ConfigUpdate::Shrink(node)).await?;
        }

        let approved = approved.map(|ApprovedDrains { revision, nodes }| DrainApproval { revision, nodes });
        let request = CheckedDrainRequest { options: DrainRequest { for_good: options.for_good }, approved };
        let payload = request_drain(bus, &bucket.ring, &id, &request).await?;
        match DrainRejection::decode(&payload) {
            Some(DrainRejection::CheckOutdated) => {}
            Some(DrainRejection::NotRecorded { reason }) => {
                let message =
                    format!("node '{node}' could not record its drain and has not started it ({reason}); retry");
                return Err(AdminError::Store(message));
            }
            None => {
                let undecodable = |reason| AdminError::NoAnswer { node: node.clone(), reason };
                let response = DrainAnswer::decode(&payload).map_err(undecodable)?;
                let limit = options.limit.min(WATCH_LIMIT_MAX);
                return Ok((DrainTracker::new(bucket.clone(), id, view, changes, limit), response));
            }
        }
    }

    Err(AdminError::Contended { key: DRAINS_KEY.to_owned(), tries: CHECKS_MAX })
}

/// Gives `view` the level that the ring has once `node` has left for good. Returns whether that must be stored.
fn assume_lower_level(view: &mut BucketView, node: &NodeName) -> bool {
    let Some(Ok(mut config)) = view.config.clone() else { return false };

    let before = config.clone();
    level::lower_without(view, &mut config, node);

    let has_changed = config != before;
    view.config = Some(Ok(config));

    has_changed
}

/// Adds `id` to the approved drains, if the ring can spare it as well as those nodes.
pub(super) fn approve(approved: &mut ApprovedDrains, view: &mut BucketView, id: &NodeId) -> Result<(), AdminError> {
    approved.nodes.retain(|other| other != id);
    let is_live = |other: &NodeId| view.live_incarnation(&other.node).as_ref() == Some(other);
    let (leaving, departed): (Vec<_>, Vec<_>) = approved.nodes.drain(..).partition(is_live);

    let remembered = &departed[departed.len().saturating_sub(DEPARTED_MAX)..];
    approved.nodes = [remembered, &leaving].concat();

    for other in &leaving {
        if let Some(member) = view.members.get_mut(&other.node) {
            member.state = MemberState::Draining;
        }
    }

    let stranded = stranded_by(view, id)?;
    if !stranded.is_empty() || !below_consistency_without(view, &id.node)?.is_empty() {
        return Err(AdminError::NobodyElse { node: id.node.clone(), owned: view.owned_count(id), stranded });
    }

    approved.nodes.push(id.clone());
    Ok(())
}

/// Fails if the other nodes lack the memory for this one's entries, if that is unknown, or if too many of their logs
/// fail. The error is a released type without a field for the reason, which `Admin::safe_to_stop` has.
async fn check_other_nodes(
    bucket: &RingBucket,
    bus: &dyn Bus,
    view: &BucketView,
    id: &NodeId,
    options: &DrainOptions,
) -> Result<(), AdminError> {
    let memory = collect_memory(bus, bucket, view).await;
    if let Some(node) = memory.missing_node() {
        let reason = "it did not report its memory; --force skips that check".to_owned();
        return Err(AdminError::NoAnswer { node: node.clone(), reason });
    }

    let has_memory = objection_to_stop(view, &memory.reports, &id.node, options.for_good)?.is_none();
    let has_logs = failing_logs::objection(view, &memory.log_problems, &id.node).is_none();
    if has_memory && has_logs {
        return Ok(());
    }

    let stranded: Vec<PartitionId> =
        view.partitions().ids().filter(|partition| view.owner(*partition) == Some(id)).collect();
    Err(AdminError::NobodyElse { node: id.node.clone(), owned: stranded.len(), stranded })
}

async fn request_drain(
    bus: &dyn Bus,
    ring: &RingName,
    id: &NodeId,
    request: &CheckedDrainRequest,
) -> Result<Bytes, AdminError> {
    let subject = Intent::Drain.at(&subject::node(ring, id));
    let no_response = |reason: String| AdminError::NoAnswer { node: id.node.clone(), reason };
    let mut last_error = String::new();

    for _ in 0..ACK_ATTEMPTS {
        match bus.request(&subject, Vec::new(), request.encode(), ACK_TIMEOUT).await {
            Ok(response) => return Ok(response.payload),
            Err(error @ RequestError::Timeout(..)) => last_error = error.to_string(),
            Err(error) => return Err(no_response(error.to_string())),
        }
    }

    Err(no_response(last_error))
}

/// Tracks a running drain through the bucket.
struct DrainTracker {
    bucket: RingBucket,
    id: NodeId,
    view: BucketView,
    changes: BucketChanges,
    initially_owned: usize,
    /// The number of partitions that the node owned at the previous step.
    last_reported: usize,
    deadline: Instant,
    limit: Duration,
    /// Whether the bucket was read again after the node's lease ended.
    has_reread: bool,
    finished: bool,
}

impl DrainTracker {
    #[allow(clippy::disallowed_methods)] // This deadline only bounds a wait; no protocol decision depends on it.
    fn new(bucket: RingBucket, id: NodeId, view: BucketView, changes: BucketChanges, limit: Duration) -> Self {
        let owned = view.owned_count(&id);

        Self {
            bucket,
            id,
            view,
            changes,
            initially_owned: owned,
            last_reported: owned,
            deadline: Instant::now() + limit,
            limit,
            has_reread: false,
            finished: false,
        }
    }

    async fn next(&mut self) -> Option<Result<DrainStep, AdminError>> {
        if self.finished {
            return None;
        }

        let deadline = self.deadline;
        let step = match tokio::time::timeout_at(deadline, self.step()).await {
            Ok(step) => step,
            Err(_) => {
                let still_owned = self.view.owned_count(&self.id);
                Err(AdminError::DrainSlow { node: self.id.node.clone(), left: still_owned, limit: self.limit })
            }
        };

        self.finished = !matches!(step, Ok(DrainStep::Progress { .. }));
        Some(step)
    }

    /// Waits until the number of partitions that the node owns changes, or the drain ends.
    async fn step(&mut self) -> Result<DrainStep, AdminError> {
        loop {
            let still_owned = self.view.owned_count(&self.id);
            if still_owned != self.last_reported {
                self.last_reported = still_owned;
                return Ok(DrainStep::Progress { left: still_owned, of: self.initially_owned });
            }

            if let Some(outcome) = self.outcome(still_owned) {
                // Changes to different keys are unordered: the lease may appear to end before the last claim moves.
                // Read the bucket afresh, once, before reporting a failure.
                if still_owned > 0 && !std::mem::replace(&mut self.has_reread, true) {
                    self.view = self.bucket.read().await?;
                    continue;
                }

                return outcome;
            }

            let item = self.changes.next().await.ok_or_else(watch_closed)?;
            for entry in into_entries(item)? {
                self.view.apply(&entry);
            }
        }
    }

    /// Returns the outcome if the drain has ended. The bucket keeps only the latest lease record, so a restart hides
    /// how the drained incarnation ended. The drain then counts as complete if that incarnation owns nothing.
    fn outcome(&self, still_owned: usize) -> Option<Result<DrainStep, AdminError>> {
        let node = self.id.node.clone();
        let lease = self.view.leases.get(&node)?;
        let failed = |cause| Some(Err(AdminError::DrainBroken { node: node.clone(), how: cause }));

        match lease.state {
            _ if lease.incarnation != self.id.incarnation && still_owned > 0 => failed("restarted"),
            _ if lease.incarnation != self.id.incarnation => Some(Ok(DrainStep::Left { node })),
            LeaseState::Live => None,
            LeaseState::Left if still_owned > 0 => failed("stopped before it had finished"),
            LeaseState::Left => Some(Ok(DrainStep::Left { node })),
            LeaseState::Evicted => failed("evicted"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use uuid::Uuid;

    use super::*;
    use crate::coord::mem::MemStore;
    use crate::coord::{Claim, ClaimState, Entry, Key, Lease, Meta, Record, Revision, Store, WatchItem};
    use crate::types::{Epoch, Generation, Incarnation, KeyHash, PartitionCount, PartitionId};

    fn id(node: &str) -> NodeId {
        let incarnation = Incarnation { start: 1, id: Uuid::from_u128(1) };
        NodeId { node: NodeName::new(node).unwrap(), incarnation }
    }

    fn claim(owner: NodeId, epoch: u64) -> (Key, Record) {
        let generation = Generation::new(1);
        let epoch = Epoch::new(epoch);
        let state = ClaimState::Held;
        let claim = Claim {
            generation,
            epoch,
            replicas: vec![owner.clone()],
            owner,
            state,
            eligible: Vec::new(),
            last_write: None,
        };

        (Key::Own(PartitionId::new(0)), Record::Own(claim))
    }

    fn lease(node: &NodeId, state: LeaseState) -> (Key, Record) {
        let lease = Lease { incarnation: node.incarnation, state, beat: 1, lease_ms: 1000, resumed: None };
        (Key::Lease(node.node.clone()), Record::Lease(lease))
    }

    fn meta() -> (Key, Record) {
        let partitions = PartitionCount::new(1).unwrap();
        let key_hash = KeyHash::default();
        (Key::Meta, Record::Meta(Meta::new(Uuid::nil(), Generation::new(1), partitions, key_hash)))
    }

    fn entry(key: Key, record: Record, revision: u64) -> Entry {
        Entry { key: key.text(), value: Some(record.encode()), revision: Revision(revision) }
    }

    /// Returns the steps of a drain of `a`, the only partition's owner, when the watch reports just the end of its
    /// lease. The bucket already names `current_owner` as the owner.
    async fn steps_after_lease_ends(current_owner: NodeId) -> Vec<Result<DrainStep, AdminError>> {
        let a = id("a");
        let store = MemStore::new(1);
        for (key, record) in [meta(), claim(current_owner, 2), lease(&a, LeaseState::Left)] {
            store.cas(&key.text(), Revision::NONE, record.encode(), Duration::from_secs(1)).await.unwrap();
        }

        let bucket = RingBucket {
            ring: RingName::new("ring").unwrap(),
            store: Arc::new(store),
            timeout: Duration::from_secs(10),
            connection: None,
        };

        let mut view = BucketView::default();
        for ((key, record), revision) in [(meta(), 1), (claim(a.clone(), 1), 2), (lease(&a, LeaseState::Live), 3)] {
            view.apply(&entry(key, record, revision));
        }

        let (key, record) = lease(&a, LeaseState::Left);
        let left = WatchItem::Change(entry(key, record, 9));
        let changes = futures::stream::iter([left]).chain(futures::stream::pending()).boxed();
        let mut tracker = DrainTracker::new(bucket, a, view, changes, Duration::from_secs(20));

        let mut steps = Vec::new();
        while let Some(step) = tracker.next().await {
            steps.push(step);
        }

        steps
    }

    #[tokio::test]
    async fn drain_succeeds_if_lease_end_is_observed_before_last_handoff() {
        let node = NodeName::new("a").unwrap();
        let moved = steps_after_lease_ends(id("b")).await;
        assert_eq!(moved, [Ok(DrainStep::Progress { left: 0, of: 1 }), Ok(DrainStep::Left { node: node.clone() })]);

        let how = "stopped before it had finished";
        assert_eq!(steps_after_lease_ends(id("a")).await, [Err(AdminError::DrainBroken { node, how })]);
    }
}
