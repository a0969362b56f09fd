//! The nodes that a ring of stateful workers admits, and those on which it can make writes durable.

use std::path::Path;
use std::time::Duration;

use nats_ring::state::{StateHandler, Stateful, Turn};
use nats_ring::{Bytes, ConnectOptions, NodeBuilder, Request, Ring, ServiceError, async_trait};

use crate::common::cli::PROGRAM;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;
use crate::common::release::previous_program;

const LIMIT: Duration = Duration::from_secs(60);
const RING_DISAGREES: i32 = 7;

struct Toucher;

#[async_trait]
impl StateHandler for Toucher {
    type State = bool;

    async fn call(&self, turn: &mut Turn<bool>, _: Request) -> Result<Bytes, ServiceError> {
        turn.set(true);
        Ok(Bytes::new())
    }
}

async fn start(cluster: &Cluster, name: &str, service: Stateful<Toucher>) -> Ring {
    let nats = ConnectOptions::new([cluster.server.url()]);
    let node = NodeBuilder::new(nats, "cache-platform".parse().unwrap(), name.parse().unwrap());
    let ring = service.start(node).await.unwrap();

    tokio::time::timeout(LIMIT, ring.ready()).await.unwrap().unwrap();
    ring
}

async fn assert_cache_is_rejected(program: &Path, message: &str) {
    let cluster = Cluster::start();
    let ring = start(&cluster, "a", Stateful::new(Toucher)).await;

    let cache = NodeProcess::spawn_command("cache", cluster.node_command(program, "cache"));
    assert_eq!(cache.wait_exit(LIMIT).await, Some(RING_DISAGREES), "{}", cache.log());
    cache.wait_log(message, LIMIT).await;
    assert_eq!(ring.status().members.len(), 1);
}

#[tokio::test]
async fn a_cache_node_is_rejected_with_the_cause() {
    assert_cache_is_rejected(Path::new(PROGRAM), "created with service kind = state").await;
}

mod upgrade {
    use super::*;

    #[tokio::test]
    async fn a_cache_node_of_the_previous_release_is_rejected_with_the_cause() {
        assert_cache_is_rejected(&previous_program(), "created with service kind = state").await;
    }
}

#[tokio::test]
async fn synced_calls_are_not_executed_while_a_member_has_no_log() {
    let cluster = Cluster::start();
    let folder = tempfile::tempdir().unwrap();
    let a = start(&cluster, "a", Stateful::new(Toucher).data_dir(folder.path()).sync(true)).await;
    a.call("key", "touch", "").timeout(LIMIT).await.unwrap();

    let b = start(&cluster, "b", Stateful::new(Toucher)).await;
    eventually(LIMIT, "a call is rejected", || async {
        // Some of the keys are in partitions that stay on the first node.
        let touch = async |key: u8| a.call([b'a' + key], "touch", "").timeout(Duration::from_secs(1)).await;
        let outcomes = futures::future::join_all((0..16).map(touch)).await;
        let mut errors = outcomes.iter().filter_map(|outcome| Some(outcome.as_ref().err()?.to_string()));

        let expected = "not executed: b cannot save writes to disk: it has no write-ahead log";
        errors.find(|error| error.contains(expected)).ok_or_else(|| format!("{outcomes:?}"))
    })
    .await;

    b.drain();
    tokio::time::timeout(LIMIT, b.wait()).await.unwrap().unwrap();
    a.call("key", "touch", "").timeout(LIMIT).await.unwrap();
}
