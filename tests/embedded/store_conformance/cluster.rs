//! Store tests that need a real cluster: losing one of three servers, and a server that lags behind the others.

use std::time::Duration;

use bytes::Bytes;
use nats_ring::coord::nats::NatsStore;
use nats_ring::internals::coord::nats::bucket_name;
use nats_ring::internals::coord::{Position, Revision, Store, WatchItem, WatchScope};

use super::common::nats_server::NatsCluster;
use super::common::proxy::Link;
use super::common::routes::Routes;
use super::fixture::*;
use super::server::{put_in_the_end, until_seen};

#[tokio::test]
async fn a_cluster_keeps_three_replicas_and_survives_the_loss_and_return_of_a_server() {
    let mut cluster = NatsCluster::start();
    let connection = cluster.connect().await;
    let store = NatsStore::open(&connection, &ring(), None).await.unwrap();
    let jetstream = async_nats::jetstream::new(async_nats::connect(cluster.server(1).url()).await.unwrap());
    let stream = jetstream.get_stream(format!("KV_{}", bucket_name(&ring()))).await.unwrap();
    assert_eq!(stream.cached_info().config.num_replicas, 3);

    let first = put_in_the_end(&store, "own.1", Revision::NONE).await;
    let mut watch = store.watch(WatchScope::Ring).await.unwrap();

    // The snapshot may come from a lagging server, in which case the missing writes follow as changes.
    until_seen(&mut watch, "own.1", first).await;
    cluster.server(0).kill9();

    let second = put_in_the_end(&store, "own.1", first).await;
    until_seen(&mut watch, "own.1", second).await;
    cluster.server(0).start_again();

    let third = put_in_the_end(&store, "own.1", second).await;
    until_seen(&mut watch, "own.1", third).await;
}

/// Attempts one write to `key` and advances `at` to the key's latest known revision. Returns whether the write was
/// acknowledged.
async fn write(store: &dyn Store, key: &str, at: &mut Revision) -> bool {
    let written = store.cas(key, *at, Bytes::from_static(b"again"), Duration::from_millis(500)).await;
    let acknowledged = written.is_ok();
    *at = match written {
        Ok(revision) => revision,
        Err(_) => store.get_latest(key).await.ok().flatten().map_or(*at, |last| last.revision.max(*at)),
    };

    acknowledged
}

async fn write_for(store: &dyn Store, key: &str, at: &mut Revision, length: Duration) {
    let end = tokio::time::Instant::now() + length;
    while tokio::time::Instant::now() < end {
        write(store, key, at).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Opens a watch for a reader that has seen everything up to `at`, retrying as needed, and asserts that it starts with
/// a snapshot.
async fn go_on(store: &NatsStore, at: Revision) {
    let opened = async {
        loop {
            let position = Position::default();
            position.saw(at);

            match store.watch_from(WatchScope::Ring, position).await {
                Ok(mut watch) => return next(&mut watch).await,
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };

    let first = tokio::time::timeout(SOON * 2, opened).await.expect("no watch could be opened");
    assert!(matches!(first, WatchItem::Snapshot(_)), "taken for another store: {first:?}");
}

/// Until a leader is re-elected, which takes ten seconds or more, each server reports its local state of the bucket.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_server_is_not_mistaken_for_a_rollback() {
    let logs = tempfile::tempdir().unwrap();
    let (mut cluster, routes) = Routes::start(logs.path()).await;
    let everywhere = NatsStore::open(&cluster.connect().await, &ring(), None).await.unwrap();
    let mut at = put_in_the_end(&everywhere, "own.1", Revision::NONE).await;
    let mut stores = Vec::new();

    for n in 0..3 {
        stores.push(NatsStore::open(&cluster.server(n).connect().await, &ring(), None).await.unwrap());
    }

    for cut_off in [0, 1, 2] {
        routes.set(cut_off, Link::Swallowing);
        write_for(&everywhere, "own.1", &mut at, Duration::from_secs(5)).await;
        routes.set(cut_off, Link::Open);
        futures::future::join_all(stores.iter().map(|store| go_on(store, at))).await;
    }
}

/// A node relies on this to renew its lease after an acknowledgement was lost.
#[tokio::test]
async fn without_a_metadata_leader_writes_and_replica_reads_work_but_leader_reads_fail() {
    let mut cluster = NatsCluster::start();
    NatsStore::open(&cluster.connect().await, &ring(), Some(1)).await.unwrap();
    let jetstream = async_nats::jetstream::new(async_nats::connect(cluster.server(0).url()).await.unwrap());
    let stream = jetstream.get_stream(format!("KV_{}", bucket_name(&ring()))).await.unwrap();
    let leader = stream.cached_info().cluster.as_ref().and_then(|cluster| cluster.leader.as_deref()).unwrap();
    let leader: usize = leader.strip_prefix("server-").unwrap().parse().unwrap();
    let store = NatsStore::open(&cluster.server(leader).connect().await, &ring(), Some(1)).await.unwrap();
    let first = put_in_the_end(&store, "own.1", Revision::NONE).await;

    (0..3).filter(|n| *n != leader).for_each(|n| cluster.server(n).kill9());
    let leader_reads_fail = async {
        while store.get_latest("own.1").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), leader_reads_fail).await.expect("the leader kept responding");
    let second = put_in_the_end(&store, "own.1", first).await;
    assert_eq!(store.get("own.1").await.unwrap().map(|entry| entry.revision), Some(second));
}
