//! Manages this node's replicas: leads the partitions that it owns, and follows those owned by other nodes.
//!
//! Inputs are the ring state machine's decisions (owners and replica sets) and requests from other nodes. Outputs are
//! updates to the service, messages to other nodes, and reports to the state machine about replicas that have caught up
//! or gone silent. The protocol rules are in [`crate::replica`]; this module provides their tasks and I/O.
//!
//! A partition's role changes only under the lock of its `ReplicaSlot`. Start at `manager`, then `replicator` for the
//! owner's side and `follower` for the other.
//!
//! The *leader* is the owner's side of a partition's replication, and a *follower* is any other node's side. The
//! *members* are the in-sync set, and the *replica set* is the members and the learners. A write is *committed* once
//! every member has it. A follower *promises* an epoch by rejecting all earlier ones from then on. The *tail* is the
//! version of the leader's last write.

mod answers;
mod clock_exchange;
mod context;
mod disk_sync;
mod flow;
mod follower;
mod full_sync;
mod leader;
mod log_budget;
mod manager;
mod progress;
mod rate_limit;
mod read_reports;
mod reads;
mod recovery;
mod refill;
mod replicator;
mod ring_facts;
mod step_queue;
mod takeover;
#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests;
mod traces;
mod unassigned;
mod waiters;
mod wire;

pub(super) use clock_exchange::learn_clocks;
pub(super) use context::DISK_SYNC_TIMEOUT;
pub(super) use leader::{LeaderChangeLog, LeaderHandle};
pub(super) use manager::{InitialState, ReplicaManager};
pub(super) use progress::{FullSyncProgress, MemoryShortage};
pub(super) use reads::ReplicaReads;
pub(super) use recovery::handle_recovery_request;
pub(super) use refill::{handle_refill, run_refill};
pub(super) use takeover::{TakeoverError, recover};
pub(super) use traces::replica_spans;
pub(super) use unassigned::DropDecision;
pub(super) use wire::{
    HandoffHeader, RecoveryRequest, ReplicationMessage, decode_message, encode_group_response, encode_refill,
    encode_response, is_disk_sync_request,
};
