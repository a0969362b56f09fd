//! A stateful sidecar's endpoints: deduplicated calls, and an operator's access to the state.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::calls::{CALL_PREFIX, worker_response};
use super::state_json;
use super::watch_limit::WatchLimit;
use crate::cache::check_key;
use crate::cache::json::{BodyOptions, strip_bom};
use crate::host::container::descriptor_limit;
use crate::http::handlers::status::StatusState;
use crate::http::introspection::service_view::ServiceView;
use crate::http::protocol::headers::reject_encoded;
use crate::http::protocol::parameters::{self, bool_parameter, key_in_path, key_in_query, parameter, reject_unknown};
use crate::http::protocol::rights::{Principal, TokenRole};
use crate::http::protocol::{ApiError, BodyReader, RequestLimits};
use crate::metrics::Metrics;
use crate::node::Ring;
use crate::service::{Service, ServiceError};
use crate::sidecar::Passthrough;
use crate::state::{self, FullReply, InternalOperation, StateClient, StateService};
use crate::types::{AdmissionBudget, ErrorCode, RequestId, RingName};

pub(super) const STATE_PREFIX: &str = "/v1/state/";
const DEFAULT_LIST_LIMIT: usize = 100;

pub(crate) struct StatefulState {
    ring: Ring,
    pub(super) service: Arc<StateService>,
    pub(super) client: StateClient,
    pub(super) watch_limit: WatchLimit,
    body_reader: BodyReader,
    passthrough: Passthrough,
    /// How long a caller waits for its reply.
    pub(super) call_timeout: Duration,
    pub(super) status: StatusState,
}

impl StatefulState {
    pub(crate) fn new(
        ring: Ring,
        service: Arc<StateService>,
        metrics: Arc<Metrics>,
        body_max_bytes: usize,
        passthrough: Passthrough,
        call_timeout: Duration,
        shutdown: CancellationToken,
    ) -> Self {
        let mut body_reader = BodyReader::new(RequestLimits::default(), body_max_bytes);
        body_reader.budget = Arc::clone(AdmissionBudget::process());

        let view = ServiceView { ring: ring.clone(), metrics, service: Some(service.clone()) };
        let status = StatusState { view: Arc::new(view), service: "state", shutdown };
        let client = StateClient::new(Arc::new(ring.clone())).with_timeout(call_timeout);
        let watch_limit = WatchLimit::new(service.memory_bytes(), descriptor_limit());

        Self { ring, service, client, watch_limit, body_reader, passthrough, call_timeout, status }
    }

    /// Keeps callers from the ring's own operations. The owner checks that its worker has the operation.
    pub(super) fn check_operation_name(&self, operation: &str) -> Result<(), ServiceError> {
        match RingName::new(operation) {
            Ok(_) => Ok(()),
            Err(_) => Err(ServiceError::unknown_operation(operation, &self.service.operations())),
        }
    }

    /// The operation with the parameter that it needs.
    pub(super) fn routed_operation<'a>(
        &self,
        operation: &'a str,
        headers: &HeaderMap,
    ) -> Result<Cow<'a, str>, ApiError> {
        let headers = self.passthrough.select_caller_headers(headers)?;

        if self.passthrough.has_response_head() || !headers.is_empty() {
            Ok(state::with_headers(operation, &headers).into())
        } else {
            Ok(operation.into())
        }
    }
}

/// `POST /v1/call/{operation}`. The call always has a request ID, so the ring retries it through a failover.
pub(super) async fn call(
    State(state): State<Arc<StatefulState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let body = state.body_reader.read(&headers, body).await?;
    let operation = uri.path().trim_start_matches(CALL_PREFIX);
    let query = uri.query().unwrap_or_default();

    state.check_operation_name(operation)?;
    reject_unknown(query, &["key", "request_id"])?;
    reject_encoded(&headers)?;

    let key = match parameter(query, "key")? {
        Some(key) => {
            reject_malformed_json(&headers, &body.bytes)?;
            key.into()
        }
        None => state.service.plain_key(operation, strip_bom(&body.bytes))?,
    };
    check_key(&key)?;

    if !principal.has_role(TokenRole::Write) {
        principal.require_role(TokenRole::for_operation(state.service.only_reads(operation)))?;
    }
    principal.require_key(&key)?;

    let routed_operation = state.routed_operation(operation, &headers)?;
    let call = state.ring.call(&key, &routed_operation, body.bytes.clone()).timeout(state.call_timeout);
    let call = match callers_request_id(&uri, &headers, operation, &key)? {
        Some(id) => call.once_as(id),
        None => call.once(),
    };

    let reply = call.await.map_err(|error| call_error(error.into(), state.service.only_reads(operation)))?;

    match FullReply::decode(&reply.payload) {
        Some(FullReply { head, body, .. }) => worker_response(head, body),
        None => Ok(json_response(reply.payload)),
    }
}

/// The worker would get such a body as Base64, and fail without naming the cause.
fn reject_malformed_json(headers: &HeaderMap, body: &[u8]) -> Result<(), ApiError> {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default().trim();

    if media_type.eq_ignore_ascii_case("application/json") { check_json(body) } else { Ok(()) }
}

/// An empty body stands for null.
pub(super) fn check_json(body: &[u8]) -> Result<(), ApiError> {
    if body.is_empty() {
        return Ok(());
    }

    let parsed = serde_json::from_slice::<serde::de::IgnoredAny>(strip_bom(body));
    parsed.map(drop).map_err(|error| ApiError::bad_request(format!("the body is not valid JSON: {error}")))
}

fn callers_request_id(
    uri: &Uri,
    headers: &HeaderMap,
    operation: &str,
    key: &[u8],
) -> Result<Option<RequestId>, ApiError> {
    let Some(name) = parameters::request_id(uri, headers, &BodyOptions::default())? else { return Ok(None) };

    let id = state::request_id(&String::from_utf8_lossy(&name), operation, &String::from_utf8_lossy(key));
    id.map(Some).map_err(|error| ApiError::bad_request(error.to_string()))
}

fn call_error(mut error: ServiceError, is_read: bool) -> ServiceError {
    // An owner can run a call and then defer it. Whichever node ends that call at its deadline need not know.
    if error.code == ErrorCode::Unavailable.as_str() && !is_read {
        error.mark_handler_ran();
    }

    // A look at the state proves nothing while the turn is still running.
    if error.code == ErrorCode::Unknown.as_str() && !is_read {
        let cause = error.cause();
        let advice = "the turn may have committed or may still be running, so retry only with the same Idempotency-Key";

        error = ServiceError::outcome_unknown(format!("{cause}; {advice}"));
    }

    error
}

fn json_response(body: impl IntoResponse) -> Response {
    ([(CONTENT_TYPE, "application/json"), (X_CONTENT_TYPE_OPTIONS, "nosniff")], body).into_response()
}

/// `GET /v1/state?prefix=&limit=&cursor=&failing=`.
pub(super) async fn list(
    State(state): State<Arc<StatefulState>>,
    principal: Principal,
    uri: Uri,
) -> Result<Json<Value>, ApiError> {
    let query = uri.query().unwrap_or_default();
    reject_unknown(query, &["prefix", "limit", "cursor", "failing"])?;

    let prefix = parameter(query, "prefix")?.unwrap_or_default();
    principal.require_prefix(&prefix)?;

    let cursor = parameter(query, "cursor")?;
    let limit = parameter(query, "limit")?.map_or(Ok(DEFAULT_LIST_LIMIT), |text| text.parse());
    let limit = limit.map_err(|_| ApiError::bad_request(r#"parameter "limit": expected a number from 1 to 1000"#))?;

    let page = match bool_parameter(query, "failing")? {
        true => state.client.list_failing(&prefix, cursor.as_deref(), limit).await,
        false => state.client.list(&prefix, cursor.as_deref(), limit).await,
    };

    let page = page.map_err(ServiceError::from)?;
    let keys: Vec<Value> = page.keys.iter().map(state_json::summary).collect();
    let cursor = if page.has_more { page.keys.last().map(|last| &last.key) } else { None };

    Ok(Json(json!({ "keys": keys, "cursor": cursor })))
}

/// `GET /v1/state/{key}`.
pub(super) async fn get(
    State(state): State<Arc<StatefulState>>,
    principal: Principal,
    uri: Uri,
) -> Result<Response, ApiError> {
    let key = key_of(&uri, &[])?;
    principal.require_key(key.as_bytes())?;

    let report = state.client.inspect(&key).await.map_err(ServiceError::from)?;

    state_json::key_report(&key, &report).map(json_response).ok_or_else(no_state)
}

/// `PUT /v1/state/{key}`.
pub(super) async fn set(
    State(state): State<Arc<StatefulState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let body = state.body_reader.read(&headers, body).await?;
    let key = key_of(&uri, &[])?;

    principal.require_key(key.as_bytes())?;
    reject_conditions(&headers)?;
    reject_encoded(&headers)?;

    let json = str::from_utf8(&body.bytes).map_err(|_| ApiError::bad_request("the state must be JSON in UTF-8"))?;
    let request_id = callers_request_id(&uri, &headers, InternalOperation::Set.name(), key.as_bytes())?;
    let client = state.client.with_request_id(request_id);
    client.set(&key, json).await.map_err(ServiceError::from)?;

    Ok(StatusCode::NO_CONTENT)
}

/// `DELETE /v1/state/{key}?purge=`.
pub(super) async fn delete(
    State(state): State<Arc<StatefulState>>,
    principal: Principal,
    uri: Uri,
    headers: HeaderMap,
) -> Result<StatusCode, ApiError> {
    let key = key_of(&uri, &["purge"])?;
    principal.require_key(key.as_bytes())?;
    reject_conditions(&headers)?;

    let request_id = callers_request_id(&uri, &headers, InternalOperation::Delete.name(), key.as_bytes())?;
    let client = state.client.with_request_id(request_id);
    let was_deleted = match bool_parameter(uri.query().unwrap_or_default(), "purge")? {
        true => client.purge(&key).await,
        false => client.delete(&key).await,
    };

    if was_deleted.map_err(ServiceError::from)? { Ok(StatusCode::NO_CONTENT) } else { Err(no_state()) }
}

/// Ignoring a condition would do what the client meant to prevent.
fn reject_conditions(headers: &HeaderMap) -> Result<(), ApiError> {
    match [IF_MATCH, IF_NONE_MATCH].iter().find(|name| headers.contains_key(*name)) {
        Some(name) => Err(ApiError::bad_request(format!("header {name} is not supported: state has no versions"))),
        None => Ok(()),
    }
}

/// The key in the path, or else in `?key=`. Rejects parameters other than `options`.
fn key_of<'u>(uri: &'u Uri, options: &[&str]) -> Result<Cow<'u, str>, ApiError> {
    let query = uri.query().unwrap_or_default();
    let in_path = uri.path().strip_prefix(STATE_PREFIX).unwrap_or_default();

    let key = if in_path.is_empty() {
        reject_unknown(query, &[options, &["key"]].concat())?;
        Cow::Owned(key_in_query(uri)?)
    } else {
        reject_unknown(query, options)?;
        key_in_path(in_path)?
    };

    check_key(key.as_bytes())?;
    Ok(key)
}

fn no_state() -> ApiError {
    ApiError::new(ErrorCode::NotFound, "the key has no state")
}
