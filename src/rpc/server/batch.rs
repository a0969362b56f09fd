//! Executes a batch of requests received in one message, and returns their responses in one message.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::answer::native;
use super::{Answer, Job, Refusal, Server};
use crate::rpc::envelope::{CallHead, EnvelopeError, OnceHead, open, seal};
use crate::rpc::frames::{Frames, read};
use crate::rpc::table::Route;
use crate::service::{Form, Request};
use crate::types::{Epoch, Time};

/// Bytes reserved for the envelope of the responses.
const ENVELOPE_BYTES: usize = 1024;

impl Job {
    /// Builds a job from a routed request received at `now`. `again` means that it may already have been executed.
    pub fn arrived(head: CallHead, payload: Bytes, (now, again): (Time, bool), answer: Answer) -> Self {
        let (form, once) = (head.form(), head.once.map(|once| once.arrived(now, again)));
        let remaining = Duration::from_millis(u64::from(head.remaining_ms));
        let request = Request { operation: head.operation, key: head.key.into(), payload, form, remaining, once };
        let (partition, epoch, hops, trace) = (head.partition, head.epoch, head.hops, head.trace);
        Self { partition, epoch, hops, request, trace, deadline: now + remaining, answer }
    }

    /// Encodes the request for forwarding to the owner, with one more hop and the time remaining at `now`.
    pub(crate) fn encode_forwarded(&self, route: &Route, now: Time) -> Result<Bytes, EnvelopeError> {
        let Request { operation, key, payload, form, once, .. } = &self.request;
        let head = CallHead {
            partition: self.partition,
            epoch: route.epoch,
            hops: self.hops + 1,
            plain: *form == Form::Plain,
            remaining_ms: u32::try_from(self.deadline.since(now).as_millis()).unwrap_or(u32::MAX),
            operation: operation.clone(),
            key: key.to_vec(),
            trace: self.trace.clone(),
            once: once.map(|once| OnceHead::leaving(once, now)),
        };
        seal(&head, payload)
    }
}

impl Server {
    /// Executes a batch and returns the responses in one payload. A response that does not fit is replaced by an error
    /// that makes the caller retry that request individually.
    pub(crate) async fn execute_batch(
        self: &Arc<Self>,
        payload: &Bytes,
        trace: Option<String>,
    ) -> Result<Bytes, EnvelopeError> {
        let room = self.parts.bus.max_payload().saturating_sub(ENVELOPE_BYTES);
        let (frames, now) = (read(payload)?, self.parts.clock.now());
        let mut in_flight = Vec::with_capacity(frames.len());
        for frame in frames {
            let (head, payload) = open::<CallHead>(&frame)?;
            let reads = self.parts.service.only_reads(&head.operation);
            let job = Job::arrived(head, payload, (now, false), Answer::Nobody);
            in_flight.push((reads, self.submit(Job { trace: trace.clone(), ..job }).await));
        }
        let mut responses = Frames::default();
        for (reads, answer) in in_flight {
            let interrupted = || Err(Refusal::Unknown("execution was interrupted".to_owned()));
            let result = answer.await.unwrap_or_else(|_| interrupted());
            let epoch = result.as_ref().map_or(Epoch::ZERO, |reply| reply.epoch);
            let sealed = |result| native(String::new(), &self.parts.me, epoch, result).payload;
            let mut frame = sealed(result.map(|reply| reply.payload));
            if responses.len_with(frame.len()) > room {
                let reason = "the response did not fit in one message with the rest of the batch".to_owned();
                frame = sealed(Err(if reads { Refusal::NotExecuted(reason) } else { Refusal::Unknown(reason) }));
            }
            responses.add(&frame);
        }
        Ok(responses.into_payload())
    }
}
