//! Runs a single command whose key the client's own node owns. See `local_node`, and start at `run_as`.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::cache_client::CacheClient;
#[cfg(feature = "http")]
use super::decode::copy_entry;
use super::decode::decode_response;
use super::local_node::{LocalCall, LocalNode};
#[cfg(feature = "http")]
use crate::cache::model::replies::{GetReply, NewEntry, SetReply, fresh_for};
#[cfg(feature = "http")]
use crate::cache::model::{condition::Condition, limits::check_key};
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::native;
use crate::rpc::server::{Conclusion, OwnerSpan, Refusal, Server};
use crate::rpc::{CallError, CallOptions, Reply, Router, WriteLimit};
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

/// The outcome of a command's first attempt.
enum Attempt<'a> {
    Succeeded,
    /// Boxed, so that the usual outcome is cheap to return.
    Unsettled(Box<UnsettledAttempt<'a>>),
}

/// An attempt that has been rejected, or whose result has yet to be confirmed.
struct UnsettledAttempt<'a> {
    call: LocalCall<'a>,
    result: Result<(), ServiceError>,
    conclusion: Option<Conclusion>,
    started_at: Time,
    span: OwnerSpan,
}

/// How an unsettled attempt ends.
enum Settlement {
    Confirmed,
    /// It has had no effect, and must be routed.
    Declined,
    Replaced(Result<Reply, CallError>),
}

/// Takes the response of a command, under its partition's lock.
type Respond<'r> = dyn Fn(Responder<'_>, &CacheResponse<'_>) -> Result<(), ServiceError> + 'r;

/// The router and server of the client's node, if it is part of one and may call it.
#[inline]
pub(super) fn router_and_server(client: &CacheClient) -> Option<(&Router, Arc<Server>)> {
    if client.is_routed {
        return None;
    }

    let router: &Router = client.caller.local_router()?.downcast_ref()?;

    Some((router, router.server()?))
}

/// The part of an entry's remaining TTL before the client's node would reload it from a database.
#[cfg(feature = "http")]
pub(crate) fn fresh_ttl(client: &CacheClient, key: &[u8], age: Duration, remaining_ttl: Duration) -> Duration {
    let Some((router, server)) = router_and_server(client) else { return remaining_ttl };
    let Some(node) = LocalNode::new(router, &server) else { return remaining_ttl };
    let Some(backed) = node.executor.backing_of(key) else { return remaining_ttl };

    fresh_for(age, remaining_ttl, backed.grace)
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
    options: RunOptions,
    convert: impl Fn(Responder<'_>, &CacheResponse<'_>) -> Result<T, ServiceError>,
) -> Option<Result<T, CallError>> {
    let (router, server) = router_and_server(client)?;
    server.service().builtin_hooks().fast_path?.local_api()?;

    // Nothing below need yield, and a caller's loop must not starve the node's other tasks.
    tokio::task::coop::consume_budget().await;

    let converted = Cell::new(None);
    let attempt = attempt(client, router, &server, key, command, &options, &|owner, response| {
        converted.set(Some(convert(owner, response)?));
        Ok(())
    })?;

    if let Attempt::Unsettled(attempt) = attempt {
        match Box::pin(settle(client, router, &server, *attempt, options.wants_ttl)).await {
            Settlement::Confirmed => {}
            Settlement::Declined => return None,
            Settlement::Replaced(result) => {
                return Some(result.and_then(|reply| {
                    let owner = Responder { node: &reply.node, partition: reply.partition, epoch: reply.epoch };
                    Ok(convert(owner, &decode_response(&reply)?)?)
                }));
            }
        }
    }

    Some(converted.into_inner().ok_or_else(|| ServiceError::internal("a command has no response").into()))
}

/// Admits and executes the command. Returns `None` if it has had no effect and must be routed.
fn attempt<'a>(
    client: &CacheClient,
    router: &Router,
    server: &Arc<Server>,
    key: &'a [u8],
    command: &'a Command<'a>,
    options: &RunOptions,
    respond: &Respond<'_>,
) -> Option<Attempt<'a>> {
    let mut node = LocalNode::new(router, server)?;
    let partition = node.admit(router.partition(key))?;
    let grant = partition.execution.grant();
    let started_at = server.now();

    // The routed path reports and counts a command that is late or invalid.
    let timeout =
        if command.is_read_only() { options.timeout } else { WriteLimit::remaining(started_at, options.timeout) };
    if timeout.is_zero() || command.check(&node.executor.limits, false).is_err() {
        return None;
    }

    let level = client.consistency.unwrap_or(partition.replicas.consistency);
    let given_id = client.given_request_id(key, command).ok()?;
    let resend = node.resend(command, level, given_id, started_at);
    let call = LocalCall { key, command, level, resend, timeout };

    let span = node.span(&partition, command);
    let value_bytes = Cell::new(0);
    let applied = node.attempt(&partition, &call, &span, &|response| {
        let owner = Responder { node: server.node_name(), partition: grant.partition, epoch: grant.epoch() };
        value_bytes.set(response.value_len());
        respond(owner, response).map(|()| Bytes::new())
    })?;

    // A rejection that has to wait is the error of its wait.
    let (result, wait) = match node.executor.result_or_wait(grant, applied) {
        ExecutedNow::Finished(result) => (result, None),
        ExecutedNow::Waiting(wait) => (Ok(()), Some(span.attach(wait))),
    };

    let now = server.now();
    let conclusion = partition.execution.conclude_local(wait, now, started_at + timeout);
    if result.is_ok() && conclusion.is_none() {
        server.observer().answered(command.name(), "ok", now.since(started_at));
        return Some(Attempt::Succeeded);
    }

    if value_bytes.get() > options.held_bytes_max {
        return None;
    }

    Some(Attempt::Unsettled(Box::new(UnsettledAttempt { call, result, conclusion, started_at, span })))
}

/// Awaits the attempt's confirmation. If that fails, the router decides whether the command is retried.
async fn settle(
    client: &CacheClient,
    router: &Router,
    server: &Server,
    attempt: UnsettledAttempt<'_>,
    wants_ttl: bool,
) -> Settlement {
    let UnsettledAttempt { call, result, conclusion, started_at, span } = attempt;
    let LocalCall { key, command, level, timeout, .. } = call;

    let confirmed = match conclusion {
        Some(conclusion) => conclusion.await,
        None => Ok(()),
    };

    let elapsed = server.now().since(started_at);
    let observe = |failure: &Refusal| {
        span.record_error(failure.code());
        server.observe_rejection(command.name(), router.partition(key), failure, elapsed);
    };

    let failure = match (confirmed, result) {
        (Ok(()), Ok(())) => {
            server.observer().answered(command.name(), "ok", elapsed);
            return Settlement::Confirmed;
        }
        (Ok(()), Err(error)) => {
            observe(&Refusal::Service(error.clone()));
            return Settlement::Replaced(Err(error.into()));
        }
        (Err(Refusal::Unknown(reason)), _) if command.is_read_only() => {
            // The routed path can turn to a replica.
            if level == Consistency::Eventual && elapsed < timeout {
                return Settlement::Declined;
            }

            Refusal::NotExecuted(reason)
        }
        (Err(failure), _) => {
            observe(&failure);
            failure
        }
    };
    drop(span);

    let payload = match native::encode_command(command, client.consistency, 0) {
        Ok(payload) if wants_ttl => native::ask_for_ttl(&payload),
        Ok(payload) => payload,
        Err(error) => return Settlement::Replaced(Err(error.into())),
    };

    let options = CallOptions { timeout, resend: call.resend };
    let resumed = router.resume_local(started_at, key, command.name(), payload, options, failure);
    Settlement::Replaced(Box::pin(resumed).await)
}
