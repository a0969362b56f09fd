//! `GET /v1/watch`: changes to entries, as server-sent events.
//!
//! All clients of a node share one watch of the ring. It outlives the last client for a while, so that a client
//! reconnecting with `Last-Event-ID` receives the events that it missed. A client whose events are no longer retained
//! receives a `missed` event.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::sse::{Event, KeepAlive};
use axum::response::{IntoResponse, Response, Sse};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::broadcast::{self, Receiver, Sender};

use super::key::parameter;
use super::{ApiError, AppState};
use crate::cache::{EntryEvent, EntryWatch, NearListener, Watched};
use crate::rpc::Bus;
use crate::types::{BootClock, Chance, Clock, RingName, panics};

/// Number of events retained for replay, and buffered for a slow client.
const HISTORY_MAX: usize = 16_384;
/// How long the shared watch continues without clients.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const CLIENTS_MAX: usize = 1024;
const KEEP_ALIVE: Duration = Duration::from_secs(15);

type Events = BoxStream<'static, Result<Event, Infallible>>;
type NumberedEvent = (u64, Arc<SerialisedEvent>);

/// An event with its JSON, serialised once for all clients.
struct SerialisedEvent {
    event: EntryEvent,
    json: String,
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

/// Watches the ring for the clients of one node.
pub struct WatchHub {
    bus: Arc<dyn Bus>,
    ring: RingName,
    rng: Chance,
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
        Arc::new(Self { bus, ring, rng: Chance::real(), shared: Mutex::default(), near: OnceLock::new() })
    }

    fn shared(&self) -> MutexGuard<'_, HubState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes a client. Returns the stream ID, the events to replay after `last`, and a receiver for new events.
    async fn join(
        self: &Arc<Self>,
        last: Option<(u64, u64)>,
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
        let known = last.filter(|(stream_id, number)| *stream_id == shared.stream_id && *number + 1 >= oldest);
        let before = match (last, known) {
            (_, Some((_, number))) => shared.history.iter().filter(|(kept, _)| *kept > number).cloned().collect(),
            (Some(_), None) => vec![(shared.last, Arc::new(EntryEvent::Missed.into()))],
            // The `Watching` event was broadcast before this client joined.
            (None, None) if shared.is_ready => vec![(shared.last, Arc::new(EntryEvent::Watching.into()))],
            (None, None) => Vec::new(),
        };
        Ok((shared.stream_id, before, sender.subscribe()))
    }

    async fn run(self: Arc<Self>, watch: EntryWatch) {
        panics("HTTP watch", self.forward(watch)).await;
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

pub(super) async fn watch(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let watched = parse_filter(uri.query().unwrap_or(""))?;
    let hub = state.hub.clone().ok_or_else(|| ApiError::unavailable("watching is not available on this node"))?;
    let last = last_event(&headers)?;
    let (stream_id, before, receiver) = match hub.join(last).await {
        Ok(joined) => joined,
        // Browsers reconnect after a stream ends, but not after an error status.
        Err(_) if last.is_some() => return Ok(events(stream::empty().boxed())),
        Err(error) => return Err(error),
    };
    let later = stream::unfold((receiver, 0), |(mut receiver, last)| async move {
        match receiver.recv().await {
            Ok((number, event)) => Some(((number, event), (receiver, number))),
            Err(RecvError::Lagged(_)) => Some(((last, Arc::new(EntryEvent::Missed.into())), (receiver, last))),
            Err(RecvError::Closed) => None,
        }
    });
    let leaving = state.leaving.clone();
    let all = stream::iter(before)
        .chain(later)
        .filter_map(move |(number, event)| std::future::ready(to_sse(&watched, &event, (stream_id, number))))
        .take_until(async move { leaving.cancelled().await });
    Ok(events(all.map(Ok).boxed()))
}

fn events(all: Events) -> Response {
    Sse::new(all).keep_alive(KeepAlive::new().interval(KEEP_ALIVE)).into_response()
}

fn to_sse(watched: &Watched, serialised: &SerialisedEvent, (stream_id, number): (u64, u64)) -> Option<Event> {
    let name = match &serialised.event {
        EntryEvent::Watching => "watching",
        EntryEvent::Missed => "missed",
        EntryEvent::Changed(change) if watched.covers(change) => &change.event,
        EntryEvent::Changed(_) => return None,
    };
    Some(Event::default().event(name).data(&serialised.json).id(format!("{stream_id:x}-{number}")))
}

/// Parses the client's filter. Unknown parameters are rejected, because ignoring them would watch everything.
fn parse_filter(query: &str) -> Result<Watched, ApiError> {
    let mut names = query.split('&').map(|pair| pair.split('=').next().unwrap_or_default());
    if let Some(name) = names.find(|name| !["", "key", "prefix", "tag"].contains(name)) {
        let name = name.escape_debug();
        return Err(ApiError::bad_request(format!("unknown parameter \"{name}\"; expected one of: key, prefix, tag")));
    }
    let mut watched = Watched::default();
    (watched.key, watched.prefix, watched.tag) =
        (parameter(query, "key")?, parameter(query, "prefix")?, parameter(query, "tag")?);
    if watched.key.is_some() && (watched.prefix.is_some() || watched.tag.is_some()) {
        return Err(ApiError::bad_request("parameter \"key\" cannot be combined with \"prefix\" or \"tag\""));
    }
    Ok(watched)
}

/// Parses `Last-Event-ID`. An unparsable ID is treated like one from another node, so the client receives `missed`.
fn last_event(headers: &HeaderMap) -> Result<Option<(u64, u64)>, ApiError> {
    let Some(given) = headers.get("last-event-id") else { return Ok(None) };
    let given = given.to_str().map_err(|_| ApiError::bad_request("header last-event-id: not valid ASCII"))?;
    let numbers = given
        .split_once('-')
        .and_then(|(stream_id, number)| Some((u64::from_str_radix(stream_id, 16).ok()?, number.parse::<u64>().ok()?)));
    Ok(Some(numbers.unwrap_or_default()))
}
