//! Flow control for large responses.
//!
//! Small requests can fill this node's link with seconds of responses, and replication would wait behind them. Callers
//! do not acknowledge responses, so a round trip to the server does it instead.
//!
//! The response to a read is dropped if it waits too long. Any other must be sent, so while one of those is *overdue*,
//! the node takes no further plain requests.
//!
//! Routers have their own send windows, but cannot know the size of their first responses. Their reads therefore get a
//! separate, wider window.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::rpc::wire::{Bus, BusError, Message};
use crate::types::{AdmissionBudget, BootClock, BudgetShare, Clock, SendWindow, Time, lazy_timeout, spawn_boxed};

const QUEUE_DELAY: Duration = Duration::from_millis(100);
/// Shorter than the 2 s after which common clients give up, and than a handoff waits for running requests.
const READ_WAIT_MAX: Duration = Duration::from_millis(1500);
const OVERDUE_AFTER: Duration = Duration::from_millis(750);
/// After this long, an overdue response is sent without room.
const OVERDUE_WAIT_MAX: Duration = Duration::from_secs(30);
/// Shorter than the time after which a router sends a read again.
const ROUTED_WAIT_MAX: Duration = Duration::from_millis(150);
const ROUTED_INITIAL_BYTES: usize = 1024 * 1024;
/// After this long without a response, the latency of the link is measured again.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// Less than the smallest window, so that a full one always has a probe due or in flight.
const PROBED_MIN_BYTES: usize = 32 * 1024;

/// The bus whose responses a window paces.
pub(super) trait ProbedBus: Bus + Clone {
    /// Like `flush`, but does not wait for the responses that a window holds back.
    fn round_trip(&self) -> impl Future<Output = Result<(), BusError>> + Send;
}

#[derive(Debug)]
struct WindowState {
    window: SendWindow,
    /// Bytes sent since the last round trip began.
    unprobed_bytes: usize,
    used_at: Time,
}

#[derive(Debug)]
pub(super) struct ResponseWindow {
    state: Mutex<WindowState>,
    /// Held by the first waiting response, so that responses leave in order.
    turn: tokio::sync::Mutex<()>,
    released: Notify,
    /// Each overdue response holds a reference.
    overdue: Arc<()>,
}

impl ResponseWindow {
    pub(super) fn for_plain_clients() -> Arc<Self> {
        Self::new(SendWindow::new(QUEUE_DELAY))
    }

    pub(super) fn for_routers() -> Arc<Self> {
        Self::new(SendWindow::new(QUEUE_DELAY).starting_at(ROUTED_INITIAL_BYTES))
    }

    fn new(window: SendWindow) -> Arc<Self> {
        let state = Mutex::new(WindowState { window, unprobed_bytes: 0, used_at: Time::ZERO });

        Arc::new(Self { state, turn: Default::default(), released: Notify::new(), overdue: Arc::default() })
    }

    fn state(&self) -> MutexGuard<'_, WindowState> {
        self.state.lock()
    }

    pub(super) fn has_overdue(&self) -> bool {
        Arc::strong_count(&self.overdue) > 1
    }

    /// Waits until the responses that are waiting now have left, for at most `timeout`.
    pub(super) async fn flush(&self, timeout: Duration) {
        drop(lazy_timeout(timeout, pin!(self.turn.lock())).await);
    }

    /// Sends a response to a plain client once there is room. Returns `None` if it was dropped.
    pub(super) async fn send_plain(
        self: &Arc<Self>,
        bus: &impl ProbedBus,
        response: Message,
        is_read: bool,
    ) -> Option<Result<(), BusError>> {
        let bytes = response.payload.len();
        let mut room = pin!(self.wait_for_room(bus, bytes));

        let patience = if is_read { READ_WAIT_MAX } else { OVERDUE_AFTER };
        let _turn = match lazy_timeout(patience, &mut room).await {
            None if is_read => return None,
            None => {
                let _overdue = Arc::clone(&self.overdue);
                lazy_timeout(OVERDUE_WAIT_MAX, room).await
            }
            turn => turn,
        };

        let sent = bus.answer(response).await;
        self.record_sent(bus, bytes);
        Some(sent)
    }

    /// Like `send_plain`, for a router's read.
    pub(super) async fn send_routed(
        self: &Arc<Self>,
        bus: &impl ProbedBus,
        response: Message,
    ) -> Option<Result<(), BusError>> {
        let bytes = response.payload.len();
        let _turn = lazy_timeout(ROUTED_WAIT_MAX, pin!(self.wait_for_room(bus, bytes))).await?;

        let sent = bus.reply(response).await;
        self.record_sent(bus, bytes);
        Some(sent)
    }

    async fn wait_for_room(self: &Arc<Self>, bus: &impl ProbedBus, bytes: usize) -> tokio::sync::MutexGuard<'_, ()> {
        let _memory = AdmissionBudget::process().charge(BudgetShare::Outgoing, bytes);
        let turn = self.turn.lock().await;
        self.measure_if_idle(bus);

        while self.state().window.room_bytes(BootClock.now()) == 0 {
            // The window shrinks while it is idle.
            self.probe_if_due(bus, &mut self.state());
            self.released.notified().await;
        }

        turn
    }

    /// Sends a probe ahead of a burst. Those behind a large response cannot tell its transfer from the link's latency.
    fn measure_if_idle(self: &Arc<Self>, bus: &impl ProbedBus) {
        let now = BootClock.now();
        let mut state = self.state();
        if now.since(std::mem::replace(&mut state.used_at, now)) < IDLE_AFTER {
            return;
        }

        state.window.forget_round_trip();
        drop(state);

        // The first poll sends the probe.
        let mut probe = Arc::clone(self).probe(bus.clone(), 0).boxed();
        if (&mut probe).now_or_never().is_none() {
            spawn_boxed(probe);
        }
    }

    /// Must follow the send, so that the round trip that acknowledges the response cannot overtake it.
    fn record_sent(self: &Arc<Self>, bus: &impl ProbedBus, bytes: usize) {
        let mut state = self.state();
        state.window.occupy(bytes);
        state.unprobed_bytes += bytes;

        self.probe_if_due(bus, &mut state);
    }

    /// Probes when half of the room is used, so that the other half keeps the link busy meanwhile.
    fn probe_if_due(self: &Arc<Self>, bus: &impl ProbedBus, state: &mut WindowState) {
        if state.unprobed_bytes >= state.window.room_bytes(BootClock.now()).max(PROBED_MIN_BYTES) {
            spawn_boxed(Arc::clone(self).probe(bus.clone(), std::mem::take(&mut state.unprobed_bytes)));
        }
    }

    /// Frees the room of the `bytes` that were sent before it. Ends within the timeout of a round trip.
    async fn probe(self: Arc<Self>, bus: impl ProbedBus, bytes: usize) {
        let sent_at = BootClock.now();
        let answered = bus.round_trip().await;

        let mut state = self.state();
        state.used_at = BootClock.now();
        state.window.release(bytes);
        if answered.is_ok() {
            state.window.record_delivery(BootClock.now(), sent_at, bytes);
        }

        self.released.notify_one();
    }
}
