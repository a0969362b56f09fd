//! A sidecar's endpoints: calls to the worker that owns a key, and the check of a grant.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CONTENT_SECURITY_POLICY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use bytes::Bytes;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::cache::check_key;
use crate::cache::json::strip_bom;
use crate::http::handlers::status::StatusState;
use crate::http::introspection::service_view::ServiceView;
use crate::http::protocol::parameters::{parameter, reject_unknown};
use crate::http::protocol::rights::{Principal, TokenRole};
use crate::http::protocol::{ApiError, BodyReader, RequestLimits};
use crate::metrics::Metrics;
use crate::node::Ring;
use crate::service::{ResponseHead, Service, ServiceError};
use crate::sidecar::{BodyLabel, CallResponse, HttpCall, WorkerService};
use crate::types::{AdmissionBudget, PartitionId};

pub(super) const CALL_PREFIX: &str = "/v1/call/";

pub(crate) struct SidecarState {
    ring: Ring,
    service: Arc<WorkerService>,
    body_reader: BodyReader,
    pub(super) status: StatusState,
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

        let view = ServiceView { ring: ring.clone(), metrics, service: Some(service.clone()) };
        let status = StatusState { view: Arc::new(view), service: "sidecar", shutdown };

        Self { ring, service, body_reader, status }
    }

    pub(super) fn call_timeout(&self) -> Duration {
        self.service.limits.http_timeout
    }
}

/// `POST /v1/call/{operation}`.
pub(super) async fn call(
    State(state): State<Arc<SidecarState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let body = state.body_reader.read(&headers, body).await?;
    let operation = uri.path().trim_start_matches(CALL_PREFIX);
    let query = uri.query().unwrap_or_default();

    state.ring.check_operation(operation)?;
    reject_unknown(query, &["key"])?;

    let key = match parameter(query, "key")? {
        Some(key) => key.into(),
        None => state.service.plain_key(operation, &body.bytes)?,
    };

    check_key(&key)?;

    // Only a stateful worker can declare that an operation is a read.
    principal.require_role(TokenRole::Write)?;
    principal.require_key(&key)?;

    // A worker may take the key from the body, even if the call was routed by another.
    if !principal.has_all_keys()
        && let Ok(key_in_body) = state.service.plain_key(operation, strip_bom(&body.bytes))
    {
        principal.require_key(&key_in_body)?;
    }

    // A client that sends this header would believe that its retries are safe.
    if headers.contains_key("idempotency-key") {
        return Err(ApiError::bad_request(
            "a sidecar does not deduplicate calls: remove Idempotency-Key, and send an ID in the body",
        ));
    }

    let label = BodyLabel::of_http(&headers);
    let headers = state.service.passthrough.select_caller_headers(&headers)?;
    let call = HttpCall { key: &key, operation, label, headers, body: body.bytes.clone() };
    let CallResponse { head, body } = call.send(&state.ring, &state.service).await?;

    worker_response(head, body)
}

pub(super) fn worker_response(head: ResponseHead, body: Bytes) -> Result<Response, ApiError> {
    // A worker's HTML must not run scripts with the origin of the web UI.
    let response =
        Response::builder().header(X_CONTENT_TYPE_OPTIONS, "nosniff").header(CONTENT_SECURITY_POLICY, "sandbox");

    // The `http` crate accepts a value that is not ASCII only as bytes.
    let headers = head.headers.into_iter();
    let response = headers.fold(response, |response, (name, value)| response.header(name, value.into_bytes()));

    // A stateful worker's reply is `null` by default, and clients would wait for it.
    let body = if head.status == StatusCode::NO_CONTENT { Bytes::new() } else { body };

    Ok(response.status(head.status).body(body.into()).map_err(ServiceError::internal)?)
}

/// `GET /v1/grant?partition=&token=`.
pub(super) async fn grant(State(state): State<Arc<SidecarState>>, uri: Uri) -> Result<Json<Value>, ApiError> {
    let query = uri.query().unwrap_or_default();
    let partition = parameter(query, "partition")?.and_then(|number| number.parse().ok()).map(PartitionId::new);
    let Some((partition, token)) = partition.zip(parameter(query, "token")?) else {
        return Err(ApiError::bad_request("expected ?partition=NUMBER&token=TOKEN, as the worker received them"));
    };

    Ok(Json(json!({ "current": state.service.is_current(partition, &token) })))
}
