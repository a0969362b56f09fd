//! Calls the service's hooks: the `Service` methods, such as `on_own` and `on_release`, that react to changes of
//! ownership.
//!
//! Calls for one partition run one at a time in the order enqueued, regardless of task scheduling. Outcomes return to
//! the state machine, which enforces the timeouts.

use std::future::Future;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{Shared, join_all};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::offers::TransferredState;
use crate::node::base::{catch_panic, catch_panic_sync};
use crate::ring::StepFailure;
use crate::service::{BoxError, Grant, Release, Service};
use crate::types::guard::{self, Guard};
use crate::types::{Clock, PartitionCount, PartitionId, Process};

/// Resolves when an enqueued call has finished or been dropped.
type CallFinished = Shared<oneshot::Receiver<()>>;

/// Per-partition queues of hook calls, shared by all incarnations of a node.
pub(in crate::node) struct Hooks {
    service: Arc<dyn Service>,
    /// The last call enqueued for each partition, by index. The next call waits for it, which forms the queue.
    last_calls: Mutex<Vec<Option<CallFinished>>>,
    /// Cancelled when the node ends, which aborts pending discards.
    shutdown: CancellationToken,
}

impl Drop for Hooks {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

impl Hooks {
    pub(in crate::node) fn new(service: Arc<dyn Service>, partitions: PartitionCount) -> Arc<Self> {
        let last_calls = Mutex::new(vec![None; usize::from(partitions.get())]);
        Arc::new(Self { service, last_calls, shutdown: CancellationToken::new() })
    }

    pub(in crate::node) fn service(&self) -> &Arc<dyn Service> {
        &self.service
    }

    /// Enqueues `work` for these partitions. The returned future runs it after all earlier calls for any of them.
    /// Dropping the future releases its place in the queues.
    pub(in crate::node) fn enqueue<T: Send, F: Future<Output = T> + Send>(
        &self,
        partitions: &[PartitionId],
        work: F,
    ) -> impl Future<Output = T> + Send + use<T, F> {
        let (done, finished) = oneshot::channel::<()>();
        let finished = finished.shared();
        let mut last_calls = self.last_calls.lock();

        let earlier: Vec<CallFinished> = partitions
            .iter()
            .filter_map(|partition| last_calls.get_mut(partition.index())?.replace(finished.clone()))
            .collect();

        drop(last_calls);
        async move {
            // A call that was dropped counts as finished.
            if guard::holds(Guard::HookOrder) {
                join_all(earlier).await;
            }

            let result = work.await;
            let _ = done.send(());
            result
        }
    }

    /// Discards a partition's data. The task outlives the incarnation, because the next incarnation would not repeat
    /// the discard. Later calls for the partition queue behind it.
    pub(in crate::node) fn discard(&self, process: &Process, partition: PartitionId) {
        let service = Arc::clone(&self.service);
        let call = self.enqueue(&[partition], async move {
            if let Err(error) = catch_panic(service.discard(partition)).await {
                tracing::error!(%partition, %error, "the service could not discard a partition");
            }
        });

        process.spawn(self.shutdown.clone().run_until_cancelled_owned(call));
    }

    /// Restores any transferred state, then calls `on_own`.
    pub(in crate::node) async fn own(
        &self,
        grants: Vec<Grant>,
        transferred: Vec<(PartitionId, TransferredState)>,
        clock: &dyn Clock,
    ) -> Result<(), StepFailure> {
        for (partition, TransferredState { chunks, created_at }) in transferred {
            if let Some(grant) = grants.iter().find(|grant| grant.partition == partition) {
                let created_at = if guard::holds(Guard::TransferAge) { created_at } else { clock.now() };
                let restored = run_hook(self.service.restore(grant, chunks, clock.now().since(created_at))).await;
                restored.map_err(StepFailure::restore)?;

                // Another node may own the partition by now. If not, the old owner resumes with its state.
                if !grant.is_current() && guard::holds(Guard::NoHookWhileSuspended) {
                    return Err(StepFailure::restore("the node's lease lapsed during the call"));
                }
            }
        }

        Ok(run_hook(self.service.on_own(&grants)).await?)
    }

    /// Tells the service that the state it kept for these partitions is still current, then calls `on_own`. The service
    /// may have missed an epoch that was never served, and would otherwise consider the state stale.
    pub(in crate::node) async fn resume(&self, grants: Vec<Grant>) -> Result<(), StepFailure> {
        catch_panic_sync(|| grants.iter().for_each(|grant| self.service.follow(grant.partition)))?;
        Ok(run_hook(self.service.on_own(&grants)).await?)
    }

    /// Calls `on_release`.
    pub(in crate::node) async fn release(&self, grants: Vec<Grant>, reason: Release) -> Result<(), StepFailure> {
        Ok(run_hook(self.service.on_release(&grants, reason)).await?)
    }
}

/// Runs a hook, treating a panic as a failure.
async fn run_hook(hook: impl Future<Output = Result<(), BoxError>> + Send) -> Result<(), String> {
    catch_panic(hook).await?.map_err(|error| error.to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use async_trait::async_trait;
    use bytes::Bytes;

    struct StubService;

    #[async_trait]
    impl Service for StubService {
        async fn on_own(&self, _: &[Grant]) -> Result<(), BoxError> {
            Ok(())
        }
        async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
            panic!("on purpose")
        }
        async fn handle(&self, _: &Grant, _: crate::service::Request) -> Result<Bytes, crate::service::ServiceError> {
            Ok(Bytes::new())
        }
    }

    #[tokio::test]
    async fn calls_for_one_partition_run_in_enqueue_order() {
        let hooks = Hooks::new(Arc::new(StubService), PartitionCount::DEFAULT);
        let order = Mutex::new(Vec::new());
        let partition_1 = PartitionId::new(1);
        let partition_2 = PartitionId::new(2);
        let first = hooks.enqueue(&[partition_1, partition_2], async { order.lock().push(1) });
        let second = hooks.enqueue(&[partition_2], async { order.lock().push(2) });

        tokio::join!(second, first);
        assert_eq!(*order.lock(), [1, 2]);
    }

    #[tokio::test]
    async fn dropped_call_does_not_block_the_next() {
        let hooks = Hooks::new(Arc::new(StubService), PartitionCount::DEFAULT);
        drop(hooks.enqueue(&[PartitionId::new(1)], std::future::pending::<()>()));
        hooks.enqueue(&[PartitionId::new(1)], async {}).await;
    }

    #[tokio::test]
    async fn hook_panic_is_reported_as_an_error() {
        let hooks = Hooks::new(Arc::new(StubService), PartitionCount::DEFAULT);
        let error = hooks.release(Vec::new(), Release::Lost).await.unwrap_err().reason;
        assert!(error.contains("on purpose"), "{error}");
    }
}
