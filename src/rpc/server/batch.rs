//! Executes a batch of requests received in one message, and returns their responses in one message.

use std::sync::Arc;

use bytes::Bytes;

use super::Server;
use super::job::Job;
use super::response::{Refusal, ResponseTarget, native_message};
use crate::rpc::wire::batch::{BatchFrames, split_frames};
use crate::rpc::wire::envelope::{CallHead, EnvelopeError, open};
use crate::types::Epoch;

/// Bytes reserved for the envelope of the responses.
const ENVELOPE_BYTES: usize = 1024;

impl Server {
    /// Executes a batch and returns the responses in one payload. A response that does not fit is replaced by an error
    /// that makes the caller retry that request individually.
    pub(crate) async fn execute_batch(
        self: &Arc<Self>,
        payload: &Bytes,
        trace: Option<String>,
    ) -> Result<Bytes, EnvelopeError> {
        let max_bytes = self.parts.bus.max_payload().saturating_sub(ENVELOPE_BYTES);
        let (frames, now) = (split_frames(payload)?, self.parts.clock.now());
        // Decode every frame before submitting any, because an error reports the whole batch as not executed.
        let calls = frames.iter().map(open::<CallHead>).collect::<Result<Vec<_>, _>>()?;
        let mut in_flight = Vec::with_capacity(calls.len());
        for (head, payload) in calls {
            let only_reads = self.parts.service.only_reads(&head.operation);
            // A batch carries only first attempts.
            let is_retry = false;
            let job = Job::from_head(head, payload, now, is_retry, ResponseTarget::Nobody);
            in_flight.push((only_reads, self.submit(Job { trace: trace.clone(), ..job }).await));
        }
        let mut responses = BatchFrames::default();
        for (only_reads, receiver) in in_flight {
            let interrupted = || Err(Refusal::Unknown("execution was interrupted".to_owned()));
            let result = receiver.await.unwrap_or_else(|_| interrupted());
            let epoch = result.as_ref().map_or(Epoch::ZERO, |reply| reply.epoch);
            let encode = |result| native_message(String::new(), &self.parts.me, epoch, result).payload;
            let mut frame = encode(result.map(|reply| reply.payload));
            if responses.len_with(frame.len()) > max_bytes {
                let reason = "the response did not fit in one message with the rest of the batch".to_owned();
                // The request was executed, but a read has no effect and so can be reported as not executed.
                frame = encode(Err(if only_reads { Refusal::NotExecuted(reason) } else { Refusal::Unknown(reason) }));
            }
            responses.add(&frame);
        }
        Ok(responses.into_payload())
    }
}
