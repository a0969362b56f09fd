//! The REST API, `/v1/keys`, called in process.

use axum::body::{Body, to_bytes};
use axum::http::HeaderMap;
use axum::http::request::Builder;
use bytes::Bytes;
use nats_ring::cache::Version;
use serde_json::Value as Json;
use tower::ServiceExt;

use super::seconds;
use crate::request::{Command, Failure, Invalidation, Outcome, Precondition, Request, Response, Value};
use crate::world::Node;

pub(super) struct HttpResponse {
    status: u16,
    headers: HeaderMap,
    pub(super) body: Bytes,
}

impl HttpResponse {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    fn version(&self, header: &str) -> Option<Version> {
        self.header(header).map(|etag| etag.trim_matches('"').parse().unwrap())
    }

    fn json(&self) -> Json {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    fn failure(&self) -> Failure {
        // The response to `HEAD` has no body.
        let error = &self.json()["error"];
        Failure::new(error["code"].as_str().unwrap_or("unknown"), &error["message"])
    }
}

pub(super) fn http(method: &str, uri: &str) -> Builder {
    axum::http::Request::builder().method(method).uri(uri)
}

pub(super) async fn call(node: &Node, request: Builder, body: impl Into<Body>) -> HttpResponse {
    let (parts, body) = node.app.clone().oneshot(request.body(body.into()).unwrap()).await.unwrap().into_parts();
    HttpResponse { status: parts.status.as_u16(), headers: parts.headers, body: to_bytes(body, 1 << 24).await.unwrap() }
}

pub(super) async fn send(node: &Node, request: &Request) -> Outcome {
    let (method, action) = match request.command {
        Command::Get => ("GET", String::new()),
        Command::Exists => ("HEAD", String::new()),
        Command::Set => ("PUT", String::new()),
        Command::Merge => ("PATCH", String::new()),
        Command::Delete => ("DELETE", String::new()),
        other => ("POST", format!("/{}", other.name())),
    };

    let parameters = [
        request.ttl_ms.map(|ms| format!("ttl={}", seconds(ms))),
        request.new_ttl_ms.map(|ms| format!("new_ttl={}", seconds(ms))),
        request.by.map(|by| format!("by={by}")),
    ];

    let query = parameters.into_iter().flatten().collect::<Vec<_>>().join("&");
    let uri = format!("/v1/keys/{}{action}?{query}", request.key);
    let headers = [
        Some(("consistency", request.consistency.to_string())),
        request.value.as_ref().map(|value| ("content-type", value.content_type().to_owned())),
        request.max_age_seconds.map(|seconds| ("cache-control", format!("max-age={seconds}"))),
        (!request.tags.is_empty()).then(|| ("cache-tag", request.tags.join(", "))),
        request.condition.map(|condition| match condition {
            Precondition::Absent => ("if-none-match", "*".to_owned()),
            Precondition::Version(version) | Precondition::Permit(version) => ("if-match", format!("\"{version}\"")),
        }),
    ];

    let builder = http(method, uri.trim_end_matches('?'));
    let builder = headers.into_iter().flatten().fold(builder, |builder, (name, value)| builder.header(name, value));
    outcome(request.command, &call(node, builder, request.value.as_ref().map(Value::bytes).unwrap_or_default()).await)
}

pub(super) async fn read_replica(node: &Node, request: &Request) -> Outcome {
    let builder = http("GET", &format!("/v1/keys/{}", request.key)).header("read-from", "nearest");
    outcome(Command::Get, &call(node, builder, "").await)
}

fn outcome(command: Command, http: &HttpResponse) -> Outcome {
    let stale_ms = http.header("stale").map(|seconds| (seconds.parse::<f64>().unwrap() * 1000.0) as u64);
    match http.status {
        404 => Ok(Response {
            permit: http.version("permit"),
            permit_ms: http.json()["permit_seconds"].as_f64().map(|seconds| (seconds * 1000.0) as u64),
            stale_ms,
            ..Response::existed(false)
        }),
        200 if command == Command::Inspect => super::json::outcome(command, &http.json()),
        200 | 201 | 204 => Ok(Response {
            existed: (!matches!(command, Command::Incr | Command::Evict)).then_some(http.status != 201),
            value: (!http.body.is_empty())
                .then(|| Value::decode(http.body.clone(), http.header("content-type") == Some("application/json"))),
            version: http.version("etag"),
            stale_ms,
            ..Response::default()
        }),
        _ => Err(http.failure()),
    }
}

pub(super) async fn invalidate(node: &Node, invalidation: &Invalidation) -> Outcome {
    let query = match invalidation {
        Invalidation::All => "all=true".to_owned(),
        Invalidation::Prefix(prefix) => format!("prefix={prefix}"),
        Invalidation::Tag(tag) => format!("tag={tag}"),
    };

    let response = call(node, http("DELETE", &format!("/v1/keys?{query}")).header("consistency", "quorum"), "").await;
    if response.status == 200 { Ok(Response::default()) } else { Err(response.failure()) }
}
