//! SIGKILL to a container's first process kills the node and its supervisor together. The restarted container ends the
//! old lease, using the `--life-file`.
#![cfg(target_os = "linux")]

use std::path::Path;
use std::time::Duration;

use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

/// Shorter than the lease, so that expiry cannot explain a takeover.
const LIMIT: Duration = Duration::from_secs(45);

fn start(server: &NatsServer, file: &Path) -> NodeProcess {
    let flags = ["--lease", "60s", "--partitions", "4", "--life-file", file.to_str().unwrap()];
    NodeProcess::spawn("node-1", &server.url(), &flags)
}

/// The lease of `node-1` as stored in the bucket.
async fn lease(server: &NatsServer) -> Vec<serde_json::Value> {
    let jetstream = async_nats::jetstream::new(async_nats::connect(server.url()).await.unwrap());
    let stored = jetstream.get_key_value("ring-cache-platform").await.unwrap().get("lease.node-1").await.unwrap();
    let lease: serde_json::Value = serde_json::from_slice(&stored.unwrap()).unwrap();

    ["incarnation", "state"].map(|field| lease.get(field).unwrap_or_else(|| panic!("{lease}")).clone()).into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_ends_its_predecessors_lease_but_a_copy_of_its_volume_does_not() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("life");
    let copy = folder.path().join("copy");
    let node = start(&server, &file);
    crate::eventually::eventually(LIMIT, "the incarnation is recorded", || async {
        std::fs::read_to_string(&file).ok().filter(|text| text.ends_with('}')).ok_or("empty")
    })
    .await;
    let live = lease(&server).await;

    std::fs::copy(&file, &copy).unwrap();
    let clone = start(&server, &copy);
    // A node examines the file before it logs its HTTP address.
    clone.address().await;
    clone.kill9();
    assert_eq!(lease(&server).await, live);

    node.kill9();
    start(&server, &file).wait_log("lease acquired", LIMIT).await;
}
