//! Several nodes draining at the same time.

use std::process::Command;
use std::time::Duration;

use nats_ring::internals::coord::ClaimState;

use crate::common::cli::PROGRAM;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::proxy::{Link, Proxy};
use crate::world::{Bucket, DRAIN_LIMIT, FAST, SETTLE_LIMIT, all, all_read, set, settled, start, three};

async fn leave_at_once(nodes: &[NodeProcess]) {
    nodes.iter().for_each(NodeProcess::sigterm);

    for node in nodes {
        assert_eq!(node.wait_exit(DRAIN_LIMIT).await, Some(0), "{}:\n{}", node.name, node.log());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oldest_node_has_all_entries_after_the_other_two_leave_at_once() {
    let (_server, mut nodes) = three(&[]).await;
    set(&nodes[0], &all(), "kept").await.unwrap();

    // The oldest node stays here; in the next test it leaves.
    let leaving = nodes.split_off(1);
    leave_at_once(&leaving).await;
    settled(&[&nodes[0]], SETTLE_LIMIT).await;
    all_read(&[&nodes[0]], &all(), "kept", Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn youngest_node_has_all_entries_after_the_other_two_leave_at_once() {
    let (_server, mut nodes) = three(FAST).await;
    set(&nodes[0], &all(), "kept").await.unwrap();

    let stays = nodes.pop().unwrap();
    leave_at_once(&nodes).await;
    settled(&[&stays], SETTLE_LIMIT).await;
    all_read(&[&stays], &all(), "kept", Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_claims_are_released_when_both_nodes_leave_at_once() {
    let server = NatsServer::start();
    let nodes = start(&server.url(), &["node-1", "node-2"], FAST).await;
    leave_at_once(&nodes).await;

    let claims = Bucket::open(&server.url()).await.claims().await;
    assert_eq!(claims.len(), 64);

    let held: Vec<_> = claims.iter().filter(|(_, claim)| claim.state != ClaimState::Released).collect();
    assert!(held.is_empty(), "{} claims still held, as {:?}", held.len(), held[0]);
}

/// Runs `drain` for all nodes at once, and returns the nodes whose drain was rejected as unsafe.
async fn drain_all_at_once<'a>(server: &NatsServer, nodes: &'a [NodeProcess]) -> Vec<&'a NodeProcess> {
    const EXIT_UNSAFE: i32 = 11;

    // With this delay, every command has read the ring's state before any request arrives.
    let proxy = Proxy::to(server.port()).await;
    proxy.set(Link::Slow(Duration::from_millis(100)));
    let commands = Vec::from_iter(nodes.iter().map(|node| {
        let mut command = Command::new(PROGRAM);
        command.args(["drain", &node.name, "--nats", &proxy.url()]);
        NodeProcess::spawn_command("drain", command)
    }));

    let mut remaining = Vec::new();
    for (node, command) in nodes.iter().zip(commands) {
        match command.wait_exit(DRAIN_LIMIT).await {
            Some(0) => assert_eq!(node.wait_exit(DRAIN_LIMIT).await, Some(0)),
            Some(EXIT_UNSAFE) => remaining.push(node),
            code => panic!("exit code {code:?}: {}", command.log()),
        }
    }
    remaining
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_drain_commands_leave_one_node_with_all_entries() {
    let (server, nodes) = three(&[]).await;
    set(&nodes[0], &all(), "kept").await.unwrap();

    let remaining = drain_all_at_once(&server, &nodes).await;

    assert_eq!(remaining.len(), 1);
    all_read(&remaining, &all(), "kept", SETTLE_LIMIT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_drain_commands_leave_a_quorum_if_the_ring_needs_one() {
    let (server, nodes) = three(&["--consistency", "quorum"]).await;

    let remaining = drain_all_at_once(&server, &nodes).await;

    assert_eq!(remaining.len(), 2);
    set(remaining[0], &all(), "written").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_partitions_is_not_drained_while_it_is_the_only_successor() {
    let server = NatsServer::start();
    let owner = NodeProcess::spawn("node-1", &server.url(), &["--partitions", "1", "--drain-delay", "30s"]);
    owner.wait_ready(SETTLE_LIMIT).await;
    let successor = [NodeProcess::spawn("node-2", &server.url(), &["--partitions", "1"])];
    successor[0].wait_ready(SETTLE_LIMIT).await;

    owner.sigterm();

    assert_eq!(drain_all_at_once(&server, &successor).await.len(), 1);
}
