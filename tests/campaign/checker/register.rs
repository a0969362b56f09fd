//! Checks that the client history of one register is linearizable.
//!
//! Each operation must appear to take effect at one instant between its request and its response. The search is that of
//! Wing and Gong ("Testing and verifying concurrent objects", 1993), with Lowe's memoisation ("Testing for
//! linearizability", 2017). An operation may come next if it started before any other pending operation completed. A
//! state (completed operations and current value) is never visited twice.
//!
//! Unique values keep the search fast. A matching read can be taken at once. A write with an unknown outcome counts
//! only if its value was read, and must then precede the end of the first such read.
//!
//! A **loss** models the crash of all replicas: it may empty the register at most once within its interval.

use std::collections::{HashMap, HashSet};

use crate::history::{Action, Moment, Operation, Outcome, Value};

/// Maximum number of states explored for one register before the checker gives up.
const STATES_MAX: usize = 2_000_000;

/// An interval in which the register may have been emptied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loss {
    pub from: Moment,
    pub to: Moment,
}

/// What one operation does to the register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Effect {
    Write(Value),
    Read(Option<Value>),
    /// Either empties the register or has no effect.
    Lose,
}

#[derive(Debug, Clone, Copy)]
struct Step {
    asked: Moment,
    answered: Moment,
    effect: Effect,
}

/// A search state. The completed steps are all those below `done_below`, plus those in `beyond`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    done_below: usize,
    beyond: Vec<usize>,
    value: Option<Value>,
}

impl State {
    fn is_done(&self, step: usize) -> bool {
        step < self.done_below || self.beyond.binary_search(&step).is_ok()
    }

    /// The state after completing `step`, with `value` in the register.
    fn with(&self, step: usize, value: Option<Value>) -> Self {
        let mut next = Self { value, ..self.clone() };
        let Err(at) = next.beyond.binary_search(&step) else { return next };

        next.beyond.insert(at, step);
        let run = next.beyond.iter().enumerate().take_while(|(n, step)| **step == next.done_below + n).count();
        next.beyond.drain(..run);
        next.done_below += run;

        next
    }
}

/// Checks that the operations on one key are those of an initially empty register. The error describes the violation.
pub fn check(operations: &[&Operation], losses: &[Loss]) -> Result<(), String> {
    let mut steps = steps(operations)?;
    steps.extend(losses.iter().map(|loss| Step { asked: loss.from, answered: loss.to, effect: Effect::Lose }));
    steps.sort_by_key(|step| (step.asked, step.answered));

    search(&steps)
}

/// The operations known to have taken effect: those acknowledged, and indeterminate writes whose value was read.
fn steps(operations: &[&Operation]) -> Result<Vec<Step>, String> {
    let mut read_first: HashMap<Value, Moment> = HashMap::new();
    for operation in operations {
        if let Action::Get = operation.action
            && let Outcome::Ok { found: Some(value) } = &operation.outcome
        {
            let first = read_first.entry(*value).or_insert(operation.answered);
            *first = operation.answered.min(*first);
        }
    }

    let mut steps = Vec::new();
    let mut written = HashSet::new();
    for Operation { action, outcome, asked, answered, .. } in operations.iter().copied() {
        let (effect, answered) = match (action, outcome) {
            (Action::Get, Outcome::Ok { found }) => (Effect::Read(*found), *answered),
            (Action::Set(value), Outcome::Ok { .. }) => (Effect::Write(*value), *answered),
            (Action::Set(value), Outcome::Unknown(_) | Outcome::Absurd(_)) => match read_first.get(value) {
                Some(first_read) => (Effect::Write(*value), *first_read),
                None => continue,
            },
            _ => continue,
        };

        if let Effect::Write(value) = effect {
            written.insert(value);
        }

        steps.push(Step { asked: *asked, answered, effect });
    }

    match read_first.keys().find(|value| !written.contains(value)) {
        Some(value) => Err(format!("value {value} was read, and surely never written")),
        None => Ok(steps),
    }
}

fn search(steps: &[Step]) -> Result<(), String> {
    let start = State { done_below: 0, beyond: Vec::new(), value: None };
    let mut seen = HashSet::from([start.clone()]);
    let mut open = vec![start];
    let mut furthest: Option<State> = None;

    while let Some(state) = open.pop() {
        if state.done_below == steps.len() {
            return Ok(());
        }

        if seen.len() > STATES_MAX {
            return Err(format!("undecided: more than {STATES_MAX} states"));
        }

        for next in followers(steps, &state) {
            if seen.insert(next.clone()) {
                open.push(next);
            }
        }

        if furthest.as_ref().is_none_or(|known| known.done_below < state.done_below) {
            furthest = Some(state);
        }
    }

    Err(furthest.map_or_else(String::new, |state| stuck(steps, &state)))
}

/// The states reachable in one step.
fn followers(steps: &[Step], state: &State) -> Vec<State> {
    let pending = || (state.done_below..steps.len()).filter(|step| !state.is_done(*step));
    let mut first_answer = Moment::MAX;
    for step in pending() {
        if steps[step].asked > first_answer {
            break;
        }

        first_answer = first_answer.min(steps[step].answered);
    }

    let candidates: Vec<usize> = pending().take_while(|step| steps[*step].asked <= first_answer).collect();

    // A read changes nothing, so taking a matching read first never rules out another step.
    if let Some(step) = candidates.iter().find(|step| steps[**step].effect == Effect::Read(state.value)) {
        return vec![state.with(*step, state.value)];
    }

    let mut next = Vec::new();
    for step in candidates {
        match steps[step].effect {
            Effect::Write(value) => next.push(state.with(step, Some(value))),
            Effect::Read(_) => {}
            Effect::Lose => {
                next.push(state.with(step, None));

                if steps[step].answered == first_answer {
                    next.push(state.with(step, state.value));
                }
            }
        }
    }

    next
}

/// Describes the steps around the furthest state that the search reached.
fn stuck(steps: &[Step], state: &State) -> String {
    let around: Vec<String> = (state.done_below.saturating_sub(4)..steps.len())
        .take(10)
        .map(|at| {
            let Step { asked, answered, effect } = steps[at];
            let done = if state.is_done(at) { "done" } else { "open" };
            format!("  {done} {asked}..{answered} {effect:?}")
        })
        .collect();

    format!("not linearizable; no order gets beyond value {:?} here:\n{}", state.value, around.join("\n"))
}
