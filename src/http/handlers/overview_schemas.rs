//! The JSON schemas of `/v1/overview` and `/v1/history`, for the OpenAPI document.

use serde_json::{Map, Value, json};

/// An object with these fields. Each is a schema, or just the value of `type`. A name that ends with `?` is optional.
fn object(fields: Value) -> Value {
    let fields = || fields.as_object().into_iter().flatten();
    let schema = |value: &Value| if value.is_object() { value.clone() } else { json!({ "type": value }) };
    json!({
        "type": "object",
        "required": Vec::from_iter(fields().map(|(name, _)| name).filter(|name| !name.ends_with('?'))),
        "properties": Map::from_iter(fields().map(|(name, value)| (name.replace('?', ""), schema(value)))),
    })
}

fn objects(fields: Value) -> Value {
    json!({ "type": "array", "items": object(fields) })
}

pub(super) fn overview() -> Value {
    let strings = json!({ "type": "array", "items": { "type": "string" } });
    let activity = object(json!({
        "requests_per_second": "number", "resident_bytes": ["integer", "null"], "entry_bytes": "integer",
        "owned_entries": ["integer", "null"], "capacity_bytes": ["integer", "null"], "evicted": ["integer", "null"],
        "lease_margin_seconds": ["number", "null"],
    }));

    object(json!({
        "ring": "string", "node": "string", "service": { "enum": ["cache", "sidecar", "state"] },
        "token?": object(json!({
            "name": "string", "role": { "enum": ["read", "write", "admin"] }, "prefixes": ["array", "null"],
        })),
        "health": object(json!({ "status": { "enum": ["healthy", "degraded", "unavailable"] }, "reasons": strings })),
        "stale": ["string", "null"], "replicas": "integer", "consistency": "string", "on_loss": "string",
        "durability?": object(json!({ "summary": "string", "missing": strings })),
        "capacity?": object(json!({
            "used_bytes": "integer", "capacity_bytes": "integer", "quota_bytes": "integer",
            "quota_set_by": ["string", "null"], "fullest_partition": ["integer", "null"],
            "fullest_partition_bytes": "integer", "partial": "boolean",
        })),
        "default_ttl": ["number", "null"], "sliding": "boolean",
        "alerts": objects(json!({
            "name": "string", "node": ["string", "null"], "detail": "string", "hint": "string",
            "raised_seconds_ago": "integer",
        })),
        "nodes": objects(json!({
            "node": "string", "state": "string", "zone": ["string", "null"], "weight": "integer",
            "http": ["string", "null"], "version": "string", "owned": "integer", "coordinator": "boolean",
            "cordoned": "boolean", "suspended": "boolean", "load": ["object", "null"],
            "activity": { "anyOf": [activity, { "type": "null" }] },
        })),
        "hot_keys": objects(json!({ "key": "string", "truncated": "boolean", "per_second": "integer", "node": "string" })),
        "partitions": objects(json!({
            "partition": "integer", "owner": ["string", "null"], "epoch": "integer", "served": "boolean",
            "in_sync": strings, "under_replicated?": "boolean", "moving_to?": "string", "waits?": "object",
        })),
    }))
}

pub(super) fn history() -> Value {
    object(json!({ "samples": objects(json!({
        "seconds_ago": "number", "requests_per_second": "number", "failures_per_second": "number",
        "mean_latency_seconds": ["number", "null"], "p99_latency_seconds": ["number", "null"],
        "hit_ratio": ["number", "null"], "entry_bytes": "integer", "resident_bytes": ["integer", "null"],
        "lag": ["integer", "null"],
    })) }))
}
