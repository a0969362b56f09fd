//! A stateful ring under test: its settings, its nodes and the stream that it publishes to.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use nats_ring::Ring;
use nats_ring::coord::{Key, OnLoss, Record, Revision, RingConfig, Store};
use nats_ring::node::RejoinSettings;
use nats_ring::rpc::{Bus, Message};
use nats_ring::state::Stateful;
use nats_ring::testing::TestRing;
use nats_ring::types::{Consistency, RandomSource};
use tokio_util::sync::CancellationToken;

use super::history::{MessageRecord, Recorder};
use super::invariants::Verdict;

pub(super) const LEASE: Duration = Duration::from_secs(2);
pub(super) const KEYS: [&str; 4] = ["north", "east", "south", "west"];
const PARTITIONS: u16 = 3;
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(7);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Where the nodes keep their state. Six consecutive seeds cover each of these at both consistency levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    Memory,
    Log,
    SyncedLog,
}

/// A running node, as the callers in its process see it.
#[derive(Clone)]
pub(super) struct Entrance {
    pub(super) node: Ring,
    /// Cancelled when the process ends.
    pub(super) exited: CancellationToken,
}

pub(super) struct World {
    pub(super) ring: TestRing,
    pub(super) recorder: Recorder,
    pub(super) rng: RandomSource,
    pub(super) storage: Storage,
    pub(super) is_stream_silent: Cell<bool>,
    entrances: RefCell<BTreeMap<String, Entrance>>,
    names_used: Cell<u32>,
    _data_dir: tempfile::TempDir,
}

impl World {
    /// Creates a ring without nodes.
    pub(super) async fn new(seed: u64) -> Self {
        let storage = [Storage::Memory, Storage::Log, Storage::SyncedLog][(seed % 3) as usize];

        // Prefer tmpfs, because files are synced every simulated second.
        let data_dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let mut builder = TestRing::builder().seed(seed).partitions(PARTITIONS).lease(LEASE);

        if storage != Storage::Memory {
            let rejoin = RejoinSettings { keep: Some(data_dir.path().to_owned()), ..RejoinSettings::default() };
            builder = builder.rejoin_settings(rejoin).keep_every(Some(CHECKPOINT_INTERVAL));
        }

        let mut config = RingConfig::default();
        config.consistency = if seed.is_multiple_of(2) { Consistency::Quorum } else { Consistency::Eventual };
        config.on_loss = if storage == Storage::Memory { OnLoss::Accept } else { OnLoss::Wait };

        let ring = builder.build();
        let record = Record::Config(Ok(config)).encode();
        ring.store().cas(&Key::Config.text(), Revision::NONE, record, LEASE).await.unwrap();

        Self {
            recorder: Recorder::new(ring.clock()),
            rng: ring.fork_rng(),
            ring,
            storage,
            is_stream_silent: Cell::new(false),
            entrances: RefCell::default(),
            names_used: Cell::new(0),
            _data_dir: data_dir,
        }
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

    pub(super) async fn join(&self) {
        self.names_used.set(self.names_used.get() + 1);
        self.start(&format!("node-{}", self.names_used.get())).await;
    }

    pub(super) async fn start(&self, name: &str) {
        let service =
            Stateful::new(self.recorder.clone()).operations(["add", "trouble"]).reads(["read"]).publish(["events.*"]);
        let node = service.sync(self.storage == Storage::SyncedLog).start_in(&self.ring, name).await.unwrap();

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

    /// Waits until every partition is served and has all its replicas.
    pub(super) async fn settle(&self) -> Verdict {
        // A node that has just resumed still reports its old state.
        self.ring.advance(LEASE / 2).await;
        self.ring.settles_within(SETTLE_TIMEOUT).await.map_err(|unsettled| format!("the ring recovers: {unsettled}"))
    }

    /// Records and acknowledges the published messages. Never returns.
    pub(super) async fn run_stream(&self) {
        let bus = self.ring.bus();
        let mut messages = bus.subscribe("events.*", None, 4096).await.unwrap();

        while let Some(message) = messages.next().await {
            let (_, id) = message.headers.iter().find(|(name, _)| name == "Nats-Msg-Id").unwrap();
            let key = message.subject.strip_prefix("events.").unwrap().to_owned();
            let body = String::from_utf8(message.payload.to_vec()).unwrap();
            self.recorder.history().messages.push(MessageRecord { key, id: id.clone(), body });

            if !self.is_stream_silent.get() {
                let _ = bus.publish(Message { subject: message.reply.unwrap(), ..Message::default() }).await;
            }
        }

        unreachable!("the stream's subscription has ended");
    }
}
