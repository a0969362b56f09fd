//! Creates a partition's durable JetStream consumer from its predecessors, and stores checkpoints in it.
//!
//! Each owner creates a consumer under a new name and deletes the older ones, which fences their readers. It creates
//! before it deletes: the consumers hold the only record of progress, and a stream with interest retention drops
//! messages that no consumer wants.

use std::sync::atomic::Ordering;
use std::time::SystemTime;

use serde_json::json;

use super::shared::PreparedStream;
use crate::connect::JetStreamError;
use crate::consumer::checkpoint::Checkpoint;
use crate::consumer::context::PartitionContext;
use crate::consumer::jetstream::consumers::{
    ConsumerApi, TOO_MANY_CONSUMERS, purged_since_stop, reason_to_keep_predecessor, set_stopped_at,
};
use crate::consumer::jetstream::lookup::MessageLookup;
use crate::consumer::jetstream::names::DurableId;
use crate::consumer::jetstream::responses::{ConsumerConfig, ConsumerInfo, WithJson};
use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::scheduler::Scheduler;
use crate::service::BoxError;
use crate::types::{SharedSort, covers};

/// The key in a consumer's metadata.
const CHECKPOINT_KEY: &str = "nats-ring.checkpoint";
/// The key of `Durable::caught_up_through`. Release 0.3 does not write it.
const CAUGHT_UP_KEY: &str = "nats-ring.caught-up";

/// The stream has been recreated or has lost its latest messages, so this node's progress no longer applies.
#[derive(Debug, thiserror::Error)]
#[error("the stream was recreated or rolled back")]
pub(super) struct StreamReplaced;

/// The JetStream consumers of one partition.
pub(super) struct Durable<'a> {
    pub(super) partition: &'a PartitionContext,
    pub(super) prepared: &'a PreparedStream,
    /// The stream's creation time. `None` until the predecessors' progress is in the scheduler.
    stream_created: Option<String>,
    /// The name to use next. None is used twice, because a request that timed out may still be executed.
    next_id: DurableId,
    /// The consumer that keeps the backlog of a replicated interest stream until every server has its successor.
    predecessor: Option<DurableId>,
    /// The configuration of the last consumer that this node created.
    config: Option<WithJson<ConsumerConfig>>,
    /// The partition had no unread message up to this sequence. It only keeps the removal of other partitions' messages
    /// from raising an alert, and never skips any.
    caught_up_through: u64,
    /// When the partition was last known to be reading, by the server's clock.
    pub(super) active_at: Option<SystemTime>,
    /// Cumulative acknowledgements are much cheaper, but safe only if the stream keeps acknowledged messages.
    pub(super) acks_cumulatively: bool,
    /// Whether consumers must start at the oldest message, so that the stream keeps its schedules.
    starts_at_oldest: bool,
}

impl<'a> Durable<'a> {
    pub(super) fn new(partition: &'a PartitionContext, prepared: &'a PreparedStream) -> Self {
        Self {
            partition,
            prepared,
            stream_created: None,
            next_id: DurableId::first_of(&partition.grant.token),
            predecessor: None,
            config: None,
            caught_up_through: 0,
            active_at: None,
            acks_cumulatively: false,
            starts_at_oldest: false,
        }
    }

    fn name(&self, id: DurableId) -> String {
        id.name(&self.partition.consumer.ring, self.partition.grant.partition)
    }

    fn consumers(&self) -> ConsumerApi<'a> {
        self.partition.consumer.consumers()
    }

    /// Rewinds the scheduler, creates a consumer that starts at its floor, and returns that consumer's state.
    pub(super) async fn replace(&mut self) -> Result<ConsumerInfo, BoxError> {
        let _permit = self.prepared.replacement_permits.acquire().await?;
        let mut older = self.list_older().await?;
        older.shared_sort_by(|a, b| b.cmp(a));

        self.load(&older).await?;
        let name = self.name(self.next_id);
        self.next_id.serial += 1;

        let checkpoint = self.partition.progress().scheduler.rewind();
        let created = self.create(&name, &checkpoint).await?;

        // All servers have the oldest consumer, and only a later check shows whether they have the new one.
        if !self.acks_cumulatively && created.replicas().is_some() {
            self.predecessor = older.pop();
        }

        // A consumer that remains is deleted by the next replacement.
        for id in older {
            if let Err(error) = self.consumers().delete(&self.name(id)).await {
                self.partition.warn("cannot delete an old consumer", &error.to_string());
            }
        }

        Ok(created)
    }

    /// Deletes the predecessor, or returns why it must stay. `info` is the state of the current consumer.
    pub(super) async fn release_predecessor(&mut self, info: &ConsumerInfo) -> Option<String> {
        let name = self.name(self.predecessor?);
        let obstacle = reason_to_keep_predecessor(info);

        if obstacle.is_none() && self.partition.grant.is_current() && self.consumers().delete(&name).await.is_ok() {
            self.predecessor = None;
        }

        obstacle
    }

    /// Lists the partition's consumers. Fails if a later owner has created one.
    async fn list_older(&mut self) -> Result<Vec<DurableId>, BoxError> {
        let PartitionContext { consumer, grant, .. } = self.partition;
        let names = self.consumers().names().await?;
        let ids = names.iter().filter_map(|name| DurableId::parse(name, &consumer.ring));
        let ids: Vec<_> = ids.filter(|(partition, _)| *partition == grant.partition).map(|(_, id)| id).collect();

        self.next_id.advance_past(&ids)?;

        // Checked after the listing, so that it cannot include a consumer of a ring that has replaced this one.
        if grant.is_current() { Ok(ids) } else { Err("this node's lease has lapsed".into()) }
    }

    /// Gives the scheduler the progress of the `older` consumers, newest first, or checks that its own progress still
    /// applies.
    async fn load(&mut self, older: &[DurableId]) -> Result<(), BoxError> {
        let mut predecessors = Vec::new();
        if self.stream_created.is_none() {
            for id in older {
                predecessors.push(self.consumers().info(&self.name(*id)).await?);
            }
        }

        let stream = self.partition.consumer.fetch_stream().await?;
        stream.check_unchanged(&self.prepared.layout)?;

        let through = self.partition.progress().scheduler.through();
        match &self.stream_created {
            None => self.inherit(&predecessors, &stream).await?,
            // Some servers change the creation time at a restart, but then the consumers remain.
            Some(created)
                if (older.is_empty() && created != stream.created.text()) || stream.state.last_seq < through =>
            {
                return Err(StreamReplaced.into());
            }
            Some(_) => self.report_removed_after(through.max(self.caught_up_through), &stream),
        }

        self.acks_cumulatively = stream.keeps_acked_messages();
        self.starts_at_oldest = stream.drops_unwanted_schedules();
        self.prepared.observe(&stream);
        self.stream_created = Some(stream.created.text().to_owned());

        Ok(())
    }

    async fn inherit(&mut self, predecessors: &[ConsumerInfo], stream: &StreamInfo) -> Result<(), JetStreamError> {
        let mut inherited = Checkpoint::default();
        for info in predecessors {
            inherited = inherited.union(&self.stored_checkpoint(info, stream).await?);

            let delivered_at = info.delivered.last_active.time();
            self.active_at = self.active_at.max(delivered_at).max(info.created.time());
        }

        // On other streams, the start of the stream shows a purge.
        if let Some(newest) = predecessors.first()
            && let Some(purged) = purged_since_stop(newest)
            && purged <= stream.removed_through()
            && !stream.keeps_acked_messages()
        {
            self.report_removed(saved_checkpoint(newest).floor() + 1, purged, stream);
        }

        match predecessors.iter().filter_map(|info| stored_caught_up(&info.config)).max() {
            Some(_) if !inherited.behind.is_empty() => self.report_removed_after(inherited.floor(), stream),
            Some(caught_up) => self.report_removed_after(inherited.through.max(caught_up), stream),
            None => self.caught_up_through = stream.removed_through(),
        }

        self.partition.progress().scheduler = Scheduler::new(&inherited.truncated(stream.state.last_seq));
        Ok(())
    }

    /// The progress that a consumer has recorded.
    async fn stored_checkpoint(&self, info: &ConsumerInfo, stream: &StreamInfo) -> Result<Checkpoint, JetStreamError> {
        let PartitionContext { consumer, grant, .. } = self.partition;
        let saved = saved_checkpoint(info);
        let floor = info.ack_floor.stream_seq;

        // When the stream removes a delivered message, the server acknowledges it, and with it any unfinished ones
        // before it. Only a floor at a message that still exists is certainly the owner's.
        let has_removed_any = stream.removed_through() > 0 || stream.state.num_deleted > 0;
        if floor > saved.floor() && info.config.ack_policy == "all" && has_removed_any {
            let filter = self.prepared.layout.filter(grant.partition);
            let found = MessageLookup { client: &consumer.client, stream }.next_head(floor).await?;

            if !found.is_some_and(|message| message.sequence == floor && covers(&filter, &message.subject)) {
                return Ok(saved);
            }
        }

        Ok(saved.union(&Checkpoint::at(floor)))
    }

    async fn create(&mut self, name: &str, checkpoint: &Checkpoint) -> Result<ConsumerInfo, BoxError> {
        let mut config = json!({
            "name": name,
            "durable_name": name,
            "filter_subject": self.prepared.layout.filter(self.partition.grant.partition),
            "deliver_policy": "all",
            "ack_policy": if self.acks_cumulatively { "all" } else { "explicit" },
            "metadata": {
                CHECKPOINT_KEY: json!(checkpoint).to_string(),
                CAUGHT_UP_KEY: self.caught_up_through.to_string(),
            },
        });

        if !self.starts_at_oldest {
            config["deliver_policy"] = "by_start_sequence".into();
            config["opt_start_seq"] = (checkpoint.floor() + 1).into();
        }

        let created = match self.consumers().create_own(config).await {
            Err(error) if error.code == Some(TOO_MANY_CONSUMERS) => {
                let remedy = "raise the stream's max_consumers, or the server's default_max_consumers";
                return Err(format!("{error}; each partition needs two: {remedy}").into());
            }
            created => created?,
        };

        self.config = Some(created.config.clone());
        Ok(created)
    }

    pub(super) async fn store_progress(&mut self) -> Result<(), JetStreamError> {
        // Without a consumer, nothing was handled.
        let Some(mut config) = self.config.clone() else { return Ok(()) };

        let checkpoint = self.partition.progress().scheduler.checkpoint();
        config.set_metadata(CHECKPOINT_KEY, json!(checkpoint).to_string());
        config.set_metadata(CAUGHT_UP_KEY, self.caught_up_through.to_string());

        self.consumers().update(&config).await?;
        self.config = Some(config);

        Ok(())
    }

    /// Stores the scheduler's checkpoint for the next owner. Acknowledgements cannot do that: they are unconfirmed,
    /// and cover only the floor.
    pub(super) async fn save(&mut self) -> Result<(), BoxError> {
        let _ = self.note_last_position().await;

        if self.store_progress().await.is_err() {
            self.replace().await?;
        }

        Ok(())
    }

    /// Lets the next owner tell which removed messages this one has not read.
    async fn note_last_position(&mut self) -> Option<()> {
        // The name is empty if the server did not describe the consumer that it created.
        let name = Some(&self.config.as_ref()?.name).filter(|name| !name.is_empty())?;
        let stream = self.partition.consumer.fetch_stream().await.ok()?;
        let info = self.consumers().info(name).await.ok()?;

        if info.num_pending == 0 && self.partition.progress().unread == 0 {
            self.caught_up_through = stream.state.last_seq;
        }

        // An unfinished message keeps the ack floor below the last delivery.
        let is_floor_held = info.num_ack_pending != 0 && self.partition.progress().scheduler.backlog() > 0;
        let delivered = info.delivered.stream_seq;
        set_stopped_at(self.config.as_mut()?, delivered.saturating_sub(is_floor_held.into()));

        Some(())
    }

    /// Records that the partition has read all of its messages up to `sequence`.
    pub(super) async fn record_caught_up(&mut self, sequence: u64) {
        self.caught_up_through = self.caught_up_through.max(sequence);

        // After a crash, the next owner would otherwise report the removed messages. The next check retries a failure.
        let stored = self.config.as_deref().and_then(stored_caught_up);
        if self.acks_cumulatively && stored < Some(self.prepared.removed_through.load(Ordering::Relaxed)) {
            let _ = self.store_progress().await;
        }
    }

    pub(super) async fn report_if_overtaken(&mut self) {
        let Ok(stream) = self.partition.consumer.fetch_stream().await else { return };

        let through = self.partition.progress().scheduler.through();
        self.report_removed_after(through.max(self.caught_up_through), &stream);
    }

    /// Raises an alert if the start of the stream has passed `sequence`.
    fn report_removed_after(&mut self, sequence: u64, stream: &StreamInfo) {
        let removed = stream.removed_through();
        self.caught_up_through = sequence.max(removed);

        // An interest stream also removes the messages that other partitions have finished.
        let may_have_discarded = self.active_at.is_some_and(|time| stream.may_have_discarded_since(time));

        if removed > sequence && (stream.keeps_acked_messages() || may_have_discarded) {
            self.report_removed(sequence + 1, removed, stream);
        }
    }

    fn report_removed(&self, first: u64, last: u64, stream: &StreamInfo) {
        let partition = self.partition.grant.partition;
        let missed = format!("any messages of partition {partition} among the sequences {first} to {last}");
        let detail = format!("{missed} were removed unhandled, {}", stream.removal_causes());

        self.partition.consumer.report_missed(0, detail);
    }
}

fn saved_checkpoint(info: &ConsumerInfo) -> Checkpoint {
    let text = info.config.metadata.get(CHECKPOINT_KEY);
    text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

fn stored_caught_up(config: &ConsumerConfig) -> Option<u64> {
    config.metadata.get(CAUGHT_UP_KEY)?.parse().ok()
}
