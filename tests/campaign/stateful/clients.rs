//! The HTTP clients of the stateful ring: callers, which also read, and watchers.
//!
//! Every key has its own callers, so a partition that is unavailable does not stop the load on the others. Callers
//! slow down with the ring, and all other load follows from their successes, so a busy machine is not overrun.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hyper::Method;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::KEYS;
use super::record::{Tag, Watched};
use super::worker::REJECTION;
use crate::clients::Endpoints;
use crate::common::event_stream::EventStream;
use crate::common::http::{Answer, Http};
use crate::environment::Environment;
use crate::history::{Action, Clock, History, Operation, Outcome, Value};

const CALLERS_PER_KEY: usize = 2;
/// Longest pause of a caller after a fast response. All callers together send up to 12 requests per second.
const PAUSE_MAX_MS: u64 = 5000;
/// A caller also pauses for this multiple of the time that its last request took.
const BACKOFF_FACTOR: u32 = 2;
/// Above the node's deadline of 5 s.
const HTTP_LIMIT: Duration = Duration::from_secs(7);
/// The keys with a lower index have one watcher each.
pub const WATCHED_KEYS: usize = 4;
const RECONNECT_AFTER: Duration = Duration::from_millis(500);

/// What all clients share.
#[derive(Clone)]
pub struct Clients {
    endpoints: Endpoints,
    copied: Arc<Notify>,
    clock: Clock,
    history: History,
    http: Http,
    next_call: Arc<AtomicU64>,
    watched: Arc<Mutex<Vec<Watched>>>,
}

/// The reply of a call or read.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Reply {
    last: Option<Tag>,
}

impl Clients {
    pub fn new(environment: &Environment, clock: Clock, history: &History) -> Self {
        Self {
            endpoints: Arc::clone(&environment.endpoints),
            copied: Arc::clone(&environment.copied),
            clock,
            history: history.clone(),
            http: Http::with_limit(HTTP_LIMIT),
            next_call: Arc::default(),
            watched: Arc::default(),
        }
    }

    /// Starts the watchers, which run until the round ends, and the callers. Returns the callers, which end on `stop`.
    pub fn start(&self, seed: u64, stop: &CancellationToken) -> JoinSet<()> {
        let mut seeds = StdRng::seed_from_u64(seed);
        let mut callers = JoinSet::new();

        for key in 0..WATCHED_KEYS {
            tokio::spawn(self.clone().watch(key, StdRng::from_rng(&mut seeds)));
        }

        for key in (0..CALLERS_PER_KEY).flat_map(|_| 0..KEYS.len()) {
            callers.spawn(self.clone().call(key, StdRng::from_rng(&mut seeds), stop.clone()));
        }

        callers
    }

    pub fn watched(&self) -> Vec<Watched> {
        self.watched.lock().unwrap().clone()
    }

    /// The state of every key, read through each node in turn.
    pub async fn states(&self) -> Result<Vec<Vec<Tag>>, String> {
        let endpoints = self.endpoints.read().unwrap().clone();
        let mut states = Vec::new();

        for (key, (name, base)) in KEYS.iter().zip(endpoints.iter().cycle()) {
            let answer = self.http.get(&format!("{base}/v1/state/{key}")).await?;
            let state = match answer.status {
                200 => Option::deserialize(&answer.json()["state"]).map_err(|error| format!("{key}: {error}"))?,
                404 => None,
                status => return Err(format!("{key} through {name}: {status} {}", answer.text())),
            };

            states.push(state.unwrap_or_default());
        }

        Ok(states)
    }

    /// Sends new calls and reads, retries most failed calls, and repeats some calls that have ended long ago.
    async fn call(self, key: usize, mut rng: StdRng, stop: CancellationToken) {
        let mut answered: Vec<Value> = Vec::new();
        let mut to_retry = None;
        let mut took = Duration::ZERO;

        loop {
            let pause = Duration::from_millis(rng.random_range(0..PAUSE_MAX_MS)) + took * BACKOFF_FACTOR;
            let hurries = rng.random_ratio(1, 3);

            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
                // Even a copy that is under a second old must lack some acknowledged calls.
                () = self.copied.notified(), if hurries => {}
            }

            let action = to_retry.take().unwrap_or_else(|| self.next_action(&answered, &mut rng));
            let began = Instant::now();
            let is_ok = self.attempt(key, action, &mut rng).await;
            took = began.elapsed();

            match action {
                Action::Call(call) if is_ok => answered.push(call),
                Action::Call(_) if rng.random_ratio(7, 8) => to_retry = Some(action),
                _ => {}
            }
        }
    }

    fn next_action(&self, answered: &[Value], rng: &mut StdRng) -> Action {
        match (rng.random_range(0..10), answered.choose(rng)) {
            (0 | 1, _) => Action::Get,
            (2, Some(call)) => Action::Call(*call),
            _ => Action::Call(self.next_call.fetch_add(1, Ordering::Relaxed)),
        }
    }

    /// Sends one request to any node, and records it. Returns whether it has a definite result.
    async fn attempt(&self, key: usize, action: Action, rng: &mut StdRng) -> bool {
        let (through, base) = self.any_node(rng);
        let asked = self.clock.now();

        let answer = if let Action::Call(call) = action {
            let url = format!("{base}/v1/call/append");
            let body = json!({ "key": KEYS[key], "call": call }).to_string();
            let id = format!("call-{call}");

            self.http.request_with(Method::POST, &url, &[("idempotency-key", &id)], Some(body.into())).await
        } else {
            self.http.post(&format!("{base}/v1/call/last"), &json!({ "key": KEYS[key] })).await
        };

        let answered = self.clock.now();
        let outcome = match answer {
            Ok(answer) => outcome(&answer),
            Err(error) if error.contains("ConnectionRefused") => Outcome::Fail("connection refused".to_owned()),
            Err(error) => Outcome::Unknown(error),
        };
        let is_ok = matches!(outcome, Outcome::Ok { .. });

        self.history.add(Operation { key, action, asked, answered, outcome, through, by: None, version: None });
        is_ok
    }

    fn any_node(&self, rng: &mut StdRng) -> (String, String) {
        self.endpoints.read().unwrap().choose(rng).unwrap().clone()
    }

    /// Records the key's replies. Whenever the watch ends, it continues on any node.
    async fn watch(self, key: usize, mut rng: StdRng) {
        loop {
            let (through, base) = self.any_node(&mut rng);
            let opened = EventStream::try_open(&format!("{base}/v1/watch/last?key={}", KEYS[key]), &[]).await;

            if let Ok(mut events) = opened {
                while let Some(event) = events.take_event().await {
                    let Some(Reply { last }) = reply_in(&event) else { continue };
                    let watched = Watched { key, through: through.clone(), at: self.clock.now(), last };

                    self.watched.lock().unwrap().push(watched);
                }
            }

            tokio::time::sleep(RECONNECT_AFTER).await;
        }
    }
}

/// The reply in a server-sent event. A comment or an error has none.
fn reply_in(event: &str) -> Option<Reply> {
    let data = event.lines().find_map(|line| line.strip_prefix("data:"))?;
    serde_json::from_str(data).ok()
}

fn outcome(answer: &Answer) -> Outcome {
    let text = format!("{} {}", answer.status, answer.text());

    if answer.status == 200 {
        let reply = serde_json::from_slice::<Reply>(&answer.body);
        return reply.map_or(Outcome::Absurd(text), |reply| Outcome::Ok { found: reply.last });
    }

    let error = serde_json::from_slice::<serde_json::Value>(&answer.body).unwrap_or_default();
    match error["error"]["code"].as_str() {
        Some("bad_request") if text.contains(REJECTION) => Outcome::Ok { found: None },
        Some("unavailable" | "not_ready" | "not_enough_replicas" | "overloaded" | "timeout") => Outcome::Fail(text),
        Some("unknown" | "internal") => Outcome::Unknown(text),
        _ => Outcome::Absurd(text),
    }
}
