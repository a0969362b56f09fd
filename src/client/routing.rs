//! Keeps a client's [`Router`] up to date from the ring's claims.
//!
//! A background task *follows* the ring: it watches the claims in the ring's bucket. It continues after a watch ends,
//! after metadata loss, and after the ring is recreated with a different partition count or key hash. Within one
//! generation, a claim never replaces a newer revision. Start at `Routing::keep_following`.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::RwLock;
use tokio::sync::watch;

use super::parts::{ClientParts, FoundRing};
use crate::coord::{Key, Meta, Record, RecordEvent, RecordWatcher, Revision, Update, WatchScope};
use crate::rpc::{Participant, RouteTable, Router, RouterParts};
use crate::types::{Backoff, Epoch, KeyHash, NodeId, PartitionCount, PartitionId};

/// Initial backoff between attempts to read the ring's metadata. It doubles up to `MAX_BACKOFF`.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// A partition's owner and epoch; `None` if it has no owner.
type RouteOwner = Option<(NodeId, Epoch)>;

/// State shared between calls and the background task.
pub(super) struct Routing {
    parts: ClientParts,
    router: RwLock<ConfiguredRouter>,
    /// Whether the owners have been loaded at least once.
    loaded: watch::Sender<bool>,
}

impl Participant for Arc<Routing> {
    fn table(&self) -> Option<RouteTable> {
        Some(self.router().table().clone())
    }
}

/// A router, with the partition count and key hash that it was built for.
#[derive(Clone)]
struct ConfiguredRouter {
    partitions: PartitionCount,
    key_hash: KeyHash,
    router: Arc<Router>,
}

/// Reason why the ring's metadata must be read again.
enum FollowEnd {
    /// The store was lost or rolled back, or the watch ended.
    Reset(String),
    /// The `meta` record has changed to this value.
    Meta(Box<Meta>),
}

/// Nodes with an in-sync replica of each partition.
type InSyncSets = Arc<RwLock<HashMap<PartitionId, Vec<NodeId>>>>;

/// Latest revision seen of each claim, used to discard stale updates.
#[derive(Default)]
struct ClaimTracker {
    in_sync_sets: InSyncSets,
    revisions: HashMap<PartitionId, Revision>,
    snapshot_seen: bool,
}

impl ClaimTracker {
    /// Returns the route changes for a snapshot: the full set of records that a watch delivers whenever it opens or
    /// reopens. In the first snapshot, a missing claim means that the partition has no owner. A later snapshot may come
    /// from a lagging server, so missing claims are ignored.
    fn apply_snapshot(&mut self, partitions: PartitionCount, updates: Vec<Update>) -> Vec<(PartitionId, RouteOwner)> {
        let mut changes: Vec<(PartitionId, RouteOwner)> = Vec::new();

        if !std::mem::replace(&mut self.snapshot_seen, true) {
            changes.extend(partitions.ids().map(|partition| (partition, None)));
        }

        changes.extend(updates.into_iter().filter_map(|update| self.apply_change(update)));
        changes
    }

    /// Returns the route change for an update, or `None` if it is not a claim or is stale.
    fn apply_change(&mut self, update: Update) -> Option<(PartitionId, RouteOwner)> {
        let Key::Own(partition) = update.key else { return None };
        let Record::Own(claim) = update.record else { return None };

        if self.revisions.get(&partition).is_some_and(|known| *known >= update.revision) {
            return None;
        }

        self.revisions.insert(partition, update.revision);
        let mut in_sync_sets = self.in_sync_sets.write();
        in_sync_sets.insert(partition, claim.replicas.clone());

        Some((partition, claim.holder().map(|owner| (owner.clone(), claim.epoch))))
    }
}

impl Routing {
    pub(super) fn new(parts: ClientParts, meta: &Meta) -> Arc<Self> {
        let router = RwLock::new(build_router(&parts, meta));
        Arc::new(Self { parts, router, loaded: watch::Sender::new(false) })
    }

    pub(super) fn router(&self) -> Arc<Router> {
        Arc::clone(&self.router.read().router)
    }

    pub(super) fn partitions(&self) -> PartitionCount {
        self.router.read().partitions
    }

    /// Waits until the owners have been loaded.
    pub(super) async fn wait_until_loaded(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.loaded.subscribe().wait_for(|loaded| *loaded).await;
    }

    /// Follows the ring until the future is dropped. Catches panics, because nothing else would restart this task.
    pub(super) async fn keep_following(self: Arc<Self>, first: FoundRing) {
        let ring = &self.parts.ring;
        let mut found = first;
        let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);

        loop {
            let started = self.parts.clock.now();

            match AssertUnwindSafe(self.follow(&found)).catch_unwind().await {
                Ok(FollowEnd::Reset(reason)) => tracing::warn!(
                    %ring, reason,
                    "the ring's metadata was lost or rolled back"
                ),
                Ok(FollowEnd::Meta(meta)) => {
                    tracing::info!(
                        %ring, generation = %meta.generation,
                        "the ring's metadata changed; following the new generation"
                    );
                }
                Err(_) => tracing::error!(%ring, "the task that follows the ring panicked; restarting it"),
            }

            // A watch that lasted a while was healthy, so the backoff starts again.
            if self.parts.clock.now().since(started) > MAX_BACKOFF {
                backoff.reset();
            }

            found = self.wait_for_ring(&mut backoff).await;
        }
    }

    /// Retries with backoff until the ring's metadata can be read.
    async fn wait_for_ring(&self, backoff: &mut Backoff) -> FoundRing {
        loop {
            tokio::time::sleep(backoff.next_delay().mul_f64(rand::random_range(0.5..1.0))).await;

            match self.parts.find_ring().await {
                Ok(Some(found)) => {
                    self.reconfigure_router(&found.meta);
                    return found;
                }
                Ok(None) => tracing::debug!(ring = %self.parts.ring, "the ring has no 'meta' record"),
                Err(error) => tracing::debug!(ring = %self.parts.ring, %error, "cannot read the ring's metadata yet"),
            }
        }
    }

    /// Replaces the router if the partition count or key hash changed. In-flight calls finish on the old router.
    fn reconfigure_router(&self, meta: &Meta) {
        let mut current = self.router.write();
        if (current.partitions, current.key_hash) != (meta.partitions, meta.key_hash) {
            *current = build_router(&self.parts, meta);
        }
    }

    /// Applies claim updates until the store is reset or the ring's metadata changes.
    async fn follow(&self, found: &FoundRing) -> FollowEnd {
        let mut watcher = RecordWatcher::new(Arc::clone(&self.parts.store), WatchScope::Routes, found.identity.clone())
            .with_rng(self.parts.chance.clone());
        let router = self.router();
        let mut claims = ClaimTracker::default();
        let in_sync_sets = Arc::clone(&claims.in_sync_sets);

        router.set_in_sync_lookup(Arc::new(move |partition| {
            in_sync_sets.read().get(&partition).cloned().unwrap_or_default()
        }));

        while let Some(event) = watcher.next().await {
            let updates = match &event {
                RecordEvent::Snapshot(updates) => updates.as_slice(),
                RecordEvent::Change(update) => std::slice::from_ref(update),
                RecordEvent::Reset(reason) => return FollowEnd::Reset(reason.clone()),
            };

            if let Some(meta) = changed_meta(updates, &found.meta) {
                return FollowEnd::Meta(Box::new(meta));
            }

            match event {
                RecordEvent::Snapshot(updates) => {
                    router.table().update(claims.apply_snapshot(found.meta.partitions, updates));
                    self.loaded.send_replace(true);
                }
                RecordEvent::Change(update) => router.table().update(claims.apply_change(update)),
                RecordEvent::Reset(_) => {}
            }
        }

        FollowEnd::Reset("the watch ended".to_owned())
    }
}

fn build_router(parts: &ClientParts, meta: &Meta) -> ConfiguredRouter {
    let partitions = meta.partitions;
    let key_hash = meta.key_hash;
    let table = RouteTable::new(parts.ring.clone(), partitions);
    let bus = Arc::clone(&parts.bus);
    let clock = Arc::clone(&parts.clock);
    let chance = parts.chance.clone();
    let router = Router::new(RouterParts { bus, table, clock, chance, key_hash, partitions });

    ConfiguredRouter { partitions, key_hash, router: Arc::new(router) }
}

fn changed_meta(updates: &[Update], known: &Meta) -> Option<Meta> {
    updates.iter().find_map(|update| match &update.record {
        Record::Meta(meta) if !meta.has_same_shape(known) => Some(meta.clone()),
        _ => None,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::coord::{Claim, ClaimState};
    use crate::types::{Generation, Incarnation, NodeName};

    fn update(partition: u16, revision: u64, epoch: u64) -> Update {
        let incarnation = Incarnation { start: 1, id: uuid::Uuid::nil() };
        let owner = NodeId { node: NodeName::new("n").unwrap(), incarnation };
        let generation = Generation::new(1);
        let epoch = Epoch::new(epoch);
        let claim = Claim::new(generation, epoch, owner, Vec::new(), ClaimState::Held);
        let key = Key::Own(PartitionId::new(partition));

        Update { key, revision: Revision(revision), record: Record::Own(claim) }
    }

    fn epochs(changes: &[(PartitionId, RouteOwner)]) -> Vec<(u16, Option<u64>)> {
        let epoch = |owner: &RouteOwner| owner.as_ref().map(|(_, epoch)| epoch.get());
        changes.iter().map(|(partition, owner)| (partition.get(), epoch(owner))).collect()
    }

    /// A reopened watch may be served by a server that lags behind the updates already seen.
    #[test]
    fn later_snapshots_apply_only_newer_claims_and_ignore_missing_ones() {
        let two = PartitionCount::new(2).unwrap();
        let mut claims = ClaimTracker::default();
        let first = claims.apply_snapshot(two, vec![update(1, 5, 5)]);
        assert_eq!(epochs(&first), [(0, None), (1, None), (1, Some(5))]);
        assert!(claims.apply_change(update(0, 7, 7)).is_some());
        assert_eq!(claims.apply_snapshot(two, vec![update(0, 6, 6)]), []);
        assert_eq!(epochs(&claims.apply_snapshot(two, vec![update(1, 8, 8)])), [(1, Some(8))]);
    }
}
