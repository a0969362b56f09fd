//! A replica's side of a takeover or a full sync in a stateful ring: it reports how far it can be trusted, and saves
//! and loads its fallback. See `persistence::fallback` and `persistence::rebooted`.

use std::sync::Arc;

use bytes::Bytes;

use super::manager::{ReplicaManager, ReplicaSlot};
use super::wire::{RecoveryRequest, RecoveryResponse, encode_recovery};
use crate::node::base::catch_panic_sync;
use crate::node::persistence::{FallbackStore, Wal};
use crate::replica::{ReplicationRequest, ReplicationResponse};
use crate::types::{Epoch, PartitionId};

/// Returns the encoded response. May wait for the disk.
pub(in crate::node) async fn handle_recovery_request(
    replicas: &Arc<ReplicaManager>,
    request: RecoveryRequest,
) -> Option<Bytes> {
    let response = match request {
        RecoveryRequest::Promise { partition, epoch, has_rebooted } => {
            promise(replicas, partition, epoch, has_rebooted).await
        }
        RecoveryRequest::SaveFallback { partition } => save_fallback(replicas, partition),
        RecoveryRequest::ReadClocks => {
            RecoveryResponse::Clocks(replicas.wal.as_ref().map(|wal| wal.boot_clocks().readings()).unwrap_or_default())
        }
    };

    encode_recovery(&response).ok()
}

async fn promise(
    replicas: &Arc<ReplicaManager>,
    partition: PartitionId,
    epoch: Epoch,
    owner_has_rebooted: bool,
) -> RecoveryResponse {
    // This comes first, so that the previous owner cannot erase the fallback again.
    replicas.respond(partition, ReplicationRequest::Promise { epoch });
    restore_fallback(replicas, partition, epoch).await;

    let ReplicationResponse::Promised { at: version } =
        replicas.respond(partition, ReplicationRequest::Promise { epoch })
    else {
        return RecoveryResponse::NotDone;
    };

    if owner_has_rebooted {
        replicas.trust_owner(partition, epoch);
    }

    let has_rebooted = replicas.has_rebooted(partition);
    let is_from_fallback = replicas.is_from_fallback(partition);

    RecoveryResponse::Promised { version, has_rebooted, is_from_fallback }
}

fn save_fallback(replicas: &ReplicaManager, partition: PartitionId) -> RecoveryResponse {
    let replica = replicas.wal.as_ref().zip(replicas.position(partition));
    let is_saved = replica.is_none_or(|(wal, (_, version))| FallbackStore { wal }.save(partition, version));

    if is_saved { RecoveryResponse::Saved } else { RecoveryResponse::NotDone }
}

/// Loads the fallback, if a takeover at `epoch` has interrupted a full sync. The replica must have promised.
pub(super) async fn restore_fallback(replicas: &Arc<ReplicaManager>, partition: PartitionId, epoch: Epoch) {
    let Some(wal) = replicas.wal.clone().filter(|wal| FallbackStore { wal }.contains(partition)) else { return };
    if replicas.position(partition).is_some() {
        return;
    }

    let manager = Arc::clone(replicas);
    let load = move || load_fallback(&manager, &wal, partition, epoch);
    let result = replicas.parts.process.run_blocking(load).await.map_err(|error| error.to_string());

    if let Err(error) = result.and_then(|result| result) {
        tracing::warn!(%partition, %error, "cannot load the replica that was saved before its full sync");
    }
}

/// Blocks, but not while it holds the slot's lock.
fn load_fallback(replicas: &ReplicaManager, wal: &Wal, partition: PartitionId, epoch: Epoch) -> Result<(), String> {
    let fallbacks = FallbackStore { wal };
    let Some(content) = fallbacks.read(partition).map_err(|error| error.to_string())? else { return Ok(()) };

    let Some(mut slot) = replicas.slot(partition) else { return Ok(()) };
    let ReplicaSlot::Follows(follower) = &mut *slot else { return Ok(()) };
    if follower.promised() != epoch || follower.is_consistent() {
        return Ok(());
    }

    let load = || fallbacks.load(&replicas.parts, replicas.bounds, partition, &content);
    let loaded = catch_panic_sync(load).and_then(|loaded| loaded);

    **follower = loaded.inspect_err(|_| replicas.clear(partition))?;
    follower.promise(epoch);
    replicas.loaded_fallbacks().insert(partition, epoch);

    tracing::info!(%partition, "loaded the replica that was saved before its full sync");
    Ok(())
}
