//! A request inside the server, and its conversion from and to the wire format.

use std::time::Duration;

use bytes::Bytes;

use super::response::ResponseTarget;
use crate::rpc::routes::Route;
use crate::rpc::wire::envelope::{CallHead, DedupHead, EnvelopeError, seal};
use crate::service::{Form, Request};
use crate::types::{Epoch, PartitionId, Time};

/// A request awaiting execution, with its routing data.
#[derive(Debug)]
#[doc(hidden)]
pub struct Job {
    /// The key's partition.
    pub partition: PartitionId,
    /// The epoch known to the sender.
    pub epoch: Epoch,
    /// Number of times the request has been forwarded.
    pub hops: u8,
    /// The request.
    pub request: Request,
    /// W3C `traceparent`, if its caller gave one.
    pub trace: Option<String>,
    /// The caller's deadline, on this node's clock.
    pub deadline: Time,
    /// Where to send the response.
    pub answer: ResponseTarget,
}

impl Job {
    /// Builds a job from a routed request received at `now`. `is_retry` means that it may already have been executed.
    pub fn from_head(head: CallHead, payload: Bytes, now: Time, is_retry: bool, target: ResponseTarget) -> Self {
        let (form, dedup) = (head.form(), head.once.map(|dedup| dedup.arrived(now, is_retry)));
        let remaining = Duration::from_millis(u64::from(head.remaining_ms));
        let request =
            Request { operation: head.operation, key: head.key.into(), payload, form, remaining, once: dedup };
        let (partition, epoch, hops, trace) = (head.partition, head.epoch, head.hops, head.trace);
        Self { partition, epoch, hops, request, trace, deadline: now + remaining, answer: target }
    }

    /// Former name of [`Job::from_head`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `from_head`")]
    pub fn arrived(head: CallHead, payload: Bytes, (now, is_retry): (Time, bool), target: ResponseTarget) -> Self {
        Self::from_head(head, payload, now, is_retry, target)
    }

    /// Encodes the request for forwarding to the owner, with one more hop and the time remaining at `now`.
    pub(super) fn encode_forwarded(&self, route: &Route, now: Time) -> Result<Bytes, EnvelopeError> {
        let Request { operation, key, payload, form, once: dedup, .. } = &self.request;
        let head = CallHead {
            partition: self.partition,
            epoch: route.epoch,
            hops: self.hops + 1,
            plain: *form == Form::Plain,
            remaining_ms: u32::try_from(self.deadline.since(now).as_millis()).unwrap_or(u32::MAX),
            operation: operation.clone(),
            key: key.to_vec(),
            trace: self.trace.clone(),
            once: dedup.map(|dedup| DedupHead::leaving(dedup, now)),
        };
        seal(&head, payload)
    }
}
