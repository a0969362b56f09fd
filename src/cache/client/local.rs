//! Runs a single command whose key the client's own node owns. See `local_node`, and start at `run_as`.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;

use super::cache_client::CacheClient;
#[cfg(feature = "http")]
use super::decode::copy_entry;
use super::decode::decode_response;
use super::local_node::{LocalCall, LocalNode, LocalPartition, router_and_server};
#[cfg(feature = "http")]
use crate::cache::model::replies::{GetReply, NewEntry, SetReply};
#[cfg(feature = "http")]
use crate::cache::model::{condition::Condition, limits::check_key};
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::native;
use crate::rpc::server::{Conclusion, OwnerSpan, Refusal};
use crate::rpc::{CallError, CallOptions, Reply, WriteLimit};
use crate::service::{ExecutedNow, ServiceError};
use crate::types::{Consistency, Epoch, NodeName, PartitionId, Time};

#[derive(Clone, Copy)]
struct RunOptions {
    timeout: Duration,
    wants_ttl: bool,
    /// A larger value is not held during a wait. Only for reads, which can be routed after they have executed.
    held_bytes_max: usize,
}

impl RunOptions {
    fn new(timeout: Duration) -> Self {
        Self { timeout, wants_ttl: false, held_bytes_max: usize::MAX }
    }
}

/// The owner that has executed a command.
struct Responder<'a> {
    node: &'a NodeName,
    partition: PartitionId,
    epoch: Epoch,
}

/// The first attempt of a command, whose result may be shown once its conclusion succeeds.
struct Attempt<T> {
    result: Result<T, ServiceError>,
    value_bytes: usize,
    conclusion: Option<Conclusion>,
    ended_at: Time,
    span: OwnerSpan,
}

/// Whether `run` may execute any of this client's commands. Much cheaper than creating its future.
pub(super) fn is_possible(client: &CacheClient) -> bool {
    !client.is_routed && client.caller.local_router().is_some()
}

/// Runs a command on a valid key if this node can do so at once. Returns `None` if it has had no effect and must be
/// routed.
pub(super) async fn run(
    client: &CacheClient,
    key: &[u8],
    command: &Command<'_>,
    wants_ttl: bool,
    timeout: Duration,
) -> Option<Result<Reply, CallError>> {
    let reply = |owner: Responder<'_>, response: &CacheResponse<'_>| {
        let payload = native::encode_response(command, wants_ttl, response)?;
        Ok(Reply { partition: owner.partition, node: owner.node.clone(), epoch: owner.epoch, payload })
    };

    run_as(client, key, command, RunOptions { wants_ttl, ..RunOptions::new(timeout) }, reply).await
}

/// Like `run` for a `get`. Leaves the read to the caller if there is a near cache, which must learn of it, or if a
/// value of more than `held_bytes_max` would have to wait.
#[cfg(feature = "http")]
pub(crate) async fn get_local(
    client: &CacheClient,
    key: &[u8],
    held_bytes_max: usize,
) -> Option<Result<GetReply, CallError>> {
    if client.near.is_some() || check_key(key).is_err() {
        return None;
    }

    let reply = |owner: Responder<'_>, response: &CacheResponse<'_>| {
        let CacheResponse::Got(found) = response else {
            return Err(ServiceError::internal("not a read's response"));
        };

        Ok(GetReply { node: owner.node.clone(), found: found.as_ref().map(copy_entry).transpose()? })
    };

    run_as(client, key, &Command::Get, RunOptions { held_bytes_max, ..RunOptions::new(client.read_timeout) }, reply)
        .await
}

/// Like `get_local` for a `put`. Also leaves an invalid entry to the caller, whose `put` reports the error.
#[cfg(feature = "http")]
pub(crate) async fn put_local(
    client: &CacheClient,
    key: &[u8],
    entry: &NewEntry,
    condition: &Condition,
) -> Option<Result<SetReply, CallError>> {
    let is_valid = check_key(key).is_ok() && client.limits.check_value(&entry.value).is_ok();
    if client.near.is_some() || !is_valid || condition.check_size().is_err() {
        return None;
    }

    let content_type = client.content_type_with_tags(&entry.content_type);
    let ttl_ms = entry.ttl_ms().ok()?;
    let command =
        Command::Set { value: &entry.value, content_type: &content_type, ttl_ms, condition: condition.clone() };

    let reply = |owner: Responder<'_>, response: &CacheResponse<'_>| match *response {
        CacheResponse::Stored { version, created } => Ok(SetReply { node: owner.node.clone(), version, created }),
        _ => Err(ServiceError::internal("not a write's response")),
    };

    run_as(client, key, &command, RunOptions::new(client.write_timeout), reply).await
}

/// The client for a command that `get_local` or `put_local` has declined. It does not hash the key and ask this node a
/// second time.
#[cfg(feature = "http")]
pub(crate) fn after_local_attempt(client: &CacheClient) -> CacheClient {
    let mut client = client.clone();

    // With a near cache, the node has not been asked yet.
    client.is_routed = client.near.is_none();
    client
}

/// `convert` builds the result from the response, which borrows from the locked partition.
async fn run_as<T>(
    client: &CacheClient,
    key: &[u8],
    command: &Command<'_>,
    RunOptions { timeout, wants_ttl, held_bytes_max }: RunOptions,
    convert: impl Fn(Responder<'_>, &CacheResponse<'_>) -> Result<T, ServiceError>,
) -> Option<Result<T, CallError>> {
    let (router, server) = router_and_server(client)?;
    let mut node = LocalNode::new(router, &server)?;

    // Nothing below need yield, and a caller's loop must not starve the node's other tasks.
    tokio::task::coop::consume_budget().await;

    let id = router.partition(key);
    let partition = node.admit(id)?;
    let started_at = server.now();

    // The routed path reports and counts a command that is late or invalid.
    let timeout = if command.is_read_only() { timeout } else { WriteLimit::remaining(started_at, timeout) };
    if timeout.is_zero() || command.check(&node.executor.limits, false).is_err() {
        return None;
    }

    let level = client.consistency.unwrap_or(partition.replicas.consistency);
    let given_id = client.given_request_id(key, command).ok()?;
    let resend = node.resend(command, level, given_id, started_at);
    let call = LocalCall { key, command, level, resend, timeout };

    let Attempt { result, value_bytes, conclusion, mut ended_at, span } =
        attempt(&mut node, partition, &call, started_at, &convert)?;
    let mut result = result.map_err(Refusal::Service);

    let has_waited = conclusion.is_some();
    if let Some(conclusion) = conclusion {
        if value_bytes > held_bytes_max {
            return None;
        }

        result = conclusion.await.and(result);
        ended_at = server.now();
    }

    let failure = match result {
        Ok(converted) => {
            server.observer().answered(command.name(), "ok", ended_at.since(started_at));
            return Some(Ok(converted));
        }
        // The routed path can turn to a replica.
        Err(Refusal::Unknown(_))
            if command.is_read_only() && level == Consistency::Eventual && ended_at < started_at + timeout =>
        {
            return None;
        }
        Err(Refusal::Unknown(reason)) if command.is_read_only() => Refusal::NotExecuted(reason),
        Err(failure) => {
            span.record_error(failure.code());
            server.observe_rejection(command.name(), id, &failure, ended_at.since(started_at));
            failure
        }
    };
    drop(span);

    if !has_waited && let Refusal::Service(error) = failure {
        return Some(Err(error.into()));
    }

    let resumed = Box::pin(resume(client, &node, &call, wants_ttl, started_at, failure)).await;
    Some(resumed.and_then(|reply| {
        let owner = Responder { node: &reply.node, partition: reply.partition, epoch: reply.epoch };
        Ok(convert(owner, &decode_response(&reply)?)?)
    }))
}

#[inline]
fn attempt<T>(
    node: &mut LocalNode<'_>,
    partition: LocalPartition<'_>,
    call: &LocalCall<'_>,
    started_at: Time,
    convert: &impl Fn(Responder<'_>, &CacheResponse<'_>) -> Result<T, ServiceError>,
) -> Option<Attempt<T>> {
    let server = node.server;
    let grant = partition.execution.grant();
    let span = node.span(&partition, call.command);

    let converted = Cell::new(None);
    let value_bytes = Cell::new(0);
    let encode = |response: &CacheResponse<'_>| {
        let owner = Responder { node: server.node_name(), partition: grant.partition, epoch: grant.epoch() };
        converted.set(Some(convert(owner, response)?));
        value_bytes.set(response.value_len());
        Ok(Bytes::new())
    };
    let applied = node.attempt(&partition, call, &span, &encode)?;

    // A rejection that has to wait is the error of its wait.
    let response = || converted.take().ok_or_else(|| ServiceError::internal("a command has no response"));
    let (result, wait) = match node.executor.result_or_wait(grant, applied) {
        ExecutedNow::Finished(result) => (result.and_then(|()| response()), None),
        ExecutedNow::Waiting(wait) => (response(), Some(span.attach(wait))),
    };

    let ended_at = server.now();
    let conclusion = partition.execution.conclude_local(wait, ended_at, started_at + call.timeout);

    Some(Attempt { result, value_bytes: value_bytes.get(), conclusion, ended_at, span })
}

/// Leaves it to the router whether the failure is final or the command is retried.
async fn resume(
    client: &CacheClient,
    node: &LocalNode<'_>,
    call: &LocalCall<'_>,
    wants_ttl: bool,
    started_at: Time,
    failure: Refusal,
) -> Result<Reply, CallError> {
    let mut payload = native::encode_command(call.command, client.consistency, 0)?;
    if wants_ttl {
        payload = native::ask_for_ttl(&payload);
    }

    let options = CallOptions { timeout: call.timeout, resend: call.resend };
    node.router.resume_local(started_at, call.key, call.command.name(), payload, options, failure).await
}
