//! The dependencies and counters that all replication tasks of a node share, and their requests to other nodes.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::leader::LeaderHandle;
use super::log_budget::LogBudget;
use super::rate_limit::{SyncPermits, SyncRateLimiter};
use super::step_queue::StepQueue;
use super::traces::HEADERS_MAX_BYTES;
use super::wire::{
    WireResponse, decode_group_response, decode_response, disk_sync_request, encode_group, encode_request,
};
use crate::node::events::EventSender;
use crate::replica::{ReplicationFailure, ReplicationRequest, ReplicationResponse};
use crate::ring::Input;
use crate::rpc::envelope::EnvelopeError;
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Bus, Headers, RequestError};
use crate::service::Service;
use crate::types::{Clock, Epoch, NodeId, PartitionId, RingName};

/// How long a follower may take to sync its write-ahead log before the request is repeated.
pub(in crate::node) const DISK_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// State shared by all replication tasks of a node.
pub(super) struct ReplicationContext {
    pub(super) ring: RingName,
    pub(super) bus: Arc<dyn Bus>,
    pub(super) service: Arc<dyn Service>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) events: EventSender,
    pub(super) response_timeout: Duration,
    /// Timeout for a full-sync chunk, which queues behind earlier chunks. Retrying too early makes a slow node slower.
    pub(super) chunk_timeout: Duration,
    /// Limits the number of concurrent full syncs.
    pub(super) full_sync_permits: Arc<SyncPermits>,
    pub(super) rate_limiter: SyncRateLimiter,
    /// Full-sync bytes that other nodes have acknowledged.
    pub(super) full_sync_bytes: AtomicU64,
    /// Bytes of writes sent to nodes that missed them.
    pub(super) catch_up_bytes: AtomicU64,
    /// Limits the memory of all partitions' replication logs.
    pub(super) log_budget: LogBudget,
    pub(super) steps: Arc<StepQueue<LeaderHandle>>,
}

impl ReplicationContext {
    /// Sends a request to the partition's replica on another node.
    pub(super) async fn request(
        &self,
        partition: PartitionId,
        to: &NodeId,
        request: &ReplicationRequest,
    ) -> Result<ReplicationResponse, ReplicationFailure> {
        self.request_with_timeout(partition, to, request, self.response_timeout).await.map(|wire| wire.response)
    }

    /// Sends appends in one message, and returns a response for each. A single one has the form that every release
    /// reads.
    pub(super) async fn append(
        &self,
        to: &NodeId,
        appends: Vec<(PartitionId, ReplicationRequest)>,
        headers: Headers,
    ) -> Result<Vec<ReplicationResponse>, ReplicationFailure> {
        let (now, count) = (self.clock.now(), appends.len());
        let message = match &appends[..] {
            [(partition, request)] => encode_request(*partition, request, now),
            group => encode_group(group, now),
        };
        drop(appends);
        let decode = |reply: &Bytes| match count {
            1 => decode_response(reply, now).map(|wire| vec![wire.response]),
            _ => decode_group_response(reply, count),
        };
        self.exchange(to, message, headers, self.response_timeout, decode).await
    }

    /// Makes a follower sync its write-ahead log. Repeats the request until it succeeds.
    pub(super) async fn sync_disk(&self, partition: PartitionId, epoch: Epoch, to: &NodeId) {
        let request = disk_sync_request(epoch);
        loop {
            let result = self.request_with_timeout(partition, to, &request, DISK_SYNC_TIMEOUT).await;
            if matches!(result, Ok(WireResponse { response: ReplicationResponse::Fetched(_), .. })) {
                return;
            }
            tokio::time::sleep(self.response_timeout).await;
        }
    }

    pub(super) async fn request_with_timeout(
        &self,
        partition: PartitionId,
        to: &NodeId,
        request: &ReplicationRequest,
        timeout: Duration,
    ) -> Result<WireResponse, ReplicationFailure> {
        let message = encode_request(partition, request, self.clock.now());
        self.exchange(to, message, Headers::new(), timeout, |reply| decode_response(reply, self.clock.now())).await
    }

    async fn exchange<T>(
        &self,
        to: &NodeId,
        message: Result<Bytes, EnvelopeError>,
        mut headers: Headers,
        timeout: Duration,
        decode: impl FnOnce(&Bytes) -> Result<T, EnvelopeError>,
    ) -> Result<T, ReplicationFailure> {
        let Ok(message) = message else { return Err(ReplicationFailure::Timeout) };
        let subject = Intent::Copy.at(&subject::node(&self.ring, to));
        // Drop the trace headers if they could make the message too large to send.
        if !headers.is_empty() && message.len() + HEADERS_MAX_BYTES > self.bus.max_payload() {
            headers.clear();
        }
        match self.bus.request(&subject, headers, message, timeout).await {
            Ok(response) => decode(&response.payload).map_err(|error| {
                ReplicationFailure::Told(ReplicationResponse::Refused(format!(
                    "cannot decode the response from {}: {error}",
                    to.node
                )))
            }),
            Err(RequestError::NoResponders(_)) => Err(ReplicationFailure::NoResponders),
            Err(RequestError::Timeout(..) | RequestError::NotSent(_)) => Err(ReplicationFailure::Timeout),
        }
    }
}
