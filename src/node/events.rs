//! Publishes the node's events to the log and to a bounded broadcast channel.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::broadcast;

use crate::ring::{Event, MemberChange, ReservationEnd};
use crate::types::{NodeName, RingName};

/// Events buffered per subscriber. A subscriber that falls further behind loses the oldest, and receives their count.
const CAPACITY: usize = 1024;

/// Full syncs below both thresholds are logged at debug level, because dozens run when a node joins.
const LARGE_FULL_SYNC_BYTES: u64 = 1_000_000;
const LONG_FULL_SYNC: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct EventSender {
    ring: RingName,
    node: NodeName,
    sender: broadcast::Sender<Arc<Event>>,
}

impl EventSender {
    pub(super) fn new(ring: RingName, node: NodeName) -> Self {
        Self { ring, node, sender: broadcast::channel(CAPACITY).0 }
    }

    /// Logs the event and sends it to all subscribers.
    pub(super) fn emit(&self, event: Event) {
        log(&self.ring, &self.node, &event);
        // Having no subscribers is not an error.
        let _ = self.sender.send(Arc::new(event));
    }

    /// Subscribes to future events.
    pub(super) fn subscribe(&self) -> broadcast::Receiver<Arc<Event>> {
        self.sender.subscribe()
    }
}

/// Logs one line per event. Routine per-partition events use debug level because they come in bursts.
fn log(ring: &RingName, node: &NodeName, event: &Event) {
    match event {
        Event::LeaseAcquired { incarnation } => tracing::info!(%node, %incarnation, "lease acquired"),
        Event::LeaseWaiting { at_most } => {
            tracing::info!(
                %node, ?at_most,
                "a previous incarnation of this node holds the name; waiting for its lease to expire"
            );
        }
        Event::Suspended => {
            tracing::warn!(
                %node,
                "suspended: no heartbeat was acknowledged for 3/4 of a lease; serving only requests that all in-sync \
                 replicas confirm"
            );
        }
        Event::Resumed { after } => tracing::info!(
            %node, ?after,
            "resumed: the lease was renewed before this node was evicted"
        ),
        Event::LeaseLost { reason } => tracing::warn!(
            %node, reason,
            "lease lost: this node no longer owns any partitions"
        ),
        Event::Evicted { node: peer, silent } => {
            tracing::warn!(%node, evicted = %peer, ?silent, "evicted an unresponsive node")
        }
        Event::Member { node: peer, change } => {
            let change = match change {
                MemberChange::Joined => "joined",
                MemberChange::Draining => "is draining",
                MemberChange::Gone => "removed",
            };

            tracing::info!(%node, member = %peer, "member {change}");
        }
        Event::PlacesKept { node: peer, places, within } => {
            tracing::info!(
                %node, away = %peer, places, ?within,
                "reserving the offline node's replica assignments until it returns"
            );
        }
        Event::PlacesEnded { node: peer, end: ReservationEnd::Returned } => {
            tracing::info!(%node, back = %peer, "node returned to its reserved replica assignments");
        }
        Event::PlacesEnded { node: peer, end: ReservationEnd::GivenUp } => {
            tracing::info!(
                %node, away = %peer,
                "the offline node's replica assignments are no longer reserved; reassigning them"
            );
        }
        Event::Coordinating(true) => tracing::info!(%node, "this node is now the coordinator"),
        Event::Coordinating(false) => tracing::info!(%node, "another node is now the coordinator"),
        Event::Planned { version, members, moves } => tracing::info!(%node, version, members, moves, "plan written"),
        Event::Config { paused, cordoned, pins } => {
            let cordoned: Vec<&str> = cordoned.iter().map(NodeName::as_str).collect();
            tracing::info!(
                %node, paused, cordoned = cordoned.join(","), pins = pins.len(),
                "ring configuration in effect"
            );
        }
        Event::ConfigRefused { reason } => {
            tracing::warn!(%node, reason, "invalid ring configuration; the last valid one stays in effect");
        }
        Event::PlanFailed { reason } => tracing::error!(%node, reason, "failed to compute a plan"),
        Event::Owned { partition, epoch, origin } => tracing::debug!(%node, %partition, %epoch, ?origin, "owned"),
        Event::Released { partition, epoch, why } => tracing::debug!(%node, %partition, %epoch, ?why, "released"),
        Event::MoveStarted { partition, to } => tracing::debug!(%node, %partition, %to, "move started"),
        Event::MoveFinished { partition, to, pause, bytes } => {
            tracing::debug!(%node, %partition, %to, ?pause, bytes, "move finished");
        }
        Event::MoveAbandoned { partition, to, reason, pause } => {
            tracing::warn!(%node, %partition, %to, reason, ?pause, "move abandoned; it will be retried");
        }
        Event::ReplicaAdded { partition, node: replica } => {
            tracing::debug!(%node, %partition, %replica, "replica in sync");
        }
        Event::ReplicaRemoved { partition, node: replica, why } => {
            tracing::debug!(%node, %partition, %replica, ?why, "replica no longer in sync");
        }
        Event::CopyStarted { partition, to, of_bytes } => {
            if of_bytes.is_some_and(|bytes| bytes >= LARGE_FULL_SYNC_BYTES) {
                tracing::info!(%node, %partition, %to, ?of_bytes, "full sync started");
            } else {
                tracing::debug!(%node, %partition, %to, ?of_bytes, "full sync started");
            }
        }
        Event::CopyProgress { partition, to, bytes, of_bytes, bytes_per_second, remaining } => {
            tracing::info!(
                %node, %partition, %to, bytes, ?of_bytes, ?bytes_per_second, ?remaining,
                "full sync in progress"
            );
        }
        Event::CopyDone { partition, to, bytes, took } => {
            if *bytes >= LARGE_FULL_SYNC_BYTES || *took >= LONG_FULL_SYNC {
                tracing::info!(%node, %partition, %to, bytes, ?took, "full sync finished");
            } else {
                tracing::debug!(%node, %partition, %to, bytes, ?took, "full sync finished");
            }
        }
        Event::CopyFailed { partition, to, bytes, reason } => {
            tracing::info!(%node, %partition, %to, bytes, reason, "full sync abandoned");
        }
        Event::CopyShort { partition, to, evicted, wanted_bytes, bound_bytes } => {
            tracing::warn!(
                %node, %partition, %to, evicted, wanted_bytes, bound_bytes,
                "the replica's node is short of memory and evicted live entries during the full sync; give that node \
                 more --memory"
            );
        }
        Event::Recovering { partition } => tracing::debug!(
            %node, %partition,
            "taking over the partition; recovering its state from replicas"
        ),
        Event::RecoveryFailed { partition, reason } => {
            tracing::error!(
                %node, %partition, reason,
                "cannot recover the partition from this node's replica; releasing it"
            );
        }
        Event::Lost { partition, accepted: true } => {
            tracing::error!(%node, %partition, "no replica survived: the partition starts empty");
        }
        Event::Lost { partition, accepted: false } => {
            tracing::error!(
                %node, %partition,
                "no replica survived: the partition is unavailable until a node returns with its files; follow the \
                 advice of '{}'",
                ring.command("status")
            );
        }
        Event::StartsEmptyLater { partition, after } => {
            tracing::error!(
                %node, %partition, ?after,
                "no replica is reachable: unless one returns within this delay, the on-loss policy applies"
            );
        }
        Event::FormerSets { missing, after } => {
            let missing = missing.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
            let missing = if missing.is_empty() { "unknown: no running node has the last plan" } else { &missing };
            tracing::warn!(
                %node, missing, ?after,
                "ring metadata was lost or rolled back; planning is paused until the missing nodes return or this \
                 delay has passed"
            );
        }
        Event::HookFailed { hook, partitions, reason } => {
            tracing::warn!(%node, hook, partitions = %format_partitions(partitions), reason, "hook failed");
        }
        Event::HookSlow { hook, partitions, running } => {
            tracing::warn!(%node, hook, partitions = %format_partitions(partitions), ?running, "hook is slow");
        }
        Event::HookHung { hook, partitions, limit } => {
            tracing::error!(
                %node, hook, partitions = %format_partitions(partitions), ?limit,
                "hook timed out: giving up the lease"
            );
        }
        Event::AlertRaised { alert, detail } => tracing::warn!(%node, alert = alert.name(), detail, "alert raised"),
        Event::AlertResolved { alert, after } => tracing::info!(%node, alert = alert.name(), ?after, "alert resolved"),
        Event::Draining => tracing::info!(%node, "draining"),
        Event::Left => tracing::info!(%node, "left the ring"),
        Event::TaskRestarted { task, reason, restarts } => {
            tracing::warn!(%node, task, reason, restarts, "background task restarted");
        }
    }
}

/// Lists the first few partitions, and counts the rest.
fn format_partitions(partitions: &[crate::types::PartitionId]) -> String {
    const MAX_LISTED: usize = 8;

    let listed: Vec<String> = partitions.iter().take(MAX_LISTED).map(ToString::to_string).collect();
    let omitted = partitions.len().saturating_sub(MAX_LISTED);
    if omitted == 0 { listed.join(",") } else { format!("{} and {omitted} more", listed.join(",")) }
}
