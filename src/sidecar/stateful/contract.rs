//! The JSON between a sidecar and a stateful worker, as `docs/reference/stateful-worker.md` describes it. Does no I/O.
//!
//! States, bodies and replies pass through as text, so that no number is rounded and no field is reordered.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::consumer::{BATCH_MAX_BYTES, MESSAGES_PER_TURN_MAX};
use crate::sidecar::contract::check_operations;
use crate::sidecar::json::{any_value, push_body, push_field, push_message, push_payload, push_plain_text};
use crate::state::{
    DEFAULT_JOB_ATTEMPTS, DEFAULT_JOB_TIMEOUT, JobAttempt, JobSpec, OutgoingMessage, PendingJob, RequestedSend,
    TimerUpdate, TurnEffects, TurnEvent, TurnInput, TurnMessages, TurnOutput, Update,
};
use crate::types::{JsonText, SharedSort, describe_json_error, parse_json, strip_bom};

pub(super) const MESSAGE_PATH: &str = "/message";
/// Room for the field names, the ID, the timer and a message's details.
const REQUEST_OVERHEAD_BYTES: usize = 320;

/// The meaning of a null `state` or `timer` in a response. It never deletes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Nulls {
    /// The turn fails if the key has that state or timer. The null may be an attempt to delete it, or a `NaN`.
    #[default]
    #[serde(skip)]
    Fail,
    /// The same as an omitted field.
    Ignore,
}

/// The body of the response to `GET /health`.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct OfferedOperations {
    /// After parsing, these include the reads.
    #[serde(deserialize_with = "null_as_default")]
    pub(super) operations: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    pub(super) reads: Vec<String>,
    /// Only sends reach these.
    #[serde(deserialize_with = "null_as_default")]
    pub(super) internal: Vec<String>,
    #[serde(deserialize_with = "null_as_default")]
    pub(super) nulls: Nulls,
    /// Checked only if the node consumes.
    #[serde(deserialize_with = "any_value")]
    pub(super) batch: Value,
    /// The same.
    #[serde(deserialize_with = "any_value")]
    messages_per_turn: Value,
    /// Only a worker that keeps its own state has any.
    #[serde(deserialize_with = "null_as_default")]
    hooks: Vec<String>,
}

impl OfferedOperations {
    pub(super) fn parse(body: &[u8]) -> Result<Self, String> {
        let expected = r#"expected JSON such as {"operations":["add"]}"#;
        let mut offered: Self = parse_object(body).map_err(|reason| format!("{expected}: {reason}"))?;

        offered.operations.extend(offered.reads.iter().cloned());
        offered.operations.sort();
        offered.operations.dedup();
        check_operations(&offered.operations)?;
        check_operations(&offered.internal)?;

        if let Some(name) = offered.internal.iter().find(|name| offered.operations.contains(name)) {
            return Err(format!(r#"'{name}' is listed under "internal", and also under "operations" or "reads""#));
        }

        if !offered.hooks.is_empty() {
            return Err(r#"the worker lists "hooks", which --state never calls: remove them, or the flag"#.to_owned());
        }

        Ok(offered)
    }

    /// `None` if the worker takes a single message instead of a list.
    pub(super) fn messages_per_turn(&self) -> Result<Option<usize>, String> {
        let field = &self.messages_per_turn;
        let count = field.as_u64().and_then(|count| usize::try_from(count).ok());

        match count {
            Some(1..=MESSAGES_PER_TURN_MAX) => Ok(count),
            None if field.is_null() => Ok(None),
            _ => Err(format!(
                r#""messages_per_turn" is {:.60}, but must be a whole number from 1 to {MESSAGES_PER_TURN_MAX}"#,
                field.to_string()
            )),
        }
    }
}

/// The path and the body of the request for an attempt at a job.
pub(super) fn encode_job(job: &JobAttempt) -> Result<(String, Bytes), serde_json::Error> {
    let mut json = Vec::with_capacity(REQUEST_OVERHEAD_BYTES + job.key().len() + job.body().len());
    json.push(b'{');

    push_field(&mut json, "key", job.key())?;
    push_field(&mut json, "name", job.name())?;
    push_field(&mut json, "id", &job.id().to_string())?;
    push_field(&mut json, "attempt", &job.attempt())?;
    push_body(&mut json, job.body())?;

    json.pop();
    json.push(b'}');

    Ok((["/job/", job.operation()].concat(), json.into()))
}

/// `jobs` must not be empty.
fn push_jobs(json: &mut Vec<u8>, jobs: &BTreeMap<String, PendingJob>) -> Result<(), serde_json::Error> {
    json.extend_from_slice(br#""jobs":{"#);

    for (name, job) in jobs {
        serde_json::to_writer(&mut *json, name)?;
        json.extend_from_slice(b":{");
        push_field(json, "operation", job.operation())?;

        if let Some(progress) = job.progress() {
            push_payload(json, "progress", progress.as_bytes())?;
        }

        json.pop();
        json.extend_from_slice(b"},");
    }

    json.pop();
    json.extend_from_slice(b"},");

    Ok(())
}

fn push_messages(json: &mut Vec<u8>, messages: &TurnMessages) -> Result<(), serde_json::Error> {
    json.extend_from_slice(br#""messages":["#);

    for message in messages.as_slice() {
        json.push(b'{');
        push_plain_text(json, "id", messages.id_of(message))?;
        push_message(json, message)?;

        json.pop();
        json.extend_from_slice(b"},");
    }

    json.pop();
    json.extend_from_slice(b"],");

    Ok(())
}

/// The size that a turn's list of messages may have, so that its request stays within the limit of a batch.
pub(super) fn room_for_messages(input: &TurnInput) -> usize {
    const ESCAPED_BYTES_MAX: usize = r"\u0000".len();
    /// The seconds of a timer, or the operation of a job.
    const ENTRY_MAX_BYTES: usize = 96;

    let names = input.named_timers.keys().chain(input.jobs.keys());
    let entry_bytes: usize = names.map(|name| name.len() * ESCAPED_BYTES_MAX + ENTRY_MAX_BYTES).sum();
    let key_bytes = input.key.len() * ESCAPED_BYTES_MAX;
    let state_bytes = input.state.as_deref().map_or(0, str::len);

    BATCH_MAX_BYTES.saturating_sub(REQUEST_OVERHEAD_BYTES + entry_bytes + key_bytes + state_bytes)
}

/// The path and the body of the request for a turn. `header_names` are the caller's headers that the worker may get.
pub(super) fn encode_request(input: &TurnInput, header_names: &[String]) -> Result<(String, Bytes), serde_json::Error> {
    let state = input.state.as_deref().unwrap_or("null");
    let payload = input.payload();

    let mut json = Vec::with_capacity(REQUEST_OVERHEAD_BYTES + input.key.len() + state.len() + payload.len());
    json.push(b'{');
    push_field(&mut json, "key", &*input.key)?;
    push_field(&mut json, "id", &input.id.to_string())?;
    push_field(&mut json, "attempt", &input.attempt)?;
    push_field(&mut json, "timer", &input.timer.map(seconds_of))?;

    if !input.named_timers.is_empty() {
        let timers = input.named_timers.iter().map(|(name, delay)| (name.clone(), seconds_of(*delay)));
        push_field(&mut json, "timers", &Value::from_iter(timers))?;
    }

    if !input.jobs.is_empty() {
        push_jobs(&mut json, &input.jobs)?;
    }

    let path = match &input.event {
        TurnEvent::Call(request, headers) => {
            if !header_names.is_empty() {
                push_field(&mut json, "headers", &headers.only(header_names))?;
            }

            push_body(&mut json, payload)?;
            ["/call/", &request.operation].concat()
        }
        TurnEvent::Message(messages) if messages.is_list() => {
            push_messages(&mut json, messages)?;
            MESSAGE_PATH.to_owned()
        }
        TurnEvent::Message(messages) => {
            push_message(&mut json, messages.first())?;
            MESSAGE_PATH.to_owned()
        }
        TurnEvent::Send(send, _) => {
            // A handler for both calls and sends may require the field.
            if !header_names.is_empty() {
                json.extend_from_slice(br#""headers":{},"#);
            }

            push_field(&mut json, "from", &*send.from)?;
            push_body(&mut json, payload)?;
            ["/call/", &send.operation].concat()
        }
        TurnEvent::JobResult(result) => {
            push_field(&mut json, "name", result.name())?;
            push_field(&mut json, "operation", result.operation())?;
            push_body(&mut json, payload)?;

            match result.outcome() {
                Ok(result) => push_payload(&mut json, "result", result)?,
                Err(cause) => push_field(&mut json, "error", cause)?,
            }

            "/result".to_owned()
        }
        TurnEvent::Timer(name) => {
            name.iter().try_for_each(|name| push_field(&mut json, "name", &**name))?;
            "/timer".to_owned()
        }
    };

    // The state was valid JSON when it was stored.
    json.extend_from_slice(br#""state":"#);
    json.extend_from_slice(state.as_bytes());
    json.push(b'}');

    Ok((path, json.into()))
}

fn seconds_of(delay: Duration) -> f64 {
    delay.as_millis() as f64 / 1000.0
}

/// A delay that was computed from a deadline can be slightly negative.
fn delay_of(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)
}

/// `state` and `timer` are `None` if they are omitted, and `Some` if they are `null`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TurnResponse<'a> {
    #[serde(borrow, deserialize_with = "present")]
    state: Option<JsonText<'a>>,
    #[serde(borrow)]
    reply: Option<JsonText<'a>>,
    /// In seconds.
    #[serde(deserialize_with = "present")]
    timer: Option<Option<f64>>,
    #[serde(borrow)]
    publish: Option<Vec<JsonText<'a>>>,
    #[serde(deserialize_with = "null_as_default")]
    clear: Vec<ClearedField>,
    #[serde(borrow)]
    send: Option<Vec<JsonText<'a>>>,
    /// In seconds.
    timers: Option<BTreeMap<String, Option<f64>>>,
    #[serde(borrow)]
    jobs: Option<BTreeMap<String, Option<JsonText<'a>>>>,
    /// Repeats that of the turn.
    key: Option<String>,
}

#[derive(PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
enum ClearedField {
    State,
    Timer,
    NamedTimer(String),
    AllNamedTimers,
    Job(String),
    AllJobs,
}

impl TryFrom<String> for ClearedField {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match (text.as_str(), text.split_once(':')) {
            ("state", _) => Ok(Self::State),
            ("timer", _) => Ok(Self::Timer),
            ("timers", _) => Ok(Self::AllNamedTimers),
            ("jobs", _) => Ok(Self::AllJobs),
            (_, Some(("timer", name))) => Ok(Self::NamedTimer(name.to_owned())),
            (_, Some(("job", name))) => Ok(Self::Job(name.to_owned())),
            _ => Err(format!(
                "cannot clear `{text:.64}`: expected `state`, `timer`, `timers`, `timer:<name>`, `jobs` or `job:<name>`"
            )),
        }
    }
}

/// A decoded response.
pub(super) struct TurnResult {
    pub(super) output: TurnOutput,
    /// Whether `state` is null, and not listed in `clear`.
    has_null_state: bool,
    /// The same for `timer`.
    has_null_timer: bool,
}

impl TurnResult {
    /// The name of a null field that has a value in the turn.
    pub(super) fn ambiguous_null(&self, input: &TurnInput) -> Option<&'static str> {
        if self.has_null_state && input.state.is_some() {
            return Some("state");
        }

        (self.has_null_timer && input.timer.is_some()).then_some("timer")
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PublishedMessage<'a> {
    subject: String,
    #[serde(default, borrow)]
    body: Option<JsonText<'a>>,
    body_base64: Option<String>,
    headers: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SendFields<'a> {
    key: String,
    operation: String,
    #[serde(default, borrow)]
    body: Option<JsonText<'a>>,
    body_base64: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JobFields<'a> {
    operation: String,
    #[serde(default, borrow)]
    body: Option<JsonText<'a>>,
    body_base64: Option<String>,
    /// In seconds.
    timeout: Option<f64>,
    attempts: Option<u32>,
}

fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// Serde would also accept an array, and assign its elements to the fields in order.
pub(super) fn parse_object<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, String> {
    let json = strip_bom(json).trim_ascii();

    if !json.starts_with(b"{") {
        let start = String::from_utf8_lossy(&json[..json.len().min(60)]);
        return Err(format!("'{}' is not a JSON object", start.escape_debug()));
    }

    parse_json(json).map_err(|error| format!("{:.300}", describe_syntax_error(json, &error)))
}

/// Names a common mistake, such as the `NaN` of Python's encoder. An error about a field keeps that field's name.
pub(super) fn describe_syntax_error(json: &[u8], error: &serde_json::Error) -> String {
    if error.is_data() { error.to_string() } else { describe_json_error(json, error) }
}

/// Decodes the body of a 2xx response to a turn of `key`.
///
/// # Errors
/// The reason that it is invalid.
pub(super) fn decode_response(body: &[u8], key: &str) -> Result<TurnResult, String> {
    // Frameworks send these for a handler that returns nothing.
    let response = match body.trim_ascii() {
        b"" | b"null" => TurnResponse::default(),
        _ => parse_object(body)?,
    };

    if let Some(other) = response.key.as_deref().filter(|other| *other != key) {
        return Err(format!(
            r#""key" is '{other:.64}', but the turn is for '{key:.64}'; use "send" to reach another key"#
        ));
    }

    let is_state_null = response.state.is_some_and(|state| state.as_str() == "null");
    let state = response.state.filter(|_| !is_state_null).map(|state| Arc::from(state.as_str()));
    let clears_state = response.clear.contains(&ClearedField::State);
    let state = update_of("state", state, clears_state)?;
    let has_null_state = is_state_null && !clears_state;

    let clears_timer = response.clear.contains(&ClearedField::Timer);
    let timer = update_of("timer", response.timer.flatten().map(delay_of), clears_timer)?;
    let has_null_timer = response.timer == Some(None) && !clears_timer;

    let published = response.publish.unwrap_or_default();
    let messages = published.into_iter().map(decode_message).collect::<Result<_, _>>()?;
    let reply = Bytes::copy_from_slice(response.reply.map_or("null", JsonText::as_str).as_bytes());

    let sends = response.send.into_iter().flatten().map(decode_send).collect::<Result<_, _>>()?;
    let timers = timer_updates(timer, response.timers.unwrap_or_default(), &response.clear)?;
    let cancels_named_timers = response.clear.contains(&ClearedField::AllNamedTimers);

    let mut effects = TurnEffects { state, cancels_named_timers, timers, messages, sends, ..TurnEffects::default() };
    add_jobs(&mut effects, response.jobs.unwrap_or_default(), &response.clear)?;

    Ok(TurnResult { output: TurnOutput { reply, effects }, has_null_state, has_null_timer })
}

fn update_of<T>(name: &str, value: Option<T>, is_cleared: bool) -> Result<Update<T>, String> {
    match (value, is_cleared) {
        (Some(_), true) => Err(format!(r#""{name}" has a value, and is also listed in "clear""#)),
        (Some(value), false) => Ok(Update::Set(value)),
        (None, true) => Ok(Update::Clear),
        (None, false) => Ok(Update::Keep),
    }
}

fn timer_updates(
    unnamed: Update<Duration>,
    named: BTreeMap<String, Option<f64>>,
    cleared: &[ClearedField],
) -> Result<Vec<TimerUpdate>, String> {
    let mut updates = match unnamed {
        Update::Keep => Vec::new(),
        Update::Set(delay) => vec![TimerUpdate::new(None, Some(delay))],
        Update::Clear => vec![TimerUpdate::new(None, None)],
    };

    for field in cleared {
        let ClearedField::NamedTimer(name) = field else { continue };
        if named.get(name).is_some_and(Option::is_some) {
            return Err(format!(r#"the timer '{name:.64}' has a value, and is also listed in "clear""#));
        }

        updates.push(TimerUpdate::new(Some(name), None));
    }

    // Deadlines that have passed all become zero, and must keep their order.
    let mut set = Vec::from_iter(named.into_iter().filter_map(|(name, seconds)| Some((name, seconds?))));
    set.shared_sort_by(|(_, left), (_, right)| left.total_cmp(right));
    updates.extend(set.iter().map(|(name, seconds)| TimerUpdate::new(Some(name), Some(delay_of(*seconds)))));

    Ok(updates)
}

fn add_jobs(
    effects: &mut TurnEffects,
    started: BTreeMap<String, Option<JsonText<'_>>>,
    cleared: &[ClearedField],
) -> Result<(), String> {
    for field in cleared {
        match field {
            ClearedField::Job(name) => effects.cancelled_jobs.push(name.as_str().into()),
            ClearedField::AllJobs => effects.cancels_jobs = true,
            _ => {}
        }
    }

    for (name, json) in started.into_iter().filter_map(|(name, json)| Some((name, json?))) {
        let job = decode_job(json).map_err(|reason| format!("in the job '{name:.64}': {reason}"))?;
        effects.jobs.push((name.into(), job));
    }

    Ok(())
}

fn decode_job(json: JsonText<'_>) -> Result<JobSpec, String> {
    let JobFields { operation, body, body_base64, timeout, attempts } = parse_object(json.as_str().as_bytes())?;

    Ok(JobSpec {
        operation: operation.into(),
        body: decode_body("job", body, body_base64)?,
        timeout: timeout.map_or(DEFAULT_JOB_TIMEOUT, delay_of),
        attempts: attempts.unwrap_or(DEFAULT_JOB_ATTEMPTS),
    })
}

/// Unlike in a published message, a string stays JSON, so that the handler gets the same `body`.
fn decode_body(owner: &str, json: Option<JsonText<'_>>, base64: Option<String>) -> Result<Bytes, String> {
    match (json, base64) {
        (Some(_), Some(_)) => Err(format!("a {owner} has both body and body_base64")),
        (None, Some(encoded)) => {
            BASE64.decode(encoded).map(Bytes::from).map_err(|error| format!("body_base64: {error}"))
        }
        (json, None) => Ok(Bytes::copy_from_slice(json.map_or("", JsonText::as_str).as_bytes())),
    }
}

fn decode_send(json: JsonText<'_>) -> Result<RequestedSend, String> {
    let in_send = |reason: String| format!(r#"in "send": {reason}"#);
    let SendFields { key, operation, body, body_base64 } = parse_object(json.as_str().as_bytes()).map_err(in_send)?;

    Ok(RequestedSend { key, operation, body: decode_body("send", body, body_base64).map_err(in_send)? })
}

fn decode_message(json: JsonText<'_>) -> Result<OutgoingMessage, String> {
    let in_publish = |reason: String| format!(r#"in "publish": {reason}"#);
    let message: PublishedMessage<'_> = parse_object(json.as_str().as_bytes()).map_err(in_publish)?;

    let body = match (message.body.map(JsonText::as_str), message.body_base64) {
        (Some(_), Some(_)) => return Err(in_publish("a message has both body and body_base64".to_owned())),
        (None, Some(encoded)) => BASE64.decode(encoded).map_err(|error| in_publish(format!("body_base64: {error}")))?,
        (Some(json), None) if json.starts_with('"') => {
            serde_json::from_str::<String>(json).map_err(|error| in_publish(error.to_string()))?.into_bytes()
        }
        (Some(json), None) => json.as_bytes().to_vec(),
        (None, None) => Vec::new(),
    };

    let headers = message.headers.into_iter().flatten().collect();
    Ok(OutgoingMessage { subject: message.subject, headers, body: body.into() })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};
    use serde_json::json;

    use super::*;
    use crate::service::{CallerHeaders, Form, Request};
    use crate::types::RequestId;

    fn decode(body: &[u8]) -> Result<TurnOutput, String> {
        decode_response(body, "k").map(|result| result.output)
    }

    fn call_request(key: &str, state: Option<&str>, payload: &[u8]) -> (String, Bytes) {
        encode_request(&call_input(key, state, payload), &[]).unwrap()
    }

    fn call_input(key: &str, state: Option<&str>, payload: &[u8]) -> TurnInput {
        let request = Request {
            operation: "add".to_owned(),
            key: Bytes::new(),
            payload: Bytes::copy_from_slice(payload),
            form: Form::Plain,
            remaining: Duration::ZERO,
            once: None,
        };

        TurnInput {
            key: key.into(),
            id: RequestId::from_u128(10),
            attempt: 2,
            state: state.map(Arc::from),
            timer: Some(Duration::from_millis(1500)),
            named_timers: BTreeMap::new(),
            jobs: BTreeMap::new(),
            event: TurnEvent::Call(request, CallerHeaders::default()),
        }
    }

    #[test]
    fn a_request_carries_the_state_and_a_json_body_as_they_are() {
        let (path, json) = call_request("a\"b", Some("12345678901234567890123"), b"\xef\xbb\xbf {\"by\": 1.10}\r\n");
        let id = "0000000000000000000000000000000a";

        assert_eq!(path, "/call/add");
        assert_eq!(
            json,
            format!(
                r#"{{"key":"a\"b","id":"{id}","attempt":2,"timer":1.5,"body":{{"by": 1.10}},"state":12345678901234567890123}}"#
            )
        );
    }

    #[test]
    fn a_body_that_is_not_json_cannot_add_fields_to_the_request() {
        for payload in [&b"1,\"state\":7"[..], b"\xff", b"{"] {
            let request: Value = serde_json::from_slice(&call_request("k", None, payload).1).unwrap();

            assert_eq!(request["body_base64"], BASE64.encode(payload));
            assert_eq!((request.get("body"), &request["state"]), (None, &Value::Null));
        }
    }

    #[test]
    fn omitted_and_null_fields_change_nothing_and_only_clear_deletes() {
        for body in [
            "",
            "null\n",
            "{}",
            r#"{"key":"k"}"#,
            r#"{"publish":null,"reply":null,"send":null,"timers":{"a":null}}"#,
            r#"{"state":null,"timer":null,"jobs":null,"timers":null,"clear":null}"#,
        ] {
            let TurnOutput { reply, effects } = decode(body.as_bytes()).unwrap();
            assert_eq!((&reply[..], effects.state, effects.timers), (&b"null"[..], Update::Keep, vec![]), "{body}");
        }

        let cleared = decode(br#"{"state": null, "clear": ["state", "timer"]}"#).unwrap().effects;
        assert_eq!((cleared.state, cleared.timers), (Update::Clear, vec![TimerUpdate::new(None, None)]));

        let set = decode(br#"{"state": 0, "timer": -0.2}"#).unwrap().effects;
        assert_eq!(
            (set.state, set.timers),
            (Update::Set("0".into()), vec![TimerUpdate::new(None, Some(Duration::ZERO))])
        );
    }

    #[test]
    fn a_null_is_ambiguous_only_if_the_key_has_that_value_and_it_is_not_cleared() {
        let with_both = call_input("k", Some("1"), b"");
        let with_neither = TurnInput { timer: None, ..call_input("k", None, b"") };

        for (body, field) in [
            (r#"{"state":null}"#, Some("state")),
            (r#"{"state":2,"timer":null}"#, Some("timer")),
            (r#"{"state":null,"timer":null,"clear":["state"]}"#, Some("timer")),
            (r#"{"state":null,"timer":null,"clear":["state","timer"]}"#, None),
            (r#"{"state":{"count":null},"reply":null,"send":null}"#, None),
        ] {
            let result = decode_response(body.as_bytes(), "k").unwrap();

            assert_eq!(result.ambiguous_null(&with_both), field, "{body}");
            assert_eq!(result.ambiguous_null(&with_neither), None, "{body}");
        }
    }

    #[test]
    fn a_published_string_is_sent_as_text_and_any_other_value_as_json() {
        let publish = json!([
            { "subject": "a", "body": "é\n", "headers": { "Kind": "text" } },
            { "subject": "a", "body": [1] },
            { "subject": "a", "body_base64": "/w==" },
            { "subject": "a" },
        ]);

        let messages = decode(json!({ "publish": publish }).to_string().as_bytes()).unwrap().effects.messages;
        let bodies: Vec<&[u8]> = messages.iter().map(|message| &message.body[..]).collect();

        assert_eq!(bodies, ["é\n".as_bytes(), b"[1]", b"\xff", b""]);
        assert_eq!(messages[0].headers, [("Kind".to_owned(), "text".to_owned())]);
    }

    #[test]
    fn an_invalid_response_is_rejected_with_its_cause() {
        for (body, cause) in [
            (r#"{"count":1}"#, "unknown field `count`, expected one of `state`, `reply`, `timer`, `publish`"),
            (r#"{"state":1,"clear":["state"]}"#, "also listed"),
            (r#"{"clear":["states"]}"#, "expected `state`, `timer`, `timers`, `timer:<name>`, `jobs` or"),
            (r#"{"jobs":[{"operation":"a"}]}"#, "expected a map"),
            (r#"{"jobs":{"a":{"body":1}}}"#, "in the job 'a': missing field `operation`"),
            (r#"{"jobs":{"a":{"operation":"a","retries":1}}}"#, "in the job 'a': unknown field `retries`"),
            (r#"{"jobs":{"a":"charge"}}"#, "is not a JSON object"),
            (r#"{"timers":{"a":1},"clear":["timer:a"]}"#, "also listed"),
            (r#"{"send":[{"key":"a"}]}"#, r#"in "send": missing field `operation`"#),
            (r#"{"send":[{"key":7,"operation":"add"}]}"#, "expected a string"),
            ("[1,2]", "'[1,2]' is not a JSON object"),
            ("OK", "'OK' is not a JSON object"),
            (r#"{"state":NaN}"#, "NaN at line 1 column 10 is not allowed in JSON"),
            (r#"{"reply":[-Infinity]}"#, "Infinity at line 1"),
            (r#"{"key":"other"}"#, "'other', but the turn is for 'k'"),
            (r#"{"state":1,"state":2}"#, "duplicate field `state`"),
            (r#"{"state":{"a":"#, "EOF"),
            (r#"{"timer":"5s"}"#, "expected f64"),
            (r#"{"publish":[{"body":1}]}"#, "missing field `subject`"),
            (r#"{"publish":[["a"]]}"#, "is not a JSON object"),
            (r#"{"publish":[{"subject":"a","body":1,"body_base64":""}]}"#, "both"),
        ] {
            let error = decode(body.as_bytes()).err().unwrap();
            assert!(error.contains(cause), "{body}: {error}");
        }
    }

    #[test]
    fn a_health_response_needs_valid_operations_and_no_hooks() {
        let offered = OfferedOperations::parse(br#"{"operations":["b","a"],"reads":["c","a"],"status":"ok"}"#).unwrap();
        assert_eq!(offered.operations, ["a", "b", "c"]);

        for body in [r#"{"operations":null,"reads":null,"nulls":null}"#, r#"{"status":"ok"}"#] {
            assert_eq!(OfferedOperations::parse(body.as_bytes()), Ok(OfferedOperations::default()));
        }

        for (body, cause) in [
            ("ok", "expected JSON such as"),
            (r#"{"operations":["add"],"nulls":"skip"}"#, "expected `ignore`"),
            (r#"{"reads":["$get"]}"#, "invalid operation '$get'"),
            (r#"{"reads":["a"],"internal":["a"]}"#, "and also under"),
            (r#"{"operations":["add"],"hooks":["own"]}"#, "never calls"),
        ] {
            let error = OfferedOperations::parse(body.as_bytes()).unwrap_err();
            assert!(error.contains(cause), "{body}: {error}");
        }
    }

    #[test]
    fn the_jobs_of_a_health_response_are_whole_numbers_by_operation_or_else_ignored() {
        let limits_in = |body: &[u8]| super::super::job_offer::JobOffer::parse(body, None).limits;

        let limits = limits_in(br#"{"jobs":{"a":20,"b":2.0,"c":null,"d":0}}"#);
        assert_eq!(json!(limits.by_operation), json!({ "a": 20, "b": 2, "d": 0 }));

        for jobs in ["3", r#"["a"]"#, r#"{"a":"3"}"#, r#"{"a":-1}"#, r#"{"a":0.5}"#, r#"{"a/b":1}"#, "1e999"] {
            let body = format!(r#"{{"operations":["add"],"jobs":{jobs}}}"#);

            assert!(limits_in(body.as_bytes()).problem.is_some(), "{jobs}");
            assert_eq!(OfferedOperations::parse(body.as_bytes()).unwrap().operations, ["add"], "{jobs}");
        }
    }

    proptest! {
        #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn any_key_and_payload_give_valid_json(key in ".{1,20}", payload in proptest::collection::vec(any::<u8>(), 0..40)) {
            let request: Value = serde_json::from_slice(&call_request(&key, Some("[1]"), &payload).1).unwrap();
            prop_assert_eq!((&request["key"], &request["state"]), (&json!(key), &json!([1])));
        }

        #[test]
        fn any_accepted_state_is_valid_json(body in r#"\{"(state|timer|reply|send|timers|jobs|clear)":[-\[\]{}",:0-9e.nul\\ ]{0,12}\}"#) {
            if let Ok(TurnOutput { effects: TurnEffects { state: Update::Set(state), .. }, .. }) = decode(body.as_bytes()) {
                prop_assert!(JsonText::parse(state.as_bytes()).is_ok());
            }
        }
    }
}
