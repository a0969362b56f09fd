//! Background load for the demo: plain NATS and HTTP clients that repeatedly write a key and read it back.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::cluster::RING;
use super::entries;
use crate::cli::common::http_client::NodeHttpClient;
use crate::rpc::Bus;
use crate::rpc::nats::NatsBus;
use crate::types::{BootClock, Clock, parse_json_value};

/// Number of clients per transport.
const CLIENTS_PER_TRANSPORT: usize = 4;
/// Number of distinct keys per client.
const KEYS_PER_CLIENT: usize = 50;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Request statistics.
#[derive(Debug, Default)]
pub(super) struct DemoLoadStats {
    pub(super) requests: u64,
    pub(super) failures: Vec<String>,
    pub(super) slowest: Duration,
}

/// Handle to the running clients.
pub(super) struct BackgroundLoad {
    stop: CancellationToken,
    clients: JoinSet<DemoLoadStats>,
}

#[derive(Clone)]
enum LoadTransport {
    Nats(NatsBus),
    Http(NodeHttpClient, SocketAddr),
}

impl BackgroundLoad {
    /// Starts the clients. Any node may handle a NATS request; HTTP requests go only to `nodes`.
    pub(super) fn start(bus: &NatsBus, http: &NodeHttpClient, nodes: &[SocketAddr]) -> Self {
        let stop = CancellationToken::new();
        let mut clients = JoinSet::new();
        let over_http = nodes.iter().cycle().map(|node| LoadTransport::Http(http.clone(), *node));
        let transports = std::iter::repeat_n(LoadTransport::Nats(bus.clone()), CLIENTS_PER_TRANSPORT)
            .chain(over_http.take(CLIENTS_PER_TRANSPORT));

        for (number, transport) in transports.enumerate() {
            clients.spawn(client(number, transport, stop.clone()));
        }

        Self { stop, clients }
    }

    /// Waits for each client to finish its current round, and returns the totals.
    pub(super) async fn stop(self) -> DemoLoadStats {
        self.stop.cancel();
        let mut totals = DemoLoadStats::default();
        for stats in self.clients.join_all().await {
            totals.requests += stats.requests;
            totals.failures.extend(stats.failures);
            totals.slowest = totals.slowest.max(stats.slowest);
        }

        totals
    }
}

async fn client(number: usize, transport: LoadTransport, stop: CancellationToken) -> DemoLoadStats {
    let mut stats = DemoLoadStats::default();
    for round in 0_u64.. {
        if stop.is_cancelled() {
            break;
        }

        let key = format!("load:{number}:{}", round % KEYS_PER_CLIENT as u64);
        let started = BootClock.now();
        let outcome = transport.set_and_get(&key, &json!(round)).await;

        stats.slowest = stats.slowest.max(BootClock.now().since(started));
        stats.requests += 2;
        stats.failures.extend(outcome.err().map(|reason| format!("{key}: {reason}")));

        // All clients share one thread with the task that monitors the ring.
        tokio::task::yield_now().await;
    }

    stats
}

impl LoadTransport {
    async fn set_and_get(&self, key: &str, value: &Value) -> Result<(), String> {
        let set_body = json!({ "key": key, "value": value }).to_string();
        let read_back = match self {
            Self::Nats(bus) => {
                request(bus, "set", set_body).await?;
                request(bus, "get", json!({ "key": key }).to_string()).await?["value"].clone()
            }
            Self::Http(http, node) => {
                let response = http.post(*node, "/set", set_body).await?;
                if response.status != 200 {
                    return Err(format!("HTTP {} {}", response.status, String::from_utf8_lossy(&response.body)));
                }

                entries::get_one(http, *node, key).await?.unwrap_or_default()
            }
        };

        if read_back == *value { Ok(()) } else { Err(format!("wrote {value}, read {read_back}")) }
    }
}

async fn request(bus: &NatsBus, operation: &str, body: String) -> Result<Value, String> {
    let response = bus.request(&format!("{RING}.{operation}"), Vec::new(), Bytes::from(body), REQUEST_TIMEOUT).await;
    let response = response.map_err(|error| error.to_string())?;
    let response = parse_json_value(&response.payload).map_err(|error| error.to_string())?;

    if response.get("error").is_some() { Err(response.to_string()) } else { Ok(response) }
}
