//! A counter worker inside the test, which records its requests and misbehaves on demand.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use super::fixture::until;

#[derive(Debug, Clone)]
pub struct Received {
    pub path: String,
    pub headers: HashMap<String, String>,
    pub body: String,
}

impl Received {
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
        let state = Arc::<Mutex<WorkerState>>::default();
        let shared_state = state.clone();
        let shared_log = log.clone();

        let serve = move |uri: Uri, headers: HeaderMap, body: String| async move {
            let headers = headers.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned()));
            let request = Received { path: uri.path().to_owned(), headers: headers.collect(), body };
            let (delay, response) = respond(&mut shared_state.lock().unwrap(), &request);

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

fn respond(state: &mut WorkerState, request: &Received) -> (Duration, Response) {
    // This message makes the worker restart.
    state.instance += u32::from(request.body == "fatal");
    let instance = [("ring-instance", state.instance.to_string())];
    let rejection = (state.rejected_body == Some(&*request.body)).then_some(&Fault::Status(500));
    let response = match state.faults.get(&*request.path).or(rejection) {
        Some(Fault::Status(status)) => {
            (StatusCode::from_u16(*status).unwrap(), instance, "broken\r\nworker").into_response()
        }
        Some(Fault::Hang) => return (Duration::from_secs(3600), ().into_response()),
        Some(Fault::NoInstance) => "0".into_response(),
        Some(Fault::Oversized) => (instance, vec![b'1'; 1 << 20]).into_response(),
        None => (instance, execute(&mut state.counts, request).to_string()).into_response(),
    };

    let delay_ms =
        if request.path == "/message" { request.number("ring-sequence") * 37 % (state.message_ms + 1) } else { 0 };
    (Duration::from_millis(delay_ms), response)
}

/// Does not check that it owns the partition, so only the sidecar stands between a restart and a wrong count.
fn execute(counts: &mut HashMap<u64, i64>, request: &Received) -> Value {
    let partition = || request.number("ring-partition");
    match &*request.path {
        "/health" => {
            return json!({ "operations": ["add"], "hooks": ["own", "release", "snapshot", "restore", "discard", "message"] });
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
