//! The route table, and the responses to unknown paths and methods. A new route also needs a row in `route_rights`.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, Uri};
use axum::middleware::from_fn;
use axum::routing::{MethodRouter, delete, get, post};
use axum::{Json, Router};
use serde_json::json;
use tower::layer::layer_fn;

use super::browser::reject_forged_post;
use super::guard::GuardedRoute;
use crate::http::handlers::actions::actions;
use crate::http::handlers::{AppState, json_api, openapi, rest, status, watch};
use crate::http::protocol::{ApiError, WATCH_PREFIX};
use crate::types::{AdmissionBudget, ErrorCode, nearest_name};

/// The cache's endpoints other than [`actions`], listed in 404 and 405 responses.
const ENDPOINTS: [&str; 14] = [
    "POST /set",
    "GET /get?key=",
    "DELETE /delete?key=",
    "GET /v1/keys/{key}",
    "HEAD /v1/keys/{key}",
    "PUT /v1/keys/{key}",
    "PATCH /v1/keys/{key}",
    "DELETE /v1/keys/{key}",
    "POST /v1/batch",
    "GET /v1/keys?prefix=&tag=&limit=&cursor=",
    "GET /v1/count?prefix=&tag=",
    "GET /v1/watch?key=&prefix=&tag=",
    "DELETE /v1/keys?prefix=&tag=&all=",
    "GET /hot?limit=",
];
/// The endpoints that every node has.
pub(crate) const STATUS_ENDPOINTS: [&str; 11] = [
    "GET /owner?key=",
    "GET /stats",
    "GET /health",
    "GET /ready",
    "GET /ring",
    "GET /metrics",
    "GET /alerts",
    "GET /journal?since=&until=&type=&node=&partition=&key=&limit=&cursor=",
    "GET /v1/overview",
    "GET /v1/history",
    "GET /openapi.json",
];

fn endpoints() -> Vec<String> {
    let actions = actions().map(|spec| format!("POST {}{{key}}/{}", rest::KEYS_PREFIX, spec.name));
    ENDPOINTS.iter().chain(&STATUS_ENDPOINTS).map(|endpoint| (*endpoint).to_owned()).chain(actions).collect()
}

/// The routes of a node, to be served alone or nested in an application's router. They include no authentication, and
/// `/v1/watch` responds with 503 by default.
///
/// Web pages of other origins cannot write to these routes: the routes grant no preflight request, and respond with 403
/// to a cross-origin `POST` that is not `application/json`. To allow an origin, to limit host names against DNS
/// rebinding, or to guard reads that change state, wrap them with
/// [`BrowserPolicy::protect`](crate::http::BrowserPolicy::protect).
///
/// ```no_run
/// use std::sync::Arc;
///
/// use nats_ring::http::{AppState, ConnectionLimits, RequestLimits, app, bind, serve};
///
/// # use nats_ring::{BoxError, cache::CacheClient, http::front::CacheNodeView};
/// # async fn example(view: CacheNodeView, cache: CacheClient) -> Result<(), BoxError> {
/// let state = AppState::new(cache, Arc::new(view), RequestLimits::default());
/// let routes = axum::Router::new().nest("/cache", app(state));
/// let listener = bind("127.0.0.1:8080".parse()?).await?;
/// # let shutdown = std::future::pending();
/// serve(listener, routes, ConnectionLimits::default(), shutdown).await;
/// # Ok(()) }
/// ```
pub fn app(state: AppState) -> Router {
    unprotected_app(state).layer(from_fn(reject_forged_post))
}

/// The routes of [`app`], for a caller that applies a `BrowserPolicy` itself.
pub(super) fn unprotected_app(state: AppState) -> Router {
    let timeout = state.limits.request_timeout;
    let budget = Arc::clone(state.budget());

    let routes = Router::new()
        .route("/set", post(json_api::set))
        .route("/get", get(json_api::get))
        .route("/delete", delete(json_api::delete))
        .route(rest::KEYS_PREFIX, entry_methods())
        .route(&format!("{}{{*key}}", rest::KEYS_PREFIX), entry_methods())
        .route("/v1/batch", post(json_api::batch))
        .route("/v1/keys", get(json_api::keys).delete(json_api::invalidate))
        .route("/v1/count", get(json_api::count))
        .route("/v1/watch", get(watch::watch))
        .route("/hot", get(json_api::hot))
        .merge(status_routes(state.status_state()))
        .route("/openapi.json", get(|| std::future::ready(Json(openapi::document()))))
        .with_state(Arc::new(state));

    with_fallbacks(routes, endpoints(), timeout, budget)
}

/// Adds the responses to unknown paths and methods, and the request timeout. Those responses list `endpoints`.
pub(crate) fn with_fallbacks(
    routes: Router,
    endpoints: Vec<String>,
    timeout: Duration,
    budget: Arc<AdmissionBudget>,
) -> Router {
    let endpoints: Arc<[String]> = endpoints.into();
    let for_methods = Arc::clone(&endpoints);

    routes
        .method_not_allowed_fallback(move |method: Method, uri: Uri| {
            std::future::ready(wrong_method(&for_methods, &method, &uri))
        })
        .fallback(move |uri: Uri| std::future::ready(unknown_path(&endpoints, &uri)))
        .layer(layer_fn(move |route| GuardedRoute { route, timeout, budget: Arc::clone(&budget) }))
}

/// The routes that every node has.
pub(crate) fn status_routes<S: Clone + Send + Sync + 'static>(state: status::StatusState) -> Router<S> {
    Router::new()
        .route("/owner", get(status::owner))
        .route("/stats", get(status::stats))
        .route("/health", get(status::health))
        .route("/ready", get(status::ready))
        .route("/ring", get(status::ring))
        .route("/metrics", get(status::metrics))
        .route("/alerts", get(status::alerts))
        .route("/journal", get(status::journal))
        .route("/v1/overview", get(status::overview))
        .route("/v1/history", get(status::history))
        .with_state(state)
}

/// The methods on a single entry.
fn entry_methods() -> MethodRouter<Arc<AppState>> {
    get(rest::get).head(rest::head).put(rest::put).patch(rest::patch).delete(rest::delete).post(rest::post)
}

/// The router adds the `Allow` header.
fn wrong_method(endpoints: &[String], method: &Method, uri: &Uri) -> ApiError {
    let path = match uri.path() {
        path if path.starts_with(rest::KEYS_PREFIX) => "/v1/keys/{key}",
        path if path.starts_with("/v1/call/") => "/v1/call/{operation}",
        path if path.starts_with("/v1/state/") => "/v1/state/{key}",
        path if path.starts_with(WATCH_PREFIX) => "/v1/watch/{operation}",
        path => path,
    };

    let allowed: Vec<_> = endpoints
        .iter()
        .map(String::as_str)
        .filter(|endpoint| endpoint.split_once(' ').is_some_and(|(_, rest)| rest.split('?').next() == Some(path)))
        .collect();

    let message = format!("{method} is not allowed on {path}; use {}", allowed.join(", "));
    ApiError::new(ErrorCode::MethodNotAllowed, message)
}

/// Suggests the nearest route. The field `endpoints` has that route's endpoints, or all of them if no route is near.
fn unknown_path(endpoints: &[String], uri: &Uri) -> ApiError {
    let path: String = uri.path().chars().take(100).collect();
    let nearest = nearest_name(route_name(&path), endpoints.iter().map(|endpoint| route_name(endpoint)));

    let mut listed: Vec<&str> = endpoints.iter().map(String::as_str).collect();
    listed.retain(|endpoint| nearest.is_none_or(|name| route_name(endpoint) == name));

    let message = match nearest.and(listed.first()) {
        Some(endpoint) => format!("no endpoint at {path}; the nearest is {endpoint}"),
        None => format!("no endpoint at {path}; GET /openapi.json describes the endpoints"),
    };
    ApiError::new(ErrorCode::NotFound, message).with("endpoints", json!(listed))
}

/// The first segment of a path or endpoint, apart from a prefix that is easily added or forgotten.
fn route_name(path: &str) -> &str {
    let mut segments = path.split(['/', '?']).skip(1);
    segments.find(|segment| !matches!(*segment, "" | "api" | "v1")).unwrap_or_default()
}
