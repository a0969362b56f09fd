//! The short path for keys that the client's own node owns: a command is a function call into the cache.
//!
//! A command that this path does not take is routed as usual, even to the same node. Start at `run`.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use super::cache_client::CacheClient;
#[cfg(feature = "http")]
use super::decode::copy_entry;
use crate::cache::engine::local::LocalEngine;
#[cfg(feature = "http")]
use crate::cache::model::replies::{GetReply, NewEntry, SetReply};
#[cfg(feature = "http")]
use crate::cache::model::{condition::Condition, limits::check_key};
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::native;
use crate::rpc::server::{LocalExecution, Server};
use crate::rpc::trace::trace_context;
use crate::rpc::{CallError, Reply, Router, WriteLimit};
use crate::service::{Grant, ServiceError};
use crate::types::NodeName;

/// The node in this process.
pub(super) struct LocalNode<'a> {
    pub(super) router: &'a Router,
    pub(super) server: Arc<Server>,
}

impl<'a> LocalNode<'a> {
    /// `None` if the client is not part of a node, or the request is traced: the router records the owner's span.
    pub(super) fn of(client: &'a CacheClient) -> Option<Self> {
        let router: &Router = client.caller.local_router()?.downcast_ref()?;
        let server = router.server()?;
        trace_context().is_none().then_some(Self { router, server })
    }

    /// `None` if the node's service is not the cache itself, but wraps it.
    pub(super) fn engine(&self) -> Option<&LocalEngine> {
        self.server.service().local_api()?.downcast_ref()
    }
}

/// Whether `run` may execute any of this client's commands. Much cheaper than creating its future.
pub(super) fn is_possible(client: &CacheClient) -> bool {
    !client.is_routed && client.caller.local_router().is_some()
}

/// Whether the owner must record the command under the caller's request ID.
pub(super) fn needs_dedup(client: &CacheClient, command: &Command<'_>) -> bool {
    client.request_id.is_some() && !command.is_idempotent()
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
    let reply = |node: &NodeName, grant: &Grant, response: &CacheResponse<'_>| {
        let payload = native::encode_response(command, wants_ttl, response)?;
        Ok(Reply { partition: grant.partition, node: node.clone(), epoch: grant.epoch(), payload })
    };

    run_as(client, key, command, timeout, reply).await
}

/// Like `run` for a `get`. Leaves the read to the caller if there is a near cache, which must learn of it.
#[cfg(feature = "http")]
pub(crate) async fn get_local(client: &CacheClient, key: &[u8]) -> Option<Result<GetReply, CallError>> {
    if client.near.is_some() || check_key(key).is_err() {
        return None;
    }

    let reply = |node: &NodeName, _: &Grant, response: &CacheResponse<'_>| {
        let CacheResponse::Got(found) = response else {
            return Err(ServiceError::internal("not a read's response"));
        };

        Ok(GetReply { node: node.clone(), found: found.as_ref().map(copy_entry).transpose()? })
    };

    run_as(client, key, &Command::Get, client.read_timeout, reply).await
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

    let reply = |node: &NodeName, _: &Grant, response: &CacheResponse<'_>| match *response {
        CacheResponse::Stored { version, created } => Ok(SetReply { node: node.clone(), version, created }),
        _ => Err(ServiceError::internal("not a write's response")),
    };

    run_as(client, key, &command, client.write_timeout, reply).await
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
    timeout: Duration,
    convert: impl Fn(&NodeName, &Grant, &CacheResponse<'_>) -> Result<T, ServiceError>,
) -> Option<Result<T, CallError>> {
    if client.is_routed || needs_dedup(client, command) {
        return None;
    }

    let node = LocalNode::of(client)?;
    let engine = node.engine()?;

    // Nothing below need yield, and a caller's loop must not starve the node's other tasks.
    tokio::task::coop::consume_budget().await;
    let partition = node.router.partition(key);
    let execution = LocalExecution::begin(&node.server, partition)?;
    let grant = execution.grant();
    let started_at = node.server.now();

    if !command.is_read_only() && WriteLimit::remaining(started_at, timeout).is_zero() {
        return None;
    }

    // The routed path reports and counts an invalid command.
    if !engine.accepts(grant, key, command, client.consistency) || command.check(&engine.limits, false).is_err() {
        return None;
    }

    let executed = {
        let converted = Cell::new(None);
        let executed = engine.execute(grant, key, command, &|response| {
            converted.set(Some(convert(node.server.node_name(), grant, response)?));
            Ok(())
        });

        executed
            .and_then(|()| converted.into_inner().ok_or_else(|| ServiceError::internal("a command has no response")))
    };

    let executed = match execution.confirm(started_at + timeout).await {
        Ok(()) => executed.map_err(CallError::Service),
        Err(_) if command.is_read_only() => return None,
        Err(reason) => Err(CallError::Unknown { partition, reason }),
    };

    execution.observe(command.name(), executed.as_ref().err(), node.server.now().since(started_at));
    Some(executed)
}
