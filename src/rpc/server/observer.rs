//! The hooks through which a server reports request outcomes.

use std::time::Duration;

use super::response::Refusal;
use crate::types::PartitionId;

/// Observes request outcomes, for metrics.
pub trait RequestObserver: Send + Sync + 'static {
    /// This node responded to a request, with `ok` or an error code. Called on the hot path.
    fn answered(&self, operation: &str, code: &str, elapsed: Duration);

    /// A suspended node responded to a request after all followers confirmed its ownership.
    fn confirmed(&self) {}

    /// A request was parked. `held` is the partition's resulting number of parked requests.
    fn held_back(&self, _partition: PartitionId, _held: usize) {}

    /// This node responded to a request with an error.
    fn refused(&self, _operation: &str, _partition: PartitionId, _refusal: &Refusal) {}
}

/// An observer that does nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct Unobserved;

impl RequestObserver for Unobserved {
    fn answered(&self, _: &str, _: &str, _: Duration) {}
}
