//! Responds to liveness and readiness probes while the node starts, and holds other requests until it has started.

use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::header::{ACCEPT, ACCESS_CONTROL_ALLOW_ORIGIN, ORIGIN};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::dispatch::{App, AppReceiver, AppSlot};
use crate::http::protocol::ApiError;
use crate::rpc::WriteLimit;
use crate::types::{BootClock, Clock, ErrorCode};

/// How long a request waits for the node to start.
const START_TIMEOUT: Duration = Duration::from_secs(20);

impl AppSlot {
    /// Serves the app that is later sent on the returned channel. Until then `/health` and `/ready` respond, and other
    /// requests wait.
    pub(crate) fn pending() -> (watch::Sender<Option<App>>, Self) {
        let (sender, started) = watch::channel(None);
        let startup_routes = Router::new().fallback(while_starting).with_state(started.clone());
        (sender, Self { startup_routes, started })
    }
}

/// Handles a connection that was accepted before the node had started. Probes get an immediate response. Other requests
/// wait up to `START_TIMEOUT` for the full API.
async fn while_starting(State(mut started): State<AppReceiver>, uri: Uri, request: Request) -> Response {
    let not_ready = || {
        let error =
            ApiError::new(ErrorCode::NotReady, "this node is still starting: waiting for NATS, its port or its worker");
        error.with("ready", Value::Bool(false)).into_response()
    };
    let has_started = started.borrow().is_some();
    match uri.path() {
        "/health" if !has_started && uri.query().is_none() => {
            return Json(json!({ "status": "ok", "phase": "starting" })).into_response();
        }
        "/ready" if !has_started => return not_ready(),
        _ => {}
    }

    let arrived_at = BootClock.now();
    let app = match timeout(START_TIMEOUT, started.wait_for(Option::is_some)).await {
        Ok(Ok(app)) => app.clone(),
        _ => None,
    };
    WriteLimit::deduct(BootClock.now().since(arrived_at));

    match app {
        Some(app) => app.handle(request).await,
        None if wants_events(request.headers()) => reconnect_later(request.headers()),
        None => not_ready(),
    }
}

fn wants_events(headers: &HeaderMap) -> bool {
    headers.contains_key("last-event-id") || headers.get(ACCEPT).is_some_and(|accepted| accepted == "text/event-stream")
}

/// A browser reconnects after an event stream has ended, but gives up after an error status. The stream has no event,
/// so it suits any watch, and any origin may read it.
fn reconnect_later(request: &HeaderMap) -> Response {
    let headers = [
        ("content-type", "text/event-stream"),
        ("cache-control", "no-store"),
        ("access-control-allow-credentials", "true"),
    ];
    let origin = request.get(ORIGIN).map(|origin| [(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone())]);

    (headers, origin, "retry: 1000\n: this node is still starting\n").into_response()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use axum::body::{Body, to_bytes};

    use super::*;

    async fn watch_with(header: &str, value: &str) -> Response {
        let (_app, started) = watch::channel(None);
        let request = Request::get("/v1/watch/view?key=a")
            .header(header, value)
            .header(ORIGIN, "https://shop.example")
            .body(Body::empty())
            .unwrap();

        while_starting(State(started), request.uri().clone(), request).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_start_gives_a_reconnecting_watch_an_empty_stream_and_other_requests_an_error() {
        assert_eq!(watch_with("accept", "*/*").await.status(), 503);
        assert_eq!(watch_with("accept", "text/event-stream").await.status(), 200);

        let response = watch_with("last-event-id", "1").await;
        assert_eq!(response.headers()[ACCESS_CONTROL_ALLOW_ORIGIN], "https://shop.example");
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        assert!(to_bytes(response.into_body(), 100).await.unwrap().starts_with(b"retry: 1000\n"));
    }
}
