//! A counter worker inside the test, which records its requests and misbehaves on demand.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use super::fixture::{default_batch_size, until};

#[derive(Debug, Clone)]
pub struct Received {
    pub path: String,
    pub headers: HashMap<String, String>,
    pub body: String,
}

impl Received {
    /// An item of a batch, in the form of a request to `/message`.
    fn of_item(item: &Value) -> Self {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let names = ["key", "subject", "sequence", "timestamp", "attempt", "partition", "epoch", "token"];
        let mut headers = HashMap::from(names.map(|name| (format!("ring-{name}"), text(&item[name]))));

        let pairs = item["headers"].as_object().unwrap().iter().map(|(name, value)| format!("{name}={}", text(value)));
        headers.insert("ring-headers".to_owned(), Vec::from_iter(pairs).join("&"));

        let body = match item["body_base64"].as_str() {
            Some(encoded) => String::from_utf8(BASE64.decode(encoded).unwrap()).unwrap(),
            None => item["body"].to_string(),
        };

        Self { path: "/message".to_owned(), headers, body }
    }

    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap()
    }

    pub fn number(&self, header: &str) -> u64 {
        self.headers[header].parse().unwrap()
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Status(u16),
    /// 429 with this `Retry-After`.
    RateLimit(&'static str),
    /// 429 from a limiter that runs before `Ring-Instance` is added.
    Shed,
    Hang,
    NoInstance,
    Oversized,
}

#[derive(Default)]
pub struct WorkerState {
    pub instance: u32,
    /// By path.
    pub faults: HashMap<&'static str, Fault>,
    /// One count for each partition.
    pub counts: HashMap<u64, i64>,
    /// Messages take up to this long.
    pub message_ms: u64,
    /// 0 for no batches.
    pub batch_size: usize,
    pub health_checks: usize,
    /// Requests with this body fail.
    rejected_body: Option<&'static str>,
}

/// The requests other than health checks, in order of arrival. Workers may share one.
pub type RequestLog = Arc<Mutex<Vec<Received>>>;

pub struct FakeWorker {
    pub url: String,
    pub log: RequestLog,
    state: Arc<Mutex<WorkerState>>,
    _server: AbortOnDropHandle<()>,
}

impl FakeWorker {
    pub async fn start() -> Self {
        Self::logging_to(RequestLog::default()).await
    }

    /// A worker that fails each message with this body.
    pub async fn rejecting(body: &'static str) -> Self {
        let worker = Self::start().await;
        worker.state().rejected_body = Some(body);

        worker
    }

    pub async fn logging_to(log: RequestLog) -> Self {
        let state = Arc::new(Mutex::new(WorkerState { batch_size: default_batch_size(), ..WorkerState::default() }));
        let shared_state = state.clone();
        let shared_log = log.clone();

        let serve = move |uri: Uri, headers: HeaderMap, body: String| async move {
            let headers = headers.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned()));
            let request = Received { path: uri.path().to_owned(), headers: headers.collect(), body };
            let (delay, response) = match &*request.path {
                "/messages" => respond_to_batch(&mut shared_state.lock().unwrap(), &request, &shared_log),
                _ => respond(&mut shared_state.lock().unwrap(), &request),
            };

            shared_state.lock().unwrap().health_checks += usize::from(request.path == "/health");
            shared_log.lock().unwrap().extend((request.path != "/health").then_some(request));
            tokio::time::sleep(delay).await;
            response
        };

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = tokio::spawn(async { axum::serve(listener, axum::Router::new().fallback(serve)).await.unwrap() });

        Self { url, log, state, _server: AbortOnDropHandle::new(server) }
    }

    pub fn state(&self) -> MutexGuard<'_, WorkerState> {
        self.state.lock().unwrap()
    }

    pub fn received(&self, path: &str) -> Vec<Received> {
        self.log.lock().unwrap().iter().filter(|request| request.path == path).cloned().collect()
    }

    /// The sequences of the messages that were not rejected, in order of arrival, once there are `count`.
    pub async fn accepted_sequences(&self, count: usize) -> Vec<u64> {
        let rejected = self.state().rejected_body;
        let accepted = || self.received("/message").into_iter().filter(|message| rejected != Some(&*message.body));
        until(&format!("{count} messages are accepted"), || accepted().count() >= count).await;

        accepted().map(|message| message.number("ring-sequence")).collect()
    }

    /// All grants of `own`, oldest first.
    pub fn grants(&self) -> Vec<Value> {
        self.received("/own").iter().flat_map(|own| own.json()["grants"].as_array().unwrap().clone()).collect()
    }
}

/// Logs each item as a message. Like a transaction, a batch that fails logs only its cause.
fn respond_to_batch(state: &mut WorkerState, request: &Received, log: &RequestLog) -> (Duration, Response) {
    let messages = Vec::from_iter(request.json().as_array().unwrap().iter().map(Received::of_item));
    let mut outcome = (Duration::ZERO, Response::default());

    for message in &messages {
        let (delay, response) = respond(state, message);
        outcome = (delay.max(outcome.0), response);

        if !outcome.1.status().is_success() {
            log.lock().unwrap().push(message.clone());
            return outcome;
        }
    }

    log.lock().unwrap().extend(messages);
    outcome
}

fn respond(state: &mut WorkerState, request: &Received) -> (Duration, Response) {
    // This message makes the worker restart.
    state.instance += u32::from(request.body == "fatal");
    let instance = [("ring-instance", state.instance.to_string())];
    let rejection = (state.rejected_body == Some(&*request.body)).then_some(&Fault::Status(500));
    let response = match state.faults.get(&*request.path).or(rejection) {
        Some(Fault::Status(status)) => {
            (StatusCode::from_u16(*status).unwrap(), instance, "broken\r\nworker").into_response()
        }
        Some(Fault::RateLimit(delay)) => {
            (StatusCode::TOO_MANY_REQUESTS, instance, [("retry-after", *delay)], "slow down").into_response()
        }
        Some(Fault::Shed) => StatusCode::TOO_MANY_REQUESTS.into_response(),
        Some(Fault::Hang) => return (Duration::from_secs(3600), ().into_response()),
        Some(Fault::NoInstance) => "0".into_response(),
        Some(Fault::Oversized) => (instance, vec![b'1'; 1 << 20]).into_response(),
        None => (instance, execute(state, request).to_string()).into_response(),
    };

    let delay_ms =
        if request.path == "/message" { request.number("ring-sequence") * 37 % (state.message_ms + 1) } else { 0 };
    (Duration::from_millis(delay_ms), response)
}

/// Does not check that it owns the partition, so only the sidecar stands between a restart and a wrong count.
fn execute(state: &mut WorkerState, request: &Received) -> Value {
    let counts = &mut state.counts;
    let partition = || request.number("ring-partition");
    match &*request.path {
        "/health" => {
            let hooks = ["own", "release", "snapshot", "restore", "discard", "message"];
            return json!({ "operations": ["add"], "hooks": hooks, "batch": state.batch_size });
        }
        "/call/add" => {
            *counts.entry(partition()).or_default() += request.json()["by"].as_i64().unwrap();
            return json!({ "count": counts[&partition()] });
        }
        "/snapshot" => return json!(counts.get(&partition()).unwrap_or(&0)),
        "/restore" => _ = counts.insert(partition(), request.body.parse().unwrap()),
        "/discard" => _ = counts.remove(&request.json()["partition"].as_u64().unwrap()),
        "/own" => {
            for grant in request.json()["grants"].as_array().unwrap().iter().filter(|grant| grant["fresh"] == true) {
                counts.remove(&grant["partition"].as_u64().unwrap());
            }
        }
        _ => {}
    }

    Value::Null
}
