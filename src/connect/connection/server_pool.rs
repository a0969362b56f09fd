//! Keeps the client from forgetting the servers that it has discovered.
//!
//! The client library replaces them with each list that its server sends. A server that loses its routes lists only
//! itself, just when the connection needs another one.

use async_nats::Client;
use tokio::sync::watch;

/// Makes the servers that are known after each connect permanent. Runs until the connection is dropped.
pub(super) async fn retain_discovered_servers(client: Client, mut connected: watch::Receiver<bool>) {
    connected.mark_changed();

    while connected.changed().await.is_ok() {
        // While the client is disconnected, this waits for the reconnect.
        let Ok(pool) = client.server_pool().await else { return };

        if pool.iter().any(|server| server.is_discovered) {
            let addresses = Vec::from_iter(pool.into_iter().map(|server| server.addr));

            if let Err(error) = client.set_server_pool(addresses).await {
                tracing::debug!(%error, "cannot retain the discovered servers");
            }
        }
    }
}
