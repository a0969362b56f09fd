//! `GET /v1/watch`: streams the changes that match a client's filter, as server-sent events.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::sse::{Event, KeepAlive};
use axum::response::{IntoResponse, Response, Sse};
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use tokio::sync::broadcast::error::RecvError;

use super::state::AppState;
use super::watch_hub::{EventId, SerialisedEvent, WatchSubscription};
use crate::cache::{EntryEvent, WatchFilter};
use crate::http::protocol::ApiError;
use crate::http::protocol::parameters::parameter;

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(15);

type SseEvents = BoxStream<'static, Result<Event, Infallible>>;

pub(in crate::http) async fn watch(
    State(state): State<Arc<AppState>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let filter = parse_filter(uri.query().unwrap_or(""))?;
    let hub = state.watch_hub.clone().ok_or_else(|| ApiError::unavailable("watching is not available on this node"))?;
    let last_id = last_event_id(&headers)?;
    let WatchSubscription { stream_id, replay, receiver } = match hub.subscribe(last_id).await {
        Ok(subscription) => subscription,
        // Browsers reconnect after a stream ends, but not after an error status.
        Err(_) if last_id.is_some() => return Ok(sse_response(stream::empty().boxed())),
        Err(error) => return Err(error),
    };
    // A client that reads too slowly gets a `missed` event, under the number of the last event that it received.
    let live = stream::unfold((receiver, 0), |(mut receiver, last_number)| async move {
        match receiver.recv().await {
            Ok((number, event)) => Some(((number, event), (receiver, number))),
            Err(RecvError::Lagged(_)) => {
                Some(((last_number, Arc::new(EntryEvent::Missed.into())), (receiver, last_number)))
            }
            Err(RecvError::Closed) => None,
        }
    });
    let shutdown = state.shutdown.clone();
    let events = stream::iter(replay)
        .chain(live)
        .filter_map(move |(number, event)| std::future::ready(to_sse(&filter, &event, EventId { stream_id, number })))
        .take_until(async move { shutdown.cancelled().await });
    Ok(sse_response(events.map(Ok).boxed()))
}

fn sse_response(events: SseEvents) -> Response {
    Sse::new(events).keep_alive(KeepAlive::new().interval(KEEP_ALIVE_INTERVAL)).into_response()
}

/// Returns `None` for a change that the client's filter excludes.
fn to_sse(filter: &WatchFilter, serialised: &SerialisedEvent, id: EventId) -> Option<Event> {
    let name = match &serialised.event {
        EntryEvent::Watching => "watching",
        EntryEvent::Missed => "missed",
        EntryEvent::Changed(change) if filter.covers(change) => &change.event,
        EntryEvent::Changed(_) => return None,
    };
    Some(Event::default().event(name).data(&serialised.json).id(format!("{:x}-{}", id.stream_id, id.number)))
}

/// Parses the client's filter. Unknown parameters are rejected, because ignoring them would watch everything.
fn parse_filter(query: &str) -> Result<WatchFilter, ApiError> {
    let mut names = query.split('&').map(|pair| pair.split('=').next().unwrap_or_default());
    if let Some(name) = names.find(|name| !["", "key", "prefix", "tag"].contains(name)) {
        let name = name.escape_debug();
        return Err(ApiError::bad_request(format!("unknown parameter \"{name}\"; expected one of: key, prefix, tag")));
    }
    let mut filter = WatchFilter::default();
    (filter.key, filter.prefix, filter.tag) =
        (parameter(query, "key")?, parameter(query, "prefix")?, parameter(query, "tag")?);
    if filter.key.is_some() && (filter.prefix.is_some() || filter.tag.is_some()) {
        return Err(ApiError::bad_request("parameter \"key\" cannot be combined with \"prefix\" or \"tag\""));
    }
    Ok(filter)
}

/// Parses `Last-Event-ID`. An unparsable ID is treated like one from another node, so the client receives `missed`.
fn last_event_id(headers: &HeaderMap) -> Result<Option<EventId>, ApiError> {
    let Some(header) = headers.get("last-event-id") else { return Ok(None) };
    let header = header.to_str().map_err(|_| ApiError::bad_request("header last-event-id: not valid ASCII"))?;
    let id = header.split_once('-').and_then(|(stream_id, number)| {
        Some(EventId { stream_id: u64::from_str_radix(stream_id, 16).ok()?, number: number.parse().ok()? })
    });
    Ok(Some(id.unwrap_or_default()))
}
