//! Moves the connections off a NATS server that is responsive but isolated from its cluster.
//!
//! An isolated server keeps its clients and reports no error, so nodes on it would lose their leases and be
//! unreachable.
//!
//! - Requests on the heartbeat connection go to JetStream. If they stay unanswered, that connection tries other
//!   servers. No server can respond during a leader election, so the attempts back off.
//! - The data connection stays as long as it receives probes from the heartbeat connection. Requests between nodes do
//!   not need JetStream, and reconnecting would lose those in flight.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;

use super::{Connection, Inner};
use crate::types::panics;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Number of servers tried at each backoff step. An election may last this long, and a node that finds the new leader a
/// lease after the others is evicted, so the first attempts must not slow down.
const TRIES_AT_FIRST: u32 = 10;
const PATIENCE_MAX: Duration = Duration::from_secs(10);
/// Gives JetStream time to respond even if the reconnect delay is configured as zero.
const PATIENCE_MIN: Duration = Duration::from_millis(150);
/// Interval and timeout of the probe from the heartbeat connection to the data connection.
const HEARD_EVERY: Duration = Duration::from_secs(1);
const HEARD_WITHIN: Duration = Duration::from_millis(500);
/// Consecutive missed probes, each after a JetStream response, before the data connection changes server.
const UNHEARD_MAX: usize = 2;
/// The client picks a server at random, and may pick the same one again.
const CHANGES_MAX: usize = 4;
/// Timeout for one server change.
const CHANGE_LIMIT: Duration = Duration::from_secs(2);

/// Monitors both connections until one is dropped. `patience` is how long JetStream may leave all requests unanswered.
pub(super) fn watch_over(heartbeat: &Connection, data: &Connection, patience: Duration) {
    let weak = |connection: &Connection| std::sync::Arc::downgrade(&connection.inner);
    let (heartbeat, data) = (weak(heartbeat), weak(data));
    tokio::spawn(async move {
        let (silence, heard_at) = (Silence::default(), Instant::now());
        let mut watch = Watch { silence, patience, tries: 0, heard_at, unheard: 0 };
        while let Some((heartbeat, data)) = both(&heartbeat, &data) {
            panics("server selection", watch.look(&heartbeat, &data)).await;
            drop((heartbeat, data));
            tokio::time::sleep(LOOK_EVERY).await;
        }
    });
}

fn both(heartbeat: &Weak<Inner>, data: &Weak<Inner>) -> Option<(Connection, Connection)> {
    Some((Connection { inner: heartbeat.upgrade()? }, Connection { inner: data.upgrade()? }))
}

struct Watch {
    silence: Silence,
    /// Initial wait before trying another server, and the number of servers tried since JetStream last responded.
    patience: Duration,
    tries: u32,
    /// When the data connection was last considered healthy, and the number of probes it has missed since.
    heard_at: Instant,
    unheard: usize,
}

impl Watch {
    async fn look(&mut self, heartbeat: &Connection, data: &Connection) {
        let (asked, answered) = heartbeat.inbox().counts();
        if !heartbeat.is_connected() {
            // The client is already reconnecting.
            self.silence = Silence { asked, answered, since: None };
            return;
        }
        let just_answered = answered != self.silence.answered;
        let silent = self.silence.look(Instant::now(), asked, answered);
        let told = &heartbeat.inner.told;
        if just_answered {
            told.forget_reason();
            let changed = std::mem::take(&mut self.tries) > 0;
            if changed || self.unheard > 0 || self.heard_at.elapsed() >= HEARD_EVERY {
                self.follow(heartbeat, data).await;
            }
        } else if silent >= self.patience_now() && told.forbidden().is_none() {
            let why = (self.tries == 0).then_some("JetStream is not responding through this server");
            self.tries += 1;
            heartbeat.change_server(why).await;
            // Only new requests count against the new server.
            self.silence = Silence { asked: heartbeat.inbox().counts().0, answered, since: None };
        }
    }

    fn patience_now(&self) -> Duration {
        self.patience.saturating_mul(self.tries / TRIES_AT_FIRST + 1).clamp(PATIENCE_MIN, PATIENCE_MAX)
    }

    /// Probes the data connection from the heartbeat connection, which has just reached JetStream, and moves it after
    /// repeated misses. A miss counts only if the data connection receives its own probe: otherwise it may be
    /// overloaded, or lack permission.
    async fn follow(&mut self, heartbeat: &Connection, data: &Connection) {
        let (hears, there) =
            tokio::join!(data.inbox().hears(heartbeat.client(), HEARD_WITHIN), data.inbox().round_trip(HEARD_WITHIN),);
        if hears || there.is_err() {
            (self.unheard, self.heard_at) = (0, Instant::now());
            return;
        }
        self.unheard += 1;
        if self.unheard >= UNHEARD_MAX {
            self.unheard = 0;
            data.change_server(Some("this server is isolated from the rest of its cluster")).await;
        }
    }
}

/// Measures how long all requests have gone unanswered.
#[derive(Debug, Default)]
struct Silence {
    /// Request and response counts at the time of the last response.
    asked: u64,
    answered: u64,
    since: Option<Instant>,
}

impl Silence {
    fn look(&mut self, now: Instant, asked: u64, answered: u64) -> Duration {
        if answered != self.answered {
            *self = Self { asked, answered, since: None };
        } else if asked > self.asked {
            self.since.get_or_insert(now);
        }
        self.since.map_or(Duration::ZERO, |since| now - since)
    }
}

impl Connection {
    /// Reconnects, to another server of the cluster if there is one. Logs `why` if given.
    async fn change_server(&self, why: Option<&str>) {
        let Ok(Ok(known)) = tokio::time::timeout(CHANGE_LIMIT, self.client().server_pool()).await else { return };
        let (told, left) = (&self.inner.told, self.client().server_info());
        // One address may front a whole cluster, as a Kubernetes service or load balancer does.
        let is_alone = known.len() < 2;
        if is_alone && left.cluster.is_none() {
            return;
        }
        if let Some(why) = why.filter(|_| !is_alone) {
            tracing::warn!(connection = told.connection(), server = left.server_name, "{why}: trying another server");
        }
        told.set_leaving(true);
        for _ in 0..CHANGES_MAX {
            let changed = tokio::time::timeout(CHANGE_LIMIT, self.connect_anew()).await;
            if !matches!(changed, Ok(Some(()))) || self.client().server_info().server_id != left.server_id {
                break;
            }
        }
        if is_alone && self.client().server_info().server_id == left.server_id {
            why.iter().for_each(|why| told.alone(&left.server_name, why));
        }
        told.set_leaving(false);
    }

    async fn connect_anew(&self) -> Option<()> {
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
    fn jetstream_is_given_the_time_to_answer_whatever_the_pause_between_attempts() {
        let after = |patience, tries| {
            Watch { silence: Silence::default(), patience, tries, heard_at: Instant::now(), unheard: 0 }.patience_now()
        };
        assert_eq!(after(Duration::ZERO, 0), PATIENCE_MIN);
        assert_eq!(after(Duration::from_secs(1), 0), Duration::from_secs(1));
        assert_eq!(after(Duration::from_secs(1), TRIES_AT_FIRST), Duration::from_secs(2));
        assert_eq!(after(Duration::MAX, TRIES_AT_FIRST), PATIENCE_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_begins_with_the_first_question_that_is_left_unanswered_and_ends_with_any_answer() {
        let (mut silence, began) = (Silence::default(), Instant::now());
        let mut look =
            |ms: u64, asked, answered| silence.look(began + Duration::from_millis(ms), asked, answered).as_millis();
        assert_eq!(look(0, 1, 1), 0);
        assert_eq!(look(5000, 1, 1), 0, "nothing was asked");
        assert_eq!(look(5100, 2, 1), 0);
        assert_eq!(look(5400, 3, 1), 300);
        assert_eq!(look(5500, 4, 2), 0, "a late answer is one");
        assert_eq!(look(5600, 4, 2), 0);
    }
}
