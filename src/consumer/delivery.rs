//! Calls the handler for each message, until it succeeds or the message has been moved to the dead-letter subject.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::SemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::batch::BATCH_FAILED;
use super::checkpoint::LaneId;
use super::context::{ConsumerContext, PartitionContext};
use super::group;
use super::handler::StreamMessage;
use super::jetstream::lookup::MessageLookup;
use super::key::{KEY_MAX_BYTES, MessageKey};
use super::letters::{DeadLetter, LetterStore};
use super::relay::position_store::{AlreadyFailed, HeldUp};
use super::scheduler::{BlockedMessage, FailingMessage};
use crate::rpc::trace::{Span, TRACE_HEADER, parse_traceparent, with_trace_context};
use crate::service::{BoxError, Grant, ServiceError};
use crate::types::guard::{self, Guard};
use crate::types::{AttemptRecord, Backoff, ErrorCode, lazy_timeout};

/// The delay between attempts doubles up to this, or stays at the first delay if that is longer.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// A worker may be unavailable for one key only, which must not hold back the rest of its batch or group for ever.
const BATCHED_ATTEMPTS_MAX: u32 = 3;
const REASON_MAX_CHARS: usize = 200;
const KEY_MAX_CHARS: usize = 128;
const GROUP_FAILED: &str =
    "a turn of several messages failed; repeating them one per turn. If they were too many, lower messages_per_turn";
const MARK_TIMEOUT: Duration = Duration::from_secs(10);

/// The failed attempts of one message on this owner.
#[derive(Default)]
struct FailureHistory {
    /// Those that count towards the limit.
    counted: u32,
    last_reason: String,
    attempts: AttemptRecord,
}

/// Runs the messages that the scheduler releases. Returns once `stop` is cancelled and the running calls have ended.
pub(super) async fn handle_until(partition: &PartitionContext, stop: &CancellationToken) {
    let mut running = FuturesUnordered::new();
    let dispatch = async {
        loop {
            let ready = std::iter::from_fn(|| partition.progress().scheduler.next_ready());
            running.extend(ready.map(|(lane, message)| deliver(partition, stop, lane, message)));
            tokio::select! {
                biased;
                // A handler that never waits must not keep the thread from the node's heartbeats.
                Some(()) = running.next() => tokio::task::coop::consume_budget().await,
                () = partition.received.notified() => {}
            }
        }
    };

    stop.run_until_cancelled(dispatch).await;
    running.count().await;
}

/// Finishes the message in the scheduler, unless `stop` comes first. A call that has begun is not interrupted.
async fn deliver(partition: &PartitionContext, stop: &CancellationToken, lane: LaneId, mut message: StreamMessage) {
    let mut failures = FailureHistory::default();
    let mut last_sequence = message.sequence;

    loop {
        let Some(permit) = acquire_turn(partition, stop, &message).await else { return };

        // Batches have become much smaller during the wait, so the attempt would queue for a request.
        if partition.consumer.weight_of(&message) as usize >= 2 * permit.num_permits() {
            continue;
        }

        message.attempt = message.attempt.saturating_add(1);
        let started_at = partition.consumer.clock.now();
        let group = group::collect(partition, lane, &message);
        let mut result = call_handler(partition, &message, group.as_ref()).await;

        if let Err(error) = &result
            && is_batch_failure(error)
            && !message.needs_own_request
            && guard::holds(Guard::FailedBatchSplits)
        {
            partition.warn("a batch failed; sending its messages one by one, and smaller batches", &error.to_string());
            partition.consumer.record_batch_failure(started_at);

            message.attempt -= 1;
            message.needs_own_request = true;
            continue;
        }

        if let Some((group, error)) = group.as_deref().zip(result.as_ref().err())
            && guard::holds(Guard::FailedTurnSplits)
        {
            let has_failed = !error.is::<HeldUp>() && !is_retryable(error);

            if has_failed || message.attempt >= BATCHED_ATTEMPTS_MAX {
                group::split(partition, lane, &mut message, group);
            }

            if has_failed {
                let reason = format!("{error} ({} messages of key '{}')", group.len(), key_start(&message));
                partition.warn(GROUP_FAILED, &reason);
                partition.consumer.record_batch_failure(started_at);

                message.attempt -= 1;
                continue;
            }
        }

        if let Some(held_up) = result.as_ref().err().and_then(|error| error.downcast_ref::<HeldUp>()) {
            drop(permit);
            Box::pin(wait_for_room(partition, stop, lane, &message, held_up)).await;
            continue;
        }

        if partition.consumer.end_attempt(permit, started_at, result.is_ok()) {
            let reason = "it timed out behind other messages, so fewer are sent at once; lower --concurrency";
            result = Err(ServiceError::new(ErrorCode::Overloaded, reason).into());
        }

        let error = match result {
            Ok(count) => {
                partition.consumer.handled.fetch_add(count as u64, Ordering::Relaxed);

                if let Some(group) = group {
                    last_sequence = group[count - 1].sequence;
                    group::record_success(partition, lane, count, started_at);
                }

                break;
            }
            Err(error) => error,
        };

        if failures.attempts.failures == 0 {
            failures.attempts = AttemptRecord::new(started_at);
        }

        // Boxed, because this future is created and moved for every message.
        if Box::pin(handle_failure(partition, stop, lane, &message, error, &mut failures)).await {
            break;
        }

        let is_suspect = failures.counted > 0 || message.attempt >= BATCHED_ATTEMPTS_MAX;
        message.needs_own_request |= is_suspect && guard::holds(Guard::FailedBatchSplits);
        message.needs_own_turn |= is_suspect && guard::holds(Guard::FailedTurnSplits);
    }

    partition.progress().scheduler.finish_through(lane, last_sequence);
    partition.advanced.notify_one();
}

/// The lane counts as blocked meanwhile, so that its later messages make room for those of other lanes.
async fn wait_for_room(
    partition: &PartitionContext,
    stop: &CancellationToken,
    lane: LaneId,
    message: &StreamMessage,
    held_up: &HeldUp,
) {
    partition.progress().scheduler.hold_up(blockage_of(lane, message, held_up.to_string()));
    partition.advanced.notify_one();

    stop.run_until_cancelled(held_up.resumed.cancelled()).await;
}

fn blockage_of(lane: LaneId, message: &StreamMessage, error: String) -> BlockedMessage {
    let key = key_start(message);

    BlockedMessage { lane, sequence: message.sequence, timestamp_nanos: message.timestamp_nanos, key, error }
}

fn key_start(message: &StreamMessage) -> String {
    message.key.chars().take(KEY_MAX_CHARS).collect()
}

fn is_batch_failure(error: &BoxError) -> bool {
    error.downcast_ref::<ServiceError>().is_some_and(|error| error.code == BATCH_FAILED)
}

fn is_retryable(error: &BoxError) -> bool {
    error.downcast_ref().is_some_and(ServiceError::is_retryable)
}

/// Waits until the node may run another handler and the grant is current. Returns `None` once `stop` is cancelled.
async fn acquire_turn<'a>(
    partition: &'a PartitionContext,
    stop: &CancellationToken,
    message: &StreamMessage,
) -> Option<SemaphorePermit<'a>> {
    let consumer = &partition.consumer;
    let weight = consumer.weight_of(message);
    let free_permit =
        if partition.grant.is_current() { consumer.handler_permits.try_acquire_many(weight).ok() } else { None };

    let permit = match free_permit {
        Some(permit) => permit,
        None => {
            let wait = async {
                let permit = consumer.handler_permits.acquire_many(weight).await.ok();
                partition.wait_until(Grant::is_current).await;

                permit
            };

            Box::pin(stop.run_until_cancelled(wait)).await??
        }
    };

    (!stop.is_cancelled()).then_some(permit)
}

/// Returns the number of messages that were handled. `group` starts with `message`.
async fn call_handler(
    partition: &PartitionContext,
    message: &StreamMessage,
    group: Option<&Arc<[StreamMessage]>>,
) -> Result<usize, BoxError> {
    let ConsumerContext { settings, handler, positions, .. } = &*partition.consumer;

    if message.key.is_empty() {
        let source = settings.key.as_ref().unwrap_or(&MessageKey::Subject);
        return Err(
            format!("the message has no key of 1 to {KEY_MAX_BYTES} bytes in {source}, or it is not UTF-8").into()
        );
    }

    // A group belongs to the trace of no single message.
    let headers = if group.is_some() { &[][..] } else { &message.headers };
    let header = |name: &str| -> Vec<&str> {
        headers.iter().filter(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| &**value).collect()
    };

    let handle = async {
        match positions.as_ref().zip(group) {
            Some((store, group)) => store.handle_group(&partition.grant, Arc::clone(group)).await,
            None => handler.handle(&partition.grant, message).await.map(|()| 1),
        }
    };

    let span = Span::for_request(|| format!("process {}", settings.stream), header);
    let trace = span.context().or_else(|| parse_traceparent(header(TRACE_HEADER).first()?));
    let call = AssertUnwindSafe(with_trace_context(trace, handle));

    let result = match lazy_timeout(settings.attempt_timeout(), pin!(call.catch_unwind())).await {
        Some(Ok(result)) => result,
        Some(Err(_)) => Err("the handler panicked".into()),
        None => Err(format!("no result within {:?}", settings.message_timeout).into()),
    };

    result.inspect_err(|_| span.fail("failed"))
}

/// Returns true if the message was dead-lettered or removed, and otherwise waits until its next attempt is due.
async fn handle_failure(
    partition: &PartitionContext,
    stop: &CancellationToken,
    lane: LaneId,
    message: &StreamMessage,
    error: BoxError,
    failures: &mut FailureHistory,
) -> bool {
    let consumer = &partition.consumer;
    let settings = &partition.consumer.settings;
    consumer.failures.fetch_add(1, Ordering::Relaxed);

    // A write that was fenced, or a timeout while this process was frozen, says nothing about the message.
    let counts = partition.grant.is_current() && !is_retryable(&error);
    failures.counted = failures.counted.saturating_add(counts.into());

    let max_attempts = if message.key.is_empty() || error.is::<AlreadyFailed>() { 1 } else { settings.max_attempts };
    let is_exhausted = counts && failures.counted >= max_attempts;

    if !error.is::<AlreadyFailed>() || failures.last_reason.is_empty() {
        let text = error.to_string();
        let reason = error.downcast_ref().map_or(text.as_str(), ServiceError::for_operator);

        failures.last_reason = reason.replace(char::is_control, " ").chars().take(REASON_MAX_CHARS).collect();
    }

    let sequence = message.sequence;
    let mut failure = blockage_of(lane, message, failures.last_reason.clone());

    if let Some(letters) = consumer.letters.as_ref().filter(|_| is_exhausted) {
        match dead_letter(partition, letters, message, &failure.error).await {
            Ok(true) => {
                consumer.dead_lettered.fetch_add(1, Ordering::Relaxed);
                partition.warn("message moved to the dead-letter subject", &failure.to_string());
                return true;
            }
            Ok(false) => return true,
            Err(error) => failure.error = format!("cannot store the dead letter ({error}) after: {}", failure.error),
        }
    }

    if is_exhausted && let Ok(true) = give_up_if_removed(consumer, &failure, message.bytes()).await {
        return true;
    }

    partition.warn("message failed; retrying", &failure.to_string());
    consumer.last_failure.send_replace(Some(failure.to_string()));

    // An earlier outage of the handler must not delay the message's dead letter.
    let attempts = if counts { failures.counted } else { message.attempt };
    let backoff = Backoff::new(settings.retry_delay, RETRY_DELAY_MAX.max(settings.retry_delay));
    let delay = backoff.delay_after(attempts - 1);

    failures.attempts.record_failure(Some(&failure.error), consumer.clock.now() + delay);

    let subject = message.subject.clone();
    let last_failure =
        FailingMessage { key: message.key.clone(), sequence, subject, attempts: failures.attempts.clone() };
    partition.progress().scheduler.record_failure(lane, last_failure);

    if message.attempt >= max_attempts {
        partition.progress().scheduler.block(failure);
        partition.advanced.notify_one();
    }

    if message.attempt == max_attempts {
        consumer.notes.changed.notify_one();
    }

    stop.run_until_cancelled(tokio::time::sleep(delay)).await;

    false
}

/// Returns whether the stream has removed the failing message, after reporting that.
async fn give_up_if_removed(
    consumer: &ConsumerContext,
    failure: &BlockedMessage,
    bytes: usize,
) -> Result<bool, BoxError> {
    let BlockedMessage { sequence, error, .. } = failure;
    let stream = consumer.fetch_stream().await?;

    let lookup = MessageLookup { client: &consumer.client, stream: &stream };
    if lookup.holds(*sequence, bytes).await? {
        return Ok(false);
    }

    // A stream also removes a skipped message, once the relay has recorded and acknowledged it.
    if consumer.bucket.read_record().await?.is_none_or(|record| !record.is_finished(*sequence)) {
        let causes = stream.removal_causes();
        consumer.report_missed(1, format!("sequence {sequence} was removed {causes} while it failed: {error}"));
    }

    // Stored first, because the position no longer shows the message.
    consumer.notes.store_missed(&consumer.bucket).await?;
    Ok(true)
}

/// Returns false if the ring's state shows that the message is finished already.
async fn dead_letter(
    partition: &PartitionContext,
    letters: &LetterStore,
    message: &StreamMessage,
    reason: &str,
) -> Result<bool, BoxError> {
    let consumer = &partition.consumer;
    let stream = &partition.consumer.settings.stream;

    // Otherwise a later attempt could succeed beside a stored letter, and a redrive would apply the message twice.
    if let Some(positions) = &consumer.positions {
        let marked = tokio::time::timeout(MARK_TIMEOUT, positions.mark_failed(&partition.grant, message)).await;
        let is_marked = marked.map_err(|_| "the partition's state cannot be replicated and synced")??;

        if !is_marked {
            return Ok(false);
        }
    }

    let ring = consumer.origin(&partition.grant)?.map_or_else(|| consumer.ring.clone(), |origin| origin.ring);
    let letter = DeadLetter::new(&ring, stream, message, reason);
    letters.store(&consumer.client, &*consumer.clock, letter).await?;

    Ok(true)
}
