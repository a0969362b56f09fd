//! Runs a task for each partition that this node owns, and reports their progress.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::context::{ConsumerContext, PartitionContext};
use super::jetstream::mirror::OriginCheck;
use super::prepared::shared::PreparedStream;
use super::relay::fetcher::Fetcher;
use super::relay::shared::RELAY_PARTITION;
use super::{prepared, relay};
use crate::health::ConsumerReport;
use crate::node::Ring;
use crate::service::{BoxError, Grant, Release};
use crate::types::{PartitionId, run_catching_panic, spawn_boxed};

/// Time allowed for storing a checkpoint. It covers the election of a new JetStream leader.
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);
const STREAM_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How the messages reach the partitions.
#[derive(Clone)]
pub(super) enum MessageSource {
    Relay(Arc<Fetcher>),
    Prepared(Arc<PreparedStream>),
}

impl MessageSource {
    async fn run_partition(self, partition: Arc<PartitionContext>) {
        partition.wait_until(Grant::has_started).await;
        while run_catching_panic("stream consumer", self.consume(&partition)).await {}
    }

    async fn consume(&self, partition: &Arc<PartitionContext>) {
        match self {
            Self::Prepared(prepared) => prepared::partition::run(partition, prepared).await,
            Self::Relay(fetcher) if partition.grant.partition == RELAY_PARTITION => {
                let own_work = relay::partition::run(partition, fetcher);
                Box::pin(relay::task::run_beside(&fetcher.stream, partition, own_work)).await;
            }
            Self::Relay(fetcher) => relay::partition::run(partition, fetcher).await,
        }
    }
}

struct RunningPartition {
    context: Arc<PartitionContext>,
    task: AbortOnDropHandle<()>,
}

pub(crate) struct PartitionTasks {
    pub(super) context: Arc<ConsumerContext>,
    pub(super) source: MessageSource,
    running: Mutex<BTreeMap<PartitionId, RunningPartition>>,
    stream_problem: watch::Sender<Option<String>>,
}

impl PartitionTasks {
    pub(super) fn new(context: Arc<ConsumerContext>, source: MessageSource) -> Self {
        Self { context, source, running: Mutex::default(), stream_problem: watch::Sender::default() }
    }

    /// The longest time that a handoff's `stop` takes.
    pub(super) fn stop_timeout(&self) -> Duration {
        self.context.settings.attempt_timeout() + SAVE_TIMEOUT
    }

    /// Runs the node's shared tasks until it has ended, then aborts all partitions: a node that gives up calls no
    /// hooks.
    pub(super) fn supervise(self: Arc<Self>, ring: &Ring) {
        if let MessageSource::Relay(fetcher) = self.source.clone() {
            fetcher.stream.set_started(ring);
            ring.spawn_background(
                "fetcher",
                async move { while run_catching_panic("fetcher", fetcher.run()).await {} },
            );
        }

        let ended = ring.ended();
        spawn_boxed(async move {
            tokio::select! {
                () = ended => {}
                () = async { while run_catching_panic("stream check", self.watch_stream()).await {} } => {}
            }

            self.abort_all();
        });
    }

    pub(super) fn abort_all(&self) {
        self.running().clear();
    }

    /// Looks for the faults that make a stream seem idle: a lost subject transform, and a mirror that has stopped.
    async fn watch_stream(&self) {
        let mut origins = OriginCheck::default();

        loop {
            tokio::time::sleep(STREAM_CHECK_INTERVAL).await;
            let Ok(stream) = self.context.fetch_stream().await else { continue };
            let mut problem = None;

            if let MessageSource::Prepared(prepared) = &self.source {
                prepared.observe(&stream);
                problem = stream.check_unchanged(&prepared.layout).err();
            }

            // One node is enough to report it.
            if problem.is_none() && self.running().contains_key(&RELAY_PARTITION) {
                problem = origins.problem(&self.context.client, &stream).await;
            }

            if self.stream_problem.send_replace(problem.clone()) != problem {
                let sequence = stream.state("last_seq");
                tracing::warn!(
                    sequence,
                    "{}",
                    problem.as_deref().unwrap_or("this node finds no more faults in the stream")
                );
            }
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<PartitionId, RunningPartition>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn start(&self, grants: &[Grant]) {
        for grant in grants {
            let context = Arc::new(PartitionContext::new(Arc::clone(&self.context), grant.clone()));
            let task = AbortOnDropHandle::new(spawn_boxed(self.source.clone().run_partition(Arc::clone(&context))));
            self.running().insert(grant.partition, RunningPartition { context, task });
        }
    }

    /// Returns once no handler of the partitions is running. At a handoff, they finish and the progress is stored.
    pub(crate) async fn stop(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        join_all(grants.iter().map(|grant| self.stop_one(grant.partition, reason))).await.into_iter().collect()
    }

    async fn stop_one(&self, partition: PartitionId, reason: Release) -> Result<(), BoxError> {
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

    pub(crate) fn report(&self) -> ConsumerReport {
        let ConsumerContext { settings, handled, failures, dead_lettered, missed, is_paused, .. } = &*self.context;
        let mut report = ConsumerReport {
            stream: settings.stream.clone(),
            handled: handled.load(Ordering::Relaxed),
            failures: failures.load(Ordering::Relaxed),
            dead_lettered: dead_lettered.load(Ordering::Relaxed),
            dead_letter: settings.dead_letter.clone(),
            missed: missed.load(Ordering::Relaxed),
            recently_missed: self.context.recently_missed(),
            lag_alert: settings.lag_alert,
            stalled: self.stream_problem.borrow().clone(),
            ..ConsumerReport::default()
        };

        for (partition, running) in self.running().iter() {
            let progress = running.context.progress();
            let lag = progress.unread + progress.scheduler.backlog();
            report.lag += lag;
            report.blocked_keys += progress.scheduler.blocked().count() as u64;

            // Only a node with partitions hears from the relay.
            report.paused = *is_paused.borrow();

            // The lag of a partition that cannot be read is unknown, and must not look like zero.
            if lag > 0 || progress.read_error.is_none() {
                report.partitions.insert(*partition, lag);
            }

            if let Some(reason) = progress.read_error.as_deref().or(progress.scheduler.blocked().min()) {
                report.stalled.get_or_insert_with(|| format!("partition {partition}: {reason}"));
            }
        }

        if let MessageSource::Relay(fetcher) = &self.source {
            fetcher.stream.add_to_report(&mut report);
            report.stalled = report.stalled.or_else(|| fetcher.problem.borrow().clone());
        }

        report
    }
}
