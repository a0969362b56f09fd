//! The fixture of tests that run the program: a NATS server, node processes, and clients for them.
//!
//! A test chooses its own flags and waits, in functions that return or take a [`Cluster`].

use std::time::Duration;

use nats_ring::cache::CacheClient;

use super::http::Http;
use super::nats_server::NatsServer;
use super::node::NodeProcess;

/// A NATS server and its nodes. Dropping it kills the nodes, then the server.
pub struct Cluster {
    pub nodes: Vec<NodeProcess>,
    pub server: NatsServer,
    pub http: Http,
    nats: Option<async_nats::Client>,
    cache: Option<CacheClient>,
    kill_server_first: bool,
}

impl Cluster {
    /// Takes over the processes. It neither waits for them nor connects to them.
    pub fn new(server: NatsServer, nodes: impl IntoIterator<Item = NodeProcess>) -> Self {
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

    /// Waits for each node in turn, for at most `limit` each.
    pub async fn wait_ready(&self, limit: Duration) {
        for node in &self.nodes {
            node.wait_ready(limit).await;
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.kill_server_first {
            self.server.kill9();
        }
    }
}
