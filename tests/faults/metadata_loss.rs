//! Recovery from metadata loss: the bucket is deleted, recreated by a joining node, rolled back, or lost with its disk.
//! Also covers recovery from disk after all nodes restart.

use std::time::Duration;

use crate::common::cli::PROGRAM;
use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::world::{
    Bucket, DRAIN_LIMIT, FAST, Read, Row, SETTLE_LIMIT, all, all_read, delete, read_all, served_table, set, settled,
    start, three,
};

/// The target is two leases plus two seconds. The margin allows for scheduling delays when tests run in parallel.
const AGAIN_WITHIN: Duration = Duration::from_secs(15);

fn refs(nodes: &[NodeProcess]) -> Vec<&NodeProcess> {
    nodes.iter().collect()
}

async fn delete_bucket(server: &NatsServer) {
    let client = async_nats::connect(server.url()).await.unwrap();
    async_nats::jetstream::new(client).delete_stream(crate::world::STREAM).await.unwrap();
}

/// Returns each node's heartbeat count.
async fn beats(server: &NatsServer) -> Vec<u64> {
    Bucket::open(&server.url()).await.leases().await.into_values().map(|lease| lease.beat).collect()
}

/// Asserts that the ring resumes in `generation` with all its entries. Its epochs must exceed every possible epoch of
/// earlier generations, so that no version is reused.
async fn goes_on(nodes: &[&NodeProcess], generation: u64, value: &str) {
    eventually(AGAIN_WITHIN, "every partition is served in the next generation", || async {
        let table = served_table(nodes[0]).await?;
        let later = |(_, epoch): &&Row| *epoch > (generation - 1) << 32;
        let there = table.iter().filter(later).count();

        if there == table.len() { Ok(()) } else { Err(format!("{there} of {} partitions", table.len())) }
    })
    .await;

    settled(nodes, SETTLE_LIMIT).await;
    all_read(nodes, &all(), value, SETTLE_LIMIT).await;
    set(nodes[0], &all(), "after").await.unwrap();
    all_read(nodes, &all(), "after", SETTLE_LIMIT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_survive_repeated_bucket_deletion() {
    let (server, nodes) = three(FAST).await;
    let ring = Bucket::open(&server.url()).await.meta().await.nonce;
    set(&nodes[0], &all(), "before").await.unwrap();
    delete_bucket(&server).await;
    goes_on(&refs(&nodes), 2, "before").await;
    delete_bucket(&server).await;
    goes_on(&refs(&nodes), 3, "after").await;
    assert_eq!(Bucket::open(&server.url()).await.meta().await.nonce, ring);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_node_that_recreates_the_bucket_joins_the_running_ring() {
    let (server, mut nodes) = three(FAST).await;
    let ring = Bucket::open(&server.url()).await.meta().await.nonce;
    set(&nodes[0], &all(), "before").await.unwrap();
    delete_bucket(&server).await;
    nodes.push(NodeProcess::spawn("node-4", &server.url(), FAST));
    nodes[3].wait_ready(AGAIN_WITHIN).await;
    goes_on(&refs(&nodes), 2, "before").await;
    assert_eq!(Bucket::open(&server.url()).await.meta().await.nonce, ring);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_survive_nats_restarting_with_an_older_or_empty_disk() {
    let (mut server, nodes) = three(FAST).await;
    server.stop();

    let older = server.copy_files();
    server.start_again();

    let then = beats(&server).await;
    eventually(SETTLE_LIMIT, "all have renewed their leases since", || async {
        let now = beats(&server).await;
        if now.iter().zip(&then).all(|(now, then)| now > then) { Ok(()) } else { Err(format!("{then:?}, {now:?}")) }
    })
    .await;

    set(&nodes[0], &all(), "before").await.unwrap();
    server.stop();
    server.restore_files(older);
    server.start_again();
    goes_on(&refs(&nodes), 2, "before").await;
    server.stop();
    server.restore_files(tempfile::tempdir().unwrap());
    server.start_again();
    goes_on(&refs(&nodes), 3, "after").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_survive_a_graceful_restart_of_all_nodes() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let flags = [FAST, &["--data-dir", folder.path().to_str().unwrap()]].concat();
    let names = ["node-1", "node-2", "node-3"];
    let nodes = start(&server.url(), &names, &flags).await;

    set(&nodes[0], &all(), "before").await.unwrap();
    nodes.iter().for_each(NodeProcess::sigterm);

    for node in &nodes {
        assert_eq!(node.wait_exit(DRAIN_LIMIT).await, Some(0), "{}", node.log());
    }

    // Start in a different order: the first node up must either have all the data or wait for a node that does.
    let nodes = start(&server.url(), &["node-3", "node-1", "node-2"], &flags).await;
    let read = read_all(&nodes[0], &all()).await;
    assert!(read.iter().all(|read| *read == Read::Value("before".to_owned())), "{read:?}");
}

/// Simulates a power failure, except that unsynced writes still reach the disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_and_deletes_survive_killing_all_nodes() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let flags = [FAST, &["--data-dir", folder.path().to_str().unwrap(), "--snapshot-interval", "10s"]].concat();
    let names = ["node-1", "node-2", "node-3"];
    let mut value = "before".to_owned();
    let mut nodes = start(&server.url(), &names, &flags).await;
    let all = all();
    let (gone, stay) = all.split_at(20);

    for round in 0..3 {
        set(&nodes[0], gone, &value).await.unwrap();
        value = format!("round {round}");
        set(&nodes[0], stay, &value).await.unwrap();
        delete(&nodes[1], gone).await;

        // At *eventual* an owner responds before its followers have the write, and a follower is restarted first.
        tokio::time::sleep(Duration::from_millis(500)).await;

        if round == 1 {
            // Long enough for new snapshots to be written and the old files removed.
            tokio::time::sleep(Duration::from_secs(12)).await;
        }

        nodes.iter().for_each(NodeProcess::kill9);
        nodes = start(&server.url(), &["node-3", "node-1", "node-2"], &flags).await;

        // In the shorter rounds, a node may be killed while it is still persisting the data it received.
        if round == 1 {
            for node in &nodes {
                assert!(!node.log().contains("some replicas or recent writes are missing"), "{round}: {}", node.log());
            }
        }

        let read = read_all(&nodes[0], stay).await;
        assert!(read.iter().all(|read| *read == Read::Value(value.clone())), "{round}: {read:?}");

        let read = read_all(&nodes[0], gone).await;
        assert!(read.iter().all(|read| *read == Read::Missing), "{round}: {read:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_survive_killing_all_nodes_and_losing_the_nats_disk() {
    let mut server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let flags = [FAST, &["--data-dir", folder.path().to_str().unwrap(), "--snapshot-interval", "10s"]].concat();
    let nodes = start(&server.url(), &["node-1", "node-2", "node-3"], &flags).await;
    let ring = Bucket::open(&server.url()).await.meta().await.nonce;

    set(&nodes[0], &all(), "before").await.unwrap();
    tokio::time::sleep(Duration::from_millis(1500)).await;
    nodes.iter().for_each(NodeProcess::kill9);
    server.stop();
    server.restore_files(tempfile::tempdir().unwrap());
    server.start_again();

    let again = ["node-1", "node-2", "node-3"].map(|name| NodeProcess::spawn(name, &server.url(), &flags));
    goes_on(&refs(&again), 2, "before").await;
    assert_eq!(Bucket::open(&server.url()).await.meta().await.nonce, ring);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_or_missing_wal_loses_nothing_that_other_nodes_have() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let flags = [FAST, &["--data-dir", folder.path().to_str().unwrap(), "--snapshot-interval", "1h"]].concat();
    let names = ["node-1", "node-2", "node-3"];
    let mut nodes = start(&server.url(), &names, &flags).await;

    set(&nodes[0], &all(), "before").await.unwrap();
    tokio::time::sleep(Duration::from_millis(1500)).await;

    for damage in ["none", "cut", "none", "gone"] {
        let mut logs = (1..9).map(|number| folder.path().join(format!("cache-platform.node-1.{number}.log")));
        let log = logs.find(|log| log.exists()).unwrap();
        nodes.iter().for_each(NodeProcess::kill9);

        match damage {
            "cut" => {
                let file = std::fs::OpenOptions::new().write(true).open(&log).unwrap();
                file.set_len(file.metadata().unwrap().len() / 2).unwrap();
            }
            "gone" => std::fs::remove_file(&log).unwrap(),
            _ => {}
        }

        nodes = names.map(|name| NodeProcess::spawn(name, &server.url(), &flags)).into();
        all_read(&refs(&nodes), &all(), "before", Duration::from_secs(40)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_check_fails_after_all_nodes_die_undetected() {
    let server = NatsServer::start();
    let nodes = start(&server.url(), &["node-1"], &["--supervise", "false"]).await;
    nodes[0].kill9();

    let mut status = tokio::process::Command::new(PROGRAM);
    let status = status.args(["status", "--check", "--nats", &server.url()]).kill_on_drop(true).output();
    let status = tokio::time::timeout(DRAIN_LIMIT, status).await.unwrap().unwrap();
    assert_eq!(status.status.code(), Some(11), "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_stopped_right_after_enabling_the_wal_keeps_its_entries() {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let flags = ["--data-dir", folder.path().to_str().unwrap(), "--snapshot-interval", "1h"];
    let mut nodes = start(&server.url(), &["node-1"], &flags[..2]).await;

    set(&nodes[0], &all(), "before").await.unwrap();

    for _ in 0..2 {
        nodes[0].sigterm();
        assert_eq!(nodes[0].wait_exit(DRAIN_LIMIT).await, Some(0));

        nodes[0] = NodeProcess::spawn("node-1", &server.url(), &flags);
        nodes[0].wait_log("lease acquired", SETTLE_LIMIT).await;
    }

    all_read(&refs(&nodes), &all(), "before", SETTLE_LIMIT).await;
}
