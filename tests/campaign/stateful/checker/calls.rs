//! Checks the responses to calls and reads against a key's final state.

use std::collections::BTreeMap;

use crate::history::{Action, Moment, Operation, Outcome, Value};
use crate::stateful::record::{Cause, Recorded, Tag};

/// A call commits at most once. It has committed if it was acknowledged, with the run that every reply names. It has
/// not if the worker rejected it, or if every attempt was reported as not executed.
pub fn outcomes(recorded: &Recorded, key: usize) -> Vec<String> {
    let mut commits: BTreeMap<Value, Vec<Tag>> = BTreeMap::new();
    for run in recorded.committed(key) {
        if let Cause::Call(call) = run.cause {
            commits.entry(call).or_default().push(run.tag);
        }
    }

    let mut wrong = Vec::new();
    for (call, attempts) in attempts(recorded, key) {
        let tags = commits.remove(&call).unwrap_or_default();
        wrong.extend(outcome(&attempts, &tags).map(|why| format!("call {call} {why}; it committed as {tags:?}")));
    }

    wrong.extend(commits.keys().map(|call| format!("call {call} committed, but was never sent")));
    wrong
}

fn outcome(attempts: &[&Operation], tags: &[Tag]) -> Option<String> {
    if tags.len() > 1 {
        return Some("took effect twice".to_owned());
    }

    if !tags.is_empty() && attempts.iter().all(|attempt| matches!(attempt.outcome, Outcome::Fail(_))) {
        return Some("was reported as not executed".to_owned());
    }

    attempts.iter().find_map(|attempt| {
        let Operation { through, answered, .. } = attempt;
        match attempt.outcome {
            Outcome::Ok { found } if found == tags.first().copied() => None,
            Outcome::Ok { found: Some(tag) } => {
                Some(format!("is lost: {through} acknowledged it as {tag} at {answered}"))
            }
            Outcome::Ok { found: None } => Some(format!("was rejected through {through} at {answered}")),
            _ => None,
        }
    })
}

fn attempts(recorded: &Recorded, key: usize) -> BTreeMap<Value, Vec<&Operation>> {
    let mut attempts: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for operation in recorded.operations.iter().filter(|operation| operation.key == key) {
        if let Action::Call(call) = operation.action {
            attempts.entry(call).or_default().push(operation);
        }
    }

    attempts
}

/// A reply that shows a prefix of the final state.
struct Shown<'a> {
    operation: &'a Operation,
    /// When the first attempt began. A retry's reply can be as old as that.
    asked: Moment,
    length: usize,
}

/// Every reply shows a prefix of the final state, which includes all that any reply had shown before the request began.
pub fn replies(recorded: &Recorded, key: usize) -> Vec<String> {
    let attempts = attempts(recorded, key);
    let mut wrong = Vec::new();
    let mut shown = Vec::new();

    for operation in recorded.operations.iter().filter(|operation| operation.key == key) {
        let (last, asked) = match (&operation.outcome, operation.action) {
            (Outcome::Ok { found: Some(tag) }, Action::Call(call)) => (Some(*tag), attempts[&call][0].asked),
            (Outcome::Ok { found }, Action::Get) => (*found, operation.asked),
            (Outcome::Absurd(_), _) => {
                wrong.push(format!("is not one that the contract allows: {operation:?}"));
                continue;
            }
            _ => continue,
        };

        match recorded.prefix(key, last) {
            Some(length) => shown.push(Shown { operation, asked, length }),
            None => wrong.push(format!("shows an uncommitted state: {operation:?}")),
        }
    }

    for later in &shown {
        // The prefix in a call's reply ends with the call's own turn.
        let found = later.length - usize::from(later.operation.action != Action::Get);
        let missed = shown.iter().find(|earlier| earlier.operation.answered < later.asked && earlier.length > found);

        if let Some(earlier) = missed {
            wrong.push(format!("breaks real-time order: {:?} misses {:?}", later.operation, earlier.operation));
        }
    }

    wrong
}
