//! Tells a connection that its own request has broken from those that a dying process breaks together. Does no I/O.
//!
//! Go's server closes the connection of a handler that panics, and continues. A server with several processes also
//! stays healthy when one of them dies, but then most of the broken requests are innocent.

use std::collections::VecDeque;
use std::time::Duration;

use crate::types::Time;

/// The sidecar notices all connections of a dead process within this time.
pub(super) const COINCIDENCE_TIME: Duration = Duration::from_millis(25);
const DISCONNECTS_MAX: usize = 256;

/// A request whose connection broke.
#[derive(Clone, Copy)]
pub(super) struct BrokenRequest {
    pub(super) sent_at: Time,
    pub(super) broken_at: Time,
}

impl BrokenRequest {
    fn may_have_broken_with(self, other: Self) -> bool {
        self.sent_at <= other.broken_at && self.broken_at <= other.broken_at + COINCIDENCE_TIME
    }
}

#[derive(Default)]
pub(super) struct RecentDisconnects(VecDeque<BrokenRequest>);

impl RecentDisconnects {
    pub(super) fn record(&mut self, request: BrokenRequest) {
        if self.0.len() == DISCONNECTS_MAX {
            self.0.pop_front();
        }

        self.0.push_back(request);
    }

    /// Whether no other request broke together with this recorded one. Call it after `COINCIDENCE_TIME`.
    pub(super) fn is_only_victim(&self, request: BrokenRequest) -> bool {
        let coincides =
            |other: &&BrokenRequest| request.may_have_broken_with(**other) && other.may_have_broken_with(request);

        self.0.iter().filter(coincides).count() == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_that_ran_and_broke_together_excuse_each_other() {
        let at = |ms| Time::ZERO + Duration::from_millis(ms);
        let requests = [(0, 100), (90, 101), (105, 106), (0, 500)];
        let requests = requests.map(|(sent, broken)| BrokenRequest { sent_at: at(sent), broken_at: at(broken) });

        let mut recent = RecentDisconnects::default();
        requests.into_iter().for_each(|request| recent.record(request));

        assert_eq!(requests.map(|request| recent.is_only_victim(request)), [false, false, true, true]);
    }
}
