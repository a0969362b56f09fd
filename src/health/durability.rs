//! Says which failures the data of a stateful ring survives, and which settings it lacks for production. Does no I/O.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;

use super::verdict::listed;
use crate::types::{Consistency, NodeName, OnLoss, ReplicationSettings};

/// A majority of fewer replicas cannot lose one.
const PRODUCTION_REPLICAS: usize = 3;

/// How a node keeps its replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Storage {
    Memory,
    /// With a write-ahead log.
    Log,
    /// Replies also wait until the log is synced.
    SyncedLog,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Durability {
    /// A sentence about the ring's state.
    summary: String,
    /// What the operator should do for production.
    missing: Vec<String>,
}

impl Durability {
    /// `fewest_replicas` counts the in-sync replicas of the partition that has the fewest. Returns `None` without nodes.
    pub(crate) fn of(
        nodes: &[(NodeName, Storage)],
        settings: ReplicationSettings,
        fewest_replicas: usize,
    ) -> Option<Self> {
        let weakest = nodes.iter().map(|(_, storage)| *storage).min()?;
        let is_replicated = fewest_replicas.min(nodes.len()) > 1;

        Some(Self { summary: summarise(weakest, is_replicated).to_owned(), missing: find_missing(nodes, settings) })
    }
}

fn summarise(storage: Storage, is_replicated: bool) -> &'static str {
    match (storage, is_replicated) {
        (Storage::Memory, false) => "state can be lost if one node crashes",
        (Storage::Memory, true) => "state survives the loss of a node, but not a restart of all nodes",
        (Storage::Log, false) => {
            "state survives a restart of all nodes, but not the loss of a disk; without --sync, a power failure can \
             lose the last second"
        }
        (Storage::Log, true) => {
            "state survives the loss of a node and a restart of all nodes; without --sync, a power failure of all \
             nodes can lose the last second"
        }
        (Storage::SyncedLog, false) => {
            "state survives a restart of all nodes and a power failure, but not the loss of a disk"
        }
        (Storage::SyncedLog, true) => "state survives the loss of a node, a restart of all nodes and a power failure",
    }
}

fn find_missing(nodes: &[(NodeName, Storage)], settings: ReplicationSettings) -> Vec<String> {
    let mut missing = Vec::new();

    let in_memory = nodes.iter().filter(|(_, storage)| *storage == Storage::Memory).map(|(node, _)| node);
    if let Some(names) = listed(BTreeSet::from_iter(in_memory)) {
        missing.push(format!("give {names} --data-dir"));
    }

    if nodes.len() < PRODUCTION_REPLICAS {
        missing.push(format!("start at least {PRODUCTION_REPLICAS} nodes"));
    }

    if settings.replicas.get() < PRODUCTION_REPLICAS {
        missing.push(format!("run 'nats-ring replicas {PRODUCTION_REPLICAS}'"));
    }

    if settings.consistency == Consistency::Eventual {
        missing.push("run 'nats-ring consistency quorum'".to_owned());
    }

    if settings.on_loss == OnLoss::Accept {
        missing.push("run 'nats-ring on-loss wait'".to_owned());
    }

    missing
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary)?;

        if !self.missing.is_empty() {
            write!(f, ". For production: {}", self.missing.join("; "))?;
        }

        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::Factor;

    fn production() -> ReplicationSettings {
        ReplicationSettings { consistency: Consistency::Quorum, on_loss: OnLoss::Wait, ..Default::default() }
    }

    fn describe(storage: &[Storage], settings: ReplicationSettings, fewest_replicas: usize) -> String {
        let names = ["a", "b", "c"].map(|name| NodeName::new(name).unwrap());
        let nodes = Vec::from_iter(names.into_iter().zip(storage.iter().copied()));

        Durability::of(&nodes, settings, fewest_replicas).unwrap().to_string()
    }

    #[test]
    fn every_missing_setting_is_named() {
        let settings = ReplicationSettings { replicas: Factor::new(1).unwrap(), ..Default::default() };

        assert_eq!(
            describe(&[Storage::Memory; 2], settings, 1),
            "state can be lost if one node crashes. For production: give a and b --data-dir; start at least 3 nodes; \
             run 'nats-ring replicas 3'; run 'nats-ring consistency quorum'; run 'nats-ring on-loss wait'"
        );
    }

    #[test]
    fn the_weakest_node_decides() {
        let beside_synced = |storage| describe(&[Storage::SyncedLog, storage, Storage::SyncedLog], production(), 3);

        assert!(
            beside_synced(Storage::Memory).ends_with("not a restart of all nodes. For production: give b --data-dir")
        );
        assert!(beside_synced(Storage::Log).ends_with("can lose the last second"));
        assert!(beside_synced(Storage::SyncedLog).ends_with("a restart of all nodes and a power failure"));
    }

    #[test]
    fn a_partition_with_one_replica_does_not_survive_the_loss_of_its_disk() {
        assert!(describe(&[Storage::SyncedLog; 3], production(), 1).ends_with("but not the loss of a disk"));
    }
}
