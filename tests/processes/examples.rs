//! Runs the examples as their headers describe, against a real server, and checks their output.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

use crate::common;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use common::eventually::eventually;
use common::http::Http;
use common::nats_server::NatsServer;
use common::node::NodeProcess;
use rustix::process::{Pid, Signal, kill_process};

const LIMIT: Duration = Duration::from_secs(90);

/// The path of an example binary, which cargo builds along with the tests.
fn program(name: &str) -> PathBuf {
    let built = common::cli::example(name);
    assert!(built.is_file(), "{} is not there: cargo build --example {name}", built.display());

    built
}

fn spawn(name: &str, server: &NatsServer, more: &[&str]) -> NodeProcess {
    let mut command = Command::new(program(name));
    command.arg(server.url()).args(more).env_remove("RUST_LOG");
    NodeProcess::spawn_command(name, command)
}

/// Runs an example to completion, asserts success, and returns its output once that contains `last`.
async fn run(name: &str, server: &NatsServer, last: &str) -> String {
    let example = spawn(name, server, &[]);
    assert_eq!(example.wait_exit(LIMIT).await, Some(0), "{name}:\n{}", example.log());

    example.wait_log(last, LIMIT).await;
    example.log()
}

fn assert_shows(output: &str, expected: &[&str]) {
    for text in expected {
        assert!(output.contains(text), "{text:?} is not in:\n{output}");
    }
}

#[tokio::test]
async fn counter_counts_every_increment_through_a_join_and_a_leave() {
    let server = NatsServer::start();
    let counted = "3300 increments acknowledged, 3300 counted";
    let output = run("counter", &server, counted).await;
    assert_shows(&output, &["300 increments from node-1", "node-3 joined, node-1 left; "]);

    // State left by the first run must not break a second run.
    run("counter", &server, counted).await;
}

#[tokio::test]
async fn three_nodes_embedded_finds_every_key_after_one_node_has_left() {
    let server = NatsServer::start();
    let output = run("three_nodes_embedded", &server, "500 of 500 keys found").await;
    assert_shows(&output, &["partitions: node-1 2", ", node-2 2", ", node-3 2", "500 keys set through node-1"]);
    assert_shows(&output, &["node-2 has left; partitions: node-1 32, node-3 32"]);
}

#[tokio::test]
async fn write_behind_reads_a_row_once_and_has_all_increments_written_by_its_end() {
    run("write_behind", &NatsServer::start(), "the database has 600 after 1 query").await;
}

#[tokio::test]
async fn sharded_worker_runs_each_job_once_and_at_both_nodes() {
    let server = NatsServer::start();
    let output = run("sharded_worker", &server, "600 jobs, each once: ").await;
    assert_shows(&output, &["node-1 has left", "each once: node-1 ran ", ", node-2 ran "]);
}

#[tokio::test]
async fn the_leaders_job_moves_with_a_higher_token_after_a_stop_a_freeze_and_a_crash() {
    let server = NatsServer::start();
    let mut nodes = Vec::from_iter(["a", "b", "c", "d"].map(|name| spawn("leader", &server, &[name])));

    for node in &nodes {
        node.wait_log("joined the ring", LIMIT).await;
    }

    let epochs_of = |node: &NodeProcess| {
        let log = node.log();
        let tokens = log.lines().filter_map(|line| line.strip_prefix("job ran at epoch ")?.split(' ').next());

        BTreeSet::<u64>::from_iter(tokens.map(|epoch| epoch.parse().unwrap()))
    };

    let mut former_leaders = Vec::new();
    let mut newest_epoch = 0;

    for signal in [Signal::TERM, Signal::STOP, Signal::KILL, Signal::TERM] {
        let (epoch, position) = eventually(LIMIT, "a node runs the job with a newer token", || async {
            let leads =
                |node: &NodeProcess| node.log().lines().last().is_some_and(|line| !line.starts_with("no longer"));
            let leaders = nodes.iter().enumerate().filter(|(_, node)| leads(node));
            let newest = leaders.filter_map(|(position, node)| Some((epochs_of(node).pop_last()?, position))).max();

            newest.filter(|(epoch, _)| *epoch > newest_epoch).ok_or(newest)
        })
        .await;

        let leader = nodes.remove(position);
        leader.signal(signal);

        former_leaders.push(leader);
        newest_epoch = epoch;
    }

    let epochs = Vec::from_iter(former_leaders.iter().flat_map(epochs_of));
    assert_eq!(epochs.len(), BTreeSet::from_iter(&epochs).len(), "two nodes shared a token: {epochs:?}");

    assert_eq!(former_leaders[0].wait_exit(LIMIT).await, Some(0));
    former_leaders[0].wait_log("no longer the leader: Handoff", LIMIT).await;
}

#[tokio::test]
async fn external_store_shows_the_stale_write_that_the_database_refused() {
    let server = NatsServer::start();
    let output = run("external_store", &server, "the balance is 200").await;
    assert_shows(&output, &["node-1: balance 100 at epoch ", ": written", "node-1 froze", "outcome unknown"]);
    assert_shows(&output, &["node-2 took over: balance 200 at epoch ", "node-1 resumed: balance 50 at epoch "]);
    assert_shows(&output, &[": REJECTED by the store"]);
}

#[tokio::test]
async fn client_starts_a_node_only_where_nobody_serves_the_ring() {
    let server = NatsServer::start();
    let alone = run("client", &server, "example-node has \"value of user:3\"").await;
    assert_shows(&alone, &["there is no ring 'cache-platform'", "started a node"]);
    let again = run("client", &server, "example-node has \"value of user:3\"").await;
    assert_shows(&again, &["started a node"]);
    assert!(!again.contains("there is no ring"), "{again}");

    let node = NodeProcess::spawn("served", &server.url(), &[]);
    node.wait_ready(LIMIT).await;
    let health = node.url("/health?scope=ring").await;
    eventually(LIMIT, "every partition is served", || async {
        let answer = Http::new().get(&health).await;
        if answer.as_ref().is_ok_and(|answer| answer.status == 200) { Ok(()) } else { Err(answer) }
    })
    .await;
    let output = run("client", &server, "served has \"value of user:3\"").await;
    assert!(!output.contains("started a node"), "{output}");
}

#[tokio::test]
async fn cache_http_serves_its_own_routes_and_the_caches_and_drains_on_ctrl_c() {
    let server = NatsServer::start();
    let example = spawn("cache_http", &server, &["127.0.0.1:0"]);
    let line = example.wait_log("listening on ", LIMIT).await;
    let base = line.strip_prefix("listening on ").unwrap();
    let http = Http::new();
    for from_cache in [false, true] {
        let answer = http.get(&format!("{base}/square/12")).await.unwrap();
        let expected = serde_json::json!({ "number": 12, "square": 144, "from_cache": from_cache });
        assert_eq!((answer.status, answer.json()), (200, expected));
    }
    let entry = http.get(&format!("{base}/cache/get?key=square:12")).await.unwrap().json();
    assert_eq!(entry["value"], 144);
    let owner = http.get(&format!("{base}/cache/owner?key=square:12")).await.unwrap().json();
    assert_eq!(owner["is_local"], true, "{owner}");
    for line in ["nats_ring_owned_partitions 64", "nats_ring_epoch_changes_total 64"] {
        eventually(LIMIT, line, || async {
            let metrics = http.get(&format!("{base}/cache/metrics")).await?.text();
            if metrics.lines().any(|found| found == line) { Ok(()) } else { Err(metrics) }
        })
        .await;
    }

    kill_process(Pid::from_raw(i32::try_from(example.pid()).unwrap()).unwrap(), Signal::INT).unwrap();
    assert_eq!(example.wait_exit(LIMIT).await, Some(0));
    example.wait_log("drained", LIMIT).await;
}

#[test]
fn every_example_says_its_command_and_is_listed_on_its_page() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let files = std::fs::read_dir(root.join("examples")).unwrap().map(|entry| entry.unwrap().path());

    // `tests/processes/workers`, `client_snippets` and `tests/ui` run the examples in these folders.
    let folders = ["workers", "clients", "auction", "assistant"];
    let files = files.filter(|path| !folders.iter().any(|name| path.ends_with(name)));
    let names: BTreeSet<String> = files.map(|path| path.file_stem().unwrap().to_str().unwrap().to_owned()).collect();
    let here = [
        "cache_http",
        "client",
        "counter",
        "external_store",
        "leader",
        "rate_limiter",
        "session_store",
        "sharded_worker",
        "three_nodes_embedded",
        "write_behind",
    ];

    // `fenced_writer` is run only by `tests/faults`.
    let expected: BTreeSet<String> = here.iter().chain(&["fenced_writer"]).map(|name| (*name).to_owned()).collect();
    assert_eq!(names, expected, "an example that no test here runs");

    let page = std::fs::read_to_string(root.join("docs/guides/own-service.md")).unwrap();
    for name in names {
        let text = std::fs::read_to_string(root.join(format!("examples/{name}.rs"))).unwrap();
        let head = text.lines().take_while(|line| line.starts_with("//!")).collect::<Vec<_>>().join("\n");
        assert!(head.contains(&format!("cargo run --example {name}")), "{name} does not say its command");
        assert!(
            name == "fenced_writer" || page.contains(&format!("examples/{name}.rs")),
            "{name} is not in docs/guides/own-service.md"
        );
    }
}

#[tokio::test]
async fn session_store_knows_its_sessions_at_every_process_and_after_the_first_was_killed() {
    let server = NatsServer::start();
    let nodes = [spawn("session_store", &server, &["127.0.0.1:0"]), spawn("session_store", &server, &["127.0.0.1:0"])];
    let mut bases = Vec::new();

    for node in &nodes {
        let line = node.wait_log("listening on ", LIMIT).await;
        bases.push(line.strip_prefix("listening on ").unwrap().to_owned());
    }

    let http = Http::new();
    let mut ids = Vec::new();
    for _ in 0..20 {
        let login = http.request(hyper::Method::POST, &format!("{}/login/ann", bases[0]), None).await.unwrap();
        assert_eq!(login.status, 200, "{}", login.text());
        ids.push(login.text());
    }

    let visit = |id: &str| {
        let http = http.clone();
        let url = format!("{}/visit/{id}", bases[1]);
        async move { http.get(&url).await }
    };

    for id in &ids {
        assert_eq!(visit(id).await.unwrap().text(), "ann, visit 1\n");
    }

    // Allow time for the second process to get in sync. From then on, writes are replicated to it immediately.
    tokio::time::sleep(Duration::from_secs(3)).await;
    nodes[0].kill9();

    for id in &ids {
        eventually(LIMIT, "the other process has taken over", || async {
            let answer = visit(id).await?;
            if answer.text().starts_with("ann, visit ") { Ok(()) } else { Err(answer.text()) }
        })
        .await;
    }

    assert_eq!(visit("nobody").await.unwrap().status, 401);
    nodes[1].sigint();
    assert_eq!(nodes[1].wait_exit(LIMIT).await, Some(0), "{}", nodes[1].log());
}

#[tokio::test]
async fn rate_limiter_refuses_the_sixth_request_of_one_caller_and_no_other() {
    let server = NatsServer::start();
    let example = spawn("rate_limiter", &server, &["127.0.0.1:0"]);
    let line = example.wait_log("listening on ", LIMIT).await;
    let url = format!("{}/hello", line.strip_prefix("listening on ").unwrap());
    let http = Http::new();

    let ask = |caller: &'static str| {
        let http = http.clone();
        let url = url.clone();
        async move { http.request_with(hyper::Method::GET, &url, &[("x-api-key", caller)], None).await.unwrap().status }
    };

    for _ in 0..5 {
        assert_eq!(ask("ann").await, 200);
    }

    assert_eq!((ask("ann").await, ask("bob").await), (429, 200));
}
