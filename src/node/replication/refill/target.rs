//! The target's side of a refill: passes each message to the service, together with the replica's position.

use std::time::Duration;

use crate::node::base::catch_panic_sync;
use crate::node::replication::manager::{ReplicaManager, ReplicaSlot};
use crate::node::replication::wire::{RefillMessage, RefillResponse};
use crate::service::RefillPosition;

pub(in crate::node) fn handle_refill(replicas: &ReplicaManager, message: &RefillMessage) -> RefillResponse {
    const NOT_IN_SYNC: &str = "the target's replica is not in sync with this owner";

    // It would reject the offer, after it has evicted entries that it is about to save.
    if replicas.retains_replicas() {
        return Err("the target is draining".to_owned());
    }

    let hooks = replicas.service.builtin_hooks().memory.ok_or("the target's service has no memory limit")?;
    let slot = replicas.slot(message.partition).ok_or(NOT_IN_SYNC)?;
    let ReplicaSlot::Follows(follower) = &*slot else { return Err(NOT_IN_SYNC.to_owned()) };

    if !follower.is_consistent() || follower.promised() != message.epoch {
        return Err(NOT_IN_SYNC.to_owned());
    }

    let replica_at = follower.at().ok_or(NOT_IN_SYNC)?;
    let position = RefillPosition { owner_at: message.tail, replica_at };
    let age = Duration::from_millis(message.age_ms.into());
    let apply = || hooks.apply_refill(message.partition, position, &message.body, age);
    let applied = catch_panic_sync(apply)?.map_err(|error| error.to_string())?;

    if applied.needs_checkpoint
        && let Some(wal) = &replicas.wal
    {
        wal.request_checkpoint(message.partition);
    }

    Ok(applied.response)
}
