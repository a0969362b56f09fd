//! The data directories and exports of stateful rings.
//!
//! The recorded ring has each kind of data twice: under keys that start with `snapshot`, and with `log`.

use std::collections::{BTreeMap, BTreeSet};

use async_nats::jetstream::stream::Config;
use hyper::Method;
use serde_json::{Value, json};

use super::fixture::{LIMIT, StoredRing, assert_aged, get, wait_for};
use super::worker::{Request, Worker};
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::node::NodeProcess;

const LABELS: [&str; 2] = ["snapshot", "log"];
const DAY_SECONDS: f64 = 24.0 * 3600.0;
const CONSUME: &str = "--consume ORDERS --message-key token:2";

fn respond(request: &Request) -> Value {
    match &*request.path {
        "/message" => {
            let mut state = request.body["state"].as_array().cloned().unwrap_or_default();
            state.push(request.body["body"].clone());
            json!({ "state": state })
        }
        path if path.starts_with("/job/") => json!({ "result": "new result" }),
        _ => json!({}),
    }
}

async fn start_worker() -> Worker {
    let jobs = json!({ "finish": 4, "postpone": 4, "hang": 4 });
    Worker::start(json!({ "operations": ["respond", "receive"], "jobs": jobs }), respond).await
}

fn sidecar(worker: &Worker, flags: &str) -> String {
    format!("sidecar --state {} --publish seen.* --dedup-window 7d {flags}", worker.flags)
}

/// Creates the stream that the recorded ring lacked for its published messages.
async fn add_seen_stream(ring: &StoredRing) {
    let config = Config { name: "SEEN".to_owned(), subjects: vec!["seen.*".to_owned()], ..Config::default() };
    ring.jetstream().await.create_stream(config).await.unwrap();
}

/// The requests that the pending work must cause, in the form of [`handled_work`].
fn expected_work(ring: &StoredRing) -> BTreeMap<String, Vec<Value>> {
    let mut work = BTreeMap::from([("/message consumer".to_owned(), vec![json!({ "body": "unread" })])]);

    for label in LABELS {
        work.insert(format!("/timer {label}-overdue"), vec![json!({})]);

        if ring.is_since(6) {
            let sends = [1, 2].map(|body| json!({ "from": format!("{label}-sender"), "body": body }));
            work.insert(format!("/call/receive {label}-target"), sends.to_vec());
            work.insert(format!("/timer {label}-named"), vec![json!({ "name": "overdue" })]);
        }

        if ring.is_since(7) {
            let result = |result: &str| vec![json!({ "name": "work", "body": label, "result": result })];
            work.insert(format!("/result {label}-finish"), result(&format!("result of {label}")));

            for operation in ["postpone", "hang"] {
                let job = json!({ "name": "work", "body": label });
                work.insert(format!("/job/{operation} {label}-{operation}"), vec![job]);
                work.insert(format!("/result {label}-{operation}"), result("new result"));
            }
        }
    }

    work
}

fn path_and_key(request: &Request) -> String {
    format!("{} {}", request.path, request.body["key"].as_str().unwrap())
}

/// The stored fields of the worker's requests, by their path and key.
fn handled_work(worker: &Worker) -> BTreeMap<String, Vec<Value>> {
    let mut work = BTreeMap::<String, Vec<Value>>::new();

    for request in worker.requests() {
        let mut fields = request.body.as_object().unwrap().clone();
        fields.retain(|name, value| ["name", "from", "body", "result"].contains(&name.as_str()) && !value.is_null());
        work.entry(path_and_key(&request)).or_default().push(fields.into());
    }

    work
}

/// Asserts that all pending work runs once, that all messages are published, and that the rest is unchanged.
async fn assert_content(ring: &StoredRing, node: &NodeProcess, worker: &Worker) {
    let expected = expected_work(ring);
    worker.wait_for_requests(expected.values().map(Vec::len).sum()).await;

    let consumed = json!(["message in the snapshot", "message in the log", "unread"]);
    wait_for(node, "/v1/state/consumer", |report| report["state"] == consumed).await;

    assert_published(ring).await;
    assert_states(ring, node).await;
    assert_eq!(handled_work(worker), expected);
}

async fn assert_states(ring: &StoredRing, node: &NodeProcess) {
    let responses = ring.recorded["responses"].as_object().unwrap();

    for (key, response) in responses {
        let report = get(node, &format!("/v1/state/{key}")).await;
        assert_eq!(report["state"], response["state"], "{report}");

        if key.ends_with("-timer") {
            assert_aged(&report["timer"], DAY_SECONDS, key);
        }

        if key.ends_with("-named") {
            assert_aged(&report["timers"]["remind"], 2.0 * DAY_SECONDS, key);
        }
    }

    let expected = BTreeSet::from_iter(responses.keys().map(String::as_str).chain(["consumer"]));
    wait_for(node, "/v1/state", |listing| {
        let keys = listing["keys"].as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap());
        BTreeSet::from_iter(keys) == expected
    })
    .await;
}

async fn assert_published(ring: &StoredRing) {
    let stream = ring.jetstream().await.get_stream("SEEN").await.unwrap();

    for label in LABELS {
        let subject = format!("seen.{label}");
        let message = eventually(LIMIT, &subject, || stream.get_last_raw_message_by_subject(&subject)).await;

        assert_eq!(serde_json::from_slice::<Value>(&message.payload).unwrap(), json!({ "label": label }));
        assert_eq!(message.headers.get("Label").unwrap().as_str(), label);
    }

    assert_eq!(stream.get_info().await.unwrap().state.messages, 2);
}

/// Asserts that each piece of work has kept the ID with which the release first tried it.
fn assert_ids(ring: &StoredRing, worker: &Worker) {
    let requests = worker.requests();

    for (work, id) in ring.recorded["ids"].as_object().unwrap() {
        let first = requests.iter().find(|request| path_and_key(request) == *work).unwrap();
        assert_eq!(first.body["id"], *id, "{work}");
    }
}

/// Repeats each recorded call, byte for byte. The worker would give no reply.
async fn assert_replies(ring: &StoredRing, node: &NodeProcess) {
    let url = node.url("/v1/call/respond").await;

    for (key, body) in ring.recorded["calls"].as_object().unwrap() {
        let headers = [("content-type", "application/json"), ("idempotency-key", key.as_str())];
        let body = body.as_str().unwrap().to_owned().into();
        let answer = Http::with_limit(LIMIT).request_with(Method::POST, &url, &headers, Some(body)).await.unwrap();

        assert_eq!(answer.json(), ring.recorded["responses"][key]["reply"], "{key}");
    }
}

/// Asserts that the delayed jobs still wait, and makes them due.
async fn retry_delayed_jobs(ring: &StoredRing, node: &NodeProcess) {
    // Without its crash note, the job would count this crash as the first, and start at once.
    if ring.is_since(8) {
        let has_cause = |report: &Value| report["jobs"][0]["last_error"].to_string().contains("node failed 2 times");
        wait_for(node, "/v1/state/snapshot-hang", has_cause).await;
        ring.run("state retry snapshot-hang work").await;
    }

    for label in LABELS {
        let key = format!("{label}-postpone");
        let report = get(node, &format!("/v1/state/{key}")).await;
        assert_eq!(report["jobs"][0]["attempts"], 1, "{report}");
        assert_aged(&report["jobs"][0]["next_attempt"], DAY_SECONDS, &key);

        ring.run(&format!("state retry {key} work")).await;
    }
}

pub async fn a_crashed_stateful_node_returns_with_its_state_replies_and_pending_work(commit: &str) {
    let ring = StoredRing::open(commit, "stateful");
    add_seen_stream(&ring).await;

    let worker = start_worker().await;
    let node = ring.start("node-1", &sidecar(&worker, &format!("--partitions 2 --data-dir node-1 {CONSUME}"))).await;

    if ring.is_since(7) {
        retry_delayed_jobs(&ring, &node).await;
    }

    assert_replies(&ring, &node).await;
    assert_content(&ring, &node, &worker).await;
    assert_ids(&ring, &worker);
    ring.assert_all_files_used("node-1");
}

pub async fn a_stateful_export_has_all_state_and_pending_work(commit: &str) {
    let mut ring = StoredRing::open(commit, "stateful");
    ring.name = "restored";
    add_seen_stream(&ring).await;

    let worker = start_worker().await;
    let arguments = sidecar(&worker, "--partitions 3 --data-dir new");
    let node = ring.start("new", &arguments).await;
    ring.run("import export.jsonl").await;

    // Only the stream's message is left after this, so the drain interrupts nothing.
    worker.wait_for_requests(expected_work(&ring).values().map(Vec::len).sum::<usize>() - 1).await;
    node.drain(LIMIT).await;

    let node = ring.start("new", &format!("{arguments} {CONSUME}")).await;
    assert_content(&ring, &node, &worker).await;

    // The exports of 0.4 and 0.5 have no IDs.
    if ring.is_since(6) {
        assert_ids(&ring, &worker);
    }
}

/// node-1 was the only member of the in-sync set, and returns without its files.
pub async fn an_eligible_node_recovers_the_state_from_its_fallback(commit: &str) {
    let ring = StoredRing::open(commit, "fallback");
    let worker = start_worker().await;

    let spawn = |name| ring.spawn(name, &sidecar(&worker, &format!("--partitions 1 --data-dir {name}")));
    let nodes = ["node-2", "node-1"].map(spawn);

    for (key, bytes) in ring.recorded["state_bytes"].as_object().unwrap() {
        let state = key.repeat(bytes.as_u64().unwrap() as usize);
        wait_for(&nodes[0], &format!("/v1/state/{key}"), |report| report["state"] == state).await;
    }
}
