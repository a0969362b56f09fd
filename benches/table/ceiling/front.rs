//! The stand-in's HTTP front end: answers for the node's own keys, and forwards the other requests to their owners.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::handler::HandlerWithoutStateExt;
use axum::http::header::{AGE, CACHE_CONTROL, CONTENT_TYPE, ETAG};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::BodyExt;

use super::connection::Connection;
use super::replication::Replication;
use super::wire::{self, Operation};
use crate::{Done, VALUE, listen};

pub(super) struct Front {
    pub(super) me: usize,
    pub(super) connection: Arc<Connection>,
    pub(super) replication: Arc<Replication>,
}

impl Front {
    /// Serves without axum's router, which the program also bypasses for requests to a key.
    pub(super) async fn serve(self, port: u16) -> Done {
        let front = Arc::new(self);
        let handler = async move |request: Request| {
            let failed = |error| (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}")).into_response();
            front.handle(request).await.unwrap_or_else(failed)
        };

        Ok(axum::serve(listen(port).await?, handler.into_make_service()).await?)
    }

    async fn handle(&self, request: Request) -> Done<Response> {
        let (head, body) = request.into_parts();
        let key = head.uri.path().strip_prefix("/v1/keys/").ok_or("unknown path")?.as_bytes();
        let (operation, value) = match head.method {
            Method::PUT => (Operation::EventualSet, body.collect().await?.to_bytes()),
            _ => (Operation::Get, Bytes::new()),
        };

        let owner = wire::owner(key, self.connection.nodes.len());
        if owner != self.me {
            return Ok(http_response(operation, self.connection.request(owner, operation, key, &value).await?));
        }

        if operation != Operation::Get {
            self.replication.append(&value, None)?;
        }

        Ok(http_response(operation, Bytes::from_static(operation.response())))
    }
}

/// Has the status and headers that the program sends.
fn http_response(operation: Operation, mut from_owner: Bytes) -> Response {
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    headers.insert(ETAG, const { HeaderValue::from_static("\"1.1000\"") });
    headers.insert(CACHE_CONTROL, const { HeaderValue::from_static("no-cache") });

    if operation == Operation::Get {
        headers.insert(CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
        headers.insert(AGE, const { HeaderValue::from_static("0") });
        from_owner.truncate(VALUE.len());
        *response.body_mut() = from_owner.into();
    } else {
        *response.status_mut() = StatusCode::NO_CONTENT;
    }

    response
}
