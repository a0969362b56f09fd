//! Network faults and garbage messages are logged without flooding the log.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

use crate::common;

use std::process::Command;
use std::time::{Duration, Instant};

use common::cli::PROGRAM;
use common::eventually::eventually;
use common::nats_server::NatsServer;
use common::node::NodeProcess;
use common::proxy::{Link, Proxy};

const LIMIT: Duration = Duration::from_secs(40);
/// Long enough for eighty attempts to connect.
const CUT: Duration = Duration::from_secs(4);

fn lines_with<'a>(log: &'a str, text: &str) -> Vec<&'a str> {
    log.lines().filter(|line| line.contains(text)).collect()
}

/// Spawns a node with the given `RUST_LOG`.
fn node(nats: &str, rust_log: &str) -> NodeProcess {
    let mut command = Command::new(PROGRAM);
    command.args(["--node", "node-1", "--http", ":0", "--lease", "1s", "--nats", nats]).env("RUST_LOG", rust_log);
    NodeProcess::spawn_command("node-1", command)
}

/// Cuts and restores the link to NATS, and returns the lines logged meanwhile.
async fn lines_while_cut(rust_log: &str) -> String {
    let server = NatsServer::start();
    let proxy = Proxy::to(server.port()).await;
    let node = node(&proxy.url(), rust_log);

    node.wait_ready(LIMIT).await;
    let before = node.log().lines().count();
    proxy.set(Link::Cut);
    node.wait_log("connection to NATS lost", LIMIT).await;
    tokio::time::sleep(CUT).await;
    proxy.set(Link::Open);
    node.wait_log("connection to NATS restored", LIMIT).await;
    node.wait_ready(LIMIT).await;

    // The other connection may be back a moment later.
    let back = |log: &str| lines_with(log, "connection to NATS restored").len();
    eventually(LIMIT, "both connections are back", || async {
        let log = node.log();
        if back(&log) == 2 { Ok(()) } else { Err(log) }
    })
    .await;

    node.log().lines().skip(before).collect::<Vec<_>>().join("\n")
}

#[tokio::test]
async fn disconnect_and_reconnect_are_logged_once_per_connection() {
    for rust_log in ["", "info"] {
        let log = lines_while_cut(rust_log).await;
        assert_eq!(lines_with(&log, "connection to NATS lost").len(), 2, "RUST_LOG={rust_log}\n{log}");
        assert_eq!(lines_with(&log, "async_nats").len(), 0, "RUST_LOG={rust_log}\n{log}");
        assert!(log.lines().count() < 30, "RUST_LOG={rust_log}\n{log}");
    }
}

#[tokio::test]
async fn connection_attempts_are_logged_when_enabled_explicitly() {
    let log = lines_while_cut("info,async_nats::connector=error").await;
    assert!(lines_with(&log, "expected INFO, got nothing").len() > 10, "{log}");
}

#[tokio::test]
async fn logging_of_undecodable_messages_is_rate_limited() {
    let server = NatsServer::start();
    let node = node(&server.url(), "info");
    node.wait_ready(LIMIT).await;

    let acquired = node.wait_log("lease acquired", LIMIT).await;
    let (_, incarnation) = acquired.split_once("incarnation=").unwrap();
    let own = format!("cache-platform.node.node-1.{}", incarnation.trim());
    let client = async_nats::connect(server.url()).await.unwrap();
    let started = Instant::now();

    for _ in 0..300 {
        client.publish(format!("{own}.call"), "garbage".into()).await.unwrap();
    }

    // Messages are processed in order, so this response proves that all the garbage has been read.
    client.request(format!("{own}.chunk"), "last".into()).await.unwrap();

    // Log output reaches this process with a short delay.
    node.wait_log("cannot decode a message", LIMIT).await;
    let log = node.log();
    let told = lines_with(&log, "cannot decode a message").len();
    let most = 1 + usize::try_from(started.elapsed().as_secs() / 10).unwrap();
    assert!((1..=most).contains(&told), "{told} lines\n{log}");
}
