//! Encodes the outcomes of a watched read as server-sent events. Unlike axum's `Event`, the result can be shared by
//! all of a key's watchers.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;

use crate::rpc::server::error_body;
use crate::service::ServiceError;
use crate::state::{ReplyEvent, SharedEvent};

/// Starts the first event, or a keep-alive. A browser then reconnects after a second, and identifies itself as
/// reconnecting by sending the ID.
pub(in crate::http) const PREAMBLE: Bytes = Bytes::from_static(b"retry: 1000\nid: 1\n");
/// Without an empty line, which some clients would report as an event.
pub(in crate::http) const KEEP_ALIVE: Bytes = Bytes::from_static(b":\n");

pub(in crate::http) fn encode(shared: &SharedEvent) -> Bytes {
    let json_of = |error: &ServiceError| error_body(&error.code, &error.message);

    match &shared.event {
        ReplyEvent::Reply(reply) if survives_as_text(reply) => event("", reply),
        ReplyEvent::Reply(reply) => event("event: base64\n", BASE64.encode(reply).as_bytes()),
        ReplyEvent::Rejected(error) => {
            let body = shared.rejection_body.clone().unwrap_or_else(|| json_of(error));
            event("event: rejected\n", &body)
        }
        ReplyEvent::Failed(error) => event("event: failed\n", &json_of(error)),
    }
}

/// Clients decode UTF-8, and turn every line break into a line feed. That does not change the value of JSON.
fn survives_as_text(reply: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(reply) else { return false };

    !text.contains('\r') || serde_json::from_slice::<serde::de::IgnoredAny>(reply).is_ok()
}

fn event(name_line: &str, data: &[u8]) -> Bytes {
    let data = String::from_utf8_lossy(data).replace("\r\n", "\n");
    let mut event = name_line.to_owned();

    for line in data.split(['\n', '\r']) {
        event.extend(["data: ", line, "\n"]);
    }

    event.push('\n');
    event.into_bytes().into_boxed_slice().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_reply_is_changed_or_adds_a_field() {
        for (reply, expected) in [
            (&b""[..], "data: \n\n"),
            (b" a\n\nevent: b\n", "data:  a\ndata: \ndata: event: b\ndata: \n\n"),
            (b"[1,\r\n2,\r3]", "data: [1,\ndata: 2,\ndata: 3]\n\n"),
            (b"a\rb", "event: base64\ndata: YQ1i\n\n"),
            (b"\xff", "event: base64\ndata: /w==\n\n"),
        ] {
            assert_eq!(encode(&ReplyEvent::Reply(reply.into()).into()), expected);
        }
    }
}
