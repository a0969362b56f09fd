//! The contract between a sidecar and its worker, including workers that fail.

use std::net::TcpStream;

use hyper::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::fake_worker::{FakeWorker, Fault};
use super::fixture::{LIMIT, WorkerRing, add, drain, get, settled, shows, until};
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::{Http, query};
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;

const TRACE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
/// With this lease, a takeover within the tests' deadlines cannot come from its expiry.
const ONE_PARTITION: &str = "--partitions 1 --lease 60s";

/// A ring whose only partition has a count of 7, and belongs to the first of two sidecars.
struct SidecarPair {
    cluster: Cluster,
    workers: [FakeWorker; 2],
    billing: WorkerRing,
}

impl SidecarPair {
    async fn start(flags: &str) -> Self {
        let server = NatsServer::start();
        let billing = WorkerRing::new(server.url()).await;
        let flags = format!("{ONE_PARTITION} {flags}");
        let workers = [FakeWorker::start().await, FakeWorker::start().await];
        let first = billing.sidecar("w1", &workers[0].url, &flags);

        settled(&[&first]).await;
        let second = billing.sidecar("w2", &workers[1].url, &flags);
        second.wait_ready(LIMIT).await;
        assert_eq!(add(&second, "k", 7).await.json(), json!({ "count": 7 }));

        Self { cluster: Cluster::new(server, [first, second]), workers, billing }
    }

    async fn count(&self) -> Value {
        add(&self.cluster.nodes[1], "k", 0).await.json()["count"].clone()
    }
}

async fn is_current(node: &NodeProcess, grant: &Value) -> bool {
    let path = format!("/v1/grant?partition={}&token={}", grant["partition"], query(grant["token"].as_str().unwrap()));
    get(node, &path).await.json()["current"].as_bool().unwrap()
}

fn paths(worker: &FakeWorker) -> Vec<String> {
    worker.log.lock().unwrap().iter().map(|request| request.path.clone()).filter(|path| path != "/call/add").collect()
}

#[tokio::test]
async fn a_handoff_calls_the_hooks_in_order_and_moves_the_grant() {
    let pair = SidecarPair::start("").await;
    let [old, new] = &pair.workers;
    let grant = pair.workers[0].grants().remove(0);
    assert!(is_current(&pair.cluster.nodes[0], &grant).await && !is_current(&pair.cluster.nodes[1], &grant).await);

    pair.billing.run("move 0 w2", 0).await;
    until("the old owner discards", || paths(old).len() == 4).await;
    assert_eq!(paths(old), ["/own", "/release", "/snapshot", "/discard"]);
    assert_eq!(paths(new), ["/restore", "/own"]);

    let released = json!({ "reason": "handoff", "grants": [{ "partition": 0, "epoch": 1, "token": grant["token"] }] });
    assert_eq!(old.received("/release")[0].json(), released);
    assert!(
        !is_current(&pair.cluster.nodes[0], &grant).await && is_current(&pair.cluster.nodes[1], &new.grants()[0]).await
    );
    assert_eq!(get(&pair.cluster.nodes[0], "/owner?key=k").await.json()["owner"], "w2");
    assert_eq!(pair.count().await, 7);
}

#[tokio::test]
async fn a_call_carries_its_key_grant_and_trace_and_is_counted() {
    let pair = SidecarPair::start("").await;
    let url = pair.cluster.nodes[1].url("/v1/call/add?key=%C3%A9%20%25+/").await;
    let post = async |header| {
        Http::new().request_with(Method::POST, &url, &[header], Some(r#"{"by":1}"#.into())).await.unwrap()
    };

    assert_eq!(post(("idempotency-key", "a")).await.status, 400);
    assert_eq!(post(("origin", "http://other.example")).await.status, 403);
    assert_eq!(post(("traceparent", TRACE)).await.json()["count"], 8);

    let headers = pair.workers[0].received("/call/add").remove(1).headers;
    assert_eq!(
        [&headers["ring-key"], &headers["ring-epoch"], &headers["traceparent"]],
        ["%C3%A9%20%25%20%2F", "1", TRACE]
    );
    assert_eq!(pair.workers[0].grants()[0]["token"], headers["ring-token"]);

    shows(&pair.cluster.nodes[0], "/metrics", r#"requests_total{operation="add",outcome="ok"} 2"#).await;
    assert!(pair.billing.run("status --check", 0).await.contains("1 per partition;"));
}

#[tokio::test]
async fn an_instant_restart_gives_no_wrong_count_and_leads_to_own_at_a_new_epoch() {
    let pair = SidecarPair::start("").await;
    let node = &pair.cluster.nodes[0];
    let worker = &pair.workers[0];

    drain(&pair.cluster.nodes[1]).await;

    for restart in 1..=3 {
        worker.state().instance += 1;
        worker.state().counts.clear();

        // The last restart is noticed by a health check alone.
        if restart < 3 {
            let response = add(node, "k", 1).await;
            assert!(response.status != 200 || worker.grants().len() > restart, "served before own: {response:?}");
        }

        until("own is called again", || worker.grants().len() > restart).await;
        let grant = &worker.grants()[restart];
        assert_eq!((&grant["epoch"], &grant["fresh"]), (&json!(restart + 1), &json!(true)));
        assert!(!is_current(node, &worker.grants()[restart - 1]).await);
        assert_eq!(add(node, "k", 1).await.status, 200);
    }

    assert_eq!(paths(worker), ["/own"; 4]);
}

#[tokio::test]
async fn a_hung_worker_loses_its_partitions_at_once_and_is_told_when_it_recovers() {
    let pair = SidecarPair::start("").await;
    pair.workers[0].state().faults.insert("/health", Fault::Hang);
    shows(&pair.cluster.nodes[0], "/ready", "withdrawn: the worker failed its health checks for 3s: no response").await;
    shows(&pair.cluster.nodes[1], "/alerts", "service-down").await;
    assert_eq!(
        add(&pair.cluster.nodes[0], "k", 1).await.json()["count"],
        1,
        "the withdrawn node forwards to the new owner"
    );

    pair.workers[0].state().faults.clear();
    pair.cluster.nodes[0].wait_ready(LIMIT).await;
    assert_eq!(paths(&pair.workers[0])[..3], ["/own", "/release", "/discard"]);
    assert_eq!(pair.workers[0].received("/release")[0].json()["reason"], "lost");

    drain(&pair.cluster.nodes[1]).await;
    assert_eq!(add(&pair.cluster.nodes[0], "k", 1).await.json()["count"], 2);
}

#[tokio::test]
async fn a_withdrawn_sidecar_exits_on_sigterm() {
    let pair = SidecarPair::start("").await;
    pair.workers[0].state().faults.insert("/health", Fault::Status(500));
    until("the other worker takes over", || pair.workers[1].grants().len() == 1).await;
    drain(&pair.cluster.nodes[0]).await;
}

#[tokio::test]
async fn bad_responses_to_calls_become_clear_errors_and_keep_the_state() {
    let pair = SidecarPair::start("").await;
    for (fault, code, text) in [
        (Fault::Status(422), "bad_request", "responded with 422: broken  worker"),
        (Fault::Status(503), "unavailable", "responded with 503"),
        (Fault::Status(302), "internal", "responded with 302"),
        (Fault::NoInstance, "unknown", "no Ring-Instance header"),
        (Fault::Oversized, "unknown", "over the limit of 786432 bytes"),
    ] {
        pair.workers[0].state().faults.insert("/call/add", fault);
        let error = add(&pair.cluster.nodes[1], "k", 1).await.json()["error"].clone();
        assert!(error["code"] == code && error["message"].as_str().unwrap().contains(text), "{fault:?}: {error}");
    }

    pair.workers[0].state().faults.clear();
    assert_eq!(pair.count().await, 7);
}

#[tokio::test]
async fn bad_responses_to_hooks_delay_a_drain_and_lose_nothing() {
    for (worker, path, fault, logged) in [
        (0, "/snapshot", Fault::Status(404), "POST /snapshot: the worker responded with 404"),
        (0, "/snapshot", Fault::NoInstance, "no Ring-Instance header"),
        (0, "/snapshot", Fault::Hang, "did not respond to POST /snapshot within 2s"),
        (0, "/release", Fault::Status(500), "POST /release: the worker responded with 500"),
        (1, "/restore", Fault::Status(500), "POST /restore: the worker responded with 500"),
        // The only successor leaves the ring for a while.
        (1, "/restore", Fault::Hang, "worker failed"),
        (1, "/own", Fault::Status(500), "POST /own: the worker responded with 500"),
    ] {
        let pair = SidecarPair::start("--hook-timeout 2s").await;
        pair.workers[worker].state().faults.insert(path, fault);
        pair.cluster.nodes[0].sigterm();
        pair.cluster.nodes[worker].wait_log(logged, LIMIT).await;
        pair.workers[worker].state().faults.clear();
        assert_eq!(pair.cluster.nodes[0].wait_exit(LIMIT).await, Some(0));
        assert_eq!(pair.count().await, 7, "{path} {fault:?}");
    }
}

#[tokio::test]
async fn the_old_owner_resumes_when_the_new_one_hangs_in_restore() {
    let pair = SidecarPair::start("--hook-timeout 2s").await;
    pair.workers[1].state().faults.insert("/restore", Fault::Hang);
    pair.billing.run("move 0 w2", 0).await;
    pair.cluster.nodes[1].wait_log("worker failed", LIMIT).await;
    pair.workers[1].state().faults.clear();
    until("the move succeeds", || pair.workers[1].grants().len() == 1).await;
    assert_eq!(pair.count().await, 7);
}

#[tokio::test]
async fn a_supervised_worker_is_restarted_and_does_not_outlive_a_killed_sidecar() {
    let server = NatsServer::start();
    let port = free_ports(1)[0];
    let flags = format!("{ONE_PARTITION} -- python3 counter.py");
    let node = WorkerRing::new(server.url()).await.sidecar("w1", &format!("http://127.0.0.1:{port}"), &flags);

    for (epoch, signal) in [(1, Some(Signal::KILL)), (2, Some(Signal::STOP)), (3, None)] {
        shows(&node, "/owner?key=k", &format!(r#""epoch":{epoch}"#)).await;
        assert_eq!(add(&node, "k", 1).await.json()["count"], 1);

        let pid = node.log().rsplit_once("pid=").unwrap().1.split_whitespace().next().unwrap().parse().unwrap();
        signal.into_iter().for_each(|signal| kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap());
    }

    node.kill9();
    until("the worker has exited", || TcpStream::connect(("127.0.0.1", port)).is_err()).await;
}

#[tokio::test]
async fn bad_settings_are_rejected_with_their_cause() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;
    let anonymous = FakeWorker::start().await;

    anonymous.state().faults.insert("/health", Fault::NoInstance);
    let cache = NodeProcess::spawn("cache", &server.url(), &["--partitions", "1"]);
    cache.wait_ready(LIMIT).await;
    billing.add_orders(64, json!({})).await;

    let good = &worker.url;
    let absent = &format!("http://127.0.0.1:{}", free_ports(1)[0]);
    for (url, flags, code, text) in [
        (&"9000".to_owned(), "", 2, "expected a URL such as"),
        (good, "--memory 1GiB", 2, "--memory applies only to cache nodes"),
        (good, "--data-dir data", 2, "only to cache nodes and to sidecars with --state: add --state"),
        (good, "--worker-timeout 0s", 2, "from 1s to 1h"),
        (good, "--max-calls 0", 2, "from 1 to 10000"),
        (good, "--calls-per-key 0", 2, "from 1 to 10000"),
        (good, "--pass-headers ETag,Content-Length", 2, "sets Content-Length itself"),
        (good, "--forward-headers Ring-Token", 2, "sets Ring-Token itself"),
        (good, "--pass-headers a:b", 2, "expected header names"),
        (good, "--dead-letter dead", 2, "--consume"),
        (good, "--platform cache-platform", 7, "is a cache"),
        (good, "-- true", 2, "another process listens at"),
        (&anonymous.url, "", 2, "no Ring-Instance header; add it, or use --state"),
        (absent, "--wait 3s", 9, "cannot connect to the worker"),
        (absent, "-- ./missing", 2, "cannot start the worker './missing'"),
        (absent, "-- false", 9, "the worker exited (exit status: 1)"),
        (good, "--consume ORDERS --concurrency 0", 2, "invalid concurrency"),
        (good, "--consume ORDERS --key-hash xxh3", 2, "use --key-hash nats"),
        (good, "--consume ORDERS --dead-letter dead", 2, "nats stream add DEAD --subjects dead --max-bytes "),
        (good, "--consume ORDERS --dead-letter orders.dead", 2, "which this ring consumes"),
        (good, "--consume ORDERS --platform orders", 3, "ORDERS"),
        (good, "--consume A.B", 2, "not a stream name"),
        (good, "--consume MISSING", 2, "there is no stream MISSING"),
    ] {
        let output = billing.run(&format!("sidecar --worker {url} {flags}"), code).await;
        assert!(output.lines().last().unwrap().contains(text), "{flags}: {output}");
    }

    assert!(paths(&worker).is_empty());
    assert_eq!(billing.api("STREAM.INFO.ORDERS", Value::Null).await["state"]["messages"], 0);
}

#[tokio::test]
async fn a_blocked_key_shows_in_status_metrics_and_alerts() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;
    billing.add_orders(1, json!({})).await;
    worker.state().faults.insert("/message", Fault::Status(500));
    let node = billing.sidecar("w1", &worker.url, &format!("{ONE_PARTITION} --consume ORDERS --lag-alert 2"));
    billing.publish_numbers(1, 0..3).await;
    shows(&node, "/alerts", "partition 0 of stream ORDERS is 3 messages behind").await;
    shows(&node, "/alerts", "partition 0: message 1 of key 'k0': the worker responded with 500").await;
    shows(&node, "/metrics", r#"nats_ring_consumer_lag_messages{partition="0"} 3"#).await;
    let status = billing.run("status", 0).await;
    assert!(status.contains("ORDERS, lag 3, blocked keys: 1") && status.contains("partition 0: lag 3"), "{status}");
    let headers = worker.received("/message").remove(1).headers;
    assert_eq!(
        [&headers["ring-subject"], &headers["ring-sequence"], &headers["ring-attempt"]],
        ["orders.k0", "1", "2"]
    );
    assert!(humantime::parse_rfc3339(&headers["ring-timestamp"]).unwrap().elapsed().unwrap() < 10 * LIMIT);
    assert!(headers["ring-headers"].starts_with("Nats-Msg-Id="));
    worker.state().faults.clear();
    shows(&node, "/metrics", "nats_ring_consumer_messages_total 3").await;

    let other = FakeWorker::start().await;
    let _other = billing.sidecar("w2", &other.url, &format!("{ONE_PARTITION} --key-hash nats"));
    shows(&node, "/alerts", "w2 is in the ring but does not consume stream ORDERS").await;
}

#[tokio::test]
async fn a_busy_worker_whose_health_checks_are_late_keeps_its_partitions() {
    let pair = SidecarPair::start("").await;
    pair.workers[0].state().faults.insert("/health", Fault::Hang);

    // Twice the worker timeout.
    for _ in 0..60 {
        assert_eq!(pair.count().await, 7);
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn a_worker_that_fails_during_its_drain_fails_the_drain() {
    let pair = SidecarPair::start("--hook-timeout 2s").await;
    pair.workers[0].state().faults.insert("/release", Fault::Hang);
    pair.cluster.nodes[0].sigterm();
    assert_eq!(pair.cluster.nodes[0].wait_exit(LIMIT).await, Some(8));
}

#[tokio::test]
async fn only_the_message_that_keeps_killing_the_worker_is_dead_lettered() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;

    billing.add_orders(1, json!({})).await;
    billing.add_stream("DEAD", json!({})).await;
    worker.state().message_ms = 50;

    let flags = format!(
        "{ONE_PARTITION} --consume ORDERS --dead-letter dead.x --max-attempts 1 --message-timeout 2s --worker-timeout 6s"
    );

    let node = billing.sidecar("w1", &worker.url, &flags);
    settled(&[&node]).await;

    // First, the messages time out on a frozen worker.
    worker.state().faults.extend([("/health", Fault::Hang), ("/message", Fault::Hang)]);
    billing.publish_numbers(5, 0..1).await;
    node.wait_log("worker failed", LIMIT).await;
    billing.publish("orders.bad", "fatal").await;
    billing.publish_numbers(20, 1..4).await;
    worker.state().faults.clear();
    shows(&node, "/metrics", "consumer_dead_letters_total 1\n").await;
    shows(&node, "/metrics", r#"consumer_lag_messages{partition="0"} 0"#).await;

    let dead = billing.jetstream.get_stream("DEAD").await.unwrap();
    assert_eq!(
        (dead.cached_info().state.messages, dead.get_raw_message(1).await.unwrap().payload),
        (1, "fatal".into())
    );

    // The crash of a batch counts against no message.
    let was_batched = worker
        .received("/messages")
        .iter()
        .any(|batch| batch.body.contains("orders.bad") && batch.json()[1].is_object());
    assert_eq!(worker.state().instance, 3 + u32::from(was_batched));
}

#[tokio::test]
async fn waiting_for_a_move_fails_if_the_target_cannot_start_the_partition() {
    let pair = SidecarPair::start("").await;
    pair.workers[1].state().faults.insert("/restore", Fault::Status(500));
    pair.billing.run("move 0 w2 --wait 20s", 14).await;
    assert_eq!(pair.count().await, 7);
}

#[tokio::test]
async fn every_sidecar_reports_an_unavailable_ring_when_all_workers_are_down() {
    let pair = SidecarPair::start("").await;
    pair.workers[0].state().faults.insert("/health", Fault::Status(500));
    until("the other worker takes over", || pair.workers[1].grants().len() == 1).await;
    shows(&pair.cluster.nodes[0], "/health?scope=ring", r#""status":"ok""#).await;
    pair.workers[1].state().faults.insert("/health", Fault::Status(500));

    for node in pair.cluster.nodes.iter().rev() {
        shows(node, "/health?scope=ring", "1 of 1 partitions have no serving owner").await;
    }
}

#[tokio::test]
async fn a_discard_that_did_not_run_is_repeated_when_the_worker_recovers() {
    let pair = SidecarPair::start("").await;
    pair.workers[0].state().faults.insert("/discard", Fault::Status(503));
    pair.billing.run("move 0 w2", 0).await;
    pair.cluster.nodes[0].wait_log("could not discard", LIMIT).await;
    pair.workers[0].state().faults.insert("/health", Fault::Status(503));
    shows(&pair.cluster.nodes[0], "/ready", "withdrawn").await;
    pair.workers[0].state().faults.clear();
    until("the discard is repeated", || pair.workers[0].received("/discard").len() == 2).await;
}

#[tokio::test]
async fn a_snapshot_is_restored_with_its_content_type() {
    for (flags, call_type, restore_type) in [
        ("", "application/json", "text/plain; charset=utf-8"),
        ("--content-types false", "application/octet-stream", "application/octet-stream"),
    ] {
        let pair = SidecarPair::start(flags).await;
        pair.billing.run("move 0 w2 --wait 60s", 0).await;
        assert_eq!(pair.count().await, 7);

        assert_eq!(pair.workers[0].received("/call/add")[0].headers["content-type"], call_type);
        assert_eq!(pair.workers[1].received("/restore")[0].headers["content-type"], restore_type);
    }
}

#[tokio::test]
async fn a_message_has_its_own_content_type_or_that_of_its_body() {
    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let worker = FakeWorker::start().await;
    let mut headers = async_nats::HeaderMap::new();

    headers.insert("Content-Type", "text/csv");
    billing.add_orders(1, json!({})).await;
    billing.publish("orders.k", "{}").await;
    billing.publish("orders.k", "a,b").await;
    billing.jetstream.publish_with_headers("orders.k", headers, "a,b".into()).await.unwrap().await.unwrap();

    let _node = billing.sidecar("w1", &worker.url, &format!("{ONE_PARTITION} --consume ORDERS"));
    until("all are handled", || worker.received("/message").len() == 3).await;

    let types = Vec::from_iter(worker.received("/message").iter().map(|sent| sent.headers["content-type"].clone()));
    assert_eq!(types, ["application/json", "application/octet-stream", "text/csv"]);
}

#[tokio::test]
async fn a_worker_that_rejects_every_call_but_has_its_state_keeps_it_and_is_not_ready() {
    let pair = SidecarPair::start("").await;
    let node = &pair.cluster.nodes[0];
    pair.workers[0].state().faults.insert("/call/add", Fault::Status(503));

    eventually(LIMIT, "the rejections are reported", || async {
        add(node, "k", 1).await;
        let ready = get(node, "/ready").await;
        (ready.status == 503 && ready.text().contains("responds to every request with 503"))
            .then_some(())
            .ok_or("ready")
    })
    .await;

    until("the state is checked", || pair.workers[0].received("/snapshot").len() == 1).await;
    pair.workers[0].state().faults.clear();
    assert_eq!(pair.count().await, 7);
    assert_eq!(get(node, "/ready").await.status, 200);
}
