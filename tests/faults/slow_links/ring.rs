//! Three nodes with default settings, each connected to one NATS server through its own proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, stream};
use hyper::Method;
use nats_ring::internals::coord::{Key, Record};
use serde_json::Value;

use crate::common::cli::selected_program;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::proxy::{Link, Proxy};

pub const NODES: usize = 3;
/// The default lease.
pub const LEASE: Duration = Duration::from_secs(3);
const PARTITIONS: usize = 64;
/// Longer than the 11 leases after which a lost partition starts empty, so that a loss is reported as one.
const SETTLE_LIMIT: Duration = Duration::from_secs(90);
/// Concurrent requests while entries are stored or read back.
const CONCURRENCY: usize = 8;

/// One write, as its client saw it.
#[derive(Debug, Clone)]
pub struct Write {
    pub key: String,
    pub value: Bytes,
    pub began: Instant,
    pub ended: Instant,
    /// The status and body of a rejection, or why no response arrived.
    pub error: Option<String>,
}

impl Write {
    pub fn is_acknowledged(&self) -> bool {
        self.error.is_none()
    }

    pub fn failed_with(&self, code: &str) -> bool {
        self.error.as_ref().is_some_and(|error| error.contains(&format!("\"{code}\"")))
    }
}

/// The ring. Node 0 is the oldest member, and therefore the coordinator.
pub struct ProxiedRing {
    pub cluster: Cluster,
    pub links: Vec<Proxy>,
}

fn program() -> Command {
    Command::new(selected_program())
}

impl ProxiedRing {
    /// Starts the nodes and waits until the ring is at rest. `label` prefixes the names of the log files.
    pub async fn start(label: &str) -> Self {
        Self::start_with_env(label, &[]).await
    }

    /// Like `start`, with environment variables for the nodes.
    pub async fn start_with_env(label: &str, variables: &[(&str, &str)]) -> Self {
        let server = tokio::task::spawn_blocking(NatsServer::start).await.unwrap();
        let mut ring = Self { cluster: Cluster::new(server, []), links: Vec::new() };
        for index in 0..NODES {
            let name = format!("node-{index}");
            let link = Proxy::to(ring.cluster.server.port()).await;
            let mut command = program();
            command.args(["--node", &name, "--nats", &link.url(), "--http", "127.0.0.1:0"]);
            command.envs(variables.iter().copied());
            let log = std::env::var_os("LOGS").map(|folder| Path::new(&folder).join(format!("{label}-{name}.log")));

            ring.cluster.add(NodeProcess::spawn_logging(&name, command, log.as_deref()));
            ring.links.push(link);
            ring.cluster.nodes[0].wait_ready(SETTLE_LIMIT).await;
        }

        ring.wait_at_rest().await;
        ring
    }

    /// Waits until every node is ready, owns its share of the partitions, and sees all replicas in sync.
    pub async fn wait_at_rest(&self) {
        for node in &self.cluster.nodes {
            node.wait_ready(SETTLE_LIMIT).await;
            eventually(SETTLE_LIMIT, &format!("{} sees the ring at rest", node.name), || async {
                let ring = self.cluster.http.get(&node.url("/ring").await).await?.json();
                let partitions = ring["partitions"].as_array().ok_or("no partitions")?;
                let owned = partitions.iter().filter(|partition| partition["owner"] == node.name).count();
                let in_sync: usize = partitions.iter().filter_map(|p| p["in_sync"].as_array()).map(Vec::len).sum();
                if owned >= PARTITIONS / NODES && in_sync == PARTITIONS * NODES {
                    return Ok(());
                }

                // The response is large, so polling at the usual rate would slow the node down.
                tokio::time::sleep(Duration::from_millis(200)).await;
                Err(format!("{owned} partitions owned, {in_sync} replicas in sync"))
            })
            .await;
        }
    }

    /// Stops a node without delivering the bytes that are queued on its link.
    pub fn cut_power(&self, node: usize) {
        self.links[node].set(Link::Stalled);
        self.cluster.nodes[node].kill9();
    }

    /// Waits until `observer` no longer sees `node` as the owner of any partition.
    pub async fn wait_replaced(&self, node: usize, observer: usize) {
        eventually(SETTLE_LIMIT, "the node is replaced", || async {
            let ring = self.cluster.get(observer, "/ring").await?.json();
            let partitions = ring["partitions"].as_array().ok_or("no partitions")?;
            match partitions.iter().filter(|partition| partition["owner"] == self.cluster.nodes[node].name).count() {
                0 => Ok(()),
                owned => Err(format!("{owned} partitions owned")),
            }
        })
        .await;
    }

    /// Total number of bytes that the nodes have sent to NATS.
    pub fn sent_bytes(&self) -> u64 {
        self.links.iter().map(Proxy::bytes_to_server).sum()
    }

    pub async fn put(&self, node: usize, key: &str, value: Bytes, consistency: &str) -> Write {
        let url = self.cluster.nodes[node].url(&format!("/v1/keys/{key}")).await;
        let headers = [("consistency", consistency)];

        let began = Instant::now();
        let error = match self.cluster.http.request_with(Method::PUT, &url, &headers, Some(value.clone())).await {
            Ok(response) if response.status < 300 => None,
            Ok(response) => Some(format!("{} {}", response.status, response.text())),
            Err(error) => Some(error),
        };
        Write { key: key.to_owned(), value, began, ended: Instant::now(), error }
    }

    /// Stores each key at `strong`, with its name as the value.
    pub async fn store_strong(&self, keys: impl IntoIterator<Item = String>) -> Vec<Write> {
        let store = async |key: String| {
            eventually(SETTLE_LIMIT, "a strong write succeeds", || async {
                let write = self.put(0, &key, key.clone().into(), "strong").await;
                write.error.clone().map_or(Ok(write), Err)
            })
            .await
        };

        stream::iter(keys).map(store).buffer_unordered(CONCURRENCY).collect().await
    }

    /// Writes a new key per `interval` at `quorum`, through all nodes in turn. Returns when the last write has ended.
    pub async fn write_new_keys(&self, interval: Duration, duration: Duration) -> Vec<Write> {
        let write = async |number: u32| {
            tokio::time::sleep(interval * number).await;
            let key = format!("new-{number}");
            self.put(number as usize % NODES, &key, key.clone().into(), "quorum").await
        };

        futures::future::join_all((0..duration.div_duration_f64(interval) as u32).map(write)).await
    }

    /// The acknowledged writes whose value a `quorum` read through `node` does not return.
    pub async fn lost<'a>(&self, node: usize, writes: &'a [Write]) -> Vec<&'a Write> {
        let check = async |write: &'a Write| {
            let url = self.cluster.nodes[node].url(&format!("/v1/keys/{}?consistency=quorum", write.key)).await;
            eventually(SETTLE_LIMIT, "a quorum read succeeds", || async {
                let response = self.cluster.http.get(&url).await?;
                match response.status {
                    200 if response.body == write.value => Ok(None),
                    200 | 404 => Ok(Some(write)),
                    _ => Err(response.text()),
                }
            })
            .await
        };

        let acknowledged = stream::iter(writes.iter().filter(|write| write.is_acknowledged()));
        acknowledged.map(check).buffer_unordered(CONCURRENCY).filter_map(std::future::ready).collect().await
    }

    async fn placement(&self, node: usize, key: &str) -> Value {
        self.cluster.get(node, &format!("/owner?key={key}")).await.unwrap().json()
    }

    pub async fn owns(&self, node: usize, key: &str) -> bool {
        self.placement(node, key).await["is_local"] == true
    }

    pub async fn key_in_each_partition(&self) -> Vec<String> {
        let mut keys = BTreeMap::new();
        for key in (0..10_000).map(|number| format!("probe-{number}")) {
            keys.insert(self.placement(0, &key).await["partition"].as_u64().unwrap(), key);

            if keys.len() == PARTITIONS {
                return keys.into_values().collect();
            }
        }

        panic!("the keys cover only {} partitions", keys.len());
    }

    pub async fn endpoint_passes(&self, node: usize, path: &str) -> bool {
        self.cluster.get(node, path).await.is_ok_and(|response| response.status == 200)
    }

    /// Runs `status --check` with a direct connection to NATS.
    pub async fn status_check_passes(&self) -> bool {
        let mut command = program();
        command
            .args(["status", "--check", "--nats", &self.cluster.server.url()])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        tokio::task::spawn_blocking(move || command.status().unwrap().success()).await.unwrap()
    }

    /// From now on, collects the keys of the claims that are written with a replica missing.
    pub async fn watch_dropped_replicas(&self) -> Arc<Mutex<BTreeSet<String>>> {
        let jetstream = async_nats::jetstream::new(async_nats::connect(self.cluster.server.url()).await.unwrap());
        let bucket = jetstream.get_key_value("ring-cache-platform").await.unwrap();
        let mut claims = bucket.watch("own.*").await.unwrap();

        let dropped = Arc::new(Mutex::new(BTreeSet::new()));
        let collected = Arc::clone(&dropped);
        tokio::spawn(async move {
            while let Some(entry) = claims.next().await {
                if let Ok(entry) = entry
                    && let Ok(Record::Own(claim)) = Record::decode(&Key::parse(&entry.key).unwrap(), &entry.value)
                    && claim.replicas.len() < NODES
                {
                    collected.lock().unwrap().insert(entry.key);
                }
            }
        });
        dropped
    }
}
