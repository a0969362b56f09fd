//! A round of the stateful workload: real sidecars with data directories, under the campaign's faults and outages.
//!
//! Each run of the `worker`'s handler appends a unique tag to its key's state, and puts the tag into all that it
//! causes. `clients` and `streams` provide the load. The final states show which runs committed, and `checker` compares
//! the rest of the `record` with them. `planted_violations` injects violations that it must detect.
//!
//! The round requires progress, but no speed: it waits for events, and all its waits have the generous [`LIMIT`].

mod checker;
mod clients;
mod planted_violations;
mod record;
pub mod streams;
mod worker;

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use nats_ring::types::PartitionCount;
use tokio_util::sync::CancellationToken;

use crate::clients::spread_keys;
use crate::common::cluster::ServerSet;
use crate::environment::Environment;
use crate::history::{self, Action, Clock, History, Operation};
use crate::observer::Observer;
use crate::report::{Figures, KeptRound, Outcome};
use crate::rings::Rings;
use crate::round::{Now, Round, STEPS_MAX, tell, wait_at_rest};
use crate::schedule::outages::Act;
use crate::schedule::{Planned, Step, first_stateful_nodes, stateful_steps};
use clients::Clients;
use planted_violations::PLANTED;
use record::{Recorded, Run, Tag};
use streams::Streams;
use worker::Worker;

pub const RING: &str = "stateful";
pub const PARTITIONS: usize = 8;
/// Time allowed for anything that must happen in a healed ring.
pub const LIMIT: Duration = Duration::from_secs(300);
/// Time allowed for the last timers and jobs in a round that has already failed.
const FAILED_LIMIT: Duration = Duration::from_secs(20);
/// Number of responses to calls that every key must get before each bad disk, and after the last fault.
const PROGRESS: usize = 2;
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Maximum number of violations printed. `wrong.txt` has all.
const PRINTED_MAX: usize = 12;

/// The names of the keys, two in each partition.
static KEYS: LazyLock<Vec<String>> =
    LazyLock::new(|| spread_keys("key", PartitionCount::new(PARTITIONS.try_into().unwrap()).unwrap()));

fn key_index(name: &str) -> usize {
    KEYS.iter().position(|key| key == name).unwrap()
}

/// The settings of a stateful round.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Whether the sidecars sync, as they do by default.
    pub sync: bool,
    /// If false, no disk fails, and the nodes return from an outage with their files intact.
    pub spoils_disks: bool,
}

/// A running round.
struct Running {
    environment: Environment,
    observer: Observer,
    worker: Worker,
    clients: Clients,
    streams: Streams,
    history: History,
    clock: Clock,
}

pub async fn run(round: Round, options: Options) -> Outcome {
    let began = Instant::now();
    let mut running = Running::start(&round, options).await;

    let stop = CancellationToken::new();
    let mut load = running.clients.start(round.seed, &stop);
    load.spawn(running.streams.feed(running.history.clone(), stop.clone()));

    let now = Now::default();
    let telling = tell(began, running.history.clone(), Arc::clone(&now));
    let mut figures = Figures::new(round.topology, running.clock.now());

    for mut step in stateful_steps(round.seed, STEPS_MAX) {
        step.fault.script.retain(|act| {
            options.spoils_disks || !matches!(act, Act::Spoil(..) | Act::FailDisk(..) | Act::RepairDisk(..))
        });

        let settled_after = running.step(&round, &step, &now).await;
        figures.count(&step, settled_after);

        if began.elapsed() >= round.length || running.has_failed() {
            break;
        }
    }

    *now.lock().unwrap() = ("none, waiting until all is whole".to_owned(), running.environment.names());
    running.wait_whole().await;
    running.wait_for_progress().await;

    stop.cancel();
    load.join_all().await;
    figures.ended = running.clock.now();

    let (recorded, violations) = running.final_recording().await;
    telling.abort();

    figures.measure_operations(&recorded.operations, PARTITIONS);
    figures.remarks.push(format!("stateful, {options:?}: {}", totals(&recorded)));
    running.judged(&round.kept, figures, &recorded, violations).await
}

impl Running {
    async fn start(round: &Round, options: Options) -> Self {
        let clock = Clock::start();
        let history = History::default();
        let (worker, url) = Worker::listen(round.seed, clock).await;

        let rings = Rings::State { worker: url, sync: options.sync };
        let mut environment = Environment::start(round.topology, rings, round.kept.path(), clock).await;
        let urls = environment.cluster.server.urls();
        let streams = Streams::create(&urls).await;
        environment.start_nodes(&first_stateful_nodes(round.seed)).await;

        let observer = Observer::start(&urls, RING, PARTITIONS, clock).await;
        let clients = Clients::new(&environment, clock, &history);
        Self { environment, observer, worker, clients, streams, history, clock }
    }

    fn has_failed(&self) -> bool {
        !self.environment.wrong.is_empty()
    }

    /// Runs a step. The ring is whole before and after it loses a disk, because it survives only one at a time.
    async fn step(&mut self, round: &Round, step: &Step, now: &Now) -> Option<Duration> {
        let costs_a_disk = step.fault.kind.costs_a_disk();

        if costs_a_disk {
            self.wait_whole().await;
        }

        self.environment.archive_new_disks();

        if costs_a_disk {
            self.wait_for_progress().await;
        }

        if self.has_failed() {
            return None;
        }

        let settled_after = round.step(&mut self.environment, step, false, now).await;

        // A drained node never returns, so the ring loses its disk too.
        if costs_a_disk || matches!(step.planned, Some(Planned::Drain(_))) {
            self.wait_whole().await;
        }

        settled_after
    }

    async fn wait_whole(&mut self) {
        if !self.has_failed() {
            wait_at_rest(&mut self.environment, &self.observer).await;
            self.environment.wait_for_working_logs().await;
        }
    }

    /// Waits until every key has responded to new calls.
    async fn wait_for_progress(&mut self) {
        let since = self.clock.now();
        let began = Instant::now();
        let is_progress = |operation: &Operation| {
            let is_call = matches!(operation.action, Action::Call(_));
            is_call && operation.asked > since && matches!(operation.outcome, history::Outcome::Ok { .. })
        };

        while !self.has_failed() {
            let mut counts = vec![0; KEYS.len()];
            for operation in self.history.operations().iter().filter(|operation| is_progress(operation)) {
                counts[operation.key] += 1;
            }

            let Some(key) = counts.iter().position(|count| *count < PROGRESS) else { return };
            if began.elapsed() > LIMIT {
                self.environment
                    .wrong
                    .push(format!("key {key} served {} calls in {LIMIT:?} of a whole ring", counts[key]));
            }

            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Returns the recording and its violations, once it has none or cannot improve.
    ///
    /// Sends, timers, jobs and messages are in flight when the load stops, and count as missing until they arrive.
    /// Only the final states are read again, so the wait hides nothing that a client or the worker has seen.
    async fn final_recording(&mut self) -> (Recorded, Vec<String>) {
        let began = Instant::now();

        loop {
            let read = self.read_states().await;
            let recorded = self.recording(read.clone().unwrap_or_default());
            let wrong = match read {
                Ok(_) => checker::judge(&recorded),
                Err(why) => vec![format!("the final states and streams cannot be read: {why}")],
            };

            // All responses to calls came before the states were read.
            let has_wrong_call =
                (0..recorded.states.len()).any(|key| !checker::calls::outcomes(&recorded, key).is_empty());
            let limit = if has_wrong_call || self.has_failed() { FAILED_LIMIT } else { LIMIT };
            if wrong.is_empty() || began.elapsed() > limit {
                return (recorded, wrong);
            }

            tokio::time::sleep(LOOK_EVERY * 4).await;
        }
    }

    async fn read_states(&mut self) -> Result<Vec<Vec<Tag>>, String> {
        self.streams.catch_up().await?;
        self.clients.states().await
    }

    fn recording(&self, states: Vec<Vec<Tag>>) -> Recorded {
        Recorded {
            states,
            runs: self.worker.runs(),
            job_runs: self.worker.job_runs(),
            operations: self.history.operations(),
            watched: self.clients.watched(),
            inputs: self.streams.inputs.clone(),
            outputs: self.streams.outputs.clone(),
        }
    }

    /// Ends the round. A failed one leaves its recording and the nodes' files beside the logs.
    async fn judged(
        mut self,
        kept: &KeptRound,
        mut figures: Figures,
        recorded: &Recorded,
        violations: Vec<String>,
    ) -> Outcome {
        self.environment.look_after().await;

        let Environment { cluster, disks, mut wrong, .. } = self.environment;
        drop(cluster);

        wrong.extend(self.observer.ownership().wrong);
        wrong.extend(violations);

        if wrong.is_empty() {
            wrong = planted_violations::missed(recorded);
            figures.remarks.push(format!("planted into the record, and found: {} of {PLANTED}", PLANTED - wrong.len()));
        }

        if !wrong.is_empty() {
            keep(kept, recorded, &wrong);
            kept.keep_list("records.txt", &self.observer.changes());
            disks.save_in(&kept.path().join("disks"));
        }

        if wrong.len() > PRINTED_MAX {
            let more = wrong.split_off(PRINTED_MAX).len();
            wrong.push(format!("{more} more violations are in {}", kept.path().join("wrong.txt").display()));
        }

        Outcome { figures, counts: self.history.counts(), wrong }
    }
}

fn keep(kept: &KeptRound, recorded: &Recorded, wrong: &[String]) {
    kept.keep_history(&recorded.operations, wrong);
    kept.keep_list("keys.txt", &KEYS.iter().enumerate().collect::<Vec<_>>());
    kept.keep_list("states.txt", &recorded.states.iter().enumerate().collect::<Vec<_>>());
    kept.keep_list("runs.txt", &recorded.runs);
    kept.keep_list("job-runs.txt", &recorded.job_runs);
    kept.keep_list("watched.txt", &recorded.watched);
    kept.keep_list("inputs.txt", &recorded.inputs);
    kept.keep_list("outputs.txt", &recorded.outputs);
}

fn totals(recorded: &Recorded) -> String {
    let committed = |matches: fn(&Run) -> bool| recorded.all_committed().filter(|run| matches(run)).count();

    format!(
        "{} of {} runs committed; {} sends, {} timers, {} results, {} job runs, {} consumed, {} turns of \
         several messages, {} published, {} watched",
        committed(|_| true),
        recorded.runs.len(),
        committed(Run::is_send),
        committed(Run::is_timer),
        committed(Run::is_result),
        recorded.job_runs.len(),
        recorded.inputs.len(),
        committed(Run::is_second_message),
        recorded.outputs.len(),
        recorded.watched.len(),
    )
}
