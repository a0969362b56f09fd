//! Checks claim writes: epochs only increase, and ownership changes only after an offer, a release or the loss of the
//! owner.

use std::collections::HashSet;

use nats_ring::internals::coord::{Claim, ClaimState};
use nats_ring::types::{Epoch, FencingToken, Generation, NodeId, NodeName, PartitionId};
use uuid::Uuid;

use super::leases::Leases;
use super::{Held, ensure};

const GROW: &str = "epochs only grow";
const HANDS: &str = "a partition changes hands only where its owner gave it away or is gone";
const HEARD: &str = "a partition's subject is listened to while its owner is there";
const NAMED: &str = "who executes is whom the store names";

/// How often `on_own` may fail on the only node with a partition's state before the state may be lost.
const RESUME_ATTEMPTS: u32 = 5;

/// A node that holds a partition's latest state while no `on_own` has succeeded since it stopped serving.
#[derive(Clone)]
struct Keeper {
    id: NodeId,
    /// How often it has failed to start the partition itself.
    failures: u32,
}

/// The claims currently in the store.
pub(crate) struct Claims {
    claims: Vec<Option<Claim>>,
    offered: HashSet<(PartitionId, Epoch, NodeId, NodeName)>,
    /// Per partition, the latest epoch that had no live previous owner to transfer state from.
    forsaken: Vec<Epoch>,
    /// Per partition. Derived from the order of claims and hooks, and not from what the claims list.
    keepers: Vec<Option<Keeper>>,
    pub(crate) written: u64,
    /// Whether the service is replicated.
    replicates: bool,
    /// Per partition, the number of the write that began its current epoch.
    begun_by: Vec<u64>,
    /// Every epoch begun, with its owner. Survives metadata loss, because the owner continues in its epoch until it
    /// notices the loss.
    begun: HashSet<(PartitionId, Epoch, NodeId)>,
    /// The ring's generation, if written since the last metadata loss.
    generation: Option<Generation>,
    /// The ring ID in the last write of `meta`.
    ring: Option<Uuid>,
}

impl Claims {
    pub(crate) fn new(partitions: u16, replicates: bool) -> Self {
        let count = usize::from(partitions);
        let claims = vec![None; count];
        let forsaken = vec![Epoch::ZERO; count];
        let offered = HashSet::new();
        let begun_by = vec![0; count];
        let begun = HashSet::new();
        let keepers = vec![None; count];

        Self {
            claims,
            offered,
            forsaken,
            keepers,
            written: 0,
            replicates,
            begun_by,
            begun,
            generation: None,
            ring: None,
        }
    }

    /// Records whether a claim that is about to be applied is the first of its epoch.
    pub(crate) fn note_begin(&mut self, partition: PartitionId, claim: &Claim, number: u64) {
        if self.begun.insert((partition, claim.epoch, claim.owner.clone())) {
            self.begun_by[partition.index()] = number;
        }
    }

    /// Whether this write began an epoch.
    pub(crate) fn has_begun(&self, partition: PartitionId, number: u64) -> bool {
        self.begun_by[partition.index()] == number
    }

    /// Handles a rollback or recreation of the store.
    pub(crate) fn forget(&mut self) {
        self.claims.fill(None);
        self.forsaken.fill(Epoch::new(u64::MAX));
        self.keepers.fill(None);
        self.offered.clear();
        self.generation = None;
    }

    /// Whether a record of `generation` predates the current one, meaning that a node is restoring it after metadata
    /// loss.
    pub(crate) fn is_put_back(&self, generation: Generation) -> bool {
        self.generation.is_some_and(|now| generation < now)
    }

    /// Relearns a claim that is still in the store after metadata loss.
    pub(crate) fn finds(&mut self, partition: PartitionId, claim: Claim) {
        self.claims[partition.index()].get_or_insert(claim);
    }

    /// Records the current ring and generation. Owners of earlier generations are notified to stop.
    pub(crate) fn goes_on(&mut self, ring: Uuid, generation: Generation) {
        self.ring = Some(ring);
        self.generation = Some(generation);
    }

    /// Whether the token belongs to an earlier ring in this store. A node that finds the bucket empty starts a new ring
    /// without waiting, so an unaware former owner runs alongside it until its gate closes.
    pub(crate) fn is_of_another_ring(&self, token: &FencingToken) -> bool {
        self.ring.is_some_and(|ring| ring != token.ring)
    }

    /// Whether some partition has lost its whole in-sync set. Its members might continue on their own until they are
    /// known to have stopped.
    pub(crate) fn is_a_set_lost(&self, leases: &Leases) -> bool {
        self.claims.iter().flatten().any(|claim| {
            let several = claim.replicas.len() > 1 || claim.state == ClaimState::Recovering;
            let held = claim.state != ClaimState::Released;
            held && several && claim.replicas.iter().all(|id| leases.is_live(id) != Some(true))
        })
    }

    pub(crate) fn offered(&mut self, partition: PartitionId, epoch: Epoch, from: NodeId, to: NodeName) {
        self.offered.insert((partition, epoch, from, to));
    }

    pub(crate) fn claim(&self, partition: PartitionId) -> Option<&Claim> {
        self.claims[partition.index()].as_ref()
    }

    pub(crate) fn holder(&self, partition: PartitionId) -> Option<&NodeId> {
        self.claims[partition.index()].as_ref().and_then(Claim::holder)
    }

    /// Whether the owner of this epoch had no node to get the state from.
    pub(crate) fn was_forsaken(&self, partition: PartitionId, epoch: Epoch) -> bool {
        self.forsaken[partition.index()] >= epoch
    }

    /// Records that `on_own` succeeded, after which only that owner need have the state.
    pub(crate) fn started(&mut self, partition: PartitionId, epoch: Epoch) {
        if self.claim(partition).is_some_and(|claim| claim.epoch == epoch) {
            self.keepers[partition.index()] = None;
        }
    }

    /// Records an epoch that follows a release or a dead owner. It may begin empty unless a live node has the state.
    fn begins_unowned(&mut self, partition: PartitionId, epoch: Epoch, leases: &Leases) {
        let keeper = &mut self.keepers[partition.index()];
        keeper.take_if(|keeper| keeper.failures >= RESUME_ATTEMPTS || leases.is_live(&keeper.id) != Some(true));

        if keeper.is_none() {
            self.forsaken[partition.index()] = epoch;
        }
    }

    /// Checks a claim write.
    pub(crate) fn wrote(&mut self, partition: PartitionId, claim: Claim, leases: &Leases) -> Held {
        self.written += 1;
        let before = self.claims[partition.index()].replace(claim.clone());

        if self.is_put_back(claim.generation) {
            return Ok(());
        }

        let Some(before) = before.filter(|before| before.generation == claim.generation) else {
            return Ok(());
        };

        if claim.state == ClaimState::Released {
            if let Some(keeper) = &mut self.keepers[partition.index()] {
                keeper.failures += u32::from(keeper.id == claim.owner);
            }

            let own = before.holder() == Some(&claim.owner) && before.epoch == claim.epoch;
            return ensure(own, HANDS, || format!("partition {partition}: {before:?} is released as {claim:?}"));
        }

        // The owner is recording a new in-sync set, or that the previous owner's state is no longer needed.
        if claim.epoch == before.epoch && before.holder() == Some(&claim.owner) && !claim.replicas.is_empty() {
            let confirms = (before.replicas.len(), claim.replicas.len()) == (2, 1);
            return ensure(self.replicates || confirms, GROW, || {
                format!("partition {partition}: {claim:?} after {before:?}")
            });
        }

        ensure(claim.epoch == before.epoch.next(), GROW, || {
            format!("partition {partition}: epoch {} after {}", claim.epoch, before.epoch)
        })?;

        let Some(holder) = before.holder() else {
            self.begins_unowned(partition, claim.epoch, leases);
            return Ok(());
        };

        let gone = leases.is_live(holder) != Some(true);
        if !gone {
            self.keepers[partition.index()] = Some(Keeper { id: holder.clone(), failures: 0 });
        }

        if *holder == claim.owner {
            return Ok(());
        }

        if gone {
            self.begins_unowned(partition, claim.epoch, leases);
        }

        let offer = (partition, before.epoch, holder.clone(), claim.owner.node.clone());
        ensure(gone || self.offered.contains(&offer), HANDS, || {
            format!("partition {partition}: {} takes epoch {} from {holder}, which lives", claim.owner, claim.epoch)
        })
    }

    /// Checks a client request that found no subscriber on a partition's subject. Owners of an earlier generation are
    /// exempt: they unsubscribe on learning of the next one, but their lease stays live until eviction.
    pub(crate) fn unheard(&self, partition: PartitionId, leases: &Leases) -> Held {
        let claim = self.claim(partition).filter(|claim| self.generation.is_none_or(|now| claim.generation >= now));
        let there = claim.and_then(Claim::holder).filter(|holder| leases.is_there(holder));
        ensure(there.is_none(), HEARD, || format!("partition {partition} is {there:?}'s, and nobody listens"))
    }

    /// An execution must match the epoch and incarnation currently in the store. A claim does not constrain other
    /// generations or rings.
    pub(crate) fn executed(&self, partition: PartitionId, node: &NodeName, token: &FencingToken) -> Held {
        let Some(claim) = self.claims.get(partition.index()).and_then(Option::as_ref) else { return Ok(()) };

        let by = NodeId { node: node.clone(), incarnation: token.incarnation };
        let named = claim.epoch == token.epoch && claim.holder() == Some(&by);
        let same = claim.generation == token.generation && !self.is_of_another_ring(token);

        ensure(named || !same, NAMED, || {
            format!("partition {partition}: {by} executes at epoch {}, while the claim is {claim:?}", token.epoch)
        })
    }
}

#[cfg(test)]
mod tests {
    use nats_ring::types::Incarnation;

    use super::*;

    const P: PartitionId = PartitionId::new(0);

    fn claim(epoch: u64) -> Claim {
        let incarnation = Incarnation { start: 1, id: Uuid::from_u128(1) };
        let owner = NodeId { node: NodeName::new("n1").unwrap(), incarnation };
        let generation = Generation::new(1);
        let epoch = Epoch::new(epoch);
        let replicas = vec![owner.clone()];

        Claim::new(generation, epoch, owner, replicas, ClaimState::Held)
    }

    #[test]
    fn a_claim_that_survives_a_rollback_is_checked_again() {
        let mut claims = Claims::new(1, true);
        let leases = Leases::default();
        claims.wrote(P, claim(3), &leases).unwrap();
        claims.forget();
        claims.finds(P, claim(3));
        assert_eq!(claims.claim(P), Some(&claim(3)));
        assert_eq!(claims.wrote(P, claim(5), &leases).map_err(|broken| broken.invariant), Err(GROW));
    }

    #[test]
    fn an_unreplicated_owner_rewrites_its_claim_only_to_remove_the_previous_owner() {
        let mut claims = Claims::new(1, false);
        let leases = Leases::default();
        let mut of_two = claim(3);

        of_two.replicas.push(NodeId { node: NodeName::new("n2").unwrap(), ..of_two.owner.clone() });
        claims.wrote(P, of_two.clone(), &leases).unwrap();
        claims.wrote(P, claim(3), &leases).unwrap();
        assert_eq!(claims.wrote(P, of_two, &leases).map_err(|broken| broken.invariant), Err(GROW));
    }

    #[test]
    fn recording_a_new_set_after_a_rollback_begins_no_epoch() {
        let mut claims = Claims::new(1, true);
        claims.note_begin(P, &claim(3), 1);
        assert!(claims.has_begun(P, 1));

        claims.forget();
        claims.note_begin(P, &claim(3), 2);
        assert!(!claims.has_begun(P, 2));

        claims.note_begin(P, &claim(4), 3);
        assert!(claims.has_begun(P, 3));
    }

    #[test]
    fn a_lost_set_is_detected_once_reread_after_a_rollback() {
        let mut claims = Claims::new(1, true);
        let leases = Leases::default();
        let mut of_two = claim(3);
        let other = NodeId { node: NodeName::new("n2").unwrap(), ..of_two.owner.clone() };

        of_two.replicas.push(other);
        claims.wrote(P, of_two.clone(), &leases).unwrap();
        claims.forget();
        assert!(!claims.is_a_set_lost(&leases));

        claims.finds(P, of_two);
        assert!(claims.is_a_set_lost(&leases));
    }

    #[test]
    fn an_owner_in_the_previous_ring_is_not_checked_against_new_claims() {
        let mut claims = Claims::new(1, false);
        let leases = Leases::default();
        let [before, now] = [1, 2].map(Uuid::from_u128);
        let generation = Generation::new(1);

        claims.goes_on(before, generation);
        claims.forget();
        claims.goes_on(now, generation);
        claims.wrote(P, claim(1), &leases).unwrap();

        let executed = |ring: Uuid| {
            let Claim { owner, .. } = claim(1);
            let token = FencingToken { ring, generation, epoch: Epoch::new(2), incarnation: owner.incarnation };
            claims.executed(P, &owner.node, &token).map_err(|broken| broken.invariant)
        };

        assert_eq!(executed(before), Ok(()));
        assert_eq!(executed(now), Err(NAMED));
    }
}
