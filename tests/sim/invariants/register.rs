//! Checks each key as a versioned register: planned moves lose no acknowledged write, and no read is stale.
//!
//! Values are unique and versions order a key's writes. A request may observe the state known when it began or a later
//! one, never an earlier one. Writes acknowledged at `quorum` or `strong` survive takeovers; those at `eventual` are
//! guaranteed only until a member takes over without the owner's replica.

use std::collections::BTreeSet;
use std::time::Duration;

use nats_ring::cache::Version;
use nats_ring::types::{Epoch, PartitionId};

use super::frozen::Frozen;
use super::value_history::Past;
use super::{Beginning, HashMap, Held, ensure};
use crate::history::{Answered, Asked, ProcessId, Term};

pub(super) const NO_LOSS: &str = "nothing acknowledged is lost in a planned move";
const ONE_FAULT: &str = "one faulty node loses no quorum write";
const ONCE: &str = "a write executes once";
const NO_STALE: &str = "no read is stale, no write goes back";

const IN_TIME: &str = "no entry outlives its time to live";

/// Maximum rate error of any one clock.
const CLOCKS: f64 = 1.055;
/// Allowance for message latency in a handoff (two messages per chunk), which extends an entry's TTL.
const ON_THE_WAY: Duration = Duration::from_millis(300);

/// The latest state of a key known to precede a request that begins now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Floor {
    version: Version,
    there: bool,
    /// Start time of the request that observed this state.
    began: Duration,
    /// The earliest time at which the entry may expire, if it has a TTL.
    may_end: Option<Duration>,
}

/// The known state of a key at some past time.
#[derive(Debug, Clone, Copy)]
struct Then {
    floor: Option<Floor>,
    firm: Option<Floor>,
    takeovers: u32,
}

/// A value written with a TTL.
#[derive(Debug, Clone, Copy)]
struct Life {
    ttl: Duration,
    /// When the write began. `done` is its version and the time by which it had completed.
    began: Duration,
    done: Option<(Version, Duration)>,
    /// [`Frozen::until`] when the write began.
    frozen: Duration,
}

#[derive(Default)]
struct Key {
    /// The floor over all responses. `firm` covers only those that survive a takeover.
    floor: Option<Floor>,
    firm: Option<Floor>,
    values: HashMap<Version, u64>,
    versions: HashMap<u64, BTreeSet<Version>>,
    lives: HashMap<u64, Life>,
    /// Deletes that may have taken effect or still may: start time and latest time of effect.
    deletes: Vec<(Duration, Duration)>,
    /// History for checking replica reads, which may be stale.
    then: Past<Then>,
}

/// The known state when a request began.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Began {
    at: Duration,
    floor: Option<Floor>,
    firm: Option<Floor>,
    /// Whether the response reflects state that survives a takeover.
    is_firm: bool,
    /// How often the key's partition had been taken over.
    takeovers: u32,
    empty_since: Epoch,
    /// How often the partition's in-flight requests had been exempted from checking.
    resets: u32,
}

#[derive(Debug, Clone, Copy)]
struct Own {
    process: ProcessId,
    term: Term,
}

#[derive(Debug, Clone, Copy, Default)]
struct Partition {
    owned: Option<Own>,
    restored: Option<Own>,
    /// The process that handed the partition to `owned`, while it holds its data and nothing was executed since.
    former: Option<ProcessId>,
    /// The latest epoch that began empty.
    empty_since: Epoch,
    /// The latest term that had an owner.
    latest: Term,
    resets: u32,
    /// Number of takeovers from a replica that may have lagged its owner.
    takeovers: u32,
}

/// Writes lost at the start of epoch `since`: those of earlier epochs with a version above `beyond`.
#[derive(Debug, Clone, Copy)]
struct Lost {
    since: Epoch,
    beyond: Version,
}

impl Lost {
    /// Whether this loss removed the write at `before`, allowing its re-execution at `after`.
    fn is_between(&self, before: Version, after: Version) -> bool {
        before > self.beyond && before.epoch < self.since && self.since <= after.epoch
    }
}

/// The state of every key in the workload.
pub(crate) struct Register {
    keys: Vec<Key>,
    partition_of: Vec<PartitionId>,
    partitions: Vec<Partition>,
    lost: Vec<Vec<Lost>>,
    pub(super) frozen: Frozen,
    /// Until when entries may be in transit on a slow link, which their receiver cannot measure.
    pub(super) slow_until: Duration,
    generation: u64,
    /// Whether messages, and therefore writes, may be duplicated.
    pub(crate) duplicates: bool,
    /// Whether any entry may be missing for lack of memory.
    pub(super) may_evict: bool,
    /// The generation of the last store rollback. Terms may restart for partitions that no live node holds.
    went_back: Option<u64>,
    /// Times that a partition began empty though it had had an owner.
    pub(crate) losses: u32,
}

impl Register {
    pub(crate) fn new(partition_of: Vec<PartitionId>, partitions: u16) -> Self {
        let keys = partition_of.iter().map(|_| Key::default()).collect();
        let lost = vec![Vec::new(); usize::from(partitions)];
        let partitions = vec![Partition::default(); usize::from(partitions)];
        let generation = 0;
        let went_back = None;
        let duplicates = false;
        let losses = 0;
        let frozen = Frozen::default();

        Self {
            keys,
            partition_of,
            partitions,
            lost,
            frozen,
            slow_until: Duration::ZERO,
            generation,
            went_back,
            duplicates,
            may_evict: false,
            losses,
        }
    }

    /// Records that a process received the partition's state in a handoff.
    pub(crate) fn restored(&mut self, process: ProcessId, partition: PartitionId, term: Term) {
        self.partitions[partition.index()].restored = Some(Own { process, term });
    }

    /// Records that the owner dropped its data.
    pub(crate) fn dropped(&mut self, process: ProcessId, partition: PartitionId) {
        let known = &mut self.partitions[partition.index()];
        known.owned = known.owned.filter(|own| own.process != process);
        known.former = known.former.filter(|former| *former != process);
    }

    /// Records a new owner. Returns `true` if it starts empty after an earlier epoch.
    pub(super) fn owned(&mut self, process: ProcessId, partition: PartitionId, term: Term) -> bool {
        let known = self.partitions[partition.index()];
        let handed = known.restored.is_some_and(|own| own.process == process && own.term == term);
        let owner = known.owned.map(|own| own.process);
        let kept = owner == Some(process) || known.former == Some(process);
        let begins_empty = !handed && !kept;
        let former = if owner == Some(process) { known.former } else { owner };

        self.partitions[partition.index()].former = if handed { former } else { None };
        self.begins((process, partition), term, Beginning { empty: begins_empty, anew: begins_empty })
    }

    /// Like `owned`, when the caller knows how the epoch begins.
    pub(super) fn begins(
        &mut self,
        (process, partition): (ProcessId, PartitionId),
        term: Term,
        Beginning { empty, anew }: Beginning,
    ) -> bool {
        if term.generation.get() > self.generation {
            self.generation = term.generation.get();
            (0..self.partitions.len()).for_each(|p| self.begin_again(p));
        } else if anew && self.went_back.is_some() {
            self.begin_again(partition.index());
        }

        let known = &mut self.partitions[partition.index()];
        known.owned = Some(Own { process, term });
        known.latest = known.latest.max(term);

        if empty {
            known.empty_since = known.empty_since.max(term.epoch);
            self.lost[partition.index()].push(Lost { since: term.epoch, beyond: Version::default() });
            self.losses += u32::from(term.epoch > Epoch::new(1));
        }

        empty && term.epoch > Epoch::new(1)
    }

    /// Records a takeover, which may lose any write acknowledged at `eventual`.
    pub(super) fn taken_over(&mut self, partition: PartitionId) {
        self.partitions[partition.index()].takeovers += 1;

        for (key, of) in self.keys.iter_mut().zip(&self.partition_of) {
            if *of == partition {
                key.floor = key.firm;
            }
        }
    }

    /// Checks a partition that starts empty although only one node was faulty. Its in-sync set is no excuse. If it
    /// continues from a replica instead, reads are checked against the same responses.
    pub(super) fn has_no_quorum_write(&self, partition: PartitionId) -> Held {
        let keys = self.keys.iter().zip(&self.partition_of).filter(|(_, of)| **of == partition);
        let lost = keys.filter(|(key, _)| key.firm.is_some_and(|floor| floor.there)).count();
        ensure(lost == 0, ONE_FAULT, || format!("partition {partition} starts empty, without {lost} such entries"))
    }

    /// Records that `epoch` continues from a replica that was complete up to `upto`.
    pub(super) fn kept(&mut self, partition: PartitionId, epoch: Epoch, upto: Version) {
        self.lost[partition.index()].push(Lost { since: epoch, beyond: upto });
    }

    /// Handles a rollback or recreation of the store.
    pub(crate) fn store_went_back(&mut self) {
        self.went_back = Some(self.generation);
    }

    /// Records an execution. A rollback may have erased an owner's eviction and replacement, so it may serve its old
    /// data until it learns of the next generation. Terms of that generation are checked as usual.
    pub(super) fn executed(&mut self, partition: PartitionId, term: Term) {
        self.partitions[partition.index()].former = None;
        let may_be_lost = self.went_back.is_some_and(|generation| term.generation.get() <= generation);
        if may_be_lost && term < self.partitions[partition.index()].latest {
            self.executed_elsewhere(partition);
        }
    }

    /// Exempts the partition's in-flight requests from checking. A former owner, of another ring or replaced in this
    /// one, is serving unrelated state, and any of them may get its response.
    pub(super) fn executed_elsewhere(&mut self, partition: PartitionId) {
        self.partitions[partition.index()].resets += 1;
    }

    /// Resets the known state of a partition's keys.
    fn begin_again(&mut self, partition: usize) {
        let known = &mut self.partitions[partition];
        self.lost[partition].clear();
        *known = Partition { resets: known.resets + 1, takeovers: known.takeovers, ..Partition::default() };

        for (key, of) in self.keys.iter_mut().zip(&self.partition_of) {
            if of.index() == partition {
                // Retain issued requests, which may have taken effect after the reset.
                let mut lives = std::mem::take(&mut key.lives);
                let deletes = std::mem::take(&mut key.deletes);

                // Versions restart too, so any version observed from now on is a re-execution.
                lives.values_mut().filter_map(|life| life.done.as_mut()).for_each(|done| done.0 = Version::default());
                *key = Key { lives, deletes, ..Key::default() };
            }
        }
    }

    /// Records the start of a request. `is_firm` is set for `quorum` and `strong`.
    pub(crate) fn began(&mut self, key: usize, asked: Asked, (is_firm, at): (bool, Duration)) -> Began {
        let Partition { empty_since, resets, takeovers, .. } = self.partitions[self.partition_of[key].index()];
        let known = &mut self.keys[key];
        match asked {
            Asked::Delete => known.deletes.push((at, Duration::MAX)),
            Asked::Set(value, Some(ttl)) => {
                let life = Life { ttl, began: at, done: None, frozen: self.frozen.until(at) };
                known.lives.insert(value, life);
            }
            Asked::Set(..) | Asked::Get => {}
        }

        Began { at, floor: known.floor, firm: known.firm, is_firm, takeovers, empty_since, resets }
    }

    /// Returns the start of a command in a batch, given the entry that an earlier command on its key wrote or read.
    pub(crate) fn ordered_after(&self, key: usize, mut began: Began, value: u64, version: Version) -> Began {
        let may_end = self.keys[key].lives.get(&value).map(|life| life.began + life.ttl.div_f64(CLOCKS));
        began.floor = Some(Floor { version, there: true, began: began.at, may_end });

        if began.is_firm {
            began.firm = began.floor;
        }

        began
    }

    /// Checks a request that was answered or abandoned by its client.
    pub(crate) fn ended(
        &mut self,
        key: usize,
        asked: Asked,
        mut began: Began,
        (answered, at): (Answered, Duration),
    ) -> Held {
        let known = self.partitions[self.partition_of[key].index()];
        if began.resets != known.resets {
            return Ok(());
        }

        if began.takeovers != known.takeovers {
            began.floor = began.firm;
        }

        let Key { floor, firm, .. } = self.keys[key];
        self.keys[key].then.note(at, Then { floor, firm, takeovers: known.takeovers });

        let refused = matches!(answered, Answered::Refused | Answered::TooFew);

        if asked == Asked::Delete && answered != Answered::Unknown {
            let known = &mut self.keys[key];
            let mine = known.deletes.iter().position(|(from, until)| *from == began.at && *until == Duration::MAX);
            match mine {
                Some(n) if refused => drop(known.deletes.remove(n)),
                Some(n) => known.deletes[n].1 = at,
                None => {}
            }
        }

        match (asked, answered) {
            (_, Answered::Unknown | Answered::Refused | Answered::TooFew) => Ok(()),
            (Asked::Set(value, _), Answered::Stored(version)) => {
                self.not_before(key, began, version, true)?;
                self.is_of(key, version, value)?;

                let may_end = self.done(key, value, (version, at));
                self.raise(key, began, Floor { version, there: true, began: began.at, may_end });
                Ok(())
            }
            (_, Answered::Found(value, version)) => {
                self.not_before(key, began, version, false)?;
                self.is_of(key, version, value)?;

                let may_end = self.done(key, value, (version, at));
                self.is_in_time(key, value, began)?;
                self.raise(key, began, Floor { version, there: true, began: began.at, may_end });

                Ok(())
            }
            (_, Answered::Deleted(version)) => {
                self.not_before(key, began, version, true)?;
                self.raise(key, began, Floor { version, there: false, began: began.at, may_end: None });
                Ok(())
            }
            (_, Answered::Missing) => self.may_be_missing(key, began, at),
            (_, Answered::Stored(_)) => Ok(()),
        }
    }

    /// Checks a replica read. It may be stale by `age`, but must reflect every write completed before then.
    pub(crate) fn ended_at_copy(&mut self, key: usize, began: Began, answer: (Answered, Duration, Duration)) -> Held {
        let (answered, at, age) = answer;
        let Partition { takeovers, resets, .. } = self.partitions[self.partition_of[key].index()];
        let known = &self.keys[key];
        let now = Then { floor: known.floor, firm: known.firm, takeovers };
        let Then { floor, firm, takeovers: before } = known.then.at(at.saturating_sub(age)).unwrap_or(now);
        let floor = if before == takeovers { floor } else { firm };
        let is_void = began.resets != resets;
        let began = Began { floor, empty_since: Epoch::ZERO, ..began };

        match answered {
            _ if is_void => Ok(()),
            Answered::Found(value, version) => {
                self.not_before(key, began, version, false)?;
                self.is_of(key, version, value)
            }
            Answered::Missing => self.may_be_missing(key, began, at),
            _ => Ok(()),
        }
    }

    fn raise(&mut self, key: usize, began: Began, floor: Floor) {
        // A response that spans a takeover may reflect a write lost in it.
        let stands = began.takeovers == self.partitions[self.partition_of[key].index()].takeovers;
        let known = &mut self.keys[key];
        for (known, raised) in [(&mut known.floor, stands || began.is_firm), (&mut known.firm, began.is_firm)] {
            if raised && known.is_none_or(|before| before.version < floor.version) {
                *known = Some(floor);
            }
        }
    }

    /// Checks that the version read or written is no older than the state known when the request began.
    fn not_before(&self, key: usize, began: Began, version: Version, write: bool) -> Held {
        let ahead = began
            .floor
            .is_none_or(|floor| version > floor.version || version == floor.version && !write && floor.there);

        ensure(ahead, NO_STALE, || format!("key {key}: {version} after {:?} was done", began.floor))?;
        ensure(version.epoch >= began.empty_since, NO_STALE, || {
            format!("key {key}: {version}, though its partition was lost before epoch {}", began.empty_since)
        })
    }

    /// Checks that each version has one value, and each write one version.
    ///
    /// The exception: a write and its request ID are lost together if the owner's replica is lost and no surviving
    /// replica has the write. A retry then executes it again, even if other clients have already read it.
    fn is_of(&mut self, key: usize, version: Version, value: u64) -> Held {
        let first = *self.keys[key].values.entry(version).or_insert(value);
        ensure(first == value, NO_STALE, || format!("key {key}: {version} is {first} and {value}"))?;

        let lost = &self.lost[self.partition_of[key].index()];
        let written = self.keys[key].versions.entry(value).or_default();
        written.insert(version);

        let mut in_turn = written.iter().zip(written.iter().skip(1));
        let again = in_turn.find(|(before, after)| !lost.iter().any(|lost| lost.is_between(**before, **after)));
        ensure(again.is_none() || self.duplicates, ONCE, || {
            let (before, after) = again.unwrap_or((&version, &version));
            format!("key {key}: the write of {value} is version {before} and version {after}")
        })
    }

    /// Records that the write of `value` completed. Returns the earliest time at which it may expire.
    fn done(&mut self, key: usize, value: u64, by: (Version, Duration)) -> Option<Duration> {
        let life = self.keys[key].lives.get_mut(&value)?;

        // A re-execution restarts the TTL.
        if life.done.is_none_or(|(version, _)| version < by.0) {
            life.done = Some(by);
        }

        Some(life.began + life.ttl.div_f64(CLOCKS))
    }

    /// Checks that no entry outlives its TTL, which keeps running across handoffs. Time spent queued at a frozen
    /// process extends it, because the receiver cannot measure that wait (see docs/internals/protocol.md).
    fn is_in_time(&self, key: usize, value: u64, began: Began) -> Held {
        let Some(life) = self.keys[key].lives.get(&value).copied() else { return Ok(()) };
        let Life { ttl, done: Some((_, done)), frozen, .. } = life else { return Ok(()) };

        let waited = self.frozen.until(began.at).saturating_sub(frozen);
        let over = done.max(self.slow_until.min(began.at)) + ttl.mul_f64(CLOCKS) + ON_THE_WAY + waited;
        ensure(began.at <= over, IN_TIME, || {
            format!("key {key}: {value} is found at {:?}, stored by {done:?} for {ttl:?}", began.at)
        })
    }

    /// An acknowledged entry must be present unless it was deleted, was lost with its holder, or expired.
    fn may_be_missing(&self, key: usize, began: Began, at: Duration) -> Held {
        let Some(floor) = began.floor.filter(|floor| floor.there) else { return Ok(()) };

        let lost = self.partitions[self.partition_of[key].index()].empty_since > floor.version.epoch;
        let deleted = self.keys[key].deletes.iter().any(|(_, until)| *until >= floor.began);

        // A later, unacknowledged write may have set a TTL.
        let later = self.keys[key].lives.values().filter(|life| life.done.is_none_or(|(_, done)| done >= floor.began));
        let replaced = later.into_iter().any(|life| at >= life.began + life.ttl.div_f64(CLOCKS));
        let over = replaced || floor.may_end.is_some_and(|end| at >= end);

        let is_explained = lost || deleted || over || self.may_evict;
        ensure(is_explained, NO_LOSS, || format!("key {key}: missing after {floor:?} was done"))
    }
}

#[cfg(test)]
mod tests {
    use nats_ring::types::Generation;

    use super::*;

    const P: PartitionId = PartitionId::new(0);

    fn v(epoch: u64, sequence: u64) -> Version {
        Version { epoch: Epoch::new(epoch), sequence }
    }

    fn answered(register: &mut Register, asked: Asked, answer: Answered) -> Held {
        let began = register.began(0, asked, (false, Duration::ZERO));
        register.ended(0, asked, began, (answer, Duration::ZERO))
    }

    /// A write is read as version 1.5, then acknowledged as 2.1 after a takeover that retained everything up to `kept`.
    fn executed_anew(kept: Option<Version>) -> Held {
        let mut register = Register::new(vec![P], 1);
        answered(&mut register, Asked::Get, Answered::Found(7, v(1, 5)))?;

        if let Some(kept) = kept {
            register.taken_over(P);
            register.kept(P, Epoch::new(2), kept);
        }

        answered(&mut register, Asked::Set(7, None), Answered::Stored(v(2, 1)))
    }

    #[test]
    fn a_write_is_re_executed_only_if_its_first_execution_was_lost() {
        let once = |held: Held| held.map_err(|broken| broken.invariant);
        assert_eq!(once(executed_anew(None)), Err(ONCE));
        assert_eq!(once(executed_anew(Some(v(1, 5)))), Err(ONCE));
        assert_eq!(once(executed_anew(Some(v(1, 4)))), Ok(()));
    }

    /// A new owner starts empty, then the former owner responds. If `lost`, the store rolled back in between.
    fn answered_by_the_former(register: &mut Register, generation: u64, lost: bool) -> Held {
        let generation = Generation::new(generation);
        let [former, latter] = [2, 3].map(|epoch| Term { generation, epoch: Epoch::new(epoch) });
        register.owned(ProcessId(1), P, former);
        register.owned(ProcessId(2), P, latter);

        if lost {
            register.store_went_back();
        }

        let began = register.began(0, Asked::Get, (false, Duration::ZERO));
        register.executed(P, former);
        register.ended(0, Asked::Get, began, (Answered::Found(7, v(2, 5)), Duration::ZERO))
    }

    #[test]
    fn an_owner_is_not_checked_against_a_takeover_that_the_store_lost() {
        let mut register = Register::new(vec![P], 1);
        let mut answered = |generation: u64, lost: bool| {
            answered_by_the_former(&mut register, generation, lost).map_err(|broken| broken.invariant)
        };

        assert_eq!(answered(1, false), Err(NO_STALE));
        assert_eq!(answered(1, true), Ok(()));

        // The next generation is checked as usual.
        assert_eq!(answered(2, false), Err(NO_STALE));
    }

    #[test]
    fn re_execution_in_the_next_generation_restarts_the_ttl() {
        let mut register = Register::new(vec![P], 1);
        register.began(0, Asked::Set(7, Some(Duration::from_secs(3))), (false, Duration::ZERO));

        let found = |register: &mut Register, version: Version, second: u64| {
            let at = Duration::from_secs(second);
            let began = register.began(0, Asked::Get, (false, at));
            let held = register.ended(0, Asked::Get, began, (Answered::Found(7, version), at));

            held.map_err(|broken| broken.invariant)
        };

        assert_eq!(found(&mut register, v(3, 5), 0), Ok(()));
        register.owned(ProcessId(1), P, Term { generation: Generation::new(2), epoch: Epoch::new(1) });

        // Its first version in the new generation is lower than its previous one.
        assert_eq!(found(&mut register, v(2, 1), 10), Ok(()));
        assert_eq!(found(&mut register, v(2, 1), 14), Err(IN_TIME));
    }

    #[test]
    fn a_response_from_the_previous_ring_does_not_constrain_the_new_one() {
        let mut register = Register::new(vec![P], 1);
        answered(&mut register, Asked::Set(8, None), Answered::Stored(v(1, 1))).unwrap();

        let began = register.began(0, Asked::Get, (false, Duration::ZERO));
        register.executed_elsewhere(P);
        register.ended(0, Asked::Get, began, (Answered::Found(7, v(2, 5)), Duration::ZERO)).unwrap();

        // The current ring's state is still checked.
        answered(&mut register, Asked::Get, Answered::Found(8, v(1, 1))).unwrap();
        let lost = answered(&mut register, Asked::Get, Answered::Missing);
        assert_eq!(lost.map_err(|broken| broken.invariant), Err(NO_LOSS));
    }
}
