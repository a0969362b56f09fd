//! Moves a connection to another server.

use std::time::Duration;

use async_nats::ServerAddr;
use tokio::time::timeout;

use super::Connection;
use crate::connect::raw::{ScoutReport, known_addresses};

/// Reconnects per server change. An address may lead to several servers, as that of a load balancer does.
const RECONNECTS_MAX: usize = 8;
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A socket that accepts no more bytes for this long is full.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

impl Connection {
    /// Reconnects, to any other server that responds. Logs `reason` if given.
    pub(super) async fn leave_server(&self, reason: Option<&str>) {
        if !self.has_other_servers() {
            return;
        }

        let events = &self.inner.events;
        let server = self.server_name();
        let addresses = known_addresses(self.client(), self.resolved_options().map(AsRef::as_ref)).await;
        let has_one_address = addresses.len() < 2;

        if let Some(reason) = reason
            && !has_one_address
        {
            tracing::warn!(connection = events.connection(), server, "{reason}: trying another server");
        }

        let address = match &self.inner.server_choice {
            Some(choice) => choice.other_than(&server, addresses).await,
            None => None,
        };

        let has_left = self.reconnect_until(address, RECONNECTS_MAX / 2, &|name| name != server).await;

        if let Some(reason) = reason
            && has_one_address
            && !has_left
        {
            events.warn_no_other_server(&server, reason);
        }
    }

    /// Reconnects to a server that a scout has visited, and returns whether that succeeded.
    pub(crate) async fn move_to(&self, server: &ScoutReport) -> bool {
        self.reconnect_until(server.address.clone(), RECONNECTS_MAX, &|name| name == server.server_name).await
    }

    /// Reconnects to the same address. The client then makes all its subscriptions again.
    pub(super) async fn reconnect_quietly(&self) {
        let address = self.inner.server_choice.as_ref().and_then(|choice| choice.current());
        self.reconnect_until(address, 1, &|_| true).await;
    }

    /// Returns whether the connection has reached a server whose name `is_wanted`. Logs no outage.
    async fn reconnect_until(
        &self,
        address: Option<ServerAddr>,
        attempts: usize,
        is_wanted: &(dyn Fn(&str) -> bool + Sync),
    ) -> bool {
        let _failing_over = self.inner.events.begin_failover();

        for _ in 0..attempts {
            if let Some((choice, address)) = self.inner.server_choice.as_ref().zip(address.clone()) {
                choice.request(address);
            }

            if timeout(RECONNECT_TIMEOUT, self.reconnect()).await != Ok(Some(())) {
                return false;
            }

            if is_wanted(&self.server_name()) {
                return true;
            }
        }

        false
    }

    async fn reconnect(&self) -> Option<()> {
        let mut connected = self.connected();
        connected.mark_unchanged();

        // The client would wait without a limit to close TLS on a full socket. Its pings close such a connection.
        if timeout(FLUSH_TIMEOUT, self.client().flush()).await.is_ok() {
            self.client().force_reconnect().await.ok()?;
        }

        // The first change may be the disconnect or already the reconnect.
        connected.changed().await.ok()?;
        connected.wait_for(|connected| *connected).await.ok().map(drop)
    }
}
