//! Ends a request that has lost time in a queue while its caller can still learn that it was not executed.
//!
//! Other requests are not cut short, because their deadline is earlier than the caller's own. On an overloaded key,
//! every request would start with too little time. After a cutoff, the key's requests therefore start only if they have
//! twice as much.

use std::time::Duration;

use bytes::Bytes;

use crate::rpc::server::Server;
use crate::rpc::server::response::Refusal;
use crate::service::{Request, ServiceError};
use crate::types::PartitionId;

/// The time that a request leaves of its caller's, for its commit and its response.
const RESPONSE_TIME: Duration = Duration::from_millis(100);

pub(super) struct Cutoff {
    partition: PartitionId,
    key: Bytes,
    /// How long the request may run. Zero if it should not start.
    pub(super) limit: Duration,
}

impl Cutoff {
    /// `None` if the service would not cancel the request, or its own time limit comes first.
    #[cold]
    pub(super) fn of(
        server: &Server,
        partition: PartitionId,
        request: &Request,
        remaining: Duration,
    ) -> Option<Box<Self>> {
        let limit = remaining.saturating_sub(RESPONSE_TIME);
        let hooks = server.parts.service.builtin_hooks().key_queue?;
        if limit >= server.parts.limits.execution || !hooks.is_cancellable(request) {
            return None;
        }

        let needed = *server.slot(partition)?.keys.time_needed(&request.key)?;
        let limit = if limit < needed { Duration::ZERO } else { limit };

        Some(Box::new(Self { partition, key: request.key.clone(), limit }))
    }

    /// Records how long the request has run, and whether that was enough.
    pub(super) fn record(&self, server: &Server, elapsed: Duration, has_finished: bool) {
        let Some(mut slot) = server.slot(self.partition) else { return };
        let Some(needed) = slot.keys.time_needed(&self.key) else { return };

        *needed = if has_finished { (elapsed * 2).min(*needed) } else { (elapsed * 2).max(*needed) };
    }
}

/// The error of a request that was cut off. A write that `has_started` was cancelled in its handler.
#[cold]
pub(super) fn refusal(has_started: bool) -> Refusal {
    let mut error = ServiceError::safe_to_retry("too little time was left after the wait for the key");
    if has_started {
        error.mark_handler_ran();
    }

    Refusal::Service(error)
}
