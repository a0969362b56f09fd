//! Executes a batch of requests received in one message, and returns their responses in one message.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot::error::TryRecvError;

use super::Server;
use super::job::Job;
use super::response::{Refusal, ResponseTarget, native_message};
use crate::rpc::wire::Reply;
use crate::rpc::wire::batch::{BatchFrames, split_frames};
use crate::rpc::wire::envelope::{CallHead, CallTiming, EnvelopeError, open};
use crate::types::{Epoch, NodeId};

/// Bytes reserved for the envelope of the responses.
const ENVELOPE_BYTES: usize = 1024;

/// The responses to a batch. Each is dropped as soon as it is known not to fit in the message.
struct BatchResponses<'a> {
    me: &'a NodeId,
    /// Starts with the error for a response that does not fit, so that there is always room for those errors.
    frames: Vec<Bytes>,
    free_bytes: usize,
    has_overflowed: bool,
}

impl<'a> BatchResponses<'a> {
    fn new(me: &'a NodeId, only_reads: &[bool], max_bytes: usize) -> Self {
        let reason = || "the response did not fit in one message with the rest of the batch".to_owned();

        // A read has no effect, so it can be reported as not executed even if it was.
        let [read, write] = [Refusal::NotExecuted(reason()), Refusal::Unknown(reason())]
            .map(|rejection| native_message(String::new(), me, Epoch::ZERO, Err(rejection)).payload);
        let frames: Vec<_> = only_reads.iter().map(|is_read| if *is_read { &read } else { &write }.clone()).collect();
        let used_bytes: usize = frames.iter().map(|frame| BatchFrames::default().len_with(frame.len())).sum();

        Self { me, frames, free_bytes: max_bytes.saturating_sub(used_bytes), has_overflowed: false }
    }

    /// Sets the response to the call at `index`, if it fits. `result` is `None` if the execution was interrupted.
    fn set(&mut self, index: usize, result: Option<Result<Reply, Refusal>>) {
        let result = result.unwrap_or_else(|| Err(Refusal::Unknown("execution was interrupted".to_owned())));
        let epoch = result.as_ref().map_or(Epoch::ZERO, |reply| reply.epoch);
        let frame = native_message(String::new(), self.me, epoch, result.map(|reply| reply.payload)).payload;

        match (self.free_bytes + self.frames[index].len()).checked_sub(frame.len()) {
            Some(free_bytes) => (self.frames[index], self.free_bytes) = (frame, free_bytes),
            None => self.has_overflowed = true,
        }
    }

    fn into_payload(self) -> Bytes {
        let mut payload = BatchFrames::default();
        self.frames.iter().for_each(|frame| payload.add(frame));
        payload.into_payload()
    }
}

impl Server {
    /// Executes a batch and returns the responses in one payload. A response that does not fit is replaced by an error
    /// that makes the caller retry that request.
    pub(crate) async fn execute_batch(
        self: &Arc<Self>,
        payload: &Bytes,
        trace: Option<String>,
        timing: CallTiming,
    ) -> Result<Bytes, EnvelopeError> {
        let max_bytes = self.parts.bus.max_payload().saturating_sub(ENVELOPE_BYTES);
        let frames = split_frames(payload)?;
        let now = self.parts.clock.now();

        // Decode every frame before submitting any, because an error reports the whole batch as not executed.
        let calls = frames.iter().map(open::<CallHead>).collect::<Result<Vec<_>, _>>()?;
        let only_reads: Vec<_> = calls.iter().map(|(head, _)| self.parts.service.only_reads(&head.operation)).collect();
        let last_write = only_reads.iter().rposition(|is_read| !is_read);
        let mut responses = BatchResponses::new(&self.parts.me, &only_reads, max_bytes);
        let mut in_flight = Vec::new();

        for (index, (mut head, payload)) in calls.into_iter().enumerate() {
            // The message is full and only reads remain, whose responses would be dropped too.
            if responses.has_overflowed && last_write < Some(index) {
                break;
            }

            head.remaining_ms = head.remaining_ms.min(timing.remaining_ms);
            // A batch carries only first attempts.
            let is_retry = false;
            let is_batched = true;
            let mut job = Job::from_head(head, payload, now, is_retry, ResponseTarget::Nobody);
            self.count_delay(&mut job, timing.sent_at, is_batched);
            let mut receiver = self.submit(Job { trace: trace.clone(), ..job }).await;
            match receiver.try_recv() {
                Err(TryRecvError::Empty) => in_flight.push((index, receiver)),
                result => responses.set(index, result.ok()),
            }
        }

        for (index, receiver) in in_flight {
            responses.set(index, receiver.await.ok());
        }

        Ok(responses.into_payload())
    }
}
