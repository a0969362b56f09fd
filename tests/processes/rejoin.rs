//! A node that returns soon, after a freeze past its lease or a restart from disk, is sent only the writes that it
//! missed. The bytes sent are read from the owner's metrics.
#![allow(clippy::unwrap_used, clippy::print_stdout)] // The tests print the bytes sent.

use crate::common;

use std::path::Path;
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

const LIMIT: Duration = Duration::from_secs(60);
const VALUE_BYTES: usize = 50_000;
const MEGABYTE: u64 = 1_000_000;
/// 50 MB in one partition, of which 1 MB is later overwritten.
const ENTRIES: usize = 1000;
const AGAIN: usize = 20;

fn spawn(server: &NatsServer, name: &str, more: &[&str]) -> NodeProcess {
    // A long lease, so that a loaded machine causes no unintended eviction.
    let settings = ["--partitions", "1", "--lease", "4s", "--return-delay", "3m"];
    NodeProcess::spawn(name, &server.url(), &[&settings[..], more].concat())
}

fn value(number: usize, round: usize) -> String {
    format!("\"{round}-{}\"", char::from(b'a' + (number % 26) as u8).to_string().repeat(VALUE_BYTES))
}

/// Starts two nodes; the second replicates everything that the first owns.
async fn start_cluster(more: &[&str]) -> Cluster {
    let server = NatsServer::start();
    let first = spawn(&server, "node-1", more);
    first.wait_ready(LIMIT).await;

    let second = spawn(&server, "node-2", more);
    second.wait_ready(LIMIT).await;

    let ring = RingName::new("cache-platform").unwrap();
    let client = RingClient::connect(server.connect_options(), ring).await.unwrap();
    let cache = CacheClient::new(std::sync::Arc::new(client), Limits { max_value_bytes: 1 << 19 });
    let cluster = Cluster::new(server, [first, second]).with_cache(cache).with_server_killed_first();

    two_copies(&cluster).await;
    write(&cluster, ENTRIES, 0, Consistency::Quorum).await;
    cluster
}

async fn two_copies(cluster: &Cluster) {
    let http = Http::with_limit(Duration::from_secs(5));
    let url = cluster.nodes[0].url("/ring").await;
    eventually(LIMIT, "two copies in sync", || async {
        let ring = http.get(&url).await?.json();
        let copies = ring["partitions"][0]["in_sync"].as_array().map_or(0, Vec::len);
        if copies == 2 { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
}

async fn write(cluster: &Cluster, count: usize, round: usize, level: Consistency) {
    let cache = cluster.cache().clone().with_consistency(level);
    let writes = (0..count).map(|number| {
        let cache = cache.clone();
        async move { cache.set(format!("key-{number}").into(), value(number, round).into(), None).await.map(|_| ()) }
    });

    futures::stream::iter(writes).buffer_unordered(8).try_collect::<()>().await.unwrap();
}

/// The bytes that the first node has sent in full syncs and in incremental catch-up.
async fn count_sent(cluster: &Cluster) -> (u64, u64) {
    let text = Http::new().get(&cluster.nodes[0].url("/metrics").await).await.unwrap().text();
    let of = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("no {name}: {text}"));
        line.trim().parse::<f64>().unwrap() as u64
    };

    (of("nats_ring_copied_bytes_total "), of("nats_ring_difference_bytes_total "))
}

/// Stops the first node, so that reads are served from the second node's data.
async fn assert_second_has_all(cluster: &mut Cluster) {
    cluster.nodes[0].sigterm();
    assert_eq!(cluster.nodes[0].wait_exit(LIMIT).await, Some(0));

    for number in (0..ENTRIES).step_by(7).chain(0..AGAIN) {
        let found = cluster.cache().get(format!("key-{number}").into()).await.unwrap().found.map(|found| found.value);
        let expected = value(number, usize::from(number < AGAIN));
        assert!(found.as_deref() == Some(expected.as_bytes()), "key-{number}");
    }
}

fn report(what: &str, (before, after): ((u64, u64), (u64, u64))) -> u64 {
    let copied = after.0 - before.0;
    let missed = after.1 - before.1;
    println!("{what}: {copied} bytes of copies and {missed} of what was missed, of {} in all", ENTRIES * VALUE_BYTES);

    copied + missed
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_frozen_past_its_lease_is_sent_what_it_missed() {
    let mut cluster = start_cluster(&[]).await;
    let before = count_sent(&cluster).await;
    cluster.nodes[1].sigstop();
    cluster.nodes[0].wait_log("evicted an unresponsive node", LIMIT).await;
    write(&cluster, AGAIN, 1, Consistency::Eventual).await;
    cluster.nodes[1].sigcont();
    two_copies(&cluster).await;

    let sent = report("frozen past its lease", (before, count_sent(&cluster).await));

    // Writes replicated while the node was still in the in-sync set reached its socket, and are not counted.
    assert!((MEGABYTE / 2..=2 * MEGABYTE).contains(&sent), "{sent}");
    assert_second_has_all(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_resumes_from_its_persisted_data() {
    let folder = tempfile::tempdir().unwrap();
    let kept = |folder: &Path| std::fs::read_dir(folder).unwrap().count();
    let keep = ["--data-dir", folder.path().to_str().unwrap()];
    let mut cluster = start_cluster(&keep).await;
    let before = count_sent(&cluster).await;

    cluster.nodes[1].sigterm();
    assert_eq!(cluster.nodes[1].wait_exit(LIMIT).await, Some(0));
    assert_eq!(kept(folder.path()), 4, "one partition, the ring file and two locks: {}", cluster.nodes[1].log());

    write(&cluster, AGAIN, 1, Consistency::Eventual).await;
    cluster.nodes[1] = spawn(&cluster.server, "node-2", &keep);
    two_copies(&cluster).await;

    let sent = report("restarted with what it kept", (before, count_sent(&cluster).await));
    assert!((MEGABYTE..=2 * MEGABYTE).contains(&sent), "{sent}");

    // Once in sync, the node records that the loaded files were used, by way of a temporary file.
    eventually(LIMIT, "two locks, and the directory of the loaded files", || async {
        let names = Vec::from_iter(std::fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().file_name()));
        if names.len() == 3 { Ok(()) } else { Err(names) }
    })
    .await;

    assert_second_has_all(&mut cluster).await;
}
