//! The quota and the memory of a stateful ring, as an operator meets them.

mod rejections;
mod reserve;
mod scaling;
mod status;

use serde_json::json;

use super::fixture::StatefulRing;
use crate::common::http::Answer;

/// Has the scripted worker store a state of this size, by a call at `w1`.
async fn store(ring: &StatefulRing, key: &str, bytes: usize) -> Answer {
    ring.call("w1", "respond", &json!({ "key": key, "text": r#"{"state":"FILLER"}"#, "filler": bytes })).await
}
