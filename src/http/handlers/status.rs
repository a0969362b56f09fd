//! The handlers of the probes, and of the reports about the node and the ring.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::health::HealthStatus;
use crate::http::introspection::ring_health::{RingHealth, below_consistency};
use crate::http::introspection::{NodeView, bodies, negotiate_format, overview, verdict_metric};
use crate::http::protocol::ApiError;
use crate::http::protocol::parameters::{KeyParam, parameter, reject_unknown};
use crate::http::protocol::rights::Principal;
use crate::journal::JournalQuery;
use crate::node::{Ring, Status};
use crate::rpc::status::SHUTTING_DOWN;
use crate::service::ServiceError;
use crate::types::ErrorCode;

/// The state of these handlers.
#[derive(Clone)]
pub(crate) struct StatusState {
    pub(crate) view: Arc<dyn NodeView>,
    /// `cache` or `sidecar`.
    pub(crate) service: &'static str,
    /// Cancelled when the node is about to leave, which fails `/ready`.
    pub(crate) shutdown: CancellationToken,
}

impl StatusState {
    fn ring(&self) -> Result<&Ring, ApiError> {
        self.view
            .ring_handle()
            .ok_or_else(|| ApiError::new(ErrorCode::NotFound, "this report is not available on this node"))
    }
}

pub(in crate::http) async fn overview(
    State(state): State<StatusState>,
    principal: Principal,
) -> Result<Response, ApiError> {
    let health = RingHealth::observe(state.view.as_ref(), state.view.status()).await;

    Ok(json_text(overview::overview(state.ring()?, health, state.service, &principal)))
}

pub(in crate::http) async fn history(State(state): State<StatusState>) -> Result<Response, ApiError> {
    Ok(json_text(overview::history(state.ring()?)))
}

pub(in crate::http) async fn owner(State(state): State<StatusState>, KeyParam(key): KeyParam) -> Response {
    json_text(bodies::owner(state.view.as_ref(), &key))
}

pub(in crate::http) async fn stats(State(state): State<StatusState>) -> Response {
    json_text(bodies::stats(state.view.as_ref()))
}

pub(in crate::http) async fn ring(State(state): State<StatusState>) -> Response {
    json_text(bodies::ring(&state.view.status()))
}

pub(in crate::http) async fn alerts(State(state): State<StatusState>) -> Response {
    json_text(bodies::to_json(&state.view.health()))
}

pub(in crate::http) async fn journal(State(state): State<StatusState>, uri: Uri) -> Result<Response, ApiError> {
    let query = uri.query().unwrap_or("");
    reject_unknown(query, &JournalQuery::PARAMETERS)?;

    let mut parameters = Vec::new();
    for name in JournalQuery::PARAMETERS {
        parameters.extend(parameter(query, name)?.map(|text| (name.to_owned(), text)));
    }

    let query = JournalQuery::parse(parameters, |key| state.view.owner(key.as_bytes()).partition)
        .map_err(ServiceError::from)?;
    Ok(json_text(bodies::to_json(&state.view.journal(&query).await?)))
}

fn json_text(body: String) -> Response {
    ([(CONTENT_TYPE, "application/json")], body).into_response()
}

pub(in crate::http) async fn metrics(State(state): State<StatusState>, headers: HeaderMap) -> Response {
    let health = RingHealth::observe(state.view.as_ref(), state.view.status()).await;
    let open_metrics = verdict_metric(health.verdict.status) + &state.view.metrics_text();

    let (content_type, text) = negotiate_format(&headers, open_metrics);
    ([(CONTENT_TYPE, content_type), (VARY, "Accept")], text).into_response()
}

/// Timeout for a suspended node's loopback probe over NATS.
const LOOPBACK_TIMEOUT: Duration = Duration::from_millis(500);
const ISOLATED_MESSAGE: &str = "this node is suspended and gets no response over NATS, so it cannot reach its replicas";

/// Readiness probe. A suspended node also probes itself over NATS, since a half-open connection would otherwise hide
/// that it cannot reach its replicas.
pub(in crate::http) async fn ready(State(state): State<StatusState>) -> Result<Json<Value>, ApiError> {
    let mut status = state.view.status();

    if state.shutdown.is_cancelled() {
        status.not_ready.get_or_insert_with(|| SHUTTING_DOWN.to_owned());
    }

    let needs_probe = status.suspended.is_some() && status.not_ready.is_none();
    let is_isolated = needs_probe && !state.view.reaches_itself(LOOPBACK_TIMEOUT).await;
    match status.not_ready.or_else(|| is_isolated.then(|| ISOLATED_MESSAGE.to_owned())) {
        None => Ok(Json(json!({ "ready": true, "node": status.node, "suspended": status.suspended }))),
        Some(reason) => {
            let error = ApiError::new(ErrorCode::NotReady, reason);
            Err(error.with("ready", Value::Bool(false)).with("suspended", json!(status.suspended)))
        }
    }
}

/// Liveness probe: any response means that the process is alive. `?scope=ring` reports the ring's health instead.
pub(in crate::http) async fn health(State(state): State<StatusState>, uri: Uri) -> Result<Json<Value>, ApiError> {
    match parameter(uri.query().unwrap_or(""), "scope")?.as_deref() {
        None | Some("node") => {
            let Status { node, phase, suspended, .. } = state.view.status();
            Ok(Json(json!({ "status": "ok", "node": node, "phase": phase, "suspended": suspended })))
        }
        Some("ring") => ring_health(state.view.as_ref()).await,
        Some(other) => {
            let message = format!("parameter \"scope\": expected 'node' or 'ring', got '{}'", other.escape_debug());
            Err(ApiError::bad_request(message))
        }
    }
}

async fn ring_health(view: &dyn NodeView) -> Result<Json<Value>, ApiError> {
    let status = view.status();
    let under_replicated = status.under_replicated();
    let RingHealth { verdict, status, .. } = RingHealth::observe(view, status).await;

    if verdict.status != HealthStatus::Unavailable {
        return Ok(Json(json!({
            "status": "ok", "health": verdict, "partitions": status.partitions.len(), "not_served": 0,
            "under_replicated": under_replicated, "suspended": status.suspended,
        })));
    }

    let unserved = Vec::from_iter(bodies::unserved(&status));
    Err(ApiError::unavailable(verdict.reasons.first().cloned().unwrap_or_default())
        .with("health", json!(verdict))
        .with("not_served", json!(unserved.len()))
        .with("below_consistency", json!(below_consistency(&status)))
        .with("missing", json!(unserved))
        .with("suspended", json!(status.suspended)))
}
