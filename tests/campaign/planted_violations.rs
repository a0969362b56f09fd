//! Injects known violations into the recording of a real run, so that each run proves that the checker can detect them.
//!
//! Each `Plant` alters a copy of the recording in one way, and names the message that the checker must report.

use std::str::FromStr;

use nats_ring::types::Incarnation;
use uuid::Uuid;

use crate::checker::ownership::{Change, Ownership, What};
use crate::checker::{Evidence, judge};
use crate::common::sink::Write;
use crate::history::{Action, Operation, Outcome, Value};

/// Everything recorded during a round.
#[derive(Debug, Clone, Default)]
pub struct Recorded {
    pub operations: Vec<Operation>,
    /// Records of the ring that stores the registers.
    pub cache: Vec<Change>,
    /// Records of the ring that writes to the sink.
    pub writers: Vec<Change>,
    pub writes: Vec<Write>,
}

impl Recorded {
    /// Runs the checker and returns the violations.
    pub fn judged(&self, partitions: usize) -> Vec<String> {
        let cache = Ownership::of(&self.cache);
        let writers = Ownership::of(&self.writers);
        let operations = &self.operations;
        let writes = &self.writes;

        judge(&Evidence { operations, partitions, cache: &cache, writers: &writers, writes })
    }
}

/// Injects each violation separately into a recording that passes the checker. Returns the violations that were
/// detected, and an error for each one missed.
pub fn planted(recorded: &Recorded, partitions: usize) -> (Vec<Plant>, Vec<String>) {
    let mut found = Vec::new();
    let mut wrong = Vec::new();
    for plant in Plant::ALL {
        // A short round may offer nowhere to inject it, for example if no writer lost its partitions.
        let Some(with) = plant.put_into(recorded, partitions) else { continue };

        let said = with.judged(partitions);
        if said.iter().any(|why| why.contains(plant.found_as())) {
            found.push(*plant);
        } else {
            wrong.push(format!("the judge is blind: it did not find {plant:?}, and said {said:?}"));
        }
    }

    (found, wrong)
}

/// A kind of violation to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plant {
    /// A read returns a value that was overwritten before the read began.
    StaleRead,
    /// A read misses an acknowledged write, although no owner was lost.
    LostWrite,
    /// An acknowledged append is missing from the sink.
    LostAppend,
    /// A second node claims a partition at an epoch that already has an owner.
    SecondOwner,
    /// A node other than the owner acknowledges a write.
    SecondExecutor,
    /// A second writer contacts the sink at an epoch that already has an owner.
    SecondWriter,
    /// The sink accepts a write after seeing a later token.
    TokenBack,
}

impl Plant {
    pub const ALL: &[Self] = &[
        Self::StaleRead,
        Self::LostWrite,
        Self::LostAppend,
        Self::SecondOwner,
        Self::SecondExecutor,
        Self::SecondWriter,
        Self::TokenBack,
    ];

    /// Text that the checker's report of this violation contains.
    pub fn found_as(self) -> &'static str {
        match self {
            Self::StaleRead | Self::LostWrite => "not linearizable",
            Self::LostAppend => "was acknowledged and is not there",
            Self::SecondOwner => "two owners at epoch",
            Self::SecondExecutor => "executed at epoch",
            Self::SecondWriter => "two writers at epoch",
            Self::TokenBack => "the sink took epoch",
        }
    }

    /// Returns a copy of the recording with this violation injected, or `None` if it has no suitable operation or
    /// record.
    pub fn put_into(self, recorded: &Recorded, partitions: usize) -> Option<Recorded> {
        let mut planted = recorded.clone();
        match self {
            Self::StaleRead => {
                let (read, value) = stale_read(&recorded.operations)?;
                planted.operations[read].outcome = Outcome::Ok { found: Some(value) };
            }
            Self::LostWrite => {
                let read = lost_write(recorded, partitions)?;
                planted.operations[read].outcome = Outcome::Ok { found: None };
            }
            Self::LostAppend => {
                let appended = |write: &Write| {
                    let value = write.value.as_u64().map(Action::Append);
                    write.accepted && recorded.operations.iter().any(|o| is_ok(o) && Some(o.action) == value)
                };

                planted.writes.remove(recorded.writes.iter().position(appended)?);
            }
            Self::SecondOwner => {
                let at = recorded.cache.iter().position(|change| matches!(change.what, What::Claim(..)))?;
                let mut second = recorded.cache[at].clone();
                let What::Claim(_, claim) = &mut second.what else { return None };

                claim.owner.incarnation = stranger();
                planted.cache.insert(at + 1, second);
            }
            Self::SecondExecutor => second_executor(&mut planted, partitions)?,
            Self::SecondWriter => {
                let mut second = recorded.writes.iter().find(|write| write.accepted)?.clone();
                second.token.incarnation = stranger();
                second.accepted = false;
                planted.writes.push(second);
            }
            Self::TokenBack => {
                let earlier = |one: &Write, other: &Write| {
                    one.accepted
                        && other.accepted
                        && one.partition == other.partition
                        && one.token.epoch < other.token.epoch
                };

                let refused = recorded.writes.iter().enumerate().find_map(|(number, late)| {
                    let late_to = recorded.writes[..number].iter().find(|first| earlier(first, late))?;
                    Some(Write { value: u64::MAX.into(), ..late_to.clone() })
                });

                planted.writes.push(refused?);
            }
        }

        Some(planted)
    }
}

impl FromStr for Plant {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        Self::ALL.iter().copied().find(|plant| format!("{plant:?}") == text).ok_or(())
    }
}

fn is_ok(operation: &Operation) -> bool {
    matches!(operation.outcome, Outcome::Ok { .. })
}

fn is_set(operation: &Operation) -> bool {
    is_ok(operation) && matches!(operation.action, Action::Set(_))
}

/// An incarnation that no node has.
fn stranger() -> Incarnation {
    Incarnation { start: u64::MAX, id: Uuid::from_u128(0xbad) }
}

/// Finds a read that can be made stale. Returns its index, and a value that was overwritten by a write acknowledged
/// before the read began.
pub fn stale_read(operations: &[Operation]) -> Option<(usize, Value)> {
    let sets_of = |key| operations.iter().filter(move |o| is_set(o) && o.key == key);
    operations.iter().enumerate().filter(|(_, read)| is_ok(read) && read.action == Action::Get).find_map(
        |(number, read)| {
            let answered = sets_of(read.key).filter(|second| second.answered < read.asked);
            let second = answered.max_by_key(|second| second.asked)?;
            let first = sets_of(read.key).find(|first| first.answered < second.asked)?;
            let Action::Set(value) = first.action else { return None };

            Some((number, value))
        },
    )
}

/// The index of a read that must find a value: a write was acknowledged before it, with no possible loss in between.
fn lost_write(recorded: &Recorded, partitions: usize) -> Option<usize> {
    let owners = Ownership::of(&recorded.cache);
    recorded.operations.iter().position(|read| {
        let Operation { action: Action::Get, outcome: Outcome::Ok { found: Some(_) }, key, .. } = read else {
            return false;
        };

        let losses = owners.losses(key % partitions);
        let kept = |set: &Operation| losses.iter().all(|loss| loss.to < set.asked || loss.from > read.answered);
        let before = |set: &&Operation| is_set(set) && set.key == *key && set.answered < read.asked;

        recorded.operations.iter().filter(before).any(kept)
    })
}

/// Attributes a write whose owner is known to a different node.
fn second_executor(planted: &mut Recorded, partitions: usize) -> Option<()> {
    let owners = Ownership::of(&planted.cache);
    let owned = |o: &&mut Operation| {
        is_set(o) && o.version.is_some_and(|(epoch, _)| owners.owner(o.key % partitions, epoch).is_some())
    };

    let write = planted.operations.iter_mut().find(owned)?;
    write.by = Some("stranger".to_owned());
    Some(())
}
