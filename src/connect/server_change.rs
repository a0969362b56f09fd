//! Leaves a server that answers, but is cut off from the others of its cluster, for another one.
//!
//! In: the two connections of a process. Out: connections made anew, to another server. Such a server keeps its clients, and
//! tells them nothing: nodes on it would lose their leases, and be reached by nobody.
//!
//! - What is asked over the heartbeat connection, JetStream answers. Where it does not for a while, that connection looks for a
//!   server that reaches it. While a leader is elected there is none: then it looks less and less often.
//! - The data connection stays where it is for as long as it hears the other one: requests between nodes go on without
//!   JetStream, and would be lost with the connection.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::Instant;

use super::{Connection, Inner};
use crate::types::panics;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// So many servers are tried at the usual pace: an election may take so long, and whoever finds the new leader a lease after the others
/// is evicted. Then more and more slowly, down to the longest pause.
const TRIES_AT_FIRST: u32 = 10;
const PATIENCE_MAX: Duration = Duration::from_secs(10);
/// Whoever asks for no pause between attempts to reconnect still gives JetStream the time to answer.
const PATIENCE_MIN: Duration = Duration::from_millis(150);
/// How often it is seen whether the data connection hears the other one, and what a message may take.
const HEARD_EVERY: Duration = Duration::from_secs(1);
const HEARD_WITHIN: Duration = Duration::from_millis(500);
/// So many must be missed in a row, and JetStream have answered before each.
const UNHEARD_MAX: usize = 2;
/// The client picks a server by chance, and may pick the one that it had.
const CHANGES_MAX: usize = 4;
/// What a change may take.
const CHANGE_LIMIT: Duration = Duration::from_secs(2);

/// Watches over both until one of them is dropped. `patience`: how long JetStream may leave everything unanswered.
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
    /// Until another server is tried, at first; and how many were tried since JetStream answered.
    patience: Duration,
    tries: u32,
    /// When the data connection was last known to be well, and how often it has not heard the other one since.
    heard_at: Instant,
    unheard: usize,
}

impl Watch {
    async fn look(&mut self, heartbeat: &Connection, data: &Connection) {
        let (asked, answered) = heartbeat.inbox().counts();
        if !heartbeat.is_connected() {
            // The client looks for a server by itself.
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
            // Only a new question counts against the new server.
            self.silence = Silence { asked: heartbeat.inbox().counts().0, answered, since: None };
        }
    }

    fn patience_now(&self) -> Duration {
        self.patience.saturating_mul(self.tries / TRIES_AT_FIRST + 1).clamp(PATIENCE_MIN, PATIENCE_MAX)
    }

    /// Brings the data connection to where it hears the other one, by way of which JetStream has just answered. Where it is too busy
    /// to hear itself, or may not be written to, that proves nothing.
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

/// For how long nothing of what was asked was answered.
#[derive(Debug, Default)]
struct Silence {
    /// How much had been asked and answered when something was answered last.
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
    /// Connects anew, to another server of the cluster where there is one; says why, if that is news.
    async fn change_server(&self, why: Option<&str>) {
        let Ok(Ok(known)) = tokio::time::timeout(CHANGE_LIMIT, self.client().server_pool()).await else { return };
        let (told, left) = (&self.inner.told, self.client().server_info());
        // One address may stand for a whole cluster: a service of Kubernetes, a load balancer.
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
        // Away first, or back at once: either way it is connected in the end.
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
