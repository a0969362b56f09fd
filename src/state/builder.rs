//! Configures a stateful service, and starts its node and its background tasks.

use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::api::handler::{RawHandler, StateHandler, TypedHandler};
use super::consumption::open_stream;
use super::data::due::DueKind;
use super::data::job::check_job_operation;
use super::jobs::runner::JobRunner;
use super::messages::publisher::{MessageSink, Publisher};
use super::messages::streams::JetStreamSink;
use super::partition::account::{MemoryAccount, default_quota_bytes};
use super::partition::durability::CommitRule;
use super::sends::courier::Courier;
use super::sends::{resumption, room_reports};
use super::service::StateService;
use super::turns::executor::TurnExecutor;
use super::turns::recent_turns::RecentTurns;
use super::turns::scheduler::{DueScheduler, SharedSlots};
use super::turns::stats::Counters;
use super::turns::store::StateStore;
use super::turns::subjects::PublishRules;
use super::watch::owner::wait_permits;
use crate::connect::StreamClient;
use crate::consumer::{ConsumerError, MESSAGES_PER_TURN_MAX, NodeAccess, StreamOptions, is_subject_pattern};
use crate::node::{NodeBuilder, Ring, StartError};
use crate::rpc::subject;
use crate::types::{Clock, NodeName, PartitionCount, RandomSource, RingName, run_catching_panic};

const DEFAULT_MEMORY_BYTES: u64 = 1024 * 1024 * 1024;
const QUOTA_MIN_BYTES: u64 = 4096;
const DEFAULT_DEDUP_WINDOW: Duration = Duration::from_secs(600);
pub(crate) const DEDUP_WINDOWS: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(10)..=Duration::from_secs(7 * 24 * 3600);
const DEFAULT_JOB_GRACE: Duration = Duration::from_secs(20);
/// No attempt takes longer.
pub(crate) const JOB_GRACE_MAX: Duration = Duration::from_secs(24 * 3600);
const DEFAULT_BACKGROUND_CONCURRENCY: usize = 64;
/// Only a bound, so that deleted state leaves the disk. The size of the log starts most rounds of snapshots.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// The limit for one change, if the NATS server's `max_payload` allows it.
pub(crate) const CHANGE_MAX_BYTES: usize = 768 * 1024;
/// Space in a message for the envelope and framing of a change.
const MESSAGE_OVERHEAD_BYTES: usize = 5 * 1024;

/// The settings that do not depend on the handler's type.
#[derive(Debug, Clone)]
pub(crate) struct StateSettings {
    pub(crate) memory_bytes: u64,
    pub(crate) quota_bytes: Option<u64>,
    pub(crate) dedup_window: Duration,
    pub(crate) job_grace: Duration,
    pub(crate) publish: Vec<String>,
    pub(crate) data_dir: Option<PathBuf>,
    /// `None` means whenever there is a log.
    pub(crate) sync: Option<bool>,
    /// Whether the node may run without a data directory.
    pub(crate) is_temporary: bool,
    /// For each of timers, sends and job results.
    pub(crate) background_concurrency: usize,
    /// For all of them together.
    pub(crate) shared_concurrency: usize,
    /// The names of the callers' headers that reach the handler.
    pub(crate) forward_headers: Vec<String>,
    /// Stands for the sidecar's settings on which all nodes should agree.
    pub(crate) settings_hash: Option<u64>,
}

impl Default for StateSettings {
    fn default() -> Self {
        Self {
            memory_bytes: DEFAULT_MEMORY_BYTES,
            quota_bytes: None,
            dedup_window: DEFAULT_DEDUP_WINDOW,
            job_grace: DEFAULT_JOB_GRACE,
            publish: Vec::new(),
            data_dir: None,
            sync: None,
            is_temporary: false,
            background_concurrency: DEFAULT_BACKGROUND_CONCURRENCY,
            shared_concurrency: usize::MAX,
            forward_headers: Vec::new(),
            settings_hash: None,
        }
    }
}

/// The properties of the node that the service needs before the node starts.
pub(super) struct NodeFacts {
    pub(super) ring: RingName,
    pub(super) name: NodeName,
    pub(super) partitions: PartitionCount,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) rng: RandomSource,
    pub(super) max_payload_bytes: usize,
    pub(super) has_data_dir: bool,
}

/// Configures and starts a node whose state the ring keeps. See the [module's example](crate::state).
///
/// Only stateful nodes can join the ring. Its [replication settings](crate::NodeBuilder::initial_settings) apply, but
/// every reply waits for all in-sync replicas: the consistency level only sets their minimum number. Unless you choose a
/// level, one node works alone, and a ring that has grown to several nodes with data directories requires `quorum`.
///
/// A node needs a [data directory](Self::data_dir), unless its state is [temporary](Self::temporary).
#[must_use]
pub struct Stateful<H> {
    handler: TypedHandler<H>,
    settings: StateSettings,
}

impl<H: StateHandler> Stateful<H> {
    /// Passes the calls, timers and sends of each key to `handler`.
    pub fn new(handler: H) -> Self {
        Self { handler: TypedHandler::new(handler), settings: StateSettings::default() }
    }

    /// Adds operations that plain NATS clients can call. If there are any, other operations are rejected. By default,
    /// only Rust callers reach the handler, with any operation that does not start with `$`.
    pub fn operations(mut self, operations: impl IntoIterator<Item = &'static str>) -> Self {
        self.handler.operations.extend(operations);
        self.handler.operations.sort_unstable();
        self.handler.operations.dedup();

        self
    }

    /// Adds operations that only read. Their replies are not recorded, and they fail if they change anything.
    /// Clients can [watch](super::StateClient::watch) them.
    pub fn reads(mut self, operations: impl IntoIterator<Item = &'static str>) -> Self {
        self.handler.reads.extend(operations);

        let reads = self.handler.reads.clone();
        self.operations(reads)
    }

    /// Adds operations that only [sends](super::Turn::send) reach, even if they are also among the other operations.
    pub fn internal(mut self, operations: impl IntoIterator<Item = &'static str>) -> Self {
        self.handler.internal.extend(operations);
        self
    }

    /// Adds the operations of [jobs](super::NewJob), each with the number that this node runs at once. Further jobs
    /// wait, as do those whose operation the key's owner lacks. The limit of one operation never delays another.
    pub fn jobs(mut self, limits: impl IntoIterator<Item = (&'static str, usize)>) -> Self {
        let limits = limits.into_iter().map(|(operation, limit)| (operation.to_owned(), limit));

        Arc::make_mut(&mut self.handler.job_limits).by_operation.extend(limits);
        self
    }

    /// How long a planned move waits for the partition's running jobs; 20 s by default, and at most a day. The partition
    /// serves turns meanwhile, but starts no jobs. The next owner repeats those that take longer. Zero turns this off.
    pub fn job_grace(mut self, grace: Duration) -> Self {
        self.settings.job_grace = grace.min(JOB_GRACE_MAX);
        self
    }

    /// The memory for state, sends and replication; 1 GiB by default. It sets the default [quota](Self::quota). Waiting
    /// sends may use an eighth of it, and have a reserve of the same size.
    pub fn memory(mut self, bytes: u64) -> Self {
        self.settings.memory_bytes = bytes;
        self
    }

    /// The limit for each partition's keys, states, timers, jobs, unpublished messages and replies to request IDs.
    /// A turn that would exceed it fails with `overloaded`; nothing is evicted. Waiting sends do not count.
    ///
    /// The default is half of the memory divided by the number of partitions, so that one node can hold all of them.
    /// If nodes have different quotas, the smallest applies.
    pub fn quota(mut self, bytes: u64) -> Self {
        self.settings.quota_bytes = Some(bytes);
        self
    }

    /// How many timers, how many sends and how many job results the node runs at once; 64 by default, and at least 1.
    /// Raise it if their handlers are slow, or move the slow work to a [job](super::NewJob).
    pub fn background_concurrency(mut self, turns: usize) -> Self {
        self.settings.background_concurrency = turns.max(1);
        self
    }

    /// How long a caller's [request ID](super::request_id) gets the same reply, from 10 s to 7 days; 10 minutes by
    /// default.
    pub fn dedup_window(mut self, window: Duration) -> Self {
        self.settings.dedup_window = window;
        self
    }

    /// Adds subjects, with or without wildcards, that turns may [publish](super::Turn::publish) to. A JetStream stream
    /// must store them. None is allowed by default.
    pub fn publish(mut self, subjects: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.settings.publish.extend(subjects.into_iter().map(Into::into));
        self
    }

    /// Keeps a write-ahead log and snapshots in this directory, so that the state survives a restart of all nodes. The
    /// ring then waits for lost partitions instead of starting them empty.
    pub fn data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.settings.data_dir = Some(directory.into());
        self
    }

    /// Lets the node start without a data directory. Its state is then only in memory, and ends with the last node.
    pub fn temporary(mut self) -> Self {
        self.settings.is_temporary = true;
        self
    }

    /// Whether replies wait until all in-sync replicas have synced their logs, as they do by default. Without this, a
    /// power failure of all of them can lose the last second of acknowledged calls. It needs a data directory.
    pub fn sync(mut self, sync: bool) -> Self {
        self.settings.sync = Some(sync);
        self
    }

    /// Lets up to this many waiting stream messages of a key share a turn, from 1 to 1,000; one by default. A backlog
    /// then stores each key's state once for many messages. No message is delayed to fill a turn, and a turn takes
    /// fewer if they exceed about 96 KiB. See [`StateHandler::messages`].
    pub fn messages_per_turn(mut self, messages: usize) -> Self {
        self.handler.messages_per_turn = Some(messages);
        self
    }

    /// Also passes the messages of a stream to [`StateHandler::message`]. A key's state and its position in the stream
    /// commit together, so each message takes effect exactly once. Call this after the other settings.
    pub fn consume(self, stream: StreamOptions) -> StatefulConsumer<H> {
        StatefulConsumer { stateful: self, stream }
    }

    /// Starts the node. Call it with [`Ring::call`] or [`RingClient::call`](crate::RingClient::call), and add
    /// [`once`](crate::RoutedCall::once) so that a call survives a failover.
    ///
    /// # Errors
    /// [`StartError`] if a setting is invalid or the data directory is missing, if the ring is not a stateful one, or if
    /// the node cannot start.
    pub async fn start(self, node: NodeBuilder) -> Result<Ring, StartError> {
        let (ring, _) = self.settings.start(Arc::new(self.handler), node).await?;
        Ok(ring)
    }

    /// Starts the node in an in-memory ring, whose own settings replace [`Stateful::data_dir`]. A published message is
    /// sent as a request on the ring's in-memory bus, and any response counts as stored.
    ///
    /// # Errors
    /// As [`Stateful::start`].
    ///
    /// # Panics
    /// If a node of this name is running.
    ///
    /// # Examples
    /// ```
    /// # use nats_ring::state::{StateHandler, Stateful, Turn};
    /// # use nats_ring::{BoxError, Bytes, Request, ServiceError, async_trait};
    /// # struct Counter;
    /// # #[async_trait]
    /// # impl StateHandler for Counter {
    /// #     type State = i64;
    /// #     async fn call(&self, turn: &mut Turn<i64>, request: Request) -> Result<Bytes, ServiceError> {
    /// #         let count = turn.state().unwrap_or(&0) + request.json::<i64>()?;
    /// #         turn.set(count);
    /// #         nats_ring::json(&count)
    /// #     }
    /// # }
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), BoxError> {
    /// // In a function with #[tokio::test(start_paused = true)]:
    /// let ring = nats_ring::testing::TestRing::builder().partitions(1).build();
    /// Stateful::new(Counter).start_in(&ring, "owner").await?;
    /// ring.settled().await;
    ///
    /// let survivor = Stateful::new(Counter).start_in(&ring, "survivor").await?;
    /// ring.settled().await;
    ///
    /// survivor.call("visits", "add", "2").once().await?;
    /// ring.crash("owner").await;
    /// ring.settled().await;
    ///
    /// let count: i64 = survivor.call("visits", "add", "1").once().await?.json()?;
    /// assert_eq!(count, 3);
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "testing")]
    pub async fn start_in(
        self,
        ring: &crate::testing::TestRing,
        node: impl Into<crate::testing::TestNode>,
    ) -> Result<Ring, StartError> {
        super::in_memory::start(&self.settings, Arc::new(self.handler), ring, node.into()).await
    }
}

/// Starts a stateful node that consumes a stream.
///
/// ```no_run
/// # use nats_ring::consumer::StreamOptions;
/// # use nats_ring::state::{StateHandler, Stateful};
/// # async fn example(totals: impl StateHandler, node: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
/// let ring = Stateful::new(totals).data_dir("data").consume(StreamOptions::new("ORDERS")).start(node).await?;
/// # Ok(()) }
/// ```
#[must_use]
pub struct StatefulConsumer<H> {
    stateful: Stateful<H>,
    stream: StreamOptions,
}

impl<H: StateHandler> StatefulConsumer<H> {
    /// Checks the stream, which is never changed, and starts the node.
    ///
    /// # Errors
    /// [`ConsumerError`] if the node cannot start, or the stream could not rebuild state that was rolled back: it needs
    /// `limits` retention and file storage.
    pub async fn start(self, node: NodeBuilder) -> Result<Ring, ConsumerError> {
        let Stateful { handler, settings } = self.stateful;
        let (ring, _) = settings.start_consuming(Arc::new(handler), self.stream, node).await?;

        Ok(ring)
    }

    /// Starts the node in the crate's simulation, whose bus has a model of JetStream.
    #[cfg(feature = "testing")]
    pub async fn start_in(self, ring: &crate::testing::TestRing, name: &str) -> Result<Ring, ConsumerError> {
        let Stateful { handler, settings } = self.stateful;
        super::in_memory::start_consuming(&settings, Arc::new(handler), self.stream, ring, name.into()).await
    }
}

/// A node that is connected, and ready to start.
struct AssembledNode {
    node: NodeBuilder,
    service: Arc<StateService>,
    publisher: JetStreamSink,
}

impl StateSettings {
    /// Starts a node with any handler.
    pub(crate) async fn start(
        &self,
        handler: Arc<dyn RawHandler>,
        node: NodeBuilder,
    ) -> Result<(Ring, Arc<StateService>), StartError> {
        let AssembledNode { node, service, publisher } = self.assemble(handler, node).await?;

        let ring = node.start(service.clone()).await?;
        self.spawn_tasks(&ring, &service, publisher);

        Ok((ring, service))
    }

    /// Like `start`, for a node that also consumes a stream.
    pub(crate) async fn start_consuming(
        &self,
        handler: Arc<dyn RawHandler>,
        options: StreamOptions,
        node: NodeBuilder,
    ) -> Result<(Ring, Arc<StateService>), ConsumerError> {
        let AssembledNode { mut node, service, publisher } = self.assemble(handler, node).await?;

        let access = NodeAccess::connect(&mut node).await?;
        let stream = open_stream(&service, options, node.execution_timeout(), access).await?;

        let ring = stream.start(node.start(service.clone())).await?;
        self.spawn_tasks(&ring, &service, publisher);

        Ok((ring, service))
    }

    async fn assemble(&self, handler: Arc<dyn RawHandler>, node: NodeBuilder) -> Result<AssembledNode, StartError> {
        let mut node = node.with_write_ahead_log(self.data_dir.clone(), SNAPSHOT_INTERVAL).with_default_queries();

        if !node.has_data_dir() && !self.is_temporary {
            let limit =
                "a directory from Stateful::data_dir, or Stateful::temporary for state that ends with the nodes";
            return Err(StartError::Setting { setting: "data directory", value: "none".to_owned(), limit });
        }

        let nats = node.connect().await?;

        let facts = NodeFacts {
            ring: node.ring_name().clone(),
            name: node.node_name().clone(),
            partitions: node.partition_count(),
            clock: node.shared_clock(),
            rng: RandomSource::real(),
            max_payload_bytes: nats.max_payload(),
            has_data_dir: node.has_data_dir(),
        };

        let service = self.build_service(handler, facts)?;
        let publisher = JetStreamSink::new(StreamClient::new(nats.data()), self.publish.clone());

        Ok(AssembledNode { node, service, publisher })
    }

    pub(super) fn build_service(
        &self,
        handler: Arc<dyn RawHandler>,
        node: NodeFacts,
    ) -> Result<Arc<StateService>, StartError> {
        let quota_bytes = self.quota_bytes.unwrap_or(default_quota_bytes(self.memory_bytes, node.partitions));
        self.check(&*handler, quota_bytes, node.has_data_dir)?;

        let change_max_bytes = CHANGE_MAX_BYTES.min(node.max_payload_bytes.saturating_sub(MESSAGE_OVERHEAD_BYTES));
        let account = MemoryAccount::new(self.memory_bytes, quota_bytes);

        let job_grace = if handler.may_have_jobs() { self.job_grace } else { Duration::ZERO };
        let syncs = self.sync.unwrap_or(node.has_data_dir);

        let executor = TurnExecutor {
            recent_turns: RecentTurns::new(Arc::clone(&node.clock)),
            store: Arc::new(StateStore::new(node.partitions, node.clock, account, change_max_bytes)),
            handler,
            publish_rules: PublishRules { ring: node.ring, patterns: self.publish.clone() },
            commit_rule: if syncs { CommitRule::Synced } else { CommitRule::Replicated },
            dedup_window: self.dedup_window,
            rng: node.rng,
            counters: Counters::default(),
            ring: Arc::default(),
        };

        Ok(Arc::new(StateService {
            executor,
            node: node.name,
            own_quota_bytes: quota_bytes,
            job_grace,
            forward_headers: self.forward_headers.clone(),
            settings_hash: self.settings_hash,
            consumer: OnceLock::new(),
            wait_permits: wait_permits(),
            open_watches: AtomicU64::new(0),
        }))
    }

    fn check(&self, handler: &dyn RawHandler, quota_bytes: u64, has_data_dir: bool) -> Result<(), StartError> {
        let invalid = |setting, value, limit| Err(StartError::Setting { setting, value, limit });

        if quota_bytes < QUOTA_MIN_BYTES {
            let limit = "4096 bytes or more per partition; the default is half of the memory divided by the partitions";
            return invalid("state quota", quota_bytes.to_string(), limit);
        }

        if !DEDUP_WINDOWS.contains(&self.dedup_window) {
            return invalid("dedup window", format!("{:?}", self.dedup_window), "10 s to 7 days");
        }

        if let Some(pattern) = self.publish.iter().find(|pattern| !is_subject_pattern(pattern)) {
            return invalid(
                "subject to publish",
                format!("'{pattern}'"),
                "a subject such as events.> or orders.*.paid",
            );
        }

        if let Some(operation) = handler.operations().into_iter().find(|operation| RingName::new(operation).is_err()) {
            return invalid("operation", format!("'{operation}'"), "up to 64 letters, digits, '-' and '_'");
        }

        let job_limits = handler.job_limits();
        if let Some(operation) =
            job_limits.by_operation.keys().find(|operation| check_job_operation(operation).is_err())
        {
            return invalid("job operation", format!("'{operation}'"), "up to 64 letters, digits, '-' and '_'");
        }

        if let Some(messages) = handler.messages_per_turn()
            && !(1..=MESSAGES_PER_TURN_MAX).contains(&messages)
        {
            return invalid("messages per turn", messages.to_string(), "1 to 1000");
        }

        if self.sync == Some(true) && !has_data_dir {
            return invalid("sync", "without a data directory".to_owned(), "a directory for the log that it syncs");
        }

        Ok(())
    }

    /// Starts the tasks that run until the node has ended.
    pub(super) fn spawn_tasks(&self, ring: &Ring, service: &Arc<StateService>, sink: impl MessageSink) {
        service.executor.ring.get_or_init(|| ring.downgrade());

        let service = Arc::clone(service);
        let concurrency = self.background_concurrency;
        let slots = SharedSlots::new(self.shared_concurrency);
        let timeout = ring.call_timeout();
        let bus = ring.bus();
        let node = ring.name().clone();

        ring.spawn_background("state", async move {
            let executor = &service.executor;
            let [timers, sends, results] =
                DueKind::ALL.map(|kind| DueScheduler { executor, kind, concurrency, slots: &slots, timeout });
            let jobs = JobRunner::new(Arc::clone(&service));
            let courier = Courier::new(executor);
            let publisher = Publisher::new(executor, &sink);
            let room_subject = subject::room(&executor.publish_rules.ring);

            tokio::join!(
                async { while run_catching_panic("timers", timers.run()).await {} },
                async { while run_catching_panic("sends", sends.run()).await {} },
                async { while run_catching_panic("job results", results.run()).await {} },
                async { while run_catching_panic("jobs", jobs.run()).await {} },
                async { while run_catching_panic("courier", courier.run()).await {} },
                async { while run_catching_panic("publisher", publisher.run()).await {} },
                async { while run_catching_panic("stream check", sink.monitor(executor)).await {} },
                async { while run_catching_panic("maintenance", maintain(&executor.store)).await {} },
                async { while run_catching_panic("resumption", resumption::run(&executor.store)).await {} },
                room_reports::exchange(executor, &*bus, &room_subject, &node),
            );
        });
    }
}

/// Never returns.
async fn maintain(store: &StateStore) {
    loop {
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        store.maintain();
    }
}
