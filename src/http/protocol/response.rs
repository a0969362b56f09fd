//! Builders for the responses that several handlers share.

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, ETAG};
use axum::response::{IntoResponse, Response};

use super::error::ApiError;
use super::headers::{content_type_value, etag};
use crate::cache::{ContentType, Version};
use crate::types::ErrorCode;

/// A 200 response with this body and content type.
pub(in crate::http) fn typed_response(body: Body, content_type: ContentType) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, content_type_value(content_type));
    response
}

/// A response with an ETag and no body.
pub(in crate::http) fn empty_response(status: StatusCode, version: Version) -> Response {
    let mut response = status.into_response();
    response.headers_mut().insert(ETAG, etag(version));
    response
}

pub(in crate::http) fn key_not_found() -> ApiError {
    ApiError::new(ErrorCode::NotFound, "key not found")
}
