//! Flow control for large responses to plain clients' reads.
//!
//! Those clients have no send window, and their small requests can fill this node's link with seconds of responses.
//! Replication would wait behind them. They acknowledge nothing either, so a round trip to the server does it instead.

use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::NatsBus;
use crate::rpc::wire::{Bus, BusError, Message};
use crate::types::{AdmissionBudget, BootClock, BudgetShare, Clock, SendWindow, lazy_timeout};

const QUEUE_DELAY: Duration = Duration::from_millis(100);
/// Shorter than the 2 s after which common clients give up, and than a handoff waits for running requests.
const WAIT_MAX: Duration = Duration::from_millis(1500);

#[derive(Debug)]
struct WindowState {
    window: SendWindow,
    /// Bytes admitted since the last round trip began.
    unprobed_bytes: usize,
    is_probing: bool,
}

impl WindowState {
    /// Whether half of the room is used. The other half keeps the link busy during the round trip.
    fn needs_probe(&self) -> bool {
        self.unprobed_bytes >= self.window.room_bytes(BootClock.now())
    }
}

#[derive(Debug)]
pub(super) struct ResponseWindow {
    state: Mutex<WindowState>,
    /// Held by the first waiting response, so that responses leave in order.
    turn: tokio::sync::Mutex<()>,
    released: Notify,
}

impl Default for ResponseWindow {
    fn default() -> Self {
        let state = WindowState { window: SendWindow::new(QUEUE_DELAY), unprobed_bytes: 0, is_probing: false };

        Self { state: Mutex::new(state), turn: Default::default(), released: Notify::new() }
    }
}

impl ResponseWindow {
    fn state(&self) -> MutexGuard<'_, WindowState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends a response once the window has room. Returns `None` if it has none in time.
pub(super) async fn send(bus: &NatsBus, response: Message) -> Option<Result<(), BusError>> {
    let bytes = response.payload.len();

    let memory = AdmissionBudget::process().charge(BudgetShare::Outgoing, bytes);
    let _turn = lazy_timeout(WAIT_MAX, pin!(wait_for_room(bus))).await?;
    drop(memory);

    // Counted only afterwards, so that the round trip that acknowledges the response cannot overtake it.
    let sent = bus.answer(response).await;

    let mut state = bus.responses.state();
    state.window.occupy(bytes);
    state.unprobed_bytes += bytes;
    probe_if_due(bus, &mut state);

    Some(sent)
}

async fn wait_for_room(bus: &NatsBus) -> tokio::sync::MutexGuard<'_, ()> {
    let turn = bus.responses.turn.lock().await;

    while bus.responses.state().window.room_bytes(BootClock.now()) == 0 {
        // The window shrinks while it is idle.
        probe_if_due(bus, &mut bus.responses.state());
        bus.responses.released.notified().await;
    }

    turn
}

fn probe_if_due(bus: &NatsBus, state: &mut WindowState) {
    if !state.is_probing && state.needs_probe() {
        state.is_probing = true;
        tokio::spawn(probe(bus.clone(), std::mem::take(&mut state.unprobed_bytes)));
    }
}

/// Frees the room of the `bytes` that were sent before it. Ends within the timeout of a flush.
async fn probe(bus: NatsBus, bytes: usize) {
    let sent_at = BootClock.now();
    let flushed = bus.flush().await;

    let mut state = bus.responses.state();
    state.is_probing = false;
    state.window.release(bytes);
    if flushed.is_ok() {
        state.window.record_delivery(BootClock.now(), sent_at, bytes);
    }

    probe_if_due(&bus, &mut state);
    bus.responses.released.notify_one();
}
