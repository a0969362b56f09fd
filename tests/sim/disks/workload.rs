//! The workload of the `state` simulation, whose turns here also send, start jobs and set long timers.
//!
//! Each key sends the numbers of its turns to a *witness* key, whose state therefore shows a lost or repeated send. The
//! name of a long timer is its true deadline, so any turn can tell that its node has another one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use nats_ring::state::{JobAttempt, JobError, JobResult, NewJob, StateClient, StateHandler, Stateful, Turn};
use nats_ring::testing::{TestNode, TestRing};
use nats_ring::types::{Clock, Consistency, Factor, Time};
use nats_ring::{Bytes, Request, Ring, ServiceError, async_trait, json};

use super::DiskRing;
use crate::state::history::{CallOutcome, Counter, Recorder, TurnNumber};
use crate::state::invariants;
use crate::workers::faults::Fault;
use crate::workers::{KEYS, Storage, Verdict, Workload, ensure, retry};

/// Longer than any run, and shorter than most errors of a clock.
const DEDUP_WINDOW: Duration = Duration::from_secs(50 * 60);
const LONG_TIMERS: [Duration; 2] = [Duration::from_secs(20), Duration::from_secs(30 * 60)];
const LONG_TIMERS_PER_KEY: usize = 4;
/// Ages are rounded to milliseconds whenever they are copied.
const EARLY_MAX: Duration = Duration::from_millis(50);
/// A replica's deadline is later by the time that the write took to reach it.
const LATE_MAX: Duration = Duration::from_secs(3);

pub(super) type Timeline = Arc<Mutex<Vec<String>>>;

#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    pub(super) nodes: usize,
    pub(super) partitions: u16,
    pub(super) replicas: Factor,
    /// `None` for the default.
    pub(super) consistency: Option<Consistency>,
    pub(super) storage: Storage,
    /// If not, every reboot leaves only the wall clock, as when no other node can be reached.
    pub(super) learns_boot_clocks: bool,
}

/// How much the invariants had to check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Work {
    pub(super) replies: usize,
    pub(super) sends: usize,
    pub(super) jobs: usize,
    pub(super) deadlines: usize,
}

impl Work {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            replies: self.replies + other.replies,
            sends: self.sends + other.sends,
            jobs: self.jobs + other.jobs,
            deadlines: self.deadlines + other.deadlines,
        }
    }

    pub(super) fn reaches(self, per_seed: Self, seeds: usize) -> bool {
        self.replies >= per_seed.replies * seeds
            && self.sends >= per_seed.sends * seeds
            && self.jobs >= per_seed.jobs * seeds
            && self.deadlines >= per_seed.deadlines * seeds
    }
}

/// The present boot of a node's machine.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Boot {
    pub(super) at: Duration,
    pub(super) clock_error_ms: i64,
}

/// One run of a witness's turn, whether or not it has committed.
struct Receipt {
    /// An index into `Records::receipts`, as is the witness's `Counter::last_turn`.
    previous: Option<usize>,
    sent_by: TurnNumber,
}

#[derive(Default)]
pub(super) struct Records {
    pub(super) boots: BTreeMap<String, Boot>,
    /// How long nodes have been frozen or cut off, which can delay a write and thus its deadlines.
    pub(super) isolated_for: Duration,
    receipts: Vec<Receipt>,
    /// For each key, the turns whose jobs have started.
    jobs: BTreeMap<String, BTreeSet<TurnNumber>>,
    deadlines_checked: usize,
    /// The first one.
    wrong_deadline: Option<String>,
}

#[derive(Clone)]
pub(super) struct Witnessed {
    pub(super) settings: Settings,
    recorder: Recorder,
    clock: Arc<dyn Clock>,
    records: Arc<Mutex<Records>>,
    timeline: Timeline,
}

fn witness_of(key: &str) -> String {
    format!("witness-of-{key}")
}

fn has_send(turn: TurnNumber) -> bool {
    turn.is_multiple_of(3)
}

fn has_job(turn: TurnNumber) -> bool {
    turn.is_multiple_of(7)
}

impl Witnessed {
    pub(super) fn new(ring: &TestRing, settings: Settings, timeline: Timeline) -> Self {
        Self { settings, recorder: Recorder::new(ring.clock()), clock: ring.clock(), records: Arc::default(), timeline }
    }

    pub(super) fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap()
    }

    /// Adds a line to the timeline.
    pub(super) fn note(&self, event: impl Display) {
        tracing::info!("SIMULATION: {event}");
        self.timeline.lock().unwrap().push(format!("{:.3?}: {event}", self.clock.now().since(Time::ZERO)));
    }

    pub(super) fn work(&self) -> Work {
        let history = self.recorder.history();
        let records = self.records();

        Work {
            replies: history.calls.iter().filter(|call| matches!(call.outcome, CallOutcome::Replied(_))).count(),
            sends: records.receipts.len(),
            jobs: records.jobs.values().map(BTreeSet::len).sum(),
            deadlines: records.deadlines_checked,
        }
    }

    fn add_effects(&self, turn: &mut Turn<Counter>) {
        let number = turn.state().unwrap().last_turn.unwrap();

        if has_send(number) {
            turn.send(witness_of(turn.key()), "witness", number.to_string());
        }

        if has_job(number) {
            turn.start_job(&number.to_string(), NewJob::new("work", number.to_string()));
        }

        if turn.named_timers().len() < LONG_TIMERS_PER_KEY {
            let delay = LONG_TIMERS[number % LONG_TIMERS.len()];
            turn.set_named_timer(&(self.clock.now() + delay).as_nanos().to_string(), delay);
        }
    }

    fn receive(&self, turn: &mut Turn<Counter>, sent_by: TurnNumber) {
        let receipts = &mut self.records().receipts;
        let previous = turn.state_or_default().last_turn.replace(receipts.len());

        receipts.push(Receipt { previous, sent_by });
    }

    fn check_deadline(&self, timer_name: &str, remaining: Duration) {
        let now = self.clock.now();
        let true_deadline = Time::from_nanos(timer_name.parse().unwrap());
        let early_by = true_deadline.since(now + remaining);
        let late_by = (now + remaining).since(true_deadline.max(now));

        let mut records = self.records();
        let is_late = late_by > LATE_MAX + records.isolated_for;
        let verdict = ensure(early_by <= EARLY_MAX, "no deadline is early", || format!("by {early_by:?} at {now:?}"))
            .and_then(|()| ensure(!is_late, "no deadline is late", || format!("by {late_by:?} at {now:?}")));

        records.deadlines_checked += 1;
        records.wrong_deadline = records.wrong_deadline.take().or(verdict.err());
    }

    /// `witness` is the final state of the key's witness, and `last` that of the key.
    fn check_key(&self, key: &str, last: Counter, witness: Counter) -> Verdict {
        let history = self.recorder.history();
        invariants::check(&history, key, last)?;

        let committed = std::iter::successors(last.last_turn, |turn| history.turns[*turn].previous);
        let calls = Vec::from_iter(committed.filter(|turn| history.turns[*turn].increment.is_some()));

        let records = self.records();
        let receipts = std::iter::successors(witness.last_turn, |receipt| records.receipts[*receipt].previous);
        let received = Vec::from_iter(receipts.map(|receipt| records.receipts[receipt].sent_by));
        let sent = Vec::from_iter(calls.iter().copied().filter(|turn| has_send(*turn)));

        let details = || format!("{key} sent {sent:?}, and {received:?} took effect");
        ensure(received == sent, "each send takes effect once, and in order", details)?;

        let started = records.jobs.get(key).cloned().unwrap_or_default();
        let ordered = BTreeSet::from_iter(calls.iter().copied().filter(|turn| has_job(*turn)));

        let details = || format!("{key}: {:?}", started.symmetric_difference(&ordered).collect::<Vec<_>>());
        ensure(started.is_subset(&ordered), "no job runs whose turn is lost", details)?;
        ensure(ordered.is_subset(&started), "every job runs", details)
    }
}

#[async_trait]
impl StateHandler for Witnessed {
    type State = Counter;

    async fn call(&self, turn: &mut Turn<Counter>, request: Request) -> Result<Bytes, ServiceError> {
        turn.named_timers().iter().for_each(|(name, remaining)| self.check_deadline(name, *remaining));

        if request.operation == "witness" {
            self.receive(turn, request.json()?);
            return Ok(Bytes::new());
        }

        let is_write = request.operation == "add";
        let reply = self.recorder.call(turn, request).await?;

        if is_write {
            self.add_effects(turn);
        }

        Ok(reply)
    }

    async fn timer(&self, turn: &mut Turn<Counter>) -> Result<(), ServiceError> {
        let Some(name) = turn.timer_name() else { return self.recorder.timer(turn).await };

        self.check_deadline(name, Duration::ZERO);
        Ok(())
    }

    async fn run_job(&self, job: JobAttempt) -> Result<Bytes, JobError> {
        let turn = job.json()?;
        self.records().jobs.entry(job.key().to_owned()).or_default().insert(turn);

        Ok(json(&())?)
    }

    async fn job_result(&self, _: &mut Turn<Counter>, _: JobResult) -> Result<(), ServiceError> {
        Ok(())
    }
}

impl AsRef<Recorder> for Witnessed {
    fn as_ref(&self) -> &Recorder {
        &self.recorder
    }
}

impl Workload for Witnessed {
    async fn start_node(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring {
        let boot = self.records().boots.get(name).copied().unwrap_or_default();
        let node = TestNode::new(name).boot(boot.at, boot.clock_error_ms);
        let node = node.learns_boot_clocks(self.settings.learns_boot_clocks);

        let service = Stateful::new(self.clone()).operations(["add"]).reads(["read"]).internal(["witness"]);
        let service = service.jobs([("work", 16)]).publish(["events.*"]).dedup_window(DEDUP_WINDOW);

        service.sync(storage == Storage::SyncedLog).start_in(ring, node).await.unwrap()
    }

    fn record_fault(&self, _: Fault, description: String) {
        self.note(description);
    }

    fn replicas(&self) -> Option<Factor> {
        Some(self.settings.replicas)
    }

    fn consistency(&self) -> Option<Consistency> {
        self.settings.consistency
    }

    fn has_default_level(&self) -> bool {
        self.settings.consistency.is_none()
    }
}

async fn read(ring: &DiskRing, key: &str) -> Result<Counter, String> {
    let attempt = async |node: &Ring| Ok(node.call(key, "read", "").read().await?.json()?);

    retry(ring, "a whole ring serves every key", attempt).await
}

/// Checks all invariants, after a pause in which the ring can finish its work.
pub(super) async fn check(ring: &DiskRing) -> Verdict {
    ring.ring.advance(Duration::from_secs(1)).await;

    for key in KEYS {
        let last = read(ring, key).await?;
        let witness = read(ring, &witness_of(key)).await?;

        ring.workload.check_key(key, last, witness)?;
    }

    ring.workload.records().wrong_deadline.clone().map_or(Ok(()), Err)
}

/// Whether a key reports work that waits because its node has crashed repeatedly while it ran.
pub(super) async fn is_work_held_back(ring: &DiskRing) -> Result<bool, String> {
    for key in KEYS.into_iter().flat_map(|key| [key.to_owned(), witness_of(key)]) {
        let inspect = async |node: &Ring| Ok(StateClient::new(Arc::new(node.clone())).inspect(&key).await?);
        let report = retry(ring, "a whole ring reports on every key", inspect).await?;
        let mut errors = report.waiting.iter().filter_map(|work| work.last_error.as_ref());

        if errors.any(|error| error.contains("it is held back")) {
            return Ok(true);
        }
    }

    Ok(false)
}
