//! Runs a task for each partition that this node owns, and reports their progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::checkpoint::lane_of;
use super::context::{ConsumerContext, PartitionContext};
use super::jetstream::fitness::StreamRole;
use super::monitor::stall::StallTimer;
use super::monitor::streams::{StreamFindings, StreamMonitor};
use super::notes::{BlockedNote, StreamNotes};
use super::prepared::shared::PreparedStream;
use super::relay::fetcher::Fetcher;
use super::relay::shared::RELAY_PARTITION;
use super::scheduler::{BlockedMessage, LaneBacklog};
use super::{prepared, relay};
use crate::health::ConsumerReport;
use crate::node::Ring;
use crate::service::{BoxError, Grant, Release};
use crate::types::{PartitionId, run_catching_panic};

/// Time allowed for storing a checkpoint. It covers the election of a new JetStream leader.
const SAVE_TIMEOUT: Duration = Duration::from_secs(30);
const STREAM_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The notes are written at most this often.
const NOTES_INTERVAL: Duration = Duration::from_secs(1);
/// A handoff waits at most this long for them.
const NOTES_TIMEOUT: Duration = Duration::from_secs(1);
/// The node is stalled once messages have waited for this many message timeouts, and none has finished.
const STALL_TIMEOUTS: u32 = 2;
const STALL_MIN: Duration = Duration::from_secs(2);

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
    task: AbortOnDropHandle<Option<()>>,
}

pub(crate) struct PartitionTasks {
    pub(super) context: Arc<ConsumerContext>,
    pub(super) source: MessageSource,
    running: Mutex<BTreeMap<PartitionId, RunningPartition>>,
    role: StreamRole,
    findings: watch::Sender<StreamFindings>,
    stall: Mutex<StallTimer>,
}

impl PartitionTasks {
    pub(super) fn new(context: Arc<ConsumerContext>, source: MessageSource, role: StreamRole) -> Self {
        Self {
            context,
            source,
            running: Mutex::default(),
            role,
            findings: watch::Sender::default(),
            stall: Mutex::default(),
        }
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
        self.context.process.clone().spawn(async move {
            tokio::select! {
                biased;
                () = ended => {}
                () = async { while run_catching_panic("stream check", self.watch_streams()).await {} } => {}
                () = async { while run_catching_panic("stream notes", self.keep_notes()).await {} } => {}
            }

            self.abort_all();
        });
    }

    pub(super) fn abort_all(&self) {
        self.running().clear();
    }

    /// Never returns.
    async fn watch_streams(&self) {
        let prepared = if let MessageSource::Prepared(prepared) = &self.source { Some(&**prepared) } else { None };
        let mut monitor = StreamMonitor::new(&self.context, &self.role, prepared);

        loop {
            if let Some(findings) = monitor.check(self.speaks_for_ring()).await {
                self.findings.send_replace(findings);
            }

            sleep(STREAM_CHECK_INTERVAL).await;
        }
    }

    /// Whether this is the one node that reports what concerns the whole ring.
    fn speaks_for_ring(&self) -> bool {
        self.running().contains_key(&RELAY_PARTITION)
    }

    /// Never returns.
    async fn keep_notes(&self) {
        loop {
            self.update_notes().await;

            sleep(NOTES_INTERVAL).await;
            let _ = timeout(STREAM_CHECK_INTERVAL, self.context.notes.changed.notified()).await;
        }
    }

    /// A failure leaves everything for the next call.
    async fn update_notes(&self) {
        let ConsumerContext { notes, bucket, clock, .. } = &*self.context;
        let expired = notes.expired(clock.now());

        let change = |stored: &mut StreamNotes| {
            stored.missed.retain(|detail| !expired.contains(detail));
            self.note_blocked(stored);
        };

        if let Ok(stored) = notes.update(bucket, change).await {
            notes.adopt(clock.now(), if self.speaks_for_ring() { stored.missed } else { Vec::new() });
        }
    }

    /// A note stays until its message is finished, because a pause or a move resets the attempts.
    fn note_blocked(&self, notes: &mut StreamNotes) {
        for (&partition, running) in self.running().iter() {
            let scheduler = &running.context.progress().scheduler;
            let is_pending = |message: &BlockedMessage| !scheduler.is_finished(message.lane, message.sequence);
            notes.blocked.retain(|note| note.partition != partition || is_pending(&note.message));

            let blocked = scheduler.blocked().map(|message| BlockedNote { partition, message: message.clone() });
            notes.add_blocked(&Vec::from_iter(blocked));
        }
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<PartitionId, RunningPartition>> {
        self.running.lock()
    }

    pub(crate) fn start(&self, grants: &[Grant]) {
        for grant in grants {
            let context = Arc::new(PartitionContext::new(Arc::clone(&self.context), grant.clone()));
            let task = self.context.process.spawn(self.source.clone().run_partition(Arc::clone(&context)));
            self.running().insert(grant.partition, RunningPartition { context, task: AbortOnDropHandle::new(task) });
        }

        self.context.notes.changed.notify_one();
    }

    /// Returns once no handler of the partitions is running. At a handoff, they finish and the progress is stored.
    pub(crate) async fn stop(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        if reason == Release::Handoff && self.has_blocked_keys() {
            let _ = timeout(NOTES_TIMEOUT, self.update_notes()).await;
        }

        let results = join_all(grants.iter().map(|grant| self.stop_one(grant.partition, reason))).await;
        let _ = timeout(NOTES_TIMEOUT, self.context.notes.store_missed(&self.context.bucket)).await;

        results.into_iter().collect()
    }

    pub(crate) fn backlog_of(&self, partition: PartitionId, key: &str) -> Option<LaneBacklog> {
        let mut backlog = self.running().get(&partition)?.context.progress().scheduler.backlog_of(lane_of(key))?;

        if let Some(failure) = &mut backlog.failure
            && self.context.is_paused.load(Ordering::Relaxed)
        {
            failure.attempts.last_error.get_or_insert_default().push_str("; the ring has paused its stream");
        }

        Some(backlog)
    }

    /// The keys whose next message has failed on this node, in no particular order.
    pub(crate) fn failing_keys(&self, partition: PartitionId) -> Vec<String> {
        let all_running = self.running();
        let Some(running) = all_running.get(&partition) else { return Vec::new() };

        let progress = running.context.progress();
        let keys = progress.scheduler.failures().map(|failure| failure.key.clone());

        keys.filter(|key| !key.is_empty()).collect()
    }

    fn has_blocked_keys(&self) -> bool {
        self.running().values().any(|running| running.context.progress().scheduler.blocked().next().is_some())
    }

    async fn stop_one(&self, partition: PartitionId, reason: Release) -> Result<(), BoxError> {
        let Some(RunningPartition { context, mut task }) = self.running().remove(&partition) else { return Ok(()) };

        let mut result = Ok(());

        if reason == Release::Handoff {
            context.stopping.cancel();
            tokio::select! {
                biased;
                ended = &mut task => return Ok(ended.map(drop)?),
                () = context.wait_until(Grant::is_revoked) => {}
                () = sleep(self.stop_timeout()) => {}
            }

            result = Err("the checkpoint was not stored, so the next owner may repeat messages".into());
        }

        task.abort();
        let _ = task.await;
        result
    }

    pub(crate) fn report(&self) -> ConsumerReport {
        let ConsumerContext { settings, handled, failures, dead_lettered, missed, notes, clock, .. } = &*self.context;
        let StreamFindings { problem, warnings, weakness } = self.findings.borrow().clone();

        let mut report = ConsumerReport {
            stream: settings.stream.clone(),
            handled: handled.load(Ordering::Relaxed),
            failures: failures.load(Ordering::Relaxed),
            dead_lettered: dead_lettered.load(Ordering::Relaxed),
            dead_letter: settings.dead_letter.clone(),
            missed: missed.load(Ordering::Relaxed),
            recently_missed: notes
                .describe_missed(clock.now())
                .map(|text| format!("stream {}: {text}", settings.stream)),
            lag_alert: settings.lag_alert,
            warnings: if self.speaks_for_ring() { warnings } else { Vec::new() },
            weak_letter_stream: weakness,
            ..ConsumerReport::default()
        };

        let unblocked_keys = self.add_partitions(&mut report);
        report.stalled = problem.or(self.describe_stall(&report, unblocked_keys)).or(report.stalled);

        if let MessageSource::Relay(fetcher) = &self.source {
            fetcher.stream.add_to_report(&mut report);
            report.stalled = report.stalled.or_else(|| fetcher.problem.borrow().clone());
        }

        report
    }

    /// Returns the number of keys that have a message and are not blocked.
    fn add_partitions(&self, report: &mut ConsumerReport) -> usize {
        let now = self.context.clock.now();
        let mut unblocked_keys = 0;

        for (partition, running) in self.running().iter() {
            let progress = running.context.progress();
            let lag = progress.unread + progress.scheduler.backlog();
            report.lag += lag;
            report.blocked_keys += progress.scheduler.blocked().count() as u64;
            unblocked_keys += progress.scheduler.unblocked_lanes();

            // Only a node with partitions hears from the relay.
            report.paused = self.context.is_paused.load(Ordering::Relaxed);

            // The lag of a partition that cannot be read is unknown, and must not look like zero.
            if lag > 0 || progress.read_error.is_none() {
                report.partitions.insert(*partition, lag);
            }

            if let Some(reason) = progress.read_error.clone().or_else(|| progress.scheduler.describe_blockage(now)) {
                report.stalled.get_or_insert_with(|| format!("partition {partition}: {reason}"));
            }
        }

        unblocked_keys
    }

    /// Counting attempts would take too long: with many keys, a worker that hangs sees each message only rarely.
    fn describe_stall(&self, report: &ConsumerReport, unblocked_keys: usize) -> Option<String> {
        let ConsumerContext { settings, clock, last_failure, .. } = &*self.context;
        let limit = STALL_MIN.max(settings.message_timeout * STALL_TIMEOUTS);

        let mut timer = self.stall.lock();
        let stall = timer.observe(clock.now(), unblocked_keys > 0, report.handled + report.dead_lettered);
        if stall < limit {
            return None;
        }

        let cause = last_failure.borrow().as_ref().map(|failure| format!("; the last failure was {failure}"));
        Some(format!(
            "{unblocked_keys} keys have messages, and none has finished for {limit:?}{}",
            cause.unwrap_or_default()
        ))
    }
}
