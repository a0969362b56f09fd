//! Runs one seed: start the ring, inject the scheduled faults, heal them, and check that the ring settles. Start at
//! `live`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use nats_ring::internals::testing::Observer;
use nats_ring::internals::types::guard::Guard;
use nats_ring::node::RejoinSettings;
use nats_ring::testing::TestRing;
use nats_ring::types::{KeyHash, PartitionCount, PartitionId};
use tokio_util::task::AbortOnDropHandle;

use crate::ballast;
use crate::convergence::{copies_agree, show_the_store, strongest};
use crate::fault_counts::{Fired, Kind};
use crate::generator::{FaultClass, Scenario};
use crate::history::{Answered, Line, Timeline, Witness};
use crate::invariants::{Broken, Judge, Saturation, ensure, is_best};
use crate::link_faults::LARGE_KEYS;
use crate::load::{self, Wanted};
use crate::panics;
use crate::ways::Way;
use crate::world::{End, World};

/// Simulated time within which the ring must settle after all faults heal. The longest chain is:
///
/// - a reset is noticed (2 s between polls of the store);
/// - the hold-off before taking a lease (3 s);
/// - the longest lease (3 s) is observed to be silent twice, because a conflict restarts the observation;
/// - an excluded partition waits for its back-off (5 s);
/// - an abandoned move (3 s) is retried after another back-off;
/// - a hung hook costs its node its lease (12 s) and a restart.
///
/// Eleven leases are added if a whole in-sync set is lost.
pub(crate) const AT_REST_WITHIN: Duration = Duration::from_secs(45);
/// True seconds per second of the slowest permitted clock.
const SLOWEST: f64 = 1.05;
const AT_REST: &str = "at rest after the faults";
/// Longer than the slowest discard.
const DROPPED_WITHIN: Duration = Duration::from_millis(1100);
/// Minimum number of requests per seed.
pub(crate) const REQUESTS_MIN: u64 = 1000;

/// The result and statistics of one seed.
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    pub(crate) fault_class: FaultClass,
    pub(crate) broken: Option<String>,
    /// The way and the ownership check that `broken` is attributed to, if any.
    pub(crate) missed_check: Option<(Way, Guard)>,
    pub(crate) requests: u64,
    pub(crate) ok: u64,
    pub(crate) unknown: u64,
    pub(crate) refused: u64,
    pub(crate) changes: u32,
    /// Number of times a partition lost its data and started empty.
    pub(crate) losses: u32,
    pub(crate) evictions: u32,
    /// Plans that were compared with the optimum.
    pub(crate) plans_judged: u32,
    pub(crate) simulated: Duration,
    pub(crate) fired: Fired,
    /// Empty unless a timeline was requested.
    pub(crate) timeline: Vec<Line>,
}

impl Outcome {
    /// The run ended in a panic.
    pub(crate) fn panicked(seed: u64, said: String) -> Self {
        Self {
            seed,
            fault_class: Scenario::of(seed).fault_class,
            broken: Some(format!("panicked: {said}")),
            missed_check: None,
            requests: 0,
            ok: 0,
            unknown: 0,
            refused: 0,
            changes: 0,
            losses: 0,
            evictions: 0,
            plans_judged: 0,
            simulated: Duration::ZERO,
            fired: Fired::default(),
            timeline: Vec::new(),
        }
    }
}

/// Runs a seed, checking every invariant at every step.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    run(Scenario::of(seed), Timeline::None)
}

/// Like `run_seed`, but records a timeline.
pub(crate) fn replay(seed: u64, timeline: Timeline) -> Outcome {
    run(Scenario::of(seed), timeline)
}

fn run(scenario: Scenario, timeline: Timeline) -> Outcome {
    let (outcome, broken) = panics::watch(|| run_in_new_runtime(scenario, timeline));
    Outcome { broken: broken.or(outcome.broken.clone()), ..outcome }
}

fn run_in_new_runtime(scenario: Scenario, timeline: Timeline) -> Outcome {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    let seed = scenario.seed;
    let (world, broken, simulated) = runtime.block_on(async {
        let world = make(scenario, timeline);
        let broken = tokio::select! {
            biased;
            broken = world.witness.stood_still() => Some(broken),
            lived = live(&world) => lived.err(),
        };

        world.collect();
        let simulated = world.witness.now();
        (world, broken, simulated)
    });

    let figures = &world.figures;
    let count = |count: &std::sync::atomic::AtomicU64| count.load(Ordering::Relaxed);
    let (changes, losses) = world.witness.ask(|judge| (judge.owners.changes, judge.register.losses));
    let (evictions, plans_judged) = world.witness.ask(|judge| (judge.leases.evictions, judge.plans.judged));
    let fired = world.fired.lock().map(|fired| fired.clone()).unwrap_or_default();

    let outcome = Outcome {
        seed,
        fault_class: world.scenario.fault_class,
        missed_check: world.witness.ask(|judge| judge.gates.missed_check(broken.as_ref()?)),
        broken: broken.map(|broken| broken.to_string()),
        requests: figures.requests(),
        ok: count(&figures.ok),
        unknown: count(&figures.unknown),
        refused: count(&figures.refused),
        changes,
        losses,
        evictions,
        plans_judged,
        simulated,
        fired,
        timeline: world.witness.take_lines(),
    };

    drop(world);
    runtime.shutdown_background();
    outcome
}

fn make(scenario: Scenario, timeline: Timeline) -> Arc<World> {
    let keys = keys(&scenario);
    let count = PartitionCount::new(scenario.partitions).expect("drawn in its range");
    let partition_of = keys.iter().map(|key| KeyHash::default().partition(key, count)).collect();
    let judge = Judge::new(&scenario, partition_of);
    let witness = Witness::new(judge, timeline);

    let ring = TestRing::builder()
        .partitions(scenario.partitions)
        .timing(scenario.timing.clone())
        .rejoin_settings(RejoinSettings { evicted_delay: scenario.evicted_delay, ..RejoinSettings::default() })
        .seed(scenario.seed)
        .store_delay(scenario.store_delay)
        .observer(Arc::clone(&witness) as Arc<dyn Observer>)
        .build();

    if scenario.ways.contains(&Way::BundledCall) {
        ring.switch().enable_bundles();
    }

    if scenario.has_bursts() {
        ring.switch().simulate_cluster();
    }

    witness.begin(ring.clock());
    World::new(ring, scenario, witness, keys)
}

/// The workload's keys, followed by one probe key per partition for the final check, and the keys of large values.
fn keys(scenario: &Scenario) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = (0..scenario.load.keys).map(|n| Bytes::from(format!("{n}"))).collect();
    let count = PartitionCount::new(scenario.partitions).expect("drawn in its range");
    let mut last: Vec<Option<Bytes>> = vec![None; usize::from(scenario.partitions)];

    for n in 0.. {
        let key = Bytes::from(format!("last-{n}"));
        let place = KeyHash::default().partition(&key, count);
        last[place.index()].get_or_insert(key);

        if n % 16 == 0 && count.ids().all(|p| last[p.index()].is_some()) {
            break;
        }
    }

    keys.extend(last.into_iter().flatten());

    if scenario.has_link_faults() {
        keys.extend((0..LARGE_KEYS).map(|n| Bytes::from(format!("large-{n}"))));
    }

    keys
}

async fn live(world: &Arc<World>) -> Result<(), Broken> {
    let began = world.witness.now();
    world.ask_for_copies(None).await;

    for _ in 0..world.scenario.first_nodes {
        world.join();
    }

    settle(world, "at the beginning").await?;

    if world.scenario.keeps_quorum_writes() {
        copies_agree(world).await?;
    }

    if world.scenario.fault_class == FaultClass::Saturated {
        world.witness.ask(|judge| judge.saturation = Some(Saturation::default()));
    }

    world.figures.must_succeed.store(world.scenario.fault_class == FaultClass::Planned, Ordering::Relaxed);
    let clients = start_clients(world);
    let _ballast =
        world.scenario.may_evict().then(|| AbortOnDropHandle::new(tokio::spawn(ballast::run(world.clone()))));

    happen(world, began).await?;
    world.heal().await;

    // Let earlier faults surface. A just-resumed node still reports its old state, a dropped heartbeat is resent only
    // after its timeout, and a rollback is noticed only when a watch reports it.
    world.ring.advance(world.still_untold().max(world.scenario.timing.lease / 3)).await;
    settle(world, "after everything has healed").await?;
    show_the_store(world).await;

    if is_balanced(world).is_err() {
        // The plan avoids members whose renewals the coordinator had not seen, until their next ones arrive.
        world.ring.advance(world.scenario.timing.lease).await;
        settle(world, "after the members' next renewals").await?;
    }

    is_balanced(world)?;
    world.witness.judge(|judge, _| judge.saturation.take().map_or(Ok(()), Saturation::check_traffic));
    change_an_owner(world).await?;
    world.figures.must_succeed.store(true, Ordering::Relaxed);

    while world.figures.requests() < REQUESTS_MIN {
        world.ring.advance(Duration::from_millis(50)).await;
        nothing_broken(world)?;
    }

    world.figures.stop.store(true, Ordering::Relaxed);

    for client in clients {
        let ended = client.await;
        ensure(ended.is_ok(), "no client panics", || format!("{ended:?}"))?;
    }

    every_partition_serves(world).await?;
    copies_agree(world).await?;
    world.witness.judge(|judge, _| judge.copies.as_ref().map_or(Ok(()), |copies| copies.all_hold(&judge.leases)));
    nothing_is_left_behind(world).await?;

    let (compared, repaired) = world.compared();
    if compared > 0 {
        world.fire(Kind::CopyCompared);
    }

    ensure(repaired == 0, "a copy that follows its owner differs in nothing", || format!("{repaired} entries"))?;
    nothing_broken(world)
}

/// Checks that, once settled, a node holds entries only of partitions that it owns or replicates.
async fn nothing_is_left_behind(world: &Arc<World>) -> Result<(), Broken> {
    // With lagging watches, an owner may have begun a move under an outdated plan, and its completion is reported
    // equally late.
    let told_within = world.scenario.watch_lag * 3;
    if !told_within.is_zero() {
        world.ring.advance(told_within).await;
        settle(world, "once everything was told").await?;
    }

    // The last released partition is dropped within a second.
    world.ring.advance(DROPPED_WITHIN + told_within).await;

    if world.scenario.may_evict() {
        world.ring.advance(ballast::TTL).await;
    }

    let more = world.holdings().await.into_iter().find(|(_, held, keys)| held.entries > *keys as u64);
    ensure(more.is_none(), "nobody keeps what it does not own", || {
        let (name, held, keys) = more.unwrap_or_default();
        format!("{name} holds more than the {keys} keys of what it owns: {held:?}")
    })
}

fn start_clients(world: &Arc<World>) -> Vec<tokio::task::JoinHandle<()>> {
    let load = &world.scenario.load;

    // Paced so that most requests are made while faults are active.
    let think = world.scenario.heals_at * u32::try_from(load.clients).unwrap_or(1) / load.requests;
    (0..load.clients).map(|n| tokio::spawn(load::client(Arc::clone(world), n, think))).collect()
}

/// Executes the scheduled actions and their follow-ups, each at its time.
async fn happen(world: &Arc<World>, began: Duration) -> Result<(), Broken> {
    let start = world.witness.now();
    let mut due: Vec<(Duration, End)> =
        world.scenario.schedule.iter().map(|(at, action)| (start + *at, End::Do(*action))).collect();
    let until = began.max(start) + world.scenario.heals_at;

    loop {
        due.extend(world.take_ends());
        due.sort_by_key(|(at, _)| *at);

        let next = due.first().map_or(until, |(at, _)| *at).min(until);
        let now = world.witness.now();
        if now >= until {
            return Ok(());
        }

        if next > now {
            // Advance in short steps, because a restart of an exited process may be scheduled meanwhile.
            world.ring.advance((next - now).min(Duration::from_millis(200))).await;
            nothing_broken(world)?;
            continue;
        }

        let (_, end) = due.remove(0);
        world.end(end).await;
    }
}

async fn settle(world: &Arc<World>, when: &str) -> Result<(), Broken> {
    let began = world.witness.now();
    let mut within = AT_REST_WITHIN;
    loop {
        for (_, end) in world.take_ends() {
            if let End::Start { .. } = end {
                world.end(end).await;
            }
        }

        let rest = world.ring.settles_within(Duration::from_millis(200)).await;
        nothing_broken(world)?;

        if rest.is_ok() && world.starting() == 0 && !world.is_anybody_leaving() {
            return Ok(());
        }

        // A partition that lost its whole in-sync set starts empty only after an additional wait.
        let waited = world.witness.now() - began;
        if waited >= within && within == AT_REST_WITHIN {
            // Its claim may have survived a rollback without being rewritten since.
            show_the_store(world).await;

            if world.witness.ask(|judge| judge.is_a_set_lost()) {
                within += world.scenario.timing.set_ends_after().mul_f64(SLOWEST);
            }
        }

        ensure(waited < within, AT_REST, || {
            let reason = rest.as_ref().err().map_or("a process starts or leaves for ever", |rest| rest.reason.as_str());
            format!("{when}: not within {within:?}: {reason}")
        })?;

        if rest.is_ok() {
            world.ring.advance(Duration::from_millis(10)).await;
        }
    }
}

/// Checks that the settled plan is optimal for the current owners, with no move outstanding.
fn is_balanced(world: &World) -> Result<(), Broken> {
    world.witness.ask(|judge| {
        let Some(plan) = &judge.plans.latest else { return Ok(()) };
        let place = |p: usize| PartitionId::new(u16::try_from(p).unwrap_or(0));
        is_best(plan, |p| judge.claims.holder(place(p)))
    })
}

/// Forces an ownership change by adding a node if there was none, because such a run proves nothing.
async fn change_an_owner(world: &Arc<World>) -> Result<(), Broken> {
    let changes = || world.witness.ask(|judge| judge.owners.changes);
    if changes() > 0 {
        return Ok(());
    }

    // Just after a rollback, old and new owners cannot be distinguished, so no change is counted.
    let now = world.witness.now();
    world.ring.advance(world.witness.ask(|judge| judge.owners.excused_for(now))).await;
    every_partition_serves(world).await?;

    let before = changes();
    world.join();
    settle(world, "after a join at the end").await?;
    every_partition_serves(world).await?;

    if changes() == before {
        // The newest node is ready only once it has seen the claims that list it.
        let began = world.witness.now();
        world.drain_all_but_the_newest();

        while !world.is_anybody_leaving() && world.witness.now() - began < AT_REST_WITHIN {
            world.ring.advance(Duration::from_millis(50)).await;
            world.drain_all_but_the_newest();
        }

        settle(world, "after a drain at the end").await?;
        every_partition_serves(world).await?;
    }

    ensure(changes() > before, "every seed changes an owner", || "none changed".to_owned())
}

fn nothing_broken(world: &World) -> Result<(), Broken> {
    world.witness.broken().map_or(Ok(()), Err)?;
    let failure = world.figures.first_failure.lock().ok().and_then(|failure| failure.clone());
    failure.map_or(Ok(()), |how| Err(Broken { invariant: "nothing fails but by a fault", how }))
}

/// Checks that each partition accepts a write and returns it, using different nodes.
async fn every_partition_serves(world: &Arc<World>) -> Result<(), Broken> {
    copies_agree(world).await?;
    let level = strongest(world);
    let first = world.scenario.load.keys;

    for key in first..first + usize::from(world.scenario.partitions) {
        let asked = world.figures.next_write(None);
        for asked in [asked, crate::history::Asked::Get] {
            let answered =
                load::request(world, load::PROBE, Wanted { key, asked, level, padded_bytes: 0 }, Some(key)).await;
            let unserved = [Answered::Unknown, Answered::Refused, Answered::TooFew, Answered::Missing];
            let served = !unserved.contains(&answered);

            ensure(served, "every partition serves after the faults", || {
                format!("partition {}: {asked:?} at {level:?}: {answered:?}", key - first)
            })?;
        }
    }

    nothing_broken(world)
}
