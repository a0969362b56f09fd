//! Checks client histories and ring records for violations, independently of how they were produced.
//!
//! - [`register`]: each key behaves as a linearizable register. It may become empty only where the ring's records show
//!   that its partition could have been lost, and only once per loss. A single faulty node permits no loss.
//! - [`versions`]: versions are unique and increase over time, and only the recorded owner executes an epoch's writes.
//! - [`deadlines`]: no write begins after its deadline.
//! - [`ownership`]: each epoch has one owner, and epochs never decrease.
//! - [`appends`]: the external sink's tokens and contents agree with the responses that clients received.

pub mod appends;
pub mod deadlines;
pub mod ownership;
pub mod register;
pub mod versions;

use std::collections::BTreeMap;

use crate::common::sink::Write;
use crate::history::{Action, Operation, Outcome};
use ownership::Ownership;

/// The checker's input.
pub struct Evidence<'a> {
    pub operations: &'a [Operation],
    pub partitions: usize,
    /// Ownership history of the ring that stores the registers.
    pub cache: &'a Ownership,
    /// Ownership history of the ring that writes to the sink.
    pub writers: &'a Ownership,
    pub writes: &'a [Write],
}

/// Runs all checks and returns a description of each violation.
pub fn judge(evidence: &Evidence<'_>) -> Vec<String> {
    let mut wrong: Vec<String> = evidence.operations.iter().filter_map(absurd).collect();
    wrong.extend(evidence.cache.wrong.iter().map(|why| format!("cache ring: {why}")));
    wrong.extend(evidence.writers.wrong.iter().map(|why| format!("writers' ring: {why}")));
    wrong.extend(appends::check(evidence.writes, evidence.operations));
    wrong.extend(versions::check(evidence.operations, evidence.partitions, evidence.cache));
    wrong.extend(deadlines::check(evidence.operations, evidence.partitions, evidence.cache));

    let mut keys: BTreeMap<usize, Vec<&Operation>> = BTreeMap::new();
    for operation in evidence.operations.iter().filter(|o| !matches!(o.action, Action::Append(_))) {
        keys.entry(operation.key).or_default().push(operation);
    }

    for (key, operations) in keys {
        let losses = evidence.cache.losses(key % evidence.partitions);
        if let Err(why) = register::check(&operations, &losses) {
            wrong.push(format!("key {key}: {why}"));
        }
    }

    wrong
}

fn absurd(operation: &Operation) -> Option<String> {
    match &operation.outcome {
        Outcome::Absurd(answer) => Some(format!("{:?} through {}: {answer}", operation.action, operation.through)),
        _ => None,
    }
}
