//! Tells a connection that its own request has broken from those that a dying process breaks together. Does no I/O.
//!
//! Go's server closes the connection of a handler that panics, and continues. A server with several processes also
//! stays healthy when one of them dies, but that breaks innocent requests too. Such a *victim* succeeds when it is
//! repeated, whereas handlers that merely panic at the same time do not.

use std::collections::VecDeque;
use std::time::Duration;

use super::policy::WorkId;
use crate::types::Time;

/// The sidecar notices all connections of a dead process within this time.
pub(in crate::sidecar) const COINCIDENCE_TIME: Duration = Duration::from_millis(25);
const DISCONNECTS_MAX: usize = 256;

/// A request whose connection broke.
#[derive(Clone, Copy)]
pub(super) struct BrokenRequest {
    pub(super) work: WorkId,
    pub(super) sent_at: Time,
    pub(super) broken_at: Time,
}

impl BrokenRequest {
    fn coincides_with(self, other: Self) -> bool {
        let ran_together = self.sent_at <= other.broken_at && other.sent_at <= self.broken_at;
        let gap = self.broken_at.since(other.broken_at).max(other.broken_at.since(self.broken_at));

        ran_together && gap <= COINCIDENCE_TIME
    }
}

struct RecordedDisconnect {
    request: BrokenRequest,
    has_victim: bool,
    is_counted: bool,
}

/// Those of work that has not succeeded since.
#[derive(Default)]
pub(super) struct RecentDisconnects(VecDeque<RecordedDisconnect>);

impl RecentDisconnects {
    pub(super) fn record(&mut self, request: BrokenRequest) {
        if self.0.len() == DISCONNECTS_MAX {
            self.0.pop_front();
        }

        self.0.push_back(RecordedDisconnect { request, has_victim: false, is_counted: false });
    }

    /// The work was the victim of whatever broke together with it.
    pub(super) fn record_survival(&mut self, work: WorkId) {
        while let Some(index) = self.0.iter().position(|recorded| recorded.request.work == work)
            && let Some(victim) = self.0.remove(index)
        {
            self.0.iter_mut().for_each(|other| other.has_victim |= other.request.coincides_with(victim.request));
        }
    }

    /// Whether the work has had a victim since the last call. Its victims count together, because one success after a
    /// series of panics that coincided must not make as many later panics crashes.
    pub(super) fn take_victim(&mut self, work: WorkId) -> bool {
        let mut has_new_victim = false;

        for recorded in self.0.iter_mut().filter(|recorded| recorded.request.work == work && recorded.has_victim) {
            has_new_victim |= !recorded.is_counted;
            recorded.is_counted = true;
        }

        has_new_victim
    }

    /// Whether no other request broke together with this recorded one. Call it after `COINCIDENCE_TIME`.
    pub(super) fn broke_alone(&self, request: BrokenRequest) -> bool {
        self.0.iter().filter(|other| other.request.coincides_with(request)).count() == 1
    }
}

#[cfg(test)]
mod tests {
    use super::super::Work;
    use super::*;

    #[test]
    fn only_requests_that_ran_and_broke_together_have_victims_and_only_once_one_succeeds() {
        let at = |ms| Time::ZERO + Duration::from_millis(ms);
        let requests =
            [(b"a", 0, 100), (b"b", 90, 101), (b"c", 105, 106), (b"d", 0, 500)].map(|(key, sent, broken)| {
                BrokenRequest { work: Work::call(key, "add", b"").id, sent_at: at(sent), broken_at: at(broken) }
            });

        let mut recent = RecentDisconnects::default();
        requests.into_iter().for_each(|request| recent.record(request));

        assert_eq!(requests.map(|request| recent.broke_alone(request)), [false, false, true, true]);
        assert_eq!(requests.map(|request| recent.take_victim(request.work)), [false; 4]);

        recent.record_survival(requests[1].work);
        assert_eq!(requests.map(|request| recent.take_victim(request.work)), [true, false, false, false]);
        assert!(!recent.take_victim(requests[0].work), "a victim counts once");
    }

    #[test]
    fn one_success_after_many_joint_panics_counts_as_one_victim() {
        let [fixed, broken] = [b"a", b"b"].map(|key| Work::call(key, "add", b"").id);
        let mut recent = RecentDisconnects::default();

        for second in 0..5 {
            let time = Time::ZERO + Duration::from_secs(second);

            recent.record(BrokenRequest { work: fixed, sent_at: time, broken_at: time });
            recent.record(BrokenRequest { work: broken, sent_at: time, broken_at: time });
        }

        recent.record_survival(fixed);
        assert_eq!([recent.take_victim(broken), recent.take_victim(broken)], [true, false]);
    }
}
