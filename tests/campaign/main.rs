//! The fault campaign: breaks real processes, servers and links on a seeded schedule while clients record a history,
//! then checks that history.
//!
//! This is a program: `make faults MINUTES=10 SEED=7` runs [`faults`], and `make busy MINUTES=5` runs [`busy`].
//! `tests/memory` tests the checker and the schedule.
//!
//! - `schedule` generates the faults from a seed. `environment` applies them, using `servers`, `exhaustion` and
//!   `faulty_node`.
//! - `clients` and `history` send requests and record responses. `observer` reads the rings' records, bypassing the
//!   nodes. `large_values` fills throttled links, and `bursts` makes links busy with small requests.
//! - `checker` finds violations, and `planted_violations` injects violations that it must detect.
//! - `report` prints statistics and saves the evidence of a failed run.
#![allow(unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods, clippy::print_stderr)]

#[path = "../common/mod.rs"]
mod common;

mod bursts;
mod busy;
mod checker;
mod clients;
mod environment;
mod exhaustion;
mod faulty_node;
mod history;
mod large_values;
mod observer;
mod planted_violations;
mod report;
mod round;
mod schedule;
mod servers;

use std::process::ExitCode;
use std::str::FromStr;
use std::time::Duration;

use planted_violations::Plant;
use report::{Kept, Summary};
use schedule::Topology;

/// Maximum length of a round. The next round starts from scratch on the other topology.
const ROUND_MAX: Duration = Duration::from_secs(150);
/// Minimum fraction of operations that must succeed.
const SHARE_OK: f64 = 0.9;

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

/// Runs rounds alternately on one server and on three, and returns the violations.
fn faults() -> Vec<String> {
    let length = minutes(3.0);
    let plant = given::<Plant>("PLANT");
    let seed = given("SEED").unwrap_or_else(rand::random::<u32>);

    eprintln!("real faults for {length:.0?}: make faults MINUTES={:.1} SEED={seed}", length.as_secs_f64() / 60.0);
    exhaustion::raise_own_descriptor_limit();

    let rounds = (length.as_secs_f64() / ROUND_MAX.as_secs_f64()).ceil().max(2.0);
    let kept = Kept::under(u64::from(seed));
    let mut summary = Summary::default();

    for number in 0..rounds as u64 {
        let topology = if number.is_multiple_of(2) { Topology::Single } else { Topology::Cluster };
        let seed = u64::from(seed) << 16 | number;

        // Each round has its own runtime, so that no task outlives the round.
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let length = length.div_f64(rounds);
        let kept = kept.round(number, topology);

        summary.add(runtime.block_on(round::Round { seed, topology, length, kept, plant }.run()));
        runtime.shutdown_timeout(Duration::from_secs(5));
    }

    summary.print();
    let mut wrong = summary.wrong(SHARE_OK);
    if wrong.is_empty() {
        kept.remove();
    } else {
        wrong.push(format!("history, records and all logs are in {}", kept.path().display()));
    }

    wrong
}
