//! The records of a stateful ring: a key's state and timers, an unpublished message, a waiting send, a job, or a
//! partition's stream position.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::Deserialize;

use super::fields::{
    Encoding, parse_object, present, read_bytes, read_time, write_bytes, write_json, write_json_text, write_time,
};
use super::framing::RingKind;
use super::reader::Record;
use crate::cache::{MAX_VALUE_BYTES, check_key};
use crate::consumer::StreamOrigin;
use crate::state::{
    DEFAULT_JOB_ATTEMPTS, DEFAULT_JOB_TIMEOUT, FileSummary, JobItem, JobSpec, KeyItem, MessageId, NAMED_TIMERS_MAX,
    OutgoingMessage, SendItem, SourcePosition, TimerUpdate, check_timer_name,
};
use crate::types::{JsonText, RequestId, SharedSort};

const EXPECTED_FIELDS: &str = concat!(
    r#"expected "key" with "state" or "timer_at" or "timers", "key" with "message" or "send" or "job", "#,
    r#"or "stream_position""#
);

/// Appends the item's line. Its timers count from `now`.
pub(in crate::cli::backup) fn write_item(out: &mut Vec<u8>, key: &str, item: &KeyItem, now: SystemTime) {
    out.extend_from_slice(br#"{"key":"#);
    write_json(out, key);

    match item {
        KeyItem::Entry { state, timer, timer_id } => {
            write_state(out, state.as_deref());

            if let Some(delay) = timer {
                out.extend_from_slice(br#","timer_at":"#);
                write_time(out, now + *delay);
            }

            if let Some(id) = timer_id {
                out.extend_from_slice(br#","timer_id":"#);
                write_json(out, &id.to_string());
            }
        }
        KeyItem::TimedEntry { state, timers } => {
            write_state(out, state.as_deref());
            write_timers(out, timers, now);
        }
        KeyItem::Send(send) => write_send(out, send),
        KeyItem::Job(job) => write_job(out, job),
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

fn write_state(out: &mut Vec<u8>, state: Option<&str>) {
    if let Some(state) = state {
        out.extend_from_slice(br#","state":"#);
        write_json_text(out, state.as_bytes());
    }
}

fn write_id(out: &mut Vec<u8>, id: Option<RequestId>) {
    if let Some(id) = id {
        out.extend_from_slice(br#","id":"#);
        write_json(out, &id.to_string());
    }
}

fn write_timers(out: &mut Vec<u8>, timers: &[TimerUpdate], now: SystemTime) {
    out.extend_from_slice(br#","timers":["#);

    for (index, TimerUpdate { name, delay, id }) in timers.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }

        out.extend_from_slice(br#"{"name":"#);
        write_json(out, &name.as_deref());

        out.extend_from_slice(br#","at":"#);
        write_time(out, now + delay.unwrap_or_default());

        write_id(out, *id);
        out.push(b'}');
    }

    out.push(b']');
}

fn write_send(out: &mut Vec<u8>, send: &SendItem) {
    out.extend_from_slice(if send.is_outgoing { br#","send":{"to":"# } else { br#","send":{"from":"# });
    write_json(out, &*send.peer);
    write_id(out, send.id);

    out.extend_from_slice(br#","operation":"#);
    write_json(out, &send.operation);

    out.extend_from_slice(br#","body":"#);
    write_bytes(out, &send.body);
    out.push(b'}');
}

fn write_job(out: &mut Vec<u8>, JobItem { name, id, spec, failures, outcome }: &JobItem) {
    out.extend_from_slice(br#","job":{"name":"#);
    write_json(out, &**name);
    write_id(out, *id);

    out.extend_from_slice(br#","operation":"#);
    write_json(out, &*spec.operation);

    out.extend_from_slice(br#","timeout":"#);
    write_json(out, &spec.timeout.as_secs_f64());

    out.extend_from_slice(br#","attempts":"#);
    write_json(out, &spec.attempts);

    out.extend_from_slice(br#","failures":"#);
    write_json(out, failures);

    out.extend_from_slice(br#","body":"#);
    write_bytes(out, &spec.body);

    match outcome {
        // The result has an object of its own, because it may need another encoding than the body.
        Some(Ok(result)) => {
            out.extend_from_slice(br#","result":{"body":"#);
            write_bytes(out, result);
            out.push(b'}');
        }
        Some(Err(cause)) => {
            out.extend_from_slice(br#","error":"#);
            write_json(out, cause);
        }
        None => {}
    }

    out.push(b'}');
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
    state: Option<JsonText<'a>>,
    encoding: Option<Encoding>,
    timer_at: Option<String>,
    timer_id: Option<String>,
    #[serde(default)]
    timers: Vec<TimerFields>,
    #[serde(borrow)]
    send: Option<ExportedSendFields<'a>>,
    #[serde(borrow)]
    job: Option<ExportedJobFields<'a>>,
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
    body: JsonText<'a>,
    encoding: Option<Encoding>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TimerFields {
    name: Option<String>,
    at: String,
    id: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedSendFields<'a> {
    from: Option<String>,
    to: Option<String>,
    id: Option<String>,
    operation: String,
    #[serde(borrow)]
    body: JsonText<'a>,
    encoding: Option<Encoding>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedJobFields<'a> {
    name: String,
    id: Option<String>,
    operation: String,
    /// In seconds.
    timeout: Option<f64>,
    attempts: Option<u32>,
    #[serde(default)]
    failures: u32,
    #[serde(borrow)]
    body: JsonText<'a>,
    encoding: Option<Encoding>,
    #[serde(borrow)]
    result: Option<JobResultFields<'a>>,
    error: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JobResultFields<'a> {
    #[serde(borrow)]
    body: JsonText<'a>,
    encoding: Option<Encoding>,
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::cli::backup) struct TimerRecord {
    name: Option<Arc<str>>,
    at: SystemTime,
    id: Option<RequestId>,
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::cli::backup) enum StateRecord {
    /// With its timers in the order in which they fire.
    Entry {
        key: Bytes,
        state: Option<Arc<str>>,
        timers: Vec<TimerRecord>,
    },
    Message {
        key: Bytes,
        id: Option<String>,
        content: OutgoingMessage,
    },
    Send {
        key: Bytes,
        send: SendItem,
    },
    Job {
        key: Bytes,
        job: JobItem,
    },
    Position {
        position: SourcePosition,
        origin: Option<StreamOrigin>,
    },
}

impl StateRecord {
    /// The key and its item, with timers that count from `now`. `None` for a position.
    pub(in crate::cli::backup) fn to_item(&self, line: u64, now: SystemTime) -> Option<(Bytes, KeyItem)> {
        let (key, item) = match self {
            Self::Entry { key, state, timers } => {
                let update_of = |TimerRecord { name, at, id }: &TimerRecord| TimerUpdate {
                    name: name.clone(),
                    delay: Some(at.duration_since(now).unwrap_or_default()),
                    id: *id,
                };

                (key, KeyItem::entry(state.clone(), timers.iter().map(update_of).collect()))
            }
            Self::Message { key, id, content } => (key, KeyItem::Message { id: id.clone(), content: content.clone() }),
            Self::Send { key, send } => {
                (key, KeyItem::Send(SendItem { position: MessageId::of_line(line), ..send.clone() }))
            }
            Self::Job { key, job } => (key, KeyItem::Job(job.clone())),
            Self::Position { .. } => return None,
        };

        Some((key.clone(), item))
    }
}

impl Record for StateRecord {
    const KIND: RingKind = RingKind::State;

    fn parse(line: &str, now: SystemTime) -> Result<Self, String> {
        let StateFields {
            key,
            state,
            encoding,
            timer_at,
            timer_id,
            timers,
            send,
            job,
            message,
            stream_position,
            origin,
        } = parse_object(line)?;
        let has_entry = state.is_some() || timer_at.is_some() || !timers.is_empty();

        match (key, has_entry, message, send, job, stream_position) {
            (Some(key), true, None, None, None, None) => Ok(Self::Entry {
                key: read_key(key)?,
                state: state.map(|raw| read_state(raw, encoding)).transpose()?,
                timers: read_timers(timer_at.map(|at| TimerFields { name: None, at, id: timer_id }), timers, now)?,
            }),
            (Some(key), false, Some(MessageFields { id, subject, headers, body, encoding }), None, None, None) => {
                let body = read_body(body, encoding)?;
                Ok(Self::Message { key: read_key(key)?, id, content: OutgoingMessage { subject, headers, body } })
            }
            (Some(key), false, None, Some(send), None, None) => {
                Ok(Self::Send { key: read_key(key)?, send: read_send(send)? })
            }
            (Some(key), false, None, None, Some(job), None) => {
                Ok(Self::Job { key: read_key(key)?, job: read_job(job)? })
            }
            (None, false, None, None, None, Some(position)) => {
                match position.partition.get() < position.partitions.get() {
                    true => Ok(Self::Position { position, origin }),
                    false => Err("field \"partition\" must be less than \"partitions\"".to_owned()),
                }
            }
            _ => Err(EXPECTED_FIELDS.to_owned()),
        }
    }

    fn key(&self) -> Option<&[u8]> {
        match self {
            Self::Entry { key, .. } | Self::Message { key, .. } | Self::Send { key, .. } | Self::Job { key, .. } => {
                Some(key)
            }
            Self::Position { .. } => None,
        }
    }

    fn value_bytes(&self) -> usize {
        match self {
            Self::Entry { state, .. } => state.as_deref().map_or(0, str::len),
            Self::Message { content, .. } => content.body.len(),
            Self::Send { send, .. } => send.body.len(),
            Self::Job { job, .. } => job.spec.body.len() + job.outcome.iter().flatten().map(Bytes::len).sum::<usize>(),
            Self::Position { .. } => 0,
        }
    }

    /// A send has its position, and a job its name.
    fn needs_order(&self) -> bool {
        !matches!(self, Self::Send { .. } | Self::Job { .. })
    }

    fn summarize(&self, line: u64, summary: &mut FileSummary) {
        // With a fixed time, every run gets the same summary.
        if let Some((key, item)) = self.to_item(line, SystemTime::UNIX_EPOCH) {
            summary.add(&key, &item);
        }
    }
}

fn read_timers(
    unnamed: Option<TimerFields>,
    listed: Vec<TimerFields>,
    now: SystemTime,
) -> Result<Vec<TimerRecord>, String> {
    if listed.iter().filter(|timer| timer.name.is_some()).count() > NAMED_TIMERS_MAX {
        return Err(format!("field \"timers\": a key has at most {NAMED_TIMERS_MAX} named timers"));
    }

    let unnamed = unnamed.map(|fields| (fields, "timer_at", "timer_id"));
    let listed = listed.into_iter().map(|fields| (fields, "at", "id"));
    let mut timers = Vec::<TimerRecord>::new();

    for (TimerFields { name, at, id }, time_field, id_field) in unnamed.into_iter().chain(listed) {
        name.as_deref().map(check_timer_name).transpose()?;

        if timers.iter().any(|other| other.name.as_deref() == name.as_deref()) {
            return Err("field \"timers\": two timers have the same name, or none".to_owned());
        }

        let at = read_time(time_field, &at, now)?;
        timers.push(TimerRecord { name: name.map(Arc::from), at, id: read_id(id_field, id)? });
    }

    timers.shared_sort_by_key(|timer| timer.at);
    Ok(timers)
}

fn read_send(
    ExportedSendFields { from, to, id, operation, body, encoding }: ExportedSendFields<'_>,
) -> Result<SendItem, String> {
    let is_outgoing = to.is_some();
    let peer = from.xor(to).ok_or("field \"send\" needs either \"from\" or \"to\"")?;
    check_key(peer.as_bytes()).map_err(|error| error.message)?;

    let body = read_body(body, encoding)?;
    let id = read_id("id", id)?;

    Ok(SendItem { is_outgoing, peer: peer.into(), operation, body, id, position: MessageId::default() })
}

fn read_job(fields: ExportedJobFields<'_>) -> Result<JobItem, String> {
    let ExportedJobFields { name, id, operation, timeout, attempts, failures, body, encoding, result, error } = fields;

    let spec = JobSpec {
        operation: operation.into(),
        body: read_body(body, encoding)?,
        timeout: timeout
            .map_or(DEFAULT_JOB_TIMEOUT, |seconds| Duration::try_from_secs_f64(seconds).unwrap_or_default()),
        attempts: attempts.unwrap_or(DEFAULT_JOB_ATTEMPTS),
    };
    spec.check(&name)?;

    let outcome = match (result, error) {
        (Some(_), Some(_)) => return Err("field \"job\" has both \"result\" and \"error\"".to_owned()),
        (Some(result), None) => Some(Ok(read_body(result.body, result.encoding)?)),
        (None, error) => error.map(|cause| Err(format!("{cause:.400}"))),
    };

    Ok(JobItem { name: name.into(), id: read_id("id", id)?, spec, failures, outcome })
}

/// An export writes every body as a string. Any other JSON stands for its own text, and null for an empty body, as in a
/// worker's response.
fn read_body(raw: JsonText<'_>, encoding: Option<Encoding>) -> Result<Bytes, String> {
    match raw.as_str() {
        json if json.starts_with('"') || encoding.is_some() => read_bytes("body", raw, encoding).map(Bytes::from),
        "null" => Ok(Bytes::new()),
        json => Ok(Bytes::copy_from_slice(json.as_bytes())),
    }
}

fn read_key(key: String) -> Result<Bytes, String> {
    check_key(key.as_bytes()).map_err(|error| error.message)?;
    Ok(key.into())
}

fn read_id(field: &str, text: Option<String>) -> Result<Option<RequestId>, String> {
    let id = text.map(|text| u128::from_str_radix(&text, 16).map(RequestId::from_u128)).transpose();
    id.map_err(|_| format!("field \"{field}\": expected 32 hexadecimal digits"))
}

fn read_state(raw: JsonText<'_>, encoding: Option<Encoding>) -> Result<Arc<str>, String> {
    let state: Arc<str> = match encoding {
        None => raw.as_str().into(),
        Some(_) => {
            let text = String::from_utf8(read_bytes("state", raw, encoding)?).ok();
            let json = text.filter(|text| JsonText::parse(text.as_bytes()).is_ok());

            json.ok_or("field \"state\" does not decode to JSON")?.into()
        }
    };

    if state.len() > MAX_VALUE_BYTES {
        return Err(format!("field \"state\": {} bytes is over the limit of {MAX_VALUE_BYTES} bytes", state.len()));
    }

    Ok(state)
}
