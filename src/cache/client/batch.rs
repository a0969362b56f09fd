//! JSON batches: several commands sent with one message per owner.
//!
//! A batch is not atomic. Each command has its own result, and results are returned in request order.
//!
//! Start at `run`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::cache_client::CacheClient;
use super::decode::{decode_response, is_unknown_command};
use crate::cache::model::consistency;
use crate::cache::model::encoding::{json_string, strip_bom, wrong_encoding_hint};
use crate::cache::model::limits::{MAX_BATCH, bad_request, too_large};
use crate::cache::protocol::command::Command;
use crate::cache::protocol::json::{self, RequestFields, ResponseOrigin};
use crate::cache::protocol::keyed::CONSISTENCY_HEADER;
use crate::cache::protocol::misnamed_fields::reject_options_outside_body;
use crate::cache::protocol::table;
use crate::rpc::{CallError, REQUEST_ID_HEADER, Reply};
use crate::service::{ReplicationState, ServiceError};
use crate::types::{ErrorCode, RequestId};

/// Process-wide limit on batched commands in flight: one full batch, and room for smaller ones beside it. It bounds
/// memory, because an executing command uses over a kilobyte, about thirty times the size of its JSON.
static COMMAND_SLOTS: Semaphore = Semaphore::const_new(MAX_BATCH + 2000);
/// Batches up to this size bypass the limit, so they never wait behind large ones.
const SMALL_BATCH: usize = 100;
/// How long a large batch waits for `COMMAND_SLOTS` before it is rejected.
const SLOT_TIMEOUT: Duration = Duration::from_secs(5);
/// Space that must remain in the response after each result, for an error that follows and the closing brackets.
const RESPONSE_RESERVE_BYTES: usize = 200;

/// A parsed command of a batch.
struct BatchItem<'a> {
    command: Command<'a>,
    /// The client to use if the command has its own consistency level or request ID. Boxed because few commands do.
    own_client: Option<Box<CacheClient>>,
    key: Bytes,
}

/// Applies a batch message's consistency and request ID headers to the client.
pub(crate) fn client_for_headers(
    client: CacheClient,
    headers: &[(String, String)],
) -> Result<CacheClient, ServiceError> {
    let header = |name: &str| {
        headers.iter().find(|(header_name, _)| header_name.eq_ignore_ascii_case(name)).map(|(_, text)| text)
    };
    let other_headers = headers.iter().filter(|(name, _)| !name.eq_ignore_ascii_case(CONSISTENCY_HEADER));
    // Reject headers for options, such as a TTL, that belong in a command and would be ignored here. The check needs a
    // command, and `set` stands for any.
    reject_options_outside_body(table::find("set")?, b"", other_headers.map(|(name, _)| ("header", name.as_str())))?;
    let client = match header(CONSISTENCY_HEADER) {
        Some(text) => {
            client.with_consistency(consistency::parse(&format!("header \"{CONSISTENCY_HEADER}\""), text.trim())?)
        }
        None => client,
    };
    Ok(match header(REQUEST_ID_HEADER) {
        Some(request_id) => client.with_request_id(request_id.clone()),
        None => client,
    })
}

/// Executes `{"commands":[{"command":"get","key":…},…]}`, or the bare array. Commands and results have the same fields
/// as single requests. The response is `{"answers":[…]}`, with `{"error":{…}}` for each failed command.
///
/// # Errors
/// `bad_request` if the body is malformed, `too_large` if it has too many commands, `overloaded` if the node is busy
/// with other large batches. Nothing is executed in these cases.
pub(crate) async fn run(client: &CacheClient, body: &[u8], response_max_bytes: usize) -> Result<Bytes, ServiceError> {
    let commands = split_commands(body)?;
    let _slots = acquire_slots(commands.len()).await?;
    let fields: Vec<_> = commands.into_iter().map(|item| RequestFields::read("batch", item.get().as_bytes())).collect();
    let items = fields.iter().enumerate().map(|(index, fields)| parse_item(client_for_index(client, index)?, fields));
    let items: Vec<Result<BatchItem<'_>, ServiceError>> = items.collect();
    let mut calls = Vec::with_capacity(items.len());
    calls.extend(items.iter().flatten().map(|BatchItem { command, own_client, key }| {
        own_client.as_deref().unwrap_or(client).batch_call(key.clone(), command)
    }));
    let mut replies = client.call_all(calls).await.into_iter();
    let mut responses = Vec::from(&br#"{"answers":["#[..]);
    for (index, item) in items.into_iter().enumerate() {
        let response = match item {
            Ok(BatchItem { command, own_client, key }) => match replies.next() {
                // The owner runs an older release. Sent singly, the command falls back to a form that it knows.
                Some(Err(CallError::Service(error))) if is_unknown_command(&error) => {
                    render_result(&command, own_client.as_deref().unwrap_or(client).run(key, &command).await)
                }
                Some(reply) => render_result(&command, reply),
                None => Bytes::new(),
            },
            Err(error) => render_error(&error.code, &error.message),
        };
        let fits = responses.len() + response.len() + RESPONSE_RESERVE_BYTES <= response_max_bytes;
        let overflow = || too_large("the result does not fit in the batch response; send this command separately");
        let response = if fits { response } else { render_error(&overflow().code, &overflow().message) };
        responses.extend_from_slice(if index > 0 { b"," } else { b"" });
        responses.extend_from_slice(&response);
    }
    responses.extend_from_slice(b"]}");
    Ok(responses.into())
}

/// The client for the command at this index. If the batch has a request ID, each command derives its own from it.
fn client_for_index(client: &CacheClient, index: usize) -> Result<Cow<'_, CacheClient>, ServiceError> {
    let Some(batch_id) = client.request_id() else { return Ok(Cow::Borrowed(client)) };
    let id = RequestId::named(batch_id, "batch", &index.to_le_bytes());
    let id = id.map_err(|error| bad_request(error.to_string()))?;
    Ok(Cow::Owned(client.clone().with_request_id(id.to_string())))
}

/// Reserves one slot for each command, unless the batch is small.
async fn acquire_slots(command_count: usize) -> Result<Option<SemaphorePermit<'static>>, ServiceError> {
    if command_count <= SMALL_BATCH {
        return Ok(None);
    }
    let slots = tokio::time::timeout(SLOT_TIMEOUT, COMMAND_SLOTS.acquire_many(command_count as u32)).await;
    let message = "not executed: this node is busy with other large batches; retry, or send smaller batches";
    slots.map(Result::ok).map_err(|_| ServiceError::new(ErrorCode::Overloaded, message))
}

/// Returns the JSON text of each command in the body.
fn split_commands(body: &[u8]) -> Result<Vec<&RawValue>, ServiceError> {
    #[derive(serde::Deserialize)]
    struct Batch<'a> {
        #[serde(borrow)]
        commands: Vec<&'a RawValue>,
    }
    let body = strip_bom(body);
    let is_list = body.trim_ascii_start().starts_with(b"[");
    let parsed = if is_list {
        serde_json::from_slice(body)
    } else {
        serde_json::from_slice(body).map(|batch: Batch<'_>| batch.commands)
    };
    let commands: Vec<&RawValue> = parsed.map_err(|error| {
        let reason = wrong_encoding_hint(body).map_or_else(|| error.to_string(), str::to_owned);
        bad_request(format!("batch: expected {{\"commands\":[{{\"command\":\"get\",\"key\":…}},…]}}: {reason}"))
    })?;
    // Reject options, such as a TTL, that are set on the batch instead of in a command and would be ignored. The check
    // needs a command, and `set` stands for any.
    let top_level_fields: BTreeMap<String, IgnoredAny> = serde_json::from_slice(body).unwrap_or_default();
    reject_options_outside_body(
        table::find("set")?,
        b"",
        top_level_fields.keys().map(|name| ("batch: field", name.as_str())),
    )?;
    match commands.len() {
        0..=MAX_BATCH => Ok(commands),
        count => Err(too_large(format!("batch: {count} commands are over the limit of {MAX_BATCH}"))),
    }
}

/// Parses one command of a batch.
fn parse_item<'a>(
    mut client: Cow<'a, CacheClient>,
    fields: &'a Result<RequestFields<'a>, ServiceError>,
) -> Result<BatchItem<'a>, ServiceError> {
    let fields = fields.as_ref().map_err(Clone::clone)?;
    let spec = table::find(&fields.command()?)?;
    if !spec.is_batchable {
        return Err(bad_request(format!("{}: not allowed in a batch; send it as a separate request", spec.name)));
    }
    let (key, parsed) = (fields.key(spec.name)?, fields.parse_command(spec, &client.limits())?);
    if let Some(level) = parsed.consistency {
        client = Cow::Owned(client.into_owned().with_consistency(level));
    }
    if let Some(request_id) = parsed.request_id {
        client = Cow::Owned(client.into_owned().with_request_id(request_id));
    }
    let own_client = if let Cow::Owned(client) = client { Some(Box::new(client)) } else { None };
    Ok(BatchItem { command: parsed.command, own_client, key })
}

fn render_result(command: &Command<'_>, reply: Result<Reply, CallError>) -> Bytes {
    let rendered = reply.and_then(|reply| {
        let origin = ResponseOrigin { node: &reply.node, partition: reply.partition, replicas: ReplicationState::ONE };
        Ok(json::render_response(command, &decode_response(&reply)?, &origin))
    });
    rendered.unwrap_or_else(|error| render_error(error.code(), &error.to_string()))
}

fn render_error(code: &str, message: &str) -> Bytes {
    format!(r#"{{"error":{{"code":{},"message":{}}}}}"#, json_string(code), json_string(message)).into()
}
