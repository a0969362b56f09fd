//! Breadth-first search that visits every reachable state once.
//!
//! `explore` returns the number of states, the depth and event counts. On failure it returns the shortest path to a
//! broken invariant, or to a state from which the ring cannot settle even without further faults.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::coverage::{CoverageEvent, Tally};
use super::state::{Budget, State};
use super::transitions::Move;
use crate::types::guard::{Guard, without};

/// Identity hasher: fingerprints are already hashes.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().take(8).fold(0, |word, byte| word << 8 | u64::from(*byte));
    }
}

type Ids = HashMap<u128, u32, BuildHasherDefault<IdentityHasher>>;
const SHARDS: usize = 64;

/// The predecessor state and move by which a state was first reached.
#[derive(Debug, Clone, Copy)]
struct Reached {
    from: u32,
    by: Move,
    /// Multi-step operations completed along this path.
    done: Milestones,
}

const FIRST: Reached = Reached { from: 0, by: Move::Tick, done: Milestones { handoff: false, takeover: false } };

/// Whether a handoff and a takeover, which each take many moves, have completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Milestones {
    handoff: bool,
    takeover: bool,
}

impl Milestones {
    fn with(self, happened: impl Fn(CoverageEvent) -> bool) -> Self {
        Self {
            handoff: self.handoff || happened(CoverageEvent::HandedOff),
            takeover: self.takeover || happened(CoverageEvent::TakenOver),
        }
    }
}

/// The visited states, indexed by state ID.
struct StateGraph {
    shards: Vec<Mutex<Ids>>,
    count: AtomicU32,
    reached: Vec<Reached>,
    /// Fault-free transitions, as (from, to).
    edges: Vec<(u32, u32)>,
    converged: Vec<u32>,
}

/// One worker's results for one level of the search.
#[derive(Default)]
struct LevelResult {
    next: Vec<u32>,
    reached: Vec<(u32, Reached)>,
    edges: Vec<(u32, u32)>,
    converged: Vec<u32>,
    moves: u64,
    tally: Tally,
    violation: Option<(u32, Move, String)>,
}

/// Rebuilds states by replaying their moves, because a whole level would not fit in memory. Consecutive lookups share
/// most of their path, which is cached.
struct PathReplayer<'a> {
    graph: &'a StateGraph,
    states: Vec<(u32, State)>,
}

impl PathReplayer<'_> {
    fn to(&mut self, id: u32) -> &State {
        let mut at = id;
        let mut missing = Vec::new();

        // A state's ID is always higher than its predecessor's.
        loop {
            self.states.truncate(self.states.partition_point(|(cached_id, _)| *cached_id <= at));

            if self.states.last().is_some_and(|(cached_id, _)| *cached_id == at) {
                break;
            }

            let reached = self.graph.reached[at as usize];
            missing.push((at, reached.by));
            at = reached.from;
        }

        for (id, step) in missing.into_iter().rev() {
            let (_, before) = self.states.last().expect("the initial state is cached");
            let after = before.after(step, &mut Tally::default()).expect("the move succeeded before");
            self.states.push((id, after));
        }

        &self.states.last().expect("the initial state is cached").1
    }
}

/// The result of an exploration.
#[derive(Debug, Default)]
pub(super) struct SearchResult {
    pub(super) states: u64,
    pub(super) moves: u64,
    pub(super) depth: u32,
    pub(super) tally: Tally,
    /// The search stopped at the state limit, with states left unexplored.
    pub(super) truncated: bool,
    /// The violated invariant and the trace that leads to it.
    pub(super) violation: Option<(String, Vec<String>)>,
}

impl StateGraph {
    /// Returns a state's ID and whether the state is new.
    fn intern(&self, fingerprint: u128) -> (u32, bool) {
        let shard = &self.shards[(fingerprint >> 64) as usize % SHARDS];
        let mut ids = shard.lock();
        let mut new = false;

        let id = *ids.entry(fingerprint).or_insert_with(|| {
            new = true;
            self.count.fetch_add(1, Ordering::Relaxed)
        });

        (id, new)
    }

    fn expand(&self, id: u32, state: &State, result: &mut LevelResult) {
        let done = self.reached[id as usize].done;

        if state.unconverged_reason().is_none() {
            result.converged.push(id);
            result.tally.count(CoverageEvent::Converged);

            if state.budget == Budget::default() {
                result.tally.count(CoverageEvent::AllDone);
            }

            if done == (Milestones { handoff: true, takeover: true }) {
                result.tally.count(CoverageEvent::HandedOffAndTakenOver);
            }
        }

        for step in state.moves() {
            result.moves += 1;
            let mut tally = Tally::default();
            let after = state.after(step, &mut tally);

            result.tally.add(&tally);
            let next = match after {
                Ok(next) => next,
                Err(reason) => {
                    result.violation.get_or_insert((id, step, reason));
                    continue;
                }
            };

            let (to, new) = self.intern(next.fingerprint());
            if !state.is_fault(step) && to != id {
                result.edges.push((id, to));
            }

            if new {
                let done = done.with(|seen| tally.of(seen) > 0);
                result.reached.push((to, Reached { from: id, by: step, done }));
                result.next.push(to);
            }
        }
    }

    fn level(&self, first: &State, frontier: &[u32], off: &[Guard]) -> Vec<LevelResult> {
        let position = AtomicUsize::new(0);
        let threads = std::thread::available_parallelism().map_or(2, usize::from);
        let work = || {
            let _off = without(off);
            let mut result = LevelResult::default();
            let mut replayer = PathReplayer { graph: self, states: vec![(0, first.clone())] };

            loop {
                let from = position.fetch_add(64, Ordering::Relaxed);
                if from >= frontier.len() || result.violation.is_some() {
                    return result;
                }

                let until = (from + 64).min(frontier.len());
                frontier[from..until].iter().for_each(|id| self.expand(*id, replayer.to(*id), &mut result));
            }
        };

        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
            workers.into_iter().map(|worker| worker.join().expect("a move panicked: see above")).collect()
        })
    }

    /// Merges the results of a level and returns the next frontier.
    fn merge_level(&mut self, results: Vec<LevelResult>, found: &mut SearchResult) -> Vec<u32> {
        self.reached.resize(self.count.load(Ordering::Relaxed) as usize, FIRST);
        let mut next = Vec::new();
        for result in results {
            result.reached.into_iter().for_each(|(id, reached)| self.reached[id as usize] = reached);
            self.edges.extend(result.edges);
            self.converged.extend(result.converged);
            next.extend(result.next);
            found.moves += result.moves;
            found.tally.add(&result.tally);
        }

        next
    }

    /// Finds the shallowest state with no fault-free path to a settled state.
    fn first_stuck_state(&self) -> Option<u32> {
        let count = self.reached.len();
        let mut starts = vec![0_u32; count + 1];
        self.edges.iter().for_each(|(_, to)| starts[*to as usize + 1] += 1);
        (0..count).for_each(|id| starts[id + 1] += starts[id]);

        let mut filled = starts.clone();
        let mut sources = vec![0_u32; self.edges.len()];
        for (from, to) in &self.edges {
            sources[filled[*to as usize] as usize] = *from;
            filled[*to as usize] += 1;
        }

        let mut reaches = vec![false; count];
        let mut open = self.converged.clone();
        open.iter().for_each(|id| reaches[*id as usize] = true);

        while let Some(id) = open.pop() {
            for from in &sources[starts[id as usize] as usize..starts[id as usize + 1] as usize] {
                if !std::mem::replace(&mut reaches[*from as usize], true) {
                    open.push(*from);
                }
            }
        }

        reaches.iter().position(|reaches| !reaches).map(|id| u32::try_from(id).expect("state IDs fit in a u32"))
    }

    /// The moves that lead from the initial state to state `id`.
    fn path_to(&self, mut id: u32) -> Vec<Move> {
        let mut path = Vec::new();
        while id != 0 {
            let reached = self.reached[id as usize];
            path.push(reached.by);
            id = reached.from;
        }

        path.reverse();
        path
    }
}

/// Formats a path as one line per move.
fn format_trace(first: &State, path: &[Move]) -> Vec<String> {
    let mut state = first.clone();
    let mut lines = Vec::new();
    let start = state.now;

    for step in path {
        lines.push(format!("{:>6.1} {}", state.now.since(start).as_secs_f64() * 1000.0, state.describe_move(*step)));

        match state.after(*step, &mut Tally::default()) {
            Ok(next) => state = next,
            Err(_) => return lines,
        }
    }

    lines.push(format!("owners by the store: {:?}; at rest: {:?}", state.owners(), state.unconverged_reason()));
    lines
}

/// Explores until no new state is found, an invariant is broken, or `limit` states have been visited.
pub(super) fn explore(first: State, limit: u64, off: &[Guard]) -> SearchResult {
    let _off = without(off);
    let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
    let mut graph =
        StateGraph { shards, count: AtomicU32::new(0), reached: vec![FIRST], edges: Vec::new(), converged: Vec::new() };
    let mut found = SearchResult::default();
    let (id, _) = graph.intern(first.fingerprint());
    let mut frontier = vec![id];

    while !frontier.is_empty() {
        let mut results = graph.level(&first, &frontier, off);
        let violation = results.iter_mut().find_map(|result| result.violation.take());
        frontier = graph.merge_level(results, &mut found);
        found.states = u64::from(graph.count.load(Ordering::Relaxed));

        if let Some((id, step, reason)) = violation {
            let mut path = graph.path_to(id);
            path.push(step);
            found.violation = Some((reason, format_trace(&first, &path)));
            return found;
        }

        if std::env::var_os("EXPLORE_LEVELS").is_some() {
            let depth = found.depth;
            let states = found.states;
            let new = frontier.len();
            let done = found.tally.of(CoverageEvent::HandedOffAndTakenOver);

            eprintln!(
                "depth {depth:>4}: {states:>9} states, {new:>8} new; converged after handoff and takeover: {done}"
            );
        }

        if frontier.is_empty() {
            break;
        }

        found.depth += 1;

        if found.states >= limit {
            found.truncated = true;
            return found;
        }
    }

    if let Some(id) = graph.first_stuck_state() {
        let reason = "from here the ring does not converge, even without further faults".to_owned();
        found.violation = Some((reason, format_trace(&first, &graph.path_to(id))));
    }

    found
}
