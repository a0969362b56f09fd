//! Bounds the age of plain clients' requests by the round trips on the connection that delivers them. Does no I/O.
//!
//! A message behind a PONG reached the server after the PING was sent. The exception is a server that was paused: it
//! reads its connections in any order, so it may answer recent PINGs before it reads old requests.

use std::time::Duration;

use crate::types::Time;

/// Interval between the round trips.
pub(crate) const AGE_PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// A longer gap between two replies may have been a pause of the server.
const PAUSE_MIN: Duration = Duration::from_millis(750);
const BACKLOG_TIME: Duration = Duration::from_millis(100);

/// The time that the server gets to read its backlog, if this gap between two replies may have been a pause.
pub(crate) fn backlog_time_after(gap: Duration) -> Option<Duration> {
    (gap >= PAUSE_MIN).then_some(BACKLOG_TIME)
}

#[derive(Default)]
pub(super) struct AgeBound {
    /// When the last answered probe was sent, and when it was answered.
    probed_at: Time,
    answered_at: Time,
    pause: Option<ServerPause>,
}

#[derive(Clone, Copy)]
struct ServerPause {
    began_after: Time,
    backlog_ends_at: Time,
}

impl AgeBound {
    pub(super) fn new(connected_at: Time) -> Self {
        Self { probed_at: connected_at, answered_at: connected_at, pause: None }
    }

    pub(super) fn record_reply(&mut self, probed_at: Time, now: Time) {
        if let Some(backlog_time) = backlog_time_after(now.since(self.answered_at)) {
            self.pause = Some(ServerPause { began_after: self.probed_at, backlog_ends_at: now + backlog_time });
        }

        self.probed_at = probed_at;
        self.answered_at = now;
    }

    /// A message that arrives now reached the server after this time. The clock is read only after a pause.
    pub(super) fn sent_after(&mut self, now: impl FnOnce() -> Time) -> Time {
        self.pause.take_if(|pause| pause.backlog_ends_at <= now());

        self.pause.map_or(self.probed_at, |pause| pause.began_after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn the_probes_that_a_paused_server_answers_first_do_not_make_its_backlog_look_new() {
        let mut bound = AgeBound::new(at(0));
        bound.record_reply(at(250), at(251));
        assert_eq!(bound.sent_after(|| at(252)), at(250));

        for probed_at in [500, 750, 1000, 1250] {
            bound.record_reply(at(probed_at), at(1300));
        }

        assert_eq!(bound.sent_after(|| at(1310)), at(250));
        assert_eq!(bound.sent_after(|| at(1400)), at(1250));
    }
}
