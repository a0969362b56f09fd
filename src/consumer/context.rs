//! The state that all partitions of a consumer share, and the state of one partition.

use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;

use super::checkpoint::Checkpoint;
use super::handler::{Handler, StreamMessage};
use super::layout::SubjectLayout;
use super::scheduler::Scheduler;
use crate::connect::StreamClient;
use crate::service::Grant;
use crate::types::{BootClock, Clock, RingName, Throttle};

/// Number of partitions that may replace their JetStream consumer at once, so that JetStream's API queue stays short.
const CONCURRENT_REPLACEMENTS: usize = 32;
/// Number of large messages in transit. The server disconnects a client that has 64 MiB waiting.
const CONCURRENT_LARGE_PULLS: usize = 4;
const WARNING_INTERVAL: Duration = Duration::from_secs(1);
/// A grant does not notify its holder of changes.
const GRANT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// See the methods of [`Consumer`](super::Consumer).
pub(super) struct ConsumerSettings {
    pub(super) stream: String,
    pub(super) handler: Box<dyn Handler>,
    pub(super) concurrency: usize,
    pub(super) max_attempts: u32,
    pub(super) retry_delay: Duration,
    pub(super) message_timeout: Duration,
    pub(super) timeout_margin: Duration,
    pub(super) dead_letter: Option<String>,
    pub(super) lag_alert: u64,
}

impl ConsumerSettings {
    pub(super) fn attempt_timeout(&self) -> Duration {
        self.message_timeout.saturating_add(self.timeout_margin)
    }
}

pub(super) struct ConsumerContext {
    pub(super) settings: ConsumerSettings,
    pub(super) client: StreamClient,
    pub(super) ring: RingName,
    pub(super) layout: SubjectLayout,
    pub(super) handler_permits: Semaphore,
    pub(super) replacement_permits: Semaphore,
    pub(super) large_pull_permits: Semaphore,
    /// Whether the stream had `limits` retention when it was last read.
    pub(super) keeps_acked_messages: AtomicBool,
    pub(super) handled: AtomicU64,
    pub(super) failures: AtomicU64,
    pub(super) dead_lettered: AtomicU64,
    warnings: Throttle,
}

impl ConsumerContext {
    pub(super) fn new(settings: ConsumerSettings, client: StreamClient, ring: RingName, layout: SubjectLayout) -> Self {
        Self {
            handler_permits: Semaphore::new(settings.concurrency),
            replacement_permits: Semaphore::new(CONCURRENT_REPLACEMENTS),
            large_pull_permits: Semaphore::new(CONCURRENT_LARGE_PULLS),
            settings,
            client,
            ring,
            layout,
            keeps_acked_messages: AtomicBool::new(false),
            handled: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            dead_lettered: AtomicU64::new(0),
            warnings: Throttle::new(WARNING_INTERVAL),
        }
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

    /// Logs a warning, at a limited rate.
    pub(super) fn warn(&self, event: &str, reason: &str) {
        if let Some(suppressed) = self.consumer.warnings.pass(BootClock.now()) {
            let stream = &self.consumer.settings.stream;
            tracing::warn!(stream, partition = %self.grant.partition, reason, suppressed, "{event}");
        }
    }
}
