//! The hooks through which a server reports request outcomes.

use std::time::Duration;

use super::response::Refusal;
use crate::types::{PartitionId, RequestTotals};

/// Observes request outcomes, for metrics.
pub trait RequestObserver: Send + Sync + 'static {
    /// This node responded to a request, with `ok` or an error code. Called on the hot path. An attempt that was not
    /// executed and that its sender retries is not reported; a node reports its own call when it stops retrying.
    fn answered(&self, operation: &str, code: &str, elapsed: Duration);

    /// Like `count` calls of `answered`, for the commands of a batch.
    fn answered_many(&self, operation: &str, code: &str, elapsed: Duration, count: u64) {
        (0..count).for_each(|_| self.answered(operation, code, elapsed));
    }

    /// The requests observed so far, for the node's health reports.
    fn request_totals(&self) -> RequestTotals {
        RequestTotals::default()
    }

    /// A suspended node responded to a request after all followers confirmed its ownership.
    fn confirmed(&self) {}

    /// A request was parked. `parked` is the partition's resulting number of parked requests.
    fn held_back(&self, _partition: PartitionId, _parked: usize) {}

    /// This node responded to a request with an error. Not called if a request from a node or Rust client is turned
    /// away before execution with `Refusal::NotExecuted`, because the sender retries it.
    fn refused(&self, _operation: &str, _partition: PartitionId, _rejection: &Refusal) {}
}

/// An observer that does nothing.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Unobserved;

impl RequestObserver for Unobserved {
    fn answered(&self, _: &str, _: &str, _: Duration) {}
}
