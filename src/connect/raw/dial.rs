//! Chooses the server for a raw connection, from those that a client of the library knows.

use std::time::Duration;

use async_nats::{Client, ServerAddr};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use super::handshake::{Dialled, handshake};
use crate::connect::options::ResolvedOptions;
use crate::types::SharedSort;

/// Timeout for querying the NATS client's server pool. It does not respond while its socket is full.
const POOL_TIMEOUT: Duration = Duration::from_millis(250);
/// Attempts per address to reach the wanted server, because one address may lead to several servers.
const ROUNDS: usize = 8;
const TIMED_OUT: &str = "timed out waiting for the server";

/// The addresses that `client` knows, starting with those at which it last succeeded.
pub(in crate::connect) async fn known_addresses(
    client: &Client,
    resolved: Option<&ResolvedOptions>,
) -> Vec<ServerAddr> {
    let Ok(Ok(mut pool)) = timeout(POOL_TIMEOUT, client.server_pool()).await else {
        return resolved.map(|resolved| resolved.addresses.clone()).unwrap_or_default();
    };

    pool.shared_sort_by_key(|server| (server.failed_attempts, !server.did_connect));
    pool.into_iter().map(|server| server.addr).collect()
}

/// Connects under `name` to the server that `client` is connected to, or to any server if no address reaches that one.
///
/// # Errors
/// Returns the last error if no server accepts the connection.
pub(in crate::connect) async fn dial_beside(
    client: &Client,
    resolved: &ResolvedOptions,
    name: &str,
) -> Result<Dialled, String> {
    let addresses = known_addresses(client, Some(resolved)).await;
    let server_id = client.server_info().server_id;
    resolved.tls.reload().await;

    let mut reason = TIMED_OUT.to_owned();
    for round in 0..=ROUNDS {
        // The extra, last round accepts any server.
        let wanted_server_id = (round < ROUNDS).then_some(server_id.as_str());

        // Dial concurrently, because many servers discovered long ago may be gone.
        let handshakes = addresses.iter().map(|address| {
            timeout(resolved.options.connection_timeout, handshake(address, resolved, name, wanted_server_id))
        });

        let mut handshakes = handshakes.collect::<FuturesUnordered<_>>();
        let mut timeouts = 0;
        while let Some(result) = handshakes.next().await {
            match result {
                Ok(Ok(Some(dialled))) => return Ok(dialled),
                Ok(Ok(None)) => {}
                Ok(Err(error)) => reason = error,
                Err(_) => timeouts += 1,
            }
        }

        // Further rounds would only delay the caller's fallback.
        if timeouts == addresses.len() {
            break;
        }
    }

    Err(reason)
}
