//! Publishes the connection's up/down state on a watch channel, and logs outages.
//!
//! `events` receives the NATS client's events. The client can drop them, so its state is also polled. Watchers are
//! notified of every reconnect, even if the outage itself was too short to be seen. Start at `LinkMonitor`.
//!
//! `lost_subscriptions` schedules the retries of subscriptions that the server has rejected, and `events` passes
//! them to their readers. `payload_limit` holds the size limit for messages. `server_choice` chooses the server for
//! each connection attempt.

#[cfg(feature = "cli")]
mod denials;
mod events;
mod lost_subscriptions;
mod payload_limit;
mod server_choice;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::Client;
use async_nats::connection::State;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::types::{Backoff, BootClock, spawn_boxed};

#[cfg(feature = "cli")]
pub(crate) use denials::{DeniedSubject, watch_denials};
pub(super) use events::ConnectionEvents;
pub(crate) use events::ResubscribeRequests;
pub(super) use lost_subscriptions::{Resubscribe, resubscribe_delay};
pub(super) use payload_limit::PayloadLimit;
pub(super) use server_choice::ServerChoice;

/// How often the state is polled, in case an event was dropped.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Time into an outage at which it is first logged again. The interval then doubles, up to an hour.
const OUTAGE_REPORT_FIRST: Duration = Duration::from_secs(10);
const OUTAGE_REPORT_MAX: Duration = Duration::from_secs(3600);

/// Monitors one connection until dropped.
pub(super) struct LinkMonitor {
    connected: watch::Receiver<bool>,
    _task: AbortOnDropHandle<()>,
}

impl LinkMonitor {
    /// Starts monitoring `client`. Its state is checked on each client event and every [`POLL_INTERVAL`].
    pub(super) fn start(client: Client, events: Arc<ConnectionEvents>) -> Self {
        let (tx, connected) = watch::channel(is_connected(&client));
        let task = AbortOnDropHandle::new(spawn_boxed(run(client, events, tx)));
        Self { connected, _task: task }
    }

    pub(super) fn watch(&self) -> watch::Receiver<bool> {
        self.connected.clone()
    }
}

pub(super) fn is_connected(client: &Client) -> bool {
    client.connection_state() == State::Connected
}

async fn run(client: Client, events: Arc<ConnectionEvents>, tx: watch::Sender<bool>) {
    let statistics = client.statistics();
    let mut connects = statistics.connects.load(Ordering::Relaxed);
    let mut log = OutageLog { events: Arc::clone(&events), outage: None };

    loop {
        tokio::select! {
            () = events.changed() => {}
            () = BootClock.tick(POLL_INTERVAL) => {}
        }

        let connected = is_connected(&client) && !events.is_closed();
        let current_connects = statistics.connects.load(Ordering::Relaxed);

        // Notify even if the connection dropped and recovered between two checks, because watches on the ring's bucket
        // must reread it after every reconnect.
        let changed = connected != *tx.borrow() || current_connects != connects;

        if !events.is_failing_over() && !events.is_closed() {
            log.update(connected, changed);
        }

        if changed && connected {
            // The client reports a connection before it updates `server_info`, which watchers read. It handles
            // commands only after both.
            let _ = tokio::time::timeout(POLL_INTERVAL, client.server_pool()).await;
        }

        if changed {
            connects = current_connects;
            tx.send_replace(connected);
        }
    }
}

/// Logs disconnects and reconnects, and periodically the reason for a continuing outage. This replaces the NATS
/// client's message for every attempt.
struct OutageLog {
    events: Arc<ConnectionEvents>,
    outage: Option<Outage>,
}

struct Outage {
    since: Instant,
    report_at: Instant,
    report_interval: Backoff,
}

impl Outage {
    fn begin() -> Self {
        let since = Instant::now();
        let report_interval = Backoff::new(OUTAGE_REPORT_FIRST, OUTAGE_REPORT_MAX);

        Self { since, report_at: since + OUTAGE_REPORT_FIRST, report_interval }
    }
}

impl OutageLog {
    fn update(&mut self, connected: bool, changed: bool) {
        let connection = self.events.connection();
        match (connected, &mut self.outage) {
            (false, None) => {
                tracing::warn!(connection, "connection to NATS lost; reconnecting");
                self.outage = Some(Outage::begin());
            }
            (false, Some(Outage { since, report_at, report_interval })) if Instant::now() >= *report_at => {
                let reason = self.events.last_error().unwrap_or_default();
                tracing::warn!(connection, away = ?since.elapsed(), reason, "no connection to NATS");
                *report_at += report_interval.next_delay();
            }
            (true, Some(Outage { since, .. })) => {
                tracing::info!(connection, away = ?since.elapsed(), "connection to NATS restored");
                self.outage = None;
                self.events.clear_last_error();
            }
            (true, None) if changed => tracing::info!(connection, "connection to NATS was interrupted and restored"),
            _ => {}
        }
    }
}
