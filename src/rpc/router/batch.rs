//! Batched calls: one message per owner instead of one per key.
//!
//! Results are returned in call order. A call that the batch did not complete, because its partition moved, its
//! response was too large or no response arrived, continues as an individual call. Start at `Router::call_batch`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::Router;
use super::attempt::{
    AttemptOutcome, StartedAttempt, no_response, outcome_of_denial, outcome_of_rejection, read_reply,
};
use super::call_state::CallState;
use super::remote::POLL_INTERVAL;
use super::retry::AttemptPath;
use crate::rpc::routes::{Demand, PreparedRoute};
use crate::rpc::server::Refusal;
use crate::rpc::trace::trace_context;
use crate::rpc::wire::batch::{BATCH_OPERATION, BatchFrames, split_frames};
use crate::rpc::wire::envelope::{CallTiming, ReplyHead, open};
use crate::rpc::wire::outgoing_head::OutgoingHead;
use crate::rpc::wire::{
    BusError, CallError, CallOptions, Message, OneCall, RESPONSES_MAX_BYTES, Reply, RequestError, Resend,
};
use crate::types::{Epoch, PartitionId};

/// Maximum number of calls in one message.
const CALLS_MAX: usize = 1024;
/// Bytes reserved for the envelope of a batch.
const ENVELOPE_BYTES: usize = 2048;
/// Maximum number of concurrent individual calls.
const INDIVIDUAL_CONCURRENCY: usize = 64;

/// An encoded batch, with the index and partition of each call in it.
struct BatchMessage {
    calls: Vec<(usize, PartitionId)>,
    /// The partition, key and route of the first call, by which the batch is addressed.
    partition: PartitionId,
    key: Bytes,
    route: Arc<PreparedRoute>,
    demand: Demand,
    frames: Bytes,
}

/// The size of a batch's responses so far.
struct ResponseSizes {
    max_bytes: usize,
    total_bytes: AtomicUsize,
    largest_bytes: AtomicUsize,
}

impl ResponseSizes {
    fn add(&self, result: &Result<Reply, CallError>) {
        let bytes = result.as_ref().map_or(0, |reply| reply.payload.len());
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.largest_bytes.fetch_max(bytes, Ordering::Relaxed);
    }

    /// `None` once the limit is exceeded.
    fn free_bytes(&self) -> Option<usize> {
        self.max_bytes.checked_sub(self.total_bytes.load(Ordering::Relaxed))
    }

    /// The number of calls to run at once, so that responses like the largest so far stay within the limit.
    fn concurrency(&self) -> usize {
        let largest_bytes = self.largest_bytes.load(Ordering::Relaxed).max(1);
        (self.free_bytes().unwrap_or(0) / largest_bytes).clamp(1, INDIVIDUAL_CONCURRENCY)
    }
}

impl Router {
    /// Makes all calls, except the reads beyond `RESPONSES_MAX_BYTES`.
    pub(super) async fn call_all(&self, requests: &[OneCall], timeout: Duration) -> Vec<Result<Reply, CallError>> {
        let results = self.call_batch(requests, timeout, RESPONSES_MAX_BYTES).await;
        let size = results.iter().flatten().flatten().map(|reply| reply.payload.len()).sum();
        let is_write = |request: &OneCall| request.resend != Resend::Read;
        let unsent = requests.iter().zip(&results).filter(|(request, result)| result.is_none() && is_write(request));
        let writes: Vec<OneCall> = unsent.map(|(request, _)| request.clone()).collect();
        let mut write_results = self.call_batch(&writes, timeout, usize::MAX).await.into_iter().flatten();

        let complete = |(request, result): (&OneCall, Option<_>)| {
            let result = result.or_else(|| is_write(request).then(|| write_results.next()).flatten());
            result.unwrap_or(Err(CallError::TooLarge { size, limit: RESPONSES_MAX_BYTES }))
        };

        requests.iter().zip(results).map(complete).collect()
    }

    /// Implements [`Caller::call_many_within`](crate::rpc::Caller::call_many_within).
    pub(super) async fn call_batch(
        &self,
        requests: &[OneCall],
        timeout: Duration,
        max_bytes: usize,
    ) -> Vec<Option<Result<Reply, CallError>>> {
        let mut calls: Vec<CallState<'_>> =
            requests.iter().map(|request| self.begin_batched(request, timeout)).collect();
        let mut messages = self.build_batches(requests, &mut calls);
        let responses = join_all(messages.iter_mut().map(|batch| self.send_batch(batch))).await;
        let mut outcomes: Vec<Option<AttemptOutcome>> = calls.iter().map(|_| None).collect();

        for (batch, responses) in messages.iter().zip(responses) {
            for ((index, _), outcome) in batch.calls.iter().zip(responses) {
                if let AttemptOutcome::Done(Ok(reply)) = &outcome
                    && calls[*index].retry.is_read()
                {
                    batch.route.link.record_read_response(reply.payload.len());
                }

                outcomes[*index] = Some(outcome);
            }
        }

        let sizes = ResponseSizes { max_bytes, total_bytes: AtomicUsize::new(0), largest_bytes: AtomicUsize::new(0) };
        let mut results: Vec<Option<Result<Reply, CallError>>> = Vec::with_capacity(calls.len());
        for outcome in &mut outcomes {
            results.push(match outcome.take() {
                Some(AttemptOutcome::Done(result)) => {
                    sizes.add(&result);
                    Some(result)
                }
                unfinished => {
                    *outcome = unfinished;
                    None
                }
            });
        }

        // The unfinished calls stay in place, and each gets its future, which takes kilobytes, only when it starts.
        // A large batch would otherwise hold every call twice.
        let mut not_started = calls.into_iter().zip(outcomes).enumerate();
        let mut running = FuturesUnordered::new();
        loop {
            let unfinished = not_started.by_ref().filter(|(index, _)| results[*index].is_none());
            for (index, (call, outcome)) in unfinished.take(sizes.concurrency().saturating_sub(running.len())) {
                running.push(self.finish_individually(call, outcome, &sizes).map(move |result| (index, result)));
            }

            let Some((index, result)) = running.next().await else { break };
            results[index] = result;
        }

        results
    }

    fn begin_batched<'a>(&self, request: &'a OneCall, timeout: Duration) -> CallState<'a> {
        let options = CallOptions { timeout, resend: request.resend };
        let call = self.begin(request.key.clone(), &request.operation, request.payload.clone(), options);
        CallState { partition: request.partition.unwrap_or(call.partition), ..call }
    }

    /// Completes a call that no batch completed. `outcome` is that of its attempt in a batch, if it was in one.
    /// Returns `None` if the responses are over their limit and the call has not been executed.
    async fn finish_individually(
        &self,
        mut call: CallState<'_>,
        outcome: Option<AttemptOutcome>,
        sizes: &ResponseSizes,
    ) -> Option<Result<Reply, CallError>> {
        if sizes.free_bytes().is_none() && matches!(outcome, None | Some(AttemptOutcome::Retry(_))) {
            return None;
        }

        // The usual cause is a response that did not fit in the batch's reply, so retry at once. A backoff for each
        // such call would use up the time of a large batch.
        let attempt = match outcome {
            Some(AttemptOutcome::Unknown(reason)) => StartedAttempt::Ended(AttemptOutcome::NoResponse(reason)),
            Some(outcome) => StartedAttempt::Ended(outcome),
            None => self.start_attempt(&mut call, self.now()),
        };

        let result = self.finish(&mut call, attempt).await;
        sizes.add(&result);
        Some(result)
    }

    /// Groups the calls into messages to remote owners. A call that must not be retried is left out, because the owner
    /// discards a response that does not fit in the batch's reply, and only a retry can recover it.
    fn build_batches(&self, requests: &[OneCall], calls: &mut [CallState<'_>]) -> Vec<BatchMessage> {
        let server = self.server();
        let mut calls_by_owner: BTreeMap<Arc<str>, Vec<usize>> = BTreeMap::new();
        for (index, (request, call)) in requests.iter().zip(&*calls).enumerate() {
            let is_here = server.as_ref().is_some_and(|server| server.is_here(call.partition));

            if request.resend != Resend::Never
                && !is_here
                && let Some(route) = self.table().route(call.partition)
            {
                calls_by_owner.entry(route.subject).or_default().push(index);
            }
        }

        let batched = calls_by_owner.into_values().filter(|indices| indices.len() > 1);
        batched.flat_map(|indices| self.build_batches_for(&indices, calls)).collect()
    }

    /// Splits the calls at `indices`, which all go to one owner, into messages that fit the size and count limits.
    fn build_batches_for(&self, indices: &[usize], calls: &mut [CallState<'_>]) -> Vec<BatchMessage> {
        let max_bytes = self.parts.bus.max_payload().saturating_sub(ENVELOPE_BYTES);
        let mut messages = Vec::new();
        let mut frames = BatchFrames::default();
        let mut included = Vec::new();

        for index in indices {
            let call = &mut calls[*index];

            // A quarter of `ENVELOPE_BYTES` is the allowance for the rest of this call's own head.
            let size = call.payload.len() + call.key.len() + ENVELOPE_BYTES / 4;
            if !included.is_empty() && (frames.len_with(size) > max_bytes || included.len() == CALLS_MAX) {
                messages.extend(self.address_batch(std::mem::take(&mut frames), std::mem::take(&mut included), calls));
            }

            // A call that cannot be encoded reports the error when it is sent individually.
            if let Some(frame) = self.encode_frame(&mut calls[*index]) {
                frames.add(&frame);
                included.push(*index);
            }
        }

        messages.extend(self.address_batch(frames, included, calls));
        messages
    }

    /// Encodes a call exactly as if it were sent individually.
    fn encode_frame(&self, call: &mut CallState<'_>) -> Option<Vec<u8>> {
        let epoch = self.table().route(call.partition).map_or(Epoch::ZERO, |route| route.epoch);
        let now = self.now();
        let dedup = call.record_attempt(now, &self.resends);

        call.seal(epoch, now, CallTiming::from_arrival(now, call.deadline), dedup, None).ok()
    }

    fn address_batch(&self, frames: BatchFrames, indices: Vec<usize>, calls: &[CallState<'_>]) -> Option<BatchMessage> {
        let first = &calls[*indices.first()?];
        let route = self.table().prepared_route(first.partition)?;
        let frames = frames.into_payload();

        let mut demand = Demand { bytes: 0, ..first.demand(&route) };
        for call in indices.iter().map(|index| calls[*index].demand(&route)) {
            demand.bytes += call.bytes;
            demand.deadline = demand.deadline.min(call.deadline);
            demand.is_write |= call.is_write;
        }
        demand.bytes = demand.bytes.min(self.parts.bus.max_payload()).max(frames.len());

        let calls = indices.iter().map(|index| (*index, calls[*index].partition)).collect();
        Some(BatchMessage { calls, partition: first.partition, key: first.key.clone(), route, demand, frames })
    }

    /// Sends a batch that the link has admitted, and waits until it has a response or its calls should be retried.
    async fn exchange_batch(
        &self,
        batch: &BatchMessage,
        frames: Bytes,
        timing: CallTiming,
    ) -> Result<Message, RequestError> {
        let BatchMessage { partition, route, demand, .. } = batch;
        let trace = trace_context();
        let head = OutgoingHead {
            partition: *partition,
            epoch: route.route.epoch,
            hops: 0,
            plain: false,
            remaining_ms: timing.remaining_ms,
            sent_at: timing.sent_at,
            operation: BATCH_OPERATION,
            key: &batch.key,
            trace: trace.as_deref(),
            once: None,
        };
        let message = head.seal(&frames).map_err(|error| BusError::Client(error.to_string()))?;
        drop(frames);

        let sent_at = self.now();
        let remaining = demand.deadline.since(sent_at);
        let path = AttemptPath { epoch: route.route.epoch, connects: self.parts.bus.connects() };
        let mut response = self.parts.bus.request(&route.call_subject, Vec::new(), message.into(), remaining);

        // Half of the time is left for the individual retries.
        let mut wait = remaining / 2;
        loop {
            if let Ok(response) = tokio::time::timeout(wait, &mut response).await {
                return response;
            }

            if self.remote().has_path_changed(*partition, path)
                || route.link.take_resend(self.link_io(), sent_at, *demand)
            {
                return Err(RequestError::Timeout(route.call_subject.clone(), self.now().since(sent_at)));
            }

            wait = POLL_INTERVAL;
        }
    }

    /// Sends a batch and returns the outcome of each call in it.
    async fn send_batch(&self, batch: &mut BatchMessage) -> Vec<AttemptOutcome> {
        let frames = std::mem::take(&mut batch.frames);
        let same_for_all =
            |outcome: &dyn Fn() -> AttemptOutcome| batch.calls.iter().map(|_| outcome()).collect::<Vec<_>>();

        let rerouted = self.table().rerouted(batch.partition, &batch.route.route);
        let timing = match batch.route.link.admit(self.link_io(), batch.demand, rerouted).await {
            Ok(timing) => timing,
            Err(denial) => return same_for_all(&|| outcome_of_denial(&denial)),
        };

        let message = match self.exchange_batch(batch, frames, timing).await {
            Ok(message) => message,
            Err(RequestError::Timeout(..)) => {
                return same_for_all(&|| no_response("the owner did not respond".to_owned()));
            }
            Err(error) => return same_for_all(&|| AttemptOutcome::Retry(error.to_string())),
        };
        let frames = match open::<ReplyHead>(&message.payload) {
            Ok((ReplyHead::Ok { .. }, payload)) => split_frames(&payload),
            // The owner runs a version without batching, or is about to leave.
            Ok((ReplyHead::Service(error), _)) => {
                return same_for_all(&|| AttemptOutcome::Retry(error.cause().to_owned()));
            }
            Ok((ReplyHead::NotExecuted(reason), _)) => return same_for_all(&|| AttemptOutcome::Retry(reason.clone())),
            Ok((ReplyHead::Overloaded(reason), _)) => {
                return same_for_all(&|| outcome_of_rejection(Refusal::Overloaded(reason.clone())));
            }
            Ok((ReplyHead::Unknown(reason), _)) => {
                return same_for_all(&|| outcome_of_rejection(Refusal::Unknown(reason.clone())));
            }
            Err(error) => Err(error),
        };
        let frames = frames.unwrap_or_default();
        if frames.len() != batch.calls.len() {
            return same_for_all(&|| {
                outcome_of_rejection(Refusal::Unknown("cannot decode the responses to the batch".to_owned()))
            });
        }
        let responses = batch.calls.iter().zip(frames);
        responses.map(|((_, partition), payload)| read_reply(*partition, &payload)).collect()
    }
}
