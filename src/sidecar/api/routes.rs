//! The route tables of sidecars. A new route also needs a row in `src/http/router/route_rights.rs`.

use std::sync::Arc;
use std::time::Duration;

use axum::routing::{get, post};
use axum::{Json, Router};

use super::{calls, openapi, reply_watch, stateful};
use crate::http::protocol::{RequestLimits, WATCH_PREFIX};
use crate::http::router::routes::{STATUS_ENDPOINTS, status_routes, with_fallbacks};
use crate::types::AdmissionBudget;

const SIDECAR_ENDPOINTS: [&str; 2] = ["POST /v1/call/{operation}?key=", "GET /v1/grant?partition=&token="];
const STATEFUL_ENDPOINTS: [&str; 6] = [
    "POST /v1/call/{operation}?key=&request_id=",
    "GET /v1/watch/{operation}?key=&body=",
    "GET /v1/state?prefix=&limit=&cursor=&failing=",
    "GET /v1/state/{key}",
    "PUT /v1/state/{key}",
    "DELETE /v1/state/{key}?purge=",
];

/// The routes of a sidecar, without authentication or a `BrowserPolicy`.
pub(crate) fn sidecar_routes(state: calls::SidecarState) -> Router {
    let routes = Router::new()
        .route(&format!("{}{{operation}}", calls::CALL_PREFIX), post(calls::call))
        .route("/v1/grant", get(calls::grant))
        .route("/openapi.json", get(|| std::future::ready(Json(openapi::sidecar_document()))))
        .merge(status_routes(state.status.clone()));

    let call_timeout = state.call_timeout();
    finish(routes.with_state(Arc::new(state)), &SIDECAR_ENDPOINTS, call_timeout)
}

/// Like `sidecar_routes`, with `--state`.
pub(crate) fn stateful_routes(state: stateful::StatefulState) -> Router {
    let key_methods = || get(stateful::get).put(stateful::set).delete(stateful::delete);
    let routes = Router::new()
        .route(&format!("{}{{operation}}", calls::CALL_PREFIX), post(stateful::call))
        .route(&format!("{WATCH_PREFIX}{{operation}}"), get(reply_watch::watch))
        .route("/v1/state", get(stateful::list))
        .route(stateful::STATE_PREFIX, key_methods())
        .route(&format!("{}{{*key}}", stateful::STATE_PREFIX), key_methods())
        .route("/openapi.json", get(|| std::future::ready(Json(openapi::stateful_document()))))
        .merge(status_routes(state.status.clone()));

    let call_timeout = state.call_timeout;
    finish(routes.with_state(Arc::new(state)), &STATEFUL_ENDPOINTS, call_timeout)
}

/// Adds the responses to unknown paths and methods, and a request timeout that leaves a call its own.
fn finish(routes: Router, own_endpoints: &[&str], call_timeout: Duration) -> Router {
    let endpoints = own_endpoints.iter().copied().chain(STATUS_ENDPOINTS).map(str::to_owned).collect();
    let timeout = RequestLimits::default().request_timeout + call_timeout;

    with_fallbacks(routes, endpoints, timeout, Arc::clone(AdmissionBudget::process()))
}
