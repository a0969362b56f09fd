//! A request inside the server, and its conversion from and to the wire format.

use std::time::Duration;

use bytes::Bytes;

use super::response::{Refusal, ResponseTarget};
use crate::rpc::routes::{Demand, Route};
use crate::rpc::wire::envelope::{CallHead, CallTiming, DedupHead, EnvelopeError};
use crate::rpc::wire::outgoing_head::OutgoingHead;
use crate::service::{Form, Request, Service};
use crate::types::{AdmissionBudget, BudgetPermit, BudgetShare, Epoch, PartitionId, Time};

/// The memory of a waiting request apart from its payload: its task, timer and subjects.
const WAITING_JOB_BYTES: usize = 2048;
/// The room that writes must leave. Reads rarely wait, so they are served while writes that wait fill the share.
const READ_ROOM_BYTES: usize = 16 * 1024;
/// How long before its deadline a waiting request is rejected: time for the expiry check and the response.
pub(super) const EXPIRY_MARGIN: Duration = Duration::from_millis(200);

/// A request awaiting execution, with its routing data.
#[derive(Debug)]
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

/// A waiting request, with its part of the admission budget.
pub(super) type ParkedJob = (Job, Option<BudgetPermit>);

impl Job {
    /// Builds a job from a routed request received at `now`. `is_retry` means that it may already have been executed.
    pub fn from_head(head: CallHead, payload: Bytes, now: Time, is_retry: bool, target: ResponseTarget) -> Self {
        let form = head.form();
        let dedup = head.once.map(|dedup| dedup.arrived(now, is_retry));
        let remaining = Duration::from_millis(u64::from(head.remaining_ms));
        let request =
            Request { operation: head.operation, key: head.key.into(), payload, form, remaining, once: dedup };
        let partition = head.partition;
        let epoch = head.epoch;
        let hops = head.hops;
        let trace = head.trace;

        Self { partition, epoch, hops, request, trace, deadline: now + remaining, answer: target }
    }

    /// The memory that the request holds while it waits, with one copy of its payload for the service. `None` for a
    /// caller in this process, which accounts for its own memory.
    pub(super) fn waiting_bytes(&self) -> Option<usize> {
        match self.answer {
            ResponseTarget::Here(_) => None,
            _ => Some(waiting_bytes(&self.request.payload)),
        }
    }

    /// Whether a waiting request must be rejected now, for its caller to learn that it was not executed.
    pub(super) fn is_about_to_expire(&self, now: Time) -> bool {
        self.deadline.since(now) <= EXPIRY_MARGIN.min(self.request.remaining / 2)
    }

    /// Reserves the memory for a wait before the execution.
    pub(super) fn reserve_parked(&self) -> Result<Option<BudgetPermit>, Refusal> {
        let Some(bytes) = self.waiting_bytes() else { return Ok(None) };

        let budget = AdmissionBudget::process();
        budget.try_reserve(BudgetShare::Parked, bytes).map(Some).ok_or_else(|| {
            budget.record_rejection(BudgetShare::Parked);
            Refusal::no_memory()
        })
    }

    /// The requirements of a write on the link over which it is forwarded.
    pub(super) fn write_demand(&self) -> Demand {
        Demand { bytes: self.request.key.len() + self.request.payload.len(), deadline: self.deadline, is_write: true }
    }

    /// Encodes the request for forwarding to the owner, with one more hop.
    pub(super) fn encode_forwarded(
        &self,
        route: &Route,
        now: Time,
        timing: CallTiming,
    ) -> Result<Bytes, EnvelopeError> {
        let Request { operation, key, payload, form, once: dedup, .. } = &self.request;
        let head = OutgoingHead {
            partition: self.partition,
            epoch: route.epoch,
            hops: self.hops + 1,
            plain: *form == Form::Plain,
            remaining_ms: timing.remaining_ms,
            sent_at: timing.sent_at,
            operation,
            key,
            trace: self.trace.as_deref(),
            once: dedup.map(|dedup| DedupHead::leaving(dedup, now)),
        };

        head.seal(payload).map(Bytes::from)
    }
}

/// The [`Job::waiting_bytes`] of a request from another process.
pub(super) fn waiting_bytes(payload: &[u8]) -> usize {
    WAITING_JOB_BYTES + 2 * payload.len()
}

/// Whether the admission budget would let a request wait during its execution.
pub(super) fn is_admissible(service: &dyn Service, operation: &str, waiting_bytes: usize) -> bool {
    let budget = AdmissionBudget::process();
    budget.has_room(BudgetShare::Calls, waiting_bytes + READ_ROOM_BYTES)
        || (service.only_reads(operation) && budget.has_room(BudgetShare::Calls, waiting_bytes))
}

/// Counts the [`Job::waiting_bytes`] of an execution that has begun to wait.
pub(super) fn charge_waiting(bytes: Option<usize>) -> Option<BudgetPermit> {
    bytes.map(|bytes| AdmissionBudget::process().charge(BudgetShare::Calls, bytes))
}
