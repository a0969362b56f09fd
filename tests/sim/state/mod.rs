//! Simulates the stateful service. In each seed, callers (`load`) use a ring (`world`) through a series of faults.
//! The `invariants` are then checked on the `history`, and each node is killed in turn to compare the replicas. Finally,
//! the handlers of other keys make `trouble`. `restore` is a run of its own, with exports and imports.
//!
//! `SIM_STATE_SEEDS=a..b` selects the seeds.

pub(super) mod history;
pub(super) mod invariants;
pub(super) mod load;
mod restore;
mod trouble;
mod world;

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use nats_ring::internals::types::guard::Guard;

use history::{CallOutcome, Counter, History, Recorder};
use load::Call;
use world::World;

use crate::seeds;
use crate::workers::faults::{self, LOSSLESS, RESTARTS};
use crate::workers::{KEYS, Storage, Verdict, ensure};

/// The seeds that run by default: each kind of storage at both consistency levels.
const FEW: Range<u64> = 0..6;
const CALLERS: usize = 4;
const FAULTS: usize = 5;
/// On average. Runs with fewer replies have shown too little.
const REPLIES_PER_SEED_MIN: usize = 50;
/// Longer than a lost message's timeout and the longest backoff after it.
const PUBLISH_TIME_MAX: Duration = Duration::from_secs(16);

/// For each guard, a seed that fails without it, and the invariant that it then breaks.
const CAUGHT: [(Guard, u64, &str); 4] = [
    (Guard::ReplyAfterCommit, 0, "an acknowledged turn is never lost"),
    (Guard::ReplayReplies, 0, "a request counts at most once"),
    (Guard::PublishAfterCommit, 0, "only committed messages are published"),
    (Guard::TimerRecheck, 0, "a timer never fires early"),
];

struct Outcome {
    verdict: Verdict,
    history: History,
}

fn run_seed(seed: u64) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();

    let seed_run = async {
        let world = World::new(seed, Storage::of_seed(seed), |ring| Recorder::new(ring.clock())).await;
        let verdict = tokio::select! {
            biased;
            () = world.run_stream() => unreachable!(),
            verdict = run(&world) => verdict,
        };

        Outcome { verdict, history: world.workload.history().clone() }
    };

    let (outcome, broken) = crate::panics::watch(|| runtime.block_on(seed_run));
    Outcome { verdict: broken.map_or(outcome.verdict, Err), history: outcome.history }
}

async fn run(world: &World) -> Verdict {
    for _ in 0..3 + world.rng.up_to(1) {
        world.join().await;
    }

    world.settle().await?;
    call_through_faults(world).await?;
    world.ring.advance(load::TIMER_MAX + PUBLISH_TIME_MAX).await;

    let states = read_all(world).await?;
    check_history(world, &states)?;

    compare_replicas(world, &states).await?;
    check_history(world, &states)?;
    seeds::record_work(count_replies(world));

    trouble::run(world).await?;
    world.ring.advance(load::TIMER_MAX + Duration::from_secs(1)).await;

    check_history(world, &read_all(world).await?)
}

async fn call_through_faults(world: &World) -> Verdict {
    let is_over = Cell::new(false);
    let callers = join_all((0..CALLERS).map(|_| load::run_caller(world, &is_over)));

    let inject_all = async {
        let verdict = inject_faults(world).await;
        is_over.set(true);

        verdict
    };

    futures::join!(callers, inject_all).1
}

async fn inject_faults(world: &World) -> Verdict {
    let restarts = if world.storage == Storage::Memory { &[][..] } else { &RESTARTS };
    let choices = [&LOSSLESS, restarts].concat();

    for _ in 0..FAULTS {
        faults::inject_one(world, &choices).await?;
    }

    Ok(())
}

async fn read_all(world: &World) -> Result<Vec<Counter>, String> {
    let mut states = Vec::new();

    for key in KEYS {
        match load::send(world, key, Call::Read).await {
            CallOutcome::Replied(state) => states.push(state),
            failure => return Err(format!("a healed ring serves every key: {key}: {failure:?}")),
        }
    }

    Ok(states)
}

fn check_history(world: &World, states: &[Counter]) -> Verdict {
    let history = world.workload.history();

    KEYS.iter().zip(states).try_for_each(|(key, state)| invariants::check(&history, key, *state))
}

fn count_replies(world: &World) -> usize {
    let history = world.workload.history();

    history.calls.iter().filter(|call| matches!(call.outcome, CallOutcome::Replied(_))).count()
}

/// Makes other replicas the owners. One that still had an old timer or message would show it in the history.
async fn compare_replicas(world: &World, states: &[Counter]) -> Verdict {
    for name in world.names() {
        world.crash(&name).await;
        world.join().await;
        world.settle().await?;

        let found = read_all(world).await?;
        ensure(found == states, "all replicas are equal", || format!("{found:?} without {name}, not {states:?}"))?;
    }

    Ok(())
}

#[test]
fn stateful_rings_keep_their_invariants() {
    let seeds = seeds::selected("SIM_STATE_SEEDS", FEW);
    let mut failed = Vec::new();

    for seed in seeds.clone() {
        let Outcome { verdict, history } = run_seed(seed);

        if let Err(violation) = verdict {
            println!("seed {seed}: {violation}\n  {}", history.faults.join("\n  "));
            failed.push(seed);
        }
    }

    assert!(failed.is_empty(), "{failed:?} of {seeds:?} failed; replay one with: make sim-state SEEDS=a..b");
    seeds::assert_enough_work(seeds, REPLIES_PER_SEED_MIN, "replies");
}

#[test]
fn the_same_seed_produces_the_same_history() {
    assert!(run_seed(1).history == run_seed(1).history);
}

#[test]
fn each_guard_of_the_service_has_a_seed_that_fails_without_it() {
    seeds::assert_guards_are_needed(&CAUGHT, |seed| run_seed(seed).verdict);
}
