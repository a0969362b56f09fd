//! The records of a stateful ring: a key's state and timer, an unpublished message, or a partition's stream position.

use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::fields::{
    Encoding, parse_object, present, read_bytes, read_time, write_bytes, write_json, write_json_text, write_time,
};
use super::framing::RingKind;
use super::reader::Record;
use crate::cache::{MAX_VALUE_BYTES, check_key};
use crate::consumer::StreamOrigin;
use crate::state::{KeyItem, OutgoingMessage, SourcePosition};
use crate::types::RequestId;

/// Appends the item's line. Its timer counts from `now`.
pub(in crate::cli::backup) fn write_item(out: &mut Vec<u8>, key: &str, item: &KeyItem, now: SystemTime) {
    out.extend_from_slice(br#"{"key":"#);
    write_json(out, key);

    match item {
        KeyItem::Entry { state, timer, timer_id } => {
            if let Some(state) = state {
                out.extend_from_slice(br#","state":"#);
                write_json_text(out, state.as_bytes());
            }

            if let Some(delay) = timer {
                out.extend_from_slice(br#","timer_at":"#);
                write_time(out, now + *delay);
            }

            if let Some(id) = timer_id {
                out.extend_from_slice(br#","timer_id":"#);
                write_json(out, &id.to_string());
            }
        }
        KeyItem::Message { id, content } => {
            out.extend_from_slice(br#","message":{"id":"#);
            write_json(out, id);

            out.extend_from_slice(br#","subject":"#);
            write_json(out, &content.subject);

            out.extend_from_slice(br#","headers":"#);
            write_json(out, &content.headers);

            out.extend_from_slice(br#","body":"#);
            write_bytes(out, &content.body);
            out.push(b'}');
        }
    }

    out.extend_from_slice(b"}\n");
}

pub(in crate::cli::backup) fn write_position(
    out: &mut Vec<u8>,
    position: &SourcePosition,
    origin: Option<&StreamOrigin>,
) {
    out.extend_from_slice(br#"{"stream_position":"#);
    write_json(out, position);

    if let Some(origin) = origin {
        out.extend_from_slice(br#","origin":"#);
        write_json(out, origin);
    }

    out.extend_from_slice(b"}\n");
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StateFields<'a> {
    key: Option<String>,
    #[serde(default, borrow, deserialize_with = "present")]
    state: Option<&'a RawValue>,
    encoding: Option<Encoding>,
    timer_at: Option<String>,
    timer_id: Option<String>,
    #[serde(borrow)]
    message: Option<MessageFields<'a>>,
    stream_position: Option<SourcePosition>,
    origin: Option<StreamOrigin>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MessageFields<'a> {
    id: Option<String>,
    subject: String,
    #[serde(default)]
    headers: Vec<(String, String)>,
    #[serde(borrow)]
    body: &'a RawValue,
    encoding: Option<Encoding>,
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::cli::backup) enum StateRecord {
    Entry { key: Bytes, state: Option<Arc<str>>, timer_at: Option<SystemTime>, timer_id: Option<RequestId> },
    Message { key: Bytes, id: Option<String>, content: OutgoingMessage },
    Position { position: SourcePosition, origin: Option<StreamOrigin> },
}

impl StateRecord {
    /// The key and its item, with a timer that counts from `now`. `None` for a position.
    pub(in crate::cli::backup) fn to_item(&self, now: SystemTime) -> Option<(Bytes, KeyItem)> {
        match self {
            Self::Entry { key, state, timer_at, timer_id } => {
                let timer = timer_at.map(|time| time.duration_since(now).unwrap_or_default());
                Some((key.clone(), KeyItem::Entry { state: state.clone(), timer, timer_id: *timer_id }))
            }
            Self::Message { key, id, content } => {
                Some((key.clone(), KeyItem::Message { id: id.clone(), content: content.clone() }))
            }
            Self::Position { .. } => None,
        }
    }
}

impl Record for StateRecord {
    const KIND: RingKind = RingKind::State;

    fn parse(line: &str, now: SystemTime) -> Result<Self, String> {
        let StateFields { key, state, encoding, timer_at, timer_id, message, stream_position, origin } =
            parse_object(line)?;
        let has_entry = state.is_some() || timer_at.is_some();

        match (key, message, stream_position) {
            (Some(key), None, None) if has_entry => Ok(Self::Entry {
                key: read_key(key)?,
                state: state.map(|raw| read_state(raw, encoding)).transpose()?,
                timer_at: timer_at.map(|time| read_time("timer_at", &time, now)).transpose()?,
                timer_id: timer_id.as_deref().map(read_timer_id).transpose()?,
            }),
            (Some(key), Some(MessageFields { id, subject, headers, body, encoding }), None) if !has_entry => {
                let body = read_bytes("body", body, encoding)?.into();
                Ok(Self::Message { key: read_key(key)?, id, content: OutgoingMessage { subject, headers, body } })
            }
            (None, None, Some(position)) if !has_entry => match position.partition.get() < position.partitions.get() {
                true => Ok(Self::Position { position, origin }),
                false => Err("field \"partition\" must be less than \"partitions\"".to_owned()),
            },
            _ => {
                Err("expected \"key\" with \"state\" or \"timer_at\", \"key\" with \"message\", or \"stream_position\""
                    .to_owned())
            }
        }
    }

    fn key(&self) -> Option<&[u8]> {
        match self {
            Self::Entry { key, .. } | Self::Message { key, .. } => Some(key),
            Self::Position { .. } => None,
        }
    }

    fn value_bytes(&self) -> usize {
        match self {
            Self::Entry { state, .. } => state.as_deref().map_or(0, str::len),
            Self::Message { content, .. } => content.body.len(),
            Self::Position { .. } => 0,
        }
    }
}

fn read_key(key: String) -> Result<Bytes, String> {
    check_key(key.as_bytes()).map_err(|error| error.message)?;
    Ok(key.into())
}

fn read_timer_id(text: &str) -> Result<RequestId, String> {
    let number = u128::from_str_radix(text, 16).map_err(|_| "field \"timer_id\": expected 32 hexadecimal digits")?;
    Ok(RequestId::from_u128(number))
}

fn read_state(raw: &RawValue, encoding: Option<Encoding>) -> Result<Arc<str>, String> {
    let state: Arc<str> = match encoding {
        None => raw.get().into(),
        Some(_) => {
            let text = String::from_utf8(read_bytes("state", raw, encoding)?).ok();
            let json = text.filter(|text| serde_json::from_str::<&RawValue>(text).is_ok());

            json.ok_or("field \"state\" does not decode to JSON")?.into()
        }
    };

    if state.len() > MAX_VALUE_BYTES {
        return Err(format!("field \"state\": {} bytes is over the limit of {MAX_VALUE_BYTES} bytes", state.len()));
    }

    Ok(state)
}
