//! The watches of the ring that the `/v1/watch` clients of a node share: one with expiry, and one without.
//!
//! A watch outlives the last client for a while, so that a client reconnecting with `Last-Event-ID` receives the
//! events that it missed. A client whose events are no longer retained receives a `missed` event.
//!
//! The hub numbers the events consecutively and broadcasts all of them; `watch` applies each client's filter. Start at
//! `WatchHub::subscribe`.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::broadcast::{self, Receiver, Sender};
use tokio::time::Instant;

use crate::cache::{EntryEvent, EntryWatch, EvictionSummary, NearListener, WatchNotice};
use crate::http::protocol::{ACTIVE_CONNECTION_BYTES, ApiError};
use crate::rpc::Bus;
use crate::types::{AdmissionBudget, RandomSource, RingName, run_catching_panic, spawn_boxed};

/// Number of events retained for replay, and buffered for a slow client.
const HISTORY_MAX: usize = 16_384;
/// How long the shared watch continues without clients.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CLIENTS_MAX: usize = 1024;
/// A client's connection never becomes idle, so clients may take only this fraction (1/n) of the admission budget.
const BUDGET_DIVISOR: usize = 3;

type NumberedEvent = (u64, Arc<SerialisedEvent>);

/// An event with its JSON, serialised once for all clients.
pub(super) struct SerialisedEvent {
    pub(super) event: EntryEvent,
    pub(super) json: String,
    /// Limits a gap to the clients that select any of these entries.
    pub(super) evicted: Option<EvictionSummary>,
}

impl From<WatchNotice> for SerialisedEvent {
    fn from(notice: WatchNotice) -> Self {
        match notice {
            WatchNotice::Event(event) => event.into(),
            WatchNotice::Evicted(evicted) => Self { evicted: Some(evicted), ..EntryEvent::Missed.into() },
        }
    }
}

impl From<EntryEvent> for SerialisedEvent {
    fn from(event: EntryEvent) -> Self {
        let json = match &event {
            EntryEvent::Changed(change) => serde_json::to_string(change).unwrap_or_default(),
            EntryEvent::Watching => r#"{"event":"watching"}"#.to_owned(),
            EntryEvent::Missed => r#"{"event":"missed"}"#.to_owned(),
        };

        Self { event, json, evicted: None }
    }
}

/// Identifies an event to clients, which return it in `Last-Event-ID`.
#[derive(Clone, Copy, Default)]
pub(super) struct EventId {
    /// The sequence of events to which `number` belongs.
    pub(super) stream_id: u64,
    pub(super) number: u64,
}

/// One client's share of the watch. No event falls between `replay` and `receiver`.
pub(super) struct WatchSubscription {
    /// See [`EventId::stream_id`].
    pub(super) stream_id: u64,
    /// Number of the event that precedes those of `receiver`.
    pub(super) last_number: u64,
    /// The events to send first.
    pub(super) replay: Vec<NumberedEvent>,
    pub(super) receiver: Receiver<NumberedEvent>,
}

/// Watches the ring for the clients of one node.
pub struct WatchHub {
    bus: Arc<dyn Bus>,
    ring: RingName,
    rng: RandomSource,
    without_expiry: Mutex<HubState>,
    with_expiry: Mutex<HubState>,
    /// The near cache. It is notified of each change before the clients are, so that a read prompted by an event cannot
    /// return an older value.
    near_listener: OnceLock<NearListener>,
}

#[derive(Default)]
struct HubState {
    /// Random ID that distinguishes this sequence of event numbers from others.
    stream_id: u64,
    /// Number of the latest event. The first is 1.
    last_number: u64,
    /// Whether all nodes are publishing their changes.
    is_ready: bool,
    /// Whether a client has subscribed since the last check. It may have left again.
    has_had_client: bool,
    history: VecDeque<NumberedEvent>,
    /// `None` while the shared watch is not running.
    sender: Option<Sender<NumberedEvent>>,
}

impl WatchHub {
    /// Creates a hub. It starts watching when the first client connects.
    pub fn new(bus: Arc<dyn Bus>, ring: RingName) -> Arc<Self> {
        Arc::new(Self {
            bus,
            ring,
            rng: RandomSource::real(),
            without_expiry: Mutex::default(),
            with_expiry: Mutex::default(),
            near_listener: OnceLock::new(),
        })
    }

    fn state(&self, has_expiry: bool) -> MutexGuard<'_, HubState> {
        let state = if has_expiry { &self.with_expiry } else { &self.without_expiry };
        state.lock()
    }

    fn clients(&self, has_expiry: bool) -> usize {
        self.state(has_expiry).sender.as_ref().map_or(0, Sender::receiver_count)
    }

    /// Subscribes a client that has seen the events up to `last_id`. Starts the shared watch if it is not running.
    pub(super) async fn subscribe(
        self: &Arc<Self>,
        has_expiry: bool,
        last_id: Option<EventId>,
    ) -> Result<WatchSubscription, ApiError> {
        if self.state(has_expiry).sender.is_none() {
            let watch = EntryWatch::open_with(Arc::clone(&self.bus), &self.ring, has_expiry).await;
            let watch = watch.map_err(|error| ApiError::unavailable(format!("cannot watch for changes: {error}")))?;
            let mut state = self.state(has_expiry);

            if state.sender.is_none() {
                let (sender, _) = broadcast::channel(HISTORY_MAX);
                *state = HubState { stream_id: self.rng.number(), sender: Some(sender), ..HubState::default() };
                spawn_boxed(Arc::clone(self).run(has_expiry, watch));
            }
        }

        let other_clients = self.clients(!has_expiry);
        let mut state = self.state(has_expiry);
        state.has_had_client = true;

        let Some(sender) = &state.sender else {
            return Err(ApiError::unavailable("cannot watch for changes right now; retry"));
        };

        let budget_bytes = AdmissionBudget::process().limit_bytes() / BUDGET_DIVISOR;
        let clients_max = CLIENTS_MAX.min(budget_bytes / ACTIVE_CONNECTION_BYTES);
        if other_clients + sender.receiver_count() >= clients_max {
            return Err(ApiError::overloaded(format!(
                "this node already has {clients_max} watch clients; retry later or use another node"
            )));
        }

        let oldest_number = state.history.front().map_or(state.last_number + 1, |(number, _)| *number);
        let resumable_numbers = oldest_number - 1..=state.last_number;
        let resumable_id =
            last_id.filter(|id| id.stream_id == state.stream_id && resumable_numbers.contains(&id.number));

        let replay = match (last_id, resumable_id) {
            (_, Some(id)) => state.history.iter().filter(|(number, _)| *number > id.number).cloned().collect(),
            (Some(_), None) => vec![(state.last_number, Arc::new(EntryEvent::Missed.into()))],
            // The `Watching` event was broadcast before this client joined.
            (None, None) if state.is_ready => vec![(state.last_number, Arc::new(EntryEvent::Watching.into()))],
            (None, None) => Vec::new(),
        };

        Ok(WatchSubscription {
            stream_id: state.stream_id,
            last_number: state.last_number,
            replay,
            receiver: sender.subscribe(),
        })
    }

    async fn run(self: Arc<Self>, has_expiry: bool, watch: EntryWatch) {
        run_catching_panic("HTTP watch", self.forward(has_expiry, watch)).await;
        // Dropping the sender ends the streams of any remaining clients, which then reconnect.
        *self.state(has_expiry) = HubState::default();
    }

    /// Publishes events until the watch ends, or has had no clients for `IDLE_TIMEOUT`.
    #[allow(clippy::disallowed_methods)] // This time only bounds a wait.
    async fn forward(&self, has_expiry: bool, mut watch: EntryWatch) {
        let mut idle_since = None;
        loop {
            match tokio::time::timeout(IDLE_CHECK_INTERVAL, watch.next_notice()).await {
                Ok(Some(notice)) => self.publish(has_expiry, notice.into()),
                Ok(None) => break,
                Err(_) => {}
            }

            let has_had_client = std::mem::take(&mut self.state(has_expiry).has_had_client);
            if has_had_client || self.clients(has_expiry) > 0 {
                idle_since = None;
            } else if idle_since.get_or_insert_with(Instant::now).elapsed() > IDLE_TIMEOUT {
                break;
            }
        }
    }

    pub(super) fn set_near_listener(&self, near_listener: Option<NearListener>) {
        if let Some(near_listener) = near_listener {
            let _ = self.near_listener.set(near_listener);
        }
    }

    fn publish(&self, has_expiry: bool, serialised: SerialisedEvent) {
        if let (EntryEvent::Changed(change), Some(near_listener)) = (&serialised.event, self.near_listener.get()) {
            near_listener.on_change(change);
        }

        let is_ready = serialised.event == EntryEvent::Watching;
        let mut state = self.state(has_expiry);

        state.last_number += 1;
        state.is_ready |= is_ready;

        let numbered = (state.last_number, Arc::new(serialised));
        state.history.push_back(numbered.clone());

        if state.history.len() > HISTORY_MAX {
            state.history.pop_front();
        }

        if let Some(sender) = &state.sender {
            // There may be no clients at the moment.
            let _ = sender.send(numbered);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_resumes_only_after_an_event_number_that_was_issued() {
        let hub = WatchHub::new(Arc::new(crate::rpc::mem::MemSwitch::new(1).bus()), RingName::new("r").unwrap());
        let stream_id = hub.subscribe(false, None).await.unwrap().stream_id;
        hub.publish(false, EntryEvent::Watching.into());

        for (number, expected) in [
            (0, vec![EntryEvent::Watching]),
            (1, vec![]),
            (u64::MAX, vec![EntryEvent::Missed]),
            (2, vec![EntryEvent::Missed]),
        ] {
            let replay = hub.subscribe(false, Some(EventId { stream_id, number })).await.unwrap().replay;
            let events: Vec<_> = replay.iter().map(|(_, serialised)| serialised.event.clone()).collect();
            assert_eq!(events, expected, "after {number}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_brief_reconnection_starts_the_minute_for_resuming_again() {
        let hub = WatchHub::new(Arc::new(crate::rpc::mem::MemSwitch::new(1).bus()), RingName::new("r").unwrap());
        let stream_id = hub.subscribe(false, None).await.unwrap().stream_id;
        let last_id = Some(EventId { stream_id, number: 1 });

        for (pause_seconds, is_resumed) in [(52, true), (59, true), (59, true), (80, false)] {
            tokio::time::sleep(Duration::from_secs(pause_seconds)).await;

            let replay = hub.subscribe(false, last_id).await.unwrap().replay;
            assert_eq!(replay.is_empty(), is_resumed, "after {pause_seconds} s");
        }
    }
}
