//! The native encoding of commands and responses: one format byte, then a postcard-encoded enum.
//!
//! The key is not included. It travels beside the payload, because requests are routed by it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::{CacheResponse, Command};
use crate::cache::model::limits::bad_request;
use crate::service::ServiceError;
use crate::types::{BinaryError, Consistency, ErrorCode, append_binary};

/// The format of responses, and of requests without a consistency level. Readers reject unknown formats.
const FORMAT: u8 = 1;
/// The format of requests with a consistency level: one byte for the level, then the same body as [`FORMAT`].
const FORMAT_WITH_CONSISTENCY: u8 = 2;
/// Precedes an `append` or `merge` that has tags. No variant of [`Command`] may have this index.
const ADDS_TAGS: u8 = 127;
/// Precedes an `incr` whose response must have the TTL. No variant of [`Command`] may have this index either.
const WANTS_TTL: u8 = 126;

/// Encodes a [`Command`] and its optional consistency level.
pub(in crate::cache) fn encode_command(
    command: &Command<'_>,
    consistency: Option<Consistency>,
    size_hint: usize,
) -> Result<Bytes, ServiceError> {
    let mut out = Vec::new();
    append_command(&mut out, command, consistency, size_hint).map(|()| out.into())
}

/// Like `encode_command`, but appends the command to `out`.
pub(in crate::cache) fn append_command(
    out: &mut Vec<u8>,
    command: &Command<'_>,
    consistency: Option<Consistency>,
    size_hint: usize,
) -> Result<(), ServiceError> {
    let prefix: &[u8] = match (consistency, command.adds_tags()) {
        (None, false) => &[FORMAT],
        (None, true) => &[FORMAT, ADDS_TAGS],
        (Some(level), false) => &[FORMAT_WITH_CONSISTENCY, level as u8],
        (Some(level), true) => &[FORMAT_WITH_CONSISTENCY, level as u8, ADDS_TAGS],
    };

    append(out, prefix, command, size_hint)
}

/// Decodes a [`Command`] and its optional consistency level. The command borrows from `payload`.
pub(in crate::cache) fn decode_command(payload: &[u8]) -> Result<(Option<Consistency>, Command<'_>), ServiceError> {
    let level = match payload {
        [FORMAT_WITH_CONSISTENCY, level, ..] => level,
        [FORMAT, ..] => return Ok((None, decode_body(body(payload))?)),
        _ => return Ok((None, decode(payload)?)),
    };

    let level = Consistency::ALL.get(usize::from(*level));
    let level = level.ok_or_else(|| bad_request("cache message: unknown consistency level"))?;
    Ok((Some(*level), decode_body(body(payload))?))
}

/// The encoded command, without its prefix. It is the same whichever release sent the command.
pub(in crate::cache) fn body(payload: &[u8]) -> &[u8] {
    match split_prefix(payload).1 {
        [ADDS_TAGS | WANTS_TTL, body @ ..] | body => body,
    }
}

/// Marks an encoded `incr`, so that its response reports the entry's TTL.
pub(in crate::cache) fn ask_for_ttl(payload: &[u8]) -> Bytes {
    let (prefix, body) = split_prefix(payload);
    [prefix, &[WANTS_TTL], body].concat().into()
}

/// Whether the request has the mark of `ask_for_ttl`.
pub(in crate::cache) fn wants_ttl(payload: &[u8]) -> bool {
    split_prefix(payload).1.starts_with(&[WANTS_TTL])
}

/// Splits a request after its format and consistency level.
fn split_prefix(payload: &[u8]) -> (&[u8], &[u8]) {
    let prefix_len = if payload.starts_with(&[FORMAT_WITH_CONSISTENCY]) { 2 } else { 1 };
    payload.split_at(prefix_len.min(payload.len()))
}

/// Encodes a [`Command`] or a response.
pub(in crate::cache) fn encode<T: Serialize>(message: &T, size_hint: usize) -> Result<Bytes, ServiceError> {
    let mut out = Vec::new();
    append(&mut out, &[FORMAT], message, size_hint).map(|()| out.into())
}

/// Encodes a response. It has an entry's tags or a sum's TTL only if the request has asked for them.
pub(in crate::cache) fn encode_response(
    command: &Command<'_>,
    wants_ttl: bool,
    response: &CacheResponse<'_>,
) -> Result<Bytes, ServiceError> {
    let mut out = Vec::new();
    append_response(&mut out, command, wants_ttl, response).map(|()| out.into())
}

/// Like `encode_response`, but appends the response to `out`.
pub(in crate::cache) fn append_response(
    out: &mut Vec<u8>,
    command: &Command<'_>,
    wants_ttl: bool,
    response: &CacheResponse<'_>,
) -> Result<(), ServiceError> {
    match wants_ttl || matches!(command, Command::InspectWithTags) {
        true => append(out, &[FORMAT], response, 0),
        false => append(out, &[FORMAT], &*response.without_tags(), response.value_len()),
    }
}

#[inline]
fn append<T: Serialize>(out: &mut Vec<u8>, prefix: &[u8], message: &T, size_hint: usize) -> Result<(), ServiceError> {
    // `size_hint` is the length of the message's value. The extra bytes are for its other fields.
    out.reserve_exact(size_hint + 64);
    out.extend_from_slice(prefix);
    append_binary(out, message)
        .map_err(|e| ServiceError::new(ErrorCode::Internal, format!("cannot encode a cache message: {e}")))
}

/// Decodes a [`Command`] or a response, borrowing from `payload`.
pub(in crate::cache) fn decode<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> Result<T, ServiceError> {
    let (format, body) = payload.split_first().ok_or_else(|| bad_request("cache message is empty"))?;
    if *format != FORMAT {
        let supported = format!("{FORMAT} and, for requests, {FORMAT_WITH_CONSISTENCY}");
        return Err(bad_request(format!("cache message: unsupported format {format}; supported: {supported}")));
    }

    decode_body(body)
}

fn decode_body<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, ServiceError> {
    let (message, trailing) = postcard::take_from_bytes(body)
        .map_err(BinaryError::from)
        .map_err(|e| bad_request(format!("cache message of format {FORMAT}: unknown operation or malformed: {e}")))?;
    if !trailing.is_empty() {
        return Err(bad_request(format!(
            "cache message of format {FORMAT}: {} unexpected trailing bytes",
            trailing.len()
        )));
    }

    Ok(message)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::cache::model::condition::{Condition, Matching};
    use crate::cache::protocol::command::{CacheResponse, FoundEntry};
    use crate::types::{Epoch, Version};

    #[test]
    fn messages_are_read_back_as_they_were_written() {
        let version = Version { epoch: Epoch::new(7), sequence: 12 };
        let condition =
            Condition { if_match: Some(Matching::OneOf(vec![version])), if_none_match: Some(Matching::Any) };
        let set = Command::Set { value: b"\"Alice\"", content_type: b"text/html", ttl_ms: Some(1500), condition };
        let bytes = encode(&set, 7).unwrap();
        assert_eq!(decode::<Command<'_>>(&bytes).unwrap(), set);

        let got = CacheResponse::Got(Some(FoundEntry {
            value: b"1",
            content_type: b"",
            version,
            age_ms: 7,
            remaining_ttl_ms: None,
        }));

        let bytes = encode(&got, 1).unwrap();
        assert_eq!(decode::<CacheResponse<'_>>(&bytes).unwrap(), got);
    }

    #[test]
    fn the_mark_of_a_command_that_adds_tags_does_not_change_the_request() {
        let tags = crate::cache::model::tags::suffix(["a"]).unwrap();
        for command in [
            Command::Append { value: b"[]", content_type: &tags, ttl_ms: None, condition: Condition::NONE },
            Command::Merge { value: b"{}", content_type: &tags, ttl_ms: None, condition: Condition::NONE },
        ] {
            let unmarked = encode(&command, 0).unwrap();
            assert_eq!(decode_command(&unmarked).unwrap(), (None, command.clone()));

            for (level, prefix_len) in [(None, 1), (Some(Consistency::Quorum), 2)] {
                let payload = encode_command(&command, level, 0).unwrap();
                assert_eq!(payload[prefix_len], 127);

                assert_eq!(decode_command(&payload).unwrap(), (level, command.clone()));
                assert_eq!(body(&payload), body(&unmarked));
            }
        }
    }

    #[test]
    fn asking_for_the_ttl_does_not_change_the_request() {
        let command = Command::Add { by: 1.into(), ttl_ms: None, new_ttl_ms: Some(5) };
        for level in [None, Some(Consistency::Quorum)] {
            let plain = encode_command(&command, level, 0).unwrap();
            let marked = ask_for_ttl(&plain);
            assert!(wants_ttl(&marked) && !wants_ttl(&plain));
            assert_eq!((decode_command(&marked).unwrap(), body(&marked)), ((level, command.clone()), body(&plain)));
        }
    }

    #[test]
    fn unknown_truncated_and_padded_messages_are_rejected() {
        let set = Command::Set { value: b"12", content_type: b"", ttl_ms: None, condition: Condition::NONE };
        let set = encode(&set, 2).unwrap();
        let mut padded = set.to_vec();

        padded.push(0);
        let cases: [(&[u8], &str); 5] = [
            (b"", "empty"),
            (&[9, 0], "format 9"),
            (&[FORMAT, 200], "unknown operation"),
            (&set[..4], "malformed"),
            (&padded, "trailing bytes"),
        ];

        for (payload, fragment) in cases {
            let error = decode::<Command<'_>>(payload).unwrap_err();
            assert_eq!(error.code, "bad_request");
            assert!(error.message.contains(fragment), "{error}");
        }
    }
}
