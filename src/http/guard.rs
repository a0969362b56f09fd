//! Around every request: it ends in time, and with an answer, whatever happens in between.

use std::future::ready;
use std::panic::AssertUnwindSafe;

use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::HeaderValue;
use axum::http::header::{CACHE_CONTROL, CONNECTION};
use axum::middleware::{Next, map_response};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{ApiError, RequestLimits};
use crate::rpc::trace::{Span, TRACE_HEADER, carrying, sound_trace};
use crate::types::ErrorCode;

/// Asked for all the time, by nobody who looks at traces.
const PROBES: [&str; 3] = ["/health", "/ready", "/metrics"];

/// The same routes; once this is cancelled each answer ends its connection, so that its client sends the next request elsewhere, and none is
/// on its way when the connections are closed.
pub(crate) fn ending(app: Router, leaving: CancellationToken) -> Router {
    app.layer(map_response(move |mut response: Response| {
        if leaving.is_cancelled() {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        ready(response)
    }))
}

/// A cache on the way may keep an answer that says nothing of it for as long as it likes (RFC 9111, 4.2.2): here everything changes.
pub(super) async fn asked_each_time(mut response: Response) -> Response {
    response.headers_mut().entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache"));
    response
}

/// Bounds a request's time, and answers where its handler panicked. What is called for it carries its `traceparent`.
pub(super) async fn guard(State(limits): State<RequestLimits>, request: Request, next: Next) -> Response {
    let span = door_span(&request);
    let carried = span.carried().or_else(|| sound_trace(request.headers().get(TRACE_HEADER)?.to_str().ok()?));
    let answered = AssertUnwindSafe(carrying(carried, next.run(request))).catch_unwind();
    let response = match timeout(limits.request_timeout, answered).await {
        Ok(Ok(response)) => response,
        Ok(Err(_)) => {
            tracing::error!("a request's handler panicked");
            let message = "this node met an error of its own; the request may have been executed";
            ApiError::new(ErrorCode::Internal, message).into_response()
        }
        Err(_) => {
            let waited = limits.request_timeout;
            let message = format!("no answer within {waited:?}; the request may have been executed");
            ApiError::new(ErrorCode::Unknown, message).into_response()
        }
    };
    span.set_number("http.response.status_code", response.status().as_u16().into());
    if response.status().is_server_error() {
        span.fail(response.status().as_str());
    }
    response
}

/// Named by its route: the path has the key, which may be personal.
fn door_span(request: &Request) -> Span {
    let route = Span::is_on().then(|| request.extensions().get::<MatchedPath>()).flatten().map(MatchedPath::as_str);
    let Some(route) = route.filter(|route| !PROBES.contains(route)) else { return Span::NONE };
    let span =
        Span::at_door(|| format!("{} {route}", request.method()), |name| request.headers().get(name)?.to_str().ok());
    span.set_text("http.request.method", request.method());
    span.set_text("http.route", &route);
    span
}
