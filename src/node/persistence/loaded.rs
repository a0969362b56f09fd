//! Follows each replica that was loaded from disk, to decide whether its file may be removed.
//!
//! A replica is *used* once the node is in the partition's in-sync set with it. If it is dropped or overwritten
//! instead, it is *superseded* provided that the ring's data descends from it. That is so if each in-sync set seen
//! since shares a member with the one before. Otherwise the partition may have restarted empty, and the replica is
//! *unused*. A member that has restarted meanwhile counts only if it cannot have been part of an empty restart that
//! this node missed. Start at `LoadedFiles::observe`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use parking_lot::Mutex;

use super::archive::{Archive, OpenReplicas};
use super::files::{DataDir, if_present};
use crate::coord::{Claim, ClaimState, Lease, LeaseState};
use crate::ring::MetadataBackup;
use crate::types::{CollectByInsertion, Epoch, Incarnation, NodeId, PartitionId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// Used or superseded.
    Obsolete,
    Unused,
}

/// The incarnations that may have taken part in an empty restart before this node started. `leases` are those of the
/// other nodes, and `loss_wait` is how long a node runs before it starts a partition empty.
pub(super) fn doubtful_incarnations(leases: &[Lease], loss_wait: Duration) -> Vec<Incarnation> {
    let is_live = |lease: &Lease| lease.state == LeaseState::Live;
    let is_late = leases.iter().any(|lease| is_live(lease) && lease.held_since(0) >= loss_wait);
    leases.iter().filter(|lease| is_late || !is_live(lease)).map(|lease| lease.incarnation).collect()
}

/// The last seen in-sync set whose data descends from the replica. Empty if the chain is broken.
#[derive(Debug, Default)]
struct Descendants(Vec<NodeId>);

impl Descendants {
    /// `replaced_at` is `None` while the node holds the replica, and afterwards the latest epoch that it has followed.
    fn observe(
        &mut self,
        me: &NodeId,
        claim: &Claim,
        replaced_at: Option<Epoch>,
        doubtful: &[Incarnation],
    ) -> Option<Verdict> {
        let is_descendant = |id: &NodeId| {
            // Nothing is known about the incarnations in between, if there were any.
            let is_harmless_restart = |known: &Incarnation| {
                id.incarnation.continues(known)
                    && id.incarnation.start <= known.start.saturating_add(1)
                    && !doubtful.contains(&id.incarnation)
            };

            let continues =
                |known: &NodeId| known == id || (known.node == id.node && is_harmless_restart(&known.incarnation));
            id.node != me.node && self.0.iter().any(continues)
        };

        self.0 = if claim.replicas.iter().any(is_descendant) { claim.replicas.clone() } else { Vec::new() };

        match replaced_at {
            None => (claim.state == ClaimState::Held && claim.replicas.contains(me)).then_some(Verdict::Obsolete),
            // An owner's message can arrive before its claim.
            Some(epoch) if claim.epoch < epoch => None,
            Some(_) if self.0.is_empty() => Some(Verdict::Unused),
            Some(_) => Some(Verdict::Obsolete),
        }
    }
}

/// The files that this process found at startup, and the replicas that still depend on them.
#[derive(Debug)]
pub(in crate::node) struct LoadedFiles {
    /// Only blocking threads take this lock, so that a stalled disk delays no verdict.
    archive: Mutex<Archive>,
    verdicts: Mutex<Verdicts>,
    /// All partitions that were loaded.
    partitions: BTreeSet<PartitionId>,
    /// See [`doubtful_incarnations`].
    doubtful: Vec<Incarnation>,
}

#[derive(Debug)]
struct Verdicts {
    /// The undecided and the unused replicas. `None` if some files could not be attributed to partitions, so that all
    /// count as unused.
    open: Option<OpenReplicas>,
    undecided: BTreeMap<PartitionId, Descendants>,
}

impl LoadedFiles {
    /// `backup` is the ring's metadata as it was saved with the files.
    pub(super) fn new(
        archive: Archive,
        open: Option<OpenReplicas>,
        backup: &MetadataBackup,
        doubtful: Vec<Incarnation>,
    ) -> Self {
        let loaded = open.iter().flatten().filter(|(_, version)| version.is_some());
        let partitions: BTreeSet<PartitionId> = loaded.map(|(partition, _)| *partition).collect();
        let saved_set = |partition| backup.claim(partition).map(|claim| claim.replicas.clone()).unwrap_or_default();
        let undecided =
            partitions.iter().map(|partition| (*partition, Descendants(saved_set(*partition)))).collect_by_insertion();

        Self { archive: Mutex::new(archive), verdicts: Mutex::new(Verdicts { open, undecided }), partitions, doubtful }
    }

    pub(in crate::node) fn is_decided(&self) -> bool {
        self.verdicts.lock().undecided.is_empty()
    }

    /// Applies the current claims. `replaced_at` returns `None` for a replica that the node still holds. Returns
    /// whether any replica was decided, in which case [`LoadedFiles::update`] is due.
    pub(in crate::node) fn observe(
        &self,
        me: &NodeId,
        claims: &MetadataBackup,
        replaced_at: impl Fn(PartitionId) -> Option<Epoch>,
    ) -> bool {
        let Verdicts { open, undecided } = &mut *self.verdicts.lock();
        let count_before = undecided.len();
        undecided.retain(|partition, descendants| {
            let claim = claims.claim(*partition);
            let verdict =
                claim.and_then(|claim| descendants.observe(me, claim, replaced_at(*partition), &self.doubtful));
            if let (Some(Verdict::Obsolete), Some(open)) = (verdict, open.as_mut()) {
                open.remove(partition);
            }

            verdict.is_none()
        });

        undecided.len() != count_before
    }

    /// Decides the remaining replicas at once. `saved` are those that are on disk again, as they were loaded or
    /// with later writes. `lost` are the partitions whose latest data could not be saved anywhere.
    pub(in crate::node) fn conclude(&self, saved: impl Fn(PartitionId) -> bool, lost: &BTreeSet<PartitionId>) {
        let mut verdicts = self.verdicts.lock();
        let undecided = std::mem::take(&mut verdicts.undecided);
        let Some(open) = &mut verdicts.open else { return };

        open.retain(|partition, _| !(undecided.contains_key(partition) && saved(*partition)));
        open.extend(lost.intersection(&self.partitions).map(|partition| (*partition, None)));
    }

    /// Records the verdicts on disk, and moves the files aside if a replica is unused. `is_saved_again` says that newer
    /// files hold the replicas that were used, which allows removing the archive. Blocks.
    pub(in crate::node) fn update(&self, dir: &DataDir, is_saved_again: bool) -> io::Result<()> {
        // Taken first, so that concurrent updates never record older verdicts over newer ones.
        let mut archive = self.archive.lock();
        let verdicts = self.verdicts.lock();
        let open = verdicts.open.clone();
        let undecided_count = verdicts.undecided.len();

        drop(verdicts);
        let Some(open) = &open else { return Ok(()) };

        let recorded = if open.len() > undecided_count {
            let moved = archive.move_aside(dir, "the ring did not resume from some of the replicas");

            // On a full disk, it is better to list too many replicas than too few.
            let fall_back = |_| archive.set_manifest(dir, None);
            moved.and(archive.set_manifest(dir, Some(open)).or_else(fall_back))
        } else if open.is_empty() && is_saved_again {
            archive.remove(dir)
        } else {
            archive.set_manifest(dir, Some(open))
        };

        // The archive is gone if it was removed earlier, by this node or by an operator.
        if_present(recorded).map(drop)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::types::{Generation, NodeName};

    /// `a2` is the second start of node `a`, with the replicas of the first.
    fn id(name: &str) -> NodeId {
        let (node, start) = name.split_at(1);
        let start = start.parse().unwrap();
        let incarnation = Incarnation { start, id: Uuid::from_u64_pair(name.as_bytes()[0].into(), start) };

        NodeId { node: NodeName::new(node).unwrap(), incarnation }
    }

    /// The verdict of `a2` after it has seen `sets`, of which the first was saved and the last has epoch 5.
    fn verdict(sets: &[&str], replaced_at: Option<u64>) -> Option<Verdict> {
        let members = |set: &str| set.split(' ').map(id).collect::<Vec<_>>();
        let mut descendants = Descendants(members(sets[0]));
        let mut verdict = None;

        for set in &sets[1..] {
            let replicas = members(set);
            let generation = Generation::new(1);
            let state = ClaimState::Held;
            let claim = Claim::new(generation, Epoch::new(5), replicas[0].clone(), replicas, state);

            verdict = descendants.observe(&id("a2"), &claim, replaced_at.map(Epoch::new), &[]);
        }

        verdict
    }

    #[test]
    fn a_replaced_replica_is_obsolete_only_if_the_in_sync_sets_form_a_chain() {
        assert_eq!(verdict(&["b1 c1", "c2 d1", "d1"], Some(5)), Some(Verdict::Obsolete));
        assert_eq!(verdict(&["b1 c1", "c1", "b2"], Some(5)), Some(Verdict::Unused));
        assert_eq!(verdict(&["a1", "a2"], Some(5)), Some(Verdict::Unused));
        assert_eq!(verdict(&["b1", "b1"], Some(6)), None);
    }

    #[test]
    fn a_held_replica_is_undecided_until_the_node_is_in_sync() {
        assert_eq!(verdict(&["a1", "b2"], None), None);
        assert_eq!(verdict(&["a1", "b2 a2"], None), Some(Verdict::Obsolete));
    }
}
