//! Nodes change server or yield, and say why.

use std::time::{Duration, Instant};

use super::network::{FIVE_LEASES, Load, Network, assert_plain_requests_succeed};
use crate::cluster::{ELECTION_LIMIT, lead};
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;
use crate::common::proxy::Link;
use crate::world::{DEFAULT_LEASE, SETTLE_LIMIT, all, all_read, set, settled, start_number, taken_over, three};

async fn assert_nodes_route_around(network: Network, [one, other]: [usize; 2], fault: Link) {
    let nodes = network.cluster.all_nodes();
    let table = settled(&nodes, SETTLE_LIMIT).await;
    let load = Load::start(&nodes, 100).await;

    let failed_at = Instant::now();
    network.routes.set_between(one, other, fault);

    network.assert_named(failed_at, &[&format!("server-{one}"), &format!("server-{other}")]).await;
    load.assert_recovers_within_five_leases(failed_at).await;
    assert_eq!(settled(&nodes, ELECTION_LIMIT).await, table, "no partition moves");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_route_around_a_silent_route_between_two_followers() {
    let network = Network::start().await;
    let ends = network.followers;

    assert_nodes_route_around(network, ends, Link::Swallowing).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_route_around_a_closed_route_to_the_buckets_leader() {
    let mut network = Network::start().await;
    let ends = network.followers;
    lead(&mut network.cluster.server, ends[0]).await;

    assert_nodes_route_around(network, ends, Link::Cut).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_logins_are_slow_leaves_an_isolated_server() {
    let network = Network::start().await;
    let isolated = network.followers[0];
    let load = Load::start(&network.cluster.all_nodes(), 100).await;

    let slow_login = Link::SlowStart(Duration::from_millis(900));
    network.links[isolated].iter().for_each(|link| link.set_each(slow_login, Link::Open));

    let failed_at = Instant::now();
    network.routes.set(isolated, Link::Swallowing);

    load.assert_recovers_within_five_leases(failed_at).await;
    settled(&network.cluster.all_nodes(), ELECTION_LIMIT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_leaves_a_server_that_reaches_the_jetstream_api_but_not_the_bucket() {
    let mut network = Network::start().await;
    let faulty = network.followers[0];

    // No peer that falls silent reveals the fault.
    let on_leader = network.cluster.take(&format!("node-{}", network.leader));
    on_leader.sigterm();
    assert_eq!(on_leader.wait_exit(ELECTION_LIMIT).await, Some(0));
    settled(&network.cluster.all_nodes(), SETTLE_LIMIT).await;

    network.routes.set_between(faulty, network.leader, Link::SwallowingPooled);

    let node = network.cluster.node(&format!("node-{faulty}"));
    node.wait_log(&format!("server-{faulty} cannot reach the ring's bucket: trying another"), FIVE_LEASES).await;
    settled(&network.cluster.all_nodes(), ELECTION_LIMIT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_nodes_yields_if_neither_can_leave_a_cut_route() {
    let network = Network::start_pinned().await;
    let [staying, yielding] = network.followers;
    let start = start_number(&network.cluster.nodes[staying]).await;
    let load = Load::start(&network.nodes_except(yielding), 100).await;

    let failed_at = Instant::now();
    network.routes.set_between(staying, yielding, Link::Swallowing);

    eventually(2 * DEFAULT_LEASE, "the health checks fail", || async {
        let ring = network.status_of(network.leader, "/health?scope=ring").await;
        let statuses = [ring, network.status_of(staying, "/ready").await, network.status_of(yielding, "/ready").await];
        if statuses == [503; 3] { Ok(()) } else { Err(format!("{statuses:?}")) }
    })
    .await;

    network.assert_named(failed_at, &[&format!("server-{staying}"), &format!("server-{yielding}")]).await;
    load.assert_recovers_within_five_leases(failed_at).await;
    assert_stays_out(&network, yielding).await;

    network.routes.set_between(staying, yielding, Link::Open);
    assert_returns(&network).await;
    assert_eq!(start_number(&network.cluster.nodes[staying]).await, start);
}

async fn assert_stays_out(network: &Network, node: usize) {
    settled(&network.nodes_except(node), DEFAULT_LEASE).await;
    assert_plain_requests_succeed(&network.links[network.leader][network.leader].url()).await;

    let log = network.cluster.nodes[node].log();
    assert_eq!(log.matches("giving up this node's partitions").count(), 1, "{log}");
    assert!(!log.contains("the network fault has ended"), "{log}");
    assert_eq!(network.status_of(node, "/ready").await, 503);
    assert_eq!(network.status_of(node, "/health?scope=ring").await, 503);
}

async fn assert_returns(network: &Network) {
    settled(&network.cluster.all_nodes(), ELECTION_LIMIT).await;
    all_read(&network.cluster.all_nodes(), &all(), "plain", DEFAULT_LEASE).await;
    assert_plain_requests_succeed(&network.links[network.leader][network.leader].url()).await;
}

async fn assert_yields_until_large_messages_pass(to_server: Link, to_node: Link) {
    let network = Network::start().await;
    let faulty = network.followers[0];
    let load = Load::start(&network.nodes_except(faulty), 2000).await;

    let failed_at = Instant::now();
    network.links[faulty].iter().for_each(|link| link.set_each(to_server, to_node));

    network.assert_named(failed_at, &[&format!("node-{faulty}"), "large ones are lost"]).await;
    load.assert_recovers_within_five_leases(failed_at).await;
    assert_stays_out(&network, faulty).await;

    network.links[faulty].iter().for_each(|link| link.set(Link::Open));
    assert_returns(&network).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_send_large_packets_yields_until_it_can() {
    assert_yields_until_large_messages_pass(Link::LosingLarge, Link::Open).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_receive_large_packets_yields_until_it_can() {
    assert_yields_until_large_messages_pass(Link::Open, Link::LosingLarge).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_replicas_do_not_yield_to_a_node_without_data() {
    let mut network = Network::start().await;
    set(&network.cluster.nodes[0], &all(), "kept").await.unwrap();

    network.links.iter().flatten().for_each(|link| link.set(Link::LosingLarge));
    for node in &network.cluster.nodes {
        node.wait_log("large ones are lost", FIVE_LEASES).await;
    }

    // It would evict every node that yields.
    network.cluster.spawn("empty", &[]);
    tokio::time::sleep(FIVE_LEASES).await;

    let logs: String = network.cluster.nodes.iter().map(NodeProcess::log).collect();
    assert!(!logs.contains("giving up this node's partitions"), "{logs}");
    assert_eq!(network.status_of(3, "/health?scope=ring").await, 503);

    network.links.iter().flatten().for_each(|link| link.set(Link::Open));
    settled(&network.cluster.all_nodes(), ELECTION_LIMIT).await;
    all_read(&network.cluster.all_nodes(), &all(), "kept", DEFAULT_LEASE).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vanished_server_evicts_no_node_and_fails_no_request() {
    let network = Network::start().await;
    let vanished = network.followers[0];
    let nodes = network.cluster.all_nodes();
    let table = settled(&nodes, SETTLE_LIMIT).await;

    let started = Instant::now();
    let load = Load::start(&nodes, 100).await;

    let failed_at = Instant::now();
    network.routes.set(vanished, Link::Stalled);
    network.links.iter().for_each(|links| links[vanished].set(Link::Stalled));

    network.assert_named(failed_at, &[&format!("server-{vanished} does not respond")]).await;
    load.assert_succeeds(started, failed_at + 3 * DEFAULT_LEASE).await;
    assert_eq!(settled(&nodes, SETTLE_LIMIT).await, table, "no partition moves");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_held_back_for_crashing_gets_no_plain_requests() {
    let (server, mut nodes) = three(&["--lease", "1s"]).await;

    for _ in 0..2 {
        nodes[2].wait_ready(SETTLE_LIMIT).await;
        nodes[2].kill9();
        taken_over(&[&nodes[0], &nodes[1]], SETTLE_LIMIT).await;
        nodes[2] = NodeProcess::spawn("node-3", &server.url(), &["--lease", "1s"]);
    }

    // Frozen, it would lose every request that it receives.
    nodes[0].wait_log("gets no partitions", FIVE_LEASES).await;
    nodes[2].sigstop();

    assert_plain_requests_succeed(&server.url()).await;
}
