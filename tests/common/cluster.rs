//! The fixture of tests that run the program: NATS servers, node processes, and clients for them.
//!
//! A test chooses its own flags and waits, in functions that return or take a [`Cluster`].

use std::ffi::OsStr;
use std::process::Command;
use std::time::Duration;

use nats_ring::cache::CacheClient;

use super::http::{Answer, Http};
use super::nats_server::{NatsCluster, NatsServer};
use super::node::NodeProcess;

/// The NATS server or servers of a [`Cluster`].
pub trait ServerSet {
    /// The client URLs, comma-separated.
    fn urls(&self) -> String;

    fn kill_all(&mut self);
}

impl ServerSet for NatsServer {
    fn urls(&self) -> String {
        self.url()
    }

    fn kill_all(&mut self) {
        self.kill9();
    }
}

impl ServerSet for NatsCluster {
    fn urls(&self) -> String {
        self.url()
    }

    fn kill_all(&mut self) {
        (0..3).for_each(|number| self.server(number).kill9());
    }
}

/// A NATS server, or several, and the nodes. Dropping it kills the nodes, then the server.
///
/// In a struct, declare it before the folders that the nodes use, so that it is dropped first.
pub struct Cluster<S: ServerSet = NatsServer> {
    pub nodes: Vec<NodeProcess>,
    pub server: S,
    pub http: Http,
    nats: Option<async_nats::Client>,
    cache: Option<CacheClient>,
    kill_server_first: bool,
}

impl Cluster {
    /// Starts one server with the default options, and no nodes.
    pub fn start() -> Self {
        Self::new(NatsServer::start(), [])
    }
}

impl<S: ServerSet> Cluster<S> {
    /// Takes over the processes. It neither waits for them nor connects to them.
    pub fn new(server: S, nodes: impl IntoIterator<Item = NodeProcess>) -> Self {
        let nodes = nodes.into_iter().collect();
        Self { nodes, server, http: Http::new(), nats: None, cache: None, kill_server_first: false }
    }

    /// Adds a plain NATS client.
    pub fn with_nats(mut self, client: async_nats::Client) -> Self {
        self.nats = Some(client);
        self
    }

    /// Adds a library client.
    pub fn with_cache(mut self, client: CacheClient) -> Self {
        self.cache = Some(client);
        self
    }

    /// Dropping the cluster will kill the server before the nodes.
    pub fn with_server_killed_first(mut self) -> Self {
        self.kill_server_first = true;
        self
    }

    pub fn nats(&self) -> &async_nats::Client {
        self.nats.as_ref().expect("no NATS client: call `with_nats`")
    }

    pub fn cache(&self) -> &CacheClient {
        self.cache.as_ref().expect("no library client: call `with_cache`")
    }

    /// Starts a node without waiting for it.
    pub fn spawn(&mut self, name: &str, flags: &[&str]) -> &NodeProcess {
        self.spawn_via(name, &self.server.urls(), flags)
    }

    /// Like `spawn`, for a node with its own NATS URL, such as that of a proxy.
    pub fn spawn_via(&mut self, name: &str, url: &str, flags: &[&str]) -> &NodeProcess {
        self.add(NodeProcess::spawn(name, url, flags))
    }

    /// The command for a node with its own program or environment.
    pub fn node_command(&self, program: impl AsRef<OsStr>, name: &str) -> Command {
        NodeProcess::command(program, name, &self.server.urls())
    }

    /// Like `spawn`, for any command.
    pub fn spawn_command(&mut self, name: &str, command: Command) -> &NodeProcess {
        self.add(NodeProcess::spawn_command(name, command))
    }

    /// Takes over a process. If a node has the same name, that one is killed and replaced.
    pub fn add(&mut self, node: NodeProcess) -> &NodeProcess {
        if let Some(index) = self.position(&node.name) {
            self.nodes[index] = node;
            return &self.nodes[index];
        }

        self.nodes.push(node);
        self.nodes.last().unwrap()
    }

    pub fn node(&self, name: &str) -> &NodeProcess {
        let index = self.position(name).unwrap_or_else(|| panic!("no node {name}"));
        &self.nodes[index]
    }

    /// Removes a node from the cluster without stopping it.
    pub fn take(&mut self, name: &str) -> NodeProcess {
        let index = self.position(name).unwrap_or_else(|| panic!("no node {name}"));
        self.nodes.remove(index)
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.name == name)
    }

    pub fn all_nodes(&self) -> Vec<&NodeProcess> {
        self.nodes.iter().collect()
    }

    /// Sends a GET request to the node with this index.
    pub async fn get(&self, node: usize, path: &str) -> Result<Answer, String> {
        self.http.get(&self.nodes[node].url(path).await).await
    }

    /// Waits for each node in turn, for at most `limit` each.
    pub async fn wait_ready(&self, limit: Duration) {
        for node in &self.nodes {
            node.wait_ready(limit).await;
        }
    }
}

impl<S: ServerSet> Drop for Cluster<S> {
    fn drop(&mut self) {
        if self.kill_server_first {
            self.server.kill_all();
        }
    }
}
