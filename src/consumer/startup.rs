//! Checks a stream before a node starts, and chooses between the relay and reading by partition.

use std::sync::Arc;
use std::time::Duration;

use super::context::{ConsumerContext, NodeAccess};
use super::error::ConsumerError;
use super::handler::Handler;
use super::jetstream::consumers::ConsumerApi;
use super::jetstream::fitness::{StreamRole, check_possible};
use super::jetstream::names::DurableId;
use super::jetstream::stream::StreamInfo;
use super::key::MessageKey;
use super::layout::SubjectLayout;
use super::letters::check_dead_letter;
use super::options::{StartPosition, StreamOptions};
use super::prepared::shared::PreparedStream;
use super::relay::bucket::ProgressBucket;
use super::relay::enrolment::Enrolment;
use super::relay::fetcher::Fetcher;
use super::relay::position_store::PositionStore;
use super::relay::record::{RelayRecord, StreamSelection};
use super::relay::shared::RelayedStream;
use super::tasks::{MessageSource, PartitionTasks};
use crate::connect::StreamClient;
use crate::coord::nats::overlap;
use crate::node::{Ring, StartError};
use crate::types::{Clock, PartitionCount, RingName, covers};

const CHECK_RETRY_DELAY: Duration = Duration::from_millis(250);

enum ReadingPlan {
    ByPartition(SubjectLayout),
    Relay { record: Box<RelayRecord>, is_new: bool },
}

/// A stream that is ready for a node that has not started yet.
pub(crate) struct OpenedStream {
    pub(crate) tasks: Arc<PartitionTasks>,
    /// Whether the ring must partition keys as the stream does.
    pub(super) has_server_hash: bool,
    /// Whether this node has created the ring's first consumer.
    is_new: bool,
}

impl OpenedStream {
    /// `positions` is given if the ring keeps the effects of the messages.
    pub(crate) async fn open(
        mut options: StreamOptions,
        handler: Box<dyn Handler>,
        positions: Option<Arc<dyn PositionStore>>,
        access: NodeAccess,
    ) -> Result<Self, ConsumerError> {
        options.check()?;

        let check = StreamCheck {
            options: &options,
            client: &access.client,
            bucket: &access.bucket,
            ring: &access.ring,
            partitions: access.partitions,
            is_stateful: positions.is_some(),
        };
        let plan = check.plan_within(&*access.clock, access.startup_timeout).await?;

        let (key, role, has_server_hash) = match &plan {
            ReadingPlan::ByPartition(layout) => (key_of(layout), StreamRole::Partitioned(access.partitions), true),
            ReadingPlan::Relay { record, .. } => {
                (record.selection.key.parse()?, check.relay_role(), record.partition_token.is_some())
            }
        };
        log_key(&options, &key);
        options.key = Some(key);

        let context = Arc::new(ConsumerContext::new(options, handler, positions, access));
        let is_new = matches!(plan, ReadingPlan::Relay { is_new: true, .. });
        let source = match plan {
            ReadingPlan::ByPartition(layout) => MessageSource::Prepared(Arc::new(PreparedStream::new(layout))),
            ReadingPlan::Relay { record, .. } => {
                MessageSource::Relay(Arc::new(Fetcher::new(RelayedStream::new(Arc::clone(&context), *record))))
            }
        };

        Ok(Self { tasks: Arc::new(PartitionTasks::new(context, source, role)), has_server_hash, is_new })
    }

    /// `node` starts the node, with a service that starts and stops the `tasks` from its hooks.
    pub(crate) async fn start(self, node: impl Future<Output = Result<Ring, StartError>>) -> Result<Ring, StartError> {
        let started = node.await;

        match &started {
            Ok(ring) => self.tasks.supervise(ring),
            Err(_) => self.abandon().await,
        }

        started
    }

    /// An unused consumer would make an interest stream fill up.
    async fn abandon(self) {
        self.tasks.abort_all();

        if self.is_new {
            let context = &self.tasks.context;
            Enrolment::new(context.consumers(), &context.ring, &context.bucket).withdraw().await;
        }
    }
}

fn key_of(layout: &SubjectLayout) -> MessageKey {
    MessageKey::Tokens(vec![layout.key_index + 1])
}

fn log_key(options: &StreamOptions, key: &MessageKey) {
    let stream = &options.stream;

    match key {
        MessageKey::Subject => tracing::info!(stream, "the key of a message is its whole subject; see --message-key"),
        key => tracing::info!(stream, "the key of a message is {key}"),
    }
}

struct StreamCheck<'a> {
    options: &'a StreamOptions,
    client: &'a StreamClient,
    bucket: &'a ProgressBucket,
    ring: &'a RingName,
    partitions: PartitionCount,
    is_stateful: bool,
}

impl StreamCheck<'_> {
    async fn plan_within(&self, clock: &dyn Clock, timeout: Duration) -> Result<ReadingPlan, ConsumerError> {
        let deadline = clock.now() + timeout;

        loop {
            match self.plan().await {
                Err(ConsumerError::JetStream(reason)) if clock.now() < deadline => {
                    tracing::info!(reason, "waiting for the stream");
                    tokio::time::sleep(CHECK_RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn plan(&self) -> Result<ReadingPlan, ConsumerError> {
        let stream = StreamInfo::fetch(self.client, &self.options.stream).await?;

        if let Some(subject) = &self.options.dead_letter {
            check_dead_letter(self.client, &stream, subject).await?;
        }

        check_possible(&stream, &self.relay_role())?;

        // A ring keeps the way of reading that holds its progress, whatever has happened to the stream.
        let consumers = ConsumerApi { client: self.client, stream: &stream.name };
        let enrolment = Enrolment::new(consumers, self.ring, self.bucket);
        if let Some(record) = enrolment.find().await? {
            self.check_agrees(&record.selection)?;
            return Ok(ReadingPlan::Relay { record: Box::new(record), is_new: false });
        }

        let layout = stream.layout().ok();
        let is_prepared = layout.as_ref().is_some_and(|layout| layout.partitions == usize::from(self.partitions.get()));
        let has_progress = consumers.names().await?.iter().any(|name| DurableId::parse(name, self.ring).is_some());
        let follows_stream = is_prepared && !stream.is_work_queue() && !self.needs_relay();

        if has_progress || (follows_stream && stream.is_marked_prepared()) {
            return self.check_prepared(&stream).await.map(ReadingPlan::ByPartition);
        }

        self.check_filters(&stream)?;

        // Handlers get the same subjects and partitions as when the ring reads by partition.
        let partition_token = layout.as_ref().map(|layout| layout.partition_index);
        let partition_token = partition_token.filter(|_| follows_stream && !self.options.keeps_key_hash);

        let selection = self.selection(layout.as_ref().map_or(MessageKey::Subject, key_of).to_string());
        let start = self.options.start.unwrap_or(StartPosition::Oldest);
        let record = enrolment.create(&stream, selection, partition_token, start).await?;

        Ok(ReadingPlan::Relay { record: Box::new(record), is_new: true })
    }

    fn relay_role(&self) -> StreamRole {
        StreamRole::Relayed { filters: self.selection(String::new()).filters.len(), is_stateful: self.is_stateful }
    }

    fn needs_relay(&self) -> bool {
        self.is_stateful || self.options.needs_relay()
    }

    fn selection(&self, default_key: String) -> StreamSelection {
        let StreamOptions { stream, key, filters: given, .. } = self.options;
        let is_redundant = |filter: &String| given.iter().any(|other| other != filter && covers(other, filter));

        let mut filters = Vec::from_iter(given.iter().filter(|filter| !is_redundant(filter)).cloned());
        filters.sort();
        filters.dedup();

        StreamSelection {
            stream: stream.clone(),
            key: key.as_ref().map_or(default_key, MessageKey::to_string),
            filters,
        }
    }

    /// A node that names no key takes the ring's.
    fn check_agrees(&self, of_ring: &StreamSelection) -> Result<(), ConsumerError> {
        if self.selection(of_ring.key.clone()) == *of_ring {
            return Ok(());
        }

        let problem = format!("ring '{}' consumes with {of_ring}", self.ring);
        Err(ConsumerError::unsuitable(problem, "use exactly these settings, or start a ring with another --platform"))
    }

    /// A misspelt filter would skip every message.
    fn check_filters(&self, stream: &StreamInfo) -> Result<(), ConsumerError> {
        let subjects = stream.subjects();
        let is_unmatched = |filter: &&String| !subjects.iter().any(|subject| overlap(subject, filter));

        match self.options.filters.iter().find(is_unmatched) {
            Some(filter) if !stream.stores_other_subjects() => Err(ConsumerError::unsuitable(
                format!("the filter {filter} matches no subject of stream {} ({})", stream.name, subjects.join(", ")),
                "change --filter",
            )),
            _ => Ok(()),
        }
    }

    async fn check_prepared(&self, stream: &StreamInfo) -> Result<SubjectLayout, ConsumerError> {
        if self.needs_relay() {
            let problem = format!("ring '{}' reads the prepared stream {} by partition", self.ring, stream.name);
            let remedy = "remove --state, --message-key, --filter and --start-at, or use another --platform";
            return Err(ConsumerError::unsuitable(problem, remedy));
        }

        if self.options.keeps_key_hash {
            let problem = "--consume needs the hash of the stream's subject transform";
            return Err(ConsumerError::unsuitable(problem, "use --key-hash nats"));
        }

        let layout = stream.check(self.client, self.partitions).await?;
        stream.check_consumer_limits(self.client, self.ring, self.partitions).await?;

        Ok(layout)
    }
}
