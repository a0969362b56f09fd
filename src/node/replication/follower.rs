//! Handles replication requests from other nodes, and applies their data to the service and the write-ahead log.
//!
//! Start at `ReplicaManager::handle_request`.

use bytes::Bytes;
use futures::future::BoxFuture;

use super::context::DISK_SYNC_TIMEOUT;
use super::disk_sync::NO_LOG;
use super::manager::{ReplicaManager, ReplicaSlot};
use super::progress::MemoryShortage;
use super::wire::{DurabilityResponse, WireResponse, changes_in, encode_durability};
use crate::node::base::catch_panic_sync;
use crate::replica::{Apply, Follower, ReplicationRequest, ReplicationResponse};
use crate::service::{BoxError, Memory};
use crate::types::{PartitionId, Time, Version};

impl ReplicaManager {
    /// Records the size of a replication message, which shows how busy the other nodes' links are.
    pub(in crate::node) fn record_received(&self, now: Time, bytes: usize) {
        self.context.peers.record_received(now, bytes);
    }

    /// Handles a replication request from another node. The service has applied the request when this returns.
    pub(in crate::node) fn handle_request(&self, partition: PartitionId, request: ReplicationRequest) -> WireResponse {
        let is_sync_start = matches!(request, ReplicationRequest::CopyBegin { .. });
        let is_sync_end = matches!(request, ReplicationRequest::CopyEnd { .. });

        // A takeover without `RecoveryTerms` does not compare clocks.
        if let ReplicationRequest::Promise { epoch } = request {
            self.trust_owner(partition, epoch);
        }

        let response = self.respond(partition, request);

        let shortage = match &response {
            ReplicationResponse::Accepted if is_sync_start => {
                self.record_sync_start(partition);
                None
            }
            ReplicationResponse::At(_) if is_sync_end => self.shortage(partition),
            _ => None,
        };

        WireResponse { response, shortage }
    }

    /// Handles the appends of several partitions. Each has its own outcome.
    pub(in crate::node) fn handle_group(
        &self,
        appends: Vec<(PartitionId, ReplicationRequest)>,
    ) -> Vec<ReplicationResponse> {
        if let Some(hooks) = self.service.builtin_hooks().fast_path {
            let mut bodies = appends
                .iter()
                .flat_map(|(partition, request)| changes_in(request).iter().map(|change| (*partition, &*change.body)));

            hooks.prefetch_changes(&mut bodies);
        }

        appends.into_iter().map(|(partition, request)| self.respond(partition, request)).collect()
    }

    /// Completes when the write-ahead log has the requests handled so far. `None` if there is nothing to wait for.
    pub(in crate::node) fn logged(&self) -> Option<BoxFuture<'static, ()>> {
        self.wal.as_ref().and_then(|wal| wal.written(wal.last_ticket()))
    }

    /// Like `logged`, but the requests must also survive a power failure. Never completes while the disk is stalled.
    pub(in crate::node) fn synced(&self) -> Option<BoxFuture<'static, ()>> {
        let wal = self.wal.clone()?;
        Some(Box::pin(async move { wal.synced().await }))
    }

    /// Makes the replicas durable up to `versions`, and returns the encoded response. `None` if the disk is stalled.
    pub(in crate::node) async fn handle_durability_request(
        &self,
        versions: &[(PartitionId, Version)],
    ) -> Option<Bytes> {
        let response = tokio::time::timeout(DISK_SYNC_TIMEOUT, self.make_durable(versions)).await.ok()?;
        encode_durability(&response).ok()
    }

    async fn make_durable(&self, versions: &[(PartitionId, Version)]) -> DurabilityResponse {
        let Some((wal, disk_syncs)) = self.wal.as_ref().zip(self.disk_syncs.as_ref()) else {
            return Err(NO_LOG.to_owned());
        };

        disk_syncs.mark_in_use();

        // The epoch is not checked. The versions are committed, so they remain valid after a handoff.
        let has_version = |(partition, version): &(PartitionId, Version)| {
            self.position(*partition).is_some_and(|(_, at)| at >= *version)
        };
        let is_logged = Vec::from_iter(versions.iter().map(has_version));

        let partitions = Vec::from_iter(versions.iter().map(|(partition, _)| *partition));
        let is_saved = wal.make_durable(&partitions).await?;

        Ok(is_logged.into_iter().zip(is_saved).map(|(is_logged, is_saved)| is_logged && is_saved).collect())
    }

    /// Records the eviction count at the start of a full sync. A duplicate `CopyBegin` does not reset it.
    fn record_sync_start(&self, partition: PartitionId) {
        let Some(evicted) = self.service_memory().map(|memory| memory.evicted) else { return };
        self.evictions_at_sync_start.lock().entry(partition).or_insert(evicted);
    }

    /// A panic counts as having no limit. It must not end the task that reads all messages to this node.
    fn service_memory(&self) -> Option<Memory> {
        catch_panic_sync(|| self.service.memory()).unwrap_or_default()
    }

    /// The evictions since the full sync began, if any.
    fn shortage(&self, partition: PartitionId) -> Option<MemoryShortage> {
        let memory = self.service_memory()?;
        let evicted_at_start = *self.evictions_at_sync_start.lock().get(&partition)?;
        let evicted = memory.evicted.saturating_sub(evicted_at_start);

        (evicted > 0).then_some(MemoryShortage { evicted, bound_bytes: memory.bound_bytes })
    }

    /// Passes the request to this node's leader or follower state for the partition. A request from a newer owner ends
    /// this node's ownership.
    pub(super) fn respond(&self, partition: PartitionId, request: ReplicationRequest) -> ReplicationResponse {
        let Some(mut slot) = self.slot(partition) else {
            return ReplicationResponse::Refused(format!("there is no partition {partition}"));
        };

        if let ReplicaSlot::Leads(leader) = &*slot {
            if let ReplicationRequest::Leave { epoch, node } = &request
                && *epoch == leader.epoch()
            {
                return if leader.excludes(node) {
                    ReplicationResponse::Accepted
                } else {
                    ReplicationResponse::Refused("the owner still needs this replica in the in-sync set".to_owned())
                };
            }

            if request.epoch() <= leader.epoch() {
                return leader.respond(&request).unwrap_or(ReplicationResponse::Stale { promised: leader.epoch() });
            }

            // Another node has claimed the partition, so ownership has ended even if this node has not seen the claim
            // yet.
            *slot = ReplicaSlot::follows(self.step_down(leader));
        }

        if matches!(request, ReplicationRequest::Append { .. } | ReplicationRequest::CopyBegin { .. }) {
            // An owner is updating the replica, so it is no longer a last resort restored from disk.
            self.restored().remove(&partition);
        }

        let ReplicaSlot::Follows(follower) = &mut *slot else { return ReplicationResponse::Elsewhere { at: None } };

        if let Some(response) = self.demand_full_sync(partition, follower, &request) {
            return response;
        }

        let (operations, response) = follower.handle(self.clock.now(), request);
        self.context.log_budget.set_follower_bytes(partition, follower.memory_bytes(), self.context.service.as_ref());

        match self.apply(partition, operations) {
            Ok(()) => response,
            Err(error) => {
                tracing::warn!(%partition, %error, "failed to update a replica; it needs a full sync");
                self.clear(partition);
                follower.failed()
            }
        }
    }

    /// The response to an append that must not continue the replica, because that is from an earlier boot.
    fn demand_full_sync(
        &self,
        partition: PartitionId,
        follower: &mut Follower,
        request: &ReplicationRequest,
    ) -> Option<ReplicationResponse> {
        let ReplicationRequest::Append { epoch, prev, .. } = *request else { return None };
        let rebooted = self.rebooted()?;

        if epoch < follower.promised() || rebooted.admit(partition, epoch) {
            return None;
        }

        // Report the position first. If the owner can continue from it, the files hold no write that the ring lacks.
        let version = follower.promise(epoch);
        if version != Some(prev) {
            return Some(ReplicationResponse::Elsewhere { at: version });
        }

        rebooted.mark_superseded(partition);
        Some(ReplicationResponse::Elsewhere { at: None })
    }

    /// Applies the operations in order. A panic in the service is treated as an error, so nothing is acknowledged.
    pub(super) fn apply(&self, partition: PartitionId, operations: Vec<Apply>) -> Result<(), BoxError> {
        catch_panic_sync(|| self.apply_unguarded(partition, operations))?
    }

    fn apply_unguarded(&self, partition: PartitionId, operations: Vec<Apply>) -> Result<(), BoxError> {
        for operation in operations {
            match operation {
                Apply::Clear => {
                    self.evictions_at_sync_start.lock().remove(&partition);

                    let is_superseded = self.rebooted().is_some_and(|rebooted| rebooted.remove(partition));
                    if !is_superseded {
                        self.inherited().remove(&partition);
                    }

                    self.service.clear(partition);

                    if let Some(wal) = &self.wal {
                        wal.log_full_sync_started(partition);
                    }
                }
                Apply::Changes(changes) => {
                    self.service.copy_changes(partition, &changes)?;

                    if let Some(wal) = &self.wal {
                        wal.log_changes(partition, &changes);
                    }
                }
                Apply::Chunk { body, age } => self.service.copy_chunk(partition, body, age)?,
            }
        }

        Ok(())
    }
}
