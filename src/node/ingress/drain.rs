//! Handles an operator's drain request. The drain's progress is visible in the store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::coord::{ApprovedDrains, CasError};
use crate::node::base::{LeaveSignal, NodeParts, Supervisor};
use crate::rpc::Message;
use crate::rpc::drain::{CheckedDrainRequest, DrainAnswer, DrainApproval, DrainRejection};
use crate::types::NodeId;

/// Less than the time for which an operator repeats a request that has no response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_REQUESTS_MAX: usize = 16;

/// Serves one incarnation's `drain` subject.
pub(in crate::node) struct DrainHandler {
    me: NodeId,
    leave: LeaveSignal,
    parts: Arc<NodeParts>,
    permits: Arc<Semaphore>,
}

impl DrainHandler {
    pub(in crate::node) fn new(me: NodeId, leave: LeaveSignal, parts: &Arc<NodeParts>) -> Arc<Self> {
        Arc::new(Self {
            me,
            leave,
            parts: Arc::clone(parts),
            permits: Arc::new(Semaphore::new(CONCURRENT_REQUESTS_MAX)),
        })
    }

    /// Handles the request in a separate task, because it may wait for the store. An excess request is dropped, and its
    /// sender retries.
    pub(super) fn spawn(self: &Arc<Self>, tasks: &Supervisor, message: Message) {
        if let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() {
            tasks.spawn(Arc::clone(self).handle(message, permit));
        }
    }

    async fn handle(self: Arc<Self>, message: Message, _permit: OwnedSemaphorePermit) {
        let CheckedDrainRequest { options, approved } = CheckedDrainRequest::decode(&message.payload);
        let payload = match self.record(approved).await {
            Ok(()) => self.start_drain(options.for_good),
            Err(rejection) => rejection.encode(),
        };

        let Some(subject) = message.reply else { return };
        // The sender retries if the response is lost.
        let _ = self.parts.bus.reply(Message { subject, payload, ..Message::default() }).await;
    }

    /// Records the result of the sender's safety check, if it made one.
    async fn record(&self, approved: Option<DrainApproval>) -> Result<(), DrainRejection> {
        let Some(DrainApproval { revision, nodes }) = approved else { return Ok(()) };
        let approved = ApprovedDrains { revision, nodes };

        match approved.write(&*self.parts.store, WRITE_TIMEOUT).await {
            Ok(()) => Ok(()),
            // A duplicate of a request that has succeeded.
            Err(_) if self.leave.requested.is_cancelled() => Ok(()),
            Err(CasError::Conflict) => Err(DrainRejection::CheckOutdated),
            Err(error) => Err(DrainRejection::NotRecorded { reason: error.to_string() }),
        }
    }

    fn start_drain(&self, for_good: bool) -> Bytes {
        tracing::info!(node = %self.me.node, for_good, "drain requested over NATS");
        self.leave.request(for_good);
        DrainAnswer { node: self.me.node.clone(), start: self.me.incarnation.start }.encode()
    }
}
