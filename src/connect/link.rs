//! Publishes the connection's up/down state on a watch channel, and logs outages.
//!
//! The NATS client can drop events, so its state is also polled.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::Client;
use async_nats::connection::State;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::told::Told;

/// How often the state is polled, in case an event was dropped.
const POLL_EVERY: Duration = Duration::from_millis(250);

/// Time into an outage at which it is first logged again. The interval then doubles, up to an hour.
const AWAY_REPORT_FIRST: Duration = Duration::from_secs(10);
const AWAY_REPORT_MAX: Duration = Duration::from_secs(3600);

/// Monitors one connection until dropped.
pub(super) struct Link {
    connected: watch::Receiver<bool>,
    _task: AbortOnDropHandle<()>,
}

impl Link {
    /// Starts monitoring `client`. Its state is checked on each client event and every [`POLL_EVERY`].
    pub(super) fn follow(client: Client, told: Arc<Told>) -> Self {
        let (tx, connected) = watch::channel(is_connected(&client));
        let task = AbortOnDropHandle::new(tokio::spawn(run(client, told, tx)));
        Self { connected, _task: task }
    }

    pub(super) fn watch(&self) -> watch::Receiver<bool> {
        self.connected.clone()
    }
}

pub(super) fn is_connected(client: &Client) -> bool {
    client.connection_state() == State::Connected
}

async fn run(client: Client, told: Arc<Told>, tx: watch::Sender<bool>) {
    let statistics = client.statistics();
    let mut connects = statistics.connects.load(Ordering::Relaxed);
    let mut poll = tokio::time::interval(POLL_EVERY);
    let mut log = Log { told: Arc::clone(&told), away: None };
    loop {
        tokio::select! {
            () = told.changed() => {}
            _ = poll.tick() => {}
        }
        let (now, count) = (is_connected(&client), statistics.connects.load(Ordering::Relaxed));
        // Notify even if the connection dropped and recovered between two checks, because watchers must verify the
        // store after a reconnect.
        let changed = now != *tx.borrow() || count != connects;
        if !told.is_leaving() {
            log.look(now, changed);
        }
        if changed {
            connects = count;
            tx.send_replace(now);
        }
    }
}

/// Logs disconnects and reconnects, and periodically the reason for a continuing outage. This replaces the NATS
/// client's message for every attempt.
struct Log {
    told: Arc<Told>,
    /// Start of the current outage, and the elapsed time at which to log it next.
    away: Option<(Instant, Duration)>,
}

impl Log {
    fn look(&mut self, connected: bool, changed: bool) {
        let connection = self.told.connection();
        match (connected, self.away) {
            (false, None) => {
                tracing::warn!(connection, "connection to NATS lost; reconnecting");
                self.away = Some((Instant::now(), AWAY_REPORT_FIRST));
            }
            (false, Some((since, again_after))) if since.elapsed() >= again_after => {
                let reason = self.told.last_reason().unwrap_or_default();
                tracing::warn!(connection, away = ?since.elapsed(), reason, "no connection to NATS");
                self.away = Some((since, again_after + again_after.min(AWAY_REPORT_MAX)));
            }
            (true, Some((since, _))) => {
                tracing::info!(connection, away = ?since.elapsed(), "connection to NATS restored");
                self.away = None;
                self.told.forget_reason();
            }
            (true, None) if changed => tracing::info!(connection, "connection to NATS was interrupted and restored"),
            _ => {}
        }
    }
}
