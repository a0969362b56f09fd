//! Faults in a three-server JetStream cluster: loss of the bucket's leader, isolated servers and slow routes.

use std::path::Path;
use std::time::{Duration, Instant};

use nats_ring::internals::coord::{Key, Lease, LeaseState, Record};
use nats_ring::types::NodeName;

use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::nats_server::NatsCluster;
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;
use crate::common::proxy::{Link, Proxy};
use crate::common::routes::Routes;
use crate::world::{BUCKET, Bucket, DEFAULT_LEASE, SETTLE_LIMIT, STREAM, all, all_read, set, settled, start};

/// Elections were measured at 6 to 8 s. Afterwards the bucket has two of its three replicas.
pub const ELECTION_LIMIT: Duration = Duration::from_secs(25);

/// Waits for a server other than `not` to lead the bucket's stream, and returns its index.
async fn leader(url: &str, not: Option<usize>) -> usize {
    let servers: Vec<_> = url.split(',').map(|url| url.parse::<async_nats::ServerAddr>().unwrap()).collect();
    let jetstream = async_nats::jetstream::new(async_nats::connect(servers).await.unwrap());
    eventually(ELECTION_LIMIT, "the bucket has a leader", || async {
        let stream = jetstream.get_stream(STREAM).await.map_err(|error| error.to_string())?;
        let info = stream.cached_info();
        assert_eq!(info.config.num_replicas, 3);

        let name = info.cluster.as_ref().and_then(|cluster| cluster.leader.clone()).ok_or("none")?;
        let number = name.rsplit('-').next().unwrap().parse().unwrap();
        if Some(number) == not { Err(name) } else { Ok(number) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_the_stream_leader_evicts_no_node_and_preserves_epochs() {
    let mut cluster = NatsCluster::start();
    let nodes = start(&cluster.url(), &["node-1", "node-2", "node-3"], &[]).await;
    let everybody: Vec<&NodeProcess> = nodes.iter().collect();

    set(&nodes[0], &all(), "before").await.unwrap();
    let table = settled(&everybody, ELECTION_LIMIT).await;
    let before = Bucket::open(&cluster.url()).await.leases().await;
    let led = leader(&cluster.url(), None).await;
    let killed = Instant::now();

    cluster.server(led).kill9();
    let up: Vec<String> = (0..3).filter(|n| *n != led).map(|n| cluster.server(n).url()).collect();
    leader(&up.join(","), Some(led)).await;

    let elected = killed.elapsed();

    for node in &nodes {
        node.wait_ready(ELECTION_LIMIT).await;
    }

    all_read(&everybody, &all(), "before", ELECTION_LIMIT).await;
    let suspended = nodes.iter().filter(|node| node.log().contains("suspended: no heartbeat")).count();
    let served = killed.elapsed();

    eprintln!("leader killed: another after {elected:?}, {suspended} of 3 were suspended, all served after {served:?}");

    // Wait a little over one lease, long enough for any eviction to happen.
    tokio::time::sleep(DEFAULT_LEASE + DEFAULT_LEASE / 3).await;
    assert_eq!(settled(&everybody, ELECTION_LIMIT).await, table, "same owners, same epochs");

    let after = Bucket::open(&up.join(",")).await.leases().await;
    for (node, lease) in &after {
        assert_eq!((lease.incarnation, lease.state), (before[node].incarnation, before[node].state), "{node}");
    }

    set(&nodes[1], &all(), "after").await.unwrap();
    all_read(&everybody, &all(), "after", ELECTION_LIMIT).await;
}

/// An isolated server keeps its clients connected and gives them no notification.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_leave_an_isolated_server_without_losing_their_leases() {
    // Nodes pick servers at random, so in about one round in eleven no node is on the isolated server.
    for _ in 0..5 {
        if was_left().await {
            return;
        }
    }

    panic!("no node was ever on a server that was cut off");
}

/// Isolates a follower of the stream for two leases, and asserts that no node loses its lease. Returns whether any node
/// had to change servers.
async fn was_left() -> bool {
    let logs = tempfile::tempdir().unwrap();
    let (cluster, routes) = Routes::start(logs.path()).await;
    let nodes = start(&cluster.url(), &["node-1", "node-2", "node-3"], &[]).await;
    let everybody: Vec<&NodeProcess> = nodes.iter().collect();

    set(&nodes[0], &all(), "before").await.unwrap();
    let table = settled(&everybody, ELECTION_LIMIT).await;
    let cut_off = (leader(&cluster.url(), None).await + 1) % 3;

    routes.set(cut_off, Link::Swallowing);
    tokio::time::sleep(DEFAULT_LEASE * 2).await;
    all_read(&everybody, &all(), "before", DEFAULT_LEASE).await;
    routes.set(cut_off, Link::Open);
    leader(&cluster.url(), None).await;
    assert_eq!(settled(&everybody, ELECTION_LIMIT).await, table, "same owners, same epochs");

    let log_of_any = |what: &str| nodes.iter().any(|node| node.log().contains(what));
    assert!(!log_of_any("lease lost"), "a lease was lost");

    log_of_any("trying another server")
}

/// Two nodes. The second is on a follower of the stream, and has failed to connect to the other servers earlier.
struct NodeOnFollower {
    cluster: Cluster<NatsCluster>,
    follower: usize,
    routes: Routes,
    _proxies: Vec<Proxy>,
}

impl NodeOnFollower {
    async fn start(logs: &Path) -> Self {
        let (mut servers, routes) = Routes::start(logs).await;
        let first = start(&servers.url(), &["node-1"], &[]).await;
        let follower = (leader(&servers.url(), None).await + 1) % 3;

        let mut proxies = Vec::new();
        for server in 0..3 {
            proxies.push(Proxy::to(servers.server(server).port()).await);
        }
        let urls: Vec<_> = proxies.iter().map(Proxy::url).collect();

        let mut cluster = Cluster::new(servers, first);
        cluster.spawn_via("node-2", &urls.join(","), &[]);
        settled(&cluster.all_nodes(), ELECTION_LIMIT).await;

        proxies.iter().for_each(|proxy| proxy.set(Link::Cut));
        cluster.nodes[1].wait_log("suspended", SETTLE_LIMIT).await;
        cluster.nodes[0].wait_log("evicted an unresponsive node", SETTLE_LIMIT).await;
        proxies[follower].set(Link::Open);
        cluster.nodes[1].wait_log("lease lost", SETTLE_LIMIT).await;
        settled(&cluster.all_nodes(), ELECTION_LIMIT).await;
        proxies.iter().for_each(|proxy| proxy.set(Link::Open));

        set(&cluster.nodes[0], &all(), "before").await.unwrap();
        Self { cluster, follower, routes, _proxies: proxies }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_leaves_an_isolated_server_for_one_that_was_down_earlier() {
    let logs = tempfile::tempdir().unwrap();
    let ring = NodeOnFollower::start(logs.path()).await;

    ring.routes.set(ring.follower, Link::Swallowing);
    tokio::time::sleep(DEFAULT_LEASE * 2).await;

    all_read(&ring.cluster.all_nodes(), &all(), "before", DEFAULT_LEASE).await;
    assert_eq!(ring.cluster.nodes[1].log().matches("lease lost").count(), 1, "the lease was lost again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_evicted_on_an_isolated_server_rejoins_through_another() {
    let logs = tempfile::tempdir().unwrap();
    let ring = NodeOnFollower::start(logs.path()).await;

    ring.cluster.nodes[1].sigstop();
    settled(&[&ring.cluster.nodes[0]], ELECTION_LIMIT).await;
    ring.routes.set(ring.follower, Link::Swallowing);
    ring.cluster.nodes[1].sigcont();

    settled(&ring.cluster.all_nodes(), 2 * ELECTION_LIMIT).await;
}

/// Starts three servers that do not advertise each other's addresses, so a client knows only the servers it is given.
fn unadvertised(logs: &Path) -> NatsCluster {
    let ports = free_ports(3);
    let others = |n: usize| (0..3).filter(move |other| *other != n);
    let routes = (0..3).map(|n| others(n).map(|other| format!("nats://127.0.0.1:{}", ports[other])).collect());

    NatsCluster::start_routed(&ports, &routes.collect::<Vec<_>>(), logs, "")
}

/// Forces elections until server `number` leads the stream.
pub async fn lead(cluster: &mut NatsCluster, number: usize) {
    let url = cluster.server(number).url();
    let client = async_nats::connect(&url).await.unwrap();
    while leader(&url, None).await != number {
        client.request(format!("$JS.API.STREAM.LEADER.STEPDOWN.{STREAM}"), "".into()).await.unwrap();
    }
}

/// The node cannot move to another server, and without the hint its lease loss would be unexplained. An isolated leader
/// keeps responding: it rejects every heartbeat after the first because another write is awaiting consensus.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_knows_only_an_isolated_leader_advises_listing_all_servers() {
    let logs = tempfile::tempdir().unwrap();
    let mut cluster = tokio::task::block_in_place(|| unadvertised(logs.path()));
    let nodes = start(&cluster.server(0).url(), &["node-1"], &["--lease", "2s"]).await;

    lead(&mut cluster, 0).await;
    [1, 2].into_iter().for_each(|other| cluster.server(other).kill9());
    nodes[0].wait_log("list all servers of the cluster", DEFAULT_LEASE * 2).await;
}

/// The index of the metadata leader, which creates streams and consumers, according to the latest server log entry.
pub fn metadata_leader(logs: &Path) -> Option<usize> {
    const SAID: &str = "new metadata leader: server-";

    let text = |n| std::fs::read_to_string(logs.join(format!("server-{n}.log"))).unwrap_or_default();
    let mut said: Vec<String> = (0..3).flat_map(|n| text(n).lines().map(str::to_owned).collect::<Vec<_>>()).collect();
    said.retain(|line| line.contains(SAID));

    // Order by time of day, skipping the process ID and the date that precede it.
    let last = said.iter().max_by_key(|line| line.split(' ').nth(2).map(str::to_owned))?;
    last.split(SAID).nth(1)?.split('/').next()?.parse().ok()
}

/// Reads a node's lease from the stream's leader.
async fn lease_of(jetstream: &async_nats::jetstream::Context, node: &str) -> Result<Lease, String> {
    let stream = jetstream.get_stream_no_info(STREAM).await.map_err(|error| error.to_string())?;
    let subject = format!("$KV.{BUCKET}.lease.{node}");
    let last = stream.get_last_raw_message_by_subject(&subject).await.map_err(|error| error.to_string())?;

    match Record::decode(&Key::Lease(NodeName::new(node).unwrap()), &last.payload) {
        Ok(Record::Lease(lease)) => Ok(lease),
        other => Err(format!("{other:?}")),
    }
}

/// Reproduces the state after an outage of all servers, when writes succeed seconds before consumers can be created.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_unacknowledged_heartbeat_keeps_its_lease_while_no_watch_can_be_opened() {
    const LEASE: Duration = Duration::from_secs(2);
    let with_lease = ["--lease", "2s"];
    let logs = tempfile::tempdir().unwrap();
    let mut cluster = tokio::task::block_in_place(|| unadvertised(logs.path()));
    let meta = eventually(ELECTION_LIMIT, "consumers can be created", || async {
        metadata_leader(logs.path()).ok_or("nobody leads")
    });
    let meta = meta.await;
    let up: Vec<usize> = (0..3).filter(|n| *n != meta).collect();
    let urls = up.iter().map(|n| cluster.server(*n).url()).collect::<Vec<_>>().join(",");
    let proxy = Proxy::to(cluster.server(up[0]).port()).await;
    let mut nodes = start(&urls, &["node-1"], &with_lease).await;
    nodes.push(NodeProcess::spawn("node-2", &proxy.url(), &with_lease));
    settled(&nodes.iter().collect::<Vec<_>>(), SETTLE_LIMIT).await;

    // Move the stream's leadership off the metadata leader, so that the stream keeps working while that server is
    // paused.
    let client = async_nats::connect(cluster.server(up[1]).url()).await.unwrap();
    let jetstream = async_nats::jetstream::new(client.clone());
    while leader(&urls, None).await == meta {
        client.request(format!("$JS.API.STREAM.LEADER.STEPDOWN.{STREAM}"), "".into()).await.unwrap();
    }
    assert_eq!(metadata_leader(logs.path()), Some(meta));
    cluster.server(meta).pause();

    proxy.set_each(Link::Open, Link::Swallowing);
    // Wait for two heartbeats: the first is applied but its acknowledgement is lost, and the second conflicts with it.
    tokio::time::sleep(LEASE / 3).await;
    let landed = lease_of(&jetstream, "node-2").await.unwrap();
    proxy.set(Link::Open);
    let back = Instant::now();
    let renewed = eventually(ELECTION_LIMIT, "the lease is renewed, or lost", || async {
        let lease = lease_of(&jetstream, "node-2").await?;
        if lease.beat > landed.beat || lease.state != LeaseState::Live { Ok(lease) } else { Err(format!("{lease:?}")) }
    })
    .await;
    let took = back.elapsed();
    eprintln!("a beat landed unheard: {:?} {took:?} after the link was back", renewed.state);
    cluster.server(meta).resume();
    assert_eq!((renewed.incarnation, renewed.state), (landed.incarnation, LeaseState::Live));
    assert!(took < LEASE, "renewed only {took:?} after the link was back, when a watch could be opened");
    settled(&nodes.iter().collect::<Vec<_>>(), ELECTION_LIMIT).await;
    let after = Bucket::open(&urls).await.leases().await;
    assert_eq!((after["node-2"].incarnation, after["node-2"].state), (landed.incarnation, LeaseState::Live));
}

/// The request reaches the owner through a third server before the owner's server learns of the client's reply
/// subscription.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_one_shot_client_gets_a_response_despite_a_slow_route_to_the_owners_server() {
    let logs = tempfile::tempdir().unwrap();
    let (mut servers, routes) = Routes::start(logs.path()).await;
    let urls = [0, 1, 2].map(|n| servers.server(n).url());
    let mut cluster = Cluster::new(servers, []);

    cluster.spawn_via("node-0", &urls[0], &[]);
    cluster.spawn_via("node-1", &urls[1], &[]);
    cluster.wait_ready(ELECTION_LIMIT).await;

    settled(&cluster.all_nodes(), ELECTION_LIMIT).await;
    routes.set_between(1, 2, Link::Slow(Duration::from_millis(100)));

    let mut unanswered = Vec::new();
    for number in 0..40 {
        let client = async_nats::connect(&urls[2]).await.unwrap();
        let body = format!(r#"{{"key":"count-{number}"}}"#);
        let asked = client.request("cache-platform.incr", body.into());

        if !matches!(tokio::time::timeout(Duration::from_secs(2), asked).await, Ok(Ok(_))) {
            unanswered.push(number);
        }
    }

    assert_eq!(unanswered, Vec::<i32>::new());
}

/// Starts a round-robin load balancer for the servers, like a Kubernetes service, and returns its URL. The first
/// `first_at_first` connections go to server 0.
async fn one_address(ports: [u16; 3], first_at_first: usize) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("nats://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        for number in 0.. {
            let Ok((mut client, _)) = listener.accept().await else { return };

            let server = if number < first_at_first { 0 } else { number % 3 };
            tokio::spawn(async move {
                let mut server = tokio::net::TcpStream::connect(("127.0.0.1", ports[server])).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
    });

    url
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_behind_a_load_balancer_leaves_an_isolated_server() {
    let logs = tempfile::tempdir().unwrap();
    let (mut cluster, routes) = Routes::start(logs.path()).await;
    let ports = [0, 1, 2].map(|n| cluster.server(n).port());
    let nodes = start(&one_address(ports, 2).await, &["node-1"], &[]).await;

    set(&nodes[0], &all(), "before").await.unwrap();
    lead(&mut cluster, 1).await;
    routes.set(0, Link::Swallowing);
    tokio::time::sleep(DEFAULT_LEASE * 2).await;
    all_read(&[&nodes[0]], &all(), "before", DEFAULT_LEASE).await;
    set(&nodes[0], &all(), "after").await.unwrap();
    assert!(!nodes[0].log().contains("lease lost"), "{}", nodes[0].log());
}
