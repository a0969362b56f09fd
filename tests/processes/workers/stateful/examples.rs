//! Runs the stateful programs in `examples/workers`, with their frameworks' default settings.

use std::process::Command;

use futures::future::join_all;
use hyper::Method;
use serde_json::{Value, json};

use super::fixture::{PATIENT, StatefulRing, assert_error};
use crate::common::cli::root;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::skip::skip;
use crate::workers::fixture::LIMIT;

const KEYS: [&str; 6] = ["a", "b", "__proto__", "é ü", "a\r\nb", "%41"];

pub(super) fn require_frameworks() {
    if ["frameworks", "express"].iter().any(|folder| !root().join("target/clients").join(folder).is_dir()) {
        skip("Flask, FastAPI and Express");
    }
}

fn build_go_worker(ring: &StatefulRing) -> String {
    build_go(ring, "examples/workers/stateful.go")
}

/// Returns the program's path.
pub(super) fn build_go(ring: &StatefulRing, source: &str) -> String {
    let program = ring.folder_of("go").join("worker").display().to_string();
    let mut build = Command::new("go");
    build.args(["build", "-o", &program, source]).current_dir(root());
    assert!(build.status().unwrap_or_else(|_| skip("go")).success());

    program
}

/// The name and command of each counter that runs behind a sidecar.
fn counters(go_worker: &str) -> [(&'static str, &str); 5] {
    [
        ("python", "python3 stateful.py"),
        ("flask", "python3 -m gunicorn --bind 127.0.0.1:$PORT stateful_flask:app"),
        ("node", "node stateful.js"),
        ("express", "node stateful_express.cjs"),
        ("go", go_worker),
    ]
}

/// Starts the node `rust` in the ring `counters`.
fn spawn_rust_counter(ring: &mut StatefulRing) {
    let program = crate::common::cli::example("stateful");
    let mut command = Command::new(program);
    command.args([&ring.billing.url, "rust"]).current_dir(ring.folder_of("rust"));

    ring.cluster.spawn_command("rust", command);
}

/// Each worker joins, and its predecessor is killed.
#[tokio::test]
async fn counts_survive_kills_across_the_python_flask_node_express_and_go_workers() {
    require_frameworks();

    let mut ring = StatefulRing::new().await;
    let go_worker = build_go_worker(&ring);
    let workers = counters(&go_worker);

    let mut previous = None;
    for (round, (name, worker)) in (1..).zip(workers) {
        ring.spawn(name, "--partitions 8 --worker-timeout 20s --call-timeout 30s", worker);
        ring.settled().await;

        if let Some(previous) = previous.replace(name) {
            ring.cluster.take(previous).kill9();
        }

        for key in KEYS {
            let counts = join_all((0..5).map(|_| ring.add(name, key, 2))).await;
            assert_eq!(counts.into_iter().max(), Some(10 * round), "{name}: {key}");
        }

        ring.add(name, "reset", 5).await;
        ring.call(name, "reset", &json!({ "key": "reset" })).await;
        assert_eq!(ring.state(name, "reset").await, Value::Null, "{name}");

        let invalid = ring.call(name, "add", &json!({ "key": "a", "by": "x" })).await;
        assert!(invalid.text().contains("the worker responded with"), "{name}: {}", invalid.text());
    }
}

#[tokio::test]
async fn a_seat_is_sold_once_and_a_hold_expires_after_its_owner_is_killed() {
    require_frameworks();

    let worker = "env HOLD_SECONDS=8 python3 -m uvicorn --port $PORT seats:app";
    let mut ring = StatefulRing::start(3, "--worker-timeout 20s --call-timeout 30s --publish seats.>", worker).await;
    ring.billing.add_stream("SEATS", json!({})).await;

    let order =
        |seat: &str, customer: usize| json!({ "key": "gala", "seat": seat, "customer": format!("c{customer}") });
    let holds = join_all((0..12).map(async |customer| ring.call("w1", "hold", &order("A1", customer)).await)).await;
    let winners: Vec<usize> = (0..12).filter(|customer| holds[*customer].status == 200).collect();
    let [winner] = winners[..] else { panic!("{holds:?}") };

    assert_error(&ring.call("w2", "buy", &order("A1", winner + 1)).await, "precondition_failed", "does not hold");
    assert_eq!(ring.call("w2", "buy", &order("A1", winner)).await.json(), json!({ "sold": "A1" }));
    assert_eq!(ring.call("w3", "hold", &order("B2", 99)).await.status, 200);

    let owner = ring.owner("w1", "gala").await;
    ring.cluster.take(&owner).kill9();

    let events = ring.stored_messages("SEATS", 2).await;
    let events: Vec<Value> = events.iter().map(|event| serde_json::from_str(event).unwrap()).collect();
    assert_eq!((&events[0]["seat"], &events[1]["seat"]), (&json!("A1"), &json!("B2")));

    let survivor = &ring.cluster.nodes[0].name;
    assert_eq!(ring.call(survivor, "seats", &json!({ "key": "gala" })).await.json(), json!({ "A1": "sold" }));
}

#[tokio::test]
async fn the_rust_counter_shares_a_ring_with_a_sidecar_and_survives_it() {
    let mut ring = StatefulRing::new().await;
    ring.spawn("w1", "--platform counters --worker-timeout 20s", "python3 stateful.py");
    ring.settled().await;

    for key in KEYS {
        ring.add("w1", key, 1).await;
    }

    spawn_rust_counter(&mut ring);

    eventually(LIMIT, "the Rust node has all replicas", || async {
        let overview = ring.cluster.get(0, "/v1/overview").await?.json();
        let is_replicated = |partition: &Value| partition["in_sync"].as_array().unwrap().len() == 2;

        overview["partitions"].as_array().unwrap().iter().all(is_replicated).then_some(()).ok_or(overview.to_string())
    })
    .await;

    ring.node("w1").kill9();

    for key in KEYS {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Idempotency-Key", "after the kill");

        eventually(LIMIT, "the count continues", || async {
            let body = json!({ "key": key, "by": 2 }).to_string();
            let response = ring.billing.client.request_with_headers("counters.add", headers.clone(), body.into()).await;
            let reply = String::from_utf8(response.map_err(|error| error.to_string())?.payload.to_vec()).unwrap();

            (reply == r#"{"count":3}"#).then_some(()).ok_or(reply)
        })
        .await;
    }
}

/// A valid call, and its reply once the key has the state `repaired`.
struct RepairCase {
    operation: &'static str,
    body: Value,
    repaired: Value,
    reply: Value,
}

impl RepairCase {
    fn counter() -> Self {
        Self { operation: "add", body: json!({ "by": 2 }), repaired: json!(5), reply: json!({ "count": 7 }) }
    }

    fn seats() -> Self {
        Self {
            operation: "hold",
            body: json!({ "seat": "A2", "customer": "bob" }),
            repaired: json!({ "A1": { "customer": "ann", "is_sold": true } }),
            reply: json!({ "held_for": 600.0 }),
        }
    }

    fn wallet() -> Self {
        Self {
            operation: "deposit",
            body: json!({ "amount": 2 }),
            repaired: json!({ "balance": 5 }),
            reply: json!({ "balance": 7 }),
        }
    }

    /// Sends all requests through the node `name`.
    async fn check(&self, ring: &StatefulRing, name: &str, key: &str) {
        let target = format!("{}?key={key}", self.operation);
        let headers = [("Idempotency-Key", "7")];
        let body = self.body.to_string();

        // A careless handler appends to the first, and takes the others for an empty state.
        for unreadable in [json!("5"), json!([]), json!({ "total": 5 })] {
            set_state(ring, name, key, &unreadable).await;

            let failed = ring.call_with(name, &target, &headers, body.as_bytes()).await;
            assert_eq!(failed.json()["error"]["code"], "internal", "{name}, {unreadable}: {}", failed.text());
            assert_eq!(ring.state(name, key).await, unreadable, "{name}");
        }

        set_state(ring, name, key, &self.repaired).await;

        let retried = ring.call_with(name, &target, &headers, body.as_bytes()).await;
        assert_eq!(retried.json(), self.reply, "{name}");

        let invalid = ring.call(name, &target, &json!({})).await;
        assert_eq!(invalid.json()["error"]["code"], "bad_request", "{name}: {}", invalid.text());
    }
}

async fn set_state(ring: &StatefulRing, name: &str, key: &str, state: &Value) {
    let url = ring.node(name).url(&format!("/v1/state/{key}")).await;
    let response = Http::with_limit(LIMIT).request(Method::PUT, &url, Some(state.to_string().into())).await.unwrap();

    assert_eq!(response.status, 204, "{name}: {}", response.text());
}

/// Waits until the ring's first node sees that the node `rust` owns one of the keys `k0`, `k1`, …
async fn key_of_rust_counter(ring: &StatefulRing) -> String {
    eventually(LIMIT, "the Rust node owns a key", || async {
        for key in (0..32).map(|number| format!("k{number}")) {
            let response = ring.cluster.get(0, &format!("/owner?key={key}")).await?;
            if response.json()["owner"] == "rust" {
                return Ok(key);
            }
        }

        Err("it owns none".to_owned())
    })
    .await
}

#[tokio::test]
async fn an_unreadable_state_is_each_examples_own_failure_and_a_retry_succeeds_after_the_repair() {
    require_frameworks();

    let mut ring = StatefulRing::new().await;
    let go_worker = build_go_worker(&ring);

    let mut examples = Vec::from(counters(&go_worker).map(|(name, worker)| (name, worker, RepairCase::counter())));
    examples.push(("seats", "python3 -m uvicorn --port $PORT seats:app", RepairCase::seats()));
    examples.push(("wallet", "python3 -m uvicorn --port $PORT wallet:app", RepairCase::wallet()));

    for (name, worker, case) in examples {
        ring.spawn(name, &format!("--platform {name} --partitions 1 --call-timeout 30s {PATIENT}"), worker);
        ring.settled().await;

        case.check(&ring, name, "a").await;
        ring.cluster.take(name).kill9();
    }

    // The Rust example serves no HTTP, so a sidecar forwards the requests to it.
    ring.spawn("front-of-rust", "--platform counters --worker-timeout 20s", "python3 stateful.py");
    ring.settled().await;
    spawn_rust_counter(&mut ring);

    let key = key_of_rust_counter(&ring).await;
    RepairCase::counter().check(&ring, "front-of-rust", &key).await;
}
