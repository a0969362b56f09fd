//! Simulates jobs. In each seed, a `workshop` runs under `load` through faults, and is exported during the last of
//! them. A ring with other partitions then imports one of those exports, also through a fault, and then has its
//! `interruptions`.
//!
//! `SIM_JOB_SEEDS=a..b` selects the seeds.

mod interruptions;
mod load;
mod workshop;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use nats_ring::internals::state::SimulatedBackup;
use nats_ring::internals::types::guard::Guard;
use nats_ring::state::{KeyReport, StateClient};
use nats_ring::testing::TestRing;
use nats_ring::{BoxError, Ring};

use interruptions::{BACKS_OFF, RUNS_ONCE};
use workshop::{NONE_AFTER_CANCEL, ONE_RESULT, OWN_RESULT, OrderBooks, TURN_SURVIVES, Workshop};

use crate::seeds;
use crate::workers::backups::{export_through_faults, import_through_fault};
use crate::workers::{KEYS, Storage, Verdict, WorkerRing, ensure, log, retry, simulate};

/// The seeds that run by default: each kind of storage at both consistency levels.
const FEW: Range<u64> = 0..6;
const QUOTAS_BYTES: [u64; 2] = [24 * 1024, 128 * 1024];
/// One partition may get the data of all former ones, with the results that they had beyond their quotas.
const RESTORED_QUOTA_BYTES: u64 = 4 * 1024 * 1024;
/// On average. Runs with fewer jobs have shown too little.
const JOBS_PER_SEED_MIN: usize = 5;
/// Its first faults are power failures, which leave the callers only two seconds.
const SEED_WITH_FEW_JOBS: u64 = 640_529;
/// The power fails within a second of the ring's creation.
const SEED_WITH_EARLY_POWER_FAILURE: u64 = 9_800_467;
/// After a power failure, one node has the newest data, and the others take a while to catch up.
const SEED_WITH_LAGGING_REPLICAS: u64 = 9_800_023;
/// In so few seeds, a job keeps killing its node until it has failed. A prime, so that they have any storage.
const ENDLESS_KILLS_ONE_IN: u64 = 13;

const ALL_END: &str = "all jobs end";

/// For each guard, a seed that fails without it, and the invariant that it then breaks.
const CAUGHT: [(Guard, u64, &str); 6] = [
    (Guard::JobAfterSync, 4, TURN_SURVIVES),
    (Guard::OutcomeOfCurrentAttempt, 0, OWN_RESULT),
    (Guard::ResultEndsJob, 0, ONE_RESULT),
    (Guard::CancelDropsResult, 12, NONE_AFTER_CANCEL),
    (Guard::JobGrace, 0, RUNS_ONCE),
    (Guard::CrashNoteFirst, 0, BACKS_OFF),
];

type WorkshopRing = WorkerRing<Workshop>;

async fn start_ring(seed: u64, number: u32, quota_bytes: u64) -> Result<WorkshopRing, String> {
    let partitions = 1 + ((seed + u64::from(number) * 2) % 5) as u16;
    let builder = TestRing::builder().name(&format!("ring-{number}")).partitions(partitions);
    let storage = Storage::of_seed(seed);

    let has_one_replica = storage != Storage::Memory && seed % 7 < 2;
    let workshop = |_: &TestRing| Workshop::new(number, quota_bytes, has_one_replica);
    let ring = WorkshopRing::with(builder, seed + (u64::from(number) << 32), storage, workshop).await;

    for _ in 0..3 {
        ring.join().await;
    }

    ring.settle().await?;
    Ok(ring)
}

/// Also returns the work that a key still has. Like an operator, it ends the delays that crashes of nodes have caused.
async fn read_books(node: &Ring) -> Result<(OrderBooks, Option<String>), BoxError> {
    let client = StateClient::new(Arc::new(node.clone()));
    let mut states = Vec::new();
    let mut unfinished = None;

    for key in KEYS {
        let KeyReport { held, jobs, waiting, .. } = client.inspect(key).await?;
        if !jobs.is_empty() || !waiting.is_empty() {
            unfinished = Some(format!("{key}: {jobs:?} {waiting:?}"));
        }

        for job in jobs.iter().filter(|job| job.last_error.as_ref().is_some_and(|cause| cause.contains("node failed")))
        {
            client.retry_job(key, &job.name).await?;
        }

        states.extend(held.and_then(|held| held.state).map(|state| (key, state)));
    }

    Ok((OrderBooks::of(states.iter().map(|(key, state)| (*key, state.as_str()))), unfinished))
}

/// Waits until no job is left, and checks the keys. Partitions stay full meanwhile, because the reserve must suffice.
async fn check_at_rest(ring: &WorkshopRing) -> Result<OrderBooks, String> {
    ring.workload.set_failing_key(None);

    let read_when_idle = async |node: &Ring| match read_books(node).await? {
        (books, Some(unfinished)) if books.check_results().is_ok() => Err(BoxError::from(unfinished)),
        (books, _) => Ok(books),
    };

    let books = retry(ring, ALL_END, read_when_idle).await?;
    retry(ring, "the ballast is deleted", async |node: &Ring| load::end_trouble(ring, node).await).await?;

    books.check_results()?;
    ring.workload.check_runs(&books)?;

    ensure(books.open_orders().is_empty(), ONE_RESULT, || format!("{:?} got none", books.open_orders()))?;
    Ok(books)
}

fn check_export(backup: &SimulatedBackup) -> Verdict {
    let books = OrderBooks::of(backup.states());
    let jobs = BTreeSet::from_iter(backup.jobs());

    ensure(books.open_orders() == jobs, "an export has each open job", || format!("{jobs:?} for {books:?}"))
}

/// Returns the exports.
async fn load_through_faults(ring: &WorkshopRing) -> Result<Vec<SimulatedBackup>, String> {
    tokio::select! {
        biased;
        backups = export_through_faults(ring) => backups,
        never = load::run_caller(ring) => match never {},
        never = load::run_caller(ring) => match never {},
        never = load::run_operator(ring) => match never {},
        never = load::make_trouble(ring) => match never {},
    }
}

/// Returns one of the ring's exports.
async fn run_workshop(seed: u64) -> Result<SimulatedBackup, String> {
    let ring = start_ring(seed, 0, QUOTAS_BYTES[(seed / 2 % 2) as usize]).await?;
    let _log = std::env::var_os("SIM_LOG").map(|_| log::print_with(ring.ring.clock()));

    let mut backups = load_through_faults(&ring).await?;
    load::fill_partitions(&ring).await;

    seeds::record_work(check_at_rest(&ring).await?.orders());
    backups.iter().try_for_each(check_export)?;

    for name in ring.names() {
        ring.crash(&name).await;
    }

    Ok(backups.swap_remove(ring.rng.up_to(backups.len() as u64 - 1) as usize))
}

async fn restore(seed: u64, backup: &SimulatedBackup) -> Verdict {
    let ring = start_ring(seed, 1, RESTORED_QUOTA_BYTES).await?;
    let _log = std::env::var_os("SIM_LOG").map(|_| log::print_with(ring.ring.clock()));

    import_through_fault(&ring, backup).await?;

    let exported = OrderBooks::of(backup.states()).orders();
    let restored = check_at_rest(&ring).await?.orders();

    ensure(restored >= exported, "an import loses no state", || format!("{restored} of {exported} jobs"))?;

    interruptions::deploy(&ring).await?;
    interruptions::kill_nodes(&ring, seed % ENDLESS_KILLS_ONE_IN == 5).await
}

fn run_seed(seed: u64) -> Verdict {
    simulate(async { restore(seed, &run_workshop(seed).await?).await })
}

#[test]
fn every_job_ends_in_one_result_unless_it_is_cancelled() {
    let seeds = seeds::selected("SIM_JOB_SEEDS", FEW);

    seeds::assert_all_pass(seeds.clone(), "sim-jobs", run_seed);
    seeds::assert_enough_work(seeds, JOBS_PER_SEED_MIN, "jobs");
}

#[test]
fn a_seed_with_few_jobs_passes() {
    run_seed(SEED_WITH_FEW_JOBS).unwrap();
}

#[test]
fn a_new_ring_recovers_from_a_power_failure() {
    run_seed(SEED_WITH_EARLY_POWER_FAILURE).unwrap();
}

#[test]
fn replicas_that_lag_after_a_power_failure_catch_up() {
    run_seed(SEED_WITH_LAGGING_REPLICAS).unwrap();
}

#[test]
fn each_guard_of_jobs_has_a_seed_that_fails_without_it() {
    seeds::assert_guards_are_needed(&CAUGHT, run_seed);
}
