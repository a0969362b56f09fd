//! The ring works on the oldest supported NATS server and on the newest, and rejects unsupported versions.
//!
//! Each supported server runs the same scenario: set, get and delete through each of three nodes, a TTL, a drain, a
//! crash and a NATS restart.
#![allow(clippy::unwrap_used)]

use crate::common;

use std::time::Duration;

use common::cluster::Cluster;
use common::eventually::eventually;
use common::nats_server::{NatsServer, ServerOptions, old_server};
use common::node::NodeProcess;
use hyper::Method;
use serde_json::{Value, json};

/// The versions that `nats/install.sh --old-servers` installs: the latest of the oldest supported series, the latest of
/// the series before it, one that loses keys, and one on which the tests of stream consumers purge by subject.
const OLDEST_ACCEPTED: &str = "2.11.11";
const TOO_OLD: &str = "2.10.26";
const LOSES_KEYS: &str = "2.12.8";
const UNSAFE_PURGES: &str = "2.14.6";
const LIMIT: Duration = Duration::from_secs(60);
const KEYS: usize = 48;

async fn start_cluster(options: ServerOptions) -> Cluster {
    let server = NatsServer::start_with(options);
    let names = ["node-1", "node-2", "node-3"];
    let nodes = names.map(|name| NodeProcess::spawn(name, &server.url(), &["--lease", "1s"]));
    let cluster = Cluster::new(server, nodes).with_server_killed_first();

    wait_settled(&cluster).await;
    cluster
}

/// Waits until every node is ready and sees every partition served by one of these nodes.
async fn wait_settled(cluster: &Cluster) {
    let names: Vec<&str> = cluster.nodes.iter().map(|node| node.name.as_str()).collect();
    for node in &cluster.nodes {
        node.wait_ready(LIMIT).await;
        let health = node.url("/health?scope=ring").await;
        let ring = node.url("/ring").await;

        eventually(LIMIT, &format!("{} sees a whole ring of {names:?}", node.name), || async {
            let health = cluster.http.get(&health).await?;
            let ring = cluster.http.get(&ring).await?.json();
            let owners: Vec<&str> = owners(&ring);
            let all = names.iter().all(|name| owners.contains(name));
            let only = owners.iter().all(|owner| names.contains(owner));

            if health.status == 200 && all && only { Ok(()) } else { Err(format!("{} {ring}", health.text())) }
        })
        .await;
    }
}

async fn set(cluster: &Cluster, node: usize, body: Value) {
    let url = cluster.nodes[node].url("/set").await;
    let answer = cluster.http.post(&url, &body).await.unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text());
}

/// Reads `key` through `node`.
async fn get(cluster: &Cluster, node: usize, key: &str) -> Option<Value> {
    let url = cluster.nodes[node].url(&format!("/get?key={key}")).await;
    let answer = cluster.http.get(&url).await.unwrap();
    match answer.status {
        200 => Some(answer.json()["value"].clone()),
        404 => None,
        _ => panic!("{} {}", answer.status, answer.text()),
    }
}

async fn delete(cluster: &Cluster, node: usize, key: &str) -> Value {
    let url = cluster.nodes[node].url(&format!("/delete?key={key}")).await;
    cluster.http.request(Method::DELETE, &url, None).await.unwrap().json()["deleted"].clone()
}

/// Sets every key through the nodes in turn, then reads each through the next node.
async fn set_and_get_all(cluster: &Cluster, round: &str) {
    for number in 0..KEYS {
        set(cluster, number % cluster.nodes.len(), json!({"key": format!("k{number}"), "value": round})).await;
    }

    get_all(cluster, round).await;
}

async fn get_all(cluster: &Cluster, round: &str) {
    for number in 0..KEYS {
        let found = get(cluster, (number + 1) % cluster.nodes.len(), &format!("k{number}")).await;
        assert_eq!(found, Some(json!(round)), "k{number}");
    }
}

async fn read_epochs(cluster: &Cluster) -> Vec<Value> {
    let ring = cluster.http.get(&cluster.nodes[0].url("/ring").await).await.unwrap().json();
    ring["partitions"].as_array().unwrap().iter().map(|partition| partition["epoch"].clone()).collect()
}

fn owners(ring: &Value) -> Vec<&str> {
    let partitions = ring["partitions"].as_array().unwrap();
    partitions.iter().map(|partition| partition["owner"].as_str().unwrap_or("nobody")).collect()
}

async fn scenario(options: ServerOptions) {
    let mut cluster = start_cluster(options).await;
    set_and_get_all(&cluster, "first").await;
    for node in 0..3 {
        let key = format!("gone-{node}");
        set(&cluster, node, json!({"key": key, "value": 1})).await;
        assert_eq!(delete(&cluster, (node + 1) % 3, &key).await, true);
        assert_eq!(get(&cluster, (node + 2) % 3, &key).await, None);
        assert_eq!(delete(&cluster, node, &key).await, false);
    }
    set(&cluster, 0, json!({"key": "short", "value": 1, "ttl": 1.0})).await;
    eventually(LIMIT, "an entry with a ttl of a second goes", || async {
        get(&cluster, 1, "short").await.map_or(Ok(()), |_| Err("still there"))
    })
    .await;

    let leaving = cluster.nodes.pop().unwrap();
    leaving.sigterm();
    assert_eq!(leaving.wait_exit(LIMIT).await, Some(0), "{}", leaving.log());
    wait_settled(&cluster).await;
    get_all(&cluster, "first").await;

    let killed = cluster.nodes.pop().unwrap();
    killed.kill9();
    wait_settled(&cluster).await;
    set_and_get_all(&cluster, "second").await;

    let epochs = read_epochs(&cluster).await;
    cluster.server.restart();
    wait_settled(&cluster).await;
    assert_eq!(read_epochs(&cluster).await, epochs, "nobody lost anything while NATS was away for a moment");
    get_all(&cluster, "second").await;
    set_and_get_all(&cluster, "third").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ring_works_on_the_oldest_accepted_server() {
    let program = old_server(OLDEST_ACCEPTED);
    scenario(ServerOptions { program: Some(program), ..ServerOptions::default() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_ring_works_on_the_newest_server() {
    scenario(ServerOptions::default()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_older_than_the_minimum_version_is_rejected() {
    let program = old_server(TOO_OLD);
    let server = NatsServer::start_with(ServerOptions { program: Some(program), ..ServerOptions::default() });
    let node = NodeProcess::spawn("node-1", &server.url(), &[]);
    assert_eq!(node.wait_exit(LIMIT).await, Some(3), "{}", node.log());

    let line = node.wait_log("nats-ring: ", LIMIT).await;
    assert!(line.contains(TOO_OLD) && line.contains("upgrade it to 2.11.0 or later"), "{line}");
}

/// Gives `server` the bucket of an existing ring, as if the server's version had changed after the ring was created.
async fn begin_ring(server: &NatsServer) {
    let other = NatsServer::start();
    let node = NodeProcess::spawn("node-1", &other.url(), &[]);
    node.wait_ready(LIMIT).await;

    let bucket = async |server: &NatsServer| {
        let jetstream = async_nats::jetstream::new(async_nats::connect(server.url()).await.unwrap());
        let config =
            async_nats::jetstream::kv::Config { bucket: "ring-cache-platform".to_owned(), ..Default::default() };
        match jetstream.get_key_value(&config.bucket).await {
            Ok(bucket) => bucket,
            Err(_) => jetstream.create_key_value(config).await.unwrap(),
        }
    };

    let meta = bucket(&other).await.get("meta").await.unwrap().unwrap();
    bucket(server).await.put("meta", meta).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_loses_keys_is_rejected_for_a_new_ring_and_warned_about_for_an_existing_one() {
    let program = old_server(LOSES_KEYS);
    let server = NatsServer::start_with(ServerOptions { program: Some(program), ..ServerOptions::default() });
    let node = NodeProcess::spawn("node-1", &server.url(), &[]);
    assert_eq!(node.wait_exit(LIMIT).await, Some(3), "{}", node.log());

    let line = node.wait_log("nats-ring: ", LIMIT).await;
    assert!(line.contains(LOSES_KEYS) && line.contains("upgrade it to 2.12.10 or later"), "{line}");

    begin_ring(&server).await;
    let node = NodeProcess::spawn("node-1", &server.url(), &[]);
    node.wait_ready(LIMIT).await;
    node.wait_log("loses keys", LIMIT).await;
}

#[test]
fn the_tested_versions_match_the_installer() {
    let script = include_str!("../../nats/install.sh");
    let versions = [OLDEST_ACCEPTED, TOO_OLD, LOSES_KEYS, UNSAFE_PURGES].join(" ");

    assert!(script.contains(&format!("OLD_VERSIONS=\"{versions}\"")), "nats/install.sh");
}
