//! Builders for the responses that several handlers share, and the admission of large responses.

use std::sync::Arc;

use axum::body::{Body, HttpBody, to_bytes};
use axum::http::header::ETAG;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};

use super::error::ApiError;
use super::headers::{etag, set_value_type};
use super::limits::UNCOUNTED_BYTES;
use crate::cache::{ContentType, Version};
use crate::types::{AdmissionBudget, BudgetPermit, BudgetShare, ErrorCode, OUTCOME_UNKNOWN};

/// The most headers that a request may have for its map to be reused. The connection keeps the map while it is active.
const REUSED_HEADERS_MAX: usize = 24;

/// A response without headers. It may take over the request's header map, which hyper then uses for the next request,
/// so that no map is allocated.
#[inline]
pub(in crate::http) fn response_to(request_headers: &mut HeaderMap, status: StatusCode, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;

    if request_headers.len() <= REUSED_HEADERS_MAX {
        request_headers.clear();
        std::mem::swap(response.headers_mut(), request_headers);
    }

    response
}

/// A 200 response with this body and content type.
pub(in crate::http) fn typed_response(body: Body, content_type: ContentType) -> Response {
    let mut response = Response::new(body);
    set_value_type(response.headers_mut(), content_type);
    response
}

/// A response with an ETag and no body.
pub(in crate::http) fn empty_response(status: StatusCode, version: Version) -> Response {
    let mut response = status.into_response();
    response.headers_mut().insert(ETAG, etag(version));
    response
}

/// Adds the permit that a handler has reserved for this response, for [`admit_response`].
pub(in crate::http) fn with_permit(mut response: Response, permit: Option<BudgetPermit>) -> Response {
    if let Some(permit) = permit {
        response.extensions_mut().insert(Arc::new(permit));
    }

    response
}

/// Whether the response must pass through [`admit_response`]. A stream has no size, and buffers little.
pub(in crate::http) fn needs_admission(response: &Response) -> bool {
    response.body().size_hint().exact().is_some_and(|bytes| bytes > UNCOUNTED_BYTES as u64)
}

/// Counts the body against the budget until it has been written to the client. If it does not fit and `may_reject` is
/// set, replaces the response with `overloaded`.
pub(in crate::http) async fn admit_response(
    response: Response,
    budget: &Arc<AdmissionBudget>,
    may_reject: bool,
) -> Response {
    let (mut head, body) = response.into_parts();
    let bytes = match to_bytes(body, usize::MAX).await {
        Ok(bytes) => bytes,
        Err(error) => return ApiError::new(ErrorCode::Internal, format!("{OUTCOME_UNKNOWN}: {error}")).into_response(),
    };

    let permit = match head.extensions.remove::<Arc<BudgetPermit>>().and_then(Arc::into_inner) {
        Some(permit) => permit,
        None if !may_reject || budget.has_room(BudgetShare::Responses, bytes.len()) => {
            budget.charge(BudgetShare::Responses, bytes.len())
        }
        None => {
            budget.record_rejection(BudgetShare::Responses);
            return ApiError::no_memory_for_response().into_response();
        }
    };

    Response::from_parts(head, Body::from(permit.attach(bytes)))
}

pub(in crate::http) fn key_not_found() -> ApiError {
    ApiError::new(ErrorCode::NotFound, "key not found")
}

#[cfg(test)]
mod tests {
    use axum::http::header::COOKIE;

    use super::*;

    #[test]
    fn a_response_has_no_header_of_its_request_and_keeps_only_a_small_map() {
        for (count, is_reused) in [(REUSED_HEADERS_MAX, true), (REUSED_HEADERS_MAX + 1, false)] {
            let mut headers: HeaderMap = (0..count).map(|number| (COOKIE, number.into())).collect();
            let response = response_to(&mut headers, StatusCode::OK, Body::empty());
            assert!(response.headers().is_empty());
            assert_eq!(response.headers().capacity() > 0, is_reused);
        }
    }
}
