//! A cluster of three servers with a proxy on each route between them.

use std::path::Path;

use super::nats_server::NatsCluster;
use super::ports::free_ports;
use super::proxy::{Link, Proxy};

/// The proxied routes, as `(from, to, proxy)` with servers identified by index.
pub struct Routes(Vec<(usize, usize, Proxy)>);

impl Routes {
    /// Starts three servers that can reach each other only through the proxies. Server logs go to `logs`.
    pub async fn start(logs: &Path) -> (NatsCluster, Self) {
        Self::start_with(logs, "").await
    }

    /// Like `start`, with extra configuration lines for each server.
    pub async fn start_with(logs: &Path, extra: &str) -> (NatsCluster, Self) {
        let ports = free_ports(3);
        let mut routes = Vec::new();
        for (from, to) in (0..3).flat_map(|from| (0..3).map(move |to| (from, to))).filter(|(from, to)| from != to) {
            routes.push((from, to, Proxy::to(ports[to]).await));
        }

        let urls: Vec<Vec<String>> = (0..3)
            .map(|server| routes.iter().filter(|(from, ..)| *from == server).map(|(.., proxy)| proxy.url()).collect())
            .collect();

        let cluster = tokio::task::block_in_place(|| NatsCluster::start_routed(&ports, &urls, logs, extra));
        (cluster, Self(routes))
    }

    /// Sets the state of all routes to and from `server`.
    pub fn set(&self, server: usize, link: Link) {
        let of = self.0.iter().filter(|(from, to, _)| *from == server || *to == server);
        of.for_each(|(.., proxy)| proxy.set(link));
    }

    /// Sets the state of the routes between two servers.
    pub fn set_between(&self, one: usize, other: usize, link: Link) {
        let between =
            self.0.iter().filter(|(from, to, _)| [*from, *to] == [one, other] || [*from, *to] == [other, one]);
        between.for_each(|(.., proxy)| proxy.set(link));
    }

    /// Total number of connections accepted on all routes.
    pub fn carried(&self) -> usize {
        self.0.iter().map(|(.., proxy)| proxy.accepted()).sum()
    }
}
