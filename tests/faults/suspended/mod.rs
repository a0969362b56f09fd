//! Kills the leader of a three-server JetStream cluster under load. Heartbeats fail for seconds, every gate closes, and
//! the nodes keep serving with their replicas.
//!
//! Library, HTTP and plain NATS clients read and write all partitions at all levels. Requests in flight through the
//! killed server are counted separately, because a lost response leaves their outcome unknown.
#![allow(unreachable_pub, dead_code, clippy::unwrap_used, clippy::print_stderr, clippy::disallowed_methods)]

mod load;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use load::Load;
use nats_ring::cache::{CacheClient, Limits};
use nats_ring::client::RingClient;
use nats_ring::types::RingName;
use serde_json::Value;

use crate::common::cli::PROGRAM;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsCluster;
use crate::common::node::NodeProcess;
use crate::drill::clients::{Front, Interface, Library, Plain};

const NAMES: [&str; 3] = ["node-1", "node-2", "node-3"];
/// The default, which gives followers on a busy machine time to respond. An election takes 5 to 11 s, so every gate
/// closes.
const LEASE: &str = "3s";
const LIMIT: Duration = Duration::from_secs(40);
/// Time allowed for clients to notice that the killed server's connections have closed.
const IN_FLIGHT: Duration = Duration::from_millis(100);
/// Maximum permitted response time.
const SLOWEST: Duration = Duration::from_secs(1);
const STREAM: &str = "KV_ring-cache-platform";

/// The number of the server that leads the bucket's stream.
async fn leader(url: &str) -> usize {
    let servers: Vec<_> = url.split(',').map(|url| url.parse::<async_nats::ServerAddr>().unwrap()).collect();
    let jetstream = async_nats::jetstream::new(async_nats::connect(servers).await.unwrap());
    eventually(LIMIT, "the bucket has a leader", || async {
        let stream = jetstream.get_stream(STREAM).await.map_err(|error| error.to_string())?;
        let name = stream.cached_info().cluster.as_ref().and_then(|cluster| cluster.leader.clone()).ok_or("none")?;
        name.rsplit('-').next().unwrap().parse().map_err(|_| name.clone())
    })
    .await
}

/// Waits until every node sees three replicas of every partition.
async fn wait_settled(nodes: &[NodeProcess]) {
    let http = Http::with_limit(Duration::from_secs(3));
    eventually(LIMIT, "every partition has three copies", || async {
        for node in nodes {
            let ring: Value = http.get(&node.url("/ring").await).await?.json();
            let few = |row: &&Value| row["in_sync"].as_array().is_none_or(|copies| copies.len() < NAMES.len());
            if let Some(row) = ring["partitions"].as_array().and_then(|rows| rows.iter().find(few)) {
                return Err(format!("{}: {row}", node.name));
            }
        }

        Ok(())
    })
    .await;
}

/// Reads an unlabelled metric of a node.
async fn figure(node: &NodeProcess, name: &str) -> u64 {
    let text = Http::new().get(&node.url("/metrics").await).await.unwrap().text();
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in\n{text}")).parse().unwrap()
}

/// The status that a node reported to load balancers and operators during the outage.
#[derive(Default)]
struct Heard {
    /// Bodies of failed `/ready` responses.
    not_ready: Vec<String>,
    /// Remaining serving time in seconds, from each report of suspension.
    remaining: Vec<f64>,
    /// Whether `nats_ring_suspended` and `/ring` also reported the suspension.
    elsewhere: bool,
    /// Output of `nats-ring owner`, which queries any node, during the suspension.
    owner: Option<String>,
}

/// Polls a node's status until `stop` is set.
async fn listen(base: String, url: String, stop: Arc<AtomicBool>) -> Heard {
    let http = Http::with_limit(Duration::from_secs(3));
    let mut heard = Heard::default();
    while !stop.load(Ordering::SeqCst) {
        tokio::time::sleep(Duration::from_millis(250)).await;
        let ready = http.get(&format!("{base}/ready")).await.unwrap();
        let body = ready.json();

        if ready.status != 200 {
            heard.not_ready.push(body.to_string());
        }

        let Some(remaining) = body["suspended"]["remaining_seconds"].as_f64() else { continue };

        heard.remaining.push(remaining);

        if !heard.elsewhere {
            let ring = http.get(&format!("{base}/ring")).await.unwrap().json();
            let figures = http.get(&format!("{base}/metrics")).await.unwrap().text();
            heard.elsewhere = ring["phase"] == "suspended"
                && ring["suspended"]["serves_with_copies"] == true
                && figures.lines().any(|line| line == "nats_ring_suspended 1");
        }

        // By then the other nodes, any of which may respond, are suspended too.
        if heard.owner.is_none() && remaining < 26.5 {
            let mut command = tokio::process::Command::new(PROGRAM);
            let printed = command.args(["owner", "k", "--nats", &url]).output().await.unwrap();
            heard.owner = Some(String::from_utf8([printed.stdout, printed.stderr].concat()).unwrap());
        }
    }

    heard
}

async fn interfaces(cluster: &NatsCluster, nodes: &[NodeProcess]) -> Vec<(&'static str, Arc<dyn Interface>)> {
    let ring = RingName::new("cache-platform").unwrap();
    let client = RingClient::connect(cluster.connect_options(), ring).await.unwrap();
    let library = Library(CacheClient::new(Arc::new(client), Limits::within_payload(1 << 20)));
    let servers: Vec<_> = cluster.url().split(',').map(|url| url.parse::<async_nats::ServerAddr>().unwrap()).collect();
    let options = || async_nats::ConnectOptions::new().reconnect_delay_callback(|_| Duration::from_millis(10));
    let mut bases = Vec::new();

    for node in nodes {
        bases.push(node.url("").await);
    }

    vec![
        ("library", Arc::new(library)),
        ("http", Arc::new(Front::new(Arc::new(Mutex::new(bases))))),
        ("plain", Arc::new(Plain(options().connect(servers).await.unwrap()))),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_the_jetstream_leader_fails_only_requests_in_flight_through_it() {
    let mut cluster = NatsCluster::start();
    let mut nodes = Vec::new();
    for name in NAMES {
        let node = NodeProcess::spawn(name, &cluster.url(), &["--lease", LEASE]);
        node.wait_ready(LIMIT).await;
        nodes.push(node);
    }

    wait_settled(&nodes).await;
    let load = Load::start(&interfaces(&cluster, &nodes).await);
    tokio::time::sleep(Duration::from_secs(3)).await;

    let led = leader(&cluster.url()).await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut listeners = Vec::new();

    for node in &nodes {
        listeners.push(tokio::spawn(listen(node.url("").await, cluster.url(), Arc::clone(&stop))));
    }

    let killed = Instant::now();
    cluster.server(led).kill9();

    let up: Vec<String> = (0..3).filter(|n| *n != led).map(|n| cluster.server(n).url()).collect();
    tokio::time::sleep(Duration::from_secs(1)).await;
    leader(&up.join(",")).await;

    let elected = killed.elapsed();
    eventually(LIMIT, "all have resumed", || async {
        let waits = nodes.iter().find(|node| !node.log().contains("resumed"));
        waits.map_or(Ok(()), |node| Err(node.name.clone()))
    })
    .await;

    let resumed = killed.elapsed();
    stop.store(true, Ordering::SeqCst);

    let heard = futures::future::try_join_all(listeners).await.unwrap();
    wait_settled(&nodes).await;
    tokio::time::sleep(Duration::from_secs(2)).await;

    let outcome = load.stop().await;
    let mut confirmed = Vec::new();
    for node in &nodes {
        confirmed.push(figure(node, "nats_ring_confirmed_requests_total").await);
    }

    eprintln!(
        "leader killed: another after {elected:.1?}, all resumed after {resumed:.1?}; confirmed requests {confirmed:?}"
    );

    let results = outcome.judge(killed, killed + IN_FLIGHT);

    for node in &nodes {
        for line in
            node.log().lines().filter(|line| ["WARN", "suspend", "resumed"].iter().any(|word| line.contains(word)))
        {
            eprintln!("    {}: {line}", node.name);
        }
    }

    assert!(
        confirmed.iter().all(|count| *count > 0),
        "each node has served while its lease was suspended: {confirmed:?}"
    );

    let suspended = "is suspended: it serves requests that all replicas confirm, for ";
    let owners: Vec<_> = heard.iter().filter_map(|heard| heard.owner.as_ref()).collect();
    assert!(owners.iter().any(|text| text.contains(suspended)), "{owners:#?}");

    for (node, heard) in nodes.iter().zip(&heard) {
        let most = heard.remaining.iter().copied().fold(0.0, f64::max);
        eprintln!(
            "    {}: said {} times that it was suspended, at first for {most} s more",
            node.name,
            heard.remaining.len()
        );

        let owner = heard.owner.as_deref().unwrap_or_default();
        assert!(owner.contains("owns partition"), "JetStream is away, and nodes can be asked: {owner}");

        // Ten leases, less the 3/4 of the first that has already passed.
        assert!(heard.elsewhere && (15.0..=27.75).contains(&most), "{}: {:?}", node.name, heard.remaining);

        // The node may have been connected to the killed server.
        let refused: Vec<_> = heard.not_ready.iter().filter(|text| !text.contains("not connected")).collect();
        assert!(refused.is_empty(), "a load balancer would have sent nothing any more: {refused:?}");
    }

    assert!(
        results.failed.is_empty(),
        "{} failed: {:#?}",
        results.failed.len(),
        &results.failed[..results.failed.len().min(8)]
    );
    assert!(results.lost.is_empty(), "{:#?}", results.lost);
    assert!(results.slowest <= SLOWEST, "{:?}", results.slowest);
}
