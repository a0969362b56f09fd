//! The dependencies and counters that all replication tasks of a node share, and their requests to other nodes.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use tokio::sync::mpsc;

use super::linger::WriteRate;
use super::log_budget::LogBudget;
use super::rate_limit::{SyncPermits, SyncRateLimiter};
use super::traces::HEADERS_MAX_BYTES;
use super::wire::{WireResponse, decode_response, disk_sync_request, encode_request};
use crate::node::events::EventSender;
use crate::replica::{ReplicationFailure, ReplicationRequest, ReplicationResponse};
use crate::ring::Input;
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
    pub(super) write_rate: WriteRate,
}

impl ReplicationContext {
    /// Sends a request to the partition's replica on another node.
    pub(super) async fn request(
        &self,
        partition: PartitionId,
        to: &NodeId,
        request: &ReplicationRequest,
    ) -> Result<ReplicationResponse, ReplicationFailure> {
        self.request_with_timeout(partition, to, request, Headers::new(), self.response_timeout)
            .await
            .map(|wire| wire.response)
    }

    /// Makes a follower sync its write-ahead log. Repeats the request until it succeeds.
    pub(super) async fn sync_disk(&self, partition: PartitionId, epoch: Epoch, to: &NodeId) {
        let request = disk_sync_request(epoch);
        loop {
            let result = self.request_with_timeout(partition, to, &request, Headers::new(), DISK_SYNC_TIMEOUT).await;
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
        mut headers: Headers,
        timeout: Duration,
    ) -> Result<WireResponse, ReplicationFailure> {
        let Ok(message) = encode_request(partition, request, self.clock.now()) else {
            return Err(ReplicationFailure::Timeout);
        };
        let subject = Intent::Copy.at(&subject::node(&self.ring, to));
        // Drop the trace headers if they could make the message too large to send.
        if !headers.is_empty() && message.len() + HEADERS_MAX_BYTES > self.bus.max_payload() {
            headers.clear();
        }
        match self.bus.request(&subject, headers, message, timeout).await {
            Ok(response) => decode_response(&response.payload, self.clock.now()).map_err(|error| {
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
