//! Simulates caches that are short of memory. In each seed, a `scenario` fills a ring (`world`), and an operator then
//! adds, stops, resizes and restarts its nodes (`steps`), while a client sends requests (`load`). The nodes run the
//! whole cache, with eviction, repair and data directories.
//!
//! `SIM_MEMORY_SEEDS=a..b` selects the seeds.

mod invariants;
mod load;
mod scenario;
mod steps;
mod world;

use std::cell::Cell;
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use invariants::{NO_REPAIRS, Verdict, ensure};
use load::Ledger;
use scenario::{Fill, KILOBYTE, Scenario, Step};
use steps::Operator;
use world::World;

const FEW: Range<u64> = 0..6;
const THREADS: usize = 2;
/// One round of comparisons, and the second look at a difference.
const REPAIR_TIME: Duration = Duration::from_secs(52);
/// Every nth seed waits for that, which takes as long as the rest of a run.
const WAITS_FOR_REPAIR_EVERY: u64 = 4;

fn run(scenario: Scenario) -> Verdict {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (verdict, broken) = crate::panics::watch(|| runtime.block_on(run_in_runtime(scenario)));

    broken.map_or(verdict, Err)
}

async fn run_in_runtime(scenario: Scenario) -> Verdict {
    let keys = load::key_count(&scenario);
    let ledger = Ledger::new(keys);
    let world = World::start(scenario, keys).await?;

    ledger.fill(&world).await;
    world.settle().await?;
    world.disturb_network(world.scenario.has_bad_network);

    let is_over = Cell::new(false);
    let operate = async {
        let verdict = perform_steps(&world, &ledger).await;
        is_over.set(true);

        verdict
    };

    futures::try_join!(operate, ledger.run_traffic(&world, &is_over))?;
    world.disturb_network(false);

    if world.scenario.seed.is_multiple_of(WAITS_FOR_REPAIR_EVERY) {
        world.ring.advance(REPAIR_TIME).await;
    }

    world.settle().await?;
    invariants::holds_only_current_values(&world, &ledger)?;
    ensure(world.repaired() == 0, NO_REPAIRS, || format!("{} entries were repaired", world.repaired()))
}

async fn perform_steps(world: &World, ledger: &Ledger) -> Verdict {
    let operator = Operator::new(world, ledger);

    for (number, step) in world.scenario.steps.iter().enumerate() {
        operator.perform(*step).await.map_err(|violation| format!("{violation} (step {number})"))?;
    }

    Ok(())
}

#[test]
fn rings_under_memory_pressure_keep_their_invariants() {
    let seeds = crate::seeds::selected("SIM_MEMORY_SEEDS", FEW);
    let remaining = Mutex::new(seeds.clone());
    let next_seed = || remaining.lock().unwrap().next();
    let failed = Mutex::new(Vec::new());

    let work = || {
        while let Some(seed) = next_seed() {
            let verdict = std::panic::catch_unwind(|| run(Scenario::of(seed)));

            if let Err(violation) = verdict.unwrap_or_else(|_| Err("panicked".to_owned())) {
                println!("seed {seed}: {violation}\n  {:?}", Scenario::of(seed));
                failed.lock().unwrap().push(seed);
            }
        }
    };

    std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work))));

    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{failed:?} of {seeds:?} failed; replay one with: make sim-memory SEEDS=a..b");
}

#[test]
fn regression_seeds_pass() {
    let seeds = [
        (21, "`safe-to-stop` left out the request IDs of new replicas"),
        (179, "replaying the logs of replicas evicted owned entries"),
        (20_277, "the replication logs that a replay rebuilt evicted owned entries"),
        (20_461, "so did the logs of partitions that were taken over from the files"),
        (21_314, "the request IDs of a full sync evicted owned entries"),
        (40_269, "the check of a new owner's room left out the entries that its replica had and the owner lacked"),
        (41_943, "`safe-to-stop` took a node whose report was lost for an empty one"),
        (50_799, "a restarted node protected its replica of a partition that another node had taken"),
        (62_213, "the check of a new owner's room left out a partition that it gave away only afterwards"),
    ];

    for (seed, fault) in seeds {
        assert_eq!(run(Scenario::of(seed)), Ok(()), "seed {seed}: {fault}");
    }
}

#[test]
fn a_stop_in_a_ring_that_is_three_quarters_full_loses_no_entry() {
    assert_eq!(run(Scenario::calm(4, 3, Fill::Percent(76), &[Step::Stop { who: 0 }])), Ok(()));
}

#[test]
fn full_nodes_stay_balanced_when_a_rolling_restart_lowers_their_memory() {
    let step = Step::RollingRestart { memory_bytes: 3200 * KILOBYTE };
    assert_eq!(run(Scenario::calm(5, 2, Fill::Full, &[step])), Ok(()));
}

#[test]
fn a_node_that_joins_a_full_cache_causes_no_repairs() {
    let step = Step::Join { memory_bytes: 4000 * KILOBYTE };
    assert_eq!(run(Scenario::calm(3, 3, Fill::Full, &[step])), Ok(()));
}

#[test]
fn a_rolling_restart_may_raise_or_lower_the_memory_of_any_ring() {
    for replicas in 1..=3 {
        for fill in [Fill::Percent(60), Fill::FullOnce, Fill::Full] {
            for kilobytes in [3200, 5000] {
                let step = Step::RollingRestart { memory_bytes: kilobytes * KILOBYTE };
                let scenario = Scenario { seed: 1, partitions: 16, ..Scenario::calm(4, replicas, fill, &[step]) };

                assert_eq!(run(scenario), Ok(()), "{replicas} replicas, {fill:?}, to {kilobytes} kB");
            }
        }
    }
}
