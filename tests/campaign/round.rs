//! One round: starts a fresh environment, runs a fault schedule under client load, heals everything and checks the
//! history.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::task::JoinHandle;

use crate::bursts::Bursts;
use crate::checker::ownership::Ownership;
use crate::checker::{Evidence, judge};
use crate::clients::{CACHE_RING, Clients, WRITERS_RING, read_all};
use crate::common::cluster::ServerSet;
use crate::common::sink::{HoldUp, Sink};
use crate::environment::Environment;
use crate::history::{Clock, History, Moment};
use crate::large_values;
use crate::observer::Observer;
use crate::planted_violations::{Plant, Recorded, planted};
use crate::report::{Figures, KeptRound, Outcome};
use crate::rings::Rings;
use crate::schedule::{Kind, LEASE, Step, Topology, first_nodes, steps};

/// Interval between progress lines.
const SAID_EVERY: Duration = Duration::from_secs(10);
/// One in this many sink writes is delayed, so that some are in flight when their writer is stopped or killed.
const HELD_UP_ONE_IN: u32 = 10;
/// More steps than fit in a round.
pub const STEPS_MAX: usize = 100;
/// Partition count of both rings.
pub const PARTITIONS: usize = 64;

/// The parameters of a round.
pub struct Round {
    pub seed: u64,
    pub topology: Topology,
    pub length: Duration,
    pub kept: KeptRound,
    /// A violation to inject into the recording, to confirm that the campaign then fails.
    pub plant: Option<Plant>,
}

/// The current fault and node names, for the progress line.
pub type Now = Arc<Mutex<(String, String)>>;

impl Round {
    /// Runs the cache workload.
    pub async fn run(self) -> Outcome {
        let clock = Clock::start();
        let history = History::default();
        let began = Instant::now();
        let (sink, address) = Sink::listen(hold_up(self.seed)).await;
        let mut environment =
            Environment::start(self.topology, Rings::Cache { sink: address }, self.kept.path(), clock).await;
        let (nodes, writers) = first_nodes();
        environment.start_nodes(&[nodes, writers].concat()).await;

        let urls = environment.cluster.server.urls();
        let observers = (
            Observer::start(&urls, CACHE_RING, PARTITIONS, clock).await,
            Observer::start(&urls, WRITERS_RING, PARTITIONS, clock).await,
        );
        let clients =
            Clients::start(self.seed, &environment.client_urls(), &environment.endpoints, clock, &history).await;
        let bursts = Bursts::start(&environment.client_urls()[0]).await;
        let now = Now::default();
        let telling = tell(began, history.clone(), Arc::clone(&now));
        let mut figures = Figures::new(self.topology, clock.now());
        let length = self.length;
        let mut single_faults = Vec::new();
        let mut has_recovered = true;

        for step in steps(self.seed, self.topology, STEPS_MAX) {
            if began.elapsed() >= length {
                break;
            }
            if step.fault.kind.is_isolated() {
                wait_at_rest(&mut environment, &observers.0).await;
                has_recovered = true;
            }

            let step_began = clock.now();
            let is_single_fault =
                has_recovered && step.is_single_fault() && observers.0.ownership().is_fully_replicated();
            let settled_after = self.step(&mut environment, &step, is_single_fault, &now).await;
            has_recovered = settled_after.is_some();
            if is_single_fault {
                single_faults.push(step_began..clock.now());
            }
            if step.fault.kind == Kind::Saturation
                && let dropped @ 1.. = observers.0.ownership().under_replicated_since(step_began)
            {
                environment
                    .wrong
                    .push(format!("saturation from {step_began} dropped a replica of {dropped} partitions"));
            }
            figures.count(&step, settled_after);
        }

        *now.lock().unwrap() = ("none, waiting until all is whole".to_owned(), environment.names());
        environment.wait_settled().await;
        environment.left().await;

        // All faults are healed. Leave time for any spurious eviction to occur.
        tokio::time::sleep(LEASE * 2).await;
        clients.stop().await;
        figures.ended = clock.now();

        let cluster_urls = (self.topology == Topology::Cluster).then_some(urls.as_str());
        environment.wrong.extend(bursts.finish(&environment.endpoints, cluster_urls).await);

        let endpoints = environment.endpoints.read().unwrap().clone();
        for (name, base) in &endpoints {
            let unanswered = read_all(name, base, clock, &history).await;
            if unanswered > 0 {
                environment.wrong.push(format!("{unanswered} keys cannot be read through {name} with all healed"));
            }
        }

        telling.abort();
        self.judged(environment, figures, history, single_faults, &sink, (&observers.0, &observers.1))
    }

    /// Runs one fault, its planned change and the pause after it. Returns the recovery time if the step waits for
    /// recovery.
    pub async fn step(
        &self,
        environment: &mut Environment,
        step: &Step,
        is_single_fault: bool,
        now: &Now,
    ) -> Option<Duration> {
        let planned = step.planned.as_ref().map_or(String::new(), |planned| format!(", {planned:?}"));
        let kind = step.fault.kind;
        let nodes = step.fault.nodes.join(" ");
        let stress = step.stress.as_ref().map(|stress| format!(", {:?} {}", stress.kind, stress.node));
        let what = format!("{kind:?} {nodes}{planned}{}", stress.unwrap_or_default());

        self.kept.note(&format!("{what}, for {:?}", step.lasts));

        if let Some(stress) = &step.stress {
            environment.apply_stress(stress, step.lasts).await;
        }

        environment.inject(&step.fault, step.lasts).await;

        if let Some(planned) = &step.planned {
            environment.begin(planned).await;
        }

        *now.lock().unwrap() = (what, environment.names());

        for act in &step.fault.script {
            self.kept.note(&format!("  {act:?}"));
            if let Some(details) = environment.perform(act).await {
                self.kept.note(&format!("    {details}"));
            }
        }

        let writers = if matches!(kind, Kind::LinkThrottled | Kind::Saturation) {
            fill_links(environment, step).await
        } else {
            tokio::time::sleep(step.lasts).await;
            Vec::new()
        };

        if kind.is_partial() && environment.rings.is_timed() {
            environment.check_recovered_during(&step.fault).await;
        }

        environment.heal(&step.fault).await;

        if let Some(stress) = &step.stress {
            environment.end_stress(stress);
        }

        self.kept.note("healed");
        *now.lock().unwrap() = ("none".to_owned(), environment.names());

        let settled_after = if step.patient { Some(environment.wait_settled().await) } else { None };
        tokio::time::sleep(step.rest).await;
        environment.open_doors();
        environment.look_after().await;
        environment.recover_from_low_limit().await;

        if is_single_fault {
            for writer in writers {
                environment.wrong.extend(writer.verify(&environment.endpoints).await);
            }
        }

        settled_after
    }

    fn judged(
        self,
        environment: Environment,
        mut figures: Figures,
        history: History,
        single_faults: Vec<Range<Moment>>,
        sink: &Sink,
        observers: (&Observer, &Observer),
    ) -> Outcome {
        let mut recorded = Recorded {
            operations: history.operations(),
            cache: observers.0.changes(),
            writers: observers.1.changes(),
            writes: sink.writes(),
        };

        if let Some(plant) = self.plant {
            recorded = plant.put_into(&recorded, PARTITIONS).expect("a place for it");
        }

        let Recorded { operations, writes, .. } = &recorded;
        let mut cache = Ownership::of(&recorded.cache);
        cache.single_faults = single_faults;

        let writers = Ownership::of(&recorded.writers);
        let evidence = Evidence { operations, partitions: PARTITIONS, cache: &cache, writers: &writers, writes };
        let mut wrong = environment.wrong.clone();
        let unaccepted = judge(&evidence);

        if unaccepted.is_empty() {
            let (found, blind) = planted(&recorded, PARTITIONS);
            figures.remarks.push(format!("planted into the record, and found: {found:?}"));
            wrong.extend(blind);
        }

        wrong.extend(unaccepted);

        for ownership in [&cache, &writers] {
            let unexplained = environment.unexplained(&ownership.evictions);
            wrong.extend(unexplained.iter().map(|e| format!("{} was evicted at {} for nothing", e.node, e.at)));
        }

        if self.topology == Topology::Cluster && environment.cluster.server.routed() == 0 {
            wrong.push("no connection between servers went through a proxy: routes were never broken".to_owned());
        }

        figures.measure(&evidence);

        if !wrong.is_empty() {
            self.kept.keep(&recorded, &wrong);
        }

        Outcome { figures, counts: history.counts(), wrong }
    }
}

/// Waits until no node is leaving, all serve, and every partition has all its replicas.
pub async fn wait_at_rest(environment: &mut Environment, observer: &Observer) {
    environment.left().await;
    environment.wait_settled().await;

    let limit = environment.rings.settle_limit();
    if !observer.comes_to_rest(limit).await {
        environment.wrong.push(format!("replicas are missing or moving {limit:?} after all was healed"));
    }
}

/// Stores large values during the step. Saturation alone may neither fail them nor multiply their traffic.
async fn fill_links(environment: &mut Environment, step: &Step) -> Vec<large_values::Writer> {
    let sent_before = environment.sent_bytes();
    let writers = large_values::store(&environment.endpoints, step.lasts).await;
    if step.fault.kind != Kind::Saturation {
        return writers;
    }

    let sent_bytes = environment.sent_bytes() - sent_before;
    let needed_bytes: u64 = writers.iter().map(|writer| writer.needed_bytes).sum();
    if sent_bytes > needed_bytes * 3 / 2 {
        environment
            .wrong
            .push(format!("saturation multiplied the traffic: sent {sent_bytes} bytes, needed {needed_bytes}"));
    }
    if let Some(failure) = writers.iter().find_map(|writer| writer.failure.as_ref()) {
        environment.wrong.push(format!("saturation failed a write other than as overloaded: {failure}"));
    }
    writers
}

/// Delays some sink writes by a duration derived from the seed.
fn hold_up(seed: u64) -> Box<HoldUp> {
    let rng = Mutex::new(StdRng::seed_from_u64(seed));
    Box::new(move |_| {
        let mut rng = rng.lock().unwrap();
        let waits = if rng.random_ratio(1, HELD_UP_ONE_IN) { rng.random_range(50..1000) } else { 0 };
        Box::pin(tokio::time::sleep(Duration::from_millis(waits)))
    })
}

/// Prints a progress line every ten seconds.
pub fn tell(began: Instant, history: History, now: Now) -> JoinHandle<()> {
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(SAID_EVERY).await;
            let (fault, nodes) = now.lock().unwrap().clone();
            let counts = history.counts();
            let elapsed = began.elapsed();

            eprintln!(
                "{:4.0} s  ok {} fail {} unknown {}  fault: {fault}  nodes: {nodes}",
                elapsed.as_secs_f64(),
                counts.ok,
                counts.fail,
                counts.unknown
            );
        }
    })
}
