//! The state that a call keeps from one attempt to the next.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::attempt::{AttemptOutcome, EarlierAttempts, read_reply};
use super::retry::RetryState;
use crate::rpc::routes::{Demand, PreparedRoute};
use crate::rpc::wire::envelope::{CallTiming, DedupHead, EnvelopeError};
use crate::rpc::wire::outgoing_head::OutgoingHead;
use crate::rpc::wire::{Message, Reply, RequestError};
use crate::service::UNKNOWN;
use crate::types::{DedupInfo, Epoch, PartitionId, Time};

/// The state of one call across all its attempts.
pub(super) struct CallState<'a> {
    pub(super) partition: PartitionId,
    pub(super) key: Bytes,
    pub(super) operation: &'a str,
    pub(super) payload: Bytes,
    pub(super) started_at: Time,
    pub(super) timeout: Duration,
    pub(super) deadline: Time,
    pub(super) retry: RetryState,
    /// Earlier attempts that may still get a response, for example after being parked in a handoff.
    pub(super) earlier_attempts: EarlierAttempts,
    /// The call is a read that replicas may serve if the owner does not respond.
    pub(super) replica_fallback: bool,
    /// The staleness bound of the response, if a replica served it.
    pub(super) staleness: Option<Duration>,
    pub(super) unreachable: UnreachableCount,
}

/// How many attempts have found the owner at `epoch` unreachable.
#[derive(Clone, Copy)]
pub(super) struct UnreachableCount {
    epoch: Epoch,
    attempts: u32,
}

impl UnreachableCount {
    pub(super) const NONE: Self = Self { epoch: Epoch::ZERO, attempts: 0 };
    /// Treats the owner as down without waiting for a second failure.
    pub(super) const OWNER_DOWN: Self = Self { epoch: Epoch::ZERO, attempts: 2 };

    /// Whether the owner was unreachable more than once. A single failure may only mean that the partition was handed
    /// off and the routing table does not show it yet.
    pub(super) fn is_owner_down(self) -> bool {
        self.attempts > 1
    }
}

impl CallState<'_> {
    /// The message for an attempt that is sent at `now` to the owner at `epoch`.
    pub(super) fn seal(
        &self,
        epoch: Epoch,
        now: Time,
        timing: CallTiming,
        dedup: Option<DedupInfo>,
        trace: Option<&str>,
    ) -> Result<Vec<u8>, EnvelopeError> {
        let head = OutgoingHead {
            partition: self.partition,
            epoch,
            hops: 0,
            plain: false,
            remaining_ms: timing.remaining_ms,
            sent_at: timing.sent_at,
            operation: self.operation,
            key: &self.key,
            trace,
            once: dedup.map(|dedup| DedupHead::leaving(dedup, now)),
        };

        head.seal(&self.payload)
    }

    /// Records an attempt, and counts it in `resends` if it is a retry. Returns its deduplication data.
    pub(super) fn record_attempt(&mut self, now: Time, resends: &AtomicU64) -> Option<DedupInfo> {
        if self.retry.may_have_executed() {
            resends.fetch_add(1, Ordering::Relaxed);
        }

        self.retry.record_attempt(now)
    }

    pub(super) fn demand(&self, route: &PreparedRoute) -> Demand {
        route.link.demand(self.key.len() + self.payload.len(), self.deadline, self.retry.is_read(), self.operation)
    }

    pub(super) fn record_unreachable(&mut self, epoch: Epoch) {
        let attempts = if self.unreachable.epoch == epoch { self.unreachable.attempts + 1 } else { 1 };
        self.unreachable = UnreachableCount { epoch, attempts };
    }

    /// Handles the result of an earlier attempt. Returns the reply if it succeeded. An attempt that was definitely not
    /// executed stops counting as unresolved.
    pub(super) fn resolve_earlier(&mut self, response: Result<Message, RequestError>) -> Option<Reply> {
        let outcome = match response {
            Ok(message) => read_reply(self.partition, &message.payload),
            Err(RequestError::Timeout(..)) => return None,
            Err(RequestError::NoResponders(_) | RequestError::NotSent(_)) => AttemptOutcome::Retry(String::new()),
        };

        match outcome {
            AttemptOutcome::Done(Ok(reply)) => return Some(reply),
            AttemptOutcome::Rejected(error) if error.code == UNKNOWN => {}
            AttemptOutcome::Done(Err(_)) | AttemptOutcome::Unknown(_) | AttemptOutcome::NoResponse(_) => {}
            AttemptOutcome::Retry(_)
            | AttemptOutcome::Moved(_)
            | AttemptOutcome::TooFewReplicas(_)
            | AttemptOutcome::Rejected(_)
            | AttemptOutcome::Overloaded(_) => self.retry.record_not_executed(),
        }

        None
    }
}
