//! `GET /v1/watch/{operation}`: streams the replies of a stateful worker's read, as server-sent events.

use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{StreamExt, stream};

use super::reply_events::{self, KEEP_ALIVE};
use super::stateful::{StatefulState, check_json};
use crate::http::protocol::parameters::{key_in_query, parameter, reject_unknown};
use crate::http::protocol::rights::Principal;
use crate::http::protocol::{ApiError, CountedByHandler, UNCOUNTED_BYTES, WATCH_PREFIX};
use crate::service::{Service, ServiceError};
use crate::state::{Cursor, ReplyEvent, ReplyStream, SharedEvent, aligned_delay};
use crate::types::{AdmissionBudget, BootClock, BudgetShare, Clock, ErrorCode};

const LAST_EVENT_ID: &str = "last-event-id";
/// Proxies close a silent connection after 30 s or more.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(25);

/// Counts as one of the node's watches until it is dropped.
struct WatchPermit {
    state: Arc<StatefulState>,
}

impl WatchPermit {
    fn acquire(state: &Arc<StatefulState>) -> Result<Self, ServiceError> {
        let others = state.service.open_watches.fetch_add(1, Ordering::Relaxed);
        let permit = Self { state: Arc::clone(state) };

        let limit = state.watch_limit;
        if others >= limit.count {
            let message = format!(
                "this node has its limit of {} watches; use another node, or raise {}",
                limit.count, limit.resource
            );
            return Err(ServiceError::not_executed(ErrorCode::Overloaded, message));
        }

        Ok(permit)
    }
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        self.state.service.open_watches.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(super) async fn watch(
    State(state): State<Arc<StatefulState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let operation = uri.path().trim_start_matches(WATCH_PREFIX);
    let query = uri.query().unwrap_or_default();

    state.check_operation_name(operation)?;
    reject_unknown(query, &["key", "body", "cursor"])?;

    let key = key_in_query(&uri)?;
    principal.require_key(key.as_bytes())?;

    let body = Bytes::from(parameter(query, "body")?.unwrap_or_default());
    check_json(&body)?;

    let cursor = starting_cursor(query, &headers)?;
    let preamble = reply_events::preamble(cursor.as_ref());

    // Browsers reconnect after a stream ends, but not after an error status.
    let is_reconnecting = headers.contains_key(LAST_EVENT_ID);

    let permit = match WatchPermit::acquire(&state) {
        Ok(permit) => permit,
        Err(error) if is_reconnecting => {
            let event = reply_events::encode(&ReplyEvent::Failed(error).into());
            return Ok(event_response([preamble, event].concat().into()));
        }
        Err(error) => return Err(error.into()),
    };

    let routed_operation = state.routed_operation(operation, &headers)?;
    let mut replies = state.client.subscribe(&key, &routed_operation, body, cursor)?;

    // The request counts against the limits of calls until it has a response, so it usually does not wait for the
    // owner. If only the owner lacks the read, a deploy is in progress, and the watch outlasts it.
    if !state.service.only_reads(operation) && !is_reconnecting {
        replies.confirm().await?;
    }

    // A draining node ends the stream at once, and a client without another node should still get a reply.
    if state.status.shutdown.is_cancelled() {
        let _ = replies.confirm().await;
    }

    let chunks = stream::unfold(OpenWatch { replies, permit }, OpenWatch::next_chunk);
    let chunks = stream::iter([preamble]).chain(chunks).take_until(principal.revoked());

    let mut response = event_response(Body::from_stream(chunks.map(Ok::<_, Infallible>)));
    response.extensions_mut().insert(CountedByHandler);

    Ok(response)
}

/// A browser reconnects with its original URL, and the ID of the last event.
fn starting_cursor(query: &str, headers: &HeaderMap) -> Result<Option<Cursor>, ApiError> {
    let Some(given) = parameter(query, "cursor")? else { return Ok(None) };
    let given = Cursor::parse(given.as_ref())?;

    let reached = headers.get(LAST_EVENT_ID).and_then(|id| reply_events::cursor_in_id(id.as_bytes()));
    Ok(reached.or(Some(given)))
}

struct OpenWatch {
    replies: ReplyStream,
    permit: WatchPermit,
}

impl OpenWatch {
    /// `None` ends the response, after which a browser reconnects.
    async fn next_chunk(mut self) -> Option<(Bytes, Self)> {
        let chunk = tokio::select! {
            biased;
            shared = poll_fn(|context| self.replies.poll_shared(context)) => {
                shared.encoded.get_or_init(|| encode_within_budget(&shared)).clone()?
            }
            () = self.permit.state.status.shutdown.cancelled() => return None,
            () = tokio::time::sleep(aligned_delay(BootClock.now(), KEEP_ALIVE_INTERVAL)) => KEEP_ALIVE,
        };

        Some((chunk, self))
    }
}

/// A large event counts against the admission budget until its slowest client has read it.
fn encode_within_budget(event: &SharedEvent) -> Option<Bytes> {
    let encoded = reply_events::encode(event);
    if encoded.len() <= UNCOUNTED_BYTES {
        return Some(encoded);
    }

    let budget = AdmissionBudget::process();
    let Some(memory) = budget.try_reserve(BudgetShare::Responses, encoded.len()) else {
        budget.record_rejection(BudgetShare::Responses);
        return None;
    };

    Some(memory.attach(encoded))
}

fn event_response(body: Body) -> Response {
    let headers = [
        ("content-type", "text/event-stream"),
        ("x-content-type-options", "nosniff"),
        // Without these, compressing proxies and nginx hold events back until their buffers are full.
        ("cache-control", "no-store, no-transform"),
        ("x-accel-buffering", "no"),
    ];

    (headers, body).into_response()
}
