//! The messages of a modelled stream.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde_json::{Value, json};

#[derive(Clone)]
pub(crate) struct StoredMessage {
    pub(crate) subject: String,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) payload: Bytes,
    pub(crate) time: SystemTime,
}

impl StoredMessage {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    pub(super) fn to_json(&self, sequence: u64) -> Value {
        let lines: String = self.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();

        json!({
            "subject": self.subject,
            "seq": sequence,
            "hdrs": (!lines.is_empty()).then(|| BASE64.encode(format!("NATS/1.0\r\n{lines}\r\n"))),
            "data": BASE64.encode(&self.payload),
            "time": time_text(self.time),
        })
    }
}

#[derive(Clone, Default)]
pub(crate) struct MessageLog {
    pub(crate) messages: BTreeMap<u64, StoredMessage>,
    /// These two outlast their message.
    pub(crate) last_sequence: u64,
    pub(super) last_time: Option<SystemTime>,
}

impl MessageLog {
    pub(super) fn first_sequence(&self) -> u64 {
        self.messages.keys().next().copied().unwrap_or(self.last_sequence + 1)
    }

    /// The sequences of the messages whose subjects match.
    pub(super) fn matching(&self, pattern: &str) -> Vec<u64> {
        let matching = self.messages.iter().filter(|(_, message)| matches(pattern, &message.subject));
        matching.map(|(sequence, _)| *sequence).collect()
    }
}

pub(super) fn time_text(time: SystemTime) -> String {
    humantime::format_rfc3339_nanos(time).to_string()
}

fn matches(pattern: &str, subject: &str) -> bool {
    let mut tokens = subject.split('.');
    let is_match = |expected| tokens.next().is_some_and(|token| ["*", ">", token].contains(&expected));

    pattern.split('.').all(is_match) && (pattern.ends_with('>') || tokens.next().is_none())
}

/// A missing list of patterns matches every subject.
pub(super) fn matches_any(patterns: &Value, subject: &str) -> bool {
    patterns.as_array().is_none_or(|patterns| patterns.iter().any(|each| matches(each.as_str().unwrap(), subject)))
}
