//! Checks replica contents: every in-sync member holds all committed writes, and a partition continues from such a
//! member while one is alive.
//!
//! The inputs are claim writes, the owners' writes and commit notifications, and the caches themselves. A write is
//! committed once its owner's log says so. After a store rollback nothing is guaranteed until a later generation, but
//! each claim is still related to the one that its compare-and-set replaced.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use nats_ring::cache::{CacheService, Version};
use nats_ring::internals::coord::{Claim, ClaimState, PlanRecord, Revision};
use nats_ring::internals::testing::NodeProcess;
use nats_ring::types::OnLoss;
use nats_ring::types::{Consistency, Epoch, Generation, NodeId, PartitionId};

use super::leases::Leases;
use super::metadata_loss::Recalled;
use super::{HashMap, HashSet, Held, ensure};
use crate::history::{CopyDone, Term};

const HOLDS: &str = "who is in the in-sync set has everything that was committed";
const BY_MEMBER: &str = "a partition goes on from a member of its set while one lives";
const WAITS: &str = "a partition that is lost waits for its operators where they said so";

/// A write by an owner.
#[derive(Debug, Clone)]
struct Wrote {
    version: Version,
    key: Bytes,
    deletes: bool,
}

/// The checker's state for one partition.
#[derive(Debug, Default)]
struct Place {
    claim: Option<Claim>,
    /// The newest committed write of each key, and whether it left an entry.
    committed: BTreeMap<Bytes, (Version, bool)>,
    /// Writes not yet known to be committed, in order.
    tail: VecDeque<Wrote>,
    /// Per key, the newest write that may have removed the entry.
    may_be_gone: HashMap<Bytes, Version>,
    /// The latest epoch that began empty.
    empty_since: Epoch,
    /// The epoch of the latest takeover, until the new owner starts serving.
    taken_over: Option<Epoch>,
    /// The epoch of the last `Held` claim. While another node is recovering the partition, members still accept that
    /// owner's writes until they promise not to.
    held_last: Option<Epoch>,
    /// The epoch of the first claim after a store rollback.
    first_since: Option<Epoch>,
}

/// A claim write.
pub(crate) struct Written<'a> {
    pub(crate) claim: &'a Claim,
    /// The revision that it replaced, and its own.
    pub(crate) expected: Revision,
    pub(crate) revision: Revision,
}

/// How an epoch of a partition began, for checking reads in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Beginning {
    /// The partition began empty.
    pub(crate) empty: bool,
    /// Earlier acknowledged writes may or may not be present.
    pub(crate) anew: bool,
}

/// See the [module](self).
pub(crate) struct Copies {
    places: Vec<Place>,
    caches: HashMap<NodeProcess, Arc<CacheService>>,
    processes: HashMap<NodeId, NodeProcess>,
    /// The incarnations that took their lease after the last metadata loss.
    rejoined: HashSet<NodeId>,
    /// The incarnations that ended with a withdrawal. A heartbeat of theirs may still reach the store.
    withdrawn: HashSet<NodeId>,
    /// Every accepted claim, by revision. If a revision is reused, the last write wins, as in the store.
    recorded: HashMap<(PartitionId, Revision), Claim>,
    /// Claims up to and including this generation carry no guarantees.
    void: Option<Generation>,
    newest: Generation,
    recalled: Recalled,
    /// A majority of the configured replicas.
    majority: usize,
    /// Whether any entry may be missing for lack of memory.
    pub(super) may_evict: bool,
    /// Number of takeovers by a member. `lost` counts those with no surviving member.
    pub(crate) takeovers: u32,
    pub(crate) lost: u32,
    /// Number of full sync chunks. `changes` counts applied batches of changes.
    pub(crate) chunks: u64,
    pub(crate) changes: u64,
}

/// How an epoch obtained its state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Came {
    /// The same epoch continues, or a handoff: nothing is lost.
    Whole,
    /// A takeover: uncommitted writes may be lost.
    TakenOver,
    /// The partition starts empty.
    Empty,
}

impl Copies {
    pub(crate) fn new(partitions: u16) -> Self {
        Self {
            places: (0..partitions).map(|_| Place::default()).collect(),
            caches: HashMap::default(),
            processes: HashMap::default(),
            rejoined: HashSet::default(),
            withdrawn: HashSet::default(),
            recorded: HashMap::default(),
            void: None,
            newest: Generation::default(),
            recalled: Recalled::default(),
            majority: 1,
            may_evict: false,
            takeovers: 0,
            lost: 0,
            chunks: 0,
            changes: 0,
        }
    }

    pub(crate) fn partitions(&self) -> u16 {
        u16::try_from(self.places.len()).unwrap_or(0)
    }

    /// Registers a new process and its cache.
    pub(crate) fn started(&mut self, process: NodeProcess, cache: Arc<CacheService>) {
        self.caches.insert(process, cache);
    }

    /// Forgets a stopped process, whose data is lost.
    pub(crate) fn ended(&mut self, process: &NodeProcess) {
        self.caches.remove(process);
        self.recalled.ended(process);
    }

    /// The process drops the data of all its incarnations so far.
    pub(crate) fn withdrawn(&mut self, process: &NodeProcess) {
        self.withdrawn.extend(self.processes.extract_if(|_, holder| holder == process).map(|(id, _)| id));
        self.recalled.ended(process);
    }

    /// The process holds a lease as this incarnation.
    pub(crate) fn is(&mut self, id: NodeId, process: &NodeProcess) {
        if !self.processes.contains_key(&id) && !self.withdrawn.contains(&id) {
            self.rejoined.insert(id.clone());
            self.processes.insert(id, process.clone());
        }
    }

    /// Records an eviction. That of a lease from before the last metadata loss excuses nothing, because its holder
    /// stops renewing it in order to rejoin.
    pub(crate) fn evicted(&mut self, id: &NodeId) {
        if self.rejoined.contains(id)
            && let Some(process) = self.processes.get(id)
        {
            self.recalled.evicted(process);
        }
    }

    /// Handles a rollback or recreation of the store.
    pub(crate) fn store_went_back(&mut self) {
        self.void = Some(self.newest);
        self.rejoined.clear();

        for (n, place) in self.places.iter_mut().enumerate() {
            let place = std::mem::take(place);
            let partition = PartitionId::new(u16::try_from(n).unwrap_or(u16::MAX));
            let process =
                |id: &NodeId| self.processes.get(id).filter(|process| self.caches.contains_key(process)).cloned();
            let members = place.claim.iter().flat_map(|claim| claim.replicas.iter().map(process));
            let members: Option<Vec<NodeProcess>> = members.collect();

            if let Some(members) = members.filter(|members| !members.is_empty()) {
                self.recalled.expect(partition, members, place.entries());
            }
        }
    }

    /// How this epoch of a partition began.
    pub(crate) fn began(&self, partition: PartitionId, epoch: Epoch) -> Beginning {
        let place = &self.places[partition.index()];
        let empty = place.empty_since == epoch;
        Beginning { empty, anew: empty || place.first_since == Some(epoch) }
    }

    /// Checks a claim write and returns how its epoch obtained the state.
    pub(crate) fn wrote(
        &mut self,
        partition: PartitionId,
        written: &Written<'_>,
        (leases, plan): (&Leases, Option<&PlanRecord>),
    ) -> Result<Came, super::Broken> {
        self.majority = plan.map_or(1, |plan| Consistency::Quorum.replicas_needed(plan.config.factor().get()));

        let claim = written.claim;
        let replaced = self.recorded.get(&(partition, written.expected));
        let replaced = replaced.filter(|before| before.generation == claim.generation).cloned();
        self.recorded.insert((partition, written.revision), claim.clone());
        self.newest = self.newest.max(claim.generation);
        if self.void.is_some_and(|void| claim.generation <= void) {
            return Ok(self.wrote_in_the_void(partition, claim, replaced));
        }
        let place = &mut self.places[partition.index()];
        let before = place.claim.replace(claim.clone()).filter(|before| before.generation == claim.generation);
        if claim.state == ClaimState::Held {
            place.held_last = Some(claim.epoch);
        }
        let Some(before) = before else {
            // A later generation continues from the nodes' data.
            if self.void.is_some() {
                place.first_since = Some(claim.epoch);
                return Ok(Came::Whole);
            }

            place.begins_empty(claim.epoch);
            return Ok(Came::Empty);
        };
        let came = came(&before, claim);
        let lives = |id: &&NodeId| leases.is_live(id) == Some(true);
        match came {
            Came::Empty => {
                self.lost += 1;
                let survivor = before.replicas.iter().find(lives);
                ensure(survivor.is_none(), BY_MEMBER, || {
                    format!("partition {partition}: {claim:?} begins empty, though {survivor:?} lives of {before:?}")
                })?;

                let waits = plan.is_some_and(|plan| plan.config.on_loss == OnLoss::Wait);
                ensure(!waits, WAITS, || format!("partition {partition}: {claim:?} after {before:?}"))?;
                place.begins_empty(claim.epoch);
            }
            Came::TakenOver => {
                self.takeovers += 1;
                place.taken_over = Some(claim.epoch);
                ensure(has_member(&before, &claim.owner), BY_MEMBER, || {
                    format!("partition {partition}: {} takes over, and was no member of {before:?}", claim.owner)
                })?;
            }
            // In a handoff, every member has the owner's last write.
            Came::Whole if before.epoch != claim.epoch && before.owner != claim.owner => place.commit(None),
            Came::Whole => {}
        }
        for id in claim.replicas.iter().filter(lives) {
            self.has_all(partition, id, claim)?;
        }
        Ok(came)
    }

    /// Records a claim after a rollback that may be undetected, when nothing is guaranteed.
    fn wrote_in_the_void(&mut self, partition: PartitionId, claim: &Claim, replaced: Option<Claim>) -> Came {
        let place = &mut self.places[partition.index()];
        let first = place.claim.replace(claim.clone()).is_none();

        // A ring that replaced another repeats its generations, and recovers in them from the nodes' data.
        let resumes = replaced.is_none() && claim.state == ClaimState::Recovering;
        let came = replaced.map_or(if resumes { Came::Whole } else { Came::Empty }, |before| came(&before, claim));
        let empty_since = if came == Came::Empty { claim.epoch } else { place.empty_since };
        let first_since = if first || resumes { Some(claim.epoch) } else { place.first_since };

        *place = Place { claim: place.claim.take(), empty_since, first_since, ..Place::default() };
        came
    }

    /// Checks that a member holds every committed write, or a later write of the same key.
    fn has_all(&self, partition: PartitionId, id: &NodeId, claim: &Claim) -> Held {
        let Some(cache) = self.processes.get(id).and_then(|process| self.caches.get(process)) else { return Ok(()) };

        let place = &self.places[partition.index()];
        let lacking = place.committed.iter().find(|(key, (version, there))| match cache.local_entry(partition, key) {
            Some((held, _)) => held < *version,
            None => !self.may_evict && *there && place.may_be_gone.get(*key).is_none_or(|gone| gone < version),
        });

        ensure(lacking.is_none(), HOLDS, || {
            let (key, committed) = lacking.map(|(key, written)| (key.clone(), *written)).unwrap_or_default();
            let held = cache.local_entry(partition, &key).map(|(version, _)| version);
            let key = String::from_utf8_lossy(&key);

            format!("partition {partition}: key {key} was committed as {committed:?}, {id} has {held:?}, in {claim:?}")
        })
    }

    /// Checks that a new owner holds all committed writes.
    ///
    /// After a takeover, its other writes are on every member too, unless a majority needs a member that lacks them.
    /// The version up to which it is complete is returned. An owner that aborted a move continues as before, with
    /// writes still in flight to some members.
    pub(crate) fn owned(
        &mut self,
        partition: PartitionId,
        term: Term,
        by: &NodeProcess,
    ) -> Result<Option<Version>, super::Broken> {
        if self.void.is_some_and(|void| term.generation <= void) {
            return Ok(None);
        }

        let (Some(place), Some(cache)) = (self.places.get_mut(partition.index()), self.caches.get(by)) else {
            return Ok(None);
        };

        let held = |key: &Bytes| cache.local_entry(partition, key).map(|(version, _)| version);
        if !self.may_evict {
            self.recalled.owned(partition, held)?;
        }

        let Some(claim) = place.claim.clone().filter(|claim| claim.is_of(term)) else { return Ok(None) };

        let mut kept = None;

        if let Some(epoch) = place.taken_over.filter(|epoch| *epoch <= term.epoch && claim.owner.node == by.node) {
            place.taken_over = None;
            kept = Some(place.kept(held));

            let (former, later): (VecDeque<_>, _) = place.tail.drain(..).partition(|wrote| wrote.version.epoch < epoch);
            for wrote in former {
                if wrote.deletes || held(&wrote.key).is_none_or(|held| held < wrote.version) {
                    continue;
                }

                let caches = claim.replicas.iter().filter_map(|id| self.caches.get(self.processes.get(id)?));
                let entries = caches.filter_map(|cache| cache.local_entry(partition, &wrote.key));
                let holders = entries.filter(|(version, _)| *version >= wrote.version).count();
                if holders >= self.majority.min(claim.replicas.len()) {
                    place.note(wrote);
                } else {
                    place.tail.push_back(wrote);
                }
            }

            place.tail.extend(later);
        }

        self.has_all(partition, &claim.owner, &claim)?;
        Ok(kept)
    }

    /// Records an owner's write. `may_end` is set if the entry has a TTL.
    pub(crate) fn appended(&mut self, partition: PartitionId, term: Term, version: Version, what: (Bytes, bool, bool)) {
        let (key, deletes, may_end) = what;
        if deletes || may_end {
            self.recalled.may_be_gone(partition, &key);
        }

        let void = self.void.is_some_and(|void| term.generation <= void);
        let place = &mut self.places[partition.index()];
        if void || !place.is_followed(term) {
            return;
        }

        if deletes || may_end {
            place.may_be_gone.insert(key.clone(), version);
        }

        place.tail.push_back(Wrote { version, key, deletes });
    }

    /// Records that the owner learnt that every member has all writes up to `version`.
    pub(crate) fn committed(&mut self, partition: PartitionId, term: Term, version: Version) {
        let place = &mut self.places[partition.index()];
        if place.claim.as_ref().is_some_and(|claim| claim.is_of(term)) {
            place.commit(Some(version));
        }
    }

    /// Counts a replica operation.
    pub(crate) fn did(&mut self, done: CopyDone) {
        match done {
            CopyDone::Chunk(_) => self.chunks += 1,
            CopyDone::Changes(_) => self.changes += 1,
            CopyDone::Cleared | CopyDone::Follows => {}
        }
    }

    /// Checks, once the ring has settled, that each claim's members hold all committed writes.
    pub(crate) fn all_hold(&self, leases: &Leases) -> Held {
        for (n, place) in self.places.iter().enumerate() {
            let Some(claim) = &place.claim else { continue };

            let partition = PartitionId::new(u16::try_from(n).unwrap_or(0));
            for id in claim.replicas.iter().filter(|id| leases.is_live(id) == Some(true)) {
                self.has_all(partition, id, claim)?;
            }
        }

        Ok(())
    }

    /// The member's version and value of a key.
    pub(crate) fn held(&self, id: &NodeId, partition: PartitionId, key: &[u8]) -> Option<(Version, Bytes)> {
        self.caches.get(self.processes.get(id)?)?.local_entry(partition, key)
    }
}

trait IsOf {
    fn is_of(&self, term: Term) -> bool;
}

impl IsOf for Claim {
    fn is_of(&self, term: Term) -> bool {
        self.generation == term.generation && self.epoch == term.epoch
    }
}

impl Place {
    /// Discards all earlier writes.
    fn begins_empty(&mut self, epoch: Epoch) {
        *self = Self { claim: self.claim.take(), held_last: self.held_last, empty_since: epoch, ..Self::default() };
    }

    /// Whether members may still accept writes from this term.
    fn is_followed(&self, term: Term) -> bool {
        let held = |claim: &Claim| claim.generation == term.generation && self.held_last == Some(term.epoch);
        self.claim.as_ref().is_some_and(|claim| claim.is_of(term) || held(claim))
    }

    /// Commits writes up to `upto`, or all of them if `None`.
    fn commit(&mut self, upto: Option<Version>) {
        while self.tail.front().is_some_and(|wrote| upto.is_none_or(|upto| wrote.version <= upto)) {
            self.tail.pop_front().into_iter().for_each(|wrote| self.note(wrote));
        }
    }

    /// The version up to which a replica is complete. It can be inferred from the keys because a replica holds a prefix
    /// of the log.
    fn kept(&self, held: impl Fn(&Bytes) -> Option<Version>) -> Version {
        let committed = self.committed.iter().flat_map(|(key, (version, _))| [Some(*version), held(key)]);
        let tail = self.tail.iter().map(|wrote| held(&wrote.key));
        committed.chain(tail).flatten().max().unwrap_or_default()
    }

    /// Committed entries that cannot have been deleted or expired.
    fn entries(&self) -> BTreeMap<Bytes, Version> {
        let stays = |(key, (version, there)): (&Bytes, &(Version, bool))| {
            let gone = self.may_be_gone.get(key).is_some_and(|gone| gone >= version);
            (*there && !gone).then(|| (key.clone(), *version))
        };

        self.committed.iter().filter_map(stays).collect()
    }

    fn note(&mut self, wrote: Wrote) {
        self.committed.insert(wrote.key, (wrote.version, !wrote.deletes));
    }
}

/// Whether the set contains this node, or an earlier incarnation whose replicas it resumed.
fn has_member(claim: &Claim, id: &NodeId) -> bool {
    claim.replicas.iter().any(|member| member.node == id.node && id.incarnation.continues(&member.incarnation))
}

fn came(before: &Claim, claim: &Claim) -> Came {
    let member = has_member(before, &claim.owner);
    match claim.state {
        _ if claim.epoch == before.epoch => Came::Whole,
        ClaimState::Released => Came::Whole,
        ClaimState::Recovering => Came::TakenOver,
        ClaimState::Held if member => Came::Whole,
        ClaimState::Held => Came::Empty,
    }
}

#[cfg(test)]
mod tests {
    use nats_ring::cache::CacheConfig;
    use nats_ring::types::{BootClock, Incarnation, NodeName};
    use uuid::Uuid;

    use super::*;

    const P: PartitionId = PartitionId::new(0);

    fn node(name: &str) -> NodeId {
        NodeId { node: NodeName::new(name).unwrap(), incarnation: Incarnation { start: 1, id: Uuid::from_u128(1) } }
    }

    fn claim(epoch: u64, owner: &str, state: ClaimState) -> Claim {
        let replicas = ["n1", "n2"].map(node).to_vec();
        Claim::new(Generation::new(1), Epoch::new(epoch), node(owner), replicas, state)
    }

    fn wrote(copies: &mut Copies, claim: &Claim) {
        let written = Written { claim, expected: Revision::default(), revision: Revision::default() };
        copies.wrote(P, &written, (&Leases::default(), None)).unwrap();
    }

    /// `n1` writes a key at epoch 3, and `n2`, which takes over, has nothing of it.
    fn taken_over() -> Copies {
        let mut copies = Copies::new(1);
        let of = NodeProcess { node: node("n2").node, number: 1 };
        copies.is(node("n2"), &of);

        let config = CacheConfig { memory_bytes: 1 << 20, max_value_bytes: 1 << 10, node: of.node.clone() };
        copies.started(of, Arc::new(CacheService::new(config, Arc::new(BootClock))));
        wrote(&mut copies, &claim(3, "n1", ClaimState::Held));
        writes(&mut copies, 1, false);
        copies.committed(P, term(), version(1));
        wrote(&mut copies, &claim(4, "n2", ClaimState::Recovering));

        copies
    }

    fn term() -> Term {
        Term { generation: Generation::new(1), epoch: Epoch::new(3) }
    }

    fn version(sequence: u64) -> Version {
        Version { epoch: Epoch::new(3), sequence }
    }

    fn writes(copies: &mut Copies, sequence: u64, deletes: bool) {
        copies.appended(P, term(), version(sequence), (Bytes::from_static(b"key"), deletes, false));
    }

    fn holds(copies: &Copies) -> Result<(), &'static str> {
        copies.has_all(P, &node("n2"), &claim(4, "n2", ClaimState::Held)).map_err(|broken| broken.invariant)
    }

    #[test]
    fn a_recovery_in_a_repeated_generation_does_not_begin_empty() {
        let began = |state: ClaimState| {
            let mut copies = taken_over();
            copies.newest = Generation::new(3);
            copies.store_went_back();
            wrote(&mut copies, &claim(1, "n1", ClaimState::Released));
            wrote(&mut copies, &Claim { generation: Generation::new(2), ..claim(9, "n1", state) });

            copies.began(P, Epoch::new(9))
        };

        assert_eq!(began(ClaimState::Recovering), Beginning { empty: false, anew: true });
        assert_eq!(began(ClaimState::Held), Beginning { empty: true, anew: true });
    }

    /// `n1` and `n2` hold an entry when the metadata is lost, and rejoin with start number 2. These incarnations are
    /// then evicted, and the partition starts empty.
    fn starts_empty_after(evicted: &[(&str, u64)]) -> Held {
        let id = |name: &str, start: u64| NodeId {
            incarnation: Incarnation { start, ..node(name).incarnation },
            ..node(name)
        };

        let mut copies = Copies::new(1);
        let members = ["n1", "n2"].map(|name| NodeProcess { node: node(name).node, number: 1 });
        members.iter().for_each(|of| copies.is(id(of.node.as_str(), 1), of));
        copies.store_went_back();
        copies.recalled.expect(P, members.to_vec(), [(Bytes::from_static(b"key"), version(1))].into());
        members.iter().for_each(|of| copies.is(id(of.node.as_str(), 2), of));
        evicted.iter().for_each(|(name, start)| copies.evicted(&id(name, *start)));

        copies.recalled.owned(P, |_| None)
    }

    #[test]
    fn data_may_be_lost_after_metadata_loss_only_if_all_members_rejoin_and_are_evicted() {
        assert_eq!(starts_empty_after(&[("n1", 2), ("n2", 2)]), Ok(()));
        assert!(starts_empty_after(&[("n1", 2)]).is_err());
        assert!(starts_empty_after(&[("n1", 1), ("n2", 1)]).is_err());
    }

    #[test]
    fn a_delete_by_the_former_owner_during_recovery_may_take_effect() {
        let mut copies = taken_over();
        assert_eq!(holds(&copies), Err(HOLDS));

        writes(&mut copies, 2, true);
        assert_eq!(holds(&copies), Ok(()));
    }

    #[test]
    fn a_delete_by_the_former_owner_after_takeover_excuses_no_missing_entry() {
        let mut copies = taken_over();
        wrote(&mut copies, &claim(4, "n2", ClaimState::Held));
        writes(&mut copies, 2, true);
        assert_eq!(holds(&copies), Err(HOLDS));
    }
}
