//! Generates the nodes, the data and the operator's steps of a run from its seed.

use std::time::Duration;

use nats_ring::types::Consistency;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::generator::{one_of, percent};

pub(super) const KILOBYTE: u64 = 1000;
/// The memory of the first nodes. A partition takes between a tenth and a third of it.
pub(super) const FIRST_MEMORY_BYTES: u64 = 1600 * KILOBYTE;
const MEMORY_BYTES: [u64; 6] =
    [600 * KILOBYTE, 1280 * KILOBYTE, FIRST_MEMORY_BYTES, FIRST_MEMORY_BYTES, 2000 * KILOBYTE, 16_000 * KILOBYTE];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    None,
    /// Replicas are saved at the end of a drain.
    Snapshots,
    WriteAheadLog,
}

/// The data that is written before the first step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fill {
    /// This percentage of the nodes' memory, with replicas.
    Percent(u64),
    /// More than fits.
    Full,
    /// More than fits, of which most is then deleted.
    FullOnce,
}

/// The requests that run during the steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    None,
    /// These need no memory, so they excuse no eviction.
    ReadsAndDeletes,
    Writes,
}

/// What the operator does, or what happens to the ring. `who` selects a node, modulo their number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Join {
        memory_bytes: u64,
    },
    /// Asks `safe-to-stop`, and stops the node whatever the response.
    Stop {
        who: usize,
    },
    /// Restarts each node with this memory, as soon as the previous one is ready.
    RollingRestart {
        memory_bytes: u64,
    },
    /// Stops or kills all nodes, and starts them from their files in a random order.
    RestartRing,
    Crash {
        who: usize,
    },
    /// A node freezes, while another joins.
    FreezeDuringJoin {
        who: usize,
        after: Duration,
        lasts: Duration,
    },
}

#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) partitions: u16,
    pub(super) nodes: usize,
    pub(super) memory_bytes: u64,
    pub(super) replicas: u8,
    pub(super) consistency: Consistency,
    pub(super) storage: Storage,
    pub(super) fill: Fill,
    pub(super) traffic: Traffic,
    /// Whether messages are delayed, duplicated and lost, and the store is slow.
    pub(super) has_bad_network: bool,
    pub(super) steps: Vec<Step>,
}

impl Scenario {
    pub(super) fn of(seed: u64) -> Self {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let storage = one_of(rng, &[Storage::None, Storage::Snapshots, Storage::WriteAheadLog]);
        let fills = [Fill::Percent(30), Fill::Percent(55), Fill::Percent(70), Fill::Full, Fill::Full, Fill::FullOnce];

        Self {
            seed,
            partitions: one_of(rng, &[12, 16, 24]),
            nodes: rng.random_range(3..=5),
            memory_bytes: FIRST_MEMORY_BYTES,
            replicas: rng.random_range(1..=3),
            consistency: one_of(rng, &[Consistency::Eventual, Consistency::Quorum]),
            storage,
            fill: one_of(rng, &fills),
            traffic: one_of(rng, &[Traffic::None, Traffic::ReadsAndDeletes, Traffic::ReadsAndDeletes, Traffic::Writes]),
            has_bad_network: percent(rng, 25),
            steps: (0..3).map(|_| step(rng, storage)).collect(),
        }
    }

    /// A ring without files, traffic or faults.
    pub(super) fn calm(nodes: usize, replicas: u8, fill: Fill, steps: &[Step]) -> Self {
        Self {
            seed: 0,
            partitions: 64,
            nodes,
            memory_bytes: 4000 * KILOBYTE,
            replicas,
            consistency: Consistency::Quorum,
            storage: Storage::None,
            fill,
            traffic: Traffic::None,
            has_bad_network: false,
            steps: steps.to_vec(),
        }
    }
}

fn step(rng: &mut SmallRng, storage: Storage) -> Step {
    let who = rng.random_range(0..1000);

    match rng.random_range(0..12) {
        0..3 => Step::Stop { who },
        3..5 => Step::RollingRestart { memory_bytes: one_of(rng, &MEMORY_BYTES[1..5]) },
        5..7 if storage != Storage::None => Step::RestartRing,
        7 => Step::Crash { who },
        8 => {
            let after = Duration::from_millis(rng.random_range(400..900));
            Step::FreezeDuringJoin { who, after, lasts: Duration::from_millis(one_of(rng, &[300, 2000, 6000])) }
        }
        _ => Step::Join { memory_bytes: one_of(rng, &MEMORY_BYTES) },
    }
}
