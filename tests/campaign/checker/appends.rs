//! Checks that the external sink and its clients saw one owner at a time.
//!
//! Takes the write attempts in the order that the sink processed them, and the responses that clients received. Reports
//! decreasing tokens, two incarnations in one epoch, and writes that were acknowledged but missing, rejected but
//! present, or duplicated.

use std::collections::HashMap;

use nats_ring::types::{Epoch, Generation, Incarnation};

use crate::common::sink::Write;
use crate::history::{Action, Operation, Outcome, Value};

/// Returns the violations.
pub fn check(writes: &[Write], operations: &[Operation]) -> Vec<String> {
    let mut wrong = tokens(writes);
    let mut accepted: HashMap<Value, usize> = HashMap::new();
    for write in writes.iter().filter(|write| write.accepted) {
        match write.value.as_u64() {
            Some(value) => *accepted.entry(value).or_default() += 1,
            None => wrong.push(format!("the sink holds a value that nobody wrote: {}", write.value)),
        }
    }

    for Operation { action, outcome, .. } in operations {
        let Action::Append(value) = action else { continue };
        match (outcome, accepted.get(value).copied().unwrap_or(0)) {
            (_, 2..) => wrong.push(format!("append {value} was executed more than once")),
            (Outcome::Ok { .. }, 0) => wrong.push(format!("append {value} was acknowledged and is not there")),
            (Outcome::Fail(why), 1) => wrong.push(format!("append {value} was refused ({why}) and is there")),
            _ => {}
        }
    }

    wrong
}

/// Checks that the tokens of accepted writes never decrease, and that all attempts in an epoch come from one
/// incarnation.
fn tokens(writes: &[Write]) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut owners: HashMap<(u64, Generation, Epoch), Incarnation> = HashMap::new();
    let mut highest: HashMap<u64, (Generation, Epoch)> = HashMap::new();

    for Write { partition, token, accepted, .. } in writes {
        let order = (token.generation, token.epoch);
        let owner = owners.entry((*partition, order.0, order.1)).or_insert(token.incarnation);
        if *owner != token.incarnation {
            wrong.push(format!(
                "partition {partition}: two writers at epoch {}: {owner}, {}",
                order.1, token.incarnation
            ));
        }

        let highest = highest.entry(*partition).or_insert(order);
        if *accepted && order < *highest {
            wrong.push(format!("partition {partition}: the sink took epoch {} after {}", order.1, highest.1));
        }

        if *accepted {
            *highest = order.max(*highest);
        }
    }

    wrong
}
