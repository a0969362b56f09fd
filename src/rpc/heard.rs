//! Converts plain clients' raw messages from the listener into `Message`s, flagging malformed subjects and headers.

use std::borrow::Cow;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::Stream;

use super::{Headers, Message, Source, UNREADABLE_HEADER};
use crate::connect::{Arrived, Heard};

/// Prefix of the first line of a header block.
const VERSION: &str = "NATS/1.0";

/// Adapts a listener subscription to the bus's `Source` trait.
pub(super) struct Listening {
    heard: Heard,
}

impl Listening {
    pub(super) fn new(heard: Heard) -> Self {
        Self { heard }
    }
}

impl Source for Listening {
    fn let_go(&mut self, more: u64) {
        self.heard.end_after(more);
    }
}

impl Stream for Listening {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Message>> {
        self.heard.poll_next(cx).map(|arrived| arrived.map(message))
    }
}

/// Decodes a raw message. Invalid text is converted lossily, and the first problem is reported in `UNREADABLE_HEADER`.
fn message(Arrived { subject, reply, headers, payload }: Arrived) -> Message {
    let mut wrong = None;
    let subject = text(&subject, "subject", &mut wrong);
    // A lossily decoded reply subject would reach no client, or the wrong one.
    let reply = reply.and_then(|reply| String::from_utf8(reply.into()).ok());
    let mut headers = read_headers(&headers, &mut wrong);
    headers.extend(wrong.map(|wrong| (UNREADABLE_HEADER.to_owned(), wrong)));
    Message { subject, reply, headers, payload }
}

/// Decodes UTF-8 lossily, recording a problem if the bytes are invalid.
fn text(bytes: &Bytes, what: &str, wrong: &mut Option<String>) -> String {
    let text = String::from_utf8_lossy(bytes);
    if let Cow::Owned(near) = &text {
        wrong.get_or_insert_with(|| format!("the {what} '{}' is not UTF-8", near.escape_debug()));
    }
    text.into_owned()
}

/// Parses a header block, trimming names and values. A line that starts with whitespace continues the previous value.
fn read_headers(block: &Bytes, wrong: &mut Option<String>) -> Headers {
    if block.is_empty() {
        return Headers::new();
    }
    let block = text(block, "header block", wrong);
    let mut headers = Headers::new();
    for line in block.lines().skip_while(|line| line.starts_with(VERSION)).filter(|line| !line.is_empty()) {
        match (line.split_once(':'), headers.last_mut()) {
            (_, Some((_, value))) if line.starts_with(char::is_whitespace) => value.push_str(line.trim_end()),
            (Some((name, value)), _) => headers.push((name.trim().to_owned(), value.trim().to_owned())),
            (None, _) => {
                let line = line.escape_debug();
                wrong.get_or_insert_with(|| format!("the header line '{line}' has no colon: write 'Name: value'"));
            }
        }
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    fn heard(subject: &[u8], headers: &[u8]) -> Message {
        let bytes = Bytes::copy_from_slice;
        let reply = Some(bytes(b"_INBOX.1"));
        message(Arrived { subject: bytes(subject), reply, headers: bytes(headers), payload: bytes(b"\xff") })
    }

    fn header<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
        message.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    #[test]
    fn what_can_be_read_is_as_the_client_sent_it() {
        let message = heard("ring.key.get.Zoë".as_bytes(), b"NATS/1.0\r\nA b:  x: y \r\nEmpty:\r\n go\r\n on\r\n\r\n");
        assert_eq!((message.subject.as_str(), message.reply.as_deref()), ("ring.key.get.Zoë", Some("_INBOX.1")));
        assert_eq!((header(&message, "A b"), header(&message, "Empty")), (Some("x: y"), Some(" go on")));
        assert_eq!((message.headers.len(), &message.payload[..]), (2, &b"\xff"[..]));
        assert!(heard(b"ring.get", b"").headers.is_empty());
    }

    #[test]
    fn what_cannot_be_read_is_named() {
        for (message, told) in [
            (heard(b"ring.key.get.Zo\xeb", b""), "the subject 'ring.key.get.Zo\u{fffd}' is not UTF-8"),
            (heard(b"ring.get", b"NATS/1.0\r\nUser: Zo\xeb\r\n\r\n"), "is not UTF-8"),
            (heard(b"ring.get", b"NATS/1.0\r\nno colon\r\n\r\n"), "the header line 'no colon' has no colon"),
        ] {
            let wrong = header(&message, UNREADABLE_HEADER).unwrap_or_default();
            assert!(wrong.contains(told), "{wrong}");
        }
    }
}
