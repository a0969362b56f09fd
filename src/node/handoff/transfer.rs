//! Sends a partition's state from the old owner to the new one, followed by the *offer*: the invitation to claim the
//! partition.
//!
//! `send` streams numbered chunks, with a limit on how many are unacknowledged. The receiving side is in `staging`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::activity::TransferActivity;
use crate::ring::{StepFailure, Timing};
use crate::rpc::envelope::{ChunkHead, FarewellHead, Verdict, open, seal};
use crate::rpc::subject::Intent;
use crate::rpc::{Bus, RequestError};
use crate::service::{BoxError, Grant, Service};
use crate::types::{ChunkWindow, Clock, Epoch, PartitionId, Time};

/// Maximum chunks in flight.
const MAX_CHUNKS_IN_FLIGHT: usize = 8;
/// Timeout for each attempt to send a chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(2);
const CHUNK_ATTEMPTS: u32 = 3;
/// How long a leaving node waits for a peer to learn the new owners of its partitions.
const LEAVE_NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Upper bound on the size of a chunk's header.
const HEADER_MAX_BYTES: usize = 1024;
/// Maximum chunk size, even if the server accepts more. It fits the largest cache entry, and larger chunks are no
/// faster.
const MAX_CHUNK_BYTES: usize = 1024 * 1024;

/// The payload of an offer whose sender keeps its state for as long as the target's claim lists it.
pub(in crate::node) const KEEPS_STATE: &[u8] = &[1];

/// Summary of a completed transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::node) struct TransferSummary {
    /// Stream ID.
    pub(in crate::node) stream: u64,
    /// Number of chunks.
    pub(in crate::node) chunks: u32,
    /// Total payload size.
    pub(in crate::node) bytes: u64,
    /// When the last chunk was created.
    pub(in crate::node) created_at: Time,
}

/// Streams the partition's state to the node at `subject`. `stream` identifies this attempt.
///
/// Only a lack of progress fails the transfer: the service has `hook_limit` to return from `snapshot` and to produce
/// each chunk, and the target has `move_timeout` to acknowledge each chunk. Progress is recorded in `activity`.
pub(in crate::node) async fn send(
    bus: &dyn Bus,
    service: &dyn Service,
    grant: &Grant,
    clock: &dyn Clock,
    timing: &Timing,
    subject: &str,
    stream: u64,
    activity: &TransferActivity,
    window: &ChunkWindow,
) -> Result<TransferSummary, StepFailure> {
    let record_progress = || activity.record((grant.partition, grant.epoch()));

    // `on_release` has returned.
    record_progress();
    let max_bytes = bus.max_payload().saturating_sub(HEADER_MAX_BYTES).min(MAX_CHUNK_BYTES);
    let chunks = within_hook_limit(timing.hook_limit, service.snapshot(grant, max_bytes)).await?;
    let head = ChunkHead { partition: grant.partition, epoch: grant.epoch(), stream, sequence: 0, checksum: 0 };
    let subject = Intent::Chunk.at(subject);
    let hook_limit = timing.hook_limit;

    let chunks = futures::stream::try_unfold(chunks, move |mut chunks| async move {
        let chunk = within_hook_limit(hook_limit, chunks.try_next()).await?;
        Ok::<_, StepFailure>(chunk.map(|chunk| (chunk, chunks)))
    });

    let numbered = chunks.boxed().zip(futures::stream::iter(0u32..));
    let created_at = AtomicU64::new(clock.now().as_nanos());
    let numbered = numbered.inspect(|_| created_at.store(clock.now().as_nanos(), Ordering::Relaxed));

    let acknowledged = numbered.map(|(chunk, sequence)| {
        let bytes = chunk.as_ref().map_or(0, Bytes::len);
        let sending = send_acknowledged(bus, &subject, ChunkHead { sequence, ..head }, chunk, timing.move_timeout);

        window.send(clock, bytes, sending)
    });

    // Empty chunks do not count, because the target's limit on staged bytes would never end a stream of them.
    let sizes = acknowledged.buffered(MAX_CHUNKS_IN_FLIGHT).inspect_ok(|bytes| {
        if *bytes > 0 {
            record_progress();
        }
    });

    let sizes: Vec<u64> = sizes.try_collect().await?;
    record_progress();

    let count = u32::try_from(sizes.len()).map_err(|_| "too many chunks".to_owned())?;
    Ok(TransferSummary {
        stream,
        chunks: count,
        bytes: sizes.iter().sum(),
        created_at: Time::from_nanos(created_at.load(Ordering::Relaxed)),
    })
}

/// Waits for one step of the service's `snapshot`. A step that reaches the limit is cancelled.
async fn within_hook_limit<T>(
    limit: Duration,
    step: impl Future<Output = Result<T, BoxError>>,
) -> Result<T, StepFailure> {
    match tokio::time::timeout(limit, step).await {
        Ok(result) => result.map_err(StepFailure::snapshot),
        Err(_) => Err(StepFailure::snapshot(format!("no result within {limit:?}"))),
    }
}

/// Sends one chunk, and returns its size once it is acknowledged.
async fn send_acknowledged(
    bus: &dyn Bus,
    subject: &str,
    head: ChunkHead,
    chunk: Result<Bytes, StepFailure>,
    timeout: Duration,
) -> Result<u64, StepFailure> {
    let payload = chunk?;
    let message =
        seal(&ChunkHead { checksum: xxh3_64(&payload), ..head }, &payload).map_err(|error| error.to_string())?;
    let sent = tokio::time::timeout(timeout, send_chunk(bus, subject, message)).await;

    sent.map_err(|_| format!("the target did not acknowledge a chunk within {timeout:?}"))??;
    Ok(payload.len() as u64)
}

async fn send_chunk(bus: &dyn Bus, subject: &str, message: Bytes) -> Result<(), String> {
    let mut last_error = String::new();
    for _ in 0..CHUNK_ATTEMPTS {
        match bus.request(subject, Vec::new(), message.clone(), CHUNK_TIMEOUT).await {
            Ok(response) => return open_verdict(&response.payload),
            // Safe to retry: the receiver deduplicates by sequence number.
            Err(error @ RequestError::Timeout(..)) => last_error = error.to_string(),
            Err(error) => return Err(error.to_string()),
        }
    }

    Err(last_error)
}

/// Tells the target that the state is complete and that it may claim the partition. A timeout is not a rejection.
pub(in crate::node) async fn offer<T: Serialize>(
    bus: &dyn Bus,
    subject: &str,
    intent: Intent,
    head: &T,
    payload: &[u8],
    timeout: Duration,
) -> Result<(), String> {
    let message = seal(head, payload).map_err(|error| error.to_string())?;
    let subject = intent.at(subject);
    match bus.request(&subject, Vec::new(), message, timeout).await {
        Ok(response) => open_verdict(&response.payload),
        // The offer may have arrived. The handoff completes if the target claims the partition, and otherwise reaches
        // its deadline.
        Err(RequestError::Timeout(..)) => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Tells a peer that this node is leaving, and waits until the peer knows the new owners at `epochs`. Failure is
/// ignored: a peer that does not respond is either gone, or will get "no responders" when it next sends to this node.
pub(in crate::node) async fn notify_leave(bus: &dyn Bus, subject: String, epochs: &[(PartitionId, Epoch)]) {
    // The message always fits: 4096 partitions with small epochs take 16 KiB.
    let Ok(message) = seal(&FarewellHead { epochs: epochs.to_vec() }, &[]) else { return };

    let subject = Intent::Farewell.at(&subject);
    let _ = bus.request(&subject, Vec::new(), message, LEAVE_NOTIFICATION_TIMEOUT).await;
}

/// Decodes the response to a chunk or an offer: acceptance, or the reason for rejection.
fn open_verdict(payload: &Bytes) -> Verdict {
    let (verdict, _) = open::<Verdict>(payload).map_err(|error| error.to_string())?;
    verdict
}

/// Encodes the response to a chunk or an offer.
pub(in crate::node) fn seal_verdict(verdict: &Verdict) -> Bytes {
    // Cannot fail, because reasons are short.
    seal(verdict, &[]).unwrap_or_default()
}
