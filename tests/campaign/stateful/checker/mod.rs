//! Compares everything that was seen during a stateful round with the final states, which say which runs committed.
//!
//! Each violation begins with the name of its check.

pub mod calls;
mod effects;

use super::clients::WATCHED_KEYS;
use super::record::Recorded;

type Check = fn(&Recorded, usize) -> Vec<String>;

/// The checks, each of which looks at one key.
const CHECKS: &[(&str, Check)] = &[
    ("states", states),
    ("calls", calls::outcomes),
    ("replies", calls::replies),
    ("sends", effects::sends),
    ("timers", effects::timers),
    ("jobs", effects::jobs),
    ("watches", watches),
    ("consumed", effects::consumed),
    ("published", effects::published),
];

/// Runs all checks and returns a description of each violation.
pub fn judge(recorded: &Recorded) -> Vec<String> {
    let mut wrong = Vec::new();

    for (name, check) in CHECKS {
        for key in 0..recorded.states.len() {
            wrong.extend(check(recorded, key).iter().map(|why| format!("{name}: key {key}: {why}")));
        }
    }

    wrong
}

/// Every committed run was given the state that the one before it left. A tag therefore identifies a whole prefix.
fn states(recorded: &Recorded, key: usize) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut before = None;

    for tag in &recorded.states[key] {
        let run = recorded.run(*tag);
        if !run.is_some_and(|run| run.key == key && run.follows == before) {
            wrong.push(format!("tag {tag} does not follow {before:?}: {run:?}"));
        }

        before = Some(*tag);
    }

    wrong
}

/// A watcher sees only committed states, never goes back, and ends at the final state.
fn watches(recorded: &Recorded, key: usize) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut latest = 0;

    for watched in recorded.watched.iter().filter(|watched| watched.key == key) {
        let seen = format!("{:?} through {} at {}", watched.last, watched.through, watched.at);
        let Some(length) = recorded.prefix(key, watched.last) else {
            wrong.push(format!("saw an uncommitted state: {seen}"));
            continue;
        };

        if length < latest {
            wrong.push(format!("went back from {latest} turns to {length}: {seen}"));
        }

        latest = length;
    }

    if key < WATCHED_KEYS && latest != recorded.states[key].len() {
        wrong.push(format!("ended at turn {latest} of {}", recorded.states[key].len()));
    }

    wrong
}
