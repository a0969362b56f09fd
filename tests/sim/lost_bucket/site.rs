//! A ring whose nodes each have a machine of their own, with the calls that it has acknowledged.
//!
//! All nodes of a `TestRing` share a directory. So a stopped node's files are kept in memory until it starts again.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use nats_ring::node::{MetaError, RejoinSettings};
use nats_ring::state::{StateHandler, Stateful, Turn};
use nats_ring::testing::TestRing;
use nats_ring::types::{OnLoss, RandomSource};
use nats_ring::{Bytes, NodeError, Request, ServiceError, StartError, async_trait, json};

use crate::workers::{CHECKPOINT_INTERVAL, LEASE, Verdict, ensure};

pub(super) const KEYS: [&str; 2] = ["north", "south"];
const PARTITIONS: u16 = 2;
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// For the level to rise, and for the nodes to save the ring's metadata.
const TIME_TO_REST: Duration = Duration::from_secs(12);

/// Each key has a list of numbers.
struct Lists;

#[async_trait]
impl StateHandler for Lists {
    type State = Vec<usize>;

    async fn call(&self, turn: &mut Turn<Vec<usize>>, request: Request) -> Result<Bytes, ServiceError> {
        if request.operation == "append" {
            turn.state_or_default().push(request.json()?);
        }

        json(&turn.state().cloned().unwrap_or_default())
    }
}

type Files = Vec<(PathBuf, Vec<u8>)>;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum StartOutcome {
    Started,
    /// The node creates no ring beside the files of another name.
    WaitsForRing,
    Disputes,
}

pub(super) struct Site {
    pub(super) ring: TestRing,
    pub(super) rng: RandomSource,
    pub(super) timeline: Vec<String>,
    running: Vec<&'static str>,
    /// The files of the stopped nodes.
    disks: BTreeMap<&'static str, Files>,
    /// The files at each of a node's stops.
    copies: BTreeMap<&'static str, Vec<Files>>,
    calls: usize,
    acknowledged: Vec<(&'static str, usize)>,
    data_dir: tempfile::TempDir,
}

impl Site {
    pub(super) fn new(seed: u64) -> Self {
        let data_dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let rejoin = RejoinSettings { keep: Some(data_dir.path().to_owned()), ..RejoinSettings::default() };

        let builder = TestRing::builder().seed(seed).lease(LEASE).partitions(PARTITIONS).on_loss(OnLoss::Wait);
        let ring = builder.rejoin_settings(rejoin).keep_every(Some(CHECKPOINT_INTERVAL)).build();

        Self {
            rng: ring.fork_rng(),
            ring,
            timeline: Vec::new(),
            running: Vec::new(),
            disks: BTreeMap::new(),
            copies: BTreeMap::new(),
            calls: 0,
            acknowledged: Vec::new(),
            data_dir,
        }
    }

    pub(super) fn note(&mut self, event: String) {
        tracing::info!("SIMULATION: {event}");
        self.timeline.push(format!("{:.3?}: {event}", self.ring.elapsed()));
    }

    pub(super) fn choose<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.rng.up_to(choices.len() as u64 - 1) as usize].clone()
    }

    pub(super) fn shuffled(&self, names: &[&'static str]) -> Vec<&'static str> {
        let mut names = names.to_vec();
        names.sort_by_cached_key(|_| self.rng.up_to(1_000_000));

        names
    }

    pub(super) fn running(&self) -> Vec<&'static str> {
        self.running.clone()
    }

    pub(super) async fn start(&mut self, name: &'static str) -> Result<StartOutcome, String> {
        let files = self.disks.remove(name).unwrap_or_default();
        files.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());

        let service = Stateful::new(Lists).operations(["append"]).reads(["read"]);
        let outcome = match service.start_in(&self.ring, name).await {
            Ok(_) => StartOutcome::Started,
            Err(StartError::Node(NodeError::Meta(MetaError::FilesOfOtherNode { .. }))) => StartOutcome::WaitsForRing,
            Err(StartError::Node(NodeError::Meta(MetaError::TwoRings { .. }))) => StartOutcome::Disputes,
            Err(error) => return Err(format!("a node starts: {name}: {error}")),
        };

        self.running.extend((outcome == StartOutcome::Started).then_some(name));
        self.note(format!("{name} starts: {outcome:?}"));

        Ok(outcome)
    }

    pub(super) async fn ensure_running(&mut self, name: &'static str) -> Verdict {
        if self.running.contains(&name) {
            return Ok(());
        }

        let outcome = self.start(name).await?;
        ensure(outcome == StartOutcome::Started, "a node starts", || format!("{name}: {outcome:?}"))
    }

    /// Drains or kills the node.
    pub(super) async fn stop(&mut self, name: &'static str) {
        if self.rng.hits(0.5) {
            let result = self.ring.leave(name).await;
            self.note(format!("{name} has drained: {result:?}"));
        } else {
            self.ring.crash(name).await;
            self.note(format!("{name} has crashed"));
        }

        let files = self.take_files(name);
        self.running.retain(|running| *running != name);
        self.copies.entry(name).or_default().push(files.clone());
        self.disks.insert(name, files);
    }

    /// Leaves the folders, because a node never loads the files that it has moved aside.
    fn take_files(&self, name: &str) -> Files {
        let mut paths = Vec::from_iter(fs::read_dir(self.data_dir.path()).unwrap().map(|entry| entry.unwrap().path()));
        paths.retain(|path| {
            path.is_file() && path.file_name().unwrap().to_str().unwrap().contains(&format!(".{name}."))
        });

        let files = Vec::from_iter(paths.iter().map(|path| (path.clone(), fs::read(path).unwrap())));
        paths.iter().for_each(|path| fs::remove_file(path).unwrap());

        files
    }

    pub(super) fn lose_files(&mut self, name: &str) {
        self.disks.remove(name);
    }

    pub(super) fn roll_back_files(&mut self, name: &'static str) {
        let stop = self.rng.up_to(self.copies[name].len() as u64 - 1) as usize;

        self.disks.insert(name, self.copies[name][stop].clone());
        self.note(format!("{name} has the files of its stop number {}", stop + 1));
    }

    pub(super) fn put_files_beside(&mut self, name: &str, new_name: &'static str) {
        let files = self.disks.remove(name).unwrap();

        self.disks.insert(new_name, files);
    }

    pub(super) async fn settle(&self) -> Verdict {
        self.ring.advance(LEASE / 2).await;
        self.ring
            .settles_within(SETTLE_TIMEOUT)
            .await
            .map_err(|unsettled| format!("the ring recovers: {unsettled}"))?;
        self.ring.advance(TIME_TO_REST).await;

        Ok(())
    }

    /// Appends a new number to each key, and returns whether all of that is acknowledged.
    pub(super) async fn try_append(&mut self) -> bool {
        let Some(node) = self.running.first().map(|name| self.ring.node(name)) else { return false };
        let mut is_acknowledged = true;

        for key in KEYS {
            self.calls += 1;

            let number = self.calls;
            let result = node.call(key, "append", number.to_string()).await;

            is_acknowledged &= result.is_ok();
            self.acknowledged.extend(result.is_ok().then_some((key, number)));
            self.note(format!("{number} is appended to {key}: {}", result.is_ok()));
        }

        is_acknowledged
    }

    /// Checks the keys that are served, and returns whether all are.
    pub(super) async fn check_calls(&mut self) -> Result<bool, String> {
        let node = self.ring.node(self.running[0]);
        let mut is_served = true;

        for key in KEYS {
            let Ok(reply) = node.call(key, "read", "").read().await else {
                is_served = false;
                continue;
            };

            let list: Vec<usize> = reply.json().unwrap();
            let mut expected = self.acknowledged.iter().filter(|(of_key, _)| *of_key == key);
            let lost = expected.find(|(_, number)| !list.contains(number));

            ensure(lost.is_none(), "an acknowledged call is never lost", || format!("{lost:?} is not in {list:?}"))?;
        }

        Ok(is_served)
    }
}
