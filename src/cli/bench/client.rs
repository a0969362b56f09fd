//! The benchmark's clients: the library, plain NATS messages, or HTTP.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::measurements::BenchOutcome;
use super::workload::BenchOperation;
use crate::cache::{CacheClient, Limits};
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::http_client::NodeHttpClient;
use crate::rpc::{Bus, subject};
use crate::types::{Consistency, JsonText, RingName, append_json_field};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(in crate::cli) enum BenchClientKind {
    /// The Rust client library, which sends each request directly to the key's owner
    Library,
    /// JSON requests over NATS, received by any node
    Nats,
    /// HTTP requests to all nodes in turn, over keep-alive connections
    Http,
}

/// A connected client of one kind.
pub(super) enum BenchClient {
    Library(CacheClient),
    Nats { bus: Arc<dyn Bus>, ring: RingName, consistency: Option<Consistency> },
    Http { http: NodeHttpClient, nodes: Vec<String>, next_node: AtomicUsize },
}

/// The body of a plain `get` or `set`.
#[derive(Serialize)]
struct NatsRequest<'a> {
    consistency: Option<Consistency>,
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<u64>,
}

/// The fields of a plain response that decide its outcome.
#[derive(Deserialize)]
struct NatsResponse {
    error: Option<IgnoredAny>,
    found: Option<bool>,
}

impl BenchClient {
    pub(super) async fn open(
        kind: BenchClientKind,
        client: &ClientArgs,
        consistency: Option<Consistency>,
        addresses: &[String],
        token: Option<&str>,
    ) -> Result<Self, CliError> {
        Ok(match kind {
            BenchClientKind::Library => {
                let ring = client.ring_client().await?;

                let cache =
                    CacheClient::new(Arc::new(ring), Limits::default()).with_timeouts(REQUEST_TIMEOUT, REQUEST_TIMEOUT);
                Self::Library(match consistency {
                    Some(consistency) => cache.with_consistency(consistency),
                    None => cache,
                })
            }
            BenchClientKind::Nats => {
                Self::Nats { bus: client.bus().await?, ring: client.platform.clone(), consistency }
            }
            BenchClientKind::Http => {
                let nodes = match addresses {
                    [] => advertised_addresses(client).await?,
                    addresses => addresses.to_vec(),
                };

                let token = token.map(|token| ("authorization", format!("Bearer {token}")));
                let level = consistency.map(|level| ("consistency", level.to_string()));
                let headers = token.into_iter().chain(level);
                let http = headers
                    .fold(NodeHttpClient::new(REQUEST_TIMEOUT), |http, (name, value)| http.with_header(name, value));

                for node in &nodes {
                    check_address(&http, node, client).await?;
                }

                Self::Http { http, nodes, next_node: AtomicUsize::new(0) }
            }
        })
    }

    /// Sends one request. A written entry expires after `ttl`.
    pub(super) async fn send(
        &self,
        operation: BenchOperation,
        key: String,
        value: &Bytes,
        ttl: Duration,
    ) -> Result<BenchOutcome, String> {
        match self {
            Self::Library(cache) if operation == BenchOperation::Read => match cache.get(key.into()).await {
                Ok(reply) => Ok(if reply.found.is_some() { BenchOutcome::Success } else { BenchOutcome::NotFound }),
                Err(error) => Err(error.to_string()),
            },
            Self::Library(cache) => match cache.set(key.into(), value.clone(), Some(ttl)).await {
                Ok(_) => Ok(BenchOutcome::Success),
                Err(error) => Err(error.to_string()),
            },
            // Boxed, so that these large futures do not slow down the library's callers.
            Self::Nats { bus, ring, consistency } => {
                Box::pin(async move {
                    let subject = match operation {
                        BenchOperation::Read => subject::entry(ring, "get"),
                        BenchOperation::Write => subject::entry(ring, "set"),
                    };

                    let body = encode_nats_request(operation, &key, value, ttl, *consistency);
                    let body = body.map_err(|error| error.to_string())?;

                    let response = bus.request(&subject, Vec::new(), body, REQUEST_TIMEOUT).await;

                    parse_nats_response(&response.map_err(|error| error.to_string())?.payload)
                })
                .await
            }
            Self::Http { http, nodes, next_node } => {
                Box::pin(async move {
                    let node = &nodes[next_node.fetch_add(1, Ordering::Relaxed) % nodes.len()];
                    let response = match operation {
                        BenchOperation::Read => http.get(node, &format!("/v1/keys/{key}")).await,
                        BenchOperation::Write => {
                            let path = format!("/v1/keys/{key}?ttl={}", ttl.as_secs());
                            http.put(node, &path, value.clone()).await
                        }
                    }?;

                    match response.status {
                        200..=299 => Ok(BenchOutcome::Success),
                        404 => Ok(BenchOutcome::NotFound),
                        _ => Err(error_text(&response.body)),
                    }
                })
                .await
            }
        }
    }
}

/// The HTTP addresses that the nodes advertise.
async fn advertised_addresses(client: &ClientArgs) -> Result<Vec<String>, CliError> {
    let overview = client.admin().await?.overview(Duration::ZERO).await?;
    let nodes: Vec<String> = overview.nodes.into_iter().filter_map(|node| node.http).collect();
    if nodes.is_empty() {
        return Err(CliError::new(Code::NoRing, "no node of the ring serves HTTP: start one with --http"));
    }

    Ok(nodes)
}

/// Checks that the address reaches this ring. From this host it may be unreachable, or belong to another ring.
async fn check_address(http: &NodeHttpClient, address: &str, client: &ClientArgs) -> Result<(), CliError> {
    let response = http.get(address, "/stats").await;
    let stats = response.ok().and_then(|response| serde_json::from_slice::<Value>(&response.body).ok());
    if stats.is_some_and(|stats| stats["ring"]["name"].as_str() == Some(client.platform.as_str())) {
        return Ok(());
    }

    let ring = &client.platform;
    let message = format!(
        "no node of the ring '{ring}' responds at http://{address}: pass addresses that are reachable from here with \
         --http-at, and the token with --http-token or --http-token-file if the nodes require one"
    );

    Err(CliError::new(Code::NoRing, message))
}

fn encode_nats_request(
    operation: BenchOperation,
    key: &str,
    value: &[u8],
    ttl: Duration,
    consistency: Option<Consistency>,
) -> serde_json::Result<Bytes> {
    let is_write = operation == BenchOperation::Write;
    let mut request = serde_json::to_string(&NatsRequest { consistency, key, ttl: is_write.then_some(ttl.as_secs()) })?;

    if is_write {
        append_json_field(&mut request, "value", JsonText::parse(value)?.as_str());
    }

    Ok(request.into())
}

fn parse_nats_response(payload: &[u8]) -> Result<BenchOutcome, String> {
    let response: NatsResponse = serde_json::from_slice(payload).map_err(|error| error.to_string())?;

    match response.error {
        Some(_) => Err(error_text(payload)),
        None if response.found == Some(false) => Ok(BenchOutcome::NotFound),
        None => Ok(BenchOutcome::Success),
    }
}

/// Formats the message and code of a JSON error response.
fn error_text(body: &[u8]) -> String {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let error_field = |field: &str| body["error"][field].as_str().unwrap_or("not reported");
    format!("{} ({})", error_field("message"), error_field("code"))
}
