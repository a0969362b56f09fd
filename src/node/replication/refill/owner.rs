//! The owner's side of a refill: sends the service's messages one after another, at the rate of full syncs.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;

use crate::node::replication::manager::ReplicaManager;
use crate::node::replication::wire::{RefillMessage, RefillResponse};
use crate::ring::{RefillOutcome, RefillRequest};
use crate::service::RefillStep;
use crate::types::Version;

/// Upper bound on the overhead of a message.
const OVERHEAD_BYTES: usize = 1024;
/// A refill fails if the target has not responded for this long.
const STALLED_AFTER: Duration = Duration::from_secs(10);
const CANCELLED: &str = "the handoff was cancelled";

/// Runs a refill. `may_continue` is called before each message.
pub(in crate::node) async fn run_refill(
    replicas: &ReplicaManager,
    request: &RefillRequest,
    may_continue: impl Fn() -> bool,
) -> RefillOutcome {
    try_refill(replicas, request, may_continue).await.unwrap_or_else(RefillOutcome::Failed)
}

async fn try_refill(
    replicas: &ReplicaManager,
    request: &RefillRequest,
    may_continue: impl Fn() -> bool,
) -> Result<RefillOutcome, String> {
    let Some(hooks) = replicas.service.builtin_hooks().memory else { return Ok(RefillOutcome::Done) };
    let leader = replicas.leader(request.partition, request.epoch).ok_or(CANCELLED)?;

    // The target accepts a refill only from the owner that it follows.
    let replicated = tokio::time::timeout(STALLED_AFTER, leader.wait_until_replicated()).await;
    replicated.map_err(|_| "the replicas do not respond")?.map_err(|_| CANCELLED)?;

    let max_bytes = replicas.context.bus.max_payload().saturating_sub(OVERHEAD_BYTES);
    let mut refill = hooks.begin_refill(&leader.grant, request.is_forced, max_bytes).map_err(|error| error.message)?;
    let mut response = None;

    while may_continue() {
        let tail = leader.tail().ok_or(CANCELLED)?;
        let body = match refill.step(response.as_deref()).map_err(|error| error.to_string())? {
            RefillStep::Send(body) => body,
            RefillStep::Done => return Ok(RefillOutcome::Done),
            RefillStep::NoRoom => return Ok(RefillOutcome::NoRoom),
        };

        // Every handoff has the first message, which copies nothing.
        let bytes = body.len();
        let copied_bytes = if response.is_some() { bytes as u64 } else { 0 };

        let sent = tokio::time::timeout(STALLED_AFTER, send(replicas, request, tail, body)).await;
        response = Some(sent.map_err(|_| "the target does not respond")??);

        // Waiting before the message would let more writes overtake it.
        replicas.context.full_sync_bytes.fetch_add(copied_bytes, Ordering::Relaxed);
        replicas.context.rate_limiter.take(bytes).await;
    }

    Err(CANCELLED.to_owned())
}

/// Sends the message until it gets a response. The target can apply it any number of times.
async fn send(replicas: &ReplicaManager, request: &RefillRequest, tail: Version, body: Bytes) -> RefillResponse {
    let created_at = replicas.clock.now();

    loop {
        let age_ms = u32::try_from(replicas.clock.now().since(created_at).as_millis()).unwrap_or(u32::MAX);
        let message =
            RefillMessage { partition: request.partition, epoch: request.epoch, tail, age_ms, body: body.clone() };

        if let Ok(response) = replicas.context.request_refill(&request.to, &message).await {
            return response;
        }

        tokio::time::sleep(replicas.bounds.resend_after).await;
    }
}
