//! The path to one node, shared by all requests that this process routes or forwards to it.
//!
//! Sends the probes that `link_state` asks for, and lets requests wait for their responses. Start at
//! `PeerLink::try_admit`.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::link_state::{COUNTED_MIN_BYTES, Demand, LinkState, Probe};
use crate::rpc::wire::envelope::CallTiming;
use crate::rpc::wire::link_probe::{LINK_PROBE, ProbeReport};
use crate::rpc::wire::{Bus, DEADLINE_PASSED, RequestError, WRITE_TIMEOUT};
use crate::types::{Clock, NodeId, Process, Time, may_write};

/// How often a waiting request checks its time limits, and whether a probe must be repeated.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A request waits for a busy link for a third of its time. It needs the rest for the transfer and for replication.
const PATIENCE_DIVISOR: u32 = 3;
/// A response has weight `1 / SMOOTHING` in the average size.
const SMOOTHING: usize = 8;

/// The means to send a probe.
#[derive(Clone, Copy)]
pub(in crate::rpc) struct LinkIo<'a> {
    pub(in crate::rpc) bus: &'a Arc<dyn Bus>,
    pub(in crate::rpc) clock: &'a Arc<dyn Clock>,
    pub(in crate::rpc) process: &'a Process,
}

/// Why a request was not sent.
#[derive(Debug)]
pub(in crate::rpc) enum LinkDenial {
    /// Its partition's route has changed.
    Rerouted,
    Unavailable(String),
    Overloaded(String),
}

/// The path to one incarnation of a node.
#[derive(Debug)]
pub(in crate::rpc) struct PeerLink {
    node: NodeId,
    call_subject: String,
    state: Mutex<LinkState>,
    /// The average size of the responses to reads, if they are large enough to count.
    response_bytes: AtomicUsize,
    /// Held by the first request that waits for the window, so that requests leave in order.
    turn: tokio::sync::Mutex<()>,
    probe_ended: Notify,
    is_overdue: AtomicBool,
}

impl PeerLink {
    pub(super) fn new(node: NodeId, call_subject: String) -> Arc<Self> {
        Arc::new(Self {
            node,
            call_subject,
            state: Mutex::new(LinkState::new()),
            response_bytes: AtomicUsize::new(0),
            turn: tokio::sync::Mutex::default(),
            probe_ended: Notify::new(),
            is_overdue: AtomicBool::new(false),
        })
    }

    fn state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock()
    }

    /// Records that a request is late or found nobody, so that the path gets tested.
    pub(in crate::rpc) fn mark_overdue(&self) {
        self.is_overdue.store(true, Ordering::Relaxed);
    }

    pub(super) fn take_overdue(&self) -> bool {
        self.is_overdue.swap(false, Ordering::Relaxed)
    }

    pub(super) fn record_losses(&self, losses: u64) {
        self.state().record_losses(losses);
    }

    /// The node's count of possible losses, such as reconnects, as last reported.
    pub(in crate::rpc) fn losses(&self) -> Option<u64> {
        self.state().reported_losses
    }

    /// The demand of a request. A read's response is expected to be like the recent ones.
    #[inline]
    pub(in crate::rpc) fn demand(
        &self,
        request_bytes: usize,
        deadline: Time,
        is_read: bool,
        operation: &str,
    ) -> Demand {
        let response_bytes = if is_read { self.response_bytes.load(Ordering::Relaxed) } else { 0 };

        Demand { bytes: request_bytes + response_bytes, deadline, is_write: may_write(is_read, operation) }
    }

    #[inline]
    pub(in crate::rpc) fn record_read_response(&self, bytes: usize) {
        let average = self.response_bytes.load(Ordering::Relaxed);
        if average.max(bytes) >= COUNTED_MIN_BYTES / 2 {
            self.response_bytes.store((average * (SMOOTHING - 1) + bytes) / SMOOTHING, Ordering::Relaxed);
        }
    }

    /// Returns the timing of a request that the caller must send now, or `None` if it must wait in [`Self::admit`].
    #[inline]
    pub(in crate::rpc) fn try_admit(self: &Arc<Self>, io: LinkIo<'_>, now: Time, demand: Demand) -> Option<CallTiming> {
        if !demand.is_write && !demand.is_counted() {
            return Some(CallTiming::from_arrival(now, demand.deadline));
        }

        self.decide(io, now, |state| {
            let must_wait = now >= demand.deadline || demand.is_counted() && state.waiters > 0;
            if must_wait { None } else { state.admit(now, demand) }
        })
    }

    /// Waits until the request may be sent, at most until its deadline or until `rerouted` completes.
    pub(in crate::rpc) async fn admit(
        self: &Arc<Self>,
        io: LinkIo<'_>,
        demand: Demand,
        rerouted: impl Future<Output = ()>,
    ) -> Result<CallTiming, LinkDenial> {
        let now = io.clock.now();
        if let Some(timing) = self.try_admit(io, now, demand) {
            return Ok(timing);
        }
        if now >= demand.deadline {
            return Err(LinkDenial::Unavailable(DEADLINE_PASSED.to_owned()));
        }

        tokio::select! {
            biased;
            () = rerouted => Err(LinkDenial::Rerouted),
            denial = self.time_out(io, now, demand) => Err(denial),
            admitted = self.admit_in_turn(io, demand) => admitted,
        }
    }

    async fn admit_in_turn(self: &Arc<Self>, io: LinkIo<'_>, demand: Demand) -> Result<CallTiming, LinkDenial> {
        let _waiter = demand.is_counted().then(|| WindowWaiter::new(self));
        let _turn = if demand.is_counted() { Some(self.turn.lock().await) } else { None };

        loop {
            let probe_ended = pin!(self.probe_ended.notified());
            let now = io.clock.now();
            if let Some(reason) = self.state().failure(now) {
                self.mark_overdue();
                return Err(LinkDenial::Unavailable(reason));
            }
            if let Some(timing) = self.decide(io, now, |state| state.admit(now, demand)) {
                return Ok(timing);
            }

            if tokio::time::timeout(POLL_INTERVAL, probe_ended).await.is_err() {
                self.mark_overdue();
            }
        }
    }

    /// Completes when a request has waited too long. A silent node is not overloaded: its requests wait for a failover.
    async fn time_out(&self, io: LinkIo<'_>, started_at: Time, demand: Demand) -> LinkDenial {
        let patience = demand.deadline.since(started_at) / PATIENCE_DIVISOR;
        tokio::time::sleep(patience).await;

        loop {
            let now = io.clock.now();
            let remaining = demand.deadline.since(now);

            let is_window_full = demand.is_counted() && self.state().has_answered_since(started_at + patience);
            // A retry may have had less time than one probe takes.
            if is_window_full || remaining.is_zero() && self.state().is_congested(now) {
                return LinkDenial::Overloaded(format!("the network path to owner {} is saturated", self.node));
            }
            if remaining.is_zero() {
                return LinkDenial::Unavailable(format!("owner {} did not respond", self.node));
            }

            tokio::time::sleep(POLL_INTERVAL.min(remaining)).await;
        }
    }

    /// Sends the probe that [`Self::take_resend`] will need for a request that was sent at `sent_at`.
    pub(in crate::rpc) fn prepare_resend(self: &Arc<Self>, io: LinkIo<'_>, sent_at: Time, demand: Demand) {
        if !demand.is_cheap() {
            self.decide(io, io.clock.now(), |state| state.check_passed(sent_at));
        }
    }

    /// Whether to resend a request whose response is overdue. If not, ask again shortly.
    pub(in crate::rpc) fn take_resend(self: &Arc<Self>, io: LinkIo<'_>, sent_at: Time, demand: Demand) -> bool {
        let now = io.clock.now();

        self.decide(io, now, |state| state.take_resend(now, sent_at, demand))
    }

    /// Makes a decision, and sends the probe that it asks for.
    #[inline]
    fn decide<T>(self: &Arc<Self>, io: LinkIo<'_>, now: Time, decide: impl FnOnce(&mut LinkState) -> T) -> T {
        let mut state = self.state();
        let decision = decide(&mut state);
        let probe = state.take_probe(now);
        drop(state);

        if let Some(probe) = probe {
            self.spawn_probe(io, probe);
        }
        decision
    }

    #[cold]
    fn spawn_probe(self: &Arc<Self>, io: LinkIo<'_>, probe: Probe) {
        drop(io.process.spawn(Arc::clone(self).probe(Arc::clone(io.bus), Arc::clone(io.clock), probe)));
    }

    async fn probe(self: Arc<Self>, bus: Arc<dyn Bus>, clock: Arc<dyn Clock>, probe: Probe) {
        let response = bus.request(&self.call_subject, Vec::new(), Bytes::from_static(LINK_PROBE), WRITE_TIMEOUT).await;
        let now = clock.now();

        match response {
            Ok(message) => self.state().on_response(now, probe, ProbeReport::decode(&message.payload)),
            Err(RequestError::NoResponders(_)) => {
                self.state().on_failure(now, probe, format!("owner {} is not reachable", self.node));
            }
            Err(RequestError::NotSent(error)) => self.state().on_failure(now, probe, error.to_string()),
            Err(RequestError::Timeout(..)) => return,
        }
        self.probe_ended.notify_waiters();
    }
}

/// Counts a request as waiting for the window, until it is admitted or cancelled.
struct WindowWaiter<'a>(&'a PeerLink);

impl<'a> WindowWaiter<'a> {
    fn new(link: &'a PeerLink) -> Self {
        link.state().waiters += 1;
        Self(link)
    }
}

impl Drop for WindowWaiter<'_> {
    fn drop(&mut self) {
        self.0.state().waiters -= 1;
    }
}
