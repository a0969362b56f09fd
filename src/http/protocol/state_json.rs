//! The JSON form of a stateful ring's keys, which HTTP and the command line share.

use std::time::Duration;

use serde_json::{Value, json};

use crate::state::{KeyState, KeySummary};

fn seconds(timer: Option<Duration>) -> Value {
    json!(timer.map(|remaining| remaining.as_millis() as f64 / 1000.0))
}

pub(crate) fn summary(summary: &KeySummary) -> Value {
    json!({ "key": summary.key, "state_bytes": summary.state_bytes, "timer": seconds(summary.timer) })
}

/// The state is inserted as text, so that its numbers are not rounded. The web UI relies on it being the last field.
pub(crate) fn key_state(key: &str, found: &KeyState) -> String {
    let key = Value::from(key);
    let timer = seconds(found.timer);
    let pending_messages = found.pending_messages;
    let state = found.state.as_deref().unwrap_or("null");

    format!(r#"{{"key":{key},"timer":{timer},"pending_messages":{pending_messages},"state":{state}}}"#)
}
