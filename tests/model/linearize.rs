//! Searches for an order of one key's operations that respects real time and that the reference model accepts.

use std::collections::{BTreeMap, HashSet};

use nats_ring::cache::Version;

use crate::history::{History, Moment, Operation};
use crate::reference::{Model, State};
use crate::request::{Command, Failure};

/// The search gives up after visiting this many states.
const MAX_STATES: usize = 500_000;

pub(crate) enum Refutation {
    /// The longest valid order cannot continue with this operation.
    Stuck {
        operation: Box<Operation>,
        state: Box<State>,
    },
    Undecided,
}

/// Operations that take effect in sequence.
struct Lane {
    operations: Vec<Operation>,
    /// The operations may never take effect.
    is_optional: bool,
}

impl Lane {
    /// For each position, the oldest version that a response from there on shows.
    fn oldest_versions_ahead(&self) -> Vec<Option<Version>> {
        let mut oldest = vec![None; self.operations.len() + 1];
        for (position, operation) in self.operations.iter().enumerate().rev() {
            let version = operation.outcome.as_ref().ok().and_then(|response| response.version);
            oldest[position] = version.into_iter().chain(oldest[position + 1]).min();
        }

        oldest
    }
}

fn lanes(history: &History, key: &str) -> Vec<Lane> {
    let mut lanes = Vec::new();
    let mut callers = BTreeMap::<u64, Vec<Operation>>::new();
    for operation in history.operations.iter().filter(|operation| operation.affects(key)) {
        let command = operation.request().map(|request| request.command);
        let stale_ms = operation.outcome.as_ref().ok().and_then(|response| response.stale_ms).unwrap_or(0);
        let meets_crash = history.crash_during(operation.start.ms.saturating_sub(stale_ms), operation.end.ms).is_some();

        let mut add_possible_execution = || {
            let outcome = Err(Failure::new("unknown", "a possible execution"));
            let operations = vec![Operation { end: Moment::NEVER, outcome, ..operation.clone() }];
            lanes.push(Lane { operations, is_optional: true });
        };

        // These two are not deduplicated, so a retry after a crash can execute them again.
        if meets_crash && matches!(command, None | Some(Command::GetAndTouch)) {
            add_possible_execution();
        }

        match &operation.outcome {
            Err(failure) if !failure.is_verdict() => {
                if command.is_none_or(|command| failure.may_have_executed() && !command.is_read_only()) {
                    add_possible_execution();
                }
            }
            // A read below quorum may see a write that the crash undoes.
            _ if operation.front.is_eventual() && meets_crash => {}
            // Nobody else writes a session, so its caller's reads cannot be behind.
            _ if operation.front.is_eventual() && !key.starts_with("session:") => {
                let earlier = Moment { ms: operation.start.ms.saturating_sub(stale_ms), tick: 0 };
                let start = if stale_ms > 0 { earlier } else { operation.start };
                lanes.push(Lane { operations: vec![Operation { start, ..operation.clone() }], is_optional: false });
            }
            _ => callers.entry(operation.caller).or_default().push(operation.clone()),
        }
    }

    lanes.extend(callers.into_values().map(|operations| Lane { operations, is_optional: false }));
    lanes
}

pub(crate) fn linearize(history: &History, key: &str, model: &Model, initial: State) -> Result<(), Refutation> {
    let lanes = lanes(history, key);

    // The full search is slower, but gets as far as the operation that cannot be explained.
    search(&lanes, model, initial.clone(), true).or_else(|refutation| match search(&lanes, model, initial, false) {
        Err(Refutation::Undecided) => Err(refutation),
        result => result,
    })
}

/// A depth-first search over the positions in all lanes and the model's state.
fn search(lanes: &[Lane], model: &Model, initial: State, prunes: bool) -> Result<(), Refutation> {
    let oldest_ahead: Vec<_> = lanes.iter().map(Lane::oldest_versions_ahead).collect();

    // Versions only grow, so no order can continue from a state that has passed a version which is yet to be seen.
    let is_dead_end = |positions: &[usize], state: &State| {
        let mut ahead = oldest_ahead.iter().zip(positions).filter_map(|(oldest, position)| oldest[*position]);
        prunes && ahead.any(|version| version < state.newest_version)
    };

    let mut stack = vec![(vec![0; lanes.len()], initial)];
    let mut visited = HashSet::new();
    let mut furthest: Option<(&Operation, usize, State)> = None;

    while let Some((positions, state)) = stack.pop() {
        let heads = || {
            let lanes = lanes.iter().zip(&positions).enumerate();
            lanes.filter_map(|(index, (lane, position))| Some((index, lane, lane.operations.get(*position)?)))
        };

        let required = heads().filter(|(_, lane, _)| !lane.is_optional);
        let Some((due_index, _, due)) = required.min_by_key(|(.., head)| head.end) else { return Ok(()) };

        if furthest.as_ref().is_none_or(|(stuck, position, _)| (stuck.end, *position) < (due.end, positions[due_index]))
        {
            furthest = Some((due, positions[due_index], state.clone()));
        }

        let mut candidates: Vec<_> = heads().filter(|(.., head)| head.start <= due.end).collect();

        // The operation that ends first is the most likely to be next, so it goes on top of the stack.
        candidates.sort_by_key(|(.., head)| std::cmp::Reverse(head.end));

        for (index, _, head) in candidates {
            for state in model.step(&state, head).into_iter().rev() {
                let mut positions = positions.clone();
                positions[index] += 1;

                if !is_dead_end(&positions, &state) && visited.insert((positions.clone(), state.clone())) {
                    stack.push((positions, state));
                }
            }
        }

        if visited.len() > MAX_STATES {
            return Err(Refutation::Undecided);
        }
    }

    let (operation, _, state) = furthest.unwrap();
    Err(Refutation::Stuck { operation: Box::new(operation.clone()), state: Box::new(state) })
}
