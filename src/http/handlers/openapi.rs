//! Builds the OpenAPI document served at `/openapi.json`. Command endpoints are generated from the command table, and
//! the rest are listed here.

use serde_json::{Map, Value, json};

use super::actions::actions;
use super::overview_schemas;
use crate::cache::MAX_BATCH;
use crate::cache::table::{Spec, Takes, TakesTtl, find};
use crate::cache::{MAX_KEY_BYTES, MAX_PERMIT, MAX_TAG_BYTES, MAX_TTL_SECONDS};
use crate::http::protocol::headers::MERGE_PATCH;
use crate::types::{ErrorCode, ReadFrom};

/// Errors that any request can return.
pub(crate) const COMMON_ERRORS: [ErrorCode; 6] = [
    ErrorCode::BadRequest,
    ErrorCode::Unauthorized,
    ErrorCode::Overloaded,
    ErrorCode::Internal,
    ErrorCode::Unavailable,
    ErrorCode::Unknown,
];
/// Further errors of requests that carry a key or a body.
pub(crate) const INPUT_ERRORS: [ErrorCode; 2] = [ErrorCode::Timeout, ErrorCode::TooLarge];
/// Pattern of an entity tag. Lists, weak tags and `*` are also accepted.
const ETAG_PATTERN: &str = r#"^"[!#-~]+"$"#;
/// Pattern of a tag: any text without control characters.
const TAG_PATTERN: &str = r"^[^\x00-\x1F\x7F-\x9F]+$";

pub(in crate::http) fn document() -> Value {
    let mut paths = Map::new();
    paths.insert("/v1/keys/{key}".to_owned(), entry_methods());

    for spec in actions() {
        paths.insert(format!("/v1/keys/{{key}}/{}", spec.name), json!({ "post": command(spec) }));
    }

    paths.extend(multi_key_paths());
    paths.extend(json_paths());
    document_with("A distributed cache on NATS. Any node accepts requests for any key.", paths)
}

/// Adds the paths that every node has.
pub(crate) fn document_with(description: &str, mut paths: Map<String, Value>) -> Value {
    paths.extend(node_paths());
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": env!("CARGO_PKG_NAME"),
            "version": env!("CARGO_PKG_VERSION"),
            "description": description,
            "license": { "name": "MIT OR Apache-2.0", "url": "https://spdx.org/licenses/MIT.html" },
        },
        "paths": paths,
        "components": { "schemas": schemas() },
    })
}

fn schemas() -> Value {
    let codes: Vec<_> = ErrorCode::ALL.iter().map(|code| code.as_str()).collect();
    json!({
        "Error": {
            "type": "object",
            "required": ["error"],
            "properties": { "error": {
                "type": "object",
                "required": ["code", "message"],
                "properties": { "code": { "type": "string", "enum": codes }, "message": { "type": "string" } },
            } },
        },
        "Key": {
            "type": "string", "minLength": 1, "maxLength": MAX_KEY_BYTES,
            "description": "The length limit is in UTF-8 bytes",
        },
        "Ttl": {
            "type": "number", "exclusiveMinimum": 0, "maximum": MAX_TTL_SECONDS,
            "description": "In seconds. A duration such as 5m is also accepted",
        },
        "Seconds": {
            "type": "number", "minimum": 0, "maximum": MAX_TTL_SECONDS,
            "description": "0 is the same as omitting the value. A duration such as 5m is also accepted",
        },
        "Tag": { "type": "string", "minLength": 1, "maxLength": MAX_TAG_BYTES, "pattern": TAG_PATTERN },
        "ReadFrom": { "type": "string", "enum": ReadFrom::ALL.map(ReadFrom::as_str) },
        "Consistency": { "type": "string", "enum": ["eventual", "quorum", "strong"] },
    })
}

pub(crate) fn schema(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// The methods of `/v1/keys/{key}`.
fn entry_methods() -> Value {
    let mut methods = Map::new();
    for (method, name, statuses) in [
        (
            "get",
            "get",
            &[
                (200, "The value, with its stored content type"),
                (304, "Not modified: the version matches If-None-Match"),
            ][..],
        ),
        (
            "head",
            "inspect",
            &[(200, "The entry's metadata, in headers"), (304, "Not modified: the version matches If-None-Match")],
        ),
        ("put", "set", &[(201, "Created"), (204, "Replaced")]),
        ("patch", "merge", &[(201, "Created"), (204, "Updated")]),
        ("delete", "delete", &[(204, "Deleted")]),
    ] {
        let Ok(spec) = find(name) else { continue };

        let mut operation = entry_operation(spec, method, statuses);

        if method == "patch" {
            operation["requestBody"]["content"] = json!({ MERGE_PATCH: {} });
        }

        methods.insert(method.to_owned(), operation);
    }

    methods.into()
}

/// `POST /v1/keys/{key}/<command>`.
fn command(spec: &Spec) -> Value {
    let statuses: &[(u16, &str)] = match (spec.takes, spec.name) {
        (Takes::Number, _) => &[(200, "The new value")],
        (_, "get-or-set") => &[(200, "The existing value"), (201, "The key was missing, and this value was stored")],
        (_, "get-and-set") => &[(200, "The previous value"), (201, "Created; there was no previous value")],
        (Takes::Value, _) => &[(201, "Created"), (204, "Updated")],
        (_, "touch" | "persist" | "evict" | "give-up") => &[(204, "Success")],
        (_, "inspect") => &[(200, "The entry's metadata and tags")],
        _ => &[(200, "The value")],
    };

    entry_operation(spec, "post", statuses)
}

/// The parameters and headers of the command `spec`. `is_read_method` is set for `GET` and `HEAD`.
fn entry_parameters(spec: &Spec, is_read_method: bool) -> Vec<Value> {
    let description = "The key and the command can also be sent in the query: /v1/keys/?key={key}&command={command}";
    let mut parameters = vec![
        json!({ "name": "key", "in": "path", "required": true, "schema": schema("Key"), "description": description }),
    ];

    parameters.push(header("Consistency", schema("Consistency")));

    if is_read_method {
        parameters.push(header("Read-From", schema("ReadFrom")));
        parameters.push(query("cacheable", schema("Seconds")));
    }

    if spec.new_ttl {
        let mut new_ttl = query("new_ttl", schema("Ttl"));
        new_ttl["description"] = json!("TTL in seconds if the entry is created; cannot be combined with ttl");
        parameters.push(new_ttl);
    }

    if spec.refresh {
        parameters.push(query("refresh", schema("Seconds")));
    }

    if spec.ttl != TakesTtl::No {
        let mut ttl = query("ttl", schema("Ttl"));
        ttl["required"] = json!(spec.ttl == TakesTtl::Required);
        ttl["description"] = json!("TTL in seconds, counted from now; Cache-Control: max-age is an alternative");

        if spec.name == "get-or-load" {
            ttl["description"] = json!("Lifetime of the permit in seconds (default 10)");
            ttl["schema"] = json!({ "type": "number", "minimum": 0, "maximum": MAX_PERMIT.as_secs() });
        }

        parameters.push(ttl);
    }

    if spec.condition || is_read_method {
        let etag_schema = json!({ "type": "string", "minLength": 1, "pattern": ETAG_PATTERN });
        let mut if_match = header("If-Match", etag_schema.clone());
        if_match["required"] = json!(spec.needs_permit);
        parameters.push(if_match);

        if !spec.needs_permit {
            parameters.push(header("If-None-Match", etag_schema));
        }
    }

    if !spec.is_read_only && !is_read_method {
        parameters.push(idempotency_key());
    }

    parameters
}

/// Describes the command `spec` as sent with `method`. `statuses` lists its successful responses, with descriptions.
fn entry_operation(spec: &Spec, method: &str, statuses: &[(u16, &str)]) -> Value {
    let is_read_method = ["get", "head"].contains(&method);
    let mut codes = [&COMMON_ERRORS[..], &INPUT_ERRORS].concat();

    // Possible only with a backing database.
    codes.push(ErrorCode::LoadFailed);

    if !spec.is_read_only {
        codes.push(ErrorCode::WriteRefused);
    }

    if spec.condition || is_read_method {
        codes.push(ErrorCode::PreconditionFailed);
    }

    if !spec.is_read_only {
        codes.extend([ErrorCode::RequestIdReused, ErrorCode::AnswerGone]);
    }

    if spec.takes == Takes::Value {
        codes.push(ErrorCode::UnsupportedMediaType);
    }

    if spec.takes == Takes::Nothing {
        codes.push(ErrorCode::NotFound);
    }

    if spec.name == "get-or-load" {
        codes.push(ErrorCode::Loading);
    }

    let mut responses = errors(&codes);
    for (status, description) in statuses {
        responses[status.to_string()] = json!({ "description": description });

        if *status == 200 && method != "head" {
            responses["200"]["content"] = json!({ "*/*": {} });
        } else if *status == 201 && spec.name == "get-or-set" {
            responses["201"]["content"] = json!({ "*/*": {} });
        }
    }

    let mut operation = json!({
        "operationId": format!("{}-entry", if method == "post" { spec.name } else { method }),
        "summary": spec.about,
        "parameters": entry_parameters(spec, is_read_method),
        "responses": responses,
    });

    if !spec.details.is_empty() && method == "post" {
        operation["description"] = json!(spec.details);
    }

    match spec.takes {
        Takes::Value if spec.name == "merge" => {
            operation["requestBody"] = body(json!({ "application/json": { "schema": { "type": "object" } } }));
        }
        Takes::Value => {
            // The body is optional: its absence stores an empty value.
            let any_content = json!({ "application/octet-stream": {}, "application/json": {}, "text/plain": {} });
            operation["requestBody"] = json!({ "content": any_content });
        }
        Takes::Number => {
            let by = json!({ "type": "integer", "minimum": -1_000_000, "maximum": 1_000_000 });
            operation["parameters"].as_array_mut().map(|list| list.push(query("by", by))).unwrap_or_default();
        }
        Takes::Nothing => {}
    }

    operation
}

fn body(content: Value) -> Value {
    json!({ "required": true, "content": content })
}

/// The responses for these errors, grouped by HTTP status.
pub(crate) fn errors(codes: &[ErrorCode]) -> Value {
    let mut responses = Map::new();
    for code in codes {
        let status = code.http_status().to_string();
        let same_status =
            codes.iter().filter(|other| other.http_status() == code.http_status()).map(|other| other.as_str());
        let description = same_status.collect::<Vec<_>>().join(", ");
        let content = json!({ "application/json": { "schema": schema("Error") } });

        responses.insert(status, json!({ "description": description, "content": content }));
    }

    // Credentials that lack a right get the code of wrong ones, with another status.
    if let Some(unauthorized) = responses.get("401").cloned() {
        responses.insert("403".to_owned(), unauthorized);
    }

    responses.into()
}

/// An operation that responds with JSON or, for metrics, text.
pub(crate) fn json_operation(id: &str, summary: &str, parameters: Value, codes: &[ErrorCode]) -> Value {
    let mut responses = errors(&[&COMMON_ERRORS[..], codes].concat());
    let content = if id == "metrics" { "application/openmetrics-text" } else { "application/json" };
    responses["200"] = json!({ "description": "Success", "content": { content: {} } });

    json!({ "operationId": id, "summary": summary, "parameters": parameters, "responses": responses })
}

fn multi_key_paths() -> Map<String, Value> {
    let description = "Literal text. If it looks like a pattern and matches nothing, the response has a field hint";
    let prefix = query("prefix", json!({ "type": "string", "maxLength": MAX_KEY_BYTES, "description": description }));
    let page_limit = query("limit", json!({ "type": "integer", "minimum": 1, "maximum": 10_000 }));
    let hot_limit = query("limit", json!({ "type": "integer", "minimum": 1, "maximum": 1000 }));
    let hot = json_operation("hot", "List the most requested keys", json!([hot_limit]), &INPUT_ERRORS);
    let tag = query("tag", schema("Tag"));
    let level = query("consistency", schema("Consistency"));
    let all = query("all", json!({ "type": "boolean", "description": "If true, excludes prefix and tag" }));
    let cursor = query("cursor", json!({ "type": "string", "description": "From the previous page" }));
    let list_parameters = json!([prefix, tag, all, page_limit, cursor, level]);

    // Items are unconstrained, because an invalid command gets its own error result.
    let commands = json!({
        "type": "array", "maxItems": MAX_BATCH, "items": {},
        "description": "Objects with command, key and the command's fields",
    });

    let wrapped = json!({ "type": "object", "required": ["commands"], "properties": { "commands": commands } });
    let batch_schema = json!({ "anyOf": [wrapped, { "type": "array" }] });
    let mut batch = json_operation("batch", "Run several commands, each with its own result", json!([]), &INPUT_ERRORS);

    batch["requestBody"] = body(json!({ "application/json": { "schema": batch_schema } }));
    let list = json_operation(
        "list",
        "List keys page by page, optionally by either prefix or tag",
        list_parameters,
        &INPUT_ERRORS,
    );

    let invalidate = json_operation(
        "invalidate",
        "Invalidate entries; exactly one of prefix, tag and all=true is required",
        json!([query("prefix", schema("Key")), tag, all, level, idempotency_key()]),
        &[&INPUT_ERRORS[..], &[ErrorCode::RequestIdReused]].concat(),
    );

    let count = json_operation(
        "count",
        "Count entries, optionally by either prefix or tag",
        json!([prefix, tag, all, level]),
        &INPUT_ERRORS,
    );

    let paths = [
        ("/v1/keys", json!({ "get": list, "delete": invalidate })),
        ("/v1/count", json!({ "get": count })),
        ("/hot", json!({ "get": hot })),
        // `/v1/watch` is omitted, because test tools cannot call an endpoint whose response never ends.
        ("/v1/batch", json!({ "post": batch })),
    ];

    paths.map(|(path, methods)| (path.to_owned(), methods)).into_iter().collect()
}

/// The routes that use the same JSON as the NATS API.
pub(crate) fn json_paths() -> Map<String, Value> {
    let key = json!({ "name": "key", "in": "query", "required": true, "schema": schema("Key") });
    let mut set = json_operation(
        "set",
        "Store a JSON value",
        json!([]),
        &[&INPUT_ERRORS[..], &[ErrorCode::PreconditionFailed]].concat(),
    );

    let entry = json!({ "type": "object", "required": ["key", "value"], "properties": {
        "key": schema("Key"), "value": {}, "ttl": schema("Seconds"), "consistency": schema("Consistency"),
    } });

    set["requestBody"] = body(json!({ "application/json": { "schema": entry } }));
    let mut get = json_operation("get", "Get a value and its metadata", json!([key]), &INPUT_ERRORS);
    get["responses"]["404"] = json!({ "description": "Key not found", "content": { "application/json": {} } });

    let delete = json_operation("delete", "Delete a key", json!([key]), &INPUT_ERRORS);
    let owner = json_operation("owner", "Get the node that owns a key", json!([key]), &INPUT_ERRORS);

    let paths = [("/set", "post", set), ("/get", "get", get), ("/delete", "delete", delete), ("/owner", "get", owner)];
    paths.map(|(path, method, operation)| (path.to_owned(), json!({ method: operation }))).into_iter().collect()
}

fn node_paths() -> Map<String, Value> {
    let paths = [
        ("stats", "Get node and cache statistics", &[][..]),
        ("health", "Check liveness", &[]),
        ("ready", "Check whether this node is ready for requests", &[ErrorCode::NotReady][..]),
        ("ring", "Get the owner of each partition", &[]),
        ("metrics", "Get Prometheus metrics", &[]),
        ("alerts", "Get the alerts of the last hour and the load of each node", &[]),
    ];

    paths
        .map(|(id, summary, codes)| (format!("/{id}"), json!({ "get": json_operation(id, summary, json!([]), codes) })))
        .into_iter()
        .chain([
            ("/journal".to_owned(), json!({ "get": journal() })),
            report_path("overview", "Get the ring's health, nodes and partitions", overview_schemas::overview()),
            report_path("history", "Get the ring's activity in the last five minutes", overview_schemas::history()),
        ])
        .collect()
}

fn report_path(id: &str, summary: &str, schema: Value) -> (String, Value) {
    let mut operation = json_operation(id, summary, json!([]), &[]);
    operation["responses"]["200"]["content"]["application/json"]["schema"] = schema;
    (format!("/v1/{id}"), json!({ "get": operation }))
}

pub(crate) fn query(name: &str, schema: Value) -> Value {
    json!({ "name": name, "in": "query", "schema": schema })
}

pub(crate) fn header(name: &str, schema: Value) -> Value {
    json!({ "name": name, "in": "header", "schema": schema })
}

fn idempotency_key() -> Value {
    header("Idempotency-Key", json!({ "type": "string", "pattern": "^[!#-~]{1,64}$" }))
}

fn journal() -> Value {
    let text = |name, description: &str| query(name, json!({ "type": "string", "description": description }));
    let number = |name, min: u64, max: u64| query(name, json!({ "type": "integer", "minimum": min, "maximum": max }));
    let time_description = "A duration before now, such as 30m, or a UTC time, such as 2026-12-24T18:00:00Z";

    let parameters = json!([
        text("since", time_description),
        text("until", time_description),
        text("type", "Event type or category, such as node.failed or node"),
        text("node", "Only events that involve this node"),
        text("key", "Only events for this key or its partition"),
        number("partition", 0, u16::MAX.into()),
        number("limit", 1, crate::journal::PAGE_ENTRIES_MAX as u64),
        number("cursor", 0, u64::MAX),
    ]);

    json_operation(
        "journal",
        "Query the journal of ring events",
        parameters,
        &[ErrorCode::BadRequest, ErrorCode::NotFound, ErrorCode::Unavailable],
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn every_parameter_of_a_command_or_selection_is_described() {
        let document = document();
        let describes = |path: &str, method: &str, name: &str| {
            let parameters = document["paths"][path][method]["parameters"].as_array().unwrap();
            parameters.iter().any(|parameter| parameter["name"].as_str().unwrap().eq_ignore_ascii_case(name))
        };

        for spec in actions() {
            for name in crate::http::protocol::parameters::COMMAND_PARAMETERS {
                let is_taken = crate::cache::fields::Field::named(name).unwrap().is_taken_by(spec);
                assert_eq!(describes(&format!("/v1/keys/{{key}}/{}", spec.name), "post", name), is_taken, "{name}");
            }
        }

        for (path, method) in [("/v1/keys", "get"), ("/v1/keys", "delete"), ("/v1/count", "get")] {
            assert!(["prefix", "tag", "all"].iter().all(|name| describes(path, method, name)), "{method} {path}");
        }

        assert!(describes("/v1/keys", "get", "cursor"));
    }

    #[test]
    fn every_command_has_a_path_and_all_references_resolve() {
        let document = document();
        for spec in actions() {
            let path = format!("/v1/keys/{{key}}/{}", spec.name);
            assert_eq!(document["paths"][&path]["post"]["summary"], spec.about, "{path}");
        }

        let text = document.to_string();
        for reference in text.split("\"#/components/schemas/").skip(1) {
            let name = reference.split('"').next().unwrap();
            assert!(document["components"]["schemas"][name].is_object(), "{name}");
        }

        let mut ids: Vec<_> =
            text.split("\"operationId\":\"").skip(1).map(|rest| rest.split('"').next().unwrap()).collect();
        let total = ids.len();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), total);
    }
}
