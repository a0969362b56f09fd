//! Parses the NATS server protocol, and encodes publishes. Received subjects and headers are kept as raw bytes, without
//! validation.

use core::fmt::NumBuffer;
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::types::unescape_bytes;

/// Longer than any valid protocol line.
const LINE_BYTES_MAX: usize = 1024 * 1024;
/// Upper bound on any server's `max_payload`.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;
const LINE_END: &[u8] = b"\r\n";
/// `HMSG`, subject, subscription ID, reply subject and two sizes.
const WORDS_MAX: usize = 6;
/// The default `max_control_line`. Servers do not announce theirs, and close a connection that exceeds it.
const CONTROL_LINE_BYTES_MAX: usize = 4096;
/// Upper bound on the rest of a publish's control line: two sizes of up to eight digits, and separators.
const CONTROL_LINE_OVERHEAD_BYTES: usize = 20;

/// A protocol operation sent by the server.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::connect) enum ServerOp {
    /// Server information, as JSON.
    Info(Bytes),
    Ping,
    Pong,
    Ok,
    /// The text of an `-ERR`.
    Error(String),
    /// A message for the subscription with this ID.
    Message(u64, RawMessage),
}

/// A received message. The subject, reply subject and headers may contain any bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RawMessage {
    pub(crate) subject: Bytes,
    pub(crate) reply: Option<Bytes>,
    /// The whole header block, including its version line. Empty if there are no headers.
    pub(crate) headers: Bytes,
    pub(crate) payload: Bytes,
}

/// Why the server rejected or removed a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::connect) enum SubscriptionError<'a> {
    /// The user may not subscribe to this subject.
    Denied(&'a str),
    /// The connection has reached `max_subscriptions`. The error does not name the subscription.
    TooMany,
}

impl<'a> SubscriptionError<'a> {
    /// Parses the text of an `-ERR`. Returns `None` for other errors.
    pub(in crate::connect) fn parse(error: &'a str) -> Option<Self> {
        match error.split_once("Permissions Violation for Subscription to \"") {
            Some((_, rest)) => rest.split_once('"').map(|(subject, _)| Self::Denied(subject)),
            None => error.to_lowercase().ends_with("maximum subscriptions exceeded").then_some(Self::TooMany),
        }
    }
}

/// The subject that an `-ERR` names, if it rejects a publish.
pub(in crate::connect) fn denied_publish(error: &str) -> Option<&str> {
    let (_, rest) = error.split_once("Permissions Violation for Publish to \"")?;
    rest.split_once('"').map(|(subject, _)| subject)
}

/// Consumes the next operation from `buffer`. Returns `None` if it is incomplete.
///
/// # Errors
/// Fails on a protocol violation, after which the connection is unusable.
pub(in crate::connect) fn next(buffer: &mut BytesMut) -> Result<Option<ServerOp>, String> {
    let Some(line_end) = find_line_end(buffer) else {
        return if buffer.len() > LINE_BYTES_MAX { Err("protocol line is too long".to_owned()) } else { Ok(None) };
    };

    let with_headers = buffer.starts_with(b"HMSG ");
    if with_headers || buffer.starts_with(b"MSG ") {
        return parse_message(buffer, line_end, with_headers);
    }

    let line = buffer.split_to(line_end + LINE_END.len()).freeze().slice(..line_end);
    let word = line.split(|byte| *byte == b' ').next().unwrap_or_default();
    let rest = line.slice((word.len() + 1).min(line_end)..);

    Ok(Some(match word {
        b"INFO" => ServerOp::Info(rest),
        b"PING" => ServerOp::Ping,
        b"PONG" => ServerOp::Pong,
        b"+OK" => ServerOp::Ok,
        b"-ERR" => ServerOp::Error(String::from_utf8_lossy(&rest).trim_matches(['\'', ' ']).to_owned()),
        _ => return Err(format!("unknown NATS protocol operation '{}'", word.escape_ascii())),
    }))
}

/// The position of the first `LINE_END`. Preparing a substring search would cost more than searching a typical line.
fn find_line_end(bytes: &[u8]) -> Option<usize> {
    memchr::memchr_iter(b'\r', bytes).find(|position| bytes[*position..].starts_with(LINE_END))
}

/// The parsed control line of a message.
struct MessageLine {
    subject: Range<usize>,
    subscription: u64,
    reply: Option<Range<usize>>,
    header_bytes: usize,
    /// Combined length of headers and payload.
    total_bytes: usize,
}

impl MessageLine {
    /// `MSG <subject> <sid> [reply] <bytes>`, or `HMSG <subject> <sid> [reply] <header bytes> <total bytes>`.
    fn parse(line: &[u8], with_headers: bool) -> Option<Self> {
        let (words, count) = split_words(line)?;
        let number = |word: &Range<usize>| std::str::from_utf8(&line[word.clone()]).ok()?.parse::<u64>().ok();
        let size = |word: &Range<usize>| usize::try_from(number(word)?).ok().filter(|n| *n <= MESSAGE_BYTES_MAX);
        let size_words = if with_headers { 2 } else { 1 };

        // Three words precede the optional reply subject: the operation, the subject and the subscription ID.
        let reply = match count.checked_sub(3 + size_words)? {
            0 => None,
            1 => Some(words[3].clone()),
            _ => return None,
        };

        let head = Self {
            subject: words[1].clone(),
            subscription: number(&words[2])?,
            reply,
            header_bytes: if with_headers { size(&words[count - 2])? } else { 0 },
            total_bytes: size(&words[count - 1])?,
        };

        (head.header_bytes <= head.total_bytes).then_some(head)
    }
}

/// Returns the ranges of a line's words and their count, or `None` if there are too many.
fn split_words(line: &[u8]) -> Option<([Range<usize>; WORDS_MAX], usize)> {
    let mut words = [const { 0..0 }; WORDS_MAX];
    let mut count = 0;
    let mut offset = 0;

    for end in memchr::memchr2_iter(b' ', b'\t', line).chain([line.len()]) {
        if end > offset {
            *words.get_mut(count)? = offset..end;
            count += 1;
        }

        offset = end + 1;
    }

    Some((words, count))
}

fn parse_message(buffer: &mut BytesMut, line_end: usize, with_headers: bool) -> Result<Option<ServerOp>, String> {
    let Some(head) = MessageLine::parse(&buffer[..line_end], with_headers) else {
        return Err(format!("cannot parse protocol line '{}'", buffer[..line_end].escape_ascii()));
    };

    let start = line_end + LINE_END.len();
    let frame_bytes = start + head.total_bytes + LINE_END.len();
    if buffer.len() < frame_bytes {
        // Reserve the whole message at once, to avoid repeated reallocation.
        buffer.reserve(frame_bytes - buffer.len());
        return Ok(None);
    }

    let frame = buffer.split_to(frame_bytes).freeze();
    let payload_start = start + head.header_bytes;
    let message = RawMessage {
        subject: frame.slice(head.subject),
        reply: head.reply.map(|reply| frame.slice(reply)),
        headers: frame.slice(start..payload_start),
        payload: frame.slice(payload_start..start + head.total_bytes),
    };

    Ok(Some(ServerOp::Message(head.subscription, message)))
}

/// Whether a server accepts a publish with these subjects. Any client can choose a reply subject that fits in its own
/// request, but not in the response or the forwarded request.
pub(in crate::connect) fn fits_control_line(subject: &str, reply: Option<&str>) -> bool {
    subject.len() + reply.map_or(0, str::len) + CONTROL_LINE_OVERHEAD_BYTES <= CONTROL_LINE_BYTES_MAX
}

/// Encodes everything before the payload of a `PUB` or `HPUB`. Returns `None` if the subject or a header would break
/// the framing.
pub(in crate::connect) fn encode_publish_head(
    subject: &str,
    headers: &[(String, String)],
    payload_bytes: usize,
) -> Option<String> {
    encode_request_head(subject, None, headers, payload_bytes)
}

/// Like `encode_publish_head`, with a reply subject that this process has generated.
pub(super) fn encode_request_head(
    subject: &str,
    reply: Option<&str>,
    headers: &[(String, String)],
    payload_bytes: usize,
) -> Option<String> {
    let has_line_break = |text: &str| text.contains(['\r', '\n']);

    if subject.is_empty()
        || !fits_control_line(subject, reply)
        || subject.contains(char::is_whitespace)
        || headers.iter().any(|(name, value)| has_line_break(name) || has_line_break(value))
    {
        return None;
    }

    let space = if reply.is_some() { " " } else { "" };
    let reply = reply.unwrap_or_default();

    if headers.is_empty() {
        let mut digits = NumBuffer::new();
        return Some(["PUB ", subject, space, reply, " ", payload_bytes.format_into(&mut digits), "\r\n"].concat());
    }

    let block = header_block(headers);
    Some(format!("HPUB {subject}{space}{reply} {} {}\r\n{block}", block.len(), block.len() + payload_bytes))
}

/// Like `encode_request_head`, for a subject and headers that a stream has delivered. Restores their escaped bytes, and
/// accepts whatever the server does. Also returns `None` if the message would exceed `max_payload`.
pub(in crate::connect) fn encode_verbatim_head(
    subject: &str,
    reply: &str,
    headers: &[(String, String)],
    payload_bytes: usize,
    max_payload: usize,
) -> Option<Vec<u8>> {
    let subject = unescape_bytes(subject);
    let block = header_block(headers);
    let block = unescape_bytes(&block);
    let total_bytes = block.len() + payload_bytes;

    let fits = subject.len() + reply.len() + CONTROL_LINE_OVERHEAD_BYTES <= CONTROL_LINE_BYTES_MAX
        && total_bytes <= max_payload;
    let is_one_word = !subject.is_empty() && !subject.iter().any(u8::is_ascii_whitespace);
    let has_line_feed = headers.iter().any(|(name, value)| name.contains('\n') || value.contains('\n'));

    if !fits || !is_one_word || has_line_feed {
        return None;
    }

    let line_end = format!(" {reply} {} {total_bytes}\r\n", block.len());
    Some([&b"HPUB "[..], &subject[..], line_end.as_bytes(), &block[..]].concat())
}

fn header_block(headers: &[(String, String)]) -> String {
    let lines = headers.iter().flat_map(|(name, value)| [name, ": ", value, "\r\n"]);

    ["NATS/1.0\r\n"].into_iter().chain(lines).chain(["\r\n"]).collect()
}

/// Whether a server's error reports the connection limit of the server or of the account.
pub(in crate::connect) fn is_connection_limit(error: &str) -> bool {
    let error = error.to_lowercase();
    error.contains("maximum") && error.contains("connections exceeded")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Parses input that arrives in these pieces.
    fn parse_pieces(pieces: &[&[u8]]) -> Result<Vec<ServerOp>, String> {
        let mut buffer = BytesMut::new();
        let mut ops = Vec::new();
        for piece in pieces {
            buffer.extend_from_slice(piece);

            while let Some(next) = next(&mut buffer)? {
                ops.push(next);
            }
        }

        Ok(ops)
    }

    /// Encodes a message as a server would.
    fn encode_message(subscription: u64, message: &RawMessage) -> Vec<u8> {
        let RawMessage { subject, reply, headers, payload } = message;
        let mut line = if headers.is_empty() { b"MSG ".to_vec() } else { b"HMSG ".to_vec() };
        line.extend_from_slice(subject);
        line.extend(format!(" {subscription} ").into_bytes());
        line.extend(reply.iter().flat_map(|reply| [&reply[..], b" "].concat()));

        if !headers.is_empty() {
            line.extend(format!("{} ", headers.len()).into_bytes());
        }

        line.extend(format!("{}\r\n", headers.len() + payload.len()).into_bytes());
        [&line, &headers[..], payload, LINE_END].concat()
    }

    #[test]
    fn server_operations_are_parsed_in_order() {
        let ops = parse_pieces(&[b"INFO {\"a\": 1}\r\nPING\r\n+OK\r\nPONG\r\n-ERR 'Slow Consumer'\r\nPI"]).unwrap();
        let info = ServerOp::Info(Bytes::from_static(b"{\"a\": 1}"));
        let error = ServerOp::Error("Slow Consumer".to_owned());
        assert_eq!(ops, [info, ServerOp::Ping, ServerOp::Ok, ServerOp::Pong, error]);
    }

    #[test]
    fn invalid_and_oversized_input_is_rejected() {
        for garbage in
            ["HTTP/1.1 400 Bad Request\r\n", "MSG a 1\r\n", "MSG a x 1\r\n", "MSG a 1 r s 1\r\n", "MSG a 1 -1\r\n"]
        {
            assert!(parse_pieces(&[garbage.as_bytes()]).is_err(), "{garbage}");
        }

        assert!(parse_pieces(&[b"MSG a 1 99999999999\r\n"]).is_err());
        assert!(parse_pieces(&[b"HMSG a 1 3 2\r\nab\r\n"]).is_err(), "more headers than message");
        assert!(parse_pieces(&[&vec![b'a'; LINE_BYTES_MAX + 1]]).is_err());
    }

    fn word() -> impl Strategy<Value = Bytes> {
        let byte = any::<u8>().prop_filter("ends a word", |byte| !b" \t\r\n".contains(byte));
        prop::collection::vec(byte, 1..12).prop_map(Bytes::from)
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn messages_arrive_as_they_were_sent_whatever_is_in_them_and_however_they_are_cut(
            sent in prop::collection::vec((any::<u64>(), word(), prop::option::of(word()), bytes(), bytes()), 1..5),
            cuts in prop::collection::vec(any::<prop::sample::Index>(), 0..6),
        ) {
            let messages: Vec<(u64, RawMessage)> = sent
                .into_iter()
                .map(|(number, subject, reply, headers, payload)| (number, RawMessage { subject, reply, headers, payload }))
                .collect();
            let all: Vec<u8> = messages.iter().flat_map(|(number, message)| encode_message(*number, message)).collect();
            let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(all.len())).chain([0, all.len()]).collect();
            cuts.sort_unstable();
            let pieces: Vec<&[u8]> = cuts.windows(2).map(|cut| &all[cut[0]..cut[1]]).collect();
            let expected: Vec<ServerOp> =
                messages.into_iter().map(|(number, message)| ServerOp::Message(number, message)).collect();
            prop_assert_eq!(parse_pieces(&pieces), Ok(expected));
        }

        #[test]
        fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..200), word in 0..3_usize) {
            let prefix: &[u8] = [&b"MSG "[..], b"HMSG ", b""][word];
            let _ = parse_pieces(&[prefix, &bytes, LINE_END]);
        }
    }
}
