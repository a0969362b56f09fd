//! Copies that outlive an incarnation: a node that was evicted while it was frozen or cut off, or whose ring was joined anew, still has
//! what it had. Its next incarnation says so, and who owns a partition sends what it missed.
//!
//! A copy is named by its place in the history of one ring, over all its generations: a later one begins above all epochs of those
//! before. What belongs to another ring is dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::StreamExt;
use uuid::Uuid;

use super::{Copies, Slot};
use crate::node::parts::RingShape;
use crate::replica::Follower;
use crate::ring::Machine;
use crate::service::Service;
use crate::types::{Epoch, PartitionId};

/// What a node holds between two incarnations, or brings from its former process.
#[derive(Default)]
pub(in crate::node) struct Kept {
    /// The ring's nonce.
    of: Option<Uuid>,
    pub(super) followers: BTreeMap<PartitionId, Follower>,
    /// What is held of these goes on from nowhere.
    rest: Vec<PartitionId>,
    /// The life that left it, where that was another process.
    life: Option<Uuid>,
    from_files: bool,
}

/// Where it is from the end of one incarnation to the beginning of the next.
pub(in crate::node) type KeptCell = Arc<Mutex<Kept>>;

impl Kept {
    pub(in crate::node) fn new(shape: &RingShape, followers: BTreeMap<PartitionId, Follower>) -> Self {
        Self { of: Some(shape.nonce), followers, rest: Vec::new(), life: None, from_files: false }
    }

    /// The last life of the process that left it in files.
    pub(super) fn left_by(self, life: Option<Uuid>) -> Self {
        Self { life, from_files: true, ..self }
    }

    pub(super) fn is_from_files(&self) -> bool {
        self.from_files
    }

    /// Which life's copies the first one of this process goes on with.
    pub(in crate::node) fn life(&self) -> Option<Uuid> {
        self.life
    }

    /// Of which there are copies.
    pub(in crate::node) fn partitions(&self) -> BTreeSet<PartitionId> {
        self.followers.keys().copied().collect()
    }

    /// What is held of these partitions goes on from nowhere, and is to be freed.
    pub(in crate::node) fn with_rest(self, rest: Vec<PartitionId>) -> Self {
        Self { rest, ..self }
    }

    /// Whether there are copies of this ring, in which the next life goes on.
    pub(in crate::node) fn is_of(cell: &KeptCell, shape: &RingShape) -> bool {
        cell.lock().unwrap_or_else(PoisonError::into_inner).of == Some(shape.nonce)
    }

    /// Takes it out for an incarnation of this ring: what is another's is none.
    pub(in crate::node) fn take(cell: &KeptCell, shape: &RingShape) -> Self {
        let kept = Self::take_all(cell);
        if kept.of == Some(shape.nonce) { kept } else { Self::default() }
    }

    /// What there is, out of the cell.
    pub(in crate::node) fn take_all(cell: &KeptCell) -> Self {
        std::mem::take(&mut *cell.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Frees what goes on from nowhere.
    pub(in crate::node) async fn free_rest(cell: &KeptCell, service: &dyn Service) {
        let rest = std::mem::take(&mut cell.lock().unwrap_or_else(PoisonError::into_inner).rest);
        discard(service, rest).await;
    }

    /// Frees it all.
    pub(in crate::node) async fn drop_all(cell: &KeptCell, service: &dyn Service) {
        let kept = Self::take_all(cell);
        discard(service, kept.followers.into_keys().chain(kept.rest).collect()).await;
    }
}

impl Copies {
    pub(super) fn left(&self) -> MutexGuard<'_, BTreeSet<PartitionId>> {
        self.left.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether what a former process left of it is all that this node knows of, and a whole copy.
    pub(super) fn is_left(&self, partition: PartitionId, slot: &Slot) -> bool {
        self.left().contains(&partition) && matches!(slot, Slot::Follows(follower) if follower.is_sharp())
    }

    /// Files of a partition that went on without this node would bring back what was deleted: an owner can bring them up to date, but
    /// nobody begins with them.
    pub(in crate::node) fn outdate_files(&self, machine: &Machine) {
        self.left().retain(|partition| !machine.went_on_without_me(*partition));
    }

    /// This node leaves, and its copies are for the next process of its name: none is let go any more.
    pub(in crate::node) fn hold_on(&self) {
        self.holds_on.store(true, Ordering::SeqCst);
    }

    /// Whether it does.
    pub(in crate::node) fn holds_on(&self) -> bool {
        self.holds_on.load(Ordering::SeqCst)
    }

    /// The incarnation is over, and nothing is done here any more: what holds exactly what was written up to its place, and the
    /// partitions of which something else is held, or nothing.
    pub(in crate::node) fn close(&self) -> (BTreeMap<PartitionId, Follower>, Vec<PartitionId>) {
        self.over.store(true, Ordering::SeqCst);
        let (mut kept, mut rest) = (BTreeMap::new(), Vec::new());
        for (index, slot) in self.slots.iter().enumerate() {
            let partition = PartitionId::new(u16::try_from(index).unwrap_or(u16::MAX));
            let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
            let empty = Slot::follows(Follower::new(Epoch::ZERO, self.bounds));
            let follower = match std::mem::replace(&mut *slot, empty) {
                Slot::Follows(follower) => follower.into_next(),
                Slot::Leads(led) => self.step_down(&led).into_next(),
            };
            match follower {
                Some(follower) => _ = kept.insert(partition, follower),
                None => rest.push(partition),
            }
        }
        (kept, rest)
    }
}

/// Of so many partitions a service frees what it holds at the same time: enough that a slow one does not hold up the node, and
/// few enough that thousands do not take all threads.
const FREED_AT_ONCE: usize = 64;

/// Frees what is held of these. The node's next incarnation waits for it, and until then nobody renews its lease.
pub(in crate::node) async fn discard(service: &dyn Service, partitions: Vec<PartitionId>) {
    if service.replicates() {
        let partitions = futures::stream::iter(partitions);
        partitions.for_each_concurrent(FREED_AT_ONCE, |partition| service.discard(partition)).await;
    }
}
