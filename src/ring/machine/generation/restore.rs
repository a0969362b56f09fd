//! Restores the previous generation's claims, last plan and configuration after metadata loss.
//!
//! Each remembered record that is missing from the store, or older there, is written with one compare-and-set. Takeover
//! then proceeds as after any owner failure: a member of the recorded set recovers from its replica.
//!
//! An owner restores its own claims, as released, before it takes its lease. A coordinator that has seen the leases of
//! all former members therefore sees all their claims. Other nodes' claims are restored at once if their owner was
//! already gone, and otherwise after three leases, because the owner may return with a newer version.

use std::collections::{BTreeMap, BTreeSet};

use super::{Action, Machine, OpId, Wakes};
use crate::coord::{CasError, Claim, ClaimState, Key, Record, Revision};
use crate::ring::metadata_backup::{Remembered, claim_order, plan_order};
use crate::types::guard::{self, Guard};
use crate::types::{Incarnation, PartitionId, Time};

/// Maximum number of restore writes in flight.
const MAX_IN_FLIGHT: usize = 256;
/// How many leases to wait before restoring other owners' claims.
const OWNER_GRACE_LEASES: u32 = 3;
/// How many leases restoring may delay acquiring this node's lease. Beyond that, the store must be rejecting claims for
/// another reason.
const MAX_DELAY_LEASES: u32 = 3;

/// The remembered records, and those still to be restored.
#[derive(Debug, Clone, Default)]
pub(super) struct Restoring {
    known: Remembered,
    remaining: BTreeSet<Key>,
    writes: BTreeMap<OpId, Key>,
    retry_at: Time,
    /// The revision of the `config` that belongs to the plan being replaced. A `config` that an operator wrote since is
    /// never overwritten.
    outdated_config: Option<Revision>,
}

impl Restoring {
    fn record(&self, key: &Key) -> Option<Record> {
        match key {
            Key::Own(partition) => self.known.claims.get(partition).map(|known| Record::Own(known.claim.clone())),
            Key::Plan => self.known.plan.clone().map(Record::Plan),
            Key::Config => self.known.config.clone().map(|config| Record::Config(Ok(config))),
            _ => None,
        }
    }

    /// Whether the claim's owner was alive when last seen, and so gets the first chance to restore it.
    fn waits_for_owner(&self, key: &Key) -> bool {
        matches!(key, Key::Own(partition) if self.known.claims.get(partition).is_some_and(|known| known.owner_lived))
    }
}

impl Machine {
    /// Seeds the machine with the records that the previous incarnation remembered.
    #[must_use]
    pub(crate) fn with_remembered(mut self, remembered: Remembered) -> Self {
        let next = Incarnation { start: 0, id: self.identity.incarnation_id };
        let (generation, partitions) = (self.identity.generation, self.identity.partitions);
        let known = remembered.for_next_incarnation(&self.identity.node, &next);
        let claims = known.claims.iter().filter(|(_, known)| known.claim.generation < generation);
        let claims = claims.map(|(partition, _)| *partition).filter(|partition| partitions.contains(*partition));
        let plan = known.plan.iter().filter(|plan| plan.generation < generation);
        let all = claims.map(Key::Own).chain(plan.map(|_| Key::Plan));
        let left =
            if self.identity.replicates && guard::holds(Guard::PutBack) { all.collect() } else { BTreeSet::new() };
        self.restoring = Restoring { known, remaining: left, ..Restoring::default() };
        self
    }

    /// The records for the next incarnation to remember.
    pub(crate) fn remembered(&self) -> Remembered {
        self.restoring.known.clone().merge_view(&self.view)
    }

    /// A value that changes whenever the remembered records do.
    pub(crate) fn remembered_version(&self) -> (u64, Option<Revision>) {
        let (plan, config) = (self.view.plan.as_ref(), self.view.config.as_ref());
        (self.view.claims_version, plan.map(|seen| seen.revision).max(config.map(|seen| seen.revision)))
    }

    /// Whether the partition has a claim that names no incarnation of this node.
    pub(crate) fn claim_omits_me(&self, partition: PartitionId) -> bool {
        let claim = self.view.claims.get(&partition).map(|seen| &seen.record);
        claim.is_some_and(|claim| claim.replicas.iter().chain([&claim.owner]).all(|id| id.node != self.identity.node))
    }

    /// Whether every record that this node is responsible for has been restored, or the time limit has passed.
    pub(super) fn has_restored(&self) -> bool {
        let restoring = &self.restoring;
        let given_up_at = self.began + self.timing.lease * (1 + MAX_DELAY_LEASES);
        let is_back =
            || restoring.writes.is_empty() && restoring.remaining.iter().all(|key| restoring.waits_for_owner(key));
        self.now >= given_up_at || is_back()
    }

    /// When restoring may begin. By then every node has seen the new generation, and will not mistake the old records
    /// for current ones.
    fn restores_from(&self) -> Time {
        self.began + self.timing.lease / 2
    }

    fn owners_restore_until(&self) -> Time {
        self.began + self.timing.lease * OWNER_GRACE_LEASES
    }

    /// The revision to overwrite, or `None` if the stored record is at least as new.
    fn replaces(&self, record: &Record, key: &Key) -> Option<Revision> {
        let (revision, older) = match (record, key) {
            (Record::Own(claim), Key::Own(partition)) => {
                let seen = self.view.claims.get(partition)?;
                (seen.revision, claim_order(&seen.record) < claim_order(claim))
            }
            (Record::Plan(plan), _) => {
                let seen = self.view.plan.as_ref()?;
                (seen.revision, plan_order(&seen.record) < plan_order(plan))
            }
            (Record::Config(Ok(config)), _) => {
                let seen = self.view.config.as_ref()?;
                (seen.revision, self.restoring.outdated_config == Some(seen.revision) && seen.record != *config)
            }
            _ => return None,
        };
        older.then_some(revision)
    }

    fn is_in_the_store(&self, key: &Key) -> bool {
        match key {
            Key::Own(partition) => self.view.claims.contains_key(partition),
            Key::Config => self.view.config.is_some() || self.view.config_error().is_some(),
            _ => self.view.plan.is_some(),
        }
    }

    /// The revision of the stored `config`, unless it was changed after the stored plan was made.
    fn config_of_plan(&self) -> Option<Revision> {
        let config = self.view.config.as_ref()?;
        self.view
            .plan
            .as_ref()
            .is_none_or(|plan| plan.record.config == config.record.known())
            .then_some(config.revision)
    }

    /// Writes the records that are due and are missing or older in the store.
    pub(super) fn restore(&mut self) {
        let begins = self.restores_from().max(self.restoring.retry_at);
        if !self.ring_seen || self.restoring.remaining.is_empty() || self.now < begins {
            return;
        }
        let for_others = self.now >= self.owners_restore_until();
        for key in self.restoring.remaining.clone() {
            let Some(record) = self.restoring.record(&key) else { continue };
            let expected = if self.is_in_the_store(&key) { self.replaces(&record, &key) } else { Some(Revision::NONE) };
            let Some(expected) = expected else {
                self.restoring.remaining.remove(&key);
                continue;
            };
            if self.restoring.writes.len() >= MAX_IN_FLIGHT || (self.restoring.waits_for_owner(&key) && !for_others) {
                continue;
            }
            self.restoring.remaining.remove(&key);
            if key == Key::Plan {
                self.restoring.outdated_config = self.config_of_plan();
            }
            let op = self.op();
            self.restoring.writes.insert(op, key.clone());
            let timeout = self.timing.lease / 2;
            self.out.push(Action::Cas { op, key, expected, record, heartbeat: false, subscribe: None, timeout });
        }
    }

    /// Handles the result of a restore write. Returns whether `op` was such a write.
    pub(super) fn restored(&mut self, op: OpId, result: &Result<Revision, CasError>) -> bool {
        let Some(key) = self.restoring.writes.remove(&op) else { return false };
        match (result, self.restoring.record(&key)) {
            (Ok(revision), Some(record)) => {
                match &key {
                    Key::Own(partition) => self.slots.touch(*partition),
                    // The node with the newer plan also has the newer configuration.
                    Key::Plan if self.restoring.known.config.is_some() => {
                        _ = self.restoring.remaining.insert(Key::Config)
                    }
                    _ => {}
                }
                self.view.apply(key, *revision, record);
            }
            // The watch will deliver the record that is stored instead.
            _ => {
                self.restoring.remaining.insert(key);
                self.restoring.retry_at = self.now + self.timing.beat();
            }
        }
        true
    }

    /// Whether a claim of an earlier generation is another node's observation, rather than its owner's final version.
    pub(super) fn is_second_hand(&self, claim: &Claim) -> bool {
        claim.generation < self.identity.generation && claim.state != ClaimState::Released
    }

    pub(super) fn restore_wakes(&self, wakes: &mut Wakes) {
        if !self.restoring.remaining.is_empty() {
            wakes.extend([self.restores_from(), self.restoring.retry_at, self.owners_restore_until()]);
        }
    }
}
