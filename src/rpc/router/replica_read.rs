//! Reads served by a replica, either by preference or because the owner does not respond.
//!
//! A replica's response carries an upper bound on its staleness. The service that holds the replica decides whether the
//! consistency level permits the read. Start at `Router::read`.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;

use super::Router;
use super::attempt::{AttemptOutcome, read_reply};
use super::call_state::CallState;
use super::queued::RouterRef;
use crate::health::LOAD_STEPS;
use crate::rpc::routes::LatencyTracker;
use crate::rpc::trace::trace_context;
use crate::rpc::wire::envelope::{CallHead, seal};
use crate::rpc::wire::subject::{self, Intent};
use crate::rpc::wire::{
    CallError, CallOptions, REPLICA_READ_PREFIX, ReplicaReadReason, ReplicaResponse, Reply, Resend,
};
use crate::service::{Form, Request, ServiceError};
use crate::types::{Epoch, NodeId, PartitionId, ReadFrom, Time};

/// How long to wait for one replica before trying another.
const REPLICA_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of remote replicas queried per attempt.
const MAX_REPLICAS_QUERIED: usize = 2;
/// Load difference within which replicas count as equal. A node's CPU load is quantised into `LOAD_STEPS` steps. Load
/// reports are seconds old, so always choosing the minimum would herd all readers from one node to the next.
const LOAD_STEP_TOLERANCE: u8 = 1;

/// Read access to this process's replicas.
pub(crate) trait LocalReplicaReader: Send + Sync {
    /// This node, which holds the replicas.
    fn node_id(&self) -> &NodeId;

    /// Executes a read against the local replica of the partition.
    fn read(
        &self,
        partition: PartitionId,
        request: &Request,
        reason: ReplicaReadReason,
    ) -> Result<ReplicaResponse, ServiceError>;
}

/// Returns a partition's in-sync set, including the owner, as known locally.
pub(crate) type InSyncLookup = Arc<dyn Fn(PartitionId) -> Vec<NodeId> + Send + Sync>;

/// The router's means of finding and choosing replicas.
#[derive(Default)]
pub(super) struct ReplicaSources {
    in_sync_lookup: RwLock<Option<InSyncLookup>>,
    local: RwLock<Option<Arc<dyn LocalReplicaReader>>>,
    pub(super) latencies: LatencyTracker,
}

fn read_cloned<T: Clone>(cell: &RwLock<Option<T>>) -> Option<T> {
    cell.read().clone()
}

/// A read addressed to a replica.
pub(super) struct ReplicaQuery<'a> {
    partition: PartitionId,
    key: Bytes,
    operation: &'a str,
    payload: Bytes,
    form: Form,
    deadline: Time,
    reason: ReplicaReadReason,
}

impl<'a> ReplicaQuery<'a> {
    /// Builds the query for a plain client's request.
    fn for_request(partition: PartitionId, request: &'a Request, deadline: Time, reason: ReplicaReadReason) -> Self {
        let Request { operation, key, payload, form, .. } = request;
        Self { partition, key: key.clone(), operation, payload: payload.clone(), form: *form, deadline, reason }
    }
}

impl<'a> CallState<'a> {
    pub(super) fn replica_query(&self, reason: ReplicaReadReason) -> ReplicaQuery<'a> {
        let Self { partition, operation, deadline, .. } = *self;
        ReplicaQuery {
            partition,
            key: self.key.clone(),
            operation,
            payload: self.payload.clone(),
            form: Form::Native,
            deadline,
            reason,
        }
    }
}

/// A reply, with its staleness bound if it came from a replica.
type ReplyWithStaleness = (Reply, Option<Duration>);

impl Router {
    /// Sets the lookup used to find replicas.
    pub(crate) fn set_in_sync_lookup(&self, lookup: InSyncLookup) {
        *self.replicas.in_sync_lookup.write() = Some(lookup);
    }

    /// Sets this process's own replicas, if it is a node.
    pub(crate) fn set_local_replicas(&self, replicas: Option<Arc<dyn LocalReplicaReader>>) {
        *self.replicas.local.write() = replicas;
    }

    /// Executes a read on whichever node the read preference `from` allows.
    pub(crate) async fn read(
        &self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        from: ReadFrom,
        timeout: Duration,
    ) -> Result<ReplyWithStaleness, CallError> {
        let mut call = self.begin(key, operation, payload, CallOptions { timeout, resend: Resend::Read });
        let replica_reply = match from {
            ReadFrom::Nearest => {
                let query = call.replica_query(ReplicaReadReason::Preference);
                Box::pin(self.query_nearest(&query)).await
            }
            ReadFrom::Any => {
                let query = call.replica_query(ReplicaReadReason::Preference);
                Box::pin(self.query_any(&query)).await
            }
            ReadFrom::Owner | ReadFrom::Available => None,
        };

        if let Some((reply, age)) = replica_reply {
            return Ok((reply, Some(age)));
        }

        let options = CallOptions { timeout: self.time_left(&call), resend: Resend::Read };
        if let Some(mut queued) = RouterRef::Borrowed(self).queue_encoded(&call.key, operation, options, &call.payload)
        {
            return match poll_fn(|context| queued.poll_success(context)).await {
                Some(reply) => Ok((reply, None)),
                None => Box::pin(queued.resume(call.key, operation, call.payload, from)).await,
            };
        }

        call.replica_fallback = from != ReadFrom::Owner;
        let attempt = self.start_attempt(&mut call, self.now());
        let reply = self.finish(&mut call, attempt).await?;

        Ok((reply, call.staleness))
    }

    /// Serves a plain client's read from a replica, if one responds.
    pub(crate) async fn read_from_replicas(
        &self,
        partition: PartitionId,
        request: &Request,
        deadline: Time,
    ) -> Option<(Reply, Duration)> {
        self.query_replicas(&ReplicaQuery::for_request(partition, request, deadline, ReplicaReadReason::Fallback)).await
    }

    /// Fallback for an unresponsive owner: tries the local replica, then remote ones.
    pub(super) async fn query_replicas(&self, query: &ReplicaQuery<'_>) -> Option<(Reply, Duration)> {
        let in_sync = self.in_sync_by_load(query);
        if let Some(reply) = self.query_local_replica(&in_sync, query) {
            return Some(reply);
        }

        let owner = self.table().route(query.partition).map(|route| route.owner);
        for replica in in_sync.iter().filter(|replica| Some(*replica) != owner.as_ref()).take(MAX_REPLICAS_QUERIED) {
            if let Some(reply) = self.query_replica(replica, query).await {
                return Some(reply);
            }
        }

        None
    }

    /// Serves a plain client's read from the local replica, if there is one and this node is not the owner.
    pub(crate) fn read_local_replica(
        &self,
        partition: PartitionId,
        request: &Request,
        deadline: Time,
    ) -> Option<(Reply, Duration)> {
        let query = ReplicaQuery::for_request(partition, request, deadline, ReplicaReadReason::Preference);
        if self.serves(partition) { None } else { self.query_local_replica(&self.in_sync_by_load(&query), &query) }
    }

    /// Reads from the nearest replica. `None` if that is the owner or the read fails.
    async fn query_nearest(&self, query: &ReplicaQuery<'_>) -> Option<(Reply, Duration)> {
        if self.serves(query.partition) {
            return None;
        }

        let in_sync = self.in_sync_by_load(query);
        if let Some(reply) = self.query_local_replica(&in_sync, query) {
            return Some(reply);
        }

        // This tolerance spans every load step, so it only removes degraded nodes. Latency decides among the rest.
        let in_sync = self.least_loaded(in_sync, LOAD_STEPS);
        let nearest = self.replicas.latencies.nearest(&in_sync, self.now())?;
        let owner = self.table().route(query.partition).map(|route| route.owner);

        if owner.as_ref() == Some(nearest) { None } else { self.query_replica(nearest, query).await }
    }

    /// Reads from a random lightly loaded replica. `None` if the owner is chosen or the read fails.
    async fn query_any(&self, query: &ReplicaQuery<'_>) -> Option<(Reply, Duration)> {
        let in_sync = self.least_loaded(self.in_sync_by_load(query), LOAD_STEP_TOLERANCE);
        let random = usize::try_from(self.parts.chance.number() >> 1).unwrap_or_default();
        let chosen = in_sync.get(random.checked_rem(in_sync.len())?)?;
        let owner = self.table().route(query.partition).map(|route| route.owner);

        if owner.as_ref() == Some(chosen) {
            return None;
        }

        match self.query_local_replica(std::slice::from_ref(chosen), query) {
            Some(reply) => Some(reply),
            None => self.query_replica(chosen, query).await,
        }
    }

    /// The partition's in-sync set, least loaded first.
    fn in_sync_by_load(&self, query: &ReplicaQuery<'_>) -> Vec<NodeId> {
        let mut in_sync =
            read_cloned(&self.replicas.in_sync_lookup).map(|lookup| lookup(query.partition)).unwrap_or_default();
        let now = self.now();
        in_sync.sort_by_cached_key(|replica| self.health().load_step(&replica.node, now));

        in_sync
    }

    /// Keeps the nodes within `tolerance` load steps of the least loaded, which must come first in `in_sync`. A
    /// degraded node's step is `u8::MAX`, so such nodes remain only if all are degraded.
    fn least_loaded(&self, mut in_sync: Vec<NodeId>, tolerance: u8) -> Vec<NodeId> {
        let now = self.now();
        let load_step = |replica: &NodeId| self.health().load_step(&replica.node, now);
        let lowest_step = in_sync.first().map_or(0, load_step);

        in_sync.retain(|replica| load_step(replica) <= lowest_step.saturating_add(tolerance));
        in_sync
    }

    /// Reads from the local replica only if this node is in `eligible`: a replica that has left the in-sync set may be
    /// arbitrarily stale.
    fn query_local_replica(&self, eligible: &[NodeId], query: &ReplicaQuery<'_>) -> Option<(Reply, Duration)> {
        let local = read_cloned(&self.replicas.local).filter(|local| eligible.contains(local.node_id()))?;
        let request = Request {
            operation: query.operation.to_owned(),
            key: query.key.clone(),
            payload: query.payload.clone(),
            form: query.form,
            remaining: query.deadline.since(self.now()),
            once: None,
        };

        let ReplicaResponse { payload, staleness: age } = local.read(query.partition, &request, query.reason).ok()?;
        let node = local.node_id().node.clone();
        Some((Reply { partition: query.partition, node, epoch: Epoch::ZERO, payload }, age))
    }

    async fn query_replica(&self, replica: &NodeId, query: &ReplicaQuery<'_>) -> Option<(Reply, Duration)> {
        let remaining = query.deadline.since(self.now()).min(REPLICA_TIMEOUT);
        let head = CallHead {
            partition: query.partition,
            epoch: Epoch::ZERO,
            hops: query.reason as u8,
            plain: query.form == Form::Plain,
            remaining_ms: u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX),
            operation: [REPLICA_READ_PREFIX, query.operation].concat(),
            key: query.key.to_vec(),
            trace: trace_context(),
            once: None,
        };

        let message = seal(&head, &query.payload).ok()?;
        let subject = Intent::Call.at(&subject::node(self.table().ring(), replica));
        let sent_at = self.now();
        let response = self.parts.bus.request(&subject, Vec::new(), message, remaining).await.ok()?;

        self.replicas.latencies.record(replica, sent_at, self.now());
        let AttemptOutcome::Done(Ok(reply)) = read_reply(query.partition, &response.payload) else { return None };

        let ReplicaResponse { payload, staleness: age } = ReplicaResponse::decode(&reply.payload)?;
        Some((Reply { payload, ..reply }, age))
    }
}
