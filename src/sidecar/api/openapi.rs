//! Builds the OpenAPI documents that sidecars serve at `/openapi.json`.

use serde_json::{Map, Value, json};

use crate::http::handlers::openapi::{
    COMMON_ERRORS, INPUT_ERRORS, document_with, errors, header, json_operation, json_paths, query, schema,
};
use crate::types::ErrorCode;

pub(super) fn sidecar_document() -> Value {
    let mut call = worker_call(&[]);
    call["requestBody"] = json!({ "content": { "application/json": {}, "application/octet-stream": {}, "*/*": {} } });
    call["responses"]["200"]["content"] = call["requestBody"]["content"].clone();

    let parameters = json!([required("partition", "query", "integer"), required("token", "query", "string")]);
    let grant = json_operation("grant", "Check whether a grant of this node's worker is current", parameters, &[]);

    let mut paths = sidecar_paths(&call);
    paths.insert("/v1/grant".to_owned(), json!({ "get": grant }));

    document_with("A ring of workers on NATS. Any sidecar accepts calls for any key.", paths)
}

pub(super) fn stateful_document() -> Value {
    let text = || json!({ "type": "string" });
    let mut call = worker_call(&[header("Idempotency-Key", text()), query("request_id", text())]);
    call["requestBody"] = json!({ "content": { "application/json": {}, "application/octet-stream": {} } });

    let limit = query("limit", json!({ "type": "integer", "minimum": 1, "maximum": 1000 }));
    let failing = query("failing", json!({ "type": "boolean" }));
    let parameters = json!([query("prefix", text()), limit, query("cursor", text()), failing]);
    let list = json_operation("list_state", "List keys in order, page by page", parameters, &INPUT_ERRORS);

    let key = required("key", "path", "string");
    let codes = [&INPUT_ERRORS[..], &[ErrorCode::NotFound]].concat();
    let get = json_operation("get_state", "Read a key's state, waiting work and last turns", json!([key]), &codes);

    let id = header("Idempotency-Key", text());
    let mut set =
        json_operation("set_state", "Replace a key's state, and keep its timers and jobs", json!([key, id]), &[]);
    set["requestBody"] = json!({ "required": true, "content": { "application/json": {} } });
    set["responses"] = errors(&[&COMMON_ERRORS[..], &INPUT_ERRORS].concat());
    set["responses"]["204"] = json!({ "description": "Replaced" });

    let parameters = json!([key, id, query("purge", json!({ "type": "boolean" }))]);
    let mut delete = json_operation("delete_state", "Delete a key's state, timers and jobs", parameters, &codes);
    delete["responses"] = errors(&[&COMMON_ERRORS[..], &codes].concat());
    delete["responses"]["204"] = json!({ "description": "Deleted" });

    let mut paths = sidecar_paths(&call);
    paths.insert("/v1/watch/{operation}".to_owned(), json!({ "get": reply_watch() }));
    paths.insert("/v1/state".to_owned(), json!({ "get": list }));
    paths.insert("/v1/state/{key}".to_owned(), json!({ "get": get, "put": set, "delete": delete }));

    document_with("A ring of stateful workers on NATS. Any sidecar accepts calls for any key.", paths)
}

fn reply_watch() -> Value {
    let [body, cursor] = ["body", "cursor"].map(|name| query(name, json!({ "type": "string" })));
    let parameters = json!([required("operation", "path", "string"), required("key", "query", "string"), body, cursor]);

    let mut watch = json_operation("watch", "Follow the reply of a read", parameters, &INPUT_ERRORS);
    watch["responses"]["200"] = json!({ "description": "Server-sent events", "content": { "text/event-stream": {} } });

    watch
}

fn required(name: &str, place: &str, kind: &str) -> Value {
    json!({ "name": name, "in": place, "required": true, "schema": { "type": kind } })
}

fn worker_call(further_parameters: &[Value]) -> Value {
    let parameters = [&[required("operation", "path", "string"), query("key", schema("Key"))], further_parameters];
    let codes = [&INPUT_ERRORS[..], &[ErrorCode::NotFound, ErrorCode::PreconditionFailed]].concat();
    let summary = "Call the worker that owns the key in the query or the JSON body";

    json_operation("call", summary, parameters.concat().into(), &codes)
}

/// The paths that every sidecar has, apart from those of every node.
fn sidecar_paths(call: &Value) -> Map<String, Value> {
    let mut paths = json_paths();
    paths.retain(|path, _| path == "/owner");
    paths.insert("/v1/call/{operation}".to_owned(), json!({ "post": call }));

    paths
}
