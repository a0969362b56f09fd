//! The dependencies and counters that all replication tasks of a node share, and their requests to other nodes.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use super::flow::backlog::ReplicationBacklog;
use super::flow::delivery::PeerChannel;
use super::flow::peers::{ReplicationLink, ReplicationLinks};
use super::leader::LeaderHandle;
use super::log_budget::LogBudget;
use super::rate_limit::{SyncPermits, SyncRateLimiter};
use super::step_queue::StepQueue;
use super::traces::HEADERS_MAX_BYTES;
use super::wire::{
    DurabilityResponse, RecoveryRequest, RecoveryResponse, RefillMessage, RefillResponse, WireResponse,
    decode_durability_response, decode_group_response, decode_recovery_response, decode_refill_response,
    decode_response, disk_sync_request, encode_durability, encode_group, encode_recovery, encode_refill,
    encode_request,
};
use crate::node::events::EventSender;
use crate::replica::{ReplicationFailure, ReplicationRequest, ReplicationResponse};
use crate::ring::io::Input;
use crate::rpc::envelope::EnvelopeError;
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Bus, Headers};
use crate::service::Service;
use crate::types::{Clock, Epoch, NodeId, PartitionId, RingName, Time, Version};

/// How long a follower may take to sync its write-ahead log before the request is repeated.
pub(in crate::node) const DISK_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// State shared by all replication tasks of a node.
pub(super) struct ReplicationContext {
    pub(super) ring: RingName,
    pub(super) bus: Arc<dyn Bus>,
    pub(super) service: Arc<dyn Service>,
    /// Whether the service is stateful, so that its replicas may be the only copies of its data.
    pub(super) has_state: bool,
    /// Whether the service acknowledges only what the members have synced.
    pub(super) service_syncs: bool,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) events: EventSender,
    /// See `Bounds::silent_after`.
    pub(super) silent_after: Duration,
    pub(super) peers: ReplicationLinks,
    pub(super) backlog: Arc<ReplicationBacklog>,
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
    /// Sends a request to the partition's replica on another node. Times out if that node is silent.
    pub(super) async fn request(
        &self,
        partition: PartitionId,
        to: &NodeId,
        request: &ReplicationRequest,
    ) -> Result<ReplicationResponse, ReplicationFailure> {
        tokio::select! {
            biased;
            result = self.request_until_lost(partition, to, request) => result.map(|wire| wire.response),
            () = self.silence_of(to, self.clock.now()) => Err(ReplicationFailure::Timeout),
        }
    }

    /// When a peer that has owed a reply since `awaited_since` counts as silent, unless its link makes progress.
    pub(super) fn silent_at(&self, peer: &NodeId, awaited_since: Time) -> Time {
        self.peers.silence_begins_at(peer, awaited_since) + self.silent_after
    }

    async fn silence_of(&self, peer: &NodeId, awaited_since: Time) {
        let mut remaining = self.silent_after;

        while !remaining.is_zero() {
            tokio::time::sleep(remaining).await;
            remaining = self.silent_at(peer, awaited_since).since(self.clock.now());
        }
    }

    /// Sends appends in one message, and returns a response for each. A single one has the form that every release
    /// reads.
    pub(super) async fn append(
        &self,
        to: &NodeId,
        link: &ReplicationLink,
        appends: Vec<(PartitionId, ReplicationRequest)>,
        headers: Headers,
    ) -> Result<Vec<ReplicationResponse>, ReplicationFailure> {
        let now = self.clock.now();
        let count = appends.len();
        let message = match &appends[..] {
            [(partition, request)] => encode_request(*partition, request, now),
            group => encode_group(group, now),
        };

        drop(appends);
        let decode = |reply: &Bytes| match count {
            1 => decode_response(reply, now).map(|wire| vec![wire.response]),
            _ => decode_group_response(reply, count),
        };

        self.exchange(to, link, message, headers, decode).await
    }

    /// Makes a follower sync its write-ahead log. Repeats the request until it succeeds.
    pub(super) async fn sync_disk(&self, partition: PartitionId, epoch: Epoch, to: &NodeId) {
        let message = encode_request(partition, &disk_sync_request(epoch), Time::ZERO).unwrap_or_default();
        let subject = self.subject_of(to);

        // The replies to later messages overtake this one, so only a timeout can show that it was lost.
        loop {
            if let Ok(reply) = self.bus.request(&subject, Headers::new(), message.clone(), DISK_SYNC_TIMEOUT).await
                && let Ok(wire) = decode_response(&reply.payload, Time::ZERO)
                && matches!(wire.response, ReplicationResponse::Fetched(_))
            {
                return;
            }

            tokio::time::sleep(self.silent_after / 2).await;
        }
    }

    /// Asks a follower to make its replicas durable up to `versions`. Returns `None` if it does not respond.
    pub(super) async fn request_durability(
        &self,
        to: &NodeId,
        versions: &[(PartitionId, Version)],
        timeout: Duration,
    ) -> Option<DurabilityResponse> {
        let message = encode_durability(versions).ok()?;
        let reply = self.bus.request(&self.subject_of(to), Headers::new(), message, timeout).await.ok()?;

        decode_durability_response(&reply.payload).ok()
    }

    /// Like `request`, but waits for a silent node too, until the request is known to be lost.
    pub(super) async fn request_until_lost(
        &self,
        partition: PartitionId,
        to: &NodeId,
        request: &ReplicationRequest,
    ) -> Result<WireResponse, ReplicationFailure> {
        let now = self.clock.now();
        let message = encode_request(partition, request, now);
        let link = self.peers.to(to, now);

        self.exchange(to, &link, message, Headers::new(), |reply| decode_response(reply, self.clock.now())).await
    }

    /// Waits for the response until the message is known to be lost.
    pub(super) async fn request_refill(
        &self,
        to: &NodeId,
        message: &RefillMessage,
    ) -> Result<RefillResponse, ReplicationFailure> {
        let link = self.peers.to(to, self.clock.now());
        self.exchange(to, &link, encode_refill(message), Headers::new(), decode_refill_response).await
    }

    /// Waits for the response until the request is known to be lost.
    pub(super) async fn request_recovery(
        &self,
        to: &NodeId,
        request: RecoveryRequest,
    ) -> Result<RecoveryResponse, ReplicationFailure> {
        let link = self.peers.to(to, self.clock.now());
        self.exchange(to, &link, encode_recovery(&request), Headers::new(), decode_recovery_response).await
    }

    fn subject_of(&self, peer: &NodeId) -> String {
        Intent::Copy.at(&subject::node(&self.ring, peer))
    }

    async fn exchange<T>(
        &self,
        to: &NodeId,
        link: &ReplicationLink,
        message: Result<Bytes, EnvelopeError>,
        mut headers: Headers,
        decode: impl FnOnce(&Bytes) -> Result<T, EnvelopeError>,
    ) -> Result<T, ReplicationFailure> {
        let Ok(message) = message else { return Err(ReplicationFailure::Timeout) };

        // Drop the trace headers if they could make the message too large to send.
        if !headers.is_empty() && message.len() + HEADERS_MAX_BYTES > self.bus.max_payload() {
            headers.clear();
        }

        // This leaves time to detect a loss and send the message again before the peer counts as silent.
        let probe_interval = self.silent_after / 3;
        let subject = self.subject_of(to);
        let channel = PeerChannel { bus: &*self.bus, clock: &*self.clock, link, subject: &subject, probe_interval };
        let reply = channel.request(headers, message).await?;

        decode(&reply).map_err(|error| {
            let reason = format!("cannot decode the response from {}: {error}", to.node);
            ReplicationFailure::Told(ReplicationResponse::Refused(reason))
        })
    }
}
