//! The state that all partitions of a consumer share, and the state of one partition.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, SemaphorePermit, watch};
use tokio_util::sync::CancellationToken;

use super::checkpoint::Checkpoint;
use super::congestion::CongestionControl;
use super::error::ConsumerError;
use super::handler::{Handler, StreamMessage};
use super::jetstream::consumers::ConsumerApi;
use super::jetstream::stream::StreamInfo;
use super::options::StreamOptions;
use super::relay::position_store::PositionStore;
use super::scheduler::Scheduler;
use crate::connect::StreamClient;
use crate::service::{BoxError, Grant};
use crate::types::{BootClock, Clock, RingName, Throttle, Time};

/// How long missed messages raise an alert, and how many of the latest reports it quotes.
const MISSED_ALERT_DURATION: Duration = Duration::from_secs(15 * 60);
const MISSED_REPORTS_MAX: usize = 2;
/// Number of large messages in transit. The server disconnects a client that has 64 MiB waiting.
const CONCURRENT_LARGE_PULLS: usize = 4;
const RETRY_DELAY: Duration = Duration::from_millis(250);
const WARNING_INTERVAL: Duration = Duration::from_secs(1);
/// A grant does not notify its holder of changes.
const GRANT_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct ConsumerContext {
    pub(super) settings: StreamOptions,
    pub(super) handler: Box<dyn Handler>,
    /// `None` without state.
    pub(super) positions: Option<Arc<dyn PositionStore>>,
    pub(super) client: StreamClient,
    pub(super) ring: RingName,
    pub(super) handler_permits: Semaphore,
    congestion: Mutex<CongestionControl>,
    pub(super) large_pull_permits: Semaphore,
    pub(super) is_paused: watch::Sender<bool>,
    pub(super) handled: AtomicU64,
    pub(super) failures: AtomicU64,
    pub(super) dead_lettered: AtomicU64,
    pub(super) missed: AtomicU64,
    /// The latest first.
    missed_reports: Mutex<VecDeque<(Time, String)>>,
    warnings: Throttle,
}

impl ConsumerContext {
    pub(super) fn new(
        settings: StreamOptions,
        handler: Box<dyn Handler>,
        positions: Option<Arc<dyn PositionStore>>,
        client: StreamClient,
        ring: RingName,
    ) -> Self {
        Self {
            handler_permits: Semaphore::new(settings.concurrency),
            congestion: Mutex::new(CongestionControl::new(settings.message_timeout, settings.concurrency)),
            large_pull_permits: Semaphore::new(CONCURRENT_LARGE_PULLS),
            settings,
            handler,
            positions,
            client,
            ring,
            is_paused: watch::Sender::default(),
            handled: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            dead_lettered: AtomicU64::new(0),
            missed: AtomicU64::new(0),
            missed_reports: Mutex::default(),
            warnings: Throttle::new(WARNING_INTERVAL),
        }
    }

    /// Releases the permit of an attempt, and adapts the concurrency. Returns whether the attempt has failed only
    /// because the handler is overloaded.
    pub(super) fn end_attempt(&self, permit: SemaphorePermit<'_>, started_at: Time, has_succeeded: bool) -> bool {
        let now = BootClock.now();
        let mut congestion = self.congestion.lock().unwrap_or_else(PoisonError::into_inner);

        if has_succeeded && congestion.on_success(started_at, now) {
            self.handler_permits.add_permits(1);
        }

        let was_queued = !has_succeeded && congestion.was_queued(started_at, now);
        if was_queued && congestion.withhold(now) {
            permit.forget();
        }

        was_queued
    }

    pub(super) fn consumers(&self) -> ConsumerApi<'_> {
        ConsumerApi { client: &self.client, stream: &self.settings.stream }
    }

    /// Reads the stream from its leader. A replica may be behind, which would look like a rollback.
    pub(super) async fn fetch_stream(&self) -> Result<StreamInfo, ConsumerError> {
        let stream = StreamInfo::fetch(&self.client, &self.settings.stream).await?;
        if stream.is_leaderless() {
            return Err(ConsumerError::JetStream(format!("stream {} has no leader", stream.name)));
        }

        Ok(stream)
    }

    /// Logs and raises the alert for messages that will never be handled. `count` is zero if it is unknown.
    pub(super) fn report_missed(&self, count: u64, detail: String) {
        tracing::error!(stream = self.settings.stream, count, "messages were missed: {detail}");
        self.missed.fetch_add(count, Ordering::Relaxed);

        let mut reports = self.missed_reports.lock().unwrap_or_else(PoisonError::into_inner);
        reports.push_front((BootClock.now(), detail));
        reports.truncate(MISSED_REPORTS_MAX);
    }

    pub(super) fn recently_missed(&self) -> Option<String> {
        let now = BootClock.now();
        let reports = self.missed_reports.lock().unwrap_or_else(PoisonError::into_inner);

        let recent = reports.iter().filter(|(time, _)| now.since(*time) < MISSED_ALERT_DURATION);
        let details = Vec::from_iter(recent.map(|(_, detail)| detail.as_str()));

        (!details.is_empty()).then(|| format!("stream {}: {}", self.settings.stream, details.join("; earlier, ")))
    }
}

pub(super) struct PartitionProgress {
    pub(super) scheduler: Scheduler<StreamMessage>,
    /// Number of messages that JetStream has yet to deliver.
    pub(super) unread: u64,
    /// Why the partition cannot be read.
    pub(super) read_error: Option<String>,
}

/// One partition at one epoch.
pub(super) struct PartitionContext {
    pub(super) consumer: Arc<ConsumerContext>,
    pub(super) grant: Grant,
    /// Cancelled when a handoff begins.
    pub(super) stopping: CancellationToken,
    /// Signalled when the scheduler has new messages.
    pub(super) received: Notify,
    /// Signalled when a message has finished or is blocked.
    pub(super) advanced: Notify,
    progress: Mutex<PartitionProgress>,
}

impl PartitionContext {
    pub(super) fn new(consumer: Arc<ConsumerContext>, grant: Grant) -> Self {
        let progress =
            PartitionProgress { scheduler: Scheduler::new(&Checkpoint::default()), unread: 0, read_error: None };
        let (stopping, received, advanced) = Default::default();
        Self { consumer, grant, stopping, received, advanced, progress: Mutex::new(progress) }
    }

    pub(super) fn progress(&self) -> MutexGuard<'_, PartitionProgress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for a state of the grant. If the partition is lost instead, its task is aborted.
    pub(super) async fn wait_until(&self, holds: fn(&Grant) -> bool) {
        while !holds(&self.grant) {
            tokio::time::sleep(GRANT_POLL_INTERVAL).await;
        }
    }

    /// Repeats `attempt` until it succeeds, and reports its failures meanwhile. `None` once a handoff has begun.
    pub(super) async fn retry_until_stopping<T, F>(&self, event: &str, attempt: impl Fn() -> F) -> Option<T>
    where
        F: Future<Output = Result<T, BoxError>>,
    {
        loop {
            let result = self.stopping.run_until_cancelled(attempt()).await?;
            self.progress().read_error = result.as_ref().err().map(|error| format!("{event}: {error}"));

            match result {
                Ok(value) => return Some(value),
                Err(error) => self.warn(event, &error.to_string()),
            }

            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Logs a warning, at a limited rate.
    pub(super) fn warn(&self, event: &str, reason: &str) {
        if let Some(suppressed) = self.consumer.warnings.pass(BootClock.now()) {
            let stream = &self.consumer.settings.stream;
            tracing::warn!(stream, partition = %self.grant.partition, reason, suppressed, "{event}");
        }
    }
}
