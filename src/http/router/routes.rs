//! The router, and the state shared by its handlers.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, Method, Uri};
use axum::routing::{MethodRouter, delete, get, post};
use axum::{Json, Router};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tower::layer::layer_fn;

use super::action::actions;
use super::body::BodyBudget;
use super::headers::{idempotency_key, read_from, tags};
use super::{ApiError, NodeView, WatchHub, guard, openapi, operations, rest, state, watch};
use crate::cache::{CacheClient, MAX_KEY_BYTES};
use crate::types::{Consistency, ErrorCode};

/// The endpoints other than [`actions`], listed in 404 and 405 responses.
const ENDPOINTS: [&str; 23] = [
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
    "GET /owner?key=",
    "GET /stats",
    "GET /health",
    "GET /ready",
    "GET /ring",
    "GET /metrics",
    "GET /alerts",
    "GET /journal?since=&until=&type=&node=&partition=&key=&limit=&cursor=",
    "GET /openapi.json",
];

fn endpoints() -> Vec<String> {
    let actions = actions().map(|spec| format!("POST {}{{key}}/{}", rest::KEYS, spec.name));
    ENDPOINTS.iter().map(|endpoint| (*endpoint).to_owned()).chain(actions).collect()
}

/// Allowance for the rest of a body: the key, each byte of which may be escaped as `\uXXXX`, other fields and white
/// space.
const BODY_OVERHEAD_BYTES: usize = 6 * MAX_KEY_BYTES + 4096;

/// Bounds on requests.
#[derive(Debug, Clone, Copy)]
pub struct RequestLimits {
    /// How long a body may take to arrive.
    pub body_timeout: Duration,
    /// Overall request timeout. Should exceed the cache client's timeouts, whose errors are more precise.
    pub request_timeout: Duration,
    /// Total memory for bodies being read or processed. Further requests wait.
    pub all_bodies_bytes: usize,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            body_timeout: Duration::from_secs(10),
            request_timeout: Duration::from_secs(20),
            all_bodies_bytes: 32 << 20,
        }
    }
}

/// State shared by the handlers. Cheap to clone.
#[derive(Clone)]
pub struct AppState {
    pub(super) cache: CacheClient,
    pub(super) view: Arc<dyn NodeView>,
    pub(super) bodies: BodyBudget,
    pub(super) limits: RequestLimits,
    /// Cancelled when the node is about to leave, which fails `/ready`.
    pub(super) leaving: CancellationToken,
    pub(super) hub: Option<Arc<WatchHub>>,
}

impl AppState {
    /// Serves cache operations through `cache`, and everything else from `view`.
    pub fn new(cache: CacheClient, view: Arc<dyn NodeView>, limits: RequestLimits) -> Self {
        let body_max_bytes = cache.limits().max_value_bytes + BODY_OVERHEAD_BYTES;
        Self {
            cache,
            view,
            bodies: BodyBudget::new(limits, body_max_bytes),
            limits,
            leaving: CancellationToken::new(),
            hub: None,
        }
    }

    /// Serves `/v1/watch` from this hub.
    #[must_use]
    pub fn watched_by(self, hub: Arc<WatchHub>) -> Self {
        hub.set_near_listener(self.cache.near_listener());
        Self { hub: Some(hub), ..self }
    }

    /// Makes `/ready` fail once `leaving` is cancelled. The node keeps serving other requests until it leaves.
    #[must_use]
    pub fn leaving_once(self, leaving: CancellationToken) -> Self {
        Self { leaving, ..self }
    }

    /// A cache client with the requested consistency level, if any.
    pub(super) fn cache_at(&self, consistency: Option<Consistency>) -> CacheClient {
        let cache = self.cache.clone();
        match consistency {
            Some(level) => cache.with_consistency(level),
            None => cache,
        }
    }

    /// A cache client for a read, with the request's read preference or else the ring's default.
    pub(super) fn reader(
        &self,
        headers: &HeaderMap,
        consistency: Option<Consistency>,
    ) -> Result<CacheClient, ApiError> {
        Ok(self.cache_at(consistency).with_reads_from(read_from(headers)?.unwrap_or_else(|| self.view.reads_from())))
    }

    /// A cache client for a write, with the request ID and tags from the headers.
    pub(super) fn writer(
        &self,
        headers: &HeaderMap,
        consistency: Option<Consistency>,
    ) -> Result<CacheClient, ApiError> {
        let cache = match tags(headers)? {
            Some(tags) => self.cache_at(consistency).with_tags(tags)?,
            None => self.cache_at(consistency),
        };
        Ok(match idempotency_key(headers)? {
            Some(name) => cache.with_request_id(name),
            None => cache,
        })
    }
}

impl fmt::Debug for AppState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AppState").field("limits", &self.limits).finish_non_exhaustive()
    }
}

/// The routes of a node.
pub fn app(state: AppState) -> Router {
    let limit = state.limits.request_timeout;
    Router::new()
        .route("/set", post(operations::set))
        .route("/get", get(operations::get))
        .route("/delete", delete(operations::delete))
        .route(rest::KEYS, entry())
        .route(&format!("{}{{*key}}", rest::KEYS), entry())
        .route("/v1/batch", post(operations::batch))
        .route("/v1/keys", get(operations::keys).delete(operations::invalidate))
        .route("/v1/count", get(operations::count))
        .route("/v1/watch", get(watch::watch))
        .route("/hot", get(operations::hot))
        .route("/owner", get(state::owner))
        .route("/stats", get(state::stats))
        .route("/health", get(state::health))
        .route("/ready", get(state::ready))
        .route("/ring", get(state::ring))
        .route("/metrics", get(state::metrics))
        .route("/alerts", get(state::alerts))
        .route("/journal", get(state::journal))
        .route("/openapi.json", get(|| std::future::ready(Json(openapi::document()))))
        .method_not_allowed_fallback(wrong_method)
        .fallback(unknown_path)
        .with_state(Arc::new(state))
        .layer(layer_fn(move |route| guard::Guarded { route, limit }))
}

/// The methods on a single entry.
fn entry() -> MethodRouter<Arc<AppState>> {
    get(rest::get).head(rest::head).put(rest::put).patch(rest::patch).delete(rest::delete).post(rest::post)
}

/// The router adds the `Allow` header.
async fn wrong_method(method: Method, uri: Uri) -> ApiError {
    let path = if uri.path().starts_with(rest::KEYS) { "/v1/keys/{key}" } else { uri.path() };
    let allowed: Vec<_> = endpoints()
        .into_iter()
        .filter(|endpoint| endpoint.split_once(' ').is_some_and(|(_, rest)| rest.split('?').next() == Some(path)))
        .collect();
    let message = format!("{method} is not allowed on {path}; use {}", allowed.join(", "));
    ApiError::new(ErrorCode::MethodNotAllowed, message)
}

async fn unknown_path(uri: Uri) -> ApiError {
    let path: String = uri.path().chars().take(100).collect();
    let endpoints = endpoints();
    let message = format!("no endpoint at {path}; available endpoints: {}", endpoints.join(", "));
    ApiError::new(ErrorCode::NotFound, message).with("endpoints", json!(endpoints))
}
