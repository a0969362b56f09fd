//! Holds this node's role for each partition, and changes it between leader and follower.
//!
//! A partition's role changes only under its slot lock. Start at `ReplicaManager::lead`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;

use super::context::ReplicationContext;
use super::disk_sync::{DiskSyncs, DurableLog};
use super::flow::peers::ReplicationLinks;
use super::leader::LeaderHandle;
use super::log_budget::LogBudget;
use super::progress::FullSyncProgress;
use super::rate_limit::{SyncPermits, SyncRateLimiter};
use super::replicator::Replicator;
use super::ring_facts::RingFacts;
use crate::node::base::{NodeParts, Supervisor, catch_panic_sync, replica_bounds};
use crate::node::events::EventSender;
use crate::node::persistence::{FallbackStore, RebootedReplicas, RetainedReplicas, Wal};
use crate::replica::{Bounds, Follower, Leader, Log};
use crate::ring::io::Input;
use crate::ring::{CopySet, Machine, OpId};
use crate::service::{Grant, Service};
use crate::types::{ChunkWindow, Clock, Epoch, NodeId, NodeName, PartitionCount, PartitionId, Version};

/// This node's role for a partition.
pub(super) enum ReplicaSlot {
    /// Not owned here. The replica may be empty.
    Follows(Box<Follower>),
    /// Owned by this node.
    Leads(Arc<LeaderHandle>),
}

impl ReplicaSlot {
    pub(super) fn follows(follower: Follower) -> Self {
        Self::Follows(Box::new(follower))
    }

    /// The lowest epoch that is still accepted.
    fn promised(&self) -> Epoch {
        match self {
            Self::Follows(follower) => follower.promised(),
            Self::Leads(handle) => handle.epoch(),
        }
    }
}

/// A replica set that arrived before this node started leading the partition at `epoch`.
pub(super) struct PendingReplicaSet {
    op: OpId,
    epoch: Epoch,
    set: CopySet,
}

/// The replicas of all partitions during one incarnation.
pub(in crate::node) struct ReplicaManager {
    pub(super) me: NodeId,
    pub(super) parts: Arc<NodeParts>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) service: Arc<dyn Service>,
    pub(super) supervisor: Supervisor,
    pub(super) bounds: Bounds,
    pub(super) context: Arc<ReplicationContext>,
    pub(super) slots: Vec<Mutex<ReplicaSlot>>,
    /// The service's eviction count at the start of each incoming full sync.
    pub(super) evictions_at_sync_start: Mutex<HashMap<PartitionId, u64>>,
    /// Set while draining, to stop replicas from being dropped.
    pub(super) retains_replicas: AtomicBool,
    /// Set when the incarnation ends.
    pub(super) closed: AtomicBool,
    /// Replica sets that `lead` will apply when ownership begins.
    pub(super) pending_sets: Mutex<HashMap<PartitionId, PendingReplicaSet>>,
    /// Replicas restored from disk that no owner has since updated or left out of its claim. They are the last resort
    /// if no other replica survives.
    pub(super) restored: Mutex<BTreeSet<PartitionId>>,
    /// Replicas that this incarnation started with, and whose writes it still has or knows the ring to have.
    pub(super) inherited: Mutex<BTreeSet<PartitionId>>,
    /// Replicas that were loaded from a fallback and have not been in sync since, with the epoch of that takeover.
    pub(super) from_fallback: Mutex<BTreeMap<PartitionId, Epoch>>,
    /// The write-ahead log, if enabled.
    pub(super) wal: Option<Arc<Wal>>,
    /// Present if `wal` is.
    pub(super) disk_syncs: Option<Arc<DiskSyncs>>,
    pub(super) facts: Arc<RingFacts>,
}

/// The source of a partition's state when ownership begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) enum InitialState {
    /// No previous state exists.
    None,
    /// The local replica.
    Replica,
    /// A transfer from the previous owner, which the service receives afterwards.
    Transferred,
}

impl ReplicaManager {
    /// Starts with the retained replicas. All other partitions are empty.
    pub(in crate::node) fn new(
        parts: &Arc<NodeParts>,
        me: NodeId,
        partitions: PartitionCount,
        supervisor: Supervisor,
        inputs: mpsc::Sender<Input>,
        events: EventSender,
        retained: RetainedReplicas,
        wal: Option<Arc<Wal>>,
    ) -> Arc<Self> {
        let memory_bytes = catch_panic_sync(|| parts.service.memory())
            .unwrap_or_default()
            .map(|memory| memory.bound_bytes)
            .or(parts.service.builtin_hooks().memory_bytes)
            .unwrap_or(u64::MAX);

        let bounds = replica_bounds(&parts.timing, parts.returning.delay, parts.bus.max_payload(), partitions)
            .scaled_to_memory(memory_bytes, partitions);
        let context = Arc::new(ReplicationContext {
            ring: parts.ring.clone(),
            bus: Arc::clone(&parts.bus),
            service: Arc::clone(&parts.service),
            has_state: parts.service.builtin_hooks().exclusive_kind.is_some(),
            service_syncs: parts.service.builtin_hooks().facts().syncs(),
            clock: Arc::clone(&parts.clock),
            inputs,
            events,
            silent_after: bounds.silent_after,
            peers: ReplicationLinks::new(parts.timing.lease / 2),
            backlog: Arc::default(),
            full_sync_permits: SyncPermits::new(parts.copying.parallel, parts.timing.beat(), Arc::clone(&parts.clock)),
            rate_limiter: SyncRateLimiter::new(parts.copying.bytes_per_second, Arc::clone(&parts.clock)),
            full_sync_bytes: AtomicU64::new(0),
            catch_up_bytes: AtomicU64::new(0),
            steps: Arc::default(),
            log_budget: LogBudget::new(parts.returning.max_bytes),
        });

        let facts = Arc::<RingFacts>::default();
        Replicator::spawn(Arc::clone(&context), &supervisor, bounds.batch_max_bytes);

        let disk_syncs = wal
            .clone()
            .map(|wal| DiskSyncs::new(me.clone(), wal, Arc::clone(&context), Arc::clone(&facts), supervisor.clone()));

        let restored = if retained.is_from_files() { retained.partitions() } else { BTreeSet::new() };
        let inherited = Mutex::new(retained.partitions());
        let mut followers = retained.followers;
        let follower = |partition| followers.remove(&partition).unwrap_or_else(|| Follower::new(Epoch::ZERO, bounds));
        let slots = partitions.ids().map(follower).map(|follower| Mutex::new(ReplicaSlot::follows(follower))).collect();

        Arc::new(Self {
            me,
            parts: Arc::clone(parts),
            clock: Arc::clone(&parts.clock),
            service: Arc::clone(&parts.service),
            supervisor,
            bounds,
            context,
            slots,
            evictions_at_sync_start: Mutex::default(),
            retains_replicas: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            pending_sets: Mutex::default(),
            restored: Mutex::new(restored),
            inherited,
            from_fallback: Mutex::default(),
            wal,
            disk_syncs,
            facts,
        })
    }

    pub(in crate::node) fn facts(&self) -> &RingFacts {
        &self.facts
    }

    /// Whether owners wait for this node's write-ahead log, and it cannot make anything durable.
    pub(in crate::node) fn is_log_failing(&self) -> bool {
        let is_awaited = self.disk_syncs.as_ref().is_some_and(|syncs| syncs.is_in_use());

        is_awaited && self.log_problem().is_some()
    }

    /// Why this node's write-ahead log cannot make anything durable.
    pub(in crate::node) fn log_problem(&self) -> Option<String> {
        self.wal.as_ref()?.durability_problem()
    }

    /// The replica's epoch and the version of its last write. `None` if the replica is incomplete, or if a full sync
    /// may have given it parts of later writes.
    pub(in crate::node) fn position(&self, partition: PartitionId) -> Option<(Epoch, Version)> {
        match &*self.slot(partition)? {
            ReplicaSlot::Follows(follower) if follower.is_consistent() => Some((follower.promised(), follower.at()?)),
            ReplicaSlot::Follows(_) => None,
            ReplicaSlot::Leads(handle) => Some((handle.epoch(), handle.tail()?)),
        }
    }

    /// Locks the partition's slot. Returns `None` if there is no such partition or the incarnation has ended.
    pub(super) fn slot(&self, partition: PartitionId) -> Option<MutexGuard<'_, ReplicaSlot>> {
        let slot = self.slots.get(partition.index())?.lock();

        // Checked under the lock, so that `close` retains the changes of everyone who locked the slot earlier, and
        // later callers change nothing.
        (!self.closed.load(Ordering::SeqCst)).then_some(slot)
    }

    /// Starts leading the partition, and returns the handle that receives the service's writes.
    ///
    /// # Errors
    ///
    /// Fails if the local replica follows a newer epoch, if the state must come from the local replica and that is
    /// incomplete, or if the service panics while clearing the partition.
    pub(in crate::node) fn lead(
        &self,
        grant: &Grant,
        initial_state: InitialState,
    ) -> Result<Arc<LeaderHandle>, String> {
        let partition = grant.partition;
        let epoch = grant.epoch();
        let mut slot = self.slot(partition).ok_or_else(|| format!("there is no partition {partition}"))?;

        // Checked first, so that a stale call leaves the replica untouched.
        let promised = slot.promised();
        if promised > epoch {
            return Err(format!(
                "the replica of partition {partition} on this node follows epoch {promised}, which is \
                     newer than {epoch}"
            ));
        }

        let initial_state = if initial_state == InitialState::None && self.is_restored(partition, &slot) {
            tracing::info!(
                %partition,
                "no replica survived in memory; recovering the partition from this node's data directory"
            );

            InitialState::Replica
        } else {
            initial_state
        };

        self.restored().remove(&partition);
        self.rebooted().inspect(|rebooted| _ = rebooted.remove(partition));

        let previous_slot = std::mem::replace(&mut *slot, ReplicaSlot::follows(Follower::new(epoch, self.bounds)));
        let leader = match (initial_state, previous_slot) {
            (InitialState::None | InitialState::Transferred, previous_slot) => {
                end_if_leading(previous_slot);

                // Do not start from leftover data.
                self.inherited().remove(&partition);
                catch_panic_sync(|| self.service.clear(partition))?;

                if let Some(wal) = &self.wal {
                    wal.log_dropped(partition);
                }

                // Start at a position unique to this epoch: transferred data precedes it, and no other replica can be
                // at it.
                let start_version = Version { epoch, sequence: 0 };
                let mut leader =
                    Leader::new(epoch, Log::starting_at(start_version, self.bounds.log_bytes), self.bounds);

                // No offline replica can resume from this position, so retain no writes for one.
                leader.forget_absent();
                leader
            }
            (InitialState::Replica, ReplicaSlot::Follows(follower)) => {
                follower.into_leader(epoch).ok_or_else(|| {
                    format!("this node's replica of partition {partition} is incomplete, or a newer epoch exists")
                })?
            }
            (InitialState::Replica, ReplicaSlot::Leads(handle)) => match self.end_ownership(&handle) {
                // Keep the whole log, so that lagging members can resume from their positions.
                Some(leader) => {
                    let (log, bounds) = leader.into_log();
                    Leader::new(epoch, log, bounds)
                }
                None => return Err(format!("this node no longer has its previous data for partition {partition}")),
            },
        };

        let durable_log = self.disk_syncs.clone().map(|syncs| DurableLog::new(syncs, partition, epoch, leader.tail()));
        let handle = LeaderHandle::new(
            grant.clone(),
            leader,
            durable_log,
            Arc::clone(&self.context.steps),
            Arc::clone(&self.context.backlog),
        );

        handle.set_ring_facts(Arc::clone(&self.facts));

        if let Some(wal) = &self.wal {
            if initial_state == InitialState::None {
                wal.log_empty(partition, epoch, Version { epoch, sequence: 0 });
            }

            let context = Arc::clone(&self.context);
            handle.set_wal(Arc::clone(wal), move |node| {
                let context = Arc::clone(&context);
                Box::pin(async move { context.sync_disk(partition, epoch, &node).await })
            });
        }

        *slot = ReplicaSlot::Leads(Arc::clone(&handle));
        drop(slot);

        if let Some(pending) = self.pending_sets().remove(&partition).filter(|pending| pending.epoch == epoch) {
            handle.set_replicas(pending.op, &pending.set, &self.me);
        }

        handle.schedule_step();
        Ok(handle)
    }

    /// Clears the partition in the service. A panic is only logged: leftover data is never read, and is cleared again
    /// before a full sync.
    pub(super) fn clear(&self, partition: PartitionId) {
        self.inherited().remove(&partition);
        self.rebooted().inspect(|rebooted| _ = rebooted.remove(partition));

        if let Err(error) = catch_panic_sync(|| self.service.clear(partition)) {
            tracing::error!(%partition, %error, "the service could not clear a partition");
        }

        if let Some(wal) = &self.wal {
            wal.log_dropped(partition);
        }
    }

    /// The partition's handle, if this node leads it at `epoch`.
    pub(in crate::node) fn leader(&self, partition: PartitionId, epoch: Epoch) -> Option<Arc<LeaderHandle>> {
        match &*self.slot(partition)? {
            ReplicaSlot::Leads(handle) if handle.epoch() == epoch => Some(Arc::clone(handle)),
            _ => None,
        }
    }

    /// Progress of the last full sync from this node, as owner, to `node`.
    pub(in crate::node) fn full_sync_progress(
        &self,
        partition: PartitionId,
        node: &NodeName,
    ) -> Option<FullSyncProgress> {
        match &*self.slot(partition)? {
            ReplicaSlot::Leads(handle) => handle.full_sync_progress_by_name(node),
            ReplicaSlot::Follows(_) => None,
        }
    }

    /// The nodes that evicted entries during a full sync of this partition from this node.
    pub(in crate::node) fn memory_shortages(&self, partition: PartitionId) -> Vec<(NodeName, FullSyncProgress)> {
        match self.slot(partition).as_deref() {
            Some(ReplicaSlot::Leads(handle)) => handle.memory_shortages(),
            _ => Vec::new(),
        }
    }

    /// Runs fewer full syncs at once from now on, because they may be delaying this node's heartbeats.
    pub(in crate::node) fn slow_down_full_syncs(&self) {
        self.context.full_sync_permits.congested();
    }

    /// The window that all snapshots for this peer share.
    pub(in crate::node) fn chunk_window(&self, peer: &NodeId) -> Arc<ChunkWindow> {
        Arc::clone(&self.context.peers.to(peer, self.clock.now()).chunks)
    }

    /// Total full-sync bytes sent to other nodes.
    pub(in crate::node) fn full_sync_bytes(&self) -> u64 {
        self.context.full_sync_bytes.load(Ordering::Relaxed)
    }

    /// Total bytes of missed writes sent to nodes outside the in-sync set.
    pub(in crate::node) fn catch_up_bytes(&self) -> u64 {
        self.context.catch_up_bytes.load(Ordering::Relaxed)
    }

    /// Sets the replica set of an owned partition.
    pub(in crate::node) fn replicate(&self, op: OpId, partition: PartitionId, epoch: Epoch, set: CopySet) {
        match self.leader(partition, epoch) {
            Some(handle) => handle.set_replicas(op, &set, &self.me),
            // Ownership is about to begin; `lead` applies the set.
            None => _ = self.pending_sets().insert(partition, PendingReplicaSet { op, epoch, set }),
        }
    }

    fn pending_sets(&self) -> MutexGuard<'_, HashMap<PartitionId, PendingReplicaSet>> {
        self.pending_sets.lock()
    }

    /// Steps down in favour of the owner at `epoch`, keeping the local data as a replica.
    pub(in crate::node) fn follow(&self, partition: PartitionId, epoch: Epoch) {
        let Some(mut slot) = self.slot(partition) else { return };
        if let ReplicaSlot::Leads(handle) = &*slot
            && handle.epoch() < epoch
        {
            *slot = ReplicaSlot::follows(self.step_down(handle));
        }
    }

    /// Ends ownership, and returns the follower that replaces the leader.
    pub(super) fn step_down(&self, handle: &LeaderHandle) -> Follower {
        match self.end_ownership(handle) {
            Some(leader) => Follower::from_leader(handle.epoch(), leader),
            None => Follower::new(handle.epoch(), self.bounds),
        }
    }

    /// Ends ownership and turns the service's data into a replica. Returns `None` if no usable data remains.
    ///
    /// The service is notified even if this node is also the next owner. The service may have missed an epoch, because
    /// `on_own` can fail, and would otherwise consider its data stale.
    fn end_ownership(&self, handle: &LeaderHandle) -> Option<Leader> {
        let partition = handle.partition();
        let result = catch_panic_sync(|| self.service.follow(partition));
        let leader = handle.end();

        if let Err(error) = result {
            tracing::warn!(
                %partition, %error,
                "the service could not turn the released partition into a replica; dropping its data"
            );

            self.clear(partition);
            return None;
        }

        leader
    }

    /// Drops the local data so that this node starts empty. `known_epoch` is the latest known owner epoch.
    pub(in crate::node) fn drop_replica(&self, partition: PartitionId, known_epoch: Epoch) {
        // A replica restored from disk is kept, as it may be the only data left.
        if let Some(mut slot) = self.slot(partition).filter(|slot| !self.is_restored(partition, slot)) {
            self.reset_slot(partition, &mut slot, known_epoch);
        }
    }

    /// Resets the slot and clears the service under the same lock. Clearing later could erase a full sync that had
    /// started since.
    pub(super) fn reset_slot(&self, partition: PartitionId, slot: &mut ReplicaSlot, known_epoch: Epoch) {
        let emptied = match slot {
            ReplicaSlot::Follows(follower) => {
                self.context.log_budget.set_follower_bytes(partition, 0, self.context.service.as_ref());
                follower.without_replica(known_epoch)
            }
            ReplicaSlot::Leads(handle) => Follower::new(handle.epoch().max(known_epoch), self.bounds),
        };

        end_if_leading(std::mem::replace(slot, ReplicaSlot::follows(emptied)));
        self.clear(partition);

        if let Some(wal) = &self.wal {
            FallbackStore { wal }.discard(partition);
        }
    }

    /// Whether the local replica is consistent and exactly at `version`.
    pub(in crate::node) fn is_at(&self, partition: PartitionId, version: Version) -> bool {
        self.slot(partition).is_some_and(|slot| match &*slot {
            ReplicaSlot::Follows(follower) => follower.is_consistent() && follower.at() == Some(version),
            ReplicaSlot::Leads(_) => false,
        })
    }

    pub(super) fn restored(&self) -> MutexGuard<'_, BTreeSet<PartitionId>> {
        self.restored.lock()
    }

    pub(super) fn inherited(&self) -> MutexGuard<'_, BTreeSet<PartitionId>> {
        self.inherited.lock()
    }

    /// `None` while this node holds the replica that the incarnation started with. Otherwise the epoch that it follows.
    pub(in crate::node) fn replaced_at(&self, partition: PartitionId) -> Option<Epoch> {
        let is_inherited = self.inherited().contains(&partition);
        (!is_inherited).then(|| self.slot(partition).map_or(Epoch::ZERO, |slot| slot.promised()))
    }

    /// Whether the slot holds a consistent replica that was restored from disk and has not been superseded.
    pub(super) fn is_restored(&self, partition: PartitionId, slot: &ReplicaSlot) -> bool {
        self.restored().contains(&partition)
            && matches!(slot, ReplicaSlot::Follows(follower) if follower.is_consistent())
    }

    /// Stops using restored replicas as a fallback for partitions whose claim omits this node, as they could
    /// resurrect deleted entries. An owner can still bring them up to date.
    pub(in crate::node) fn prune_restored(&self, machine: &Machine) {
        self.restored().retain(|partition| !machine.claim_omits_me(*partition));
    }

    /// Stops using the partition's restored replica as a fallback.
    pub(in crate::node) fn reject_restored(&self, partition: PartitionId) {
        self.restored().remove(&partition);
    }

    pub(super) fn loaded_fallbacks(&self) -> MutexGuard<'_, BTreeMap<PartitionId, Epoch>> {
        self.from_fallback.lock()
    }

    /// Whether the replica was loaded from a fallback. That file may be old, so the replica is not confirmed.
    pub(super) fn is_from_fallback(&self, partition: PartitionId) -> bool {
        self.loaded_fallbacks().contains_key(&partition)
    }

    /// Counts a replica that was loaded from a fallback as confirmed again, once it has joined the in-sync set.
    pub(in crate::node) fn confirm_fallbacks(&self, machine: &Machine) {
        self.loaded_fallbacks().retain(|partition, epoch| !machine.is_in_sync_since(*partition, *epoch));
    }

    pub(super) fn rebooted(&self) -> Option<&RebootedReplicas> {
        let wal = self.wal.as_ref()?;
        self.context.has_state.then_some(&wal.rebooted)
    }

    /// Whether the replica's deadlines were aged by the wall clock.
    pub(super) fn has_rebooted(&self, partition: PartitionId) -> bool {
        self.rebooted().is_some_and(|rebooted| rebooted.contains(partition))
    }

    /// Lets the owner at `epoch` continue a replica from an earlier boot.
    pub(super) fn trust_owner(&self, partition: PartitionId, epoch: Epoch) {
        self.rebooted().inspect(|rebooted| rebooted.trust(partition, epoch));
    }

    /// Stops dropping replicas, because the node is leaving and will save them for its next process.
    pub(in crate::node) fn retain_replicas(&self) {
        self.retains_replicas.store(true, Ordering::SeqCst);
    }

    pub(in crate::node) fn retains_replicas(&self) -> bool {
        self.retains_replicas.load(Ordering::SeqCst)
    }

    /// Ends the incarnation's replication. Returns the replicas that hold exactly the writes up to their position, and
    /// the remaining partitions.
    pub(in crate::node) fn close(&self) -> (BTreeMap<PartitionId, Follower>, Vec<PartitionId>) {
        self.closed.store(true, Ordering::SeqCst);
        let mut retained = BTreeMap::new();
        let mut unusable = Vec::new();

        for (index, slot) in self.slots.iter().enumerate() {
            let partition = PartitionId::new(u16::try_from(index).unwrap_or(u16::MAX));
            let mut slot = slot.lock();
            let empty = ReplicaSlot::follows(Follower::new(Epoch::ZERO, self.bounds));

            let follower = match std::mem::replace(&mut *slot, empty) {
                ReplicaSlot::Follows(follower) => follower.into_next(),
                ReplicaSlot::Leads(handle) => self.step_down(&handle).into_next(),
            };

            match follower {
                Some(follower) => _ = retained.insert(partition, follower),
                None => unusable.push(partition),
            }
        }

        (retained, unusable)
    }
}

fn end_if_leading(slot: ReplicaSlot) {
    if let ReplicaSlot::Leads(handle) = slot {
        handle.end();
    }
}
