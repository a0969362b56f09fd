//! Chooses the server for each connection attempt: one that has just responded, and the one tried longest ago first.
//!
//! The client library would try one address at a time, and lose its whole timeout to a host that has vanished. That is
//! most of a lease.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{ReconnectToServer, Server, ServerAddr};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, timeout};

use crate::connect::options::{ResolvedOptions, reconnect_delay};
use crate::connect::raw::greet;
use crate::types::SharedSort;

/// The head start that each address has over the next.
const HEAD_START: Duration = Duration::from_millis(50);
/// How long the other servers have to respond before the one that is being left is accepted again.
const RETURN_DELAY: Duration = Duration::from_millis(500);
/// A request outlasts the pings that close a stalled connection, but not the evidence that it was based on.
const REQUEST_LIFETIME: Duration = Duration::from_secs(5);

pub(in crate::connect) struct ServerChoice {
    resolved: Arc<ResolvedOptions>,
    history: Mutex<ChoiceHistory>,
}

#[derive(Default)]
struct ChoiceHistory {
    /// The most recently tried address is last.
    tried: Vec<ServerAddr>,
    requested: Option<(ServerAddr, Instant)>,
}

impl ChoiceHistory {
    fn record(&mut self, address: &ServerAddr) {
        self.tried.retain(|other| other != address);
        self.tried.push(address.clone());
    }
}

impl ServerChoice {
    pub(in crate::connect) fn new(resolved: Arc<ResolvedOptions>) -> Arc<Self> {
        Arc::new(Self { resolved, history: Mutex::default() })
    }

    fn history(&self) -> MutexGuard<'_, ChoiceHistory> {
        self.history.lock()
    }

    /// The address of the last connection attempt.
    pub(in crate::connect) fn current(&self) -> Option<ServerAddr> {
        self.history().tried.last().cloned()
    }

    /// Applies to the next connection attempt only.
    pub(in crate::connect) fn request(&self, address: ServerAddr) {
        self.history().requested = Some((address, Instant::now()));
    }

    /// The configured addresses, in the order in which the first connection should try them.
    pub(in crate::connect) async fn initial_order(&self) -> Vec<ServerAddr> {
        let mut addresses = self.resolved.addresses.clone();

        if let Some(first) = self.first_to_respond(addresses.clone(), None, 1).await {
            self.history().record(&first);
            addresses.shared_sort_by_key(|address| *address != first);
        }

        addresses
    }

    /// An address for leaving the server named `current`. It leads there again if no other server responds.
    pub(in crate::connect) async fn other_than(&self, current: &str, addresses: Vec<ServerAddr>) -> Option<ServerAddr> {
        self.first_to_respond(addresses, Some(current), usize::MAX).await
    }

    /// The address for a reconnect. `None` lets the client try all of them in order.
    pub(super) async fn pick(&self, pool: Vec<Server>) -> Option<ReconnectToServer> {
        if pool.iter().all(|server| !server.did_connect) {
            return None;
        }

        let started = Instant::now();
        let addresses = Vec::from_iter(pool.into_iter().map(|server| server.addr));
        let requested = self.history().requested.take().filter(|(_, at)| at.elapsed() < REQUEST_LIFETIME);

        // The client accepts no address that has left its pool in the meantime.
        let requested = requested.filter(|(address, _)| addresses.contains(address));
        let responding = match requested {
            Some((address, _)) => Some(address),
            None => self.first_to_respond(addresses.clone(), None, usize::MAX).await,
        };

        // Even a hopeless attempt gives the client an error to report.
        let addr = responding.or_else(|| self.in_order(addresses).into_iter().next())?;
        self.history().record(&addr);

        let has_waited = started.elapsed() >= self.resolved.options.reconnect_delay_max;
        Some(ReconnectToServer { addr, delay: has_waited.then_some(Duration::ZERO) })
    }

    /// Untried addresses come first, in random order, which spreads the nodes over the servers.
    fn in_order(&self, mut addresses: Vec<ServerAddr>) -> Vec<ServerAddr> {
        let history = self.history();

        addresses.shuffle(&mut rand::rng());
        addresses.shared_sort_by_key(|address| history.tried.iter().position(|tried| tried == address));

        addresses
    }

    /// Tries each address up to `attempts` times. A single address is returned unchecked.
    async fn first_to_respond(
        &self,
        mut addresses: Vec<ServerAddr>,
        leaving: Option<&str>,
        attempts: usize,
    ) -> Option<ServerAddr> {
        if addresses.len() < 2 {
            return addresses.pop();
        }

        self.resolved.tls.reload().await;

        // A cluster may have advertised any number of addresses that are gone, and must not delay the others.
        let step = HEAD_START.min(4 * HEAD_START / u32::try_from(addresses.len()).unwrap_or(u32::MAX));
        let candidates = FuturesUnordered::new();

        for (place, address) in (0..).zip(self.in_order(addresses)) {
            candidates.push(async move {
                sleep(step * place).await;
                self.responds(&address, leaving, attempts).await.then_some(address)
            });
        }

        let mut responding = candidates.filter_map(std::future::ready);
        timeout(self.resolved.options.connection_timeout, responding.next()).await.ok()?
    }

    async fn responds(&self, address: &ServerAddr, leaving: Option<&str>, attempts: usize) -> bool {
        for attempt in 1..=attempts {
            sleep(reconnect_delay(attempt, self.resolved.options.reconnect_delay_max)).await;

            let Ok(server_name) = greet(address, &self.resolved).await else { continue };
            if leaving == Some(server_name.as_str()) {
                sleep(RETURN_DELAY).await;
            }

            return true;
        }

        false
    }
}
