//! Encodes the outcomes of a watched read as server-sent events. Unlike axum's `Event`, the result can be shared by
//! all of a key's watchers.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD as BASE64, URL_SAFE_NO_PAD as BASE64_URL};
use bytes::Bytes;

use crate::rpc::server::error_body;
use crate::service::ServiceError;
use crate::state::{Cursor, ReplyEvent, SharedEvent};

const CURSOR_ID_PREFIX: &str = "c";
/// Without an empty line, which some clients would report as an event.
pub(super) const KEEP_ALIVE: Bytes = Bytes::from_static(b":\n");

/// Starts the first event, or a keep-alive. A browser then reconnects after a second, and identifies itself as
/// reconnecting by sending the ID.
pub(super) fn preamble(cursor: Option<&Cursor>) -> Bytes {
    let id_line = cursor.map_or_else(|| "id: 1\n".to_owned(), id_line);

    format!("retry: 1000\n{id_line}").into()
}

fn id_line(cursor: &Cursor) -> String {
    format!("id: {CURSOR_ID_PREFIX}{}\n", BASE64_URL.encode(cursor.as_str()))
}

/// `None` for the ID of a watch without a cursor, or any other.
pub(super) fn cursor_in_id(id: &[u8]) -> Option<Cursor> {
    let encoded = str::from_utf8(id).ok()?.strip_prefix(CURSOR_ID_PREFIX)?;

    Cursor::parse(&BASE64_URL.decode(encoded.trim_end_matches('=')).ok()?).ok()
}

pub(super) fn encode(shared: &SharedEvent) -> Bytes {
    let json_of = |error: &ServiceError| error_body(&error.code, &error.message);
    let id_line = shared.continuation.as_ref().map(|next| id_line(&next.cursor)).unwrap_or_default();
    let event = |name_line, data: &[u8]| encode_event(name_line, data, &id_line);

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

/// The ID comes last, because some clients adopt it even if the rest of its event is cut off.
fn encode_event(name_line: &str, data: &[u8], id_line: &str) -> Bytes {
    let data = String::from_utf8_lossy(data).replace("\r\n", "\n");
    let mut event = name_line.to_owned();

    for line in data.split(['\n', '\r']) {
        event.extend(["data: ", line, "\n"]);
    }

    event.extend([id_line, "\n"]);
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
