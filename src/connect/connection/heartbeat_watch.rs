//! Moves the heartbeat connection off a server through which JetStream does not respond.
//!
//! An isolated server keeps its clients and reports no error, so nodes on it would lose their leases. A lease leaves no
//! time to compare servers, and a reconnect loses nothing here, so the heartbeats themselves test the next server. No
//! server can respond during a leader election, so the attempts back off.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::Connection;
use crate::connect::raw::greet;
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

/// Watches the connection until it is dropped. `silence_limit` is how long JetStream may leave all requests unanswered.
pub(in crate::connect) fn spawn_heartbeat_watch(heartbeat: &Connection, silence_limit: Duration) {
    let heartbeat = Arc::downgrade(&heartbeat.inner);

    spawn_boxed(async move {
        let mut watch = HeartbeatWatch { silence: SilenceTimer::default(), silence_limit, tries: 0 };

        while let Some(inner) = heartbeat.upgrade() {
            run_catching_panic("server selection", watch.check(&Connection { inner })).await;
            BootClock.tick(CHECK_INTERVAL).await;
        }
    });
}

struct HeartbeatWatch {
    silence: SilenceTimer,
    /// Initial wait before trying another server.
    silence_limit: Duration,
    /// Number of servers tried since JetStream last responded.
    tries: u32,
}

impl HeartbeatWatch {
    async fn check(&mut self, heartbeat: &Connection) {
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
            self.tries = 0;
        } else if silent_for >= self.current_silence_limit() && events.permissions_violation().is_none() {
            let reason = (self.tries == 0).then_some("JetStream is not responding through this server");
            if reason.is_some() && heartbeat.has_other_servers() {
                report_if_silent(heartbeat);
            }

            self.tries += 1;
            heartbeat.leave_server(reason).await;

            // Only new requests count against the new server.
            let (requests, _) = heartbeat.inbox().counts();
            self.silence = SilenceTimer { requests, responses, silent_since: None };
        }
    }

    fn current_silence_limit(&self) -> Duration {
        self.silence_limit
            .saturating_mul(self.tries / TRIES_PER_BACKOFF_STEP + 1)
            .clamp(SILENCE_LIMIT_MIN, SILENCE_LIMIT_MAX)
    }
}

/// Checks in the background whether the present server itself is at fault, which it is not in an election.
fn report_if_silent(heartbeat: &Connection) {
    let Some(resolved) = heartbeat.resolved_options().cloned() else { return };
    let Some(address) = heartbeat.inner.server_choice.as_ref().and_then(|choice| choice.current()) else { return };
    let server = heartbeat.server_name();
    let heartbeat = heartbeat.clone();

    spawn_boxed(async move {
        let is_silent = timeout(resolved.options.connection_timeout, greet(&address, &resolved)).await.is_err();

        if is_silent && heartbeat.server_name() != server {
            heartbeat.record_departure(format!("moved its heartbeats because NATS server {server} does not respond"));
        }
    });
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_silence_limit_backs_off_within_its_bounds() {
        let after = |silence_limit, tries| {
            HeartbeatWatch { silence: SilenceTimer::default(), silence_limit, tries }.current_silence_limit()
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
