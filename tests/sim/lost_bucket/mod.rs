//! Simulates the loss of the bucket while all nodes of a stateful ring with the default settings are stopped. One node
//! may have a `Mishap` too. Once all have returned, the ring has every acknowledged call, or serves nothing.
//!
//! `SIM_BUCKET_SEEDS=a..b` selects the seeds.

mod site;

use std::ops::Range;
use std::time::Duration;

use nats_ring::internals::types::guard::Guard;

use site::{Site, StartOutcome};

use crate::seeds;
use crate::workers::{LEASE, Verdict, ensure, log, simulate};

/// The seeds that run by default.
const FEW: Range<u64> = 0..6;
const NODES: [&str; 3] = ["a", "b", "c"];
const NEW_NAME: &str = "d";
/// The last is longer than the nodes wait for each other.
const START_GAPS: [Duration; 4] = [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(5), LONG_GAP];
const LONG_GAP: Duration = Duration::from_secs(60);

/// Seeds that have found a fault.
const REGRESSIONS: [u64; 5] = [46, 286, 361, 552, 1071];

/// For each guard, a seed that fails without it, and the invariant that it then breaks.
const CAUGHT: [(Guard, u64, &str); 3] = [
    (Guard::NoRingBesideFiles, 8, "no empty ring runs beside its files"),
    (Guard::UnusedRingGivesWay, 69, "an acknowledged call is never lost"),
    (Guard::UsedRingStops, 41, "an acknowledged call is never lost"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mishap {
    None,
    LostFiles,
    /// The files are from one of its earlier stops.
    OldFiles,
    /// It returns under a new name, beside its files.
    Renamed,
    /// It returns under a new name, without files.
    Replaced,
}

const MISHAPS: [Mishap; 5] = [Mishap::None, Mishap::LostFiles, Mishap::OldFiles, Mishap::Renamed, Mishap::Replaced];

/// Starts the nodes that are stopped, and makes a call that must succeed.
async fn become_whole(site: &mut Site, names: &[&'static str]) -> Verdict {
    for name in site.shuffled(names) {
        site.ensure_running(name).await?;
    }

    site.settle().await?;
    ensure(site.try_append().await, "a whole ring takes calls", String::new)
}

/// Stops the running nodes in any order. Calls in between make their files differ.
async fn stop_all(site: &mut Site) {
    for name in site.shuffled(&site.running()) {
        site.stop(name).await;

        if site.rng.hits(0.5) {
            site.try_append().await;
        }
    }
}

/// The ring grows from one node to three, and ends with all of them stopped.
async fn run_history(site: &mut Site) -> Verdict {
    let founder = site.choose(&NODES);
    become_whole(site, &[founder]).await?;
    site.stop(founder).await;
    become_whole(site, &[founder]).await?;
    become_whole(site, &NODES).await?;

    if site.rng.hits(0.5) {
        stop_all(site).await;
        become_whole(site, &NODES).await?;
    }

    stop_all(site).await;

    // Two nodes may continue without the one that was the last to stop.
    if site.rng.hits(0.4) {
        for name in &site.shuffled(&NODES)[..2] {
            site.ensure_running(name).await?;
        }

        site.ring.advance(LEASE * 5).await;
        site.try_append().await;
        stop_all(site).await;
    }

    Ok(())
}

/// Returns the names under which the nodes start again.
fn cause_mishap(site: &mut Site, mishap: Mishap) -> Vec<&'static str> {
    let victim = site.choose(&NODES);
    site.note(format!("the bucket is lost, and {victim} has the mishap {mishap:?}"));
    site.ring.store().reset();

    match mishap {
        Mishap::None => {}
        Mishap::LostFiles | Mishap::Replaced => site.lose_files(victim),
        Mishap::OldFiles => site.roll_back_files(victim),
        Mishap::Renamed => site.put_files_beside(victim, NEW_NAME),
    }

    let has_new_name = matches!(mishap, Mishap::Renamed | Mishap::Replaced);
    let names = NODES.map(|name| if name == victim && has_new_name { NEW_NAME } else { name });

    site.shuffled(&names)
}

/// How the nodes have returned.
#[derive(Default)]
struct Return {
    has_long_gap: bool,
    is_disputed: bool,
}

async fn start_all(site: &mut Site, names: Vec<&'static str>, mishap: Mishap) -> Result<Return, String> {
    let mut result = Return::default();
    let mut waiting = Vec::new();

    for name in names {
        match site.start(name).await? {
            StartOutcome::Started => {}
            StartOutcome::WaitsForRing => waiting.push(name),
            StartOutcome::Disputes => result.is_disputed = true,
        }

        let gap = site.choose(&START_GAPS);
        result.has_long_gap |= gap == LONG_GAP;
        site.ring.advance(gap).await;

        let has_new_founder = site.running() == [NEW_NAME];
        let is_beside_files = mishap == Mishap::Renamed && has_new_founder;
        ensure(!is_beside_files, "no empty ring runs beside its files", String::new)?;

        // A ring that has been used for long, by a node that the earlier one never had, is unrelated to that.
        if !has_new_founder && gap == LONG_GAP && site.rng.hits(0.7) {
            site.try_append().await;
        }
    }

    for name in waiting {
        site.ensure_running(name).await?;
    }

    Ok(result)
}

async fn run(site: &mut Site, mishap: Mishap) -> Verdict {
    run_history(site).await?;

    let names = cause_mishap(site, mishap);
    let Return { has_long_gap, is_disputed } = start_all(site, names, mishap).await?;
    site.ring.advance(LONG_GAP).await;

    let is_served = site.check_calls().await?;
    seeds::record_work(usize::from(is_served) * site::KEYS.len());

    ensure(!(is_disputed && is_served), "a disputed ring serves nothing", String::new)?;

    let needs_operator = mishap != Mishap::None || (is_disputed && has_long_gap);
    ensure(is_served || needs_operator, "intact nodes recover by themselves", String::new)
}

fn run_seed(seed: u64) -> Verdict {
    let mishap = MISHAPS[(seed % MISHAPS.len() as u64) as usize];

    simulate(async {
        let mut site = Site::new(seed);
        let _log = std::env::var_os("SIM_LOG").map(|_| log::print_with(site.ring.clock()));

        let verdict = run(&mut site, mishap).await;
        verdict.map_err(|violation| format!("{violation}\n  {}", site.timeline.join("\n  ")))
    })
}

#[test]
fn after_the_loss_of_the_bucket_a_ring_has_every_call_or_serves_nothing() {
    let selected = seeds::selected("SIM_BUCKET_SEEDS", FEW);
    seeds::assert_all_pass(selected.clone(), "sim-bucket", run_seed);

    // Half of the rings must serve again, or the check has had too little to compare.
    seeds::assert_enough_work(selected, 1, "keys that are served again");
}

#[test]
fn the_seeds_that_once_lost_a_call_pass() {
    for seed in REGRESSIONS {
        assert_eq!(run_seed(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn each_guard_against_an_empty_ring_has_a_seed_that_fails_without_it() {
    seeds::assert_guards_are_needed(&CAUGHT, run_seed);
}
