//! Full sync: streams the service's snapshot to a replica, with a window of unacknowledged chunks.
//!
//! A full sync survives a broken connection: an unacknowledged message is retried once the peer responds again, and the
//! snapshot continues from there. It fails if it is cancelled, is rejected, or stalls. Start at `full_sync`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;

use super::context::ReplicationContext;
use super::leader::LeaderHandle;
use super::progress::FullSyncProgress;
use super::wire::{RecoveryRequest, RecoveryResponse, WireResponse};
use crate::node::base::{catch_panic, catch_panic_sync};
use crate::replica::{CHUNK_WINDOW, ReplicationFailure, ReplicationRequest, ReplicationResponse};
use crate::ring::{Event, StepFailure};
use crate::service::ServiceError;
use crate::types::guard::{Guard, holds};
use crate::types::{Backoff, ErrorCode, NodeId, Throttle, Time, Version};

/// Upper bound on the message overhead of a chunk.
const CHUNK_OVERHEAD_BYTES: usize = 1024;
/// A full sync fails after this long without an acknowledgement.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// Backoff range for probing an unresponsive peer.
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Interval between the requests to a peer that is saving its replica.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between progress events.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// One attempt at a full sync to one learner.
struct FullSyncSender<'a> {
    leader: &'a LeaderHandle,
    context: &'a ReplicationContext,
    to: &'a NodeId,
    /// Identifies this attempt, so that the receiver can ignore the chunks of earlier ones.
    stream: u64,
    /// The owner's last version when the full sync began. Later writes are sent from the log.
    since: Version,
    last_ack: Mutex<Time>,
    progress_throttle: Throttle,
}

impl FullSyncSender<'_> {
    fn now(&self) -> Time {
        self.context.clock.now()
    }

    /// The owner's last version. Fails if the full sync was cancelled.
    fn tail(&self) -> Result<Version, ReplicationFailure> {
        self.leader.full_sync_tail(self.to, self.stream).ok_or_else(|| {
            match self.leader.outpaced(self.to, self.stream) {
                Some(bytes) => ReplicationFailure::Told(ReplicationResponse::Refused(format!(
                    "more than {bytes} bytes were written to the partition during the full sync: raise --copy-rate or \
                 --copy-parallel, or reduce the write rate"
                ))),
                None => ReplicationFailure::Timeout,
            }
        })
    }

    fn begin(&self) -> ReplicationRequest {
        ReplicationRequest::CopyBegin { epoch: self.leader.epoch(), stream: self.stream, since: self.since }
    }

    /// Sends one request. Returns `None` if there was no response.
    async fn request(&self, request: &ReplicationRequest) -> Result<Option<WireResponse>, ReplicationFailure> {
        self.tail()?;
        let context = self.context;
        match context.request_until_lost(self.leader.partition(), self.to, request).await {
            Ok(response) => Ok(Some(response)),
            Err(ReplicationFailure::Timeout) => {
                context.full_sync_permits.congested();
                Ok(None)
            }
            Err(ReplicationFailure::NoResponders) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Sends a message until it gets a response; the receiver ignores duplicates. `build_request` is called for each
    /// attempt, so that the age that a chunk carries is current.
    async fn send(&self, build_request: impl Fn() -> ReplicationRequest) -> Result<WireResponse, ReplicationFailure> {
        let started_at = self.now();
        loop {
            if let Some(response) = self.request(&build_request()).await? {
                *self.last_ack.lock() = self.now();
                return Ok(response);
            }

            self.wait_for_peer(started_at).await?;
        }
    }

    /// Probes the peer with a duplicate `CopyBegin`, which is much cheaper than resending the chunk.
    async fn wait_for_peer(&self, started_at: Time) -> Result<(), ReplicationFailure> {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
        loop {
            let last_ack = *self.last_ack.lock();
            if self.now().since(last_ack.max(started_at)) >= STALLED_AFTER {
                return Err(ReplicationFailure::Timeout);
            }

            tokio::time::sleep(backoff.next_delay()).await;

            if let Some(reply) = self.request(&self.begin()).await? {
                return expect_accepted(reply.response);
            }
        }
    }

    async fn send_chunk(&self, number: u32, created_at: Time, body: Bytes) -> Result<(), ReplicationFailure> {
        let epoch = self.leader.epoch();
        let stream = self.stream;
        let build_request =
            || ReplicationRequest::chunk(epoch, stream, number, self.now().since(created_at), body.clone());

        let link = self.context.peers.to(self.to, self.now());
        let reply = link.chunks.send(&*self.context.clock, body.len(), self.send(build_request)).await?;
        expect_accepted(reply.response)?;

        let progress = self.leader.record_synced_bytes(self.to, self.now(), body.len());
        self.context.full_sync_bytes.fetch_add(body.len() as u64, Ordering::Relaxed);
        if let Some(progress) = progress.filter(|progress| progress.elapsed() >= PROGRESS_INTERVAL)
            && self.progress_throttle.pass(self.now()).is_some()
        {
            self.emit_progress(progress);
        }
        Ok(())
    }

    fn emit_progress(&self, progress: FullSyncProgress) {
        self.context.events.emit(Event::CopyProgress {
            partition: self.leader.partition(),
            to: self.to.node.clone(),
            bytes: progress.bytes,
            of_bytes: progress.total_bytes(),
            bytes_per_second: progress.bytes_per_second(),
            remaining: progress.remaining(),
        });
    }

    /// Sends all chunks of the snapshot within the window, and returns their number.
    async fn send_all(&self) -> Result<u32, ReplicationFailure> {
        let context = self.context;
        let max_bytes = context.bus.max_payload().saturating_sub(CHUNK_OVERHEAD_BYTES);
        let snapshot_failure = |error| self.report_snapshot_failure(error);
        let chunks = context.service.copy_snapshot(&self.leader.grant, max_bytes).await.map_err(snapshot_failure)?;
        let numbered = chunks.map_err(snapshot_failure).boxed().zip(futures::stream::iter(0_u32..));

        let rate_limited = numbered.then(|(chunk, number)| async move {
            let body = chunk?;
            let created_at = context.clock.now();
            context.rate_limiter.take(body.len()).await;

            Ok::<_, ReplicationFailure>((number, created_at, body))
        });

        let acknowledged =
            rate_limited.boxed().map_ok(|(number, created_at, body)| self.send_chunk(number, created_at, body));
        let window = CHUNK_WINDOW as usize;
        acknowledged.try_buffered(window).try_fold(0_u32, |count, ()| async move { Ok(count + 1) }).await
    }

    /// While the in-sync set is too small, the peer may be eligible, so it saves its replica before that is erased.
    /// The peer itself gives up if its disk stalls or fails. If it is silent, the full sync fails.
    async fn secure_fallback(&self) -> Result<(), ReplicationFailure> {
        let is_needed = || {
            let replicas = self.leader.committed_replicas();
            self.leader.has_log() && !replicas.suffice_for(replicas.consistency)
        };

        if !self.context.has_state || !holds(Guard::FallbackBeforeSync) {
            return Ok(());
        }

        let mut heard_at = self.now();
        let request = RecoveryRequest::SaveFallback { partition: self.leader.partition() };

        while is_needed() {
            self.tail()?;

            match self.context.request_recovery(self.to, request).await {
                Ok(RecoveryResponse::Saved) => break,
                Ok(_) => heard_at = self.now(),
                Err(_) if self.now().since(heard_at) >= STALLED_AFTER => return Err(ReplicationFailure::Timeout),
                Err(_) => {}
            }

            tokio::time::sleep(FALLBACK_POLL_INTERVAL).await;
        }

        Ok(())
    }

    async fn run(&self) -> Result<(), ReplicationFailure> {
        self.secure_fallback().await?;
        expect_accepted(self.send(|| self.begin()).await?.response)?;
        let chunks = self.send_all().await?;
        let epoch = self.leader.epoch();
        let stream = self.stream;
        let until = self.tail()?;

        match self.send(|| ReplicationRequest::CopyEnd { epoch, stream, chunks, until }).await? {
            WireResponse { response: ReplicationResponse::At(_), shortage } => {
                self.leader.finish_full_sync(self.to, self.now(), shortage);
                Ok(())
            }
            WireResponse { response, .. } => Err(ReplicationFailure::Told(response)),
        }
    }

    /// Reports an error of the service's snapshot as a failed hook, and returns the failure of the full sync.
    fn report_snapshot_failure(&self, error: crate::service::BoxError) -> ReplicationFailure {
        // Replication starts before `on_own` and ends after a handoff, so a service may rightly say that it is not the
        // owner.
        if error.downcast_ref::<ServiceError>().is_some_and(|error| error.code == ErrorCode::Unavailable.as_str()) {
            return ReplicationFailure::Told(ReplicationResponse::Refused(error.to_string()));
        }

        let reason = StepFailure::snapshot(error).reason;
        let partitions = vec![self.leader.partition()];
        self.context.events.emit(Event::HookFailed { hook: "snapshot", partitions, reason: reason.clone() });

        ReplicationFailure::Told(ReplicationResponse::Refused(reason))
    }

    fn emit_result(&self, result: &Result<(), ReplicationFailure>) {
        let Some(progress) = self.leader.full_sync_progress(self.to) else { return };

        let partition = self.leader.partition();
        let to = self.to.node.clone();
        let bytes = progress.bytes;
        let took = progress.elapsed();

        match result {
            Ok(()) => self.context.events.emit(Event::CopyDone { partition, to: to.clone(), bytes, took }),
            Err(failure) => {
                let reason = describe_failure(failure);
                self.context.events.emit(Event::CopyFailed { partition, to: to.clone(), bytes, reason });
            }
        }

        if let Some(shortage) = progress.shortage {
            let wanted_bytes = progress.estimate().unwrap_or(bytes);
            let bound_bytes = shortage.bound_bytes;
            let evicted = shortage.evicted;

            self.context.events.emit(Event::CopyShort { partition, to, evicted, wanted_bytes, bound_bytes });
        }
    }
}

/// Runs a full sync of the partition to `to`.
pub(super) async fn full_sync(
    leader: &LeaderHandle,
    context: &ReplicationContext,
    to: &NodeId,
    stream: u64,
) -> Result<(), ReplicationFailure> {
    let replicas = leader.committed_replicas();
    let in_sync = replicas.in_sync.min(replicas.factor);
    let permit = context.full_sync_permits.acquire(in_sync).await.ok_or(ReplicationFailure::Timeout)?;
    let since = leader.begin_full_sync(to, stream).ok_or(ReplicationFailure::Timeout)?;
    let now = context.clock.now();
    let partition = leader.partition();
    let estimated_bytes = catch_panic_sync(|| context.service.held_bytes(partition)).unwrap_or_default();

    leader.track_full_sync(to, FullSyncProgress::new(now, estimated_bytes, context.rate_limiter.bytes_per_second));
    context.events.emit(Event::CopyStarted { partition, to: to.node.clone(), of_bytes: estimated_bytes });

    let sender = FullSyncSender {
        leader,
        context,
        to,
        stream,
        since,
        last_ack: Mutex::new(now),
        progress_throttle: Throttle::new(PROGRESS_INTERVAL),
    };

    let result = tokio::select! {
        biased;
        // A panic in the service's snapshot is an ordinary failure, and the full sync is retried.
        result = catch_panic(sender.run()) => {
            result.unwrap_or_else(|panic| Err(sender.report_snapshot_failure(panic.into())))
        }
        // A request to a dead learner would hold the permit until it times out, and delay the syncs that replace it.
        () = leader.full_sync_cancelled(to, stream) => Err(ReplicationFailure::Timeout),
    };

    sender.emit_result(&result);

    if result.is_ok() {
        permit.succeeded();
    }

    result
}

fn describe_failure(failure: &ReplicationFailure) -> String {
    match failure {
        ReplicationFailure::Told(ReplicationResponse::Refused(reason)) => reason.clone(),
        ReplicationFailure::Told(ReplicationResponse::Stale { promised }) => {
            format!("the replica knows a newer owner, at epoch {promised}")
        }
        ReplicationFailure::Told(_) => "the replica no longer has the data that was sent".to_owned(),
        ReplicationFailure::Timeout | ReplicationFailure::NoResponders => {
            "the full sync was cancelled, or the replica did not respond".to_owned()
        }
    }
}

fn expect_accepted(response: ReplicationResponse) -> Result<(), ReplicationFailure> {
    match response {
        ReplicationResponse::Accepted | ReplicationResponse::At(_) => Ok(()),
        response => Err(ReplicationFailure::Told(response)),
    }
}
