//! A stateful ring whose handler follows a script in each request, and records its runs.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nats_ring::health::Alert;
use nats_ring::internals::coord::{Key, Record, Revision, RingConfig, Store};
use nats_ring::internals::health::Usage;
use nats_ring::node::RejoinSettings;
use nats_ring::state::request_id;
use nats_ring::state::{JobAttempt, JobError, JobResult, NewJob, StateClient, StateHandler, Stateful, Turn};
use nats_ring::testing::{TestRing, TestRingBuilder};
use nats_ring::types::OnLoss;
use nats_ring::types::{Clock, Consistency, Factor, RequestId, Time};
use nats_ring::{Bytes, CallError, Request, Ring, ServiceError, async_trait};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub const SECOND: Duration = Duration::from_secs(1);
pub const MILLISECOND: Duration = Duration::from_millis(1);
pub const THREE: [&str; 3] = ["a", "b", "c"];
/// The label of a timer's run.
pub const TIMER: &str = "timer";
/// The label of a result's run.
pub const RESULT: &str = "result";
/// How many jobs of the operation `work` a node runs at once.
pub const WORK_LIMIT: usize = 4;
/// The timer of a key with this prefix never finishes.
pub const HANGING: &str = "hanging";

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Account {
    pub count: i64,
    pub timers_fired: u32,
    /// The name of each job that has ended, and the start of its result or error.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub results: Vec<(String, Result<String, String>)>,
    padding: String,
    ratio: f64,
}

/// What a call does, in the order of the fields. Its reply is the count.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Script {
    label: String,
    sleep_ms: u64,
    add: Option<i64>,
    padding_bytes: Option<usize>,
    stores_nan: bool,
    deletes: bool,
    timer_ms: Option<u64>,
    cancels_timer: bool,
    cancels_named_timers: bool,
    /// Names, each with its delay in milliseconds, or null to cancel it.
    timers: Vec<(String, Option<u64>)>,
    /// Keys, operations and scripts.
    send: Vec<(String, String, Value)>,
    /// Sends this whole script to each of these keys.
    repeats_at: Vec<String>,
    cancels_jobs: bool,
    /// Names, each with its `JobScript`, or null to cancel it.
    jobs: Vec<(String, Value)>,
    /// Subjects and bodies.
    publish: Vec<(String, String)>,
    headers: Vec<(String, String)>,
    /// The code of an error, whose message is the count.
    fails: Option<String>,
    panics: bool,
    reply_padding_bytes: usize,
    /// Replies with the progress of this job instead.
    shows_progress_of: Option<String>,
}

/// How a job is started, and what each attempt does. Its result is its attempt's number.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct JobScript {
    /// `work` by default.
    operation: Option<String>,
    timeout_ms: Option<u64>,
    attempts: Option<u32>,
    #[serde(rename = "padding")]
    _padding: String,
    label: String,
    /// Reports the numbers from 1 to this as its progress, one each millisecond.
    steps: u32,
    progress_bytes: Option<usize>,
    sleep_ms: u64,
    /// How many attempts fail.
    failures: u32,
    retry_after_ms: Option<u64>,
    panics: bool,
    result_padding_bytes: usize,
    /// The turn for the result pads the state to this size.
    state_padding_bytes: Option<usize>,
    /// The turn for the result starts this job, with as much padding as the result has.
    next: Option<Value>,
    /// The next job gets no padding.
    has_small_next: bool,
    /// That turn also starts a copy of the next job.
    has_second_next: bool,
}

impl JobScript {
    fn new_job(body: &Value) -> NewJob {
        let script = Self::deserialize(body).unwrap();
        let job = NewJob::new(script.operation.as_deref().unwrap_or("work"), body.to_string());

        let job = script.timeout_ms.into_iter().fold(job, |job, ms| job.timeout(Duration::from_millis(ms)));
        script.attempts.into_iter().fold(job, NewJob::attempts)
    }
}

/// One start of the handler.
#[derive(Debug, Clone)]
pub struct Run {
    pub key: String,
    pub label: String,
    pub id: RequestId,
    pub at: Time,
    pub sender: Option<String>,
    pub timer_name: Option<String>,
    pub trace: Option<String>,
}

/// The handler. All nodes share its records.
#[derive(Clone)]
pub struct Scripted {
    clock: Arc<dyn Clock>,
    runs: Arc<Mutex<Vec<Run>>>,
    fails_timers: Arc<AtomicBool>,
    fails_results: Arc<AtomicBool>,
    /// Each running job has a clone.
    running_jobs: Arc<Mutex<Arc<()>>>,
}

impl Scripted {
    pub fn runs(&self, label: &str) -> Vec<Run> {
        self.runs.lock().unwrap().iter().filter(|run| run.label == label).cloned().collect()
    }

    pub fn set_fails_timers(&self, fails: bool) {
        self.fails_timers.store(fails, Ordering::SeqCst);
    }

    pub fn set_fails_results(&self, fails: bool) {
        self.fails_results.store(fails, Ordering::SeqCst);
    }

    pub fn running_jobs(&self) -> usize {
        Arc::strong_count(&self.running_jobs.lock().unwrap()) - 1
    }

    fn record(&self, turn: &Turn<Account>, label: &str) {
        let run = Run {
            key: turn.key().to_owned(),
            label: label.to_owned(),
            id: turn.id(),
            at: self.clock.now(),
            sender: turn.sender().map(str::to_owned),
            timer_name: turn.timer_name().map(str::to_owned),
            trace: nats_ring::internals::rpc::current_trace(),
        };

        self.runs.lock().unwrap().push(run);
    }
}

#[async_trait]
impl StateHandler for Scripted {
    type State = Account;

    async fn call(&self, turn: &mut Turn<Account>, request: Request) -> Result<Bytes, ServiceError> {
        let script: Script = request.json()?;
        self.record(turn, &script.label);

        if script.sleep_ms > 0 {
            tokio::time::sleep(Duration::from_millis(script.sleep_ms)).await;
        }

        change_state(turn, &script);
        add_effects(turn, &script);
        script.repeats_at.iter().for_each(|key| turn.send(key, "run", request.payload.clone()));

        let count = turn.state().map_or(0, |account| account.count);
        if let Some(code) = script.fails {
            return Err(ServiceError::new(code, format!("the count is {count}")));
        }

        assert!(!script.panics, "the script panics");

        if let Some(name) = &script.shows_progress_of {
            let progress = turn.jobs().get(name).map_or("-1", |job| job.progress().unwrap_or("0"));
            return Ok(progress.to_owned().into());
        }

        Ok(format!("{count}{}", " ".repeat(script.reply_padding_bytes)).into())
    }

    async fn timer(&self, turn: &mut Turn<Account>) -> Result<(), ServiceError> {
        self.record(turn, TIMER);

        if turn.key().starts_with(HANGING) {
            std::future::pending::<()>().await;
        }

        turn.state_or_default().timers_fired += 1;

        match self.fails_timers.load(Ordering::SeqCst) {
            true => Err(ServiceError::new("unavailable", "the mail server is down")),
            false => Ok(()),
        }
    }

    async fn run_job(&self, job: JobAttempt) -> Result<Bytes, JobError> {
        let script: JobScript = job.json()?;
        let _running = Arc::clone(&self.running_jobs.lock().unwrap());

        self.runs.lock().unwrap().push(Run {
            key: job.key().to_owned(),
            label: script.label,
            id: job.id(),
            at: self.clock.now(),
            sender: None,
            timer_name: None,
            trace: nats_ring::internals::rpc::current_trace(),
        });

        for step in 1..=script.steps {
            job.set_progress(&step)?;
            tokio::time::sleep(MILLISECOND).await;
        }

        if let Some(bytes) = script.progress_bytes {
            tokio::time::sleep(SECOND).await;
            job.set_progress(&"x".repeat(bytes))?;
        }

        tokio::time::sleep(Duration::from_millis(script.sleep_ms)).await;
        assert!(!script.panics, "the script panics");

        if job.attempt() <= script.failures {
            let delay = script.retry_after_ms.map(Duration::from_millis);
            return Err(delay.into_iter().fold(JobError::new("the bank is closed"), JobError::retry_after));
        }

        Ok(format!("{}{}", job.attempt(), " ".repeat(script.result_padding_bytes)).into())
    }

    async fn job_result(&self, turn: &mut Turn<Account>, result: JobResult) -> Result<(), ServiceError> {
        self.record(turn, RESULT);
        assert!(!turn.jobs().contains_key(result.name()));

        let outcome = result.json::<u32>()?.map(|attempt| attempt.to_string()).map_err(str::to_owned);
        turn.state_or_default().results.push((result.name().to_owned(), outcome));

        let script: JobScript = serde_json::from_slice(result.body()).unwrap();
        if let Some(bytes) = script.state_padding_bytes {
            turn.state_or_default().padding = "x".repeat(bytes);
        }

        if let Some(mut next) = script.next {
            let padding_bytes = if script.has_small_next { 0 } else { script.result_padding_bytes };
            next["padding"] = "x".repeat(padding_bytes).into();
            turn.start_job("next", JobScript::new_job(&next));

            if script.has_second_next {
                turn.start_job("second", JobScript::new_job(&next));
            }
        }

        match self.fails_results.load(Ordering::SeqCst) {
            true => Err(ServiceError::bad_request("cannot read the receipt")),
            false => Ok(()),
        }
    }
}

fn change_state(turn: &mut Turn<Account>, script: &Script) {
    if let Some(amount) = script.add {
        turn.state_or_default().count += amount;
    }

    if let Some(bytes) = script.padding_bytes {
        turn.state_or_default().padding = "x".repeat(bytes);
    }

    if script.stores_nan {
        turn.state_or_default().ratio = f64::NAN;
    }

    if script.deletes {
        turn.delete();
    }
}

fn add_effects(turn: &mut Turn<Account>, script: &Script) {
    if let Some(delay_ms) = script.timer_ms {
        turn.set_timer(Duration::from_millis(delay_ms));
    }

    if script.cancels_timer {
        turn.cancel_timer();
    }

    if script.cancels_named_timers {
        turn.cancel_named_timers();
    }

    for (name, delay_ms) in &script.timers {
        match delay_ms {
            Some(delay_ms) => turn.set_named_timer(name, Duration::from_millis(*delay_ms)),
            None => turn.cancel_named_timer(name),
        }
    }

    for (key, operation, script) in &script.send {
        turn.send(key, operation, script.to_string());
    }

    if script.cancels_jobs {
        turn.cancel_jobs();
    }

    for (name, job) in &script.jobs {
        match job {
            Value::Null => turn.cancel_job(name),
            job => turn.start_job(name, JobScript::new_job(job)),
        }
    }

    for (subject, body) in &script.publish {
        turn.publish_with_headers(subject, script.headers.clone(), body.clone());
    }
}

pub struct Fixture {
    pub ring: TestRing,
    pub handler: Scripted,
    /// Unless this is false, the nodes sync if they have logs.
    pub syncs: bool,
    data_dir: Option<tempfile::TempDir>,
}

impl Fixture {
    /// A ring without nodes.
    pub fn with(builder: TestRingBuilder) -> Self {
        let ring = builder.build();
        let handler = Scripted {
            clock: ring.clock(),
            runs: Arc::default(),
            fails_timers: Arc::default(),
            fails_results: Arc::default(),
            running_jobs: Arc::default(),
        };

        Self { ring, handler, syncs: true, data_dir: None }
    }

    /// A ring without nodes.
    pub fn new(partitions: u16) -> Self {
        Self::with(TestRing::builder().partitions(partitions))
    }

    /// A ring without nodes, which will have write-ahead logs.
    pub fn with_data_dir(partitions: u16) -> Self {
        Self::with_data_dir_and(TestRing::builder().partitions(partitions))
    }

    pub fn with_data_dir_and(builder: TestRingBuilder) -> Self {
        // Prefer tmpfs, because files are synced every simulated second.
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let rejoin = RejoinSettings { keep: Some(folder.path().to_owned()), ..RejoinSettings::default() };
        let builder = builder.rejoin_settings(rejoin).keep_every(Some(SECOND * 20));

        Self { data_dir: Some(folder), ..Self::with(builder) }
    }

    /// All nodes share it.
    pub fn data_dir(&self) -> &Path {
        self.data_dir.as_ref().unwrap().path()
    }

    /// Three nodes with one partition.
    pub async fn three_nodes() -> Self {
        let fixture = Self::new(1);
        fixture.start(&THREE).await;

        fixture
    }

    /// Call this before the first node starts.
    pub async fn configure(&self, replicas: u8, consistency: Consistency) {
        self.configure_with(replicas, consistency, OnLoss::Wait).await;
    }

    pub async fn configure_with(&self, replicas: u8, consistency: Consistency, on_loss: OnLoss) {
        let mut config = RingConfig::default();
        config.replicas = Some(Factor::new(replicas).unwrap());
        config.choose_consistency(consistency);
        config.choose_on_loss(on_loss);

        let record = Record::Config(Ok(config)).encode();
        self.ring.store().cas(&Key::Config.text(), Revision::NONE, record, SECOND).await.unwrap();
    }

    pub fn service(&self) -> Stateful<Scripted> {
        let service = Stateful::new(self.handler.clone()).operations(["run"]).reads(["read"]);
        let service = if self.syncs { service } else { service.sync(false) };

        service.publish(["events.>", "unstored.*"]).jobs([("work", WORK_LIMIT), ("other", 100)])
    }

    pub async fn start(&self, names: &[&str]) {
        self.start_with(names, |service| service).await;
    }

    pub async fn start_with(&self, names: &[&str], adjust: impl Fn(Stateful<Scripted>) -> Stateful<Scripted>) {
        for name in names {
            let node = adjust(self.service()).start_in(&self.ring, *name).await.unwrap();
            node.monitor_by(|_| Usage { cpu: 0.0, memory: 0.0 });
        }

        self.ring.settled().await;
    }

    pub fn any_node(&self) -> Ring {
        self.ring.node(self.ring.participating_nodes()[0].as_str())
    }

    pub fn owner(&self, key: &str) -> String {
        self.any_node().node_for(key).unwrap().node.to_string()
    }

    /// The running nodes that do not own the key.
    pub fn others(&self, key: &str) -> Vec<String> {
        let owner = self.owner(key);
        self.ring.nodes().iter().map(ToString::to_string).filter(|name| *name != owner).collect()
    }

    pub async fn crash_owner(&self, key: &str) {
        self.ring.crash(&self.owner(key)).await;
        self.ring.settled().await;
    }

    pub async fn drain_owner(&self, key: &str) {
        self.ring.leave(&self.owner(key)).await.unwrap();
        self.ring.settled().await;
    }

    pub async fn crash_all(&self) {
        for name in self.ring.nodes() {
            self.ring.crash(name.as_str()).await;
        }
    }

    pub fn client(&self) -> StateClient {
        StateClient::new(Arc::new(self.any_node()))
    }

    /// Runs a script with a generated request ID.
    pub async fn run(&self, key: &str, script: Value) -> Result<i64, CallError> {
        run_on(&self.any_node(), key, script).await
    }

    /// Runs a script with a caller's request ID.
    pub async fn run_as(&self, name: &str, key: &str, script: Value) -> Result<i64, CallError> {
        let id = request_id(name, "run", key).unwrap();
        self.any_node().call(key, "run", script.to_string()).once_as(id).await?.json()
    }

    pub async fn add(&self, key: &str) -> i64 {
        self.run(key, json!({"add": 1})).await.unwrap()
    }

    /// The stored state, or the default if there is none.
    pub async fn account(&self, key: &str) -> Account {
        let state = self.client().get(key).await.unwrap().and_then(|held| held.state);
        state.map(|text| serde_json::from_str(&text).unwrap()).unwrap_or_default()
    }

    /// Waits for up to five simulated minutes.
    pub async fn until(&self, what: &str, holds: impl Fn() -> bool) {
        let deadline = self.ring.elapsed() + SECOND * 300;

        while !holds() {
            assert!(self.ring.elapsed() < deadline, "timed out: {what}");
            self.ring.advance(MILLISECOND * 50).await;
        }
    }

    /// Whether an active alert contains `text`.
    pub fn has_alert(&self, text: &str) -> bool {
        let mentions_text = |alert: &Alert| alert.is_active() && format!("{alert:?}").contains(text);
        self.any_node().health().alerts.iter().any(mentions_text)
    }
}

pub async fn run_on(node: &Ring, key: &str, script: Value) -> Result<i64, CallError> {
    node.call(key, "run", script.to_string()).once().await?.json()
}

#[track_caller]
pub fn assert_fails<T: std::fmt::Debug>(result: Result<T, CallError>, code: &str, text: &str) {
    let error = result.unwrap_err();

    assert_eq!(error.code(), code, "{error}");
    assert!(error.to_string().contains(text), "{error}");
}
