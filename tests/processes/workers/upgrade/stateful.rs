//! A stateful ring keeps its states, timers, recorded replies, unpublished messages and stream positions when they pass
//! between versions: in a data directory, in an export, or by replication.

use std::cell::Cell;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::{StatusCode, Uri};
use axum::routing::post;
use futures::future::join_all;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio_util::task::AbortOnDropHandle;

use super::{KEYS, NODES, replace, wait_for_more};
use crate::common::cli::PROGRAM;
use crate::common::event_stream::EventStream;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::release::previous_program;
use crate::workers::fixture::{LIMIT, WorkerRing, drain, get, settled, until};

mod jobs;
mod sends;

const CONSUME: &str = "--consume ORDERS --message-key token:2";
/// Long enough that each move meets running turns.
const TURN_TIME: Duration = Duration::from_millis(10);

/// Returns a worker's response to a request, or `None` for a failure.
type Handler = fn(path: &str, turn: &Value, accepts_pending: bool) -> Option<Value>;

fn respond(path: &str, turn: &Value, accepts_pending: bool) -> Option<Value> {
    let state = &turn["state"];

    match path {
        "/health" => Some(json!({ "operations": ["add", "respond", "hang"], "reads": ["peek"] })),
        "/call/peek" => Some(json!({ "reply": state })),
        "/call/respond" => Some(turn["body"]["response"].clone()),
        "/call/add" => {
            let count = state.as_u64().unwrap_or(0) + 1;
            Some(json!({ "state": count, "reply": { "count": count } }))
        }
        "/message" => {
            let count = state["count"].as_u64().unwrap_or(0);
            let misplaced = state["misplaced"].as_u64().unwrap_or(0) + u64::from(turn["body"] != count);
            Some(json!({ "state": { "count": count + 1, "misplaced": misplaced } }))
        }
        "/timer" if accepts_pending => Some(json!({ "state": "fired" })),
        _ => None,
    }
}

/// A server with the stream `ORDERS`, and one worker for all sidecars. Timers, sends and published messages stay
/// pending until `accept_pending` is called, and so do the jobs of the operation `slow`. The worker never responds to
/// the operation `hang`, and fails each job of `postponed` with a `Retry-After` of an hour.
struct StatefulFixture {
    billing: WorkerRing,
    worker_url: String,
    accepts_pending: Arc<AtomicBool>,
    folder: TempDir,
    _worker: AbortOnDropHandle<()>,
    _server: NatsServer,
}

impl StatefulFixture {
    async fn new() -> Self {
        Self::with_handler(respond).await
    }

    async fn with_handler(handler: Handler) -> Self {
        let server = NatsServer::start();
        let billing = WorkerRing::new(server.url()).await;
        billing.add_stream("ORDERS", json!({})).await;

        let accepts_pending = Arc::new(AtomicBool::new(false));
        let shared = accepts_pending.clone();
        let serve = move |uri: Uri, body: String| async move {
            tokio::time::sleep(TURN_TIME).await;

            while uri.path() == "/job/slow" && !shared.load(Ordering::SeqCst) {
                tokio::time::sleep(TURN_TIME).await;
            }

            let turn: Value = serde_json::from_str(&body).unwrap_or_default();

            match handler(uri.path(), &turn, shared.load(Ordering::SeqCst)) {
                Some(response) => (StatusCode::OK, response.to_string()),
                None => (StatusCode::INTERNAL_SERVER_ERROR, String::new()),
            }
        };

        let postpone = async || (StatusCode::TOO_MANY_REQUESTS, [("Retry-After", "3600")]);
        let router = axum::Router::new()
            .route("/call/hang", post(std::future::pending::<()>))
            .route("/job/postponed", post(postpone))
            .fallback(serve);

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let worker_url = format!("http://{}", listener.local_addr().unwrap());
        let worker = tokio::spawn(async { axum::serve(listener, router).await.unwrap() });

        let folder = tempfile::tempdir().unwrap();
        Self { billing, worker_url, accepts_pending, folder, _worker: AbortOnDropHandle::new(worker), _server: server }
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    fn command(&self, program: &Path, name: &str, flags: &str) -> Command {
        let worker = format!("--worker {} --worker-timeout 20s --temporary", self.worker_url);
        self.billing.command_of(program, &format!("sidecar --state --node {name} {worker} --publish seen.x {flags}"))
    }

    /// Starts the only node of a ring.
    async fn start(&self, program: &Path, flags: &str) -> NodeProcess {
        let node = NodeProcess::spawn_command("w1", self.command(program, "w1", flags));
        settled(&[&node]).await;

        node
    }

    async fn run(&self, program: &Path, arguments: &str) {
        let process = NodeProcess::spawn_command(arguments, self.billing.command_of(program, arguments));
        assert_eq!(process.wait_exit(LIMIT).await, Some(0), "{}", process.log());
    }

    /// Increments the key, and returns its new count.
    async fn add(&self, key: &str, id: &str) -> u64 {
        self.call("add", json!({ "key": key }), id).await
    }

    /// Retries under the request ID until there is a reply. Returns the count in that reply.
    async fn call(&self, operation: &str, body: Value, id: &str) -> u64 {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Idempotency-Key", id.to_owned());
        let subject = format!("billing.{operation}");
        let body = body.to_string();

        eventually(LIMIT, id, || async {
            let request =
                self.billing.client.request_with_headers(subject.clone(), headers.clone(), body.clone().into());
            let payload = request.await.map_err(|error| error.to_string())?.payload;
            let reply: Value = serde_json::from_slice(&payload).unwrap_or_default();

            reply["count"].as_u64().ok_or_else(|| format!("{payload:?}"))
        })
        .await
    }

    /// Records two replies. If they were recorded before, it asserts that the calls do not run again.
    async fn add_twice(&self, node: &NodeProcess, label: &str) {
        let key = format!("{label}-count");

        assert_eq!(self.add(&key, "first").await, 1, "{key}");
        assert_eq!(self.add(&key, "second").await, 2, "{key}");
        wait_for_state(node, &key, json!(2)).await;
    }

    async fn accept_pending(&self) {
        self.accepts_pending.store(true, Ordering::SeqCst);
        self.billing.add_stream("SEEN", json!({})).await;
    }

    /// Waits until the overdue timers of `store_pending` have fired, and exactly its messages are published.
    async fn wait_for_pending(&self, node: &NodeProcess, labels: &[&str]) {
        for label in labels {
            wait_for_state(node, &format!("{label}-overdue"), json!("fired")).await;
            wait_for_field(node, label, "pending_messages", json!(0)).await;
        }

        let stream = self.billing.jetstream.get_stream("SEEN").await.unwrap();
        let mut bodies = Vec::new();

        for sequence in 1..=stream.get_info().await.unwrap().state.messages {
            bodies.push(String::from_utf8(stream.get_raw_message(sequence).await.unwrap().payload.to_vec()).unwrap());
        }

        assert_eq!(bodies.len(), labels.len(), "{bodies:?}");
        assert!(labels.iter().all(|label| bodies.contains(&(*label).to_owned())), "{bodies:?}");
    }
}

/// Stores a state, a distant timer and a message under the key `label`, and an overdue timer under another key.
async fn store_pending(node: &NodeProcess, label: &str) {
    let publish = json!([{ "subject": "seen.x", "body": label }]);

    for body in [
        json!({ "key": label, "response": { "state": { "label": label }, "timer": 3600, "publish": publish } }),
        json!({ "key": format!("{label}-overdue"), "response": { "timer": 0 } }),
    ] {
        let answer = Http::new().post(&node.url("/v1/call/respond").await, &body).await.unwrap();
        assert_eq!(answer.status, 200, "{}", answer.text());
    }
}

async fn assert_pending(node: &NodeProcess, label: &str) {
    let stored = get(node, &format!("/v1/state/{label}")).await.json();
    assert_eq!(stored["state"], json!({ "label": label }), "{stored}");
    assert_eq!(stored["pending_messages"], 1, "{stored}");
    assert!((3000.0..3660.0).contains(&stored["timer"].as_f64().unwrap()), "{stored}");

    let overdue = get(node, &format!("/v1/state/{label}-overdue")).await.json();
    assert!(overdue["timer"].is_number(), "{overdue}");
}

async fn wait_for_field(node: &NodeProcess, key: &str, field: &str, expected: Value) {
    eventually(LIMIT, &format!("{field} of {key} is {expected}"), || async {
        let stored = get(node, &format!("/v1/state/{key}")).await.json();
        (stored[field] == expected).then_some(()).ok_or(stored)
    })
    .await;
}

async fn wait_for_state(node: &NodeProcess, key: &str, expected: Value) {
    wait_for_field(node, key, "state", expected).await;
}

/// Waits until each key has had the messages of these rounds, once and in order.
async fn wait_for_totals(node: &NodeProcess, rounds: u64) {
    for key in 0..KEYS {
        wait_for_state(node, &format!("k{key}"), json!({ "count": rounds, "misplaced": 0 })).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn this_version_recovers_from_the_releases_snapshots_and_log() {
    recover(&previous_program(), Path::new(PROGRAM)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_release_recovers_from_this_versions_snapshots_and_log() {
    recover(Path::new(PROGRAM), &previous_program()).await;
}

/// Kills a node of the program `writer`, and starts the program `reader` on its data directory.
async fn recover(writer: &Path, reader: &Path) {
    const LABELS: [&str; 2] = ["in-snapshot", "in-log"];

    let fixture = StatefulFixture::new().await;
    let data_dir = fixture.path("w1");
    let in_memory = format!("{CONSUME} --partitions 2 --lease 6s");
    let on_disk = format!("{in_memory} --snapshot-interval 1h --data-dir {data_dir}");

    let store = async |node: &NodeProcess, round: u64| {
        fixture.billing.publish_numbers(KEYS, round..round + 1).await;
        wait_for_totals(node, round + 1).await;

        store_pending(node, LABELS[round as usize]).await;
        fixture.add_twice(node, LABELS[round as usize]).await;
    };

    // A node takes a snapshot at once only after a full sync, so the first data comes from another node.
    let first = NodeProcess::spawn_command("w0", fixture.command(writer, "w0", &in_memory));
    settled(&[&first]).await;
    store(&first, 0).await;

    let node = NodeProcess::spawn_command("w1", fixture.command(writer, "w1", &on_disk));
    settled(&[&first, &node]).await;
    until("both partitions have a snapshot", || count_snapshots(&data_dir) == 2).await;
    drain(&first).await;

    store(&node, 1).await;
    node.kill9();

    let node = fixture.start(reader, &on_disk).await;
    for label in LABELS {
        assert_pending(&node, label).await;
        fixture.add_twice(&node, label).await;
    }

    fixture.accept_pending().await;
    fixture.wait_for_pending(&node, &LABELS).await;

    fixture.billing.publish_numbers(KEYS, 2..3).await;
    wait_for_totals(&node, 3).await;
}

fn count_snapshots(data_dir: &str) -> usize {
    let files = std::fs::read_dir(data_dir).unwrap();
    files.filter(|file| file.as_ref().unwrap().file_name().to_string_lossy().ends_with(".base")).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn this_version_imports_the_releases_export() {
    migrate(&previous_program(), Path::new(PROGRAM), Path::new(PROGRAM)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_release_imports_this_versions_export() {
    migrate(Path::new(PROGRAM), &previous_program(), &previous_program()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_release_runs_a_ring_that_this_version_has_restored() {
    migrate(Path::new(PROGRAM), Path::new(PROGRAM), &previous_program()).await;
}

/// Moves a consuming ring of the program `source` to a ring of the program `target` with other partitions, which the
/// program `consumer` then continues.
async fn migrate(source: &Path, target: &Path, consumer: &Path) {
    let fixture = StatefulFixture::new().await;
    let file = fixture.path("state.jsonl");

    let node = fixture.start(source, &format!("{CONSUME} --partitions 2 --lease 30s")).await;
    store_pending(&node, "exported").await;
    fixture.billing.publish_numbers(KEYS, 0..3).await;
    wait_for_totals(&node, 3).await;

    fixture.run(source, &format!("export {file}")).await;
    node.kill9();

    let flags = format!("--platform target --partitions 3 --lease 30s --data-dir {}", fixture.path("target"));
    let node = fixture.start(target, &flags).await;
    fixture.run(target, &format!("import {file} --platform target")).await;
    assert_pending(&node, "exported").await;
    drain(&node).await;

    fixture.accept_pending().await;
    let node = fixture.start(consumer, &format!("{flags} {CONSUME}")).await;
    fixture.wait_for_pending(&node, &["exported"]).await;

    fixture.billing.publish_numbers(KEYS, 3..4).await;
    wait_for_totals(&node, 4).await;
}

/// The nodes have no data directories, so all data passes between the versions by replication.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_and_rollback_keeps_exact_totals() {
    let old = previous_program();
    let fixture = StatefulFixture::new().await;
    let flags = format!("{CONSUME} --partitions 4 --lease 30s");

    let mut nodes = NODES.map(|name| NodeProcess::spawn_command(name, fixture.command(&old, name, &flags)));
    settled(&[&nodes[0], &nodes[1]]).await;
    store_pending(&nodes[0], "replicated").await;
    fixture.add_twice(&nodes[0], "replicated").await;

    let rounds = Cell::new(0_u64);
    let is_done = Cell::new(false);

    let load = async {
        while !is_done.get() {
            let round = rounds.get();
            fixture.billing.publish_numbers(KEYS, round..round + 1).await;

            let id = format!("round-{round}");
            let keys = Vec::from_iter((0..KEYS).map(|key| format!("calls-{key}")));
            let counts = join_all(keys.iter().map(|key| fixture.add(key, &id))).await;

            assert_eq!(counts, [round + 1; KEYS]);
            rounds.set(round + 1);
        }
    };

    let steps = async {
        wait_for_more(&rounds).await;

        for program in [Path::new(PROGRAM), old.as_path()] {
            for (index, name) in NODES.into_iter().enumerate() {
                replace(&mut nodes, index, fixture.command(program, name, &flags)).await;
                wait_for_more(&rounds).await;

                assert_pending(&nodes[index], "replicated").await;
                fixture.add_twice(&nodes[index], "replicated").await;
            }
        }

        is_done.set(true);
    };

    tokio::join!(load, steps);
    wait_for_totals(&nodes[0], rounds.get()).await;

    for key in 0..KEYS {
        wait_for_state(&nodes[0], &format!("calls-{key}"), json!(rounds.get())).await;
    }
}

/// The upgraded nodes share the default data directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_without_any_option_upgrades_under_load_and_ends_up_safe() {
    const NAMES: [&str; 3] = ["w1", "w2", "w3"];

    let fixture = StatefulFixture::new().await;
    let spawn = |program: &Path, name: &str| {
        let flags = format!("--worker {} --worker-timeout 20s --partitions 4 --lease 10s", fixture.worker_url);
        let mut command = fixture.billing.command_of(program, &format!("sidecar --state --node {name} {flags}"));
        command.current_dir(fixture.folder.path());

        NodeProcess::spawn_command(name, command)
    };

    let mut nodes = NAMES.map(|name| spawn(&previous_program(), name));
    settled(&nodes.each_ref()).await;

    let rounds = Cell::new(0_u64);
    let is_done = Cell::new(false);

    let add_to_all = async || {
        let id = format!("round-{}", rounds.get());
        let keys = Vec::from_iter((0..KEYS).map(|key| format!("calls-{key}")));

        assert_eq!(join_all(keys.iter().map(|key| fixture.add(key, &id))).await, [rounds.get() + 1; KEYS]);
        rounds.set(rounds.get() + 1);
    };

    let load = async {
        while !is_done.get() {
            add_to_all().await;
        }
    };

    let steps = async {
        for (index, name) in NAMES.into_iter().enumerate() {
            wait_for_more(&rounds).await;
            fixture.billing.wait_for_line("status", "consistency eventual, on-loss accept").await;

            drain(&nodes[index]).await;
            nodes[index] = spawn(Path::new(PROGRAM), name);
            settled(&nodes.each_ref()).await;
        }

        fixture.billing.wait_for_line("status", "consistency quorum, on-loss wait").await;
        wait_for_more(&rounds).await;
        is_done.set(true);
    };

    tokio::join!(load, steps);

    nodes.iter().for_each(NodeProcess::kill9);
    let _restarted = NAMES.map(|name| spawn(Path::new(PROGRAM), name));
    add_to_all().await;
}

/// The release's command line cannot get this error, because none of its commands calls a handler that writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_releases_sidecar_reports_that_a_new_owners_timed_out_handler_may_have_run() {
    const FLAGS: &str = "--partitions 1 --lease 30s";

    let program = previous_program();
    let fixture = StatefulFixture::new().await;
    let owner = fixture.start(Path::new(PROGRAM), &format!("{FLAGS} --call-timeout 1s")).await;

    // The caller's deadline must not come before the owner's.
    let command = fixture.command(&program, "w2", &format!("{FLAGS} --call-timeout 20s"));
    let old = NodeProcess::spawn_command("w2", command);
    settled(&[&owner, &old]).await;
    assert_eq!(get(&old, "/owner?key=a").await.json()["owner"], "w1");

    let answer = Http::new().post(&old.url("/v1/call/hang").await, &json!({ "key": "a" })).await.unwrap();
    let error = answer.text();

    for expected in ["within 1s", "nothing was committed", "the handler may have run", "Idempotency-Key"] {
        assert!(error.contains(expected), "no '{expected}' in {error}");
    }

    assert!(!error.contains("safe to retry"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_at_quorum_with_data_directories_keeps_each_call() {
    const NAMES: [&str; 3] = ["w1", "w2", "w3"];

    let fixture = StatefulFixture::new().await;
    let spawn = |program: &Path, name: &str| {
        let flags = format!("--partitions 3 --lease 30s --consistency quorum --data-dir {}", fixture.path(name));
        NodeProcess::spawn_command(name, fixture.command(program, name, &flags))
    };

    let mut nodes = NAMES.map(|name| spawn(&previous_program(), name));
    settled(&nodes.each_ref()).await;
    assert_eq!(fixture.add("a", "before").await, 1);

    for (index, name) in NAMES.into_iter().enumerate() {
        drain(&nodes[index]).await;
        nodes[index] = spawn(Path::new(PROGRAM), name);
        settled(&nodes.each_ref()).await;

        assert_eq!(fixture.add("a", name).await, index as u64 + 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_continues_when_its_owner_is_upgraded() {
    const FLAGS: &str = "--partitions 1 --lease 30s";

    let fixture = StatefulFixture::new().await;
    let old = fixture.start(&previous_program(), FLAGS).await;
    fixture.add("a", "first").await;

    let new = NodeProcess::spawn_command("w2", fixture.command(Path::new(PROGRAM), "w2", FLAGS));
    new.wait_ready(LIMIT).await;

    let mut events = EventStream::open(&new.url("/v1/watch/peek?key=a").await, &[]).await;
    events.assert_receives("data: 1\n").await;

    drain(&old).await;
    fixture.add("a", "second").await;
    events.assert_receives("data: 2\n").await;
}
