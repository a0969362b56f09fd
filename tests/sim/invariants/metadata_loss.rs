//! Checks that data survives metadata loss: if the in-sync members stay alive, a partition's owner in the next
//! generation has every previously committed write.
//!
//! The expected entries are those committed at the time of the loss, less any removed since by owners unaware of it.
//! The expectation is dropped if a member stops, or if all members rejoin and are then evicted, which is an ordinary
//! loss of all replicas.

use std::collections::BTreeMap;

use bytes::Bytes;
use nats_ring::cache::Version;
use nats_ring::internals::testing::NodeProcess;
use nats_ring::types::PartitionId;

use super::{Held, ensure};

const OUTLIVES: &str = "what the nodes hold outlives the coordination store";

#[derive(Debug, Default)]
struct Expected {
    members: Vec<NodeProcess>,
    /// The members that have not been evicted after rejoining.
    remaining: Vec<NodeProcess>,
    entries: BTreeMap<Bytes, Version>,
}

/// The expected entries of each partition, until it has an owner again.
#[derive(Debug, Default)]
pub(super) struct Recalled {
    expected: BTreeMap<PartitionId, Expected>,
    /// Number of partitions recovered from their members' data.
    pub(super) regained: u32,
}

impl Recalled {
    /// Records that `members` held `entries` when the metadata was lost.
    pub(super) fn expect(
        &mut self,
        partition: PartitionId,
        members: Vec<NodeProcess>,
        entries: BTreeMap<Bytes, Version>,
    ) {
        // An expectation from an earlier loss still applies.
        self.expected.entry(partition).or_insert(Expected { remaining: members.clone(), members, entries });
    }

    /// Exempts an entry that an owner unaware of the loss may have removed.
    pub(super) fn may_be_gone(&mut self, partition: PartitionId, key: &Bytes) {
        if let Some(expected) = self.expected.get_mut(&partition) {
            expected.entries.remove(key);
        }
    }

    /// Drops the expectations for a stopped process's sets, whose data may be lost with it.
    pub(super) fn ended(&mut self, process: &NodeProcess) {
        self.expected.retain(|_, expected| !expected.members.contains(process));
    }

    /// Records that a process lost the lease that it took after the metadata loss.
    pub(super) fn evicted(&mut self, process: &NodeProcess) {
        self.expected.retain(|_, expected| {
            expected.remaining.retain(|member| member != process);
            !expected.remaining.is_empty()
        });
    }

    /// Checks the partition's owner in a later generation.
    pub(super) fn owned(&mut self, partition: PartitionId, held: impl Fn(&Bytes) -> Option<Version>) -> Held {
        let Some(Expected { entries, members, .. }) = self.expected.remove(&partition) else { return Ok(()) };

        self.regained += 1;
        let lacking = entries.iter().find(|(key, version)| held(key).is_none_or(|held| held < **version));
        ensure(lacking.is_none(), OUTLIVES, || {
            format!("partition {partition}: {lacking:?} is not there, though {members:?} had it and live")
        })
    }
}
