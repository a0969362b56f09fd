//! Simulates whole stream consumers, with and without state, over the model of JetStream.
//!
//! A seed selects a `scenario`. Messages are then published to the `world` while the `handler` fails, the ring has
//! faults, and an `operator` interferes. Once all is repaired, the `invariants` are checked on the `history`, and again
//! after one of the `episodes`.
//!
//! `SIM_STREAM_SEEDS=a..b` selects the seeds, and `SIM_LOG=1` prints the nodes' logs.

mod episodes;
mod handler;
mod history;
mod invariants;
mod operator;
mod scenario;
mod world;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use nats_ring::internals::types::guard::Guard;
use serde_json::json;

use history::{Fate, MessageId, StreamHistory};
use invariants::Ledger;
use scenario::{
    FIRST_BATCH_SEED, FIRST_LIST_SEED, LETTER_STREAM, LETTER_SUBJECT, LetterRetention, STREAM, StreamScenario,
};
use world::StreamWorld;

use crate::seeds;
use crate::workers::faults::{self, Fault, LOSSLESS, RESTARTS};
use crate::workers::{KEYS, Verdict, ensure};

/// The seeds that run by default: each kind of retention, with and without state.
const FEW: Range<u64> = 0..10;
const FAULTS: usize = 5;
const PLANNED: [Fault; 3] = [Fault::Join, Fault::Drain, Fault::DrainAll];
const PUBLISH_DELAY_MAX: Duration = Duration::from_millis(300);
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(180);
/// Besides the busy `KEYS`, which are soon blocked in some runs.
const RARE_KEYS: u64 = 20;

/// For each guard, a seed that fails without it, and the invariant that it then breaks.
const CAUGHT: [(Guard, u64, &str); 5] = [
    (Guard::FetchExceptions, 13, episodes::NO_REREADING),
    (Guard::LetterHeld, 2, invariants::NONE_IS_LOST),
    (Guard::FailedBatchRepeats, 1_000_000, invariants::NONE_IS_LOST),
    (Guard::FailedBatchSplits, 1_000_008, invariants::ONLY_POISON_IS_A_LETTER),
    (Guard::FailedTurnSplits, 2_000_000, invariants::ONLY_POISON_IS_A_LETTER),
];

/// Seeds that once failed, with their faults.
const REGRESSIONS: [(u64, &str); 8] = [
    (3, "a rollback went unnoticed during a rebuild"),
    (6, "a skipped message was reported as missed"),
    (16, "the report of a recreation left out the new messages that were already gone"),
    (18, "a second recreation gave the same report, which was not stored again"),
    (303, "a rollback went unnoticed during a rebuild that had found a gap"),
    (1553, "a rollback went unnoticed just before the relay created its consumer"),
    (1746, "the relay forgot a recreation, and the stream then dropped all messages with reused sequences"),
    (10_991, "an interest stream dropped skipped messages before the relay had recorded the skip"),
];

struct Outcome {
    verdict: Verdict,
    history: StreamHistory,
}

fn run_seed(seed: u64) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();

    let seed_run = async {
        let world = StreamWorld::new(seed).await;
        let _log = std::env::var_os("SIM_LOG").map(|_| crate::workers::log::print_with(world.nodes.ring.clock()));

        let verdict = tokio::select! {
            biased;
            () = world.server.run(&world.nodes, LETTER_SUBJECT) => unreachable!(),
            () = world.collect_reports() => unreachable!(),
            verdict = run(&world) => verdict,
        };

        Outcome { verdict, history: world.history().clone() }
    };

    let (outcome, broken) = crate::panics::watch(|| runtime.block_on(seed_run));
    Outcome { verdict: broken.map_or(outcome.verdict, Err), history: outcome.history }
}

async fn run(world: &StreamWorld) -> Verdict {
    for _ in 0..3 {
        world.nodes.join().await;
    }

    world.nodes.settle().await?;
    publish_through_faults(world).await?;

    repair(world);
    world.nodes.settle().await?;
    check_once_idle(world).await?;

    episodes::run_one(world).await?;
    check_once_idle(world).await
}

async fn publish_through_faults(world: &StreamWorld) -> Verdict {
    let is_over = Cell::new(false);
    let actions = operator::choose_actions(world);
    let burst = if world.scenario.has_batches || world.scenario.messages_per_turn > 1 { 15 } else { 1 };

    let publish = async {
        while !is_over.get() {
            (0..burst).for_each(|_| publish_any(world));
            world.nodes.wait_up_to(PUBLISH_DELAY_MAX * burst).await;
        }
    };

    let operate = async {
        while !is_over.get() {
            operator::act(world, &actions).await;
        }
    };

    let inject = async {
        let verdict = inject_faults(world).await;
        is_over.set(true);

        verdict
    };

    futures::join!(inject, publish, operate).0
}

async fn inject_faults(world: &StreamWorld) -> Verdict {
    let choices = if world.scenario.is_planned { PLANNED.to_vec() } else { [&LOSSLESS[..], &RESTARTS].concat() };

    for _ in 0..FAULTS {
        faults::inject_one(&world.nodes, &choices).await?;
    }

    Ok(())
}

fn publish_any(world: &StreamWorld) {
    let rng = &world.nodes.rng;
    let busy_key = world.nodes.choose(&KEYS).unwrap();
    let key = if rng.hits(0.5) { busy_key.to_owned() } else { rng.up_to(RARE_KEYS).to_string() };

    let fate = match rng.up_to(99) {
        0..3 => Fate::Poison,
        3 => Fate::Unavailable,
        4 => Fate::HangsOnce,
        5 => Fate::PanicsOnce,
        6..10 => Fate::FailsOnce,
        10..30 => Fate::Slow,
        30..45 if world.scenario.has_filters => Fate::Unselected,
        _ => Fate::Succeeds,
    };

    publish_and_note_loss(world, &key, fate);
}

/// An interest stream that was recreated discards messages until the ring has a consumer again.
fn publish_and_note_loss(world: &StreamWorld, key: &str, fate: Fate) {
    let id = world.publish(key, fate);
    let is_discarded = !world.server.model.borrow().streams[STREAM].retains_last();
    let mut history = world.history();

    if is_discarded && history.has_damaged_stream {
        history.messages[id].set_removed(world.now(), true);
    }
}

fn repair(world: &StreamWorld) {
    world.fix_handler(Fate::Unavailable);

    match world.scenario.letters {
        Some(_) => drop(world.call("STREAM.UPDATE", LETTER_STREAM, LetterRetention::KeepsAll.config())),
        None => world.fix_handler(Fate::Poison),
    }
}

async fn check_once_idle(world: &StreamWorld) -> Verdict {
    // Only a new message shows from which sequence on a stream was replaced.
    world.nodes.ring.advance(Duration::from_secs(10)).await;
    publish_and_note_loss(world, KEYS[0], Fate::Succeeds);

    let check = async || {
        world.command(json!("resume")).await;
        check_idle(world)?;

        let states = read_states(world).await?;
        let letters = world.held_by(LETTER_STREAM);

        Ledger { scenario: world.scenario, history: &world.history(), letters, states }.check()
    };

    world.within(CATCH_UP_TIME_MAX, check).await
}

fn check_idle(world: &StreamWorld) -> Verdict {
    for name in world.nodes.names() {
        let report = world.nodes.ring.node(&name).consumer_report().unwrap();
        let is_idle = report.lag == 0 && report.stalled.is_none() && !report.paused;
        ensure(is_idle, "a repaired ring catches up", || format!("{report:?}"))?;
    }

    let left = world.held_by(STREAM).into_keys().find(|id| world.history().messages[*id].fate != Fate::Unselected);
    ensure(world.scenario.retention == "limits" || left.is_none(), "finished messages are acknowledged", || {
        format!("{:?}", left.map(|id| world.history().messages[id].clone()))
    })
}

async fn read_states(world: &StreamWorld) -> Result<Vec<Vec<MessageId>>, String> {
    if !world.scenario.is_stateful {
        return Ok(Vec::new());
    }

    let keys = BTreeSet::from_iter(world.history().messages.iter().map(|message| message.key.clone()));
    let node = world.nodes.any_entrance().unwrap().node;
    let mut states = Vec::new();

    for key in keys {
        let reply = node.call(&key, "read", "").read().await;
        let reply = reply.map_err(|error| format!("a healed ring serves every key: {key}: {error}"))?;

        states.push(reply.json().unwrap());
    }

    Ok(states)
}

fn assert_all_pass(seeds: impl IntoIterator<Item = u64>) {
    let mut failed = Vec::new();

    for seed in seeds {
        let Outcome { verdict: Err(violation), history } = run_seed(seed) else { continue };

        println!("seed {seed}: {violation}\n  {:?}\n  {}", StreamScenario::of_seed(seed), history.faults.join("\n  "));
        history.reports.iter().for_each(|(time, report)| println!("  {time:?}: {report}"));
        failed.push(seed);
    }

    assert!(failed.is_empty(), "{failed:?} failed; replay one with: make sim-streams SEEDS=a..b");
}

#[test]
fn stream_consumers_keep_their_invariants() {
    assert_all_pass(seeds::selected("SIM_STREAM_SEEDS", FEW));
}

#[test]
fn batches_keep_the_invariants() {
    assert_all_pass(FEW.map(|seed| FIRST_BATCH_SEED + seed));
}

#[test]
fn turns_of_several_messages_keep_the_invariants() {
    let outcomes = FEW.map(|seed| run_seed(FIRST_LIST_SEED + seed));
    let mut shared_turns = 0;

    for (seed, Outcome { verdict, history }) in (FIRST_LIST_SEED..).zip(outcomes) {
        assert_eq!(verdict, Ok(()), "seed {seed}");
        shared_turns += history.turn_sizes.iter().filter(|size| **size > 1).count();
    }

    assert!(shared_turns > 500, "only {shared_turns} turns had several messages");
}

#[test]
fn regression_seeds_pass() {
    assert_all_pass(REGRESSIONS.map(|(seed, _)| seed));
}

#[test]
fn the_same_seed_produces_the_same_history() {
    for seed in 0..5 {
        assert!(run_seed(seed).history == run_seed(seed).history, "seed {seed}");
    }
}

#[test]
fn each_guard_of_the_consumers_has_a_seed_that_fails_without_it() {
    seeds::assert_guards_are_needed(&CAUGHT, |seed| run_seed(seed).verdict);
}
