//! Startup failures and shutdown of the built binary, against real servers.
//!
//! Each failure is checked by its exit code and the last line of stderr.
#![allow(clippy::unwrap_used)]

use crate::common;

use common::cli::PROGRAM;
use common::{eventually, node};

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use common::nats_server::{NatsServer, ServerOptions};
use eventually::eventually;
use futures::StreamExt;
use nats_ring::connect::Connection;
use nats_ring::coord::nats::NatsStore;
use nats_ring::internals::coord::{Key, Record, Store, WatchItem, WatchScope};
use nats_ring::types::RingName;
use node::NodeProcess;
#[cfg(target_os = "linux")]
use rustix::process::Signal;

const RING: &str = "cache-platform";
/// Timeout for a failure that should be immediate. The machine may be busy with other tests.
const REFUSAL_LIMIT: Duration = Duration::from_secs(20);
const SETTLE_LIMIT: Duration = Duration::from_secs(60);

/// Spawns a node with only these arguments.
fn program(arguments: &[&str]) -> NodeProcess {
    let mut command = Command::new(PROGRAM);
    command.args(arguments);
    NodeProcess::spawn_command("refused", command)
}

/// Waits for the process to exit, and returns its exit code and final error line.
async fn ended(node: &NodeProcess) -> (i32, String) {
    let code = node.wait_exit(REFUSAL_LIMIT).await.unwrap();
    let line = node.wait_log("nats-ring: ", REFUSAL_LIMIT).await;
    assert_eq!(node.log().lines().last(), Some(line.as_str()), "the reason is the last line");

    (code, line)
}

/// Asserts that the process exits with `code` and that its last line contains all of `says`.
async fn assert_refused(node: &NodeProcess, code: i32, says: &[&str]) {
    let (found, line) = ended(node).await;
    assert_eq!(found, code, "{}", node.log());

    for text in says {
        assert!(line.contains(text), "'{text}' is not in: {line}");
    }
}

/// The number of partitions that each node holds, according to the ring's bucket.
async fn held(connection: &Connection) -> BTreeMap<String, usize> {
    let store = NatsStore::open(connection, &RingName::new(RING).unwrap(), None).await.unwrap();
    let Some(WatchItem::Snapshot(entries)) = store.watch(WatchScope::Ring).await.unwrap().next().await else {
        panic!("the watch does not begin with a snapshot");
    };

    let mut held = BTreeMap::new();
    for entry in entries {
        let Some(key @ Key::Own(_)) = Key::parse(&entry.key) else { continue };
        let Some(value) = entry.value else { continue };
        let Record::Own(claim) = Record::decode(&key, &value).unwrap() else { panic!("{key:?} is no claim") };
        if let Some(owner) = claim.holder() {
            *held.entry(owner.node.to_string()).or_default() += 1;
        }
    }

    held
}

async fn wait_held(connection: &Connection, nodes: &[(&str, usize)]) {
    let wanted: BTreeMap<String, usize> = nodes.iter().map(|(node, count)| ((*node).to_owned(), *count)).collect();
    eventually(SETTLE_LIMIT, &format!("partitions are held as {wanted:?}"), || async {
        let held = held(connection).await;
        if held == wanted { Ok(()) } else { Err(held) }
    })
    .await;
}

/// A fake NATS server that announces `version` and only responds to pings.
fn pretender(version: &str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let info = format!(
        "INFO {{\"server_id\":\"OLD\",\"server_name\":\"old\",\"version\":\"{version}\",\"proto\":1,\"host\":\"127.0.0.1\",\
         \"port\":{port},\"headers\":true,\"max_payload\":1048576,\"jetstream\":true}}\r\n"
    );

    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let info = info.clone();
            std::thread::spawn(move || greet(&client, &info));
        }
    });

    port
}

fn greet(mut client: &TcpStream, info: &str) {
    let _ = client.write_all(info.as_bytes());
    for line in BufReader::new(client).lines().map_while(Result::ok) {
        if line.starts_with("PING") {
            let _ = client.write_all(b"PONG\r\n");
        }
    }
}

#[tokio::test]
async fn invalid_names_and_zero_partitions_are_rejected_before_connecting() {
    for (flag, value, hint) in [
        ("--node", "a.b", "used in NATS subjects"),
        ("--node", "*", "used in NATS subjects"),
        ("--platform", "my ring", "used in NATS subjects"),
        ("--platform", "", "used in NATS subjects"),
        ("--partitions", "0", "1 to 4096"),
    ] {
        let node = program(&[flag, value]);
        assert_refused(&node, 2, &[&flag[2..], value, hint]).await;
    }
}

#[tokio::test]
async fn an_unknown_flag_and_an_unknown_key_of_the_file_are_named() {
    assert_refused(&program(&["--nodes", "a"]), 2, &["--nodes", "see nats-ring --help"]).await;
    let before = program(&["--nats", "nats://127.0.0.1:9", "--timeout", "100ms", "status"]);
    assert_refused(&before, 3, &["127.0.0.1:9"]).await;

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("ring.toml");
    std::fs::write(&file, "node = \"a\"\nmemroy = \"1GiB\"\n").unwrap();
    assert_refused(&program(&["--config", file.to_str().unwrap()]), 2, &["ring.toml", "memroy", "memory"]).await;
}

#[tokio::test]
async fn urls_and_key_files_that_cannot_be_used_are_usage_errors() {
    let http = ["--http", ":0"];
    let bad_url = [&http[..], &["--nats", "http://me:secret@host"]].concat();
    let node = program(&bad_url);
    assert_refused(&node, 2, &["nats://host:port"]).await;
    assert!(!node.log().contains("secret"), "{}", node.log());

    for flag in ["--nats-creds", "--nats-nkey"] {
        assert_refused(&program(&[&http[..], &[flag, "absent.file"]].concat()), 2, &["absent.file"]).await;
    }
}

#[tokio::test]
async fn a_busy_http_port_is_reported_before_connecting_to_nats() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let node = program(&["--http", &address, "--nats", "nats://127.0.0.1:9", "--wait", "60s"]);
    assert_refused(&node, 5, &[&address, "choose another address with --http"]).await;
}

#[tokio::test]
async fn waiting_for_nats_is_logged_and_times_out() {
    let mut server = NatsServer::start();
    server.stop();

    let node = NodeProcess::spawn("node-1", &server.url(), &["--wait", "1s"]);
    assert_refused(&node, 3, &[&server.port().to_string(), "within 1s", "nats-server -js"]).await;
    assert!(node.log().contains("waiting for NATS at"), "{}", node.log());
}

#[tokio::test]
async fn sigterm_while_waiting_for_nats_exits_with_code_0() {
    let mut server = NatsServer::start();
    server.stop();

    let node = NodeProcess::spawn("node-1", &server.url(), &["--wait", "5m"]);
    node.wait_log("waiting for NATS at", REFUSAL_LIMIT).await;
    node.sigterm();
    assert_eq!(node.wait_exit(REFUSAL_LIMIT).await, Some(0), "{}", node.log());
}

#[tokio::test]
async fn a_nats_without_jetstream_is_refused_at_once() {
    let server = NatsServer::start_with(ServerOptions { jetstream: false, ..ServerOptions::default() });
    let node = NodeProcess::spawn("node-1", &server.url(), &["--wait", "5m"]);
    assert_refused(&node, 3, &["no JetStream", "nats-server -js"]).await;
}

#[tokio::test]
async fn a_nats_that_is_too_old_is_refused_by_version() {
    let url = format!("nats://127.0.0.1:{}", pretender("2.9.10"));
    let node = NodeProcess::spawn("node-1", &url, &["--wait", "5m"]);
    assert_refused(&node, 3, &["2.9.10", "2.11.0", "upgrade"]).await;
}

#[tokio::test]
async fn wrong_credentials_are_refused_and_right_ones_from_flag_or_variable_taken() {
    let extra = "authorization { user: ring, password: right }".to_owned();
    let server = NatsServer::start_with(ServerOptions { extra, ..ServerOptions::default() });
    let wrong = NodeProcess::spawn("node-1", &server.url(), &["--nats-user", "ring", "--nats-password", "wrong"]);
    assert_refused(&wrong, 4, &["rejected the credentials", "check user"]).await;
    assert_refused(&NodeProcess::spawn("node-1", &server.url(), &[]), 4, &["rejected the credentials"]).await;

    let mut command = Command::new(PROGRAM);
    command.args(["--nats", &server.url(), "--http", ":0", "--nats-user", "ring"]);
    command.env("NATS_RING_NATS_PASSWORD", "right");
    NodeProcess::spawn_command("right", command).address().await;
}

#[tokio::test]
async fn a_partition_count_mismatch_is_rejected_naming_both_values() {
    let server = NatsServer::start();
    let first = NodeProcess::spawn("node-1", &server.url(), &["--partitions", "48"]);
    first.address().await;

    let second = NodeProcess::spawn("node-2", &server.url(), &[]);
    assert_refused(&second, 7, &["partitions = 48", "partitions = 64", "start it with the ring's value"]).await;
}

#[tokio::test]
async fn a_key_hash_mismatch_is_rejected_even_for_the_default() {
    let server = NatsServer::start();
    let first = NodeProcess::spawn("node-1", &server.url(), &["--key-hash", "nats"]);
    first.address().await;

    let second = NodeProcess::spawn("node-2", &server.url(), &[]);
    assert_refused(&second, 7, &["key hash = nats", "key hash = xxh3", "start it with the ring's value"]).await;

    let mut command = Command::new(PROGRAM);
    command.args(["--node", "node-2", "--nats", &server.url(), "--http", ":0"]).env("NATS_RING_KEY_HASH", "nats");
    NodeProcess::spawn_command("node-2", command).address().await;
}

#[tokio::test]
async fn a_duplicate_node_name_is_rejected_and_the_holder_keeps_running() {
    let server = NatsServer::start();
    let connection = server.connect().await;
    let holder = NodeProcess::spawn("node-1", &server.url(), &[]);

    wait_held(&connection, &[("node-1", 64)]).await;
    let second = NodeProcess::spawn("node-1", &server.url(), &[]);
    assert_refused(&second, 6, &["'node-1'", "--node"]).await;
    assert!(holder.is_running());
    assert_eq!(held(&connection).await, BTreeMap::from([("node-1".to_owned(), 64)]));
}

#[tokio::test]
async fn a_single_node_releases_everything_on_sigterm_and_exits_with_code_0() {
    let server = NatsServer::start();
    let connection = server.connect().await;
    let node = NodeProcess::spawn("node-1", &server.url(), &["--log-format", "json"]);

    node.address().await;
    wait_held(&connection, &[("node-1", 64)]).await;
    node.sigterm();
    assert_eq!(node.wait_exit(SETTLE_LIMIT).await, Some(0), "{}", node.log());
    assert_eq!(held(&connection).await, BTreeMap::new());

    let log = node.log();
    let not_json = log.lines().find(|line| serde_json::from_str::<serde_json::Value>(line).is_err());
    assert_eq!(not_json, None, "--log-format json");
}

/// Sets the SIGHUP disposition explicitly, because the tests themselves may run with it ignored.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn sighup_drains_a_node_unless_it_is_ignored() {
    let server = NatsServer::start();
    let connection = server.connect().await;
    let spawn = |name: &str, hang_up: &str| {
        let mut command = Command::new("env");
        command.args([hang_up, PROGRAM, "--node", name, "--nats", &server.url(), "--http", ":0"]);

        NodeProcess::spawn_command(name, command)
    };

    let leaves = spawn("node-1", "--default-signal=HUP");
    let stays = spawn("node-2", "--ignore-signal=HUP");
    wait_held(&connection, &[("node-1", 32), ("node-2", 32)]).await;

    for node in [&stays, &leaves] {
        node.signal(Signal::HUP);
    }

    assert_eq!(leaves.wait_exit(SETTLE_LIMIT).await, Some(0), "{}", leaves.log());
    assert_eq!(held(&connection).await, BTreeMap::from([("node-2".to_owned(), 64)]));
    assert!(stays.is_running());
}

#[tokio::test]
async fn sigterm_hands_all_partitions_to_the_other_node_and_exits_with_code_0() {
    let server = NatsServer::start();
    let connection = server.connect().await;
    let leaves = ("node-1", 32);
    let stays = ("node-2", 32);
    let first = NodeProcess::spawn(leaves.0, &server.url(), &[]);
    let second = NodeProcess::spawn(stays.0, &server.url(), &[]);

    wait_held(&connection, &[leaves, stays]).await;
    first.sigterm();
    assert_eq!(first.wait_exit(SETTLE_LIMIT).await, Some(0), "{}", first.log());
    assert_eq!(held(&connection).await, BTreeMap::from([(stays.0.to_owned(), 64)]));
    assert!(second.is_running());
}

#[tokio::test]
async fn a_second_signal_aborts_a_drain_with_code_130_unless_it_is_a_duplicate() {
    let mut server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &[]);
    wait_held(&server.connect().await, &[("node-1", 64)]).await;

    // Without NATS no partition can be released, so the drain runs until it is interrupted.
    server.stop();
    node.sigterm();
    node.wait_log("draining; to stop immediately", REFUSAL_LIMIT).await;

    // A signal within a second of the first counts as a duplicate forwarded by a wrapper.
    node.sigterm();
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert!(node.is_running(), "{}", node.log());

    node.sigterm();
    assert_refused(&node, 130, &["second TERM", "other nodes will take over"]).await;
}

/// The delay lets a load balancer that polls `/ready` every second or two remove the node before it drains.
#[tokio::test]
async fn during_the_drain_delay_a_node_is_not_ready_but_keeps_serving() {
    let server = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &server.url(), &["--drain-delay", "3s"]);
    node.wait_ready(Duration::from_secs(30)).await;

    let http = crate::common::http::Http::new();
    let begun = std::time::Instant::now();
    node.sigterm();

    let ready = node.url("/ready").await;
    let set = node.url("/set").await;
    crate::common::eventually::eventually(Duration::from_secs(2), "it is not ready", || async {
        let answer = http.get(&ready).await?;
        if answer.status == 503 && answer.text().contains("shutting down") { Ok(()) } else { Err(answer.text()) }
    })
    .await;

    let stored = http.post(&set, &serde_json::json!({"key": "k", "value": 1})).await.unwrap();
    assert_eq!(stored.status, 200, "{}", stored.text());
    assert_eq!(node.wait_exit(Duration::from_secs(30)).await, Some(0), "{}", node.log());
    assert!(begun.elapsed() >= Duration::from_secs(3));
}

#[tokio::test]
async fn a_node_waiting_for_nats_is_live_and_serves_queued_requests_after_joining() {
    let mut server = NatsServer::start();
    server.stop();

    let port = crate::common::ports::free_ports(1)[0];
    let at = format!("127.0.0.1:{port}");
    let mut command = Command::new(PROGRAM);

    command.args(["--node", "node-1", "--nats", &server.url(), "--http", &at]);
    let node = NodeProcess::spawn_command("node-1", command);
    let http = crate::common::http::Http::with_limit(Duration::from_secs(20));

    crate::common::eventually::eventually(Duration::from_secs(10), "it answers", || async {
        let answer = http.get(&format!("http://{at}/health")).await?;
        if answer.text().contains("starting") { Ok(()) } else { Err(answer.text()) }
    })
    .await;

    let ready = http.get(&format!("http://{at}/ready")).await.unwrap();
    assert!(ready.status == 503 && ready.text().contains("waiting for NATS"), "{}", ready.text());

    let body = serde_json::json!({"key": "k", "value": 1});
    let url = format!("http://{at}/set");
    let set = http.post(&url, &body);

    let start = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        server.start_again();
    };

    let (set, ()) = tokio::join!(set, start);
    assert_eq!(set.unwrap().status, 200, "{}", node.log());
}

#[tokio::test]
async fn a_write_whose_deadline_passes_while_the_node_starts_is_not_executed() {
    let mut server = NatsServer::start();
    server.stop();
    let at = format!("127.0.0.1:{}", crate::common::ports::free_ports(1)[0]);
    let mut command = Command::new(PROGRAM);
    command.args(["--node", "node-1", "--nats", &server.url(), "--http", &at]);
    let node = NodeProcess::spawn_command("node-1", command);

    let http = crate::common::http::Http::with_limit(Duration::from_secs(30));
    let wait_for = async |path: &str, status: u16| {
        crate::common::eventually::eventually(Duration::from_secs(30), path, || async {
            let response = http.get(&format!("http://{at}{path}")).await?;
            if response.status == status { Ok(()) } else { Err(response.text()) }
        })
        .await;
    };
    wait_for("/health", 200).await;

    let body = serde_json::json!({"key": "k", "value": 1});
    let url = format!("http://{at}/set");
    let start_after_deadline = async {
        tokio::time::sleep(Duration::from_secs(6)).await;
        server.start_again();
    };
    let (set, ()) = tokio::join!(http.post(&url, &body), start_after_deadline);

    assert_eq!(set.unwrap().status, 503, "{}", node.log());
    wait_for("/v1/keys/k", 404).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_whose_log_cannot_be_written_serves_and_drains() {
    let server = NatsServer::start();
    let connection = server.connect().await;
    for log in ["2>/dev/full", "2> >(exit)"] {
        let mut command = Command::new("bash");
        command.args(["-c", &format!("exec \"$@\" {log}"), "-", PROGRAM]);
        command.args(["--node", "node-1", "--http", ":0", "--nats", &server.url()]);

        let node = NodeProcess::spawn_command("node-1", command);
        wait_held(&connection, &[("node-1", 64)]).await;
        node.sigterm();
        assert_eq!(node.wait_exit(SETTLE_LIMIT).await, Some(0), "{log}");
        assert_eq!(held(&connection).await, BTreeMap::new(), "{log}");
    }
}
