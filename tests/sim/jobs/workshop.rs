//! Keys that order jobs, and the invariants of their states.
//!
//! Each run of a turn gives its jobs new numbers, and a key's state lists its open, finished and cancelled ones. The
//! states thus show a lost, repeated or foreign result, and the runs show a job whose turn was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::state::{JobAttempt, JobError, JobResult, NewJob, StateHandler, Stateful, Turn};
use nats_ring::testing::TestRing;
use nats_ring::types::{Factor, RequestId};
use nats_ring::{Bytes, Request, Ring, ServiceError, async_trait, json};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::workers::faults::Fault;
use crate::workers::{Storage, Verdict, Workload, ensure};

pub(super) const ONE_RESULT: &str = "each job that is not cancelled has one result";
pub(super) const OWN_RESULT: &str = "a result is that of its own job";
pub(super) const NONE_AFTER_CANCEL: &str = "no result follows a cancellation";
pub(super) const TURN_SURVIVES: &str = "no job runs whose turn is lost";
const LISTS_JOBS: &str = "a turn sees its key's open jobs, without their progress";
const ATTEMPTS: &str = "the attempts of a job have one ID, and stay within their limit";

/// With their limits.
pub(super) const OPERATIONS: [(&str, usize); 2] = [("narrow", 2), ("wide", 16)];
/// For the orders that fail by hanging. A node that is frozen can make any of their attempts time out.
const SHORT_TIMEOUT: Duration = Duration::from_millis(4500);
const NUMBERS_PER_RING: u32 = 100_000;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Order {
    /// The turn that starts the job sets it.
    pub(super) number: u32,
    pub(super) operation: String,
    pub(super) work_ms: u64,
    /// How many attempts fail.
    pub(super) failures: u32,
    pub(super) attempts: u32,
    pub(super) fails_by_timeout: bool,
    pub(super) result_bytes: usize,
    /// How often the turn of the result starts the job again.
    pub(super) follow_ups: u32,
    /// How many runs kill their node.
    pub(super) kills: usize,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Command {
    Start(String, Order),
    Cancel(String),
    CancelAll,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct OrderBook {
    /// The numbers of the jobs, by their names.
    open: BTreeMap<String, u32>,
    finished: BTreeSet<u32>,
    cancelled: BTreeSet<u32>,
    /// The first one. It is in the state, because only a turn that commits can violate anything.
    violation: Option<String>,
}

impl OrderBook {
    fn require(&mut self, holds: bool, invariant: &str, details: impl FnOnce() -> String) {
        self.violation = self.violation.take().or(ensure(holds, invariant, details).err());
    }

    fn cancel(&mut self, name: &str) {
        self.cancelled.extend(self.open.remove(name));
    }

    fn has(&self, number: u32) -> bool {
        self.finished.contains(&number) || self.cancelled.contains(&number) || self.open.values().any(|n| *n == number)
    }
}

#[derive(Default)]
struct Records {
    last_number: u32,
    /// The key whose results fail at present.
    failing_key: Option<&'static str>,
    /// For each job that has run, its key, the IDs of its attempts, and whether any was beyond its limit.
    runs: BTreeMap<u32, (String, BTreeSet<RequestId>, bool)>,
    /// The job's number for each run since the last `take_starts`.
    starts: Vec<u32>,
    /// The node that a job is killing.
    victim: Option<String>,
}

#[derive(Clone)]
pub(super) struct Workshop {
    pub(super) quota_bytes: u64,
    /// Otherwise all partitions share their logs, and a power failure takes them back to the same moment.
    has_one_replica: bool,
    records: Arc<Mutex<Records>>,
    has_victim: Arc<Notify>,
    /// The node of this clone.
    node: String,
}

impl Workshop {
    pub(super) fn new(ring_number: u32, quota_bytes: u64, has_one_replica: bool) -> Self {
        let records = Records { last_number: ring_number * NUMBERS_PER_RING, ..Records::default() };

        Self {
            quota_bytes,
            has_one_replica,
            records: Arc::new(Mutex::new(records)),
            has_victim: Arc::default(),
            node: String::new(),
        }
    }

    pub(super) fn take_starts(&self) -> Vec<u32> {
        std::mem::take(&mut self.records.lock().unwrap().starts)
    }

    /// Waits until a job kills its node, and returns that node.
    pub(super) async fn next_victim(&self) -> String {
        self.has_victim.notified().await;
        self.records.lock().unwrap().victim.take().unwrap()
    }

    /// Returns whether the run kills its node.
    fn record_start(&self, job: &JobAttempt, order: &Order) -> bool {
        let mut records = self.records.lock().unwrap();
        let (key, ids, has_exceeded) = records.runs.entry(order.number).or_default();

        job.key().clone_into(key);
        ids.insert(job.id());
        *has_exceeded |= job.attempt() > order.attempts;

        records.starts.push(order.number);
        let is_lethal = records.starts.iter().filter(|number| **number == order.number).count() <= order.kills;

        if is_lethal {
            records.victim = Some(self.node.clone());
            self.has_victim.notify_one();
        }

        is_lethal
    }

    pub(super) fn set_failing_key(&self, key: Option<&'static str>) {
        self.records.lock().unwrap().failing_key = key;
    }

    fn start(&self, turn: &mut Turn<OrderBook>, name: &str, mut order: Order) {
        let mut records = self.records.lock().unwrap();
        records.last_number += 1;
        order.number = records.last_number;

        let book = turn.state_or_default();
        book.cancel(name);
        book.open.insert(name.to_owned(), order.number);

        let job = NewJob::new(&order.operation, json(&order).unwrap()).attempts(order.attempts);
        turn.start_job(name, if order.fails_by_timeout { job.timeout(SHORT_TIMEOUT) } else { job });
    }

    pub(super) fn check_runs(&self, books: &OrderBooks) -> Verdict {
        for (number, (key, ids, has_exceeded)) in &self.records.lock().unwrap().runs {
            let details = || format!("job {number} of {key}, with {ids:?}");

            ensure(books.0.get(key).is_some_and(|book| book.has(*number)), TURN_SURVIVES, details)?;
            ensure(ids.len() == 1 && !has_exceeded, ATTEMPTS, details)?;
        }

        Ok(())
    }
}

fn check_listed_jobs(turn: &mut Turn<OrderBook>) {
    let listed = turn.jobs().clone();
    let book = turn.state_or_default();

    let has_open_jobs = book.open.keys().all(|name| listed.contains_key(name));
    let has_progress = listed.values().any(|job| job.progress().is_some());
    book.require(has_open_jobs && !has_progress, LISTS_JOBS, || format!("{listed:?}"));
}

#[async_trait]
impl StateHandler for Workshop {
    type State = OrderBook;

    async fn call(&self, turn: &mut Turn<OrderBook>, request: Request) -> Result<Bytes, ServiceError> {
        check_listed_jobs(turn);

        // Jobs can thus finish while their key's turn is running.
        tokio::time::sleep(Duration::from_millis(10)).await;

        for command in request.json::<Vec<Command>>()? {
            match command {
                Command::Start(name, order) => self.start(turn, &name, order),
                Command::Cancel(name) => {
                    turn.state_or_default().cancel(&name);
                    turn.cancel_job(&name);
                }
                Command::CancelAll => {
                    let book = turn.state_or_default();
                    book.cancelled.extend(std::mem::take(&mut book.open).into_values());
                    turn.cancel_jobs();
                }
            }
        }

        Ok(Bytes::new())
    }

    async fn run_job(&self, job: JobAttempt) -> Result<Bytes, JobError> {
        let order: Order = job.json()?;

        if self.record_start(&job, &order) {
            std::future::pending::<()>().await;
        }

        job.set_progress(&order.number)?;
        tokio::time::sleep(Duration::from_millis(order.work_ms)).await;

        match job.attempt() <= order.failures {
            true if order.fails_by_timeout => std::future::pending().await,
            true => Err(JobError::new("on purpose")),
            false => Ok(json(&(order.number, "x".repeat(order.result_bytes)))?),
        }
    }

    async fn job_result(&self, turn: &mut Turn<OrderBook>, result: JobResult) -> Result<(), ServiceError> {
        // Without a pause, a result that keeps arriving would stop the simulated time.
        tokio::time::sleep(Duration::from_millis(10)).await;

        if self.records.lock().unwrap().failing_key == Some(turn.key()) {
            return Err(ServiceError::bad_request("on purpose"));
        }

        let order: Order = serde_json::from_slice(result.body()).unwrap();
        let outcome = result.json::<(u32, String)>()?.map(|(number, _)| number);
        let is_own = match outcome {
            Ok(number) => number == order.number && order.failures < order.attempts,
            Err("an operator has cancelled the job") => true,
            Err(cause) if cause.contains("its node failed") => order.kills == usize::MAX,
            Err(_) => order.failures >= order.attempts || order.fails_by_timeout,
        };

        let book = turn.state_or_default();
        let details = || format!("{outcome:?} for {order:?}");
        book.require(!book.cancelled.contains(&order.number), NONE_AFTER_CANCEL, details);
        book.require(is_own, OWN_RESULT, details);

        let was_open = book.open.remove(result.name()) == Some(order.number);
        book.finished.insert(order.number);
        book.require(was_open, ONE_RESULT, details);
        check_listed_jobs(turn);

        if let Some(follow_ups) = order.follow_ups.checked_sub(1) {
            self.start(turn, result.name(), Order { follow_ups, ..order });
        }

        Ok(())
    }
}

impl Workload for Workshop {
    async fn start_node(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring {
        let workshop = Self { node: name.to_owned(), ..self.clone() };
        let service = Stateful::new(workshop).operations(["order"]).jobs(OPERATIONS).quota(self.quota_bytes);

        service.sync(storage == Storage::SyncedLog).start_in(ring, name).await.unwrap()
    }

    fn replicas(&self) -> Option<Factor> {
        self.has_one_replica.then(|| Factor::new(1).unwrap())
    }

    fn record_fault(&self, _: Fault, description: String) {
        tracing::info!("{description}");
    }
}

/// The states of all keys, in a ring or an export.
#[derive(Debug)]
pub(super) struct OrderBooks(BTreeMap<String, OrderBook>);

impl OrderBooks {
    pub(super) fn of<'a>(states: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let without_ballast = states.filter(|(key, _)| !key.starts_with('{'));

        Self(without_ballast.map(|(key, json)| (key.to_owned(), serde_json::from_str(json).unwrap())).collect())
    }

    pub(super) fn orders(&self) -> usize {
        self.0.values().map(|book| book.open.len() + book.finished.len() + book.cancelled.len()).sum()
    }

    /// Each with its key and name.
    pub(super) fn open_orders(&self) -> BTreeSet<(&str, &str)> {
        self.0.iter().flat_map(|(key, book)| book.open.keys().map(move |name| (&**key, &**name))).collect()
    }

    pub(super) fn check_results(&self) -> Verdict {
        self.0.values().find_map(|book| book.violation.clone()).map_or(Ok(()), Err)
    }
}
