//! Lets a caller in this process execute on a partition directly, without a job, a timer or a request ID.
//!
//! The rules are those of a routed request: the gate is checked before the execution and again before the response,
//! and a handoff waits for the execution to end. Start at `LocalExecution::begin`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::confirm::await_confirmation;
use super::response::Refusal;
use super::{PartitionMode, Server};
use crate::rpc::wire::CallError;
use crate::service::{Grant, ServiceError};
use crate::types::{PartitionId, Time};

/// The right to execute on a partition. It counts as one running request until it is dropped.
pub(crate) struct LocalExecution<'a> {
    server: &'a Server,
    grant: Grant,
}

impl<'a> LocalExecution<'a> {
    /// Returns `None` if a request for the partition would have to move, be rejected, or wait, as for a disk or for
    /// lagging replicas. The router handles those.
    pub(crate) fn begin(server: &'a Server, partition: PartitionId) -> Option<Self> {
        // Parked requests go first.
        let mut slot = server.slot(partition).filter(|slot| slot.resuming.is_none())?;
        let PartitionMode::Serving(grant) = &slot.mode else { return None };

        let must_wait = grant.log().is_some_and(|log| log.has_write_ahead_log() || log.is_far_ahead());
        if must_wait || !grant.is_current() || server.running.load(Ordering::Relaxed) >= server.parts.limits.running {
            return None;
        }

        let grant = grant.clone();
        server.running.fetch_add(1, Ordering::Relaxed);
        slot.running += 1;

        Some(Self { server, grant })
    }

    pub(crate) fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Checks that this node was still the owner after the commands so far. Waits only if the lease has just been
    /// suspended.
    ///
    /// # Errors
    /// Another node may have taken over. The reads then count as not executed, and the writes have an unknown outcome.
    pub(crate) async fn confirm(&self, deadline: Time) -> Result<(), String> {
        if self.grant.is_current() {
            return Ok(());
        }

        Box::pin(await_confirmation(&self.server.parts, &self.grant, None, deadline)).await
    }

    /// Reports a command's outcome to the node's observer.
    pub(crate) fn observe(&self, operation: &str, error: Option<&CallError>, elapsed: Duration) {
        let observer = &self.server.parts.observer;
        observer.answered(operation, error.map_or("ok", CallError::code), elapsed);

        if let Some(error) = error {
            let rejection = Refusal::Service(ServiceError::new(error.code(), error.to_string()));
            observer.refused(operation, self.grant.partition, &rejection);
        }
    }
}

impl Drop for LocalExecution<'_> {
    fn drop(&mut self) {
        self.server.execution_ended(self.grant.partition);
    }
}
