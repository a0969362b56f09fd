//! Distinguishes a JetStream publish acknowledgement from a node's response.
//!
//! A stream that captures a subject acknowledges every request on it, usually before the intended node responds.

use serde::Deserialize;

/// Upper bound on an acknowledgement's length: a stream name has at most 255 bytes, and an error is one line.
const ACK_MAX_BYTES: usize = 2048;

#[derive(Deserialize)]
struct Acknowledgement {
    stream: String,
    #[serde(rename = "seq")]
    _sequence: u64,
}

/// Returns the stream's name if `response` is a publish acknowledgement, whether positive or negative.
pub(super) fn acknowledging_stream(response: &[u8]) -> Option<String> {
    // Responses between nodes do not start with `{`, and JSON responses to clients have different fields.
    if response.first() != Some(&b'{') || response.len() > ACK_MAX_BYTES {
        return None;
    }

    serde_json::from_slice(response).ok().map(|Acknowledgement { stream, .. }| stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_acknowledgements_yield_a_stream_name() {
        let streams = [
            r#"{"stream":"ORDERS", "seq":17}"#,
            r#"{"stream":"ORDERS","domain":"hub","seq":17,"duplicate":true}"#,
            r#"{"error":{"code":503,"err_code":10077,"description":"maximum bytes exceeded"},"stream":"ORDERS","seq":0}"#,
        ];

        for response in streams {
            assert_eq!(acknowledging_stream(response.as_bytes()).as_deref(), Some("ORDERS"), "{response}");
        }

        for other in
            ["", "{", r#"{"stream":"ORDERS"}"#, r#"{"node":"a","start":3}"#, "\u{1}{\"stream\":\"X\",\"seq\":1}"]
        {
            assert_eq!(acknowledging_stream(other.as_bytes()), None, "{other}");
        }
    }
}
