//! A ring of workers under test, and its `faults`. The simulations of state and of streams each give it a workload.

pub(super) mod backups;
pub(super) mod faults;
pub(super) mod log;
pub(super) mod quota;
pub(super) mod server;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use nats_ring::internals::coord::{Key, Record, Revision, RingConfig, Store};
use nats_ring::node::RejoinSettings;
use nats_ring::testing::{TestRing, TestRingBuilder};
use nats_ring::types::OnLoss;
use nats_ring::types::{Consistency, Factor, RandomSource};
use nats_ring::{BoxError, Ring};
use tokio_util::sync::CancellationToken;

use faults::Fault;

pub(super) const LEASE: Duration = Duration::from_secs(2);
pub(super) const KEYS: [&str; 4] = ["north", "east", "south", "west"];
const PARTITIONS: u16 = 3;
pub(super) const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(7);
const ATTEMPTS_MAX: usize = 180;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) type Verdict = Result<(), String>;

pub(super) fn ensure(holds: bool, invariant: &str, details: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(format!("{invariant}: {}", details())) }
}

/// Runs on a paused clock. A panic in any task is a violation too.
pub(super) fn simulate(run: impl Future<Output = Verdict>) -> Verdict {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let (verdict, broken) = crate::panics::watch(|| runtime.block_on(run));

    broken.map_or(verdict, Err)
}

/// The service that the nodes run, with the history that they share.
pub(super) trait Workload {
    async fn start_node(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring;
    fn record_fault(&self, fault: Fault, description: String);

    /// `None` for the default.
    fn replicas(&self) -> Option<Factor> {
        None
    }

    /// `None` lets the seed choose between `quorum` and `eventual`.
    fn consistency(&self) -> Option<Consistency> {
        None
    }

    /// Whether no level is chosen at all, so that it follows the ring's size.
    fn has_default_level(&self) -> bool {
        false
    }
}

/// Where the nodes keep their state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    Memory,
    Log,
    SyncedLog,
}

impl Storage {
    /// Six consecutive seeds cover each kind at both consistency levels.
    pub(super) fn of_seed(seed: u64) -> Self {
        [Self::Memory, Self::Log, Self::SyncedLog][(seed % 3) as usize]
    }
}

/// A running node, as the callers in its process see it.
#[derive(Clone)]
pub(super) struct Entrance {
    pub(super) node: Ring,
    /// Cancelled when the process ends.
    pub(super) exited: CancellationToken,
}

pub(super) struct WorkerRing<W> {
    pub(super) ring: TestRing,
    pub(super) workload: W,
    pub(super) rng: RandomSource,
    pub(super) storage: Storage,
    pub(super) is_stream_silent: Cell<bool>,
    entrances: RefCell<BTreeMap<String, Entrance>>,
    names_used: Cell<u32>,
    data_dir: tempfile::TempDir,
}

impl<W: Workload> WorkerRing<W> {
    /// Creates a ring without nodes.
    pub(super) async fn new(seed: u64, storage: Storage, workload_in: impl FnOnce(&TestRing) -> W) -> Self {
        Self::with(TestRing::builder().partitions(PARTITIONS), seed, storage, workload_in).await
    }

    /// Like `new`, with the builder's name and partitions.
    pub(super) async fn with(
        builder: TestRingBuilder,
        seed: u64,
        storage: Storage,
        workload_in: impl FnOnce(&TestRing) -> W,
    ) -> Self {
        // Prefer tmpfs, because files are synced every simulated second.
        let data_dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let mut builder = builder.seed(seed).lease(LEASE);

        if storage != Storage::Memory {
            let rejoin = RejoinSettings { keep: Some(data_dir.path().to_owned()), ..RejoinSettings::default() };
            builder = builder.rejoin_settings(rejoin).keep_every(Some(CHECKPOINT_INTERVAL));
        }

        let mut config = RingConfig::default();
        config.on_loss = if storage == Storage::Memory { OnLoss::Accept } else { OnLoss::Wait };

        let ring = builder.build();
        let workload = workload_in(&ring);
        config.replicas = workload.replicas().or(config.replicas);

        if !workload.has_default_level() {
            let of_seed = if seed.is_multiple_of(2) { Consistency::Quorum } else { Consistency::Eventual };
            config.choose_consistency(workload.consistency().unwrap_or(of_seed));
        }

        let record = Record::Config(Ok(config)).encode();
        ring.store().cas(&Key::Config.text(), Revision::NONE, record, LEASE).await.unwrap();

        Self {
            workload,
            rng: ring.fork_rng(),
            ring,
            storage,
            is_stream_silent: Cell::new(false),
            entrances: RefCell::default(),
            names_used: Cell::new(0),
            data_dir,
        }
    }

    pub(super) fn data_dir(&self) -> &Path {
        self.data_dir.path()
    }

    pub(super) fn choose<T: Clone>(&self, choices: &[T]) -> Option<T> {
        let last = choices.len().checked_sub(1)?;
        Some(choices[self.rng.up_to(last as u64) as usize].clone())
    }

    /// Lets a random time of up to `max` pass.
    pub(super) async fn wait_up_to(&self, max: Duration) {
        self.ring.advance(Duration::from_millis(self.rng.up_to(max.as_millis() as u64))).await;
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.entrances.borrow().keys().cloned().collect()
    }

    pub(super) fn any_entrance(&self) -> Option<Entrance> {
        let name = self.choose(&self.names())?;
        Some(self.entrances.borrow()[&name].clone())
    }

    /// `None` if no node is running, or the chosen one ends first.
    pub(super) async fn through_any_node<T>(&self, work: impl AsyncFnOnce(&Ring) -> T) -> Option<T> {
        let entrance = self.any_entrance()?;
        entrance.exited.run_until_cancelled(work(&entrance.node)).await
    }

    /// Returns the new node's name.
    pub(super) async fn join(&self) -> String {
        self.names_used.set(self.names_used.get() + 1);

        let name = format!("node-{}", self.names_used.get());
        self.start(&name).await;

        name
    }

    pub(super) async fn start(&self, name: &str) {
        let node = self.workload.start_node(&self.ring, name, self.storage).await;

        self.entrances.borrow_mut().insert(name.to_owned(), Entrance { node, exited: CancellationToken::new() });
    }

    pub(super) async fn crash(&self, name: &str) {
        self.end_callers(name);
        self.ring.crash(name).await;
    }

    pub(super) async fn drain(&self, name: &str) -> Verdict {
        let result = self.ring.leave(name).await;
        self.end_callers(name);

        result.map_err(|error| format!("a drain finishes: {name}: {error}"))
    }

    fn end_callers(&self, name: &str) {
        self.entrances.borrow_mut().remove(name).unwrap().exited.cancel();
    }

    /// Waits until every partition is served.
    pub(super) async fn settle(&self) -> Verdict {
        // A node that has just resumed still reports its old state.
        self.ring.advance(LEASE / 2).await;
        self.ring.settles_within(SETTLE_TIMEOUT).await.map_err(|unsettled| format!("the ring recovers: {unsettled}"))
    }

    /// Waits until no partition depends on a single node, unless the ring is not replicated. A takeover can leave
    /// the other replicas to catch up while the partition is already served.
    pub(super) async fn regain_redundancy(&self) -> Verdict {
        let deadline = self.ring.elapsed() + SETTLE_TIMEOUT;

        loop {
            let mut partitions = self.ring.node(&self.names()[0]).status().partitions;
            partitions.retain(|partition| partition.under_replicated && partition.replicas.len() < 2);

            if partitions.is_empty() || self.ring.elapsed() >= deadline {
                return ensure(partitions.is_empty(), "the ring regains its replicas", || format!("{partitions:?}"));
            }

            self.settle().await?;
        }
    }
}

/// Repeats the attempt through any node, once a second.
pub(super) async fn retry<T>(
    ring: &WorkerRing<impl Workload>,
    invariant: &str,
    attempt: impl AsyncFn(&Ring) -> Result<T, BoxError>,
) -> Result<T, String> {
    let mut last_error = String::new();

    for _ in 0..ATTEMPTS_MAX {
        match ring.through_any_node(&attempt).await {
            Some(Ok(value)) => return Ok(value),
            Some(Err(error)) => last_error = error.to_string(),
            None => {}
        }

        ring.ring.advance(Duration::from_secs(1)).await;
    }

    Err(format!("{invariant}: {last_error}"))
}
