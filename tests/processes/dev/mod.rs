//! `nats-ring dev` as a process: with and without a terminal, controlled remotely, stopped and killed. Its output is
//! checked against the ring and the process table.
#![allow(clippy::unwrap_used)]

use crate::common;
mod terminal;

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use common::cli::PROGRAM;
use common::eventually::eventually;
use common::http::Http;
use common::nats_server::NatsServer;
use common::node::NodeProcess;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

/// Timeout for startup, a command or shutdown. The machine may be busy with other tests.
const LIMIT: Duration = Duration::from_secs(60);
const REFUSAL_LIMIT: Duration = Duration::from_secs(30);

/// A running `dev`, and the folder in which it keeps its temporary files.
struct Dev {
    process: NodeProcess,
    temporary: TempDir,
}

impl Dev {
    /// Starts on free ports with its own NATS server.
    fn start(more: &[&str]) -> Self {
        Self::start_at(&[&["--http-from", "0", "--nats-port", "0"], more].concat())
    }

    fn start_at(flags: &[&str]) -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let mut command = dev_command(temporary.path());
        command.args(flags);

        Self { process: NodeProcess::spawn_command("dev", command), temporary }
    }

    /// Waits until all nodes are ready, and returns the NATS URL.
    async fn ready(&self) -> String {
        self.process.wait_log("Press Ctrl-C to stop the ring", LIMIT).await;
        let line = self.process.wait_log("is ready, with NATS on ", LIMIT).await;
        line.split("NATS on ").nth(1).unwrap().split(". Logs").next().unwrap().to_owned()
    }

    /// The PIDs of its children: the nodes, the NATS server and the keeper process.
    fn children(&self) -> Vec<u32> {
        children_of(self.process.pid())
    }

    async fn assert_nothing_left(&self, children: &[u32]) {
        eventually(LIMIT, "no process is left", || async {
            let left: Vec<&u32> = children.iter().filter(|pid| lives(**pid)).collect();
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        })
        .await;

        eventually(LIMIT, "no folder is left", || async {
            let left: Vec<_> = std::fs::read_dir(self.temporary.path()).unwrap().map(|e| e.unwrap().path()).collect();
            if left.is_empty() { Ok(()) } else { Err(left) }
        })
        .await;
    }
}

fn children_of(parent: u32) -> Vec<u32> {
    let listed = Command::new("ps").args(["-A", "-o", "pid=,ppid="]).output().unwrap();
    let text = String::from_utf8(listed.stdout).unwrap();
    let pairs = text.lines().map(|line| line.split_whitespace().map(|n| n.parse().unwrap()).collect::<Vec<u32>>());

    pairs.filter(|pair| pair[1] == parent).map(|pair| pair[0]).collect()
}

fn dev_command(temporary: &Path) -> Command {
    let mut command = Command::new(PROGRAM);

    // `dev` must ignore a `NATS_RING_NATS` that the user set for another purpose.
    command.arg("dev").env("TMPDIR", temporary).env("NATS_RING_NATS", "nats://127.0.0.1:9");
    command
}

/// Whether the process exists and is not a zombie.
fn lives(pid: u32) -> bool {
    let listed = Command::new("ps").args(["-o", "stat=", "-p", &pid.to_string()]).output().unwrap();
    let state = String::from_utf8(listed.stdout).unwrap();
    !state.trim().is_empty() && !state.trim().starts_with('Z')
}

/// Runs a `dev` subcommand as if from a second terminal. Returns the exit code, JSON response and stderr.
fn ask(nats: &str, words: &[&str]) -> (i32, Value, String) {
    let asked = Command::new(PROGRAM).arg("dev").args(words).args(["--json", "--nats", nats]).output().unwrap();
    let said = String::from_utf8_lossy(&asked.stderr).into_owned();
    (asked.status.code().unwrap(), serde_json::from_slice(&asked.stdout).unwrap_or_default(), said)
}

fn done(nats: &str, words: &[&str]) -> Value {
    let (code, answer, said) = ask(nats, words);
    assert!(code == 0 && answer["ok"] == true, "{words:?}: {code} {answer} {said}");
    answer
}

fn status(nats: &str) -> BTreeMap<String, Value> {
    let (code, answer, said) = ask(nats, &["status"]);
    assert_eq!(code, 0, "{said}");

    let nodes = answer["nodes"].as_array().unwrap();
    nodes.iter().map(|node| (node["node"].as_str().unwrap().to_owned(), node.clone())).collect()
}

/// The number of partitions that each node serves, according to the node at `http`.
async fn held(http: &str) -> BTreeMap<String, usize> {
    let ring = Http::new().get(&format!("{http}/ring")).await.unwrap().json();
    let mut held = BTreeMap::new();
    for partition in ring["partitions"].as_array().unwrap().iter().filter(|p| p["state"] == "serving") {
        *held.entry(partition["owner"].as_str().unwrap().to_owned()).or_default() += 1;
    }

    held
}

/// Waits until exactly these nodes share all 64 partitions evenly.
async fn wait_shared(http: &str, nodes: &[&str]) {
    eventually(LIMIT, &format!("{nodes:?} share all partitions"), || async {
        let held = held(http).await;
        let least = held.values().min().copied();
        let most = held.values().max().copied();
        let balanced = most.unwrap_or(0) <= least.unwrap_or(0) + 1 && held.values().sum::<usize>() == 64;

        if balanced && held.keys().eq(nodes.iter()) { Ok(()) } else { Err(held) }
    })
    .await;
}

fn text_of<'a>(node: &'a Value, field: &str) -> &'a str {
    node[field].as_str().unwrap_or_else(|| panic!("no {field}: {node}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_terminal_takes_the_servers_from_the_variable_unless_a_flag_names_them() {
    let dev = Dev::start(&["--nodes", "1"]);
    let nats = dev.ready().await;
    let run = |words: &[&str], variable: &str| {
        let output = Command::new(PROGRAM).arg("dev").args(words).env("NATS_RING_NATS", variable).output().unwrap();
        assert!(output.status.success(), "{words:?}: {output:?}");
    };

    run(&["kill", "node-1"], &nats);
    assert_ne!(status(&nats)["node-1"]["state"], "ready");

    run(&["restart", "node-1"], &nats);
    run(&["status", "--nats", &nats], "nats://127.0.0.1:9");

    dev.process.sigterm();
    assert_eq!(dev.process.wait_exit(LIMIT).await, Some(0), "{}", dev.process.log());
}

#[tokio::test]
async fn nodes_are_spread_over_zones_and_term_ends_everything_it_started() {
    let dev = Dev::start(&["--nodes", "4", "--zones", "2"]);
    let nats = dev.ready().await;
    let nodes = status(&nats);
    let zones: Vec<&str> = nodes.values().map(|node| text_of(node, "zone")).collect();
    assert_eq!(zones, ["a", "b", "a", "b"]);
    assert!(nodes.values().all(|node| node["state"] == "ready" && node["partitions"] == 16), "{nodes:?}");
    wait_shared(text_of(&nodes["node-2"], "http"), &["node-1", "node-2", "node-3", "node-4"]).await;
    let http = Http::new();
    let url = format!("{}/stats", text_of(&nodes["node-2"], "http"));
    for (host, status) in [("localhost", 200), ("other.example", 403)] {
        assert_eq!(http.request_with(hyper::Method::GET, &url, &[("host", host)], None).await.unwrap().status, status);
    }
    let children = dev.children();
    assert_eq!(children.len(), 4 + 2, "nodes, server and keeper");

    dev.process.sigterm();
    assert_eq!(dev.process.wait_exit(LIMIT).await, Some(0), "{}", dev.process.log());
    let log = dev.process.log();
    assert_eq!(log.matches("unoptimised build").count(), usize::from(cfg!(debug_assertions)), "{log}");
    assert_eq!(log.matches(" ended (exit code 0)").count(), 4, "each drained: {log}");
    assert!(log.contains("ring stopped") && !log.contains('\u{1b}'), "no escape codes without a terminal: {log}");
    dev.assert_nothing_left(&children).await;
}

#[tokio::test]
async fn a_second_terminal_adds_stops_kills_and_restarts_nodes() {
    let dev = Dev::start(&["--nodes", "2"]);
    let nats = dev.ready().await;
    let first = text_of(&status(&nats)["node-1"], "http").to_owned();

    let added = done(&nats, &["add", "spare"]);
    assert_eq!(added["node"], "spare", "{added}");
    wait_shared(&first, &["node-1", "node-2", "spare"]).await;

    let stopped = done(&nats, &["stop", "node-2"]);
    assert!(text_of(&stopped, "message").contains("exit code 0"), "{stopped}");
    wait_shared(&first, &["node-1", "spare"]).await;
    assert_eq!(status(&nats)["node-2"]["state"], "ended");

    let pid = status(&nats)["spare"]["pid"].as_u64().unwrap();
    let killed = done(&nats, &["kill", "spare"]);
    assert!(text_of(&killed, "message").contains("killed") && !lives(u32::try_from(pid).unwrap()), "{killed}");
    wait_shared(&first, &["node-1"]).await;

    done(&nats, &["restart", "spare"]);
    let restarted = status(&nats)["spare"].clone();
    assert!(restarted["state"] == "ready" && restarted["pid"] != pid, "{restarted}");
    wait_shared(&first, &["node-1", "spare"]).await;
    let before = restarted["pid"].clone();
    done(&nats, &["restart", "spare"]);
    assert_ne!(status(&nats)["spare"]["pid"], before, "also one that runs is started anew");
    wait_shared(&first, &["node-1", "spare"]).await;

    let (code, answer, said) = ask(&nats, &["kill", "node-9"]);
    assert_eq!((code, answer["error"]["code"].as_str()), (10, Some("not_found")));
    assert!(said.contains("no node 'node-9'") && said.contains("node-1, node-2, spare"), "{said}");
    let (code, _, said) = ask(&nats, &["stop", "node-2"]);
    assert!(code == 2 && said.contains("'node-2' is not running"), "{said}");
    let (code, _, said) = ask(&nats, &["add", "node-1"]);
    assert!(code == 2 && said.contains("node 'node-1' already exists"), "{said}");
    dev.process.sigterm();
    assert_eq!(dev.process.wait_exit(LIMIT).await, Some(0), "{}", dev.process.log());
}

#[tokio::test]
async fn a_frozen_node_is_taken_over_and_comes_back_when_it_is_thawed() {
    let dev = Dev::start(&["--nodes", "2"]);
    let nats = dev.ready().await;
    let first = text_of(&status(&nats)["node-1"], "http").to_owned();

    done(&nats, &["freeze", "node-2"]);
    assert_eq!(status(&nats)["node-2"]["state"], "frozen");

    wait_shared(&first, &["node-1"]).await;
    dev.process.wait_log("all 64 partitions are served again", LIMIT).await;
    done(&nats, &["thaw", "node-2"]);
    wait_shared(&first, &["node-1", "node-2"]).await;

    // Shutdown must also stop a frozen node.
    done(&nats, &["freeze", "node-2"]);
    let children = dev.children();
    dev.process.sigterm();
    assert_eq!(dev.process.wait_exit(LIMIT).await, Some(0), "{}", dev.process.log());

    dev.assert_nothing_left(&children).await;
}

#[tokio::test]
async fn killing_dev_leaves_no_processes_or_files_even_with_a_frozen_node() {
    let dev = Dev::start(&["--nodes", "3"]);
    let nats = dev.ready().await;
    done(&nats, &["freeze", "node-3"]);

    let children = dev.children();
    assert_eq!(children.len(), 3 + 2);

    dev.process.kill9();
    dev.assert_nothing_left(&children).await;
}

#[tokio::test]
async fn a_crashed_node_is_reported_and_not_restarted() {
    let dev = Dev::start(&["--nodes", "2"]);
    let nats = dev.ready().await;
    let pid = status(&nats)["node-2"]["pid"].as_i64().unwrap();

    kill_process(Pid::from_raw(i32::try_from(pid).unwrap()).unwrap(), Signal::KILL).unwrap();
    let line = dev.process.wait_log("node-2 ended", LIMIT).await;
    assert!(line.contains("node-2 ended (killed: ") && line.contains("INFO"), "with its last log line: {line}");

    dev.process.wait_log("all 64 partitions are served again", LIMIT).await;
    let node = status(&nats)["node-2"].clone();
    assert!(node["state"] == "ended" && node["pid"].is_null(), "{node}");

    wait_shared(text_of(&status(&nats)["node-1"], "http"), &["node-1"]).await;
}

/// Waits for `dev` to fail and clean up. Returns its exit code and error line.
async fn refused(dev: &Dev) -> (i32, String) {
    let code = dev.process.wait_exit(REFUSAL_LIMIT).await.unwrap();
    let line = dev.process.wait_log("nats-ring: ", REFUSAL_LIMIT).await;
    dev.assert_nothing_left(&[]).await;

    (code, line)
}

#[tokio::test]
async fn startup_failures_are_reported_and_cleaned_up() {
    let dev = Dev::start(&["--nodes", "2", "--", "--lease", "1ms"]);
    let (code, line) = refused(&dev).await;
    assert!(code == 1 && line.contains("did not start (exit code 2: invalid lease '1ms'"), "{code} {line}");

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let (code, line) = refused(&Dev::start_at(&["--nodes", "1", "--http-from", &port])).await;
    assert!(code == 5 && line.contains(&format!("port {port} is in use")), "{code} {line}");

    let folder = tempfile::tempdir().unwrap();
    let old = folder.path().join("nats-server");
    std::fs::write(&old, "#!/bin/sh\necho 'nats-server: v2.10.25'\n").unwrap();
    std::fs::set_permissions(&old, std::fs::Permissions::from_mode(0o755)).unwrap();
    let temporary = tempfile::tempdir().unwrap();
    let mut command = dev_command(temporary.path());
    command.env("NATS_SERVER", &old);
    let dev = Dev { process: NodeProcess::spawn_command("dev", command), temporary };
    let (code, line) = refused(&dev).await;
    assert!(code == 3 && line.contains("2.10.25") && line.contains("2.11.0"), "{code} {line}");
}

#[tokio::test]
async fn a_busy_nats_port_falls_back_to_another_and_reports_it() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let dev = Dev::start_at(&["--nodes", "1", "--http-from", "0", "--nats-port", &port.to_string()]);
    let nats = dev.ready().await;
    assert!(!nats.ends_with(&format!(":{port}")), "{nats}");

    dev.process.wait_log(&format!("port {port} is in use"), LIMIT).await;
    assert!(dev.process.log().contains(&format!("dev kill node-1 --nats {nats}")), "{}", dev.process.log());
}

#[tokio::test]
async fn an_external_nats_server_is_left_running_and_allows_one_dev_per_ring() {
    let server = NatsServer::start();
    let (code, _, said) = ask(&server.url(), &["status"]);
    assert!(code == 3 && said.contains("cannot reach 'nats-ring dev' for ring 'cache-platform'"), "{code} {said}");

    let flags = ["--nodes", "2", "--http-from", "0", "--nats", &server.url()];
    let dev = Dev::start_at(&flags);
    dev.ready().await;
    assert_eq!(status(&server.url()).len(), 2);

    let (code, line) = refused(&Dev::start_at(&flags)).await;
    assert!(code == 6 && line.contains("already running for ring 'cache-platform'"), "{code} {line}");

    dev.process.sigterm();
    assert_eq!(dev.process.wait_exit(LIMIT).await, Some(0), "{}", dev.process.log());

    // The external server is still running.
    server.connect().await;
    let (code, _, said) = ask("nats://me:s3cret@127.0.0.1:9", &["status"]);
    assert!(code == 3 && said.contains("nats://127.0.0.1:9") && !said.contains("s3cret"), "{code} {said}");
}

#[tokio::test]
async fn the_demo_passes_within_a_minute_and_cleans_up() {
    let temporary = tempfile::tempdir().unwrap();
    let mut command = Command::new(PROGRAM);
    command.arg("demo").env("TMPDIR", temporary.path()).env("NATS_RING_LEASE", "nonsense");

    let dev = Dev { process: NodeProcess::spawn_command("demo", command), temporary };
    assert_eq!(dev.process.wait_exit(2 * LIMIT).await, Some(0), "{}", dev.process.log());

    let log = dev.process.log();
    for step in [
        "5 nodes in zones a and b",
        "320 entries written",
        "joined under load",
        "drained under load",
        "killed (kill -9)",
        "frozen (SIGSTOP)",
    ] {
        assert!(log.contains(step), "{step}: {log}");
    }

    assert_eq!(log.matches(" 0 failed").count(), 3, "{log}");
    let seconds = log.split("All steps passed in ").nth(1).and_then(|rest| rest.split(' ').next()?.parse::<f64>().ok());
    assert!(seconds.unwrap() < 60.0, "{log}");

    dev.assert_nothing_left(&[]).await;
}

/// Runs the demo and kills `node-4` once the output contains `once_it_says`.
async fn a_demo_whose_node_dies_names_it(once_it_says: &str) {
    let temporary = tempfile::tempdir().unwrap();
    let mut command = Command::new(PROGRAM);
    command.arg("demo").env("TMPDIR", temporary.path());

    let dev = Dev { process: NodeProcess::spawn_command("demo", command), temporary };
    dev.process.wait_log(once_it_says, LIMIT).await;

    let node = eventually(LIMIT, "node-4 runs", || async {
        dev.children().into_iter().find(|pid| arguments(*pid).contains("serve --node node-4 ")).ok_or("not yet")
    });

    let node = Pid::from_raw(node.await.cast_signed()).unwrap();
    kill_process(node, Signal::KILL).unwrap();

    let (code, line) = refused(&dev).await;
    assert!(
        code == 1 && line.contains("the demo failed: ") && line.contains("node-4 ended (killed: "),
        "{code} {line}"
    );
    assert!(!dev.process.log().contains("All steps passed"), "{}", dev.process.log());
}

#[tokio::test]
async fn the_demo_reports_a_node_that_dies_at_startup() {
    a_demo_whose_node_dies_names_it("NATS ").await;
}

#[tokio::test]
async fn the_demo_reports_a_node_that_dies_under_load() {
    a_demo_whose_node_dies_names_it(" joined under load").await;
}

fn arguments(pid: u32) -> String {
    let listed = Command::new("ps").args(["-o", "args=", "-p", &pid.to_string()]).output().unwrap();
    String::from_utf8(listed.stdout).unwrap()
}

#[tokio::test]
async fn a_stateful_count_continues_after_its_owner_is_killed_and_no_worker_is_left() {
    let worker = common::cli::root().join("examples/workers/stateful.py").display().to_string();
    let dev = Dev::start(&["--state", "--", "--worker-timeout", "20s", "--", "python3", &worker]);
    let nats = dev.ready().await;
    let nodes = status(&nats);

    let hint = dev.process.wait_log("/v1/call/add", LIMIT).await;
    assert!(hint.contains(r#"-d '{"key":"visits","by":1}'"#), "{hint}");

    let http = Http::new();
    let url = |node: &str, path: &str| format!("{}{path}", nodes[node]["http"].as_str().unwrap());
    let add = async |node: &str| {
        let body = serde_json::json!({ "key": "visits", "by": 1 });
        http.post(&url(node, "/v1/call/add"), &body).await.unwrap().text()
    };

    let log = std::fs::read_to_string(nodes["node-1"]["log"].as_str().unwrap()).unwrap();
    assert!(log.contains("http listening") && !log.contains("--data-dir"), "{log}");

    // A newcomer may kill a node as soon as `dev` says that the ring is ready.
    assert_eq!(add("node-1").await, r#"{"count":1}"#);

    let owner = http.get(&url("node-1", "/owner?key=visits")).await.unwrap().json()["owner"].clone();
    let survivor = if owner == "node-1" { "node-2" } else { "node-1" };
    let mut processes = dev.children();

    for node in dev.children() {
        processes.extend(children_of(node));
    }

    done(&nats, &["kill", owner.as_str().unwrap()]);
    assert_eq!(add(survivor).await, r#"{"count":2}"#);

    dev.process.sigint();
    assert_eq!(dev.process.wait_exit(LIMIT).await, Some(0));
    dev.assert_nothing_left(&processes).await;
}
