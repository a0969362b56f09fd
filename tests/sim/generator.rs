//! Generates a [`Scenario`] from a seed: the ring, its timing, the workload and the fault schedule.
//!
//! Generation does not depend on the run. A fault's target is a number, taken modulo the nodes present when it fires.

use std::time::Duration;

use nats_ring::ring::Timing;
use nats_ring::types::{Consistency, Factor, OnLoss, ReplicationSettings};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::bursts;
use crate::ways::{self, Way};
use crate::{ballast, link_faults, schedule};

/// The class of faults in a run. Injecting every class in every run would mask bugs that one class alone exposes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultClass {
    /// Joins, drains and operator actions. No request may fail and no data may be lost.
    Planned,
    /// Crashes, pauses, hooks that misbehave.
    Process,
    /// Network partitions, lost and delayed messages.
    Network,
    /// Failed or late store writes, lagging watches and store outages.
    Store,
    /// The store loses some or all acknowledged writes.
    Amnesia,
    /// All of these.
    Everything,
    /// One node is slow, stalls and fails. No write that was acknowledged at `quorum` may be lost.
    OneFaultyNode,
    /// One node has a high latency. In addition, requests through the others must succeed after five leases.
    OneDistantNode,
    /// Large values fill all links. No replica may be dropped, and requests may fail only as `overloaded`.
    Saturated,
}

const FAULT_CLASSES: [FaultClass; 6] = [
    FaultClass::Planned,
    FaultClass::Process,
    FaultClass::Network,
    FaultClass::Store,
    FaultClass::Amnesia,
    FaultClass::Everything,
];

/// The production limit on parked requests.
pub(crate) const PARKED_USUAL: usize = 2048;
/// Far more than the workload writes, so nothing is evicted.
const AMPLE_MEMORY_BYTES: u64 = 256 << 20;
/// Percentage of seeds that use the [`Rare`] options.
const RARE_PERCENT: u32 = 20;

/// Earlier seeds have none, so that the recorded ones replay unchanged.
const FIRST_SEED_WITH_WITHDRAWALS: u64 = 4_000_000_000;

/// Parameters of a node to start.
#[derive(Debug, Clone)]
pub(crate) struct NodeSpec {
    pub(crate) zone: Option<u8>,
    pub(crate) weight: u32,
    pub(crate) clock_rate: f64,
    pub(crate) memory_bytes: u64,
}

/// The client workload.
#[derive(Debug, Clone)]
pub(crate) struct Load {
    pub(crate) clients: usize,
    pub(crate) keys: usize,
    /// Percentage of requests that go to the first three keys.
    pub(crate) hot_percent: u32,
    /// Percentage of requests that are writes.
    pub(crate) write_percent: u32,
    /// Percentage of clients that are plain NATS clients.
    pub(crate) plain_percent: u32,
    /// Approximate number of requests before all faults heal.
    pub(crate) requests: u32,
    /// Maximum execution time of a request. Usually zero.
    pub(crate) execution_ms: u64,
    /// Maximum time to discard a partition that is no longer owned.
    pub(crate) discard_ms: u64,
    /// Call nodes like a service without request deduplication: unanswered requests are not retried.
    pub(crate) nameless: bool,
}

/// Replication settings, for runs with a replicated service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Copying {
    /// The rules that the operator configures.
    pub(crate) rules: ReplicationSettings,
    /// Percentage of requests that specify a consistency level.
    pub(crate) named_percent: u32,
    /// Maximum size of a full sync chunk.
    pub(crate) chunk_bytes: usize,
}

/// Options that few runs use. They come from a separate RNG so that they do not affect a seed's other choices.
#[derive(Debug, Clone, Copy)]
struct Rare {
    nameless: bool,
    /// Watch lag that also applies in runs with faults.
    watch_lag: Duration,
}

impl Rare {
    fn of(seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed ^ 0x005e_ed0f_7a4e);
        if !percent(&mut rng, RARE_PERCENT) {
            return Self { nameless: false, watch_lag: Duration::ZERO };
        }

        let nameless = percent(&mut rng, 50);
        let lag_ms = one_of(&mut rng, &[0, 20, 100]);
        Self { nameless, watch_lag: Duration::from_millis(lag_ms) }
    }
}

/// The parameters of one run.
#[derive(Debug, Clone)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    pub(crate) fault_class: FaultClass,
    pub(crate) partitions: u16,
    pub(crate) timing: Timing,
    pub(crate) store_delay: Duration,
    /// Maximum message latency without faults.
    pub(crate) bus_delay: Duration,
    /// Maximum time for a subscription to reach the message switch.
    pub(crate) subscribe_delay: Duration,
    /// Maximum time for a change to reach a watch without faults.
    pub(crate) watch_lag: Duration,
    /// Maximum number of requests that a node parks per partition.
    pub(crate) parked: usize,
    /// The initial nodes, followed by those that may join later.
    pub(crate) nodes: Vec<NodeSpec>,
    pub(crate) first_nodes: usize,
    pub(crate) load: Load,
    /// Actions and their times.
    pub(crate) schedule: Vec<(Duration, schedule::Action)>,
    /// Time at which all faults heal.
    pub(crate) heals_at: Duration,
    /// `None` if the service is unreplicated and hands off its state in chunks.
    pub(crate) copying: Option<Copying>,
    /// How long an evicted node's replica assignments stay reserved.
    pub(crate) evicted_delay: Duration,
    /// The only node that faults may hit, if they are limited to one.
    pub(crate) faulty_node: Option<String>,
    /// The ways into the engine that the run selects. Empty before [`ways::FIRST_SEED`].
    pub(crate) ways: &'static [Way],
}

pub(crate) fn one_of<T: Copy>(rng: &mut SmallRng, of: &[T]) -> T {
    of[rng.random_range(0..of.len())]
}

pub(crate) fn percent(rng: &mut SmallRng, chance: u32) -> bool {
    rng.random_range(0..100) < chance
}

impl Scenario {
    /// Maximum delay before an owner learns the size of its recorded in-sync set.
    pub(crate) fn sets_known_after(&self) -> Duration {
        let calm = Duration::from_millis(500) + 4 * (self.watch_lag + self.store_delay);
        if self.fault_class == FaultClass::Planned { calm } else { calm + self.timing.lease * 4 }
    }

    pub(crate) fn has_link_faults(&self) -> bool {
        (link_faults::FIRST_SEED..ways::FIRST_SEED).contains(&self.seed)
    }

    pub(crate) fn may_evict(&self) -> bool {
        (ballast::FIRST_SEED..bursts::FIRST_SEED).contains(&self.seed)
    }

    pub(crate) fn has_bursts(&self) -> bool {
        self.seed >= bursts::FIRST_SEED
    }

    /// Whether the ring has all its replicas when the faults begin, and at most one node is faulty.
    pub(crate) fn keeps_quorum_writes(&self) -> bool {
        matches!(self.fault_class, FaultClass::OneFaultyNode | FaultClass::OneDistantNode | FaultClass::Saturated)
    }

    pub(crate) fn of(seed: u64) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        let fault_class = one_of(&mut rng, &FAULT_CLASSES);
        let timing = timing(&mut rng, fault_class);
        let first_nodes = one_of(&mut rng, &[1, 2, 2, 3, 3, 3, 4, 5, 7, 9]);
        let nodes = (0..9).map(|_| node(&mut rng)).collect();
        let heals_at = Duration::from_millis(rng.random_range(12_000..30_000));
        let mut schedule = schedule::draw(&mut rng, fault_class, &timing, heals_at);
        if seed >= FIRST_SEED_WITH_WITHDRAWALS && fault_class != FaultClass::Planned {
            schedule::add_withdrawals(&mut rng, &timing, &mut schedule);
        }
        // Delays keep messages in flight during a planned move, which could lose them. Other fault classes inject their
        // own delays.
        let calm = fault_class == FaultClass::Planned;
        let in_calm = |rng: &mut SmallRng, ms: &[u64]| Duration::from_millis(if calm { one_of(rng, ms) } else { 0 });
        let bus_delay = in_calm(&mut rng, &[0, 0, 0, 3, 10]);
        let rare = Rare::of(seed);
        let watch_lag = in_calm(&mut rng, &[0, 0, 20, 600]).max(rare.watch_lag);
        // No request may fail in a planned run, so the parking limit must not be reached.
        let parked = if calm { PARKED_USUAL } else { one_of(&mut rng, &[PARKED_USUAL, 4, 12]) };
        let mut scenario = Self {
            seed,
            fault_class,
            partitions: one_of(&mut rng, &[1, 2, 3, 5, 8, 8, 16, 16, 32, 64]),
            timing,
            store_delay: Duration::from_millis(one_of(&mut rng, &[0, 1, 1, 3, 20, 60])),
            nodes,
            first_nodes,
            load: load(&mut rng, rare),
            schedule,
            heals_at,
            bus_delay,
            subscribe_delay: Duration::from_millis(one_of(&mut rng, &[0, 1, 5, 40])),
            watch_lag,
            parked,
            copying: copying(&mut rng),
            evicted_delay: evicted_delay(seed),
            faulty_node: None,
            ways: ways::selected_by(seed),
        };

        if scenario.has_link_faults() {
            link_faults::add(&mut rng, &mut scenario);
        }

        if scenario.has_bursts() {
            bursts::adapt(&mut scenario);
        }

        if !scenario.ways.is_empty() {
            ways::adapt(&mut rng, &mut scenario);
        }

        if scenario.may_evict() {
            ballast::adapt(&mut rng, &mut scenario);
        }

        scenario
    }
}

fn timing(rng: &mut SmallRng, fault_class: FaultClass) -> Timing {
    let lease = Duration::from_millis(one_of(rng, &[1000, 1500, 2000, 3000]));
    Timing {
        hook_limit: one_of(rng, &[lease * 2, lease * 4]),
        hook_slow: lease / 2,
        join_debounce: Duration::from_millis(one_of(rng, &[0, 100, 500])),
        parallel_moves: one_of(rng, &[1, 4, 4, 16]),
        backoff_max: Duration::from_secs(5),
        // Without faults, a drain must finish before its timeout.
        drain_timeout: Duration::from_secs(if fault_class == FaultClass::Planned { 60 } else { one_of(rng, &[4, 60]) }),
        ..Timing::for_lease(lease)
    }
}

/// Enables replication in two out of three runs.
fn copying(rng: &mut SmallRng) -> Option<Copying> {
    let factor = one_of(rng, &[1, 2, 3, 3, 4, 5]);
    let copying = Copying {
        rules: ReplicationSettings {
            replicas: Factor::new(factor).unwrap_or_default(),
            consistency: one_of(rng, &[Consistency::Eventual, Consistency::Eventual, Consistency::Quorum]),
            // `Wait`: a partition that loses its whole in-sync set waits until all faults heal.
            on_loss: one_of(rng, &[OnLoss::Accept, OnLoss::Accept, OnLoss::Wait]),
        },
        named_percent: one_of(rng, &[20, 60]),
        chunk_bytes: one_of(rng, &[128, 512, usize::MAX]),
    };

    percent(rng, 67).then_some(copying)
}

/// Uses a separate RNG so that the seed's other choices are unaffected.
fn evicted_delay(seed: u64) -> Duration {
    let mut rng = SmallRng::seed_from_u64(seed ^ 0x00e7_1c7e_dde1_a45e);
    Duration::from_secs(one_of(&mut rng, &[0, 0, 0, 0, 0, 4, 12]))
}

fn node(rng: &mut SmallRng) -> NodeSpec {
    NodeSpec {
        zone: percent(rng, 60).then(|| rng.random_range(0..3)),
        weight: one_of(rng, &[1, 1, 1, 2, 3]),
        clock_rate: if percent(rng, 50) { 1.0 } else { rng.random_range(0.951..1.049) },
        memory_bytes: AMPLE_MEMORY_BYTES,
    }
}

fn load(rng: &mut SmallRng, rare: Rare) -> Load {
    Load {
        clients: rng.random_range(3..=8),
        keys: one_of(rng, &[4, 16, 40, 120]),
        hot_percent: one_of(rng, &[0, 20, 80]),
        write_percent: one_of(rng, &[20, 50, 80]),
        plain_percent: one_of(rng, &[0, 25, 50]),
        requests: rng.random_range(900..1400),
        execution_ms: one_of(rng, &[0, 0, 5, 300]),
        discard_ms: one_of(rng, &[0, 0, 50, 1000]),
        nameless: rare.nameless,
    }
}
