//! Commands and library clients leave a server that responds, but cannot reach the ring.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::{self, stream};
use futures::future::{join_all, select, try_join_all};
use nats_ring::admin::Admin;
use nats_ring::cache::{CacheClient, Limits};
use nats_ring::connect::Connection;
use nats_ring::consumer::{Consumer, Handler, StreamMessage};
use nats_ring::{BoxError, ConnectOptions, Grant, NodeBuilder, NodeName, RingClient, RingName, Timing, async_trait};

use super::network::{FIVE_LEASES, Network, command, links_only_to, text_of, urls};
use crate::cluster::ELECTION_LIMIT;
use crate::common::eventually::eventually;
use crate::common::nats_server::NatsCluster;
use crate::common::proxy::{Link, Proxy};
use crate::world::{SETTLE_LIMIT, keys, settled};

/// Longer than the default of `--timeout`.
const FAULT_TIME: Duration = Duration::from_secs(6);

fn ring() -> RingName {
    RingName::new("cache-platform").unwrap()
}

async fn connect(links: &[Proxy]) -> CacheClient {
    let client = RingClient::connect(ConnectOptions::new([urls(links)]), ring()).await.unwrap();
    CacheClient::new(Arc::new(client), Limits::default())
}

async fn read_all(cache: &CacheClient) {
    try_join_all(keys().iter().map(|key| cache.get(key.clone().into()))).await.unwrap();
}

/// Runs `work`, and opens all links as soon as it has logged in to `first`.
async fn starting_on<T>(links: &[Proxy], first: usize, work: impl Future<Output = T>) -> T {
    let open_links = async {
        let has_logged_in = || async { (links[first].bytes_to_server() > 0).then_some(()).ok_or("nothing was sent") };
        eventually(SETTLE_LIMIT, "the client connects", has_logged_in).await;
        links.iter().for_each(|link| link.set(Link::Open));
    };

    tokio::join!(work, open_links).0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_and_clients_work_if_their_first_server_is_isolated() {
    let mut network = Network::start().await;
    let isolated = network.followers[0];

    network.routes.set(isolated, Link::Swallowing);
    network.cluster.nodes[isolated].wait_log("server-avoided", FIVE_LEASES).await;
    settled(&network.cluster.all_nodes(), SETTLE_LIMIT).await;

    // The server first sends requests into its silent routes, and then finds no responders.
    for route in [Link::Swallowing, Link::Cut] {
        network.routes.set(isolated, route);

        for arguments in [&["incr", "counter"][..], &["nodes"], &["cordon", "node-0"], &["uncordon", "node-0"]] {
            let links = links_only_to(&mut network.cluster.server, isolated).await;
            let output = starting_on(&links, isolated, command(&urls(&links), arguments)).await;

            assert!(output.status.success(), "{route:?}, {arguments:?}: {}", text_of(&output));
        }
    }

    let links = links_only_to(&mut network.cluster.server, isolated).await;
    read_all(&starting_on(&links, isolated, connect(&links)).await).await;

    assert_eq!(network.cluster.get(0, "/v1/keys/counter").await.unwrap().text(), "2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_clients_leave_a_server_that_becomes_isolated() {
    let mut network = Network::start().await;
    let isolated = network.followers[0];
    let links = links_only_to(&mut network.cluster.server, isolated).await;

    let cache = connect(&links).await;
    let connection = Connection::open(&ConnectOptions::new([urls(&links)])).await.unwrap();
    let admin = Admin::open(&connection, &ring()).await.unwrap();
    links.iter().for_each(|link| link.set(Link::Open));

    network.routes.set(isolated, Link::Swallowing);

    read_all(&cache).await;
    eventually(FIVE_LEASES, "the operator's handle works", || admin.overview(Duration::ZERO)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_shows_a_working_ring_from_either_end_of_a_cut_route() {
    let mut network = Network::start().await;
    let [one, other] = network.followers;

    network.routes.set_between(one, other, Link::Cut);

    // Whichever end notices the fault first changes its server.
    let [at_one, at_other] = [one, other].map(|end| network.cluster.nodes[end].wait_log("server-avoided", FIVE_LEASES));
    select(pin!(at_one), pin!(at_other)).await;
    settled(&network.cluster.all_nodes(), ELECTION_LIMIT).await;

    for first in [one, other].repeat(3) {
        let links = links_only_to(&mut network.cluster.server, first).await;
        let output = starting_on(&links, first, command(&urls(&links), &["status"])).await;

        assert!(text_of(&output).contains("degraded: alert server-avoided"), "server {first}: {}", text_of(&output));
    }
}

/// The follower deposes the leader that it cannot hear, so no server has a leader for the bucket.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_outlast_the_election_that_a_cut_route_to_the_leader_causes() {
    const COMMANDS: [&[&str]; 6] =
        [&["status"], &["nodes"], &["ring"], &["consistency"], &["owner", "a"], &["lock", "a", "--", "true"]];

    let network = Network::start().await;
    let [cut_off, witness] = network.followers;
    let all_servers = urls(&network.links[witness]);
    let client = async_nats::connect(network.links[witness][witness].url()).await.unwrap();

    network.routes.set_between(network.leader, cut_off, Link::Cut);

    eventually(ELECTION_LIMIT, "the bucket has no leader", || async {
        let info = client.request("$JS.API.STREAM.INFO.KV_ring-cache-platform", "".into()).await;
        let text = info.map_or_else(|_| String::new(), |info| String::from_utf8_lossy(&info.payload).into_owned());

        if text.contains(r#""leader":"#) { Err(text) } else { Ok(()) }
    })
    .await;

    let repair = async {
        tokio::time::sleep(FAULT_TIME).await;
        network.routes.set_between(network.leader, cut_off, Link::Open);
    };

    let (outputs, ()) = tokio::join!(join_all(COMMANDS.map(|arguments| command(&all_servers, arguments))), repair);
    for (arguments, output) in COMMANDS.iter().zip(outputs) {
        assert!(output.status.success(), "{arguments:?}: {}", text_of(&output));
    }
}

struct Ignore;

#[async_trait]
impl Handler for Ignore {
    async fn handle(&self, _: &Grant, _: &StreamMessage) -> Result<(), BoxError> {
        Ok(())
    }
}

/// Returns the number of the server that leads the stream.
async fn add_stream(url: &str, name: &str, num_replicas: usize) -> usize {
    let jetstream = jetstream::new(async_nats::connect(url).await.unwrap());
    let subjects = vec![format!("{}.*", name.to_lowercase())];
    let config = stream::Config { name: name.to_owned(), subjects, num_replicas, ..Default::default() };

    let stream = eventually(ELECTION_LIMIT, "the stream exists", || jetstream.create_stream(config.clone())).await;
    let leader = stream.cached_info().cluster.clone().unwrap().leader.unwrap();

    leader.trim_start_matches("server-").parse().unwrap()
}

/// A stream with one replica has no leader while its server is down, although the rest of JetStream works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_commands_wait_until_their_stream_has_a_leader() {
    const COMMANDS: [&[&str]; 2] =
        [&["prepare-stream", "ORDERS", "--into", "MIRROR", "--dry-run"], &["stream", "redrive"]];

    let mut servers = NatsCluster::start();
    servers.connect().await;

    let host = add_stream(&servers.server(0).url(), "ORDERS", 1).await;
    let survivor = servers.server((host + 1) % 3).url();
    add_stream(&survivor, "DEAD", 3).await;

    let node = NodeBuilder::new(ConnectOptions::new([&survivor]), ring(), NodeName::new("a").unwrap());
    let node = node.timing(Timing::for_lease(ELECTION_LIMIT));
    let node = Consumer::new("ORDERS", Ignore).dead_letter("dead.x").start(node).await.unwrap();

    let has_reported = || async { node.health().load.pop().ok_or("no report") };
    eventually(SETTLE_LIMIT, "the node has reported its dead letters' subject", has_reported).await;

    servers.server(host).stop();

    let repair = async {
        tokio::time::sleep(FAULT_TIME).await;
        tokio::task::block_in_place(|| servers.server(host).start_again());
    };

    let (outputs, ()) = tokio::join!(join_all(COMMANDS.map(|arguments| command(&survivor, arguments))), repair);
    for (arguments, output) in COMMANDS.iter().zip(outputs) {
        assert!(output.status.success(), "{arguments:?}: {}", text_of(&output));
    }
}
