//! Exhaustive model checking of a small ring, using the real state machines.
//!
//! Two nodes own one partition each and a third joins, with a budget of faults, such as a crash or a declined handoff.
//! `transitions` enumerates the transitions, `search` follows them all, and `fingerprint` identifies equivalent states.
//! Every state must satisfy `invariants`. From every state, the ring must converge to a live owner for each partition
//! if no further fault occurs. `docs/internals/testing.md` describes the scope.
//!
//! `make explore` runs all scenarios up to a practical limit, and `EXPLORE=<name>` runs one. By default only the first
//! states of two are explored.
//!
//! A *move* here is a transition of the model, not a handoff. A *stray* write is one whose writer has stopped waiting
//! for it.

mod checks;
mod coverage;
mod disks;
mod executor;
mod fingerprint;
mod search;
mod shared_part;
mod state;
mod trace;
mod transitions;

use std::time::Instant;

use coverage::CoverageEvent;
use search::{SearchResult, explore};
use state::{Budget, Scenario, State};

use crate::types::guard::Guard;

const NO_FAULTS: Budget =
    Budget { joins: 0, crashes: 0, pauses: 0, timeouts: 0, drains: 0, declines: 0, withdrawals: 0, restarts: 0 };
const JOIN: Budget = Budget { joins: 1, ..NO_FAULTS };
const CRASH: Budget = Budget { crashes: 1, ..NO_FAULTS };
const PAUSE: Budget = Budget { pauses: 1, ..NO_FAULTS };
const TIMEOUT: Budget = Budget { timeouts: 1, ..NO_FAULTS };
const ALL: Budget = Budget { crashes: 1, pauses: 1, timeouts: 1, ..JOIN };
const DECLINED_JOIN: Budget = Budget { declines: 1, ..JOIN };
const DECLINED_DRAIN: Budget = Budget { drains: 1, declines: 1, ..NO_FAULTS };
const WITHDRAWAL: Budget = Budget { withdrawals: 1, ..NO_FAULTS };

const CURRENT: &str = "0.8.0+refills";
/// One of these nodes lacks entries, and one takes no refills.
const MIXED: [&str; 3] = [CURRENT, "0.8.0+refills.evicted", "0.8.0"];

const fn scenario(name: &'static str, budget: Budget) -> Scenario {
    Scenario {
        name,
        budget,
        owners: 2,
        weight: 2,
        lag_ms: 0,
        returns: true,
        fixed_order: false,
        versions: None,
        has_disks: false,
    }
}

/// A scenario in which a second node joins one that owns every partition.
const fn second(name: &'static str, budget: Budget) -> Scenario {
    Scenario { owners: 1, weight: 1, ..scenario(name, budget) }
}

const fn replicated(base: Scenario) -> Scenario {
    Scenario { versions: Some([CURRENT; 3]), fixed_order: true, ..base }
}

/// A scenario with three different nodes that replicate.
const fn mixed(name: &'static str, budget: Budget) -> Scenario {
    Scenario { owners: 3, weight: 1, fixed_order: true, versions: Some(MIXED), ..scenario(name, budget) }
}

/// A scenario in which stateful nodes restart from their files.
const fn with_disks(name: &'static str, owners: usize, budget: Budget) -> Scenario {
    let versions = Some(["0.8.0+disk-recovery.wal"; 3]);

    Scenario { owners, versions, has_disks: true, ..mixed(name, budget) }
}

static SCENARIOS: &[Scenario] = &[
    scenario("join", JOIN),
    scenario("pair-crash", CRASH),
    scenario("pair-pause", PAUSE),
    scenario("pair-timeout", TIMEOUT),
    scenario("pair-crash-pause", Budget { crashes: 1, ..PAUSE }),
    scenario("pair-crash-timeout", Budget { crashes: 1, ..TIMEOUT }),
    scenario("pair-pause-timeout", Budget { pauses: 1, ..TIMEOUT }),
    scenario("pair-all", Budget { joins: 0, ..ALL }),
    scenario("join-crash", Budget { crashes: 1, ..JOIN }),
    scenario("join-pause", Budget { pauses: 1, ..JOIN }),
    scenario("join-timeout", Budget { timeouts: 1, ..JOIN }),
    second("second-pause", Budget { pauses: 1, ..JOIN }),
    second("second-all", ALL),
    scenario("all", ALL),
    Scenario { fixed_order: true, ..scenario("all-in-turn", ALL) },
    scenario("pair-withdraw", WITHDRAWAL),
    Scenario { versions: Some([CURRENT; 3]), ..second("refill-join-any-order", DECLINED_JOIN) },
    Scenario { versions: Some([CURRENT; 3]), ..scenario("refill-drain-any-order", DECLINED_DRAIN) },
    Scenario { versions: Some(MIXED), ..second("mixed-join-any-order", JOIN) },
    replicated(second("refill-join-withdraw", Budget { withdrawals: 1, ..DECLINED_JOIN })),
    replicated(scenario("refill-drain", DECLINED_DRAIN)),
    replicated(scenario("refill-drain-withdraw", Budget { withdrawals: 1, ..DECLINED_DRAIN })),
    replicated(scenario("refill-drain-crash", Budget { crashes: 1, ..DECLINED_DRAIN })),
    replicated(scenario("refill-drain-timeout", Budget { timeouts: 1, ..DECLINED_DRAIN })),
    mixed("mixed-drain", Budget { drains: 1, ..NO_FAULTS }),
    mixed("mixed-withdraw", WITHDRAWAL),
    mixed("mixed-drain-withdraw", Budget { withdrawals: 1, ..DECLINED_DRAIN }),
    with_disks("disks-restart", 2, Budget { restarts: 1, ..NO_FAULTS }),
    with_disks("disks-two-restarts", 2, Budget { restarts: 2, ..NO_FAULTS }),
    with_disks("disks-three-restarts", 3, Budget { restarts: 3, ..NO_FAULTS }),
];

fn named(name: &str) -> &'static Scenario {
    SCENARIOS.iter().find(|scenario| scenario.name == name).expect("a scenario")
}

fn report(scenario: &Scenario, found: &SearchResult, seconds: f64) {
    let states = found.states;
    let moves = found.moves;
    let depth = found.depth;
    let end = if found.truncated { "cut" } else { "exhausted" };

    eprintln!("{:<16} {states:>10} states {moves:>11} moves depth {depth:>4} {seconds:>7.1} s {end}", scenario.name);
    eprintln!("    {:?}", found.tally);

    if let Some((reason, path)) = &found.violation {
        eprintln!("    {reason}");
        path.iter().for_each(|line| eprintln!("    {line}"));
    }
}

fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

/// The wall clock is used only for reporting.
#[allow(clippy::disallowed_methods)]
fn run(scenario: &'static Scenario, limit: u64, off: &[Guard]) -> SearchResult {
    let start = Instant::now();
    let found = explore(State::settled(scenario), limit, off);
    report(scenario, &found, start.elapsed().as_secs_f64());

    found
}

/// Asserts that the scenario is explored exhaustively with no violation, and that every event in `seen` occurred.
fn assert_exhausted(name: &str, seen: &[CoverageEvent]) {
    let found = run(named(name), u64::MAX, &[]);
    assert_eq!(found.violation, None, "{name}");
    assert!(!found.truncated);

    for seen in seen.iter().chain(&[CoverageEvent::Converged, CoverageEvent::AllDone]) {
        assert!(found.tally.of(*seen) > 0, "{name}: {seen:?} never happened");
    }
}

#[test]
fn a_node_joins_and_takes_its_share_in_every_order_of_events() {
    assert_exhausted("join", &[CoverageEvent::LeaseAcquired, CoverageEvent::Planned, CoverageEvent::HandedOff]);
}

#[test]
fn one_of_two_crashes_at_any_moment_and_the_other_takes_over() {
    assert_exhausted("pair-crash", &[CoverageEvent::Crashed, CoverageEvent::Evicted, CoverageEvent::TakenOver]);
}

#[test]
fn a_heartbeat_of_two_is_lost_or_late_at_any_moment() {
    assert_exhausted("pair-timeout", &[CoverageEvent::TimedOut, CoverageEvent::StrayLanded]);
}

#[test]
fn a_draining_node_forces_a_partition_on_a_successor_that_has_declined() {
    assert_exhausted("refill-drain", &[CoverageEvent::Declined, CoverageEvent::Forced, CoverageEvent::Left]);
}

#[test]
fn a_node_of_any_release_drains_to_the_others() {
    assert_exhausted("mixed-drain", &[CoverageEvent::HandedOff, CoverageEvent::Left]);
}

#[test]
fn a_node_of_any_release_withdraws_and_a_survivor_takes_over() {
    assert_exhausted("mixed-withdraw", &[CoverageEvent::LeaseLost, CoverageEvent::TakenOver]);
}

#[test]
fn one_of_two_stateful_nodes_restarts_at_any_moment_and_stays_listed() {
    assert_exhausted("disks-restart", &[CoverageEvent::LeftEligible, CoverageEvent::TakenOver]);
}

/// Scenarios too large to exhaust in a normal test run, and their state limit.
const PARTIAL_RUNS: (&[&str], u64) = (&["pair-pause", "all"], if cfg!(debug_assertions) { 2_000 } else { 10_000 });

/// State limit for one scenario in a full run: about 2 GB and half an hour.
const FULL_RUN_LIMIT: u64 = 20_000_000;

/// `EXPLORE=every` runs all scenarios and `EXPLORE=<name>` runs one. `EXPLORE_LIMIT` sets the state limit.
#[test]
fn invariants_hold_under_faults_up_to_the_state_limit() {
    let (names, limit) = match std::env::var("EXPLORE").as_deref() {
        Err(_) | Ok("") => (PARTIAL_RUNS.0.to_vec(), PARTIAL_RUNS.1),
        Ok("every") => (SCENARIOS.iter().map(|scenario| scenario.name).collect(), FULL_RUN_LIMIT),
        Ok(name) => (vec![named(name).name], FULL_RUN_LIMIT),
    };

    for name in names {
        assert_eq!(run(named(name), env_number("EXPLORE_LIMIT").unwrap_or(limit), &[]).violation, None, "{name}");
    }
}

/// Guards whose removal the exploration detects, and the scenario that detects it.
const DETECTED: &[(Guard, &str)] = &[
    (Guard::SelfFence, "pair-pause"),
    (Guard::FullLeaseSilence, "pair-crash"),
    (Guard::LeaverStaysEligible, "disks-restart"),
];

/// `EXPLORE_RULES=<states>` also prints, for every guard, which scenarios detect its removal. `DETECTED` is taken from
/// that output.
#[test]
fn without_a_rule_the_exploration_finds_what_breaks() {
    for (guard, name) in DETECTED {
        let found = run(named(name), 100_000, &[*guard]);
        assert!(found.violation.is_some(), "{name} without {} breaks nothing", guard.name());
    }

    if let Some(limit) = env_number("EXPLORE_RULES") {
        Guard::ALL.iter().for_each(|guard| print_where_found(*guard, limit));
    }
}

fn print_where_found(guard: Guard, limit: u64) {
    for name in ["join", "pair-crash", "pair-pause", "pair-timeout"] {
        let found = explore(State::settled(named(name)), limit, &[guard]);
        let violation =
            found.violation.map_or_else(|| "-".to_owned(), |(reason, path)| format!("{} moves: {reason}", path.len()));
        eprintln!("{:<24} {name:<14} {:>7} states {violation}", guard.name(), found.states);
    }
}
