//! The JSON form of commands, over HTTP and NATS, singly and in batches.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use nats_ring::internals::rpc::{Bus, Headers, Message};
use nats_ring::node::Queries;
use nats_ring::testing::TestRing;
use serde_json::{Value as Json, json};

use super::rest::{call, http};
use super::seconds;
use crate::request::{Command, Failure, Outcome, Precondition, Request, Response, Value};
use crate::world::{Node, RING_NAME};

/// Longer than a node waits for an owner.
const NATS_TIMEOUT: Duration = Duration::from_secs(6);

/// The fields of a request other than its key and consistency level.
fn options(request: &Request) -> Json {
    let mut fields = json!({
        "by": request.by,
        "ttl": request.ttl_ms.map(seconds),
        "new_ttl": request.new_ttl_ms.map(seconds),
        "tags": Some(&request.tags).filter(|tags| !tags.is_empty()),
    });

    fields.as_object_mut().unwrap().retain(|_, field| !field.is_null());

    match &request.value {
        None => {}
        Some(Value::Json(json)) => fields["value"] = json.clone(),
        Some(value @ Value::Binary(bytes)) => {
            fields["value"] = BASE64_STANDARD.encode(bytes).into();
            fields["encoding"] = "base64".into();
            fields["content_type"] = value.content_type().into();
        }
    }

    match request.condition {
        None => {}
        Some(Precondition::Absent) => fields["if_absent"] = true.into(),
        Some(Precondition::Version(version) | Precondition::Permit(version)) => {
            fields["if_version"] = version.to_string().into();
        }
    }

    fields
}

fn body(request: &Request) -> Json {
    let mut fields = options(request);
    fields["key"] = request.key.clone().into();
    fields["consistency"] = request.consistency.to_string().into();

    fields
}

fn parse(body: &[u8]) -> Json {
    serde_json::from_slice(body).unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(body)))
}

pub(super) fn outcome(command: Command, body: &Json) -> Outcome {
    if let Some(error) = body.get("error") {
        return Err(Failure::new(error["code"].as_str().unwrap(), &error["message"]));
    }

    let flags = ["found", "exists", "deleted", "evicted", "touched", "persisted", "given_up"];
    let existed = flags.into_iter().find_map(|flag| body[flag].as_bool());
    let version = |field: &str| body[field].as_str().map(|version| version.parse().unwrap());
    let tags = body["tags"].as_array().into_iter().flatten().map(|tag| tag.as_str().unwrap().to_owned());

    Ok(Response {
        existed: existed.or(body["stored"].as_bool().map(|stored| !stored)),
        value: body.get("value").map(|value| match body["encoding"].as_str() {
            Some(_) => Value::Binary(BASE64_STANDARD.decode(value.as_str().unwrap()).unwrap().into()),
            None => Value::Json(value.clone()),
        }),
        version: version("version"),
        tags: (command == Command::Inspect).then(|| tags.filter(|tag| tag != "ring:sliding").collect()),
        permit: version("permit"),
        permit_ms: body["permit_seconds"].as_f64().map(|seconds| (seconds * 1000.0) as u64),
        stale_ms: None,
    })
}

pub(super) async fn send_http(node: &Node, request: &Request) -> Outcome {
    let mut query = format!("key={}&consistency={}", request.key, request.consistency);

    if let Some(Precondition::Version(version)) = request.condition {
        query += &format!("&if_version={version}");
    }

    let response = match request.command {
        Command::Get => call(node, http("GET", &format!("/get?{query}")), "").await,
        Command::Delete => call(node, http("DELETE", &format!("/delete?{query}")), "").await,
        _ => {
            call(node, http("POST", "/set").header("content-type", "application/json"), body(request).to_string()).await
        }
    };

    outcome(request.command, &parse(&response.body))
}

async fn request_nats(ring: &TestRing, command: Command, subject: &str, headers: Headers, payload: Bytes) -> Outcome {
    let response = ring.bus().request(&format!("{RING_NAME}.{subject}"), headers, payload, NATS_TIMEOUT).await;
    outcome(command, &parse(&response.map_err(|error| Failure::new("unknown", error))?.payload))
}

pub(super) async fn send_nats(ring: &TestRing, request: &Request) -> Outcome {
    request_nats(ring, request.command, request.command.name(), Vec::new(), body(request).to_string().into()).await
}

pub(super) async fn send_nats_key(ring: &TestRing, request: &Request) -> Outcome {
    let headers = [
        Some(("Nats-Ring-Consistency", request.consistency.to_string())),
        request.ttl_ms.map(|ms| ("Nats-Ring-Ttl", seconds(ms).to_string())),
        request.new_ttl_ms.map(|ms| ("Nats-Ring-New-Ttl", seconds(ms).to_string())),
        (!request.tags.is_empty()).then(|| ("Nats-Ring-Tags", request.tags.join(","))),
    ];

    let headers = headers.into_iter().flatten().map(|(name, value)| (name.to_owned(), value)).collect();
    let payload = match (&request.value, request.by, request.condition) {
        (Some(value), ..) => value.bytes(),
        (_, Some(by), _) => by.to_string().into(),
        (.., Some(_)) => options(&Request { ttl_ms: None, ..request.clone() }).to_string().into(),
        _ => Bytes::new(),
    };

    let subject = format!("key.{}.{}", request.command.name(), request.key);
    request_nats(ring, request.command, &subject, headers, payload).await
}

fn batch_body(requests: &[Request]) -> String {
    let commands = requests.iter().map(|request| {
        let mut fields = body(request);
        fields["command"] = request.command.name().into();
        fields
    });

    commands.collect::<Json>().to_string()
}

fn batch_outcomes(requests: &[Request], body: &Json) -> Vec<Outcome> {
    match body["answers"].as_array() {
        Some(answers) => requests.iter().zip(answers).map(|(request, body)| outcome(request.command, body)).collect(),
        None => requests.iter().map(|request| outcome(request.command, body)).collect(),
    }
}

pub(super) async fn send_http_batch(node: &Node, requests: &[Request]) -> Vec<Outcome> {
    let request = http("POST", "/v1/batch").header("content-type", "application/json");
    batch_outcomes(requests, &parse(&call(node, request, batch_body(requests)).await.body))
}

/// The nodes of a `TestRing` do not subscribe to `<ring>.batch`, so this calls the handler of that subject.
pub(super) async fn send_nats_batch(node: &Node, requests: &[Request]) -> Vec<Outcome> {
    let message = Message { payload: batch_body(requests).into(), ..Message::default() };
    match node.queries.answer_later(&node.ring, "batch", &message).unwrap().await {
        Ok(body) => batch_outcomes(requests, &parse(&body)),
        Err(error) => vec![Err(Failure::new(&error.code, &error.message)); requests.len()],
    }
}
