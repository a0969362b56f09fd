//! Overloads the troubled keys of a `graph`, and checks that every send between its unrelated keys is accepted and
//! arrives in time. The congested ring is then exported, and goes through a fault and a full disk. Finally all sends
//! must finish.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use nats_ring::internals::state::SimulatedBackup;
use nats_ring::testing::{BusFaults, TestRing};

use super::bank::Ledger;
use super::graph::{Graph, MEMORY_BYTES, Route, SOURCES, TROUBLED, UNRELATED};
use super::{EXPORT_FINISHES, EXPORT_IS_EXACT, check_keys_at_rest};
use crate::workers::faults::{self, Fault, LOSSLESS};
use crate::workers::{LEASE, Storage, Verdict, WorkerRing, ensure, log};

/// The seeds that run by default: one of each kind of trouble.
pub(super) const FEW: Range<u64> = 0..5;

/// A disk became full while the replicas of a crashed node were reserved.
pub(super) const REGRESSION_SEED: u64 = 881_752;

pub(super) const IS_ACCEPTED: &str = "an unrelated send is accepted";
const ARRIVES: &str = "an unrelated send arrives in time";
pub(super) const RESUMES: &str = "sends resume within 30 s of a full disk";
const IS_BOUNDED: &str = "waiting sends stay within a quarter of the memory";

const PROBES: u64 = 24;
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const DELAY_MAX: Duration = Duration::from_millis(500);
const RESUME_TIME_MAX: Duration = Duration::from_secs(30);
/// About 60 such sends make a key full.
const PADDING_BYTES: usize = 4000;

type GraphRing = WorkerRing<Graph>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    /// One key fails, and another forwards to it.
    FailingKey,
    /// Keys refund each other, sometimes in two parts.
    Cycles,
    /// Each of several levels sends to several keys.
    FanOuts,
    /// A loop multiplies its sends in each round.
    EndlessLoop,
    /// All of the above, apart from the loop.
    Mixed,
}

impl Trouble {
    fn of_seed(seed: u64) -> Self {
        [Self::FailingKey, Self::Cycles, Self::FanOuts, Self::EndlessLoop, Self::Mixed][(seed % 5) as usize]
    }
}

fn level(keys: &[&str]) -> Vec<String> {
    keys.iter().map(|key| (*key).to_owned()).collect()
}

fn draw_route(ring: &GraphRing, trouble: Trouble) -> Route {
    let one = ring.rng.up_to(2) as usize;
    let [one, other] = [TROUBLED[one], TROUBLED[(one + 1 + ring.rng.up_to(1) as usize) % 3]];

    let levels = match trouble {
        Trouble::Mixed => {
            let kinds = [Trouble::FailingKey, Trouble::Cycles, Trouble::FanOuts];
            return draw_route(ring, ring.choose(&kinds).unwrap());
        }
        Trouble::FailingKey if ring.rng.hits(0.5) => vec![level(&["t5"])],
        Trouble::FailingKey => vec![level(&["t4"]), level(&["t5"])],
        Trouble::Cycles if ring.rng.hits(0.5) => vec![level(&[one]), level(&[other, other]), level(&[one])],
        Trouble::Cycles => vec![level(&[one]), level(&[other]), level(&[one])],
        Trouble::FanOuts => vec![level(&[one]), level(&["t3", "t4"]), level(&["t5", "t5"])],
        Trouble::EndlessLoop if ring.rng.hits(0.5) => vec![level(&[one; 8]), level(&[other])],
        Trouble::EndlessLoop => vec![level(&[one]), level(&[other])],
    };

    Route {
        levels,
        is_endless: trouble == Trouble::EndlessLoop,
        starts_by_timer: ring.rng.hits(0.1),
        padding: "x".repeat(PADDING_BYTES),
        probe: None,
    }
}

/// The outcomes do not matter. A caller that is held up keeps trying.
async fn overload(ring: &GraphRing, trouble: Trouble) -> Infallible {
    loop {
        let from = ring.choose(&SOURCES).unwrap();
        let body = serde_json::to_vec(&draw_route(ring, trouble)).unwrap();

        ring.through_any_node(async |node| node.call(from, "start", body).timeout(LEASE / 2).await).await;
        ring.wait_up_to(Duration::from_millis(20)).await;
    }
}

/// Makes two unrelated sends, and waits until they have arrived.
async fn probe(ring: &GraphRing, number: u64, padding_bytes: usize, delay_max: Duration) -> Verdict {
    let [from, to] = [(); 2].map(|()| ring.choose(&UNRELATED).unwrap());
    let padding = "x".repeat(padding_bytes);
    let route = Route { levels: vec![level(&[to])], padding, ..Route::default() };

    // The second send meets a backlog.
    for probe in [None, Some(number)] {
        let body = serde_json::to_vec(&Route { probe, ..route.clone() }).unwrap();
        let reply = ring.through_any_node(async |node| node.call(from, "start", body).once().await).await;

        reply.unwrap().map_err(|error| format!("{IS_ACCEPTED}: {error}"))?;
    }

    let deadline = ring.ring.elapsed() + delay_max;
    while !ring.workload.conditions().arrivals.contains(&number) {
        ensure(ring.ring.elapsed() < deadline, ARRIVES, || format!("from {from} to {to}, within {delay_max:?}"))?;
        ring.ring.advance(DELAY_MAX / 10).await;
    }

    Ok(())
}

async fn check_isolation(ring: &GraphRing, trouble: Trouble) -> Verdict {
    // Sends that multiply can use up the account, which leaves room only for short queues.
    let padding_bytes = if trouble == Trouble::FailingKey { PADDING_BYTES * 2 } else { 0 };

    for number in 0..PROBES {
        probe(ring, number, padding_bytes, DELAY_MAX).await?;
        ring.ring.advance(PROBE_INTERVAL).await;
    }

    Ok(())
}

async fn check_export(ring: &GraphRing, keys: &[&'static str]) -> Verdict {
    let exported = ring.through_any_node(async |node| SimulatedBackup::export(node, 1, LEASE).await).await;
    let backup = exported.unwrap().map_err(|error| format!("{EXPORT_FINISHES}: {error}"))?;

    let sends = Vec::from_iter(backup.sends());
    Ledger::of(keys, backup.states()).check_sends(EXPORT_IS_EXACT, &sends)?;

    // With one replica, each node has only a part of them.
    let nodes_needed = if ring.workload.has_one_replica || ring.names().len() > 3 { 2 } else { 1 };
    let bytes = (sends.len() * PADDING_BYTES) as u64;

    ensure(bytes <= MEMORY_BYTES / 4 * nodes_needed, IS_BOUNDED, || format!("{} sends", sends.len()))
}

/// A power failure then shows whether the node's outdated files are used.
async fn check_full_disk(ring: &GraphRing) -> Verdict {
    let node = ring.ring.node(&ring.choose(&ring.names()).unwrap());
    let deadline = ring.ring.elapsed() + RESUME_TIME_MAX;
    node.set_disk_full(true);

    for number in PROBES.. {
        // A ring that syncs every call rejects them meanwhile.
        let Err(error) = probe(ring, number, 0, deadline.saturating_sub(ring.ring.elapsed())).await else { break };

        ensure(ring.ring.elapsed() < deadline, RESUMES, || error)?;
        ring.ring.advance(LEASE / 2).await;
    }

    if ring.rng.hits(0.5) {
        return faults::inject_one(ring, &[Fault::PowerFailure]).await;
    }

    node.set_disk_full(false);
    ring.settle().await
}

async fn start_ring(seed: u64, trouble: Trouble) -> Result<GraphRing, String> {
    let storage = Storage::of_seed(seed);
    let has_one_replica = storage != Storage::Memory && seed % 7 < 2;
    let graph = |_: &TestRing| Graph { has_one_replica, conditions: Arc::default() };

    let builder = TestRing::builder().partitions(1 + (seed % 11) as u16 / 2);
    let ring = GraphRing::with(builder, seed, storage, graph).await;

    for _ in 0..3 + ring.rng.up_to(1) {
        ring.join().await;
    }

    ring.settle().await?;

    let has_failing_key = trouble == Trouble::FailingKey || ring.rng.hits(0.5);

    // The slower the keys of a cycle are, the more of their sends have yet to multiply when they become full.
    let slowness = if trouble == Trouble::Cycles { 1 + ring.rng.up_to(7) } else { 1 };
    let work_times = TROUBLED.map(|key| (key, Duration::from_millis((30 + ring.rng.up_to(70)) * slowness)));

    ring.workload.conditions().failing = has_failing_key.then_some("t5");
    ring.workload.conditions().work_times = work_times.into();

    Ok(ring)
}

async fn inject_fault(ring: &GraphRing) -> Verdict {
    match ring.storage {
        _ if ring.workload.has_one_replica => faults::inject_one(ring, &[Fault::PowerFailure, Fault::Drain]).await,
        _ => faults::inject_one(ring, &LOSSLESS).await,
    }
}

pub(super) async fn run(seed: u64) -> Verdict {
    let trouble = Trouble::of_seed(seed);
    let ring = start_ring(seed, trouble).await?;
    let keys = [&SOURCES[..], &TROUBLED, &UNRELATED].concat();
    let _log = std::env::var_os("SIM_LOG").map(|_| log::print_with(ring.ring.clock()));

    let checks = async {
        ring.ring.set_bus_faults(BusFaults { delay: Duration::from_millis(2), ..BusFaults::default() });

        check_isolation(&ring, trouble).await?;
        check_export(&ring, &keys).await?;
        inject_fault(&ring).await
    };

    tokio::select! {
        biased;
        verdict = checks => verdict?,
        never = overload(&ring, trouble) => match never {},
    }

    if ring.storage != Storage::Memory && !ring.workload.has_one_replica && ring.rng.hits(0.5) {
        check_full_disk(&ring).await?;
    }

    ring.workload.conditions().failing = None;
    ring.workload.conditions().work_times.clear();
    ring.workload.conditions().has_trouble_ended = true;

    check_keys_at_rest(&ring, &keys, async |_| Ok(())).await.map(drop)
}
