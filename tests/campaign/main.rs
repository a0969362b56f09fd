//! The fault campaign: breaks real processes, servers and links on a seeded schedule while clients record a history,
//! then checks that history.
//!
//! This is a program: `make faults MINUTES=10 SEED=7` runs [`faults`], and `make busy MINUTES=5` runs [`busy`].
//! `tests/memory` tests the checker and the schedule.
//!
//! - `schedule` generates the faults from a seed. `environment` applies them, using `servers`, `rings`, `disks`,
//!   `exhaustion` and `faulty_node`.
//! - `clients` and `history` send requests and record responses. `observer` reads the rings' records, bypassing the
//!   nodes. `large_values` fills throttled links, and `bursts` makes links busy with small requests.
//! - `checker` finds violations, and `planted_violations` injects violations that it must detect.
//! - `stateful` has the worker, clients, checker and planted violations of the stateful workload.
//! - `report` prints statistics and saves the evidence of a failed run.
#![allow(unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods, clippy::print_stderr)]

#[path = "../common/mod.rs"]
mod common;

mod bursts;
mod busy;
mod checker;
mod clients;
mod disks;
mod environment;
mod exhaustion;
mod failing_disks;
mod faulty_node;
mod history;
mod large_values;
mod observer;
mod planted_violations;
mod report;
mod rings;
mod round;
mod schedule;
mod servers;
mod stateful;

use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use planted_violations::Plant;
use report::{Kept, Summary};
use round::Round;
use schedule::Topology;

/// Maximum length of a round. The next round starts from scratch.
const ROUND_MAX: Duration = Duration::from_secs(150);
/// Minimum fraction of the cache's operations that must succeed.
const SHARE_OK: f64 = 0.9;

/// The kinds of round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Variant {
    /// The cache on one server.
    Single,
    /// The cache on three servers.
    Cluster,
    /// Stateful workers on three servers.
    State,
}

/// Parses an environment variable. Returns `None` if it is unset or empty.
fn given<T: FromStr>(variable: &str) -> Option<T> {
    let text = std::env::var(variable).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} cannot be {text:?}")))
}

/// The run length, from the `MINUTES` environment variable.
fn minutes(default: f64) -> Duration {
    Duration::from_secs_f64(60.0 * given("MINUTES").unwrap_or(default))
}

fn main() -> ExitCode {
    let wrong = match std::env::args().nth(1).as_deref() {
        Some("faults") => faults(),
        Some("busy") => busy::busy(),
        Some(busy::BURN) => busy::burn(),
        Some(faulty_node::FAULTY_NODE) => faulty_node::run(),
        other => vec![format!("faults or busy, not {other:?}")],
    };

    wrong.iter().for_each(|why| eprintln!("WRONG: {why}"));

    if wrong.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The kinds of round that the `WORKLOAD` environment variable selects.
fn variants() -> &'static [Variant] {
    match given::<String>("WORKLOAD").as_deref() {
        None => &[Variant::Single, Variant::Cluster, Variant::State],
        Some("cache") => &[Variant::Single, Variant::Cluster],
        Some("state") => &[Variant::State],
        Some(other) => panic!("WORKLOAD is cache or state, not {other:?}"),
    }
}

/// Whether the `WITHOUT` environment variable leaves this out. `bad-disks` shows whether a failure needs one, and
/// `opt-outs` runs every stateful round with synced logs.
fn is_left_out(what: &str) -> bool {
    let without = given::<String>("WITHOUT");
    assert!(matches!(without.as_deref(), None | Some("bad-disks" | "opt-outs")), "WITHOUT is bad-disks or opt-outs");

    without.as_deref() == Some(what)
}

/// Runs the selected kinds of round in turn, and returns the violations.
fn faults() -> Vec<String> {
    let variants = variants();
    let length = minutes(1.5 * variants.len() as f64);
    let spoils_disks = !is_left_out("bad-disks");
    let always_syncs = is_left_out("opt-outs");
    let seed = given("SEED").unwrap_or_else(rand::random::<u32>);
    let plant = given::<Plant>("PLANT");
    assert!(plant.is_none() || variants.contains(&Variant::Single), "PLANT needs the cache workload");

    let selection = ["WORKLOAD", "WITHOUT"].map(|name| Some(format!(" {name}={}", given::<String>(name)?)));
    let selection: String = selection.into_iter().flatten().collect();
    let minutes = length.as_secs_f64() / 60.0;
    eprintln!("real faults for {length:.0?}: make faults MINUTES={minutes:.1} SEED={seed}{selection}");
    exhaustion::raise_own_descriptor_limit();

    let rounds = (length.as_secs_f64() / ROUND_MAX.as_secs_f64()).ceil().max(variants.len() as f64);
    let kept = Kept::under(u64::from(seed));
    let mut cache = Summary::default();
    let mut state = Summary::default();
    let mut sync = always_syncs || !seed.is_multiple_of(2);

    for (number, variant) in (0..rounds as u64).zip(variants.iter().cycle()) {
        let topology = if *variant == Variant::Single { Topology::Single } else { Topology::Cluster };
        let seed = u64::from(seed) << 16 | number;
        let round = Round { seed, topology, length: length.div_f64(rounds), kept: kept.round(number, variant), plant };

        // Each round has its own runtime, so that no task outlives the round.
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();

        if *variant == Variant::State {
            state.add(runtime.block_on(stateful::run(round, stateful::Options { sync, spoils_disks })));
            sync = always_syncs || !sync;
        } else {
            cache.add(runtime.block_on(round.run()));
        }

        runtime.shutdown_timeout(Duration::from_secs(5));
    }

    cache.print("the cache");
    state.print("stateful workers");

    let mut wrong = [cache.wrong(SHARE_OK), state.violations()].concat();
    if wrong.is_empty() {
        kept.remove();
    } else {
        wrong.push(format!("history, records and all logs are in {}", kept.path().display()));
    }

    wrong
}
