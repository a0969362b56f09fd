//! Keeps a connection's payload limit up to date.
//!
//! The client library learns the limit when it connects, but a server does not announce a change. A lower limit shows
//! when the server closes the connection at the first message above it. The limit is therefore read after every
//! reconnect, on a short-lived raw connection with the same credentials. That query is repeated at growing intervals
//! until the limit is back at its earlier value.

use std::sync::Arc;
use std::time::Duration;

use async_nats::Client;
use tokio::sync::{Notify, watch};

use crate::connect::link::PayloadLimit;
use crate::connect::options::ResolvedOptions;
use crate::connect::raw;
use crate::types::Backoff;

/// Range of the interval between queries while the limit is unknown or lowered.
const REPEAT_MIN: Duration = Duration::from_secs(2);
const REPEAT_MAX: Duration = Duration::from_secs(60);

pub(super) struct PayloadQuery {
    pub(super) client: Client,
    pub(super) resolved: Arc<ResolvedOptions>,
    pub(super) limit: PayloadLimit,
    /// Signalled when another connection of this process has seen a different limit.
    pub(super) outdated: Arc<Notify>,
}

impl PayloadQuery {
    /// Updates the limit. Returns `None` on failure, and otherwise whether the client library still applies an
    /// outdated, lower limit.
    pub(super) async fn run_once(&self) -> Option<bool> {
        let options = &self.resolved.options;
        let name = format!("{} limits", options.name);
        let dial = raw::dial_beside(&self.client, &self.resolved, &name);
        let dialled = tokio::time::timeout(options.connection_timeout.saturating_mul(2), dial).await.ok()?;
        let dialled = dialled.inspect_err(|reason| tracing::debug!(reason, "cannot query max_payload")).ok()?;

        self.limit.set_announced(dialled.max_payload);
        let server = self.client.server_info();
        Some(dialled.server_id == server.server_id && dialled.max_payload > server.max_payload)
    }

    /// Repeats the query whenever the limit may have changed. `is_known` is false if no limit has been recorded.
    pub(super) async fn follow(&self, mut connected: watch::Receiver<bool>, mut is_known: bool) {
        let mut current = self.limit.bytes();
        let mut interval = Backoff::new(REPEAT_MIN, REPEAT_MAX);
        let mut highest = current;

        loop {
            let is_repeat = tokio::select! {
                Ok(()) = connected.changed() => false,
                () = self.outdated.notified() => false,
                () = tokio::time::sleep(interval.delay()), if !is_known || current < highest => true,
            };

            if is_repeat {
                interval.double();
            } else {
                interval.reset();
            }

            if !*connected.borrow_and_update() {
                continue;
            }

            let is_client_outdated = self.run_once().await;
            is_known = is_client_outdated.is_some();

            if is_repeat && is_client_outdated == Some(true) {
                // The library learns the new limit when it connects.
                let _ = tokio::time::timeout(REPEAT_MIN, self.client.force_reconnect()).await;
            }

            let previous = std::mem::replace(&mut current, self.limit.bytes());
            highest = highest.max(current);

            if current != previous {
                tracing::warn!(connection = self.resolved.options.name, previous, current, "max_payload has changed");
            }
        }
    }
}
