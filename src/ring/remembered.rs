//! What a node remembers of its ring, should the coordination store forget it: the newest claim of each partition, the newest plan,
//! and what operators wanted.
//!
//! In: the view of one life. Out: what the next one puts back where the store has nothing, or something older.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::view::View;
use crate::coord::{Claim, ClaimState, PlanRecord, RingConfig, Update};
use crate::types::{Epoch, Generation, Incarnation, NodeName, PartitionId};

/// The newest that was seen, over all lives of a process, and of those whose files it has. Its fields are a stored format.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Remembered {
    pub(super) claims: BTreeMap<PartitionId, KnownClaim>,
    pub(super) plan: Option<PlanRecord>,
    pub(crate) config: Option<RingConfig>,
}

/// A claim as it was seen last.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct KnownClaim {
    pub(super) claim: Claim,
    /// Its owner was a member that lived: it will put back by itself what it knows better than anybody. Not kept in files:
    /// the owner's own may be a moment older, or be lost.
    #[serde(skip)]
    pub(super) owner_lived: bool,
}

/// Which of two claims of a partition is the later one. An owner's last word on its own epoch is later than what others saw of it.
pub(super) fn age(claim: &Claim) -> (Generation, Epoch, bool) {
    (claim.generation, claim.epoch, claim.state == ClaimState::Released)
}

/// Which of two plans is the later one.
pub(super) fn made(plan: &PlanRecord) -> (Generation, u64) {
    (plan.generation, plan.version)
}

impl Remembered {
    /// With what this life saw since.
    pub(super) fn and_seen(mut self, view: &View) -> Self {
        for (partition, seen) in &view.claims {
            let claim = &seen.record;
            if self.claims.get(partition).is_some_and(|known| age(&known.claim) > age(claim)) {
                continue;
            }
            let lived = |claim: &Claim| claim.holder().is_some_and(|id| view.plan_member(&id.node) == Some(id));
            self.claims.insert(*partition, KnownClaim { claim: claim.clone(), owner_lived: lived(claim) });
        }
        if let Some(plan) = view.plan.as_ref().map(|seen| &seen.record)
            && self.plan.as_ref().is_none_or(|known| made(known) <= made(plan))
        {
            self.plan = Some(plan.clone());
        }
        if let Some(config) = &view.config {
            self.config = Some(config.record.clone());
        }
        self
    }

    /// Whether a store with these records has forgotten an owner of this generation.
    pub(crate) fn is_beyond(&self, records: Vec<Update>, generation: Generation) -> bool {
        let mut view = View::default();
        records.into_iter().for_each(|Update { key, revision, record }| _ = view.apply(key, revision, record));
        self.claims.iter().any(|(partition, KnownClaim { claim, .. })| {
            let follows =
                |there: &Claim| there.epoch > claim.epoch || (there.epoch, &there.owner) == (claim.epoch, &claim.owner);
            claim.generation == generation && !view.claims.get(partition).is_some_and(|seen| follows(&seen.record))
        })
    }

    /// As the next life of `node` puts it back: what it owned itself is given back, with the set that has all of it.
    pub(super) fn of_next_life(mut self, node: &NodeName, next: &Incarnation) -> Self {
        for known in self.claims.values_mut() {
            let owner = &known.claim.owner;
            if owner.node == *node && next.continues(&owner.incarnation) {
                known.claim.state = ClaimState::Released;
                known.owner_lived = false;
            }
        }
        self
    }
}
