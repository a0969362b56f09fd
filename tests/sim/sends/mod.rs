//! Simulates sends and named timers. In each seed, a `bank` runs under `load` through faults, and is exported during
//! the last of them. A ring with other partitions then imports one of those exports, also through a fault.
//! The same seed then checks `isolation` beside the keys of a `graph`.
//!
//! `SIM_SEND_SEEDS=a..b` selects the seeds.

mod bank;
mod graph;
mod isolation;
mod load;

use std::ops::Range;
use std::sync::Arc;

use nats_ring::internals::state::SimulatedBackup;
use nats_ring::internals::types::guard::Guard;
use nats_ring::state::{KeyReport, StateClient};
use nats_ring::testing::TestRing;
use nats_ring::{BoxError, Ring};

use bank::{ACCOUNTS, Bank, EXACTLY_ONCE, Ledger};

use crate::seeds;
use crate::workers::backups::{EXPORT_FINISHES, export_through_faults, import_through_fault};
use crate::workers::{Storage, Verdict, WorkerRing, Workload, ensure, log, retry, simulate};

/// The seeds that run by default: each kind of storage at both consistency levels.
const FEW: Range<u64> = 0..6;
const QUOTAS_BYTES: [u64; 2] = [16 * 1024, 64 * 1024];
/// One partition may get the data of all former ones.
const RESTORED_QUOTA_BYTES: u64 = 1024 * 1024;
/// On average. Runs with fewer sends have shown too little.
const SENDS_PER_SEED_MIN: usize = 10;

const PROGRESS: &str = "all sends and timers finish";
const EXPORT_IS_EXACT: &str = "an export has each send once";

/// For each guard, a seed that fails without it, and the invariant that it then breaks.
const CAUGHT: [(Guard, u64, &str); 8] = [
    (Guard::SendsInOrder, 39, EXACTLY_ONCE),
    (Guard::SendAfterSync, 1, EXACTLY_ONCE),
    (Guard::SendMarks, 0, EXACTLY_ONCE),
    (Guard::AckAfterSync, 49, EXACTLY_ONCE),
    (Guard::ExportHolds, 1, EXPORT_FINISHES),
    (Guard::ImportPauses, 1, EXACTLY_ONCE),
    (Guard::ImportOnce, 0, EXACTLY_ONCE),
    (Guard::ExportConfirms, 253, EXPORT_IS_EXACT),
];

/// The same for the seeds of `isolation`.
const CAUGHT_BY_ISOLATION: [(Guard, u64, &str); 5] = [
    (Guard::FullKeyHoldsUp, 0, isolation::IS_ACCEPTED),
    (Guard::RoomForReplies, 1, PROGRESS),
    (Guard::FullInboxRuns, 1, PROGRESS),
    (Guard::ShortBacklogsMove, 3, isolation::IS_ACCEPTED),
    (Guard::FailingLogLeaves, 4, isolation::RESUMES),
];

type BankRing = WorkerRing<Bank>;

async fn start_ring(seed: u64, number: u64, quota_bytes: u64) -> Result<BankRing, String> {
    let partitions = 1 + ((seed + number * 2) % 5) as u16;
    let builder = TestRing::builder().name(&format!("ring-{number}")).partitions(partitions);
    let has_one_replica = Storage::of_seed(seed) != Storage::Memory && seed % 7 < 2;
    let bank = |_: &TestRing| Bank { quota_bytes, has_one_replica, failing: Arc::default() };
    let ring = BankRing::with(builder, seed + (number << 32), Storage::of_seed(seed), bank).await;

    for _ in 0..3 {
        ring.join().await;
    }

    ring.settle().await?;
    Ok(ring)
}

async fn read_idle_states(node: &Ring, keys: &[&'static str]) -> Result<Vec<(&'static str, String)>, BoxError> {
    let client = StateClient::new(Arc::new(node.clone()));
    let mut states = Vec::new();

    for &key in keys {
        let KeyReport { held, waiting, .. } = client.inspect(key).await?;
        if !waiting.is_empty() {
            return Err(format!("{key}: {waiting:?}").into());
        }

        states.extend(held.and_then(|held| held.state).map(|state| (key, state)));
    }

    Ok(states)
}

/// Waits until nothing is left to do, and checks the keys. Each attempt begins with `end_trouble`.
async fn check_keys_at_rest(
    ring: &WorkerRing<impl Workload>,
    keys: &[&'static str],
    end_trouble: impl AsyncFn(&Ring) -> Result<(), BoxError>,
) -> Result<Ledger, String> {
    // A send can pass from a key that is read later to one that was read earlier.
    let read_twice = async |node: &Ring| {
        end_trouble(node).await?;

        let states = read_idle_states(node, keys).await?;
        if states == read_idle_states(node, keys).await? { Ok(states) } else { Err("the states are changing".into()) }
    };

    let states = retry(ring, PROGRESS, read_twice).await?;
    let ledger = Ledger::of(keys, states.iter().map(|(key, state)| (*key, state.as_str())));

    ledger.check_at_rest()?;
    Ok(ledger)
}

async fn check_at_rest(ring: &BankRing) -> Result<Ledger, String> {
    check_keys_at_rest(ring, &ACCOUNTS, async |node| load::end_trouble(ring, node).await).await
}

/// Returns one of the ring's exports.
async fn run_bank(seed: u64) -> Result<SimulatedBackup, String> {
    let ring = start_ring(seed, 0, QUOTAS_BYTES[(seed / 2 % 2) as usize]).await?;
    let _log = std::env::var_os("SIM_LOG").map(|_| log::print_with(ring.ring.clock()));

    let mut backups = tokio::select! {
        biased;
        backups = export_through_faults(&ring) => backups?,
        never = load::run_caller(&ring) => match never {},
        never = load::run_caller(&ring) => match never {},
        never = load::make_trouble(&ring) => match never {},
    };

    seeds::record_work(check_at_rest(&ring).await?.sends());

    for backup in &backups {
        Ledger::of(&ACCOUNTS, backup.states()).check_sends(EXPORT_IS_EXACT, &Vec::from_iter(backup.sends()))?;
    }

    for name in ring.names() {
        ring.crash(&name).await;
    }

    Ok(backups.swap_remove(ring.rng.up_to(backups.len() as u64 - 1) as usize))
}

async fn restore(seed: u64, backup: &SimulatedBackup) -> Verdict {
    let ring = start_ring(seed, 1, RESTORED_QUOTA_BYTES).await?;
    let _log = std::env::var_os("SIM_LOG").map(|_| log::print_with(ring.ring.clock()));

    import_through_fault(&ring, backup).await?;

    let exported = Ledger::of(&ACCOUNTS, backup.states()).sends();
    let restored = check_at_rest(&ring).await?.sends();

    ensure(restored >= exported, "an import loses no state", || format!("{restored} of {exported} sends"))
}

fn run_bank_seed(seed: u64) -> Verdict {
    simulate(async { restore(seed, &run_bank(seed).await?).await })
}

fn run_isolation_seed(seed: u64) -> Verdict {
    simulate(isolation::run(seed))
}

fn assert_seeds_pass(default_seeds: Range<u64>, run_seed: fn(u64) -> Verdict) {
    seeds::assert_all_pass(seeds::selected("SIM_SEND_SEEDS", default_seeds), "sim-sends", run_seed);
}

#[test]
fn sends_take_effect_once_and_in_order() {
    assert_seeds_pass(FEW, run_bank_seed);
    seeds::assert_enough_work(seeds::selected("SIM_SEND_SEEDS", FEW), SENDS_PER_SEED_MIN, "sends");
}

#[test]
fn sends_take_effect_promptly_beside_congested_keys() {
    assert_seeds_pass(isolation::FEW, run_isolation_seed);
}

#[test]
fn the_regression_seed_of_isolation_passes() {
    assert_eq!(run_isolation_seed(isolation::REGRESSION_SEED), Ok(()));
}

#[test]
fn each_guard_of_sends_has_a_seed_that_fails_without_it() {
    seeds::assert_guards_are_needed(&CAUGHT, run_bank_seed);
}

#[test]
fn each_guard_of_isolation_has_a_seed_that_fails_without_it() {
    seeds::assert_guards_are_needed(&CAUGHT_BY_ISOLATION, run_isolation_seed);
}
