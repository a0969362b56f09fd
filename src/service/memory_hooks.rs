//! The private hooks of a service that evicts entries, with which a planned move keeps them.
//!
//! A replica is *complete* if it has evicted nothing that its owner may still hold. A *refill* sends the target of a
//! handoff the entries that its replica lacks. The service defines its messages, and the node carries them.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{BoxError, Grant, ServiceError};
use crate::types::{PartitionId, Version};

pub(crate) trait MemoryHooks: Sync {
    fn shortage(&self) -> Shortage;

    fn usage(&self) -> MemoryUsage;

    /// Treats the partition's entries like owned ones for this long, because this node is likely to take it over.
    fn expect_ownership(&self, partition: PartitionId, within: Duration);

    /// Undoes `expect_ownership`, because another node has taken the partition. A refill keeps its reservation.
    fn cancel_expectation(&self, partition: PartitionId);

    /// Treats the replicas of these partitions like owned ones, because they have no owner. Replaces the previous set.
    fn set_vacant(&self, partitions: &BTreeSet<PartitionId>);

    /// Starts a refill as the owner. If it `is_forced`, a target without room evicts owned entries.
    fn begin_refill(&self, grant: &Grant, is_forced: bool, max_bytes: usize) -> Result<Box<dyn Refill>, ServiceError>;

    /// Applies a message that the owner made `age` ago. It may be a duplicate.
    fn apply_refill(
        &self,
        partition: PartitionId,
        position: RefillPosition,
        message: &Bytes,
        age: Duration,
    ) -> Result<AppliedRefill, BoxError>;
}

/// Where a node lacks entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Shortage {
    /// A replica is incomplete.
    pub(crate) in_replicas: bool,
    /// It has evicted owned entries, and has had no memory to spare since.
    pub(crate) in_owned: bool,
}

/// The size of a node's entries and request IDs, and its room for them. Nodes send this to commands as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemoryUsage {
    /// The limit on owned and replicated entries together.
    pub(crate) capacity_bytes: u64,
    /// The node takes a partition only while its owned entries and all request IDs stay within this.
    pub(crate) owned_capacity_bytes: u64,
    pub(crate) held_bytes: u64,
    pub(crate) owned: Vec<(PartitionId, u64)>,
    /// The part of each size in `owned` that no replica can evict.
    pub(crate) request_id_bytes: Vec<(PartitionId, u64)>,
    /// Whether an owned partition has ever lost an entry to eviction, on any node.
    pub(crate) has_evicted: bool,
    pub(crate) has_incomplete_replica: bool,
    /// The size of a partition for which the node has recently had no room.
    pub(crate) declined_bytes: Option<u64>,
}

/// The owner's side of a refill.
pub(crate) trait Refill: Send {
    /// Takes the response to the previous message, if there was one.
    fn step(&mut self, response: Option<&[u8]>) -> Result<RefillStep, BoxError>;
}

pub(crate) enum RefillStep {
    Send(Bytes),
    Done,
    /// The target cannot hold the partition beside those that it owns.
    NoRoom,
}

/// The last writes of both sides.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RefillPosition {
    /// Read before the message was made.
    pub(crate) owner_at: Version,
    pub(crate) replica_at: Version,
}

pub(crate) struct AppliedRefill {
    pub(crate) response: Bytes,
    /// The replica has entries that its checkpoint and the write-ahead log may lack.
    pub(crate) needs_checkpoint: bool,
}
