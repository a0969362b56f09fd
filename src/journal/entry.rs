//! An entry of the journal, as readers receive it.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::types::NodeName;

/// One event in the journal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JournalEntry {
    /// The server's timestamp: RFC 3339, in UTC.
    #[serde(default)]
    pub at: String,
    /// The event type, such as `node.failed`.
    #[serde(rename = "type")]
    pub kind: String,
    /// The node that the event is about, or that recorded it.
    pub node: NodeName,
    /// The remaining fields, which depend on the type.
    #[serde(flatten)]
    pub fields: Map<String, Value>,
}

/// RFC 3339, in UTC, to the millisecond.
pub(crate) fn timestamp(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}
