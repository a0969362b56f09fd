//! Manages this node's replicas: leads the partitions that it owns, and follows those owned by other nodes.
//!
//! Inputs are the ring state machine's decisions (owners and replica sets) and requests from other nodes. Outputs are
//! updates to the service, messages to other nodes, and reports to the state machine about replicas that have caught up
//! or gone silent. The protocol rules are in [`crate::replica`]; this module provides their tasks and I/O.
//!
//! A partition's role changes only under its slot lock. Start at `ReplicaManager::lead` and
//! `ReplicaManager::handle_request`.

mod absent;
mod apply;
mod disk_log;
mod drive;
mod facts;
mod files;
pub(super) mod folder;
mod freshness;
mod gather;
mod growing;
mod kept;
mod leaving;
mod led;
mod making;
mod pace;
mod progress;
mod reads;
mod recover;
mod ring_file;
#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests;
pub(super) mod traces;
mod wire;

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{self, AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc};

pub(super) use disk_log::{Wal, last_ring, sync, write_checkpoints};
pub(super) use folder::PersistenceAlert;
pub(super) use freshness::PreviousIncarnation;
pub(super) use kept::{RetainedCell, RetainedReplicas, discard};
pub(super) use leaving::DropDecision;
pub(super) use led::{LeaderChangeLog, LeaderHandle};
pub(super) use progress::{FullSyncProgress, MemoryShortage};
pub(super) use reads::ReplicaReads;
pub(super) use ring_file::RingFile;
pub(super) use wire::{HandoffHeader, WireResponse, decode_request, encode_response};

use super::events::EventSender;
use super::hooks::{catch_panic, catch_panic_sync};
use super::parts::NodeParts;
use super::supervise::Supervisor;
use crate::replica::{Ask, Bounds, Follower, Leader, Log, Told};
use crate::ring::{CopySet, Input, OpId, Timing};
use crate::service::{Grant, Service};
use crate::types::{Clock, Epoch, NodeId, NodeName, PartitionCount, PartitionId, Version};
use absent::LogBudget;
use drive::ReplicationContext;
use facts::RingFacts;
use pace::SyncRateLimiter;

/// Maximum bytes of writes per message. A single larger write may exceed it, and the server's payload limit may lower
/// it.
const BATCH_BYTES: usize = 128 * 1024;
/// Bytes of recent writes that each replica retains.
const LOG_BYTES: usize = 128 * 1024;
/// Limit on the above across all of a node's replicas.
const ALL_LOG_BYTES: usize = 64 * 1024 * 1024;
/// Bytes of writes that an owner retains for lagging replicas. This bounds the writes possible during a full sync.
const PINNED_BYTES: usize = 32 * 1024 * 1024;
/// Limit on the above across all partitions.
const ALL_PINNED_BYTES: usize = 2 * 1024 * 1024 * 1024;
/// Buffer size for chunks that arrive out of order.
const REORDER_BUFFER_BYTES: usize = 8 * 1024 * 1024;

/// This node's role for a partition.
enum ReplicaSlot {
    /// Not owned here. The replica may be empty.
    Follows(Box<Follower>),
    /// Owned by this node.
    Leads(Arc<LeaderHandle>),
}

impl ReplicaSlot {
    fn follows(follower: Follower) -> Self {
        Self::Follows(Box::new(follower))
    }

    /// The lowest epoch that is still accepted.
    fn promised(&self) -> Epoch {
        match self {
            Self::Follows(follower) => follower.promised(),
            Self::Leads(led) => led.epoch(),
        }
    }
}

/// The replicas of all partitions during one incarnation.
pub(super) struct ReplicaManager {
    me: NodeId,
    clock: Arc<dyn Clock>,
    service: Arc<dyn Service>,
    supervisor: Supervisor,
    bounds: Bounds,
    context: Arc<ReplicationContext>,
    slots: Vec<Mutex<ReplicaSlot>>,
    /// The service's eviction count at the start of each incoming full sync.
    evictions_at_sync_start: Mutex<HashMap<PartitionId, u64>>,
    /// Set while draining, to stop replicas from being dropped.
    retains_replicas: AtomicBool,
    /// Set when the incarnation ends.
    closed: AtomicBool,
    /// Replica sets received before this node started leading the partition.
    pending_sets: Mutex<HashMap<PartitionId, (OpId, Epoch, CopySet)>>,
    /// Replicas restored from disk that no owner has since updated or moved on from. A last resort if no other replica
    /// survives.
    restored: Mutex<BTreeSet<PartitionId>>,
    /// The write-ahead log, if enabled.
    wal: Option<Arc<Wal>>,
    facts: Arc<RingFacts>,
}

/// The source of a partition's state when ownership begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InitialState {
    /// No previous state exists.
    None,
    /// The local replica.
    Replica,
    /// A transfer from the previous owner, which the service receives afterwards.
    Transferred,
}

impl ReplicaManager {
    /// Starts with the retained replicas. All other partitions are empty.
    pub(super) fn new(
        parts: &NodeParts,
        me: NodeId,
        partitions: PartitionCount,
        supervisor: Supervisor,
        (inputs, events): (mpsc::Sender<Input>, EventSender),
        (kept, disk_log): (RetainedReplicas, Option<Arc<Wal>>),
    ) -> Arc<Self> {
        let memory_bytes = parts.service.memory().map_or(u64::MAX, |memory| memory.bound_bytes);
        let bounds = bounds(&parts.timing, parts.returning.delay, parts.bus.max_payload(), partitions)
            .within(memory_bytes, partitions);
        let tools = Arc::new(ReplicationContext {
            ring: parts.ring.clone(),
            bus: Arc::clone(&parts.bus),
            service: Arc::clone(&parts.service),
            clock: Arc::clone(&parts.clock),
            inputs,
            events,
            response_timeout: bounds.silent_after / 2,
            chunk_timeout: parts.timing.lease / 2,
            full_sync_permits: Semaphore::new(parts.copying.parallel),
            rate_limiter: SyncRateLimiter::new(parts.copying.bytes_per_second, Arc::clone(&parts.clock)),
            copied_bytes: AtomicU64::new(0),
            difference_bytes: AtomicU64::new(0),
            write_rate: Default::default(),
            absent: LogBudget::new(parts.returning.max_bytes),
        });
        let left = if kept.is_from_files() { kept.partitions() } else { BTreeSet::new() };
        let mut kept = kept.followers;
        let follower = |partition| kept.remove(&partition).unwrap_or_else(|| Follower::new(Epoch::ZERO, bounds));
        let slots = partitions.ids().map(follower).map(|follower| Mutex::new(ReplicaSlot::follows(follower))).collect();
        Arc::new(Self {
            me,
            clock: Arc::clone(&parts.clock),
            service: Arc::clone(&parts.service),
            supervisor,
            bounds,
            context: tools,
            slots,
            evictions_at_sync_start: Mutex::default(),
            retains_replicas: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            pending_sets: Mutex::default(),
            restored: Mutex::new(left),
            wal: disk_log,
            facts: Arc::default(),
        })
    }

    pub(super) fn facts(&self) -> &RingFacts {
        &self.facts
    }

    /// The replica's epoch and position. `None` if it is incomplete or may contain parts of later writes.
    fn position(&self, partition: PartitionId) -> Option<(Epoch, Version)> {
        match &*self.slot(partition)? {
            ReplicaSlot::Follows(follower) if follower.is_sharp() => Some((follower.promised(), follower.at()?)),
            ReplicaSlot::Follows(_) => None,
            ReplicaSlot::Leads(led) => Some((led.epoch(), led.tail()?)),
        }
    }

    fn slot(&self, partition: PartitionId) -> Option<MutexGuard<'_, ReplicaSlot>> {
        let slot = self.slots.get(partition.index())?.lock().unwrap_or_else(PoisonError::into_inner);
        // Checked under the lock: earlier holders' changes are included in what `close` retains, and later callers
        // change nothing.
        (!self.closed.load(atomic::Ordering::SeqCst)).then_some(slot)
    }

    /// Starts leading the partition, and returns the handle that receives the service's writes.
    ///
    /// # Errors
    ///
    /// Fails if the local replica follows a newer epoch, if the state must come from the local replica and that is
    /// incomplete, or if the service panics while clearing the partition.
    pub(super) fn lead(&self, grant: &Grant, initial_state: InitialState) -> Result<Arc<LeaderHandle>, String> {
        let (partition, epoch) = (grant.partition, grant.epoch());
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
        let former = std::mem::replace(&mut *slot, ReplicaSlot::follows(Follower::new(epoch, self.bounds)));
        let leader = match (initial_state, former) {
            (InitialState::None | InitialState::Transferred, former) => {
                end(former);
                // Do not start from leftover data.
                catch_panic_sync(|| self.service.clear(partition))?;
                if let Some(disk_log) = &self.wal {
                    disk_log.log_dropped(partition);
                }
                // Start at a position unique to this epoch: transferred data precedes it, and no other replica can be
                // at it.
                let begins_at = Version { epoch, sequence: 0 };
                let mut leader = Leader::new(epoch, Log::starting_at(begins_at, self.bounds.log_bytes), self.bounds);
                // No offline replica can resume from this position, so retain no writes for one.
                leader.forget_absent();
                leader
            }
            (InitialState::Replica, ReplicaSlot::Follows(follower)) => {
                follower.into_leader(epoch).ok_or_else(|| {
                    format!("this node's replica of partition {partition} is incomplete, or a newer epoch exists")
                })?
            }
            (InitialState::Replica, ReplicaSlot::Leads(led)) => match self.end_ownership(&led) {
                // Keep the whole log, so that lagging members can resume from their positions.
                Some(leader) => {
                    let (log, bounds) = leader.into_log();
                    Leader::new(epoch, log, bounds)
                }
                None => return Err(format!("this node no longer has its previous data for partition {partition}")),
            },
        };
        let led = LeaderHandle::new(grant.clone(), leader);
        led.set_facts(Arc::clone(&self.facts));
        if let Some(disk_log) = &self.wal {
            if initial_state == InitialState::None {
                disk_log.log_empty(partition, epoch, Version { epoch, sequence: 0 });
            }
            led.set_wal(Arc::clone(disk_log));
        }
        *slot = ReplicaSlot::Leads(Arc::clone(&led));
        drop(slot);
        if let Some((op, _, set)) = self.pending_sets().remove(&partition).filter(|(_, of, _)| *of == epoch) {
            led.set(op, &set, &self.me);
        }
        let (driven, tools) = (Arc::clone(&led), Arc::clone(&self.context));
        self.supervisor.spawn(async move {
            if let Err(panic) = catch_panic(drive::drive(driven, Arc::clone(&tools))).await {
                let why = format!("replication of partition {partition} stopped: {panic}");
                let _ = tools.inputs.send(Input::GiveUp(why)).await;
            }
        });
        Ok(led)
    }

    /// Clears the partition in the service. A panic is only logged: leftover data is never read, and is cleared again
    /// before a full sync.
    fn clear(&self, partition: PartitionId) {
        if let Err(error) = catch_panic_sync(|| self.service.clear(partition)) {
            tracing::error!(%partition, %error, "the service could not clear a partition");
        }
        if let Some(disk_log) = &self.wal {
            disk_log.log_dropped(partition);
        }
    }

    /// The partition's handle, if this node leads it at `epoch`.
    pub(super) fn leader(&self, partition: PartitionId, epoch: Epoch) -> Option<Arc<LeaderHandle>> {
        match &*self.slot(partition)? {
            ReplicaSlot::Leads(led) if led.epoch() == epoch => Some(Arc::clone(led)),
            _ => None,
        }
    }

    /// Progress of the last full sync from this node, as owner, to `node`.
    pub(super) fn full_sync_progress(&self, partition: PartitionId, node: &NodeName) -> Option<FullSyncProgress> {
        match &*self.slot(partition)? {
            ReplicaSlot::Leads(led) => led.full_sync_progress_by_name(node),
            ReplicaSlot::Follows(_) => None,
        }
    }

    /// The nodes that evicted entries during a full sync of this partition from this node.
    pub(super) fn memory_shortages(&self, partition: PartitionId) -> Vec<(NodeName, FullSyncProgress)> {
        match self.slot(partition).as_deref() {
            Some(ReplicaSlot::Leads(led)) => led.memory_shortages(),
            _ => Vec::new(),
        }
    }

    /// Total full-sync bytes sent to other nodes.
    pub(super) fn copied_bytes(&self) -> u64 {
        self.context.copied_bytes.load(atomic::Ordering::Relaxed)
    }

    /// Total bytes of missed writes sent to nodes outside the in-sync set.
    pub(super) fn difference_bytes(&self) -> u64 {
        self.context.difference_bytes.load(atomic::Ordering::Relaxed)
    }

    /// Sets the replica set of an owned partition.
    pub(super) fn replicate(&self, op: OpId, partition: PartitionId, epoch: Epoch, set: CopySet) {
        match self.leader(partition, epoch) {
            Some(led) => led.set(op, &set, &self.me),
            // Ownership is about to begin; `lead` applies the set.
            None => _ = self.pending_sets().insert(partition, (op, epoch, set)),
        }
    }

    fn pending_sets(&self) -> MutexGuard<'_, HashMap<PartitionId, (OpId, Epoch, CopySet)>> {
        self.pending_sets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Steps down in favour of the owner at `epoch`, keeping the local data as a replica.
    pub(super) fn follow(&self, partition: PartitionId, epoch: Epoch) {
        let Some(mut slot) = self.slot(partition) else { return };
        if let ReplicaSlot::Leads(led) = &*slot
            && led.epoch() < epoch
        {
            *slot = ReplicaSlot::follows(self.step_down(led));
        }
    }

    fn step_down(&self, led: &LeaderHandle) -> Follower {
        match self.end_ownership(led) {
            Some(leader) => Follower::from_leader(led.epoch(), leader),
            None => Follower::new(led.epoch(), self.bounds),
        }
    }

    /// Ends ownership and turns the service's data into a replica. Returns `None` if no usable data remains.
    ///
    /// The service is notified even if this node is also the next owner. It may have missed an epoch, because `on_own`
    /// can fail, and would otherwise consider its data stale.
    fn end_ownership(&self, led: &LeaderHandle) -> Option<Leader> {
        let partition = led.partition();
        let follows = catch_panic_sync(|| self.service.follow(partition));
        let leader = led.end();
        if let Err(error) = follows {
            tracing::warn!(
                %partition, %error,
                "the service could not turn the released partition into a replica; dropping its data"
            );
            self.clear(partition);
            return None;
        }
        leader
    }

    /// Drops the local data so that this node starts empty. `known` is the latest known owner epoch.
    pub(super) fn drop_replica(&self, partition: PartitionId, known: Epoch) {
        // A replica restored from disk is kept, as it may be the only data left.
        if let Some(mut slot) = self.slot(partition).filter(|slot| !self.is_restored(partition, slot)) {
            self.reset_slot(partition, &mut slot, known);
        }
    }

    /// Resets the slot and clears the service under the same lock. Clearing later could erase a full sync that had
    /// started since.
    fn reset_slot(&self, partition: PartitionId, slot: &mut ReplicaSlot, known: Epoch) {
        let left = match slot {
            ReplicaSlot::Follows(follower) => {
                self.context.absent.set_follower_bytes(partition, 0);
                follower.let_go(known)
            }
            ReplicaSlot::Leads(led) => Follower::new(led.epoch().max(known), self.bounds),
        };
        end(std::mem::replace(slot, ReplicaSlot::follows(left)));
        self.clear(partition);
    }

    /// Whether the local replica is consistent and exactly at `version`.
    pub(super) fn is_at(&self, partition: PartitionId, version: Version) -> bool {
        self.slot(partition).is_some_and(|slot| match &*slot {
            ReplicaSlot::Follows(follower) => follower.is_sharp() && follower.at() == Some(version),
            ReplicaSlot::Leads(_) => false,
        })
    }

    /// Handles a replication request from another node. The service has applied the request when this returns.
    pub(super) fn handle_request(&self, partition: PartitionId, request: Ask) -> WireResponse {
        let (begins, ends) = (matches!(request, Ask::CopyBegin { .. }), matches!(request, Ask::CopyEnd { .. }));
        let response = self.respond(partition, request);
        let short = match &response {
            Told::Accepted if begins => self.record_sync_start(partition),
            Told::At(_) if ends => self.shortage(partition),
            _ => None,
        };
        WireResponse { response, shortage: short }
    }

    /// Records the eviction count at the start of a full sync. A duplicate `CopyBegin` does not reset it.
    fn record_sync_start(&self, partition: PartitionId) -> Option<MemoryShortage> {
        let evicted = self.service.memory()?.evicted;
        self.evictions_at_sync_start.lock().unwrap_or_else(PoisonError::into_inner).entry(partition).or_insert(evicted);
        None
    }

    /// The evictions since the full sync began, if any.
    fn shortage(&self, partition: PartitionId) -> Option<MemoryShortage> {
        let memory = self.service.memory()?;
        let before = *self.evictions_at_sync_start.lock().unwrap_or_else(PoisonError::into_inner).get(&partition)?;
        let evicted = memory.evicted.saturating_sub(before);
        (evicted > 0).then_some(MemoryShortage { evicted, bound_bytes: memory.bound_bytes })
    }

    fn respond(&self, partition: PartitionId, request: Ask) -> Told {
        let Some(mut slot) = self.slot(partition) else {
            return Told::Refused(format!("there is no partition {partition}"));
        };
        if let ReplicaSlot::Leads(led) = &*slot {
            if let Ask::Leave { epoch, node } = &request
                && *epoch == led.epoch()
            {
                return if led.is_without(node) {
                    Told::Accepted
                } else {
                    Told::Refused("the owner still needs this replica in the in-sync set".to_owned())
                };
            }
            if request.epoch() <= led.epoch() {
                return led.respond(&request).unwrap_or(Told::Stale { promised: led.epoch() });
            }
            // Another node has claimed the partition, so ownership has ended even if this node has not seen the claim
            // yet.
            *slot = ReplicaSlot::follows(self.step_down(led));
        }
        if matches!(request, Ask::Append { .. } | Ask::CopyBegin { .. }) {
            self.restored().remove(&partition);
        }
        let ReplicaSlot::Follows(follower) = &mut *slot else { return Told::Elsewhere { at: None } };
        let (apply, response) = follower.ask(self.clock.now(), request);
        self.context.absent.set_follower_bytes(partition, follower.memory_bytes());
        match self.apply(partition, apply) {
            Ok(()) => response,
            Err(error) => {
                tracing::warn!(%partition, %error, "failed to update a replica; it needs a full sync");
                self.clear(partition);
                follower.failed()
            }
        }
    }
}

fn end(slot: ReplicaSlot) {
    if let ReplicaSlot::Leads(led) = slot {
        led.end();
    }
}

fn bounds(timing: &Timing, return_delay: Duration, max_payload_bytes: usize, partitions: PartitionCount) -> Bounds {
    let partitions = usize::from(partitions.get());
    Bounds {
        // Leave room for framing. A single write always fits, because the request that carried it did.
        batch_max_bytes: BATCH_BYTES.min(max_payload_bytes / 2),
        log_bytes: LOG_BYTES.min(ALL_LOG_BYTES / partitions),
        pinned_max_bytes: PINNED_BYTES.min(ALL_PINNED_BYTES / partitions),
        held_max_bytes: REORDER_BUFFER_BYTES,
        silent_after: timing.lease / 4,
        resend_after: Duration::from_millis(20).min(timing.lease / 60),
        copy_pause: Duration::from_millis(250),
        copy_pause_max: Duration::from_secs(15),
        return_delay,
    }
}
