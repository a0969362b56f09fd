//! The `Service` of a consumer node. It runs a task for each owned partition, and passes all else to the application's
//! own service.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::context::{ConsumerContext, PartitionContext};
use super::partition;
use super::stream::StreamInfo;
use crate::health::{ConsumerReport, Vitals};
use crate::service::{
    BoxError, Chunks, Grant, JournalBuffer, Memory, Preparation, Release, Request, Service, ServiceError,
};
use crate::types::{PartitionId, run_catching_panic};

/// Time allowed for storing a checkpoint. It covers the election of a new JetStream leader.
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);
const STREAM_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The service of a node that only consumes.
pub(super) struct NoRequests;

#[async_trait]
impl Service for NoRequests {
    async fn handle(&self, _: &Grant, _: Request) -> Result<Bytes, ServiceError> {
        Err(ServiceError::bad_request("this ring consumes a stream and serves no requests"))
    }
}

struct RunningPartition {
    context: Arc<PartitionContext>,
    task: AbortOnDropHandle<()>,
}

pub(super) struct ConsumerService {
    context: Arc<ConsumerContext>,
    inner: Arc<dyn Service>,
    running: Mutex<BTreeMap<PartitionId, RunningPartition>>,
    stream_problem: watch::Sender<Option<String>>,
}

impl ConsumerService {
    pub(super) fn new(context: ConsumerContext, inner: Arc<dyn Service>) -> Self {
        Self { context: Arc::new(context), inner, running: Mutex::default(), stream_problem: watch::Sender::default() }
    }

    /// The longest time that stopping a partition adds to `on_release`.
    pub(super) fn stop_timeout(&self) -> Duration {
        self.context.settings.attempt_timeout() + SAVE_TIMEOUT
    }

    /// Watches the stream until the node has `ended`, then aborts all partitions: a node that gives up calls no hooks.
    pub(super) async fn supervise(self: Arc<Self>, ended: impl Future<Output = ()>) {
        tokio::select! {
            () = ended => {}
            () = async { while run_catching_panic("stream check", self.watch_stream()).await {} } => {}
        }

        self.running().clear();
    }

    /// An application that declares the stream at startup removes its transform, and the partitions then look idle.
    async fn watch_stream(&self) {
        let ConsumerContext { client, settings, layout, .. } = &*self.context;
        loop {
            tokio::time::sleep(STREAM_CHECK_INTERVAL).await;
            let Ok(stream) = StreamInfo::fetch(client, &settings.stream).await else { continue };

            self.context.keeps_acked_messages.store(stream.keeps_acked_messages(), Ordering::Relaxed);
            let problem = stream.check_unchanged(layout).err();
            if self.stream_problem.send_replace(problem.clone()) != problem {
                let sequence = stream.state("last_seq");
                tracing::warn!(sequence, "{}", problem.as_deref().unwrap_or("the stream is partitioned again"));
            }
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<PartitionId, RunningPartition>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns once no handler of the partition is running.
    async fn stop(&self, partition: PartitionId, reason: Release) -> Result<(), BoxError> {
        let Some(RunningPartition { context, mut task }) = self.running().remove(&partition) else { return Ok(()) };

        let mut result = Ok(());

        if reason == Release::Handoff {
            context.stopping.cancel();
            tokio::select! {
                ended = &mut task => return Ok(ended?),
                () = context.wait_until(Grant::is_revoked) => {}
                () = tokio::time::sleep(self.stop_timeout()) => {}
            }

            result = Err("the checkpoint was not stored, so the next owner may repeat messages".into());
        }

        task.abort();
        let _ = task.await;
        result
    }

    fn report(&self) -> ConsumerReport {
        let ConsumerContext { settings, handled, failures, dead_lettered, .. } = &*self.context;
        let mut report = ConsumerReport {
            stream: settings.stream.clone(),
            handled: handled.load(Ordering::Relaxed),
            failures: failures.load(Ordering::Relaxed),
            dead_lettered: dead_lettered.load(Ordering::Relaxed),
            lag_alert: settings.lag_alert,
            stalled: self.stream_problem.borrow().clone(),
            ..ConsumerReport::default()
        };

        for (partition, running) in self.running().iter() {
            let progress = running.context.progress();
            let lag = progress.unread + progress.scheduler.backlog();
            report.lag += lag;
            report.partitions.insert(*partition, lag);
            report.blocked_keys += progress.scheduler.blocked().count() as u64;

            if let Some(reason) = progress.read_error.as_deref().or(progress.scheduler.blocked().min()) {
                report.stalled.get_or_insert_with(|| format!("partition {partition}: {reason}"));
            }
        }

        report
    }
}

#[async_trait]
impl Service for ConsumerService {
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        self.inner.on_own(grants).await?;

        for grant in grants {
            let context = Arc::new(PartitionContext::new(Arc::clone(&self.context), grant.clone()));
            let task = AbortOnDropHandle::new(tokio::spawn(partition::run(Arc::clone(&context))));
            self.running().insert(grant.partition, RunningPartition { context, task });
        }

        Ok(())
    }

    async fn on_release(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        let stopped = join_all(grants.iter().map(|grant| self.stop(grant.partition, reason))).await;

        // The partition may have been lost during that wait.
        let reason = if grants.iter().any(Grant::is_revoked) { Release::Lost } else { reason };
        self.inner.on_release(grants, reason).await?;
        stopped.into_iter().collect()
    }

    fn vitals(&self) -> Vitals {
        Vitals { consumer: Some(self.report()), ..self.inner.vitals() }
    }

    async fn discard(&self, partition: PartitionId) {
        self.inner.discard(partition).await;
    }

    async fn snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        self.inner.snapshot(grant, max_bytes).await
    }

    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, waited: Duration) -> Result<(), BoxError> {
        self.inner.restore(grant, chunks, waited).await
    }

    fn waits_for_successor(&self) -> bool {
        self.inner.waits_for_successor()
    }

    fn follow(&self, partition: PartitionId) {
        self.inner.follow(partition);
    }

    fn prepare(&self, grant: &Grant, request: &Request) -> Option<Preparation> {
        self.inner.prepare(grant, request)
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        self.inner.handle(grant, request).await
    }

    fn calls_per_key(&self) -> Option<NonZeroUsize> {
        self.inner.calls_per_key()
    }

    async fn perform(&self, grant: &Grant, request: Request) -> (Result<Bytes, ServiceError>, Option<Preparation>) {
        self.inner.perform(grant, request).await
    }

    fn operations(&self) -> Vec<&'static str> {
        self.inner.operations()
    }

    fn only_reads(&self, operation: &str) -> bool {
        self.inner.only_reads(operation)
    }

    fn plain_key(&self, operation: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        self.inner.plain_key(operation, payload)
    }

    fn check_headers(&self, operation: &str, payload: &[u8], headers: &[(String, String)]) -> Result<(), ServiceError> {
        self.inner.check_headers(operation, payload, headers)
    }

    fn keyed_payload(
        &self,
        operation: &str,
        key: &str,
        payload: Bytes,
        headers: &[(String, String)],
    ) -> Result<Bytes, ServiceError> {
        self.inner.keyed_payload(operation, key, payload, headers)
    }

    fn plain_operation(&self, request: &Request, headers: &[(String, String)]) -> Option<String> {
        self.inner.plain_operation(request, headers)
    }

    fn take_plain_headers(&self, response: &mut Bytes) -> Vec<(String, String)> {
        self.inner.take_plain_headers(response)
    }

    fn labels(&self) -> Vec<String> {
        self.inner.labels()
    }

    fn memory(&self) -> Option<Memory> {
        self.inner.memory()
    }

    fn note_in(&self, journal: Arc<JournalBuffer>) {
        self.inner.note_in(journal);
    }
}
