//! Every interface shows the same health verdict.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::common::eventually::eventually;
use super::common::http::Http;
use super::common::ports::free_ports;
use super::fixture::{READY, cli_json, finish, program, run_cli, start_cluster};
use crate::common::cluster::Cluster;

/// Waits until all interfaces agree on a verdict with this status and first reason.
async fn assert_verdict(cluster: &Cluster, status: &str, reason: &str) {
    let get = async |path| Http::new().get(&cluster.nodes[0].url(path).await).await.unwrap();

    eventually(READY, reason, || async {
        let verdicts = [
            get("/v1/overview").await.json(),
            get("/health?scope=ring").await.json(),
            cli_json(cluster, &["status"]).await,
            cli_json(cluster, &["nodes"]).await,
        ]
        .map(|mut body| body["health"].take());

        let is_expected = verdicts[0]["status"] == status && verdicts[0]["reasons"][0] == reason;
        let is_at_rest = !verdicts[0].to_string().contains("moving");
        let all_agree = verdicts.iter().all(|verdict| *verdict == verdicts[0]);
        if is_expected && is_at_rest && all_agree { Ok(()) } else { Err(Value::from_iter(verdicts).to_string()) }
    })
    .await;

    let metrics = String::from_utf8(get("/metrics").await.body.to_vec()).unwrap();
    let current = metrics.lines().filter(|line| line.starts_with("nats_ring_health{") && line.ends_with(" 1"));
    assert_eq!(Vec::from_iter(current), [format!("nats_ring_health{{status=\"{status}\"}} 1")]);

    for command in ["status", "nodes"] {
        run_cli(cluster, &[command]).await.assert_says(&[&format!("cache-platform: {status}")]);
    }

    let serves = status != "unavailable";
    let code = |passes| Some(if passes { 0 } else { 11 });
    assert_eq!(get("/health?scope=ring").await.status, if serves { 200 } else { 503 });
    assert_eq!(cli_json(cluster, &["status"]).await["healthy"], json!(serves));
    assert_eq!(run_cli(cluster, &["status", "--check"]).await.code, code(serves));
    assert_eq!(run_cli(cluster, &["status", "--check", "--strict"]).await.code, code(status == "healthy"));
}

#[tokio::test]
async fn all_interfaces_show_one_verdict_that_names_the_dead_nodes() {
    let cluster = start_cluster().await;
    assert_verdict(&cluster, "healthy", "64 partitions served by 3 nodes").await;

    cluster.nodes[2].kill9();
    assert_verdict(&cluster, "degraded", "b-1 is unreachable").await;

    cluster.nodes[1].kill9();
    assert_verdict(&cluster, "degraded", "a-2 and b-1 are unreachable").await;
    run_cli(&cluster, &["nodes"]).await.assert_says(&["a-2   evicted", "b-1   evicted"]);

    cli_json(&cluster, &["consistency", "quorum"]).await;
    let reason = "64 of 64 partitions have fewer than the 2 in-sync replicas that consistency quorum needs";
    assert_verdict(&cluster, "unavailable", reason).await;

    for command in [["consistency", "eventual"], ["forget", "a-2"], ["forget", "b-1"]] {
        cli_json(&cluster, &command).await;
    }
    assert_verdict(&cluster, "healthy", "64 partitions served by 1 node").await;
}

#[tokio::test]
async fn a_node_without_partitions_reports_that_suspended_owners_have_stopped_serving() {
    let mut cluster = Cluster::start();
    for name in ["a", "b"] {
        cluster.spawn(name, &["--lease", "1s", "--partitions", "1"]).wait_ready(READY).await;
    }

    // JetStream now rejects every heartbeat, as on a full disk.
    let jetstream = async_nats::jetstream::new(async_nats::connect(cluster.server.url()).await.unwrap());
    let mut config = jetstream.get_stream("KV_ring-cache-platform").await.unwrap().cached_info().config.clone();
    config.max_message_size = 1;
    jetstream.update_stream(config).await.unwrap();

    for node in [0, 1] {
        eventually(READY, "the health check fails", || async {
            let answer = cluster.get(node, "/health?scope=ring").await?;
            let is_reported = answer.status == 503 && answer.json()["not_served"] == 1;
            is_reported.then_some(()).ok_or_else(|| answer.text())
        })
        .await;
    }

    let write = cluster.http.post(&cluster.nodes[0].url("/set").await, &json!({ "key": "a", "value": 1 })).await;
    assert_eq!(write.unwrap().status, 503);
}

#[tokio::test]
async fn a_node_that_starts_or_stops_does_not_report_that_nothing_is_served() {
    let mut cluster = start_cluster().await;
    let node = cluster.spawn("late", &[]);
    let url = node.url("/v1/overview").await;
    let deadline = Instant::now() + READY;
    let mut is_stopping = false;

    while node.is_running() {
        assert!(Instant::now() < deadline, "{}", node.log());
        let Ok(answer) = Http::new().get(&url).await else { continue };
        assert!(!answer.text().contains("64 of 64 partitions have no serving owner"), "{}", answer.text());

        if !is_stopping && answer.text().contains("served by 4 nodes") {
            node.sigterm();
            is_stopping = true;
        }
    }
}

#[tokio::test]
async fn status_reports_a_failover_that_finishes_while_it_waits_for_the_frozen_node() {
    let cluster = start_cluster().await;
    cluster.nodes[2].sigstop();

    let status = cli_json(&cluster, &["status", "--timeout", "10s"]).await;
    assert!(status["health"]["reasons"].as_array().unwrap().contains(&json!("b-1 is unreachable")), "{status}");
}

#[tokio::test]
async fn status_waits_only_once_for_a_closed_port() {
    let closed = format!("nats://127.0.0.1:{}", free_ports(1)[0]);
    let started = Instant::now();

    finish(program(&["status", "--nats", &closed]), "").await.assert_failed(3, &["within 5s"]);
    assert!(started.elapsed() < Duration::from_secs(9), "{:?}", started.elapsed());
}
