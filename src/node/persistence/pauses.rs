//! Follows the replicas whose records a pause of the log has interrupted, during a replay. Pure.
//!
//! After a pause, the node begins a new log and replaces every snapshot. If it is killed before that is done, the new
//! log does not continue the remaining snapshots. Those replicas are still intact up to the pause, and an operator may
//! restore them from the files that were moved aside. The ring then continues them in a new generation.

use std::collections::BTreeSet;

use crate::types::{Generation, PartitionId};

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct Pauses {
    /// The generation of the last log that was begun after a pause.
    generation: Option<Generation>,
    /// The replicas that the current records do not continue.
    interrupted: BTreeSet<PartitionId>,
    /// Also those that a restore has continued since.
    ever_interrupted: BTreeSet<PartitionId>,
}

impl Pauses {
    /// A log has begun after a pause. `replicas` are those that began before it.
    pub(super) fn add_pause(&mut self, generation: Generation, replicas: impl Iterator<Item = PartitionId>) {
        self.generation = Some(generation);
        self.interrupted.extend(replicas);
        self.ever_interrupted.extend(&self.interrupted);
    }

    pub(super) fn add_header(&mut self, generation: Generation) {
        if Some(generation) > self.generation {
            self.interrupted.clear();
        }
    }

    /// The replica no longer depends on its earlier records.
    pub(super) fn forget(&mut self, partition: PartitionId) {
        self.interrupted.remove(&partition);
        self.ever_interrupted.remove(&partition);
    }

    pub(super) fn interrupted(&self) -> &BTreeSet<PartitionId> {
        &self.interrupted
    }

    pub(super) fn was_interrupted(&self, partition: PartitionId) -> bool {
        self.ever_interrupted.contains(&partition)
    }
}
