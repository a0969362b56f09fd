//! The stateful worker: one HTTP server for all sidecars, which records every run of its handlers.
//!
//! A turn appends its tag to the key's state, and puts the tag into its reply, sends, timer, job and messages. Each
//! sidecar has its own path prefix, so the record also names the node. A turn of several messages has a run for each.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::net::TcpListener;

use super::record::{Cause, Effects, Item, JobRun, Run, Tag};
use super::streams::OUTPUT;
use super::{KEYS, PARTITIONS, key_index};
use crate::history::Clock;

/// The body of the worker's rejections, which the ring's error repeats.
pub const REJECTION: &str = "rejected by the worker";
/// One in this many runs of a call rejects it. A retry must then get the rejection, and not run again.
const REJECTED_ONE_IN: u32 = 8;
/// One in this many runs is slow, so that some are in flight when their node stops.
const SLOW_ONE_IN: u32 = 10;

/// Handle to the worker and its record.
#[derive(Clone)]
pub struct Worker {
    clock: Clock,
    log: Arc<Mutex<Log>>,
}

struct Log {
    rng: StdRng,
    runs: Vec<Run>,
    job_runs: Vec<JobRun>,
}

/// The fields of a turn or job that the worker uses.
#[derive(Deserialize)]
struct Turn {
    key: String,
    state: Option<Vec<Tag>>,
    #[serde(default)]
    body: Value,
    name: Option<String>,
    #[serde(default)]
    messages: Vec<Message>,
    result: Option<usize>,
}

#[derive(Deserialize)]
struct Message {
    sequence: u64,
}

impl Turn {
    fn last(&self) -> Option<Tag> {
        self.state.as_ref()?.last().copied()
    }

    /// Timers and jobs are named after the run that caused them.
    fn origin(&self) -> Tag {
        self.name.as_ref().unwrap().parse().unwrap()
    }
}

/// The handler's decisions for one run.
struct Decision {
    run: Run,
    rejects: bool,
    takes: Duration,
}

impl Worker {
    /// Starts the server, and returns its URL too.
    pub async fn listen(seed: u64, clock: Clock) -> (Self, String) {
        let log = Log { rng: StdRng::seed_from_u64(seed), runs: Vec::new(), job_runs: Vec::new() };
        let worker = Self { clock, log: Arc::new(Mutex::new(log)) };

        let turn = |cause_of: fn(&Turn) -> Cause| {
            post(move |State(worker): State<Self>, Path(node): Path<String>, Json(turn): Json<Turn>| async move {
                worker.turn(node, vec![cause_of(&turn)], turn).await
            })
        };

        let routes = Router::new()
            .route("/{node}/health", get(health))
            .route("/{node}/call/last", post(last))
            .route("/{node}/call/append", turn(|turn| Cause::Call(turn.body["call"].as_u64().unwrap())))
            .route("/{node}/call/receive", turn(|turn| Cause::Send(Item::deserialize(&turn.body).unwrap())))
            .route("/{node}/timer", turn(|turn| Cause::Timer { origin: turn.origin() }))
            .route("/{node}/result", turn(|turn| Cause::Result { origin: turn.origin(), job_run: turn.result }))
            .route("/{node}/message", post(messages))
            .route("/{node}/job/work", post(job))
            .with_state(worker.clone());

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, routes).await.unwrap() });

        (worker, url)
    }

    pub fn runs(&self) -> Vec<Run> {
        self.log.lock().unwrap().runs.clone()
    }

    pub fn job_runs(&self) -> Vec<JobRun> {
        self.log.lock().unwrap().job_runs.clone()
    }

    async fn turn(&self, node: String, causes: Vec<Cause>, mut turn: Turn) -> Response {
        let mut runs = Vec::new();

        for cause in causes {
            let Decision { run, rejects, takes } = self.begin_run(node.clone(), cause, &turn);
            tokio::time::sleep(takes).await;

            if rejects {
                return (StatusCode::BAD_REQUEST, REJECTION).into_response();
            }

            turn.state.get_or_insert_default().push(run.tag);
            runs.push(run);
        }

        Json(response(&runs, &turn)).into_response()
    }

    fn begin_run(&self, node: String, cause: Cause, turn: &Turn) -> Decision {
        let Log { rng, runs, .. } = &mut *self.log.lock().unwrap();
        let key = key_index(&turn.key);
        let effects = effects(key, cause, rng);
        let run =
            Run { tag: runs.len() as Tag, key, node, began: self.clock.now(), follows: turn.last(), cause, effects };
        runs.push(run.clone());

        let rejects = matches!(cause, Cause::Call(_)) && rng.random_ratio(1, REJECTED_ONE_IN);
        let takes_ms = if rng.random_ratio(1, SLOW_ONE_IN) { rng.random_range(20..400) } else { 0 };
        Decision { run, rejects, takes: Duration::from_millis(takes_ms) }
    }
}

/// Every kind of turn can cause every other. A turn causes less than one more on average, so all chains end.
fn effects(key: usize, cause: Cause, rng: &mut StdRng) -> Effects {
    let one_in = if matches!(cause, Cause::Call(_) | Cause::Message { .. }) { 5 } else { 16 };
    let mut effects = Effects::default();

    if rng.random_ratio(1, one_in) {
        // The key itself, a key of another partition, or the other key of its own.
        let distance = *[0, 1, 1, 3, PARTITIONS].choose(rng).unwrap();
        effects.sends = vec![(key + distance) % KEYS.len(); 2];
    }

    effects.timer_ms = rng.random_ratio(1, one_in).then(|| rng.random_range(100..8000));
    effects.job_ms = rng.random_ratio(1, one_in).then(|| rng.random_range(0..2000));
    effects.publishes = if rng.random_ratio(1, one_in) { 2 } else { 0 };
    effects
}

/// `turn` has the state after the runs.
fn response(runs: &[Run], turn: &Turn) -> Value {
    let mut sends = Vec::new();
    let mut messages = Vec::new();
    let mut timers = Map::new();
    let mut jobs = Map::new();

    for Run { tag, effects, .. } in runs {
        let item = |index| Item { origin: *tag, index };

        let send =
            |(index, key): (usize, &usize)| json!({ "key": KEYS[*key], "operation": "receive", "body": item(index) });
        let message = |index| json!({ "subject": format!("{OUTPUT}.{}", turn.key), "body": item(index) });
        let timer = |ms: u64| (tag.to_string(), json!(ms as f64 / 1000.0));
        let job = |ms: u64| (tag.to_string(), json!({ "operation": "work", "body": ms, "attempts": 1000 }));

        sends.extend(effects.sends.iter().enumerate().map(send));
        messages.extend((0..effects.publishes).map(message));
        timers.extend(effects.timer_ms.map(timer));
        jobs.extend(effects.job_ms.map(job));
    }

    json!({
        "state": turn.state,
        "reply": { "last": turn.last() },
        "send": sends,
        "publish": messages,
        "timers": timers,
        "jobs": jobs,
    })
}

async fn messages(State(worker): State<Worker>, Path(node): Path<String>, Json(turn): Json<Turn>) -> Response {
    let cause_of = |(place, message): (usize, &Message)| Cause::Message { sequence: message.sequence, place };

    worker.turn(node, turn.messages.iter().enumerate().map(cause_of).collect(), turn).await
}

async fn health() -> Json<Value> {
    Json(json!({
        "operations": ["append"],
        "reads": ["last"],
        "internal": ["receive"],
        "jobs": { "work": 16 },
        "messages_per_turn": 4,
        "nulls": "ignore",
    }))
}

/// The last tag stands for the whole state, because the record says which tag each run followed.
async fn last(Json(turn): Json<Turn>) -> Json<Value> {
    Json(json!({ "reply": { "last": turn.last() } }))
}

async fn job(State(worker): State<Worker>, Path(node): Path<String>, Json(job): Json<Turn>) -> Json<Value> {
    let index = {
        let job_runs = &mut worker.log.lock().unwrap().job_runs;
        job_runs.push(JobRun { origin: job.origin(), node });
        job_runs.len() - 1
    };

    tokio::time::sleep(Duration::from_millis(job.body.as_u64().unwrap())).await;
    Json(json!({ "result": index }))
}
