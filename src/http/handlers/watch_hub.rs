//! The single watch of the ring that all `/v1/watch` clients of a node share.
//!
//! The watch outlives the last client for a while, so that a client reconnecting with `Last-Event-ID` receives the
//! events that it missed. A client whose events are no longer retained receives a `missed` event.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::broadcast::{self, Receiver, Sender};

use crate::cache::{EntryEvent, EntryWatch, NearListener};
use crate::http::protocol::ApiError;
use crate::rpc::Bus;
use crate::types::{BootClock, Clock, RandomSource, RingName, run_catching_panic};

/// Number of events retained for replay, and buffered for a slow client.
const HISTORY_MAX: usize = 16_384;
/// How long the shared watch continues without clients.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CLIENTS_MAX: usize = 1024;

type NumberedEvent = (u64, Arc<SerialisedEvent>);

/// An event with its JSON, serialised once for all clients.
pub(super) struct SerialisedEvent {
    pub(super) event: EntryEvent,
    pub(super) json: String,
}

impl From<EntryEvent> for SerialisedEvent {
    fn from(event: EntryEvent) -> Self {
        let json = match &event {
            EntryEvent::Changed(change) => serde_json::to_string(change).unwrap_or_default(),
            _ => "{}".to_owned(),
        };
        Self { event, json }
    }
}

/// Identifies an event to clients, which return it in `Last-Event-ID`.
#[derive(Clone, Copy, Default)]
pub(super) struct EventId {
    /// The sequence of events to which `number` belongs.
    pub(super) stream_id: u64,
    pub(super) number: u64,
}

/// Watches the ring for the clients of one node.
pub struct WatchHub {
    bus: Arc<dyn Bus>,
    ring: RingName,
    rng: RandomSource,
    shared: Mutex<HubState>,
    /// Notified of each change before the clients, so that a read prompted by an event cannot return an older value.
    near: OnceLock<NearListener>,
}

#[derive(Default)]
struct HubState {
    /// Random ID that distinguishes this sequence of event numbers from others.
    stream_id: u64,
    last: u64,
    /// Whether all nodes are publishing their changes.
    is_ready: bool,
    history: VecDeque<NumberedEvent>,
    sender: Option<Sender<NumberedEvent>>,
}

impl WatchHub {
    /// Creates a hub. It starts watching when the first client connects.
    pub fn new(bus: Arc<dyn Bus>, ring: RingName) -> Arc<Self> {
        Arc::new(Self { bus, ring, rng: RandomSource::real(), shared: Mutex::default(), near: OnceLock::new() })
    }

    fn shared(&self) -> MutexGuard<'_, HubState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes a client. Returns the stream ID, the events to replay after `last`, and a receiver for new events.
    pub(super) async fn join(
        self: &Arc<Self>,
        last: Option<EventId>,
    ) -> Result<(u64, Vec<NumberedEvent>, Receiver<NumberedEvent>), ApiError> {
        if self.shared().sender.is_none() {
            let watch = EntryWatch::open(Arc::clone(&self.bus), &self.ring).await;
            let watch = watch.map_err(|error| ApiError::unavailable(format!("cannot watch for changes: {error}")))?;
            let mut shared = self.shared();
            if shared.sender.is_none() {
                let sender = broadcast::channel(HISTORY_MAX).0;
                *shared = HubState { stream_id: self.rng.number(), sender: Some(sender), ..HubState::default() };
                tokio::spawn(Arc::clone(self).run(watch));
            }
        }
        let shared = self.shared();
        let Some(sender) = &shared.sender else {
            return Err(ApiError::unavailable("cannot watch for changes right now; retry"));
        };
        if sender.receiver_count() >= CLIENTS_MAX {
            return Err(ApiError::overloaded(format!(
                "this node already has {CLIENTS_MAX} watch clients; retry later or use another node"
            )));
        }
        let oldest = shared.history.front().map_or(shared.last + 1, |(number, _)| *number);
        let known = last.filter(|id| id.stream_id == shared.stream_id && id.number + 1 >= oldest);
        let replay = match (last, known) {
            (_, Some(id)) => shared.history.iter().filter(|(number, _)| *number > id.number).cloned().collect(),
            (Some(_), None) => vec![(shared.last, Arc::new(EntryEvent::Missed.into()))],
            // The `Watching` event was broadcast before this client joined.
            (None, None) if shared.is_ready => vec![(shared.last, Arc::new(EntryEvent::Watching.into()))],
            (None, None) => Vec::new(),
        };
        Ok((shared.stream_id, replay, sender.subscribe()))
    }

    async fn run(self: Arc<Self>, watch: EntryWatch) {
        run_catching_panic("HTTP watch", self.forward(watch)).await;
        // Dropping the sender ends the streams of any remaining clients, which then reconnect.
        *self.shared() = HubState::default();
    }

    async fn forward(&self, mut watch: EntryWatch) {
        let mut idle_since = None;
        loop {
            match tokio::time::timeout(IDLE_CHECK_INTERVAL, watch.next()).await {
                Ok(Some(event)) => self.add(event),
                Ok(None) => break,
                Err(_) => {}
            }
            let now = BootClock.now();
            idle_since = if self.is_idle() { idle_since.or(Some(now)) } else { None };
            if idle_since.is_some_and(|since| now.since(since) > IDLE_TIMEOUT) {
                break;
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.shared().sender.as_ref().is_none_or(|sender| sender.receiver_count() == 0)
    }

    pub(super) fn set_near_listener(&self, near: Option<NearListener>) {
        if let Some(near) = near {
            let _ = self.near.set(near);
        }
    }

    fn add(&self, event: EntryEvent) {
        if let (EntryEvent::Changed(change), Some(near)) = (&event, self.near.get()) {
            near.on_change(change);
        }
        let is_ready = event == EntryEvent::Watching;
        let serialised = Arc::new(SerialisedEvent::from(event));
        let mut shared = self.shared();
        shared.last += 1;
        shared.is_ready |= is_ready;
        let numbered = (shared.last, serialised);
        shared.history.push_back(numbered.clone());
        if shared.history.len() > HISTORY_MAX {
            shared.history.pop_front();
        }
        if let Some(sender) = &shared.sender {
            // There may be no clients at the moment.
            let _ = sender.send(numbered);
        }
    }
}
