//! The short path for keys that the client's own node owns: a command is a function call into the cache.
//!
//! A command that this path does not take is routed as usual, even to the same node. Start at `CacheClient::run_local`.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use super::cache_client::CacheClient;
#[cfg(feature = "http")]
use super::decode::copy_entry;
use crate::cache::engine::local::LocalEngine;
use crate::cache::model::consistency::throttle_for_replicas;
#[cfg(feature = "http")]
use crate::cache::model::{limits::check_key, replies::GetReply};
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::native;
use crate::rpc::server::Server;
use crate::rpc::trace::trace_context;
use crate::rpc::{CallError, Reply, Router};
use crate::service::{Grant, ServiceError};
use crate::types::NodeName;

/// The node in this process.
pub(super) struct LocalNode<'a> {
    pub(super) router: &'a Router,
    pub(super) server: Arc<Server>,
}

impl LocalNode<'_> {
    /// `None` if the node's service is not the cache itself, but wraps it.
    pub(super) fn engine(&self) -> Option<&LocalEngine> {
        self.server.service().local_api()?.downcast_ref()
    }
}

impl CacheClient {
    /// `None` if the client is not part of a node, or the request is traced: the router records the owner's span.
    pub(super) fn local_node(&self) -> Option<LocalNode<'_>> {
        let router: &Router = self.caller.local_router()?.downcast_ref()?;
        let server = router.server()?;
        trace_context().is_none().then_some(LocalNode { router, server })
    }

    /// Whether the owner must record the command under the caller's request ID.
    pub(super) fn needs_dedup(&self, command: &Command<'_>) -> bool {
        self.request_id.is_some() && !command.is_idempotent()
    }

    /// Runs a command on a valid key if this node can do so at once. Returns `None` if it has had no effect and must be
    /// routed.
    pub(super) async fn run_local(
        &self,
        key: &[u8],
        command: &Command<'_>,
        wants_ttl: bool,
        timeout: Duration,
    ) -> Option<Result<Reply, CallError>> {
        let reply = |node: &NodeName, grant: &Grant, response: &CacheResponse<'_>| {
            let payload = native::encode_response(command, wants_ttl, response)?;
            Ok(Reply { partition: grant.partition, node: node.clone(), epoch: grant.epoch(), payload })
        };
        self.run_local_as(key, command, timeout, reply).await
    }

    /// Like `run_local` for a `get`. Leaves the read to the caller if there is a near cache, which must learn of it.
    #[cfg(feature = "http")]
    pub(crate) async fn get_local(&self, key: &[u8]) -> Option<Result<GetReply, CallError>> {
        if self.near.is_some() || check_key(key).is_err() {
            return None;
        }
        let reply = |node: &NodeName, _: &Grant, response: &CacheResponse<'_>| {
            let CacheResponse::Got(found) = response else {
                return Err(ServiceError::internal("not a read's response"));
            };
            Ok(GetReply { node: node.clone(), found: found.as_ref().map(copy_entry).transpose()? })
        };
        self.run_local_as(key, &Command::Get, self.read_timeout, reply).await
    }

    /// `convert` builds the result from the response, which borrows from the locked partition.
    async fn run_local_as<T>(
        &self,
        key: &[u8],
        command: &Command<'_>,
        timeout: Duration,
        convert: impl Fn(&NodeName, &Grant, &CacheResponse<'_>) -> Result<T, ServiceError>,
    ) -> Option<Result<T, CallError>> {
        let node = self.local_node().filter(|_| !self.needs_dedup(command))?;
        let engine = node.engine()?;
        // Nothing below need yield, and a caller's loop must not starve the node's other tasks.
        tokio::task::coop::consume_budget().await;
        let partition = node.router.partition(key);
        let execution = node.server.enter(partition)?;
        let (grant, started_at) = (execution.grant(), node.server.now());
        if !engine.accepts(grant, key, command, self.consistency) {
            return None;
        }
        let executed = command.check(&engine.limits, false).and_then(|()| {
            let converted = Cell::new(None);
            let version = engine.execute(grant, key, command, &|response| {
                converted.set(Some(convert(node.server.node_name(), grant, response)?));
                Ok(())
            })?;
            Ok((converted.into_inner().ok_or_else(|| ServiceError::internal("a command has no response"))?, version))
        });
        if let Ok((_, version)) = &executed
            && !command.is_read_only()
        {
            throttle_for_replicas(grant, *version).await;
        }
        let executed = match execution.confirm(started_at + timeout).await {
            Ok(()) => executed.map_err(CallError::Service),
            Err(_) if command.is_idempotent() => return None,
            Err(reason) => Err(CallError::Unknown { partition, reason }),
        };
        execution.observe(command.name(), executed.as_ref().err(), node.server.now().since(started_at));
        Some(executed.map(|(result, _)| result))
    }
}
