//! Replica reservation, with four nodes and three replicas on a real server. While a node restarts from disk its
//! replicas are not reassigned, and on return it is sent only the writes that it missed. If it does not return, they
//! are reassigned.
#![allow(clippy::unwrap_used, clippy::print_stdout)] // The tests print the bytes sent.

use crate::common;

use std::collections::BTreeSet;
use std::time::Duration;

use common::cluster::Cluster;
use common::eventually::eventually;
use common::http::Http;
use common::nats_server::NatsServer;
use common::node::NodeProcess;
use futures::{StreamExt, TryStreamExt};
use nats_ring::cache::{CacheClient, Limits};
use nats_ring::client::RingClient;
use nats_ring::types::{Consistency, RingName};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(90);
const PARTITIONS: usize = 12;
const VALUE_BYTES: usize = 20_000;
/// 12 MB in total, of which a tenth is overwritten while one node is offline.
const ENTRIES: usize = 600;
const AGAIN: usize = 60;

struct PersistentRing {
    cluster: Cluster,
    folder: tempfile::TempDir,
    delay: &'static str,
}

/// The in-sync set of each partition.
type Sets = Vec<BTreeSet<String>>;

impl PersistentRing {
    async fn start(delay: &'static str) -> Self {
        let server = NatsServer::start();
        let ring = RingName::new("cache-platform").unwrap();
        let folder = tempfile::tempdir().unwrap();
        let first = spawn(&server, &folder, delay, 1);

        first.wait_ready(LIMIT).await;
        let client = RingClient::connect(server.connect_options(), ring).await.unwrap();
        let cache = CacheClient::new(std::sync::Arc::new(client), Limits { max_value_bytes: 1 << 19 });
        let cluster = Cluster::new(server, [first]).with_cache(cache).with_server_killed_first();
        let mut fixture = Self { cluster, folder, delay };

        for number in 2..=4 {
            let node = spawn(&fixture.cluster.server, &fixture.folder, delay, number);
            node.wait_ready(LIMIT).await;
            fixture.cluster.nodes.push(node);
        }

        fixture.at_rest(4).await;
        fixture.write(ENTRIES, 0, Consistency::Quorum).await;
        fixture
    }

    /// The first node's view of the ring.
    async fn ring(&self) -> Value {
        Http::with_limit(Duration::from_secs(5)).get(&self.cluster.nodes[0].url("/ring").await).await.unwrap().json()
    }

    /// Waits until every partition has three in-sync replicas, spread evenly over `nodes` nodes.
    async fn at_rest(&self, nodes: usize) -> Sets {
        eventually(LIMIT, "three copies of each", || async {
            let sets = sets(&self.ring().await);
            let holders: BTreeSet<&String> = sets.iter().flatten().collect();
            let held = |node: &String| sets.iter().filter(|set| set.contains(node)).count();
            let full = sets.iter().all(|set| set.len() == 3) && holders.len() == nodes;
            let even = holders.iter().all(|node| held(node) == PARTITIONS * 3 / nodes);

            if full && even { Ok(sets) } else { Err(format!("{sets:?}")) }
        })
        .await
    }

    async fn write(&self, count: usize, round: usize, level: Consistency) {
        let cache = self.cluster.cache().clone().with_consistency(level);
        let writes = (0..count).map(|number| {
            let cache = cache.clone();
            async move { cache.set(format!("key-{number}").into(), value(number, round).into(), None).await.map(|_| ()) }
        });

        futures::stream::iter(writes).buffer_unordered(8).try_collect::<()>().await.unwrap();
    }

    async fn assert_holds(&self) {
        for number in 0..ENTRIES {
            let found =
                self.cluster.cache().get(format!("key-{number}").into()).await.unwrap().found.map(|found| found.value);
            let expected = value(number, usize::from(number < AGAIN));
            assert!(found.as_deref() == Some(expected.as_bytes()), "key-{number}");
        }
    }

    /// The bytes that these nodes have sent in full syncs and in incremental catch-up.
    async fn sent(&self, nodes: &[NodeProcess]) -> (u64, u64) {
        let mut sum = (0, 0);
        for node in nodes {
            let text = Http::new().get(&node.url("/metrics").await).await.unwrap().text();
            let of = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().to_owned();
            sum.0 += of("nats_ring_copied_bytes_total ").parse::<f64>().unwrap() as u64;
            sum.1 += of("nats_ring_difference_bytes_total ").parse::<f64>().unwrap() as u64;
        }

        sum
    }

    /// Drains the last node and waits for it to exit.
    async fn stop_last(&mut self) {
        self.cluster.nodes[3].sigterm();
        assert_eq!(self.cluster.nodes[3].wait_exit(LIMIT).await, Some(0), "{}", self.cluster.nodes[3].log());
    }
}

fn spawn(server: &NatsServer, folder: &tempfile::TempDir, delay: &str, number: usize) -> NodeProcess {
    let name = format!("node-{number}");
    let keep = folder.path().join(&name);
    std::fs::create_dir_all(&keep).unwrap();

    let partitions = PARTITIONS.to_string();

    // A long lease, so that a loaded machine causes no unintended eviction.
    let settings = ["--partitions", &partitions, "--lease", "6s", "--return-delay", delay, "--data-dir"];
    let settings: Vec<&str> = settings.into_iter().chain([keep.to_str().unwrap()]).collect();
    NodeProcess::spawn(&name, &server.url(), &settings)
}

fn value(number: usize, round: usize) -> String {
    format!("\"{round}-{}\"", char::from(b'a' + (number % 26) as u8).to_string().repeat(VALUE_BYTES))
}

fn sets(ring: &Value) -> Sets {
    let names = |partition: &Value| {
        let replicas = partition["in_sync"].as_array().unwrap().iter();
        replicas.map(|name| name.as_str().unwrap().to_owned()).collect()
    };

    ring["partitions"].as_array().unwrap().iter().map(names).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_restarted_in_time_regains_its_replicas_without_a_full_sync() {
    let mut fixture = PersistentRing::start("5m").await;
    let before = fixture.at_rest(4).await;
    let sent_before = fixture.sent(&fixture.cluster.nodes[..3]).await;

    fixture.stop_last().await;
    let ring = fixture.ring().await;
    let kept = &ring["places_kept"][0];
    assert_eq!((kept["node"].as_str(), kept["places"].as_u64()), (Some("node-4"), Some(9)), "{ring}");
    assert!(kept["remaining_seconds"].as_f64().unwrap() > 60.0, "{kept}");

    let without = |set: &BTreeSet<String>| set.iter().filter(|name| *name != "node-4").cloned().collect();
    assert_eq!(sets(&ring), before.iter().map(without).collect::<Sets>(), "nobody is made a copy");

    fixture.write(AGAIN, 1, Consistency::Quorum).await;
    fixture.cluster.nodes[3] = spawn(&fixture.cluster.server, &fixture.folder, fixture.delay, 4);
    fixture.cluster.nodes[3].wait_ready(LIMIT).await;
    assert_eq!(fixture.at_rest(4).await, before, "as before");

    let sent = fixture.sent(&fixture.cluster.nodes[..3]).await;
    let copied = sent.0 - sent_before.0;
    let missed = sent.1 - sent_before.1;

    println!(
        "restarted: {copied} bytes of copies and {missed} of what was missed, of {} in all",
        ENTRIES * VALUE_BYTES
    );

    let anew = (AGAIN * VALUE_BYTES) as u64;
    assert_eq!(copied, 0);
    assert!((anew / 3..anew * 3 / 2).contains(&missed), "{missed} of {anew}");
    assert_eq!(fixture.sent(&fixture.cluster.nodes[3..]).await.0, 0, "nor by the one that is back");

    fixture.assert_holds().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_reassigned_after_the_return_delay() {
    let mut fixture = PersistentRing::start("8s").await;
    let before = fixture.sent(&fixture.cluster.nodes[..3]).await;
    fixture.stop_last().await;
    assert_eq!(fixture.ring().await["places_kept"][0]["node"], "node-4");
    assert_eq!(fixture.sent(&fixture.cluster.nodes[..3]).await.0, before.0);

    fixture.cluster.nodes[0].wait_log("no longer reserved", LIMIT).await;
    fixture.at_rest(3).await;

    let copied = fixture.sent(&fixture.cluster.nodes[..3]).await.0 - before.0;
    println!("not back: {copied} bytes of copies, of {} in all", ENTRIES * VALUE_BYTES);
    assert!(copied > (ENTRIES * VALUE_BYTES / 2) as u64, "{copied}");
    assert_eq!(fixture.ring().await["places_kept"], serde_json::json!([]));

    fixture.write(AGAIN, 1, Consistency::Strong).await;
    fixture.assert_holds().await;
}
