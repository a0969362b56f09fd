//! The responses that a node awaits in its inbox, to relay them to plain clients.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::rpc::routes::RouteTable;
use crate::rpc::server::parts::ServerParts;
use crate::rpc::server::response::{Refusal, plain_message, respond_plain, unreachable_owner};
use crate::rpc::server::waiting::{WaitingResponse, drive_responses};
use crate::rpc::server::work_queue::WorkQueue;
use crate::rpc::wire::{Bus, Message, OwnerResponse, RequestError};
use crate::types::{Clock, PartitionId, Time};

/// Maximum number of awaited responses. Each takes about 1 KiB. Further requests use a relay subject, so that an owner
/// that does not respond cannot make this node reject the requests for others.
const RELAYS_MAX: u32 = 2048;
/// How long a leaving node waits for the responses. Some may have been lost.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// One forwarded request.
pub(super) struct AwaitedResponse {
    pub(super) response: OwnerResponse,
    /// The client's reply subject.
    pub(super) client: String,
    pub(super) partition: PartitionId,
    pub(super) permit: OwnedSemaphorePermit,
}

pub(in crate::rpc::server) struct Relays {
    bus: Arc<dyn Bus>,
    clock: Arc<dyn Clock>,
    table: RouteTable,
    permits: Arc<Semaphore>,
    waiting: Arc<WorkQueue<WaitingResponse>>,
    closed: CancellationToken,
}

impl Relays {
    pub(in crate::rpc::server) fn new(parts: &ServerParts) -> Arc<Self> {
        Arc::new(Self {
            bus: Arc::clone(&parts.bus),
            clock: Arc::clone(&parts.clock),
            table: parts.table.clone(),
            permits: Arc::new(Semaphore::new(RELAYS_MAX as usize)),
            waiting: WorkQueue::new(),
            closed: CancellationToken::new(),
        })
    }

    /// `None` if the response must come through a relay subject.
    pub(super) fn reserve(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// One task relays all responses. Returns that task if the caller must spawn it.
    pub(super) fn add(self: &Arc<Self>, awaited: AwaitedResponse) -> Option<BoxFuture<'static, ()>> {
        let queue = self.waiting.push((Box::pin(Arc::clone(self).relay(awaited)), None))?;
        let closed = self.closed.clone();

        Some(Box::pin(async move {
            closed.run_until_cancelled(drive_responses(queue)).await;
        }))
    }

    async fn relay(self: Arc<Self>, awaited: AwaitedResponse) {
        let AwaitedResponse { response, client, partition, permit: _permit } = awaited;

        let message = match response.await {
            Ok(response) => Message { subject: client, reply: None, ..response },
            Err(RequestError::NoResponders(_)) => {
                unreachable_owner(client, self.table.loss_reason(partition, self.clock.now(), Time::ZERO))
            }
            Err(RequestError::NotSent(error)) => plain_message(client, Err(Refusal::NotExecuted(error.to_string()))),
            // The client's deadline has long passed.
            Err(RequestError::Timeout(..)) => return,
        };

        respond_plain(&*self.bus, message, || false).await;
    }

    /// Waits, for a limited time, until the responses to the requests forwarded so far have been relayed.
    pub(in crate::rpc::server) async fn finish(&self) {
        let _ = tokio::time::timeout(FINISH_TIMEOUT, self.permits.acquire_many(RELAYS_MAX)).await;
    }

    /// Abandons the responses that have not arrived.
    pub(in crate::rpc::server) fn close(&self) {
        self.closed.cancel();
    }
}
