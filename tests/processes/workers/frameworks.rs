//! Workers that use Flask under gunicorn, FastAPI under uvicorn and Express, at their default settings.
//!
//! `scripts/client_deps.sh` installs the frameworks. The workers are in `apps`.

use std::path::Path;

use futures::future::join_all;
use hyper::Method;
use serde_json::{Value, json};

use super::fixture::{LIMIT, WorkerRing, add, drain, get, settled, shows, until};
use crate::common::cli::root;
use crate::common::eventually::eventually;
use crate::common::http::{Answer, Http};
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;
use crate::common::skip::skip;

/// gunicorn reads `PORT`, and would listen on every interface.
const FLASK: &str = "python3 -m gunicorn --bind 127.0.0.1:$PORT flask_app:app";
const FASTAPI: &str = "python3 -m uvicorn --port $PORT fastapi_app:app";
const EXPRESS: &str = "node express_app.cjs";
const FORM_TYPE: &str = "application/x-www-form-urlencoded";

struct FrameworkRing {
    billing: WorkerRing,
    _server: NatsServer,
}

impl FrameworkRing {
    async fn new() -> Self {
        let server = NatsServer::start();
        Self { billing: WorkerRing::new(server.url()).await, _server: server }
    }

    /// Starts a sidecar with its worker, and waits until it is ready.
    async fn sidecar(&self, name: &str, flags: &str, worker: &str) -> NodeProcess {
        let node = self.spawn(name, flags, worker);
        node.wait_ready(LIMIT).await;
        node
    }

    fn spawn(&self, name: &str, flags: &str, worker: &str) -> NodeProcess {
        let clients = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("clients");
        if !clients.join("frameworks").is_dir() || !clients.join("express").is_dir() {
            skip("Flask, FastAPI and Express");
        }

        let port = free_ports(1)[0].to_string();
        let worker = worker.replace("$PORT", &port);
        let arguments =
            format!("sidecar --node {name} --worker http://127.0.0.1:{port} --lease 20s {flags} -- {worker}");
        let mut command = self.billing.command(&arguments);

        command.current_dir(root().join("tests/processes/workers/apps"));
        command.env("PYTHONPATH", clients.join("frameworks")).env("PYTHONDONTWRITEBYTECODE", "1");
        command.env("NODE_PATH", clients.join("express/node_modules"));

        NodeProcess::spawn_command(name, command)
    }

    /// A sidecar that owns the ring's only partition.
    async fn owner(&self, flags: &str, worker: &str) -> NodeProcess {
        let node = self.sidecar("w1", &format!("--partitions 1 {flags}"), worker).await;

        settled(&[&node]).await;
        node
    }

    async fn request(&self, subject: &str, content_type: Option<&str>, body: &str) -> async_nats::Message {
        let mut headers = async_nats::HeaderMap::new();
        content_type.into_iter().for_each(|value| headers.insert("Content-Type", value));

        let subject = format!("billing.{subject}");
        self.billing.client.request_with_headers(subject, headers, body.to_owned().into()).await.unwrap()
    }
}

fn header<'a>(message: &'a async_nats::Message, name: &str) -> Option<&'a str> {
    Some(message.headers.as_ref()?.get(name)?.as_str())
}

async fn post(node: &NodeProcess, operation: &str, content_type: &str, body: &str) -> Answer {
    let url = node.url(&format!("/v1/call/{operation}")).await;
    let headers = [("content-type", content_type)];

    Http::with_limit(LIMIT).request_with(Method::POST, &url, &headers, Some(body.to_owned().into())).await.unwrap()
}

async fn call(node: &NodeProcess, operation: &str, body: Value) -> Answer {
    post(node, operation, "application/json", &body.to_string()).await
}

/// Waits until the worker responds again.
async fn count(node: &NodeProcess, key: &str) -> Value {
    eventually(LIMIT, "a call succeeds", || async {
        let response = add(node, key, 0).await;
        if response.status == 200 { Ok(response.json()["count"].clone()) } else { Err(response.text()) }
    })
    .await
}

#[track_caller]
fn assert_error(response: &Answer, code: &str, text: &str) {
    let error = &response.json()["error"];
    assert!(error["code"] == code && error["message"].as_str().unwrap().contains(text), "{error}");
}

async fn assert_json_calls_and_state_arrive(worker: &str) {
    let ring = FrameworkRing::new().await;
    let keys = Vec::from_iter((0..20).map(|number| format!("k{number}")));
    let first = ring.sidecar("w1", "--partitions 4", worker).await;

    settled(&[&first]).await;
    for key in &keys {
        let body = json!({ "key": key, "by": 1 }).to_string();
        assert_eq!(add(&first, key, 1).await.json(), json!({ "count": 1 }));
        assert_eq!(post(&first, "add", FORM_TYPE, &body).await.json(), json!({ "count": 2 }));

        let response = ring.request("add", None, &body).await;
        assert_eq!(String::from_utf8_lossy(&response.payload).trim(), r#"{"count":3}"#);
        assert!(header(&response, "Content-Type").unwrap().starts_with("application/json"));
    }

    let second = ring.sidecar("w2", "--partitions 4", worker).await;
    settled(&[&first, &second]).await;
    drain(&first).await;

    for key in &keys {
        assert_eq!(add(&second, key, 0).await.json(), json!({ "count": 3 }));
    }
}

#[tokio::test]
async fn flask_gets_json_in_calls_and_restores() {
    assert_json_calls_and_state_arrive(FLASK).await;
}

#[tokio::test]
async fn fastapi_gets_json_in_calls_and_restores() {
    assert_json_calls_and_state_arrive(FASTAPI).await;
}

#[tokio::test]
async fn express_gets_json_in_calls_and_restores() {
    assert_json_calls_and_state_arrive(EXPRESS).await;
}

#[tokio::test]
async fn content_types_and_encodings_are_kept_through_any_node() {
    let ring = FrameworkRing::new().await;
    let owner = ring.owner("", FLASK).await;
    let other = ring.sidecar("w2", "--partitions 1", FLASK).await;

    for (content_type, body) in [("text/csv; charset=utf-8", "a,b"), ("text/plain", "12"), (FORM_TYPE, "a=1")] {
        for node in [&owner, &other] {
            let response = post(node, "echo?key=k", content_type, body).await;
            assert_eq!((response.header("content-type"), &*response.text()), (content_type, body));
        }

        // NATS picks a node at random.
        for _ in 0..10 {
            let response = ring.request("key.echo.k", Some(content_type), body).await;
            assert_eq!((header(&response, "Content-Type"), &*response.payload), (Some(content_type), body.as_bytes()));
        }
    }

    let zipped = call(&other, "zipped?key=k", json!({})).await;
    assert_eq!(zipped.header("content-encoding"), "gzip");
    assert!(zipped.text().contains("identity"), "the worker is asked not to compress");
    shows(&owner, "/metrics", r#"requests_total{operation="echo",outcome="ok"} 36"#).await;
}

#[tokio::test]
async fn a_restore_over_the_body_limit_of_express_is_reported_and_loses_nothing() {
    let ring = FrameworkRing::new().await;
    let owner = ring.owner("", EXPRESS).await;
    let other = ring.sidecar("w2", "--partitions 1", EXPRESS).await;
    let key = |number: usize| format!("{number:0>1000}");

    for number in 0..110 {
        assert_eq!(add(&owner, &key(number), 1).await.status, 200);
    }

    ring.billing.run("move 0 w2", 0).await;
    other.wait_log("raise the worker's limit for request bodies above 110551 bytes", LIMIT).await;
    assert_eq!(count(&other, &key(0)).await, 1);
}

#[tokio::test]
async fn express_accepts_the_grants_of_many_partitions() {
    let ring = FrameworkRing::new().await;
    let node = ring.sidecar("w1", "--partitions 1024", EXPRESS).await;

    settled(&[&node]).await;
    assert!(!node.log().contains("413 and"), "{}", node.log());
}

#[tokio::test]
async fn a_burst_that_queues_up_in_gunicorn_costs_no_state() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("", &format!("{FLASK} --threads 4")).await;
    add(&node, "k", 7).await;

    let slow_call = |number| call(&node, "add", json!({ "key": format!("k{number}"), "by": 1, "seconds": 0.8 }));
    let responses = join_all((0..120).map(slow_call)).await;

    assert!(responses.iter().any(|response| response.status == 200));
    assert_eq!(count(&node, "k").await, 7);
    assert!(!node.log().contains("worker failed"), "{}", node.log());
}

/// The health check shares FastAPI's 40 threads, and the calls time out before any of them ends.
#[tokio::test]
async fn a_burst_that_queues_up_in_fastapi_costs_no_state() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("--call-timeout 4s --max-calls 200", FASTAPI).await;
    add(&node, "k", 7).await;

    join_all((0..160).map(|number| call(&node, "block", json!({ "key": format!("k{number}") })))).await;

    assert_eq!(count(&node, "k").await, 7);
    assert!(!node.log().contains("worker failed"), "{}", node.log());
}

#[tokio::test]
async fn a_call_that_blocks_node_costs_no_state() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("", EXPRESS).await;

    add(&node, "k", 7).await;
    call(&node, "add", json!({ "key": "other", "by": 1, "blockSeconds": 6 })).await;
    assert_eq!(count(&node, "k").await, 7);
}

#[tokio::test]
async fn a_worker_that_a_call_blocks_for_good_is_replaced_despite_further_calls() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("--call-timeout 2s", EXPRESS).await;

    add(&node, "k", 7).await;
    call(&node, "add", json!({ "key": "other", "by": 1, "blockSeconds": 3600 })).await;
    assert_eq!(count(&node, "k").await, 0);
    assert!(node.log().contains("failed its health checks for 5s"), "{}", node.log());
}

#[tokio::test]
async fn a_preloaded_worker_that_gunicorn_recycles_is_restarted() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("", &format!("{FLASK} --preload --max-requests 150")).await;

    eventually(LIMIT, "the process is recycled", || async {
        let responses = join_all((0..10).map(|_| add(&node, "k", 1))).await;
        responses.iter().any(|response| response.text().contains("unknown partition")).then_some(()).ok_or("not yet")
    })
    .await;

    assert_eq!(count(&node, "k").await, 0);
    assert!(node.log().contains("do not use --preload"), "{}", node.log());
}

#[tokio::test]
async fn a_slow_key_leaves_slots_for_other_keys() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("--call-timeout 80s", EXPRESS).await;
    let slow_calls = join_all((0..200).map(|_| call(&node, "add", json!({ "key": "slow", "by": 1, "seconds": 600 }))));

    let other_call = async {
        until("the slow key has its share", || node.log().matches("waiting for slow").count() >= 32).await;
        assert_eq!(add(&node, "other", 1).await.json(), json!({ "count": 1 }));
    };

    tokio::select! {
        _ = slow_calls => panic!("the slow calls ended first"),
        () = other_call => {}
    }

    assert_eq!(node.log().matches("waiting for slow").count(), 32);
}

#[tokio::test]
async fn one_call_per_key_makes_read_await_write_exact() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("--calls-per-key 1 --call-timeout 60s", EXPRESS).await;

    join_all((0..200).map(|_| call(&node, "add", json!({ "key": "k", "by": 1, "seconds": 0.001 })))).await;
    assert_eq!(count(&node, "k").await, 200);
}

#[tokio::test]
async fn the_call_timeout_and_the_number_of_calls_are_settings() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("--max-calls 1 --call-timeout 16s", EXPRESS).await;
    let long_call = call(&node, "add", json!({ "key": "long", "by": 1, "seconds": 11 }));

    let rejected_call = async {
        node.wait_log("waiting for long", LIMIT).await;
        let response = ring.request("add", None, r#"{"key":"k","by":1}"#).await;
        assert_eq!(header(&response, "Nats-Service-Error-Code"), Some("429"));
    };

    assert_eq!(tokio::join!(long_call, rejected_call).0.json(), json!({ "count": 1 }));
}

#[tokio::test]
async fn the_responses_of_flask_itself_are_reported_as_such() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("", FLASK).await;

    for (operation, code, text) in [
        ("unrouted", "internal", "404 and an HTML page: Not Found The requested URL"),
        ("unrouted", "internal", "framework, which has no POST route for this path"),
        ("get-only", "internal", "405 and an HTML page: Method Not Allowed"),
        ("crash", "internal", "500 and an HTML page: Internal Server Error"),
        ("moved", "internal", "does not follow this redirect to /elsewhere"),
    ] {
        assert_error(&call(&node, operation, json!({ "key": "k" })).await, code, text);
    }

    assert_error(&post(&node, "add?key=k", "text/csv", "a,b").await, "bad_request", "415 and an HTML page");
    assert_error(&call(&node, "reserve", json!({ "key": "k", "status": 404 })).await, "not_found", r#"{"seat":7}"#);
    assert_eq!(get(&node, "/owner?key=k").await.json()["epoch"], 1);
}

#[tokio::test]
async fn a_validation_error_of_fastapi_names_the_field() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("", FASTAPI).await;

    assert_error(
        &call(&node, "add", json!({ "key": "k" })).await,
        "bad_request",
        r#"422: {"detail":[{"type":"missing""#,
    );
}

#[tokio::test]
async fn the_status_body_and_chosen_headers_can_be_passed_through() {
    let ring = FrameworkRing::new().await;
    let flags = "--pass-status --pass-headers ETag,Location";
    let _owner = ring.owner(flags, FLASK).await;
    let other = ring.sidecar("w2", &format!("--partitions 1 {flags}"), FLASK).await;

    for (status, error_code) in [(201, None), (409, Some("409"))] {
        let body = json!({ "key": "k", "status": status });
        let response = call(&other, "reserve", body.clone()).await;
        assert_eq!((response.status, response.json()), (status, json!({ "seat": 7 })));
        assert_eq!([response.header("etag"), response.header("ring-status")], [r#""v1""#, &status.to_string()]);
        assert!(!response.headers.contains_key("x-private"));

        let response = ring.request("reserve", None, &body.to_string()).await;
        assert_eq!(response.payload, "{\"seat\":7}\n");
        assert_eq!(header(&response, "ETag"), Some(r#""v1""#));
        assert_eq!(header(&response, "Nats-Service-Error-Code"), error_code);
    }

    let moved = call(&other, "moved?key=k", json!({})).await;
    assert_eq!((moved.status, moved.header("location")), (302, "/elsewhere"));
}

#[tokio::test]
async fn an_exception_under_uvicorn_fails_only_its_own_call() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("--worker-timeout 20s", FASTAPI).await;

    for count in 1..=20 {
        assert_error(&call(&node, "fail", json!({ "key": "broken" })).await, "internal", "responded with 500");
        assert_eq!(add(&node, "healthy", 1).await.json(), json!({ "count": count }));
    }
}

#[tokio::test]
async fn only_the_chosen_headers_of_a_caller_reach_the_worker() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("--worker-timeout 20s --forward-headers X-User", FASTAPI).await;
    let headers = [("x-user", "ann; \"admin\""), ("X-Other", "1")];
    let expected = json!(["ann; \"admin\"", null]);

    let url = node.url("/v1/call/user?key=a").await;
    let over_http = Http::with_limit(LIMIT).request_with(Method::POST, &url, &headers, None).await.unwrap();
    assert_eq!(over_http.json(), expected);

    let mut nats_headers = async_nats::HeaderMap::new();
    headers.into_iter().for_each(|(name, value)| nats_headers.insert(name, value));

    let over_nats = ring.billing.client.request_with_headers("billing.key.user.a", nats_headers, "".into()).await;
    assert_eq!(serde_json::from_slice::<Value>(&over_nats.unwrap().payload).unwrap(), expected);
}

#[tokio::test]
async fn a_forwarded_header_may_have_any_letters() {
    let ring = FrameworkRing::new().await;
    let node = ring.owner("--worker-timeout 20s --forward-headers X-User", FASTAPI).await;

    let url = node.url("/v1/call/user?key=a").await;
    let answer = Http::with_limit(LIMIT).request_with(Method::POST, &url, &[("x-user", "José")], None).await.unwrap();

    // FastAPI reads the UTF-8 bytes as Latin-1.
    assert_eq!(answer.json(), json!(["Jos\u{c3}\u{a9}", null]));
}

#[tokio::test]
async fn a_message_that_crashed_the_worker_continues_once_that_is_fixed() {
    let ring = FrameworkRing::new().await;
    let folder = tempfile::tempdir().unwrap();
    let fix = folder.path().join("fixed");
    ring.billing.add_stream("ORDERS", json!({})).await;

    let node = ring.owner("--worker-timeout 20s --consume ORDERS --message-key token:2", FASTAPI).await;
    ring.billing.publish("orders.a", &json!({ "crashes_without": fix }).to_string()).await;
    shows(&node, "/alerts", "times during this message, so it is held").await;

    std::fs::write(fix, "").unwrap();
    eventually(LIMIT, "the message is handled", || async {
        let count = count(&node, "a").await;
        (count == 1).then_some(()).ok_or(count)
    })
    .await;
}

#[tokio::test]
async fn only_the_messages_that_kill_a_gunicorn_process_become_dead_letters() {
    let ring = FrameworkRing::new().await;
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.billing.add_stream("DEAD", json!({})).await;

    for key in 0..12 {
        ring.billing.publish(&format!("orders.k{key}"), if key < 4 { "poison" } else { "healthy" }).await;
    }

    let flags = "--worker-timeout 20s --consume ORDERS --message-key token:2 --dead-letter dead.x --max-attempts 2";
    let worker = "python3 -m gunicorn --preload -w 2 --threads 16 --bind 127.0.0.1:$PORT dying_consumer:app";
    let node = ring.owner(flags, worker).await;

    let outcomes = eventually(LIMIT, "all messages have finished", || async {
        let outcomes = (node.log().matches("handled a healthy").count(), ring.billing.stored_count("DEAD").await);
        if outcomes.0 as u64 + outcomes.1 >= 12 { Ok(outcomes) } else { Err(outcomes) }
    })
    .await;

    assert_eq!(outcomes, (8, 4));
}

#[tokio::test]
async fn a_call_that_kills_a_gunicorn_process_makes_no_dead_letter_of_a_message_beside_it() {
    let ring = FrameworkRing::new().await;
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.billing.add_stream("DEAD", json!({})).await;

    let flags = "--worker-timeout 20s --consume ORDERS --message-key token:2 --dead-letter dead.x --max-attempts 1";
    let worker = "python3 -m gunicorn --preload --threads 4 --bind 127.0.0.1:$PORT dying_consumer:app";
    let node = ring.owner(flags, worker).await;
    ring.billing.publish("orders.a", "healthy").await;

    // The first disconnect can be that of a reused connection, which is not counted anyway.
    for run in 1..=2 {
        let has_run = || node.log().matches("began a healthy").count() >= run || node.log().contains("handled a");
        until("the message is running", has_run).await;

        assert_ne!(post(&node, "exit?key=b", "application/json", "{}").await.status, 200);
    }

    node.wait_log("handled a healthy", LIMIT).await;
    assert_eq!(ring.billing.stored_count("DEAD").await, 0);
}

/// `kind` is `--state` or empty.
async fn assert_only_the_blocking_message_becomes_a_dead_letter(kind: &str, timeout_flag: &str) {
    let ring = FrameworkRing::new().await;
    ring.billing.add_stream("ORDERS", json!({})).await;
    ring.billing.add_stream("DEAD", json!({})).await;

    for key in ["a", "b", "c", "slow"] {
        ring.billing.publish(&format!("orders.{key}"), &json!(key).to_string()).await;
    }

    let consume = "--consume ORDERS --message-key token:2 --dead-letter dead.x --max-attempts 2";
    let storage = if kind.is_empty() { "" } else { "--temporary" };
    let flags = format!("{kind} {timeout_flag} 3s {consume} {storage}");
    let node = ring.owner(flags.trim(), format!("node blocking_consumer.cjs {kind}").trim()).await;

    shows(&node, "/metrics", "consumer_messages_total 3\n").await;
    shows(&node, "/metrics", "consumer_dead_letters_total 1\n").await;
}

#[tokio::test]
async fn a_message_that_blocks_the_worker_makes_no_dead_letters_of_others() {
    assert_only_the_blocking_message_becomes_a_dead_letter("", "--message-timeout").await;
}

#[tokio::test]
async fn a_message_that_blocks_a_stateful_worker_makes_no_dead_letters_of_others() {
    assert_only_the_blocking_message_becomes_a_dead_letter("--state", "--call-timeout").await;
}

#[tokio::test]
async fn a_worker_that_listens_on_all_interfaces_is_refused_unless_a_flag_allows_it() {
    let ring = FrameworkRing::new().await;
    let worker = "python3 -m gunicorn flask_app:app";

    let refused = ring.spawn("w1", "", worker);
    assert_eq!(refused.wait_exit(LIMIT).await, Some(2));
    assert!(refused.log().contains("gunicorn --bind 127.0.0.1:"), "{}", refused.log());

    ring.sidecar("w1", "--unprotected", worker).await;
}
