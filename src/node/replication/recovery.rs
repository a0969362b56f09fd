//! A replica's side of the recovery from disk in a stateful ring: it saves and loads its fallback, and keeps deadlines
//! from an earlier boot out of the in-sync set. See `persistence::fallback` and `persistence::rebooted`.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, PoisonError};

use bytes::Bytes;

use super::manager::{ReplicaManager, ReplicaSlot};
use super::wire::{RecoveryRequest, RecoveryResponse, encode_recovery};
use crate::node::base::catch_panic_sync;
use crate::node::persistence::{RebootedReplicas, Wal};
use crate::replica::{Follower, ReplicationRequest, ReplicationResponse};
use crate::ring::Machine;
use crate::types::{Epoch, PartitionId};

impl ReplicaManager {
    /// Returns the encoded response. May wait for the disk.
    pub(in crate::node) async fn handle_recovery_request(self: &Arc<Self>, request: RecoveryRequest) -> Option<Bytes> {
        let response = match request {
            RecoveryRequest::Promise { partition, epoch, has_rebooted } => {
                self.promise(partition, epoch, has_rebooted).await
            }
            RecoveryRequest::SaveFallback { partition } => self.save_fallback(partition),
        };

        encode_recovery(&response).ok()
    }

    async fn promise(
        self: &Arc<Self>,
        partition: PartitionId,
        epoch: Epoch,
        owner_has_rebooted: bool,
    ) -> RecoveryResponse {
        // This comes first, so that the previous owner cannot erase the fallback again.
        self.respond(partition, ReplicationRequest::Promise { epoch });
        self.restore_fallback(partition, epoch).await;

        let ReplicationResponse::Promised { at: version } =
            self.respond(partition, ReplicationRequest::Promise { epoch })
        else {
            return RecoveryResponse::NotDone;
        };

        if owner_has_rebooted {
            self.trust_owner(partition, epoch);
        }

        let has_rebooted = self.has_rebooted(partition);
        let is_from_fallback = self.is_from_fallback(partition);

        RecoveryResponse::Promised { version, has_rebooted, is_from_fallback }
    }

    fn save_fallback(&self, partition: PartitionId) -> RecoveryResponse {
        let replica = self.wal.as_ref().zip(self.position(partition));
        let is_saved = replica.is_none_or(|(wal, (_, version))| wal.save_fallback(partition, version));

        if is_saved { RecoveryResponse::Saved } else { RecoveryResponse::NotDone }
    }

    /// Loads the fallback, if a takeover at `epoch` has interrupted a full sync. The replica must have promised.
    pub(super) async fn restore_fallback(self: &Arc<Self>, partition: PartitionId, epoch: Epoch) {
        let Some(wal) = self.wal.clone().filter(|wal| wal.has_fallback(partition)) else { return };
        if self.position(partition).is_some() {
            return;
        }

        let replicas = Arc::clone(self);
        let load = move || replicas.load_fallback(&wal, partition, epoch);
        let result = self.parts.process.run_blocking(load).await.map_err(|error| error.to_string());

        if let Err(error) = result.and_then(|result| result) {
            tracing::warn!(%partition, %error, "cannot load the replica that was saved before its full sync");
        }
    }

    /// Blocks, but not while it holds the slot's lock.
    fn load_fallback(&self, wal: &Wal, partition: PartitionId, epoch: Epoch) -> Result<(), String> {
        let Some(content) = wal.read_fallback(partition).map_err(|error| error.to_string())? else { return Ok(()) };

        let Some(mut slot) = self.slot(partition) else { return Ok(()) };
        let ReplicaSlot::Follows(follower) = &mut *slot else { return Ok(()) };
        if follower.promised() != epoch || follower.is_consistent() {
            return Ok(());
        }

        let load = || wal.load_fallback(&self.parts, self.bounds, partition, &content);
        let loaded = catch_panic_sync(load).and_then(|loaded| loaded);

        **follower = loaded.inspect_err(|_| self.clear(partition))?;
        follower.promise(epoch);
        self.loaded_fallbacks().insert(partition, epoch);

        tracing::info!(%partition, "loaded the replica that was saved before its full sync");
        Ok(())
    }

    fn loaded_fallbacks(&self) -> MutexGuard<'_, BTreeMap<PartitionId, Epoch>> {
        self.from_fallback.lock().unwrap_or_else(PoisonError::into_inner)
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
        self.wal.as_ref().filter(|_| self.context.has_state).map(|wal| &wal.rebooted)
    }

    /// Whether the replica's deadlines were aged by the wall clock.
    pub(super) fn has_rebooted(&self, partition: PartitionId) -> bool {
        self.rebooted().is_some_and(|rebooted| rebooted.contains(partition))
    }

    /// Lets the owner at `epoch` continue a replica from an earlier boot.
    pub(super) fn trust_owner(&self, partition: PartitionId, epoch: Epoch) {
        self.rebooted().inspect(|rebooted| rebooted.trust(partition, epoch));
    }

    /// The response to an append that must not continue the replica, because that is from an earlier boot.
    pub(super) fn demand_full_sync(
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
}
