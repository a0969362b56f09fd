//! A sidecar's endpoints: calls to the worker that owns a key, and the check of a grant.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::status::StatusState;
use crate::cache::check_key;
use crate::http::introspection::sidecar::SidecarView;
use crate::http::protocol::parameters::{parameter, reject_unknown};
use crate::http::protocol::{ApiError, BodyReader, RequestLimits};
use crate::metrics::Metrics;
use crate::node::Ring;
use crate::service::{Service, ServiceError};
use crate::sidecar::WorkerService;
use crate::types::{AdmissionBudget, PartitionId};

pub(in crate::http) const CALL_PREFIX: &str = "/v1/call/";

pub(crate) struct SidecarState {
    ring: Ring,
    service: Arc<WorkerService>,
    body_reader: BodyReader,
    pub(in crate::http) status: StatusState,
}

impl SidecarState {
    pub(crate) fn new(
        ring: Ring,
        service: Arc<WorkerService>,
        metrics: Arc<Metrics>,
        body_max_bytes: usize,
        shutdown: CancellationToken,
    ) -> Self {
        let mut body_reader = BodyReader::new(RequestLimits::default(), body_max_bytes);
        body_reader.budget = Arc::clone(AdmissionBudget::process());

        let status =
            StatusState { view: Arc::new(SidecarView { ring: ring.clone(), metrics }), service: "sidecar", shutdown };
        Self { ring, service, body_reader, status }
    }
}

/// `POST /v1/call/{operation}`.
pub(in crate::http) async fn call(
    State(state): State<Arc<SidecarState>>,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let body = state.body_reader.read(&headers, body).await?;
    let operation = uri.path().trim_start_matches(CALL_PREFIX);
    let query = uri.query().unwrap_or_default();

    state.service.check_operation(operation)?;
    reject_unknown(query, &["key"])?;

    let key = match parameter(query, "key")? {
        Some(key) => key.into(),
        None => state.service.plain_key(operation, &body.bytes)?,
    };

    check_key(&key)?;

    // A client that sends this header would believe that its retries are safe.
    if headers.contains_key("idempotency-key") {
        return Err(ApiError::bad_request(
            "a sidecar does not deduplicate calls: remove Idempotency-Key, and send an ID in the body",
        ));
    }

    let call = state.ring.call(&key, operation, body.bytes.clone()).timeout(state.service.limits.http_timeout);
    let reply = call.await.map_err(ServiceError::from)?;
    let is_json = serde_json::from_slice::<IgnoredAny>(&reply.payload).is_ok();
    let content_type = if is_json { "application/json" } else { "application/octet-stream" };

    Ok(([(CONTENT_TYPE, content_type), (X_CONTENT_TYPE_OPTIONS, "nosniff")], reply.payload).into_response())
}

/// `GET /v1/grant?partition=&token=`.
pub(in crate::http) async fn grant(State(state): State<Arc<SidecarState>>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let query = uri.query().unwrap_or_default();
    let partition = parameter(query, "partition")?.and_then(|number| number.parse().ok()).map(PartitionId::new);
    let Some((partition, token)) = partition.zip(parameter(query, "token")?) else {
        return Err(ApiError::bad_request("expected ?partition=NUMBER&token=TOKEN, as the worker received them"));
    };

    Ok(Json(json!({ "current": state.service.is_current(partition, &token) })))
}
