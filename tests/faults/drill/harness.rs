//! Drill harness: a ring of node processes in zones on one NATS server. Tests start, drain and kill nodes, then wait
//! for the ring to converge.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use nats_ring::cache::{CacheClient, Limits};
use nats_ring::client::RingClient;
use nats_ring::internals::coord::{Claim, ClaimState, Key, PlanRecord, Record};
use nats_ring::types::{NodeId, PartitionCount, PartitionId, RingName};

use super::clients::{Front, Interface, Library, Plain};
use crate::common::cli::PROGRAM;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::node::NodeProcess;

const BUCKET: &str = "ring-cache-platform";
/// The binary's default replication factor.
const FACTOR: usize = 3;
const READY: Duration = Duration::from_secs(30);
/// Time limit for the ring to converge after a disruption.
pub const SETTLE_LIMIT: Duration = Duration::from_secs(60);
/// Interval between polls of the bucket.
const LOOK: Duration = Duration::from_millis(80);

/// A ring whose nodes can be started and stopped.
pub struct ZonedRing {
    pub cluster: Cluster,
    store: async_nats::jetstream::kv::Store,
    /// The zone of each node, running or not, by name.
    zones: BTreeMap<String, String>,
    lease: String,
    /// The last known HTTP base URL of each node.
    bases: Arc<Mutex<BTreeMap<String, String>>>,
    fronts: Arc<Mutex<Vec<String>>>,
}

impl ZonedRing {
    /// Starts the `(name, zone)` nodes and waits for the ring to converge. The first node is the oldest.
    pub async fn start(nodes: &[(&str, &str)], lease: &str) -> Self {
        let mut cluster = Cluster::start().with_server_killed_first();
        let nats = async_nats::connect(cluster.server.url()).await.unwrap();

        spawn(&mut cluster, nodes[0].0, nodes[0].1, lease);
        cluster.wait_ready(READY).await;

        let store = async_nats::jetstream::new(nats.clone()).get_key_value(BUCKET).await.unwrap();
        let zones = nodes.iter().map(|(name, zone)| ((*name).to_owned(), (*zone).to_owned())).collect();
        let bases = Arc::default();
        let fronts = Arc::default();
        let lease = lease.to_owned();
        let mut fixture = Self { cluster: cluster.with_nats(nats), store, zones, lease, bases, fronts };

        for (name, _) in &nodes[1..] {
            fixture.spawn(name);
        }

        fixture.wait_settled().await;
        fixture
    }

    /// Starts the named node without waiting for it to be ready.
    pub fn spawn(&mut self, name: &str) {
        spawn(&mut self.cluster, name, &self.zones[name], &self.lease);
    }

    /// Starts a node with a new name in the zone of one that is gone for good.
    pub fn spawn_instead(&mut self, gone: &str, name: &str) {
        self.zones.insert(name.to_owned(), self.zones[gone].clone());
        self.bases.lock().unwrap().remove(gone);
        self.spawn(name);
    }

    /// Creates a client for each of the three interfaces.
    pub async fn interfaces(&self) -> [(&'static str, Arc<dyn Interface>); 3] {
        let ring = RingName::new("cache-platform").unwrap();
        let client = RingClient::connect(self.cluster.server.connect_options(), ring).await.unwrap();
        let limits = Limits::within_payload(self.cluster.nats().server_info().max_payload);
        let library = Library(CacheClient::new(Arc::new(client), limits));

        // The plain client does not share the test's own connection.
        let plain = Plain(async_nats::connect(self.cluster.server.url()).await.unwrap());
        [
            ("library", Arc::new(library)),
            ("http", Arc::new(Front::new(Arc::clone(&self.fronts)))),
            ("plain", Arc::new(plain)),
        ]
    }

    /// An HTTP client that uses only `node`.
    pub async fn front_of(&self, node: &NodeProcess) -> Front {
        Front::new(Arc::new(Mutex::new(vec![node.url("").await])))
    }

    /// Waits for the ring to converge: the running nodes are ready and are exactly the ring's members, and every
    /// partition is owned and replicated as planned, with as many replicas as possible.
    pub async fn wait_settled(&self) {
        for node in &self.cluster.nodes {
            node.wait_ready(READY).await;
            let base = node.url("").await;
            self.bases.lock().unwrap().insert(node.name.clone(), base);
        }

        *self.fronts.lock().unwrap() = self.bases.lock().unwrap().values().cloned().collect();
        eventually(SETTLE_LIMIT, &format!("{} nodes are a whole ring", self.cluster.nodes.len()), || async {
            let looked = self.look().await;
            if looked.is_err() {
                tokio::time::sleep(LOOK).await;
            }

            looked
        })
        .await;
    }

    async fn look(&self) -> Result<(), String> {
        let Record::Plan(plan) = self.read(Key::Plan).await? else { return Err("no plan".to_owned()) };

        self.members(&plan)?;
        let claims = join_all(PartitionCount::DEFAULT.ids().map(|partition| async move {
            match self.read(Key::Own(partition)).await? {
                Record::Own(claim) => Ok((partition, claim)),
                other => Err(format!("{other:?}")),
            }
        }))
        .await;

        let mut wrong = Vec::new();
        for claim in claims {
            let (partition, claim) = claim?;
            wrong.extend(self.difference(&plan, partition, &claim));
        }

        if wrong.is_empty() { Ok(()) } else { Err(format!("{} are not whole: {}", wrong.len(), wrong[0])) }
    }

    fn members(&self, plan: &PlanRecord) -> Result<(), String> {
        let members: BTreeSet<&str> = plan.members.iter().map(|member| member.id.node.as_str()).collect();
        let running: BTreeSet<&str> = self.cluster.nodes.iter().map(|node| node.name.as_str()).collect();
        let draining = plan.members.iter().any(|member| member.draining);

        if members == running && !draining { Ok(()) } else { Err(format!("planned for {members:?}")) }
    }

    fn difference(&self, plan: &PlanRecord, partition: PartitionId, claim: &Claim) -> Option<String> {
        let row = &plan.rows[partition.index()];
        let id = |name| plan.members.iter().find(|member| member.id.node == name).map(|member| &member.id);
        let planned: BTreeSet<&NodeId> = row.iter().cloned().filter_map(id).collect();
        let there: BTreeSet<&NodeId> = claim.replicas.iter().collect();

        let right = claim.state == ClaimState::Held
            && row.len() == FACTOR.min(self.cluster.nodes.len())
            && there == planned
            && row.first().cloned().and_then(id) == Some(&claim.owner);

        (!right).then(|| format!("partition {partition} is {claim:?}, planned {row:?}"))
    }

    async fn read(&self, key: Key) -> Result<Record, String> {
        let value = self.store.get(key.text()).await.map_err(|error| error.to_string())?;
        let value = value.ok_or_else(|| format!("no {}", key.text()))?;
        Record::decode(&key, &value).map_err(|error| error.to_string())
    }
}

/// The lines of the node's log that contain `what`.
pub fn lines(node: &NodeProcess, what: &str) -> Vec<String> {
    node.log().lines().filter(|line| line.contains(what)).map(str::to_owned).collect()
}

fn spawn(cluster: &mut Cluster, name: &str, zone: &str, lease: &str) {
    let mut command = cluster.node_command(PROGRAM, name);
    command.args(["--zone", zone, "--lease", lease]);
    command.env("RUST_LOG", "info,nats_ring::node::events=debug");

    cluster.spawn_command(name, command);
}
