//! On a full node, entries in use win over entries that nobody reads, also across restarts and failover.

use std::ops::Range;
use std::time::SystemTime;

use hyper::Method;
use nats_ring::types::{KeyHash, PartitionCount};

use super::fixture::{DataDirs, LIMIT, set_all, stop};
use crate::common::cli::selected_program;
use crate::common::node::NodeProcess;
use crate::eventually::eventually;
use crate::http::Http;

const MEMORY: [&str; 2] = ["--memory", "16MiB"];

/// A client whose hot keys are all in one of the four partitions, and take more than a quarter of a node's memory.
struct Workload {
    http: Http,
    hot_keys: Vec<String>,
}

impl Workload {
    async fn start(node: &NodeProcess) -> Self {
        let partitions = PartitionCount::new(4).unwrap();
        let is_in_first = |key: &String| KeyHash::default().partition(key.as_bytes(), partitions).index() == 0;
        let hot_keys = (0..).map(|number| format!("hot-{number}")).filter(is_in_first).take(200).collect();
        let workload = Self { http: Http::new(), hot_keys };

        for (number, key) in workload.hot_keys.iter().enumerate() {
            workload.put(node, key, if number < 12 { 500_000 } else { 100 }).await;
        }

        workload
    }

    async fn put(&self, node: &NodeProcess, key: &str, len: usize) {
        eventually(LIMIT, "a write", || async {
            let status = try_put(&self.http, node, key, len).await?;
            if status < 300 { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
    }

    /// Reads the hot keys and returns how many exist.
    async fn read(&self, node: &NodeProcess) -> usize {
        let mut found = 0;

        for key in &self.hot_keys {
            let url = node.url(&format!("/v1/keys/{key}")).await;
            found += eventually(LIMIT, "a read", || async {
                match self.http.get(&url).await?.status {
                    200 => Ok(1),
                    404 => Ok(0),
                    status => Err(status.to_string()),
                }
            })
            .await;
        }

        found
    }

    /// In each round, reads the hot keys and then writes a third of a node's memory that is never read.
    async fn flood(&self, node: &NodeProcess, rounds: Range<usize>) {
        for round in rounds {
            assert_eq!(self.read(node).await, 200, "before round {round}");

            for number in 0..25 {
                self.put(node, &format!("cold-{round}-{number}"), 200_000).await;
            }
        }

        assert_eq!(self.read(node).await, 200);
    }
}

async fn try_put(http: &Http, node: &NodeProcess, key: &str, len: usize) -> Result<u16, String> {
    let url = node.url(&format!("/v1/keys/{key}")).await;
    let headers = [("content-type", "text/plain")];
    Ok(http.request_with(Method::PUT, &url, &headers, Some("v".repeat(len).into())).await?.status)
}

#[tokio::test]
async fn entries_in_use_survive_unread_writes_and_the_replay_of_those_writes() {
    let dirs = DataDirs::new();
    let flags = [MEMORY, ["--snapshot-interval", "1h"]].concat();
    let node = dirs.start("a", &flags).await;
    let workload = Workload::start(&node).await;
    workload.flood(&node, 0..4).await;

    let flooded_at = SystemTime::now();
    let usage = dirs.wait_for_file("a", ".usage").await;
    eventually(LIMIT, "a new usage record", || async {
        (usage.metadata().unwrap().modified().unwrap() > flooded_at).then_some(()).ok_or("an old one")
    })
    .await;
    node.kill9();

    assert_eq!(workload.read(&dirs.start("a", &flags).await).await, 200);
}

#[tokio::test]
async fn entries_in_use_survive_a_restart_with_less_memory() {
    let dirs = DataDirs::new();
    let node = dirs.start("a", &[]).await;
    let workload = Workload::start(&node).await;
    workload.flood(&node, 0..3).await;
    stop(&node).await;

    assert_eq!(workload.read(&dirs.start("a", &MEMORY).await).await, 200);
}

#[tokio::test]
async fn entries_in_use_survive_a_full_sync_to_a_smaller_node_and_a_failover() {
    let dirs = DataDirs::new();
    let large = dirs.start("a", &["--replicas", "2"]).await;
    let workload = Workload::start(&large).await;
    workload.flood(&large, 0..3).await;

    let small = dirs.start("b", &MEMORY).await;
    set_all(&large, 0..20, "in sync", "strong").await;
    large.kill9();

    assert_eq!(workload.read(&small).await, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_do_not_take_the_memory_that_was_freed_for_each_other() {
    let dirs = DataDirs::new();
    let mut command = std::process::Command::new(selected_program());
    // Each value is larger than an equal share of the 64 partitions.
    command.args(["--node", "a", "--nats", &dirs.cluster.server.url(), "--http", ":0", "--lease", "10s"]).args(MEMORY);
    let node = &NodeProcess::spawn_command("a", command);
    node.wait_ready(LIMIT).await;
    set_all(node, 0..20, "served", "eventual").await;

    let writers = (0..8).map(|writer| async move {
        let http = Http::new();
        for number in 0..40 {
            let status = try_put(&http, node, &format!("key-{writer}-{number}"), 300_000).await.unwrap();
            assert!(status < 300, "{status}");
        }
    });
    futures::future::join_all(writers).await;
}
