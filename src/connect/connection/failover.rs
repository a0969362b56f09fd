//! Moves the connections off a NATS server that is responsive but isolated from its cluster.
//!
//! An isolated server keeps its clients and reports no error, so nodes on it would lose their leases and be
//! unreachable. A process has a *heartbeat connection*, which renews leases, and a *data connection*, which carries
//! requests between nodes. They move separately:
//!
//! - Requests on the heartbeat connection go to JetStream. If they stay unanswered, that connection tries other
//!   servers. No server can respond during a leader election, so the attempts back off.
//! - The data connection stays as long as it receives probes from the heartbeat connection. Requests between nodes do
//!   not need JetStream, and reconnecting would lose those in flight.
//! - A node without a lease sends no heartbeats until its data connection reaches JetStream. While there are none, that
//!   connection is therefore checked directly.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;

use super::{Connection, ConnectionInner};
use crate::types::{BootClock, run_catching_panic, spawn_boxed};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Number of servers tried before the wait between attempts grows by one step. A JetStream leader election can outlast
/// several attempts, and a node that reaches the new leader a full lease after the other nodes is evicted, so the first
/// attempts must not slow down.
const TRIES_PER_BACKOFF_STEP: u32 = 10;
/// Upper bound on the wait for a JetStream response before the next server is tried.
const SILENCE_LIMIT_MAX: Duration = Duration::from_secs(10);
/// Gives JetStream time to respond even if the reconnect delay is configured as zero.
const SILENCE_LIMIT_MIN: Duration = Duration::from_millis(150);
/// Interval and timeout of the probe from the heartbeat connection to the data connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Consecutive missed probes, each while JetStream owes no response, before the data connection changes server.
const MISSED_PROBES_MAX: usize = 2;
/// Without a heartbeat for this long, and for twice the silence limit, no node is taken to hold a lease.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// Reconnects per server change. Several addresses, or a load balancer, may lead to the same server again.
const RECONNECTS_MAX: usize = 4;
/// Timeout for each step of a server change: reading the client's server pool, and each reconnect.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Monitors both connections until one is dropped. `silence_limit` is how long JetStream may leave all requests
/// unanswered.
pub(in crate::connect) fn spawn_failover_monitor(heartbeat: &Connection, data: &Connection, silence_limit: Duration) {
    let weak = |connection: &Connection| std::sync::Arc::downgrade(&connection.inner);
    let heartbeat = weak(heartbeat);
    let data = weak(data);

    spawn_boxed(async move {
        let silence = SilenceTimer::default();
        let healthy_at = Instant::now();
        let mut monitor = FailoverMonitor { silence, silence_limit, tries: 0, healthy_at, missed_probes: 0 };

        while let Some((heartbeat, data)) = upgrade_both(&heartbeat, &data) {
            run_catching_panic("server selection", monitor.check(&heartbeat, &data)).await;
            drop((heartbeat, data));
            BootClock.tick(CHECK_INTERVAL).await;
        }
    });
}

fn upgrade_both(heartbeat: &Weak<ConnectionInner>, data: &Weak<ConnectionInner>) -> Option<(Connection, Connection)> {
    Some((Connection { inner: heartbeat.upgrade()? }, Connection { inner: data.upgrade()? }))
}

struct FailoverMonitor {
    silence: SilenceTimer,
    /// Initial wait before trying another server.
    silence_limit: Duration,
    /// Number of servers tried since JetStream last responded.
    tries: u32,
    /// When the data connection was last considered healthy.
    healthy_at: Instant,
    /// Number of probes that the data connection has missed since `healthy_at`.
    missed_probes: usize,
}

impl FailoverMonitor {
    async fn check(&mut self, heartbeat: &Connection, data: &Connection) {
        let (requests, responses) = heartbeat.inbox().counts();

        if !heartbeat.is_connected() {
            // The client is already reconnecting.
            self.silence = SilenceTimer { requests, responses, silent_since: None };
            return;
        }

        let has_responded = responses != self.silence.responses;
        let silent_for = self.silence.update(Instant::now(), requests, responses);
        let events = &heartbeat.inner.events;

        if has_responded {
            events.clear_last_error();
            let has_changed_server = std::mem::take(&mut self.tries) > 0;
            if has_changed_server || self.missed_probes > 0 || self.healthy_at.elapsed() >= PROBE_INTERVAL {
                self.probe_data_connection(heartbeat, data).await;
            }
        } else if silent_for >= self.current_silence_limit() && events.permissions_violation().is_none() {
            let reason = (self.tries == 0).then_some("JetStream is not responding through this server");
            self.tries += 1;

            // Heartbeats are being sent, so the data connection is not suspected.
            self.healthy_at = Instant::now();
            heartbeat.change_server(reason).await;

            // Only new requests count against the new server.
            let (requests, _) = heartbeat.inbox().counts();
            self.silence = SilenceTimer { requests, responses, silent_since: None };
        } else if self.missed_probes > 0 && self.silence.silent_since.is_none() {
            // An evicted node sends no further heartbeat until its data connection works, so none is awaited.
            self.probe_data_connection(heartbeat, data).await;
        } else if self.is_idle() && data.is_clustered() && data.is_connected() {
            self.check_jetstream(data).await;
        }
    }

    fn is_idle(&self) -> bool {
        let limit = IDLE_AFTER.max(self.silence_limit.saturating_mul(2));

        self.silence.silent_since.is_none() && self.healthy_at.elapsed() >= limit
    }

    async fn check_jetstream(&mut self, data: &Connection) {
        if data.jetstream(CHANGE_TIMEOUT).query_account().await.is_err() {
            data.change_server(Some("JetStream is not responding through this server")).await;
        }

        self.healthy_at = Instant::now();
    }

    fn current_silence_limit(&self) -> Duration {
        self.silence_limit
            .saturating_mul(self.tries / TRIES_PER_BACKOFF_STEP + 1)
            .clamp(SILENCE_LIMIT_MIN, SILENCE_LIMIT_MAX)
    }

    /// Probes the data connection from the heartbeat connection, which has just reached JetStream, and moves it after
    /// repeated misses. A miss counts only if the data connection receives its own probe: otherwise it may be
    /// overloaded, or lack permission.
    async fn probe_data_connection(&mut self, heartbeat: &Connection, data: &Connection) {
        let (probe_received, loopback) = tokio::join!(
            data.inbox().receives_from(heartbeat.client(), PROBE_TIMEOUT),
            data.inbox().round_trip(PROBE_TIMEOUT),
        );

        if probe_received || loopback.is_err() {
            self.missed_probes = 0;
            self.healthy_at = Instant::now();
            return;
        }

        self.missed_probes += 1;

        if self.missed_probes >= MISSED_PROBES_MAX {
            self.missed_probes = 0;
            data.change_server(Some("this server is isolated from the rest of its cluster")).await;
        }
    }
}

/// Measures how long all requests have gone unanswered.
#[derive(Debug, Default)]
struct SilenceTimer {
    /// Request and response counts at the time of the last response.
    requests: u64,
    responses: u64,
    silent_since: Option<Instant>,
}

impl SilenceTimer {
    /// Takes the current request and response counts, and returns the length of the silence.
    fn update(&mut self, now: Instant, requests: u64, responses: u64) -> Duration {
        if responses != self.responses {
            *self = Self { requests, responses, silent_since: None };
        } else if requests > self.requests {
            self.silent_since.get_or_insert(now);
        }

        self.silent_since.map_or(Duration::ZERO, |silent_since| now - silent_since)
    }
}

impl Connection {
    /// Reconnects, to another server of the cluster if there is one. Logs `reason` if given.
    pub(super) async fn change_server(&self, reason: Option<&str>) {
        let Ok(Ok(pool)) = tokio::time::timeout(CHANGE_TIMEOUT, self.client().server_pool()).await else { return };

        let events = &self.inner.events;
        let previous = self.client().server_info();

        // One address may front a whole cluster, as a Kubernetes service or load balancer does.
        let has_one_address = pool.len() < 2;
        if has_one_address && previous.cluster.is_none() {
            return;
        }

        if let Some(reason) = reason
            && !has_one_address
        {
            tracing::warn!(
                connection = events.connection(),
                server = previous.server_name,
                "{reason}: trying another server"
            );
        }

        events.set_failing_over(true);

        for attempt in 0..RECONNECTS_MAX {
            // The client's own choice goes first, because it spreads the nodes and avoids servers that are down.
            if attempt > 0 {
                events.rotation.request();
            }

            let changed = tokio::time::timeout(CHANGE_TIMEOUT, self.reconnect()).await;
            if !matches!(changed, Ok(Some(()))) || self.client().server_info().server_id != previous.server_id {
                break;
            }
        }

        if has_one_address && self.client().server_info().server_id == previous.server_id {
            reason.iter().for_each(|reason| events.warn_no_other_server(&previous.server_name, reason));
        }

        events.set_failing_over(false);
    }

    /// Reconnects without logging an outage. The client then makes all its subscriptions again.
    pub(super) async fn reconnect_quietly(&self) {
        self.inner.events.set_failing_over(true);
        let _ = tokio::time::timeout(CHANGE_TIMEOUT, self.reconnect()).await;
        self.inner.events.set_failing_over(false);
    }

    async fn reconnect(&self) -> Option<()> {
        let mut connected = self.connected();
        connected.mark_unchanged();
        self.client().force_reconnect().await.ok()?;

        // The first change may be the disconnect or already the reconnect.
        connected.changed().await.ok()?;
        connected.wait_for(|connected| *connected).await.ok().map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_silence_limit_backs_off_within_its_bounds() {
        let after = |silence_limit, tries| {
            FailoverMonitor {
                silence: SilenceTimer::default(),
                silence_limit,
                tries,
                healthy_at: Instant::now(),
                missed_probes: 0,
            }
            .current_silence_limit()
        };

        assert_eq!(after(Duration::ZERO, 0), SILENCE_LIMIT_MIN);
        assert_eq!(after(Duration::from_secs(1), 0), Duration::from_secs(1));
        assert_eq!(after(Duration::from_secs(1), TRIES_PER_BACKOFF_STEP), Duration::from_secs(2));
        assert_eq!(after(Duration::MAX, TRIES_PER_BACKOFF_STEP), SILENCE_LIMIT_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_starts_at_the_first_unanswered_request_and_ends_at_any_response() {
        let mut silence = SilenceTimer::default();
        let started = Instant::now();
        let mut silence_at = |ms: u64, requests, responses| {
            silence.update(started + Duration::from_millis(ms), requests, responses).as_millis()
        };

        assert_eq!(silence_at(0, 1, 1), 0);
        assert_eq!(silence_at(5000, 1, 1), 0, "nothing was requested");
        assert_eq!(silence_at(5100, 2, 1), 0);
        assert_eq!(silence_at(5400, 3, 1), 300);
        assert_eq!(silence_at(5500, 4, 2), 0, "a late response counts");
        assert_eq!(silence_at(5600, 4, 2), 0);
    }
}
