//! The state that all partitions of a consumer share, and the state of one partition.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, SemaphorePermit, watch};
use tokio_util::sync::CancellationToken;

use super::batch::size::REQUEST_WEIGHT;
use super::checkpoint::Checkpoint;
use super::congestion::CongestionControl;
use super::error::ConsumerError;
use super::handler::{Handler, StreamMessage};
use super::jetstream::consumers::ConsumerApi;
use super::jetstream::stream::StreamInfo;
use super::letters::LetterStore;
use super::notes::NoteKeeper;
use super::options::StreamOptions;
use super::relay::bucket::ProgressBucket;
use super::relay::origin::StreamOrigin;
use super::relay::position_store::PositionStore;
use super::scheduler::Scheduler;
use crate::connect::StreamClient;
use crate::node::{NodeBuilder, StartError};
use crate::service::{BoxError, Grant, ServiceError};
use crate::types::{Clock, PartitionCount, Process, RingName, Throttle, Time};

/// Number of large messages in transit. The server disconnects a client that has 64 MiB waiting.
const CONCURRENT_LARGE_PULLS: usize = 4;
const RETRY_DELAY: Duration = Duration::from_millis(250);
const WARNING_INTERVAL: Duration = Duration::from_secs(1);
/// A grant does not notify its holder of changes.
const GRANT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The parts of a node that a consumer needs before that node starts.
pub(crate) struct NodeAccess {
    pub(super) ring: RingName,
    pub(super) partitions: PartitionCount,
    pub(super) client: StreamClient,
    pub(super) bucket: ProgressBucket,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) process: Process,
    pub(super) startup_timeout: Duration,
}

impl NodeAccess {
    pub(crate) async fn connect(node: &mut NodeBuilder) -> Result<Self, StartError> {
        let nats = node.connect().await?;

        Ok(Self {
            ring: node.ring_name().clone(),
            partitions: node.partition_count(),
            client: StreamClient::new(nats.data()),
            bucket: ProgressBucket::new(nats.data(), node.ring_name()),
            clock: node.shared_clock(),
            process: Process::real(),
            startup_timeout: nats.data().startup_timeout(),
        })
    }
}

pub(super) struct ConsumerContext {
    pub(super) settings: StreamOptions,
    pub(super) handler: Box<dyn Handler>,
    /// `None` without state.
    pub(super) positions: Option<Arc<dyn PositionStore>>,
    /// `None` without a dead-letter subject.
    pub(super) letters: Option<LetterStore>,
    pub(super) ring: RingName,
    pub(super) client: StreamClient,
    pub(super) bucket: ProgressBucket,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) process: Process,
    /// An attempt takes as many as its weight.
    pub(super) handler_permits: Semaphore,
    congestion: Mutex<CongestionControl>,
    pub(super) large_pull_permits: Semaphore,
    pub(super) is_paused: AtomicBool,
    pub(super) handled: AtomicU64,
    pub(super) failures: AtomicU64,
    pub(super) dead_lettered: AtomicU64,
    pub(super) missed: AtomicU64,
    pub(super) last_failure: watch::Sender<Option<String>>,
    pub(super) notes: NoteKeeper,
    warnings: Throttle,
}

impl ConsumerContext {
    pub(super) fn new(
        settings: StreamOptions,
        handler: Box<dyn Handler>,
        positions: Option<Arc<dyn PositionStore>>,
        access: NodeAccess,
    ) -> Self {
        let NodeAccess { ring, client, bucket, clock, process, .. } = access;
        let permits = settings.concurrency * REQUEST_WEIGHT;

        Self {
            handler_permits: Semaphore::new(permits),
            congestion: Mutex::new(CongestionControl::new(settings.message_timeout, permits - REQUEST_WEIGHT)),
            large_pull_permits: Semaphore::new(CONCURRENT_LARGE_PULLS),
            letters: settings.dead_letter.as_ref().map(|subject| LetterStore::new(subject, &settings.stream)),
            settings,
            handler,
            positions,
            ring,
            client,
            bucket,
            clock,
            process,
            is_paused: AtomicBool::new(false),
            handled: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            dead_lettered: AtomicU64::new(0),
            missed: AtomicU64::new(0),
            last_failure: watch::Sender::default(),
            notes: NoteKeeper::default(),
            warnings: Throttle::new(WARNING_INTERVAL),
        }
    }

    /// The command line of `nats-ring stream` for this ring, for advice.
    pub(super) fn command(&self, arguments: &str) -> String {
        self.ring.command(format_args!("stream {arguments}"))
    }

    pub(super) fn messages_per_turn(&self) -> usize {
        self.positions.as_ref().map_or(1, |store| store.messages_per_turn())
    }

    /// The share of a request that the message's next attempt takes.
    pub(super) fn weight_of(&self, message: &StreamMessage) -> u32 {
        match &self.settings.batch_size {
            Some(size) if !message.needs_own_request => size.weight(self.settings.concurrency) as u32,
            _ => REQUEST_WEIGHT as u32,
        }
    }

    pub(super) fn record_batch_failure(&self, started_at: Time) {
        self.congestion().on_batch_failure(started_at, self.clock.now());
    }

    fn congestion(&self) -> MutexGuard<'_, CongestionControl> {
        self.congestion.lock()
    }

    /// Releases the permit of an attempt, and adapts the concurrency. Returns whether the attempt has failed only
    /// because the handler is overloaded.
    pub(super) fn end_attempt(&self, permit: SemaphorePermit<'_>, started_at: Time, has_succeeded: bool) -> bool {
        let now = self.clock.now();
        let mut congestion = self.congestion();

        if has_succeeded {
            self.handler_permits.add_permits(congestion.on_success(permit.num_permits(), started_at, now));
        }

        if let Some(size) = &self.settings.batch_size
            && has_succeeded
            && congestion.is_prompt(now.since(started_at))
        {
            size.on_success();
        }

        let was_queued = !has_succeeded && congestion.was_queued(started_at, now);
        if was_queued && congestion.on_congestion(permit.num_permits(), now) {
            permit.forget();
        }

        was_queued
    }

    /// Whether an attempt that ends now has taken only a small part of its time limit.
    pub(super) fn is_prompt(&self, started_at: Time) -> bool {
        self.congestion().is_prompt(self.clock.now().since(started_at))
    }

    /// `None` unless the partition's state was imported.
    pub(super) fn origin(&self, grant: &Grant) -> Result<Option<StreamOrigin>, ServiceError> {
        self.positions.as_ref().map_or(Ok(None), |store| store.origin(grant))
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
        self.notes.add_missed(self.clock.now(), detail);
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
        self.progress.lock()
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
        if let Some(suppressed) = self.consumer.warnings.pass(self.consumer.clock.now()) {
            let stream = &self.consumer.settings.stream;
            tracing::warn!(stream, partition = %self.grant.partition, reason, suppressed, "{event}");
        }
    }
}
