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
    let ring = start(&cluster, "a", Stateful::new(Toucher).temporary()).await;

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
async fn a_node_needs_a_data_directory_unless_it_is_temporary() {
    let nats = ConnectOptions::new(["nats://127.0.0.1:9"]);
    let node = NodeBuilder::new(nats, "ring".parse().unwrap(), "a".parse().unwrap());
    let Err(error) = Stateful::new(Toucher).start(node).await else { panic!("the node has started") };

    assert!(error.to_string().contains("Stateful::data_dir, or Stateful::temporary"), "{error}");
}

#[tokio::test]
async fn synced_calls_do_not_wait_for_a_member_without_a_log() {
    let cluster = Cluster::start();
    let folder = tempfile::tempdir().unwrap();
    let a = start(&cluster, "a", Stateful::new(Toucher).data_dir(folder.path())).await;
    let _b = start(&cluster, "b", Stateful::new(Toucher).temporary()).await;

    eventually(LIMIT, "both nodes have every replica", || async {
        let partitions = a.status().partitions;
        partitions.iter().all(|partition| partition.replicas.len() == 2).then_some(()).ok_or("not yet")
    })
    .await;

    // Some of the keys are in partitions that stay on the first node.
    for key in b'a'..=b'p' {
        a.call([key], "touch", "").timeout(LIMIT).await.unwrap();
    }
}
