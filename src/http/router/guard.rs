//! Middleware that ensures every request gets a response in bounded time, even if its handler hangs or panics.

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::{MatchedPath, Request};
use axum::http::header::CACHE_CONTROL;
use axum::http::{HeaderValue, Method};
use axum::response::{IntoResponse, Response};
use axum::routing::Route;
use futures::FutureExt;
use futures::future::BoxFuture;
use tower::Service;

use crate::http::protocol::ApiError;
use crate::http::protocol::headers::lines_of;
use crate::http::protocol::response::{admit_response, needs_admission};
use crate::rpc::trace::{Span, TRACE_HEADER, with_trace_context};
use crate::types::{AdmissionBudget, ErrorCode, OUTCOME_UNKNOWN, lazy_timeout};

/// Probes and scrapes. They are never rejected for lack of memory, and are too frequent to trace.
pub(in crate::http) const PROBE_PATHS: [&str; 3] = ["/health", "/ready", "/metrics"];
const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache");

/// Enforces the request timeout, turns a panic into an error response, counts a large response against the admission
/// budget, and propagates `traceparent` to downstream calls.
///
/// This is a single service because each function layer would clone and box the inner layers on every request.
#[derive(Clone)]
pub(super) struct GuardedRoute {
    pub(super) route: Route,
    pub(super) timeout: Duration,
    pub(super) budget: Arc<AdmissionBudget>,
}

impl Service<Request> for GuardedRoute {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let guard = RequestGuard::new(&request, self.timeout);
        let handler = self.route.call(request);
        let budget = Arc::clone(&self.budget);

        Box::pin(async move { Ok(guard.run(pin!(handler), &budget).await) })
    }
}

/// The timeout, panic handling and tracing of one request.
pub(super) struct RequestGuard {
    span: Span,
    traceparent: Option<String>,
    timeout: Duration,
    /// Whether the request has no effect, so that it can be rejected after its handler has run.
    may_reject: bool,
}

impl RequestGuard {
    pub(super) fn new<B>(request: &Request<B>, timeout: Duration) -> Self {
        let span = request_span(request);
        let traceparent = span.context().or_else(|| given_traceparent(request));
        let may_reject = request.method() == Method::GET && !PROBE_PATHS.contains(&request.uri().path());

        Self { span, traceparent, timeout, may_reject }
    }

    pub(super) async fn run(
        self,
        handler: Pin<&mut impl Future<Output: IntoResponse>>,
        budget: &Arc<AdmissionBudget>,
    ) -> Response {
        let Self { span, traceparent, timeout, may_reject } = self;

        // A response is large, so it is stored here instead of being returned through each wrapper.
        let mut output = None;
        let ended = {
            let handled = pin!(async { output = Some(handler.await) });
            lazy_timeout(timeout, pin!(AssertUnwindSafe(with_trace_context(traceparent, handled)).catch_unwind())).await
        };

        let mut response = match output {
            Some(output) => output.into_response(),
            None if ended.is_some() => {
                tracing::error!("an HTTP request handler panicked");
                let message =
                    format!("{OUTCOME_UNKNOWN}: internal error on this node; the request may have been executed");
                ApiError::new(ErrorCode::Internal, message).into_response()
            }
            None => {
                let message =
                    format!("{OUTCOME_UNKNOWN}: no response within {timeout:?}; the request may have been executed");
                ApiError::new(ErrorCode::Unknown, message).into_response()
            }
        };

        if needs_admission(&response) {
            response = Box::pin(admit_response(response, budget, may_reject)).await;
        }

        // Without `Cache-Control`, an intermediary may cache the response heuristically (RFC 9111, 4.2.2).
        response.headers_mut().entry(CACHE_CONTROL).or_insert(NO_CACHE);
        span.set_number("http.response.status_code", response.status().as_u16().into());

        if response.status().is_server_error() {
            span.fail(response.status().as_str());
        }

        response
    }
}

/// The header's text, which `with_trace_context` ignores if it is invalid.
fn given_traceparent<B>(request: &Request<B>) -> Option<String> {
    let line = lines_of(request.headers(), TRACE_HEADER).next()?;
    std::str::from_utf8(line.as_bytes()).ok().map(str::to_owned)
}

/// The span is named after the route, because the path contains the key, which may be personal data.
fn request_span<B>(request: &Request<B>) -> Span {
    if !Span::is_recording() {
        return Span::NONE;
    }

    let route = request.extensions().get::<MatchedPath>().map(MatchedPath::as_str);
    let Some(route) = route.filter(|route| !PROBE_PATHS.contains(route)) else { return Span::NONE };

    let span = Span::for_request(
        || format!("{} {route}", request.method()),
        |name| request.headers().get_all(name).iter().filter_map(|line| line.to_str().ok()).collect(),
    );

    span.set_text("http.request.method", request.method());
    span.set_text("http.route", &route);
    span
}
