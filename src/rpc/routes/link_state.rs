//! Decides when a request may be sent, or sent again, to one node. Does no I/O.
//!
//! A link probe travels behind the requests sent before it, and its response behind their immediate responses. That
//! response therefore acknowledges their bytes, even if the node holds a request for seconds or responds to another
//! client. It also carries the node's clock. Start at `LinkState::admit`.

use std::time::Duration;

use super::peer_clock::ClockReading;
use crate::rpc::wire::envelope::CallTiming;
use crate::rpc::wire::link_probe::ProbeReport;
use crate::types::{SendWindow, Time};

/// Shorter than the delay that replication may cause, so that a saturated link finishes writes before it takes more.
const QUEUE_DELAY: Duration = Duration::from_millis(100);
/// Smaller requests bypass the window. Even thousands of them make only a short queue.
pub(super) const COUNTED_MIN_BYTES: usize = 512;
/// A request of this size costs too much to be resent on suspicion.
const LARGE_MIN_BYTES: usize = 4 * 1024;
/// How long a probe may be unanswered before another one is sent.
const PROBE_RETRY: Duration = Duration::from_millis(250);
/// How long a probe that reached nobody stands for the probes that would follow it.
const FAILURE_TTL: Duration = Duration::from_millis(20);
/// Resends on suspicion share a budget: a tenth of 20 Mbit/s, which can be saved up for `RESEND_BURST`.
const RESEND_BYTES_PER_SECOND: f64 = 250_000.0;
const RESEND_BURST: Duration = Duration::from_secs(4);

/// A request's demand on a link.
#[derive(Debug, Clone, Copy)]
pub(in crate::rpc) struct Demand {
    /// The size of the request and of its expected response.
    pub(in crate::rpc) bytes: usize,
    pub(in crate::rpc) deadline: Time,
    pub(in crate::rpc) is_write: bool,
}

impl Demand {
    pub(super) fn is_counted(self) -> bool {
        self.bytes >= COUNTED_MIN_BYTES
    }

    /// Whether a resend costs no more than a probe. A read never qualifies, because its response may have any size.
    pub(super) fn is_cheap(self) -> bool {
        self.is_write && self.bytes < LARGE_MIN_BYTES
    }
}

/// A probe in flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Probe {
    sent_at: Time,
    /// The total of the bytes that were sent before it.
    sent_bytes: u64,
}

/// A probe that has its response.
#[derive(Debug, Clone, Copy)]
struct AnsweredProbe {
    sent_at: Time,
    answered_at: Time,
    /// This and `losses` are `None` if the response had no report.
    clock: Option<ClockReading>,
    losses: Option<u64>,
}

/// This process's knowledge of the path to one node.
#[derive(Debug)]
pub(super) struct LinkState {
    window: SendWindow,
    sent_bytes: u64,
    acknowledged_bytes: u64,
    /// Requests that wait for the window. New ones must not overtake them.
    pub(super) waiters: usize,
    last_probe: Probe,
    next_probe_at: Time,
    is_probe_wanted: bool,
    answered: Option<AnsweredProbe>,
    /// When and why the last probe reached nobody.
    failure: Option<(Time, String)>,
    /// Requests that were sent before this time may have been lost.
    loss_seen_at: Time,
    /// The highest count of losses in the response to any kind of probe.
    pub(super) reported_losses: Option<u64>,
    /// When a slow probe was last answered.
    queued_at: Time,
    resend_budget_full_at: Time,
}

impl LinkState {
    pub(super) fn new() -> Self {
        Self {
            window: SendWindow::new(QUEUE_DELAY),
            sent_bytes: 0,
            acknowledged_bytes: 0,
            waiters: 0,
            last_probe: Probe::default(),
            next_probe_at: Time::ZERO,
            is_probe_wanted: false,
            answered: None,
            failure: None,
            loss_seen_at: Time::ZERO,
            reported_losses: None,
            queued_at: Time::ZERO,
            resend_budget_full_at: Time::ZERO,
        }
    }

    /// Counts the request as sent and returns its timing, or returns `None` if it must wait for a probe.
    #[inline]
    pub(super) fn admit(&mut self, now: Time, demand: Demand) -> Option<CallTiming> {
        let timing = self.timing(now, demand);
        if timing.is_some() && (!demand.is_counted() || self.occupy(now, demand.bytes)) {
            return timing;
        }

        self.is_probe_wanted = true;
        None
    }

    #[inline]
    fn timing(&mut self, now: Time, demand: Demand) -> Option<CallTiming> {
        if demand.is_write
            && let Some(clock) = &self.answered.as_ref()?.clock
        {
            self.is_probe_wanted |= clock.needs_renewal(now, demand.deadline);
            return clock.timing(now, demand.deadline);
        }

        Some(CallTiming::from_arrival(now, demand.deadline))
    }

    fn occupy(&mut self, now: Time, bytes: usize) -> bool {
        let room_bytes = self.window.room_bytes(now);
        if room_bytes == 0 {
            return false;
        }

        self.window.occupy(bytes);
        self.sent_bytes += bytes as u64;

        // Probe when half of the room is used, so that the other half keeps the link busy until the response.
        if self.sent_bytes - self.last_probe.sent_bytes >= room_bytes.saturating_sub(bytes) as u64 {
            self.is_probe_wanted = true;
            self.next_probe_at = now;
        }
        true
    }

    /// The probe that the caller must send, if the last decision asked for one.
    #[inline]
    pub(super) fn take_probe(&mut self, now: Time) -> Option<Probe> {
        if !std::mem::take(&mut self.is_probe_wanted) || now < self.next_probe_at {
            return None;
        }

        self.next_probe_at = now + PROBE_RETRY;
        self.last_probe = Probe { sent_at: now, sent_bytes: self.sent_bytes };
        Some(self.last_probe)
    }

    pub(super) fn on_response(&mut self, now: Time, probe: Probe, report: Option<ProbeReport>) {
        let bytes = self.release(probe);
        self.window.record_delivery(now, probe.sent_at, bytes);
        self.failure = None;
        if now.since(probe.sent_at) > 2 * QUEUE_DELAY {
            self.queued_at = now;
        }
        if probe == self.last_probe {
            self.next_probe_at = now;
        }

        let previous = self.answered;
        if previous.is_some_and(|previous| previous.sent_at > probe.sent_at) {
            return;
        }

        let losses = report.map(|report| report.losses);
        self.reported_losses = self.reported_losses.max(losses);

        if previous.is_some_and(|previous| previous.losses != losses) {
            self.loss_seen_at = now;
        }

        let previous_clock = previous.and_then(|previous| previous.clock);
        let clock = report.map(|report| ClockReading::new(report.now, probe.sent_at, now, previous_clock));
        self.answered = Some(AnsweredProbe { sent_at: probe.sent_at, answered_at: now, clock, losses });
    }

    pub(super) fn record_losses(&mut self, losses: u64) {
        self.reported_losses = self.reported_losses.max(Some(losses));
    }

    /// Records that a probe could not be sent, or found no subscriber.
    pub(super) fn on_failure(&mut self, now: Time, probe: Probe, reason: String) {
        self.release(probe);
        self.failure = Some((now, reason));
        self.loss_seen_at = now;
        self.next_probe_at = now + FAILURE_TTL;
    }

    /// Frees the room of the requests before `probe`, and returns its size.
    fn release(&mut self, probe: Probe) -> usize {
        let bytes = probe.sent_bytes.saturating_sub(self.acknowledged_bytes);
        self.acknowledged_bytes += bytes;
        self.window.release(bytes as usize);

        bytes as usize
    }

    /// Why the node cannot be reached, if a probe has just shown that.
    pub(super) fn failure(&self, now: Time) -> Option<String> {
        let (failed_at, reason) = self.failure.as_ref()?;

        (now.since(*failed_at) < FAILURE_TTL).then(|| reason.clone())
    }

    pub(super) fn has_answered_since(&self, time: Time) -> bool {
        self.answered.is_some_and(|answered| answered.answered_at >= time)
    }

    /// Whether the last probe was slow, and the node has not been silent for much longer than that probe took.
    pub(super) fn is_congested(&self, now: Time) -> bool {
        self.answered.is_some_and(|answered| {
            let round_trip = answered.answered_at.since(answered.sent_at);

            round_trip > QUEUE_DELAY && now.since(answered.answered_at) < PROBE_RETRY + 2 * round_trip
        })
    }

    /// Whether a request sent at `sent_at` has left all queues on the path. If that is unknown, asks for a probe.
    pub(super) fn check_passed(&mut self, sent_at: Time) -> bool {
        let has_passed = self.answered.is_some_and(|answered| answered.sent_at > sent_at);
        self.is_probe_wanted |= !has_passed;

        has_passed
    }

    /// Whether to resend a request whose response is overdue, although neither its owner nor this process's connection
    /// has changed.
    pub(super) fn take_resend(&mut self, now: Time, sent_at: Time, demand: Demand) -> bool {
        if self.loss_seen_at > sent_at {
            return true;
        }

        // An owner applies backpressure for up to half of a request's time. A longer silence suggests a loss that
        // neither end has seen, such as one between two NATS servers. On a congested link, a second copy would come too
        // late, and turn a rejection of the first into an unknown outcome.
        let may_be_held = now.since(sent_at) < demand.deadline.since(sent_at) * 2 / 3;
        if demand.bytes >= LARGE_MIN_BYTES && (may_be_held || self.queued_at > sent_at) {
            self.check_passed(now - PROBE_RETRY);
            return false;
        }

        (demand.is_cheap() || self.check_passed(sent_at)) && self.spend_resend_budget(now, demand.bytes)
    }

    fn spend_resend_budget(&mut self, now: Time, bytes: usize) -> bool {
        if self.resend_budget_full_at.since(now) >= RESEND_BURST {
            return false;
        }

        let cost = Duration::from_secs_f64(bytes.max(COUNTED_MIN_BYTES) as f64 / RESEND_BYTES_PER_SECOND);
        self.resend_budget_full_at = self.resend_budget_full_at.max(now) + cost;
        true
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    fn write(bytes: usize) -> Demand {
        Demand { bytes, deadline: at(5000), is_write: true }
    }

    fn answer_probe(link: &mut LinkState, now: Time, losses: u64) {
        let probe = link.take_probe(now).unwrap();
        link.on_response(now, probe, Some(ProbeReport { now, losses }));
    }

    fn probed_link() -> LinkState {
        let mut link = LinkState::new();
        assert!(link.admit(at(0), write(1)).is_none(), "a write needs the node's clock");

        answer_probe(&mut link, at(0), 0);
        link
    }

    #[test]
    fn a_full_window_holds_large_requests_until_a_probe_is_answered() {
        let mut link = probed_link();
        assert!(link.admit(at(1), write(500_000)).is_some());
        assert!(link.admit(at(1), write(500_000)).is_none());
        assert!(link.admit(at(1), write(100)).is_some());

        answer_probe(&mut link, at(40), 0);
        assert!(link.admit(at(40), write(500_000)).is_some());
    }

    #[test]
    fn a_large_write_that_may_be_held_is_resent_only_after_a_loss() {
        let mut link = probed_link();
        for (millis, losses) in [(300, 0), (2500, 0), (2800, 1)] {
            assert!(!link.take_resend(at(millis), at(1), write(500_000)));
            answer_probe(&mut link, at(millis), losses);
        }

        assert!(link.take_resend(at(2850), at(1), write(500_000)));
    }

    #[test]
    fn a_read_is_not_resent_while_its_response_may_be_queued() {
        let mut link = probed_link();
        let read = Demand { is_write: false, ..write(10) };
        assert!(!link.take_resend(at(4000), at(1), read));

        answer_probe(&mut link, at(4000), 0);
        assert!(link.take_resend(at(4000), at(1), read));
    }

    #[test]
    fn resends_share_a_budget_that_refills() {
        let mut link = probed_link();
        let mut resends_at = |now| (0..5000).filter(|_| link.take_resend(now, at(1), write(1000))).count();

        assert_eq!(resends_at(at(300)), 1000);
        assert_eq!(resends_at(at(1300)), 250);
    }
}
