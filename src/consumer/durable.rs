//! Creates a partition's durable JetStream consumer from its predecessors, and stores checkpoints in it.
//!
//! Each owner creates a consumer under a new name and deletes the older ones, which fences their readers. It creates
//! before it deletes: the consumers hold the only record of progress, and a stream with interest retention drops
//! messages that no consumer wants.

use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use super::checkpoint::Checkpoint;
use super::context::PartitionContext;
use super::layout::covers;
use super::names::DurableId;
use super::scheduler::Scheduler;
use super::stream::{StreamInfo, consumer_names, subject_at};
use crate::connect::JetStreamError;
use crate::service::BoxError;

pub(super) const CONSUMER_NOT_FOUND: u64 = 10014;
const MAX_ACK_PENDING_TOO_HIGH: u64 = 10121;
/// How far a partition can advance beyond its oldest unfinished message. The server keeps a record of each.
const MAX_ACK_PENDING: u64 = 65_536;
/// One year. The owner retries messages itself, and a redelivery by the server would be out of order.
const ACK_WAIT_NANOS: u64 = 365 * 24 * 3600 * 1_000_000_000;
/// The key in a consumer's metadata.
const CHECKPOINT_KEY: &str = "nats-ring.checkpoint";

/// The stream has been recreated or has lost its latest messages, so this node's progress no longer applies.
#[derive(Debug, thiserror::Error)]
#[error("the stream was recreated or rolled back")]
pub(super) struct StreamReplaced;

/// The JetStream consumers of one partition.
pub(super) struct Durable<'a> {
    partition: &'a PartitionContext,
    /// The stream's creation time. `None` until the predecessors' progress is in the scheduler.
    stream_created: Option<String>,
    /// The name to use next. None is used twice, because a request that timed out may still be executed.
    next_id: DurableId,
    /// The configuration of the last consumer that this node created.
    config: Option<Value>,
    /// Cumulative acknowledgements are much cheaper, but safe only if the stream keeps acknowledged messages.
    pub(super) acks_cumulatively: bool,
}

impl<'a> Durable<'a> {
    pub(super) fn new(partition: &'a PartitionContext) -> Self {
        let token = &partition.grant.token;
        let next_id = DurableId { ring: token.ring.as_fields().0, epoch: token.epoch.get(), serial: 0 };
        Self { partition, stream_created: None, next_id, config: None, acks_cumulatively: false }
    }

    fn name(&self, id: DurableId) -> String {
        id.name(&self.partition.consumer.ring, self.partition.grant.partition)
    }

    async fn call(&self, action: &str, name: &str, request: Value) -> Result<Value, JetStreamError> {
        let consumer = &self.partition.consumer;
        consumer.client.call(&format!("CONSUMER.{action}.{}.{name}", consumer.settings.stream), request).await
    }

    /// Rewinds the scheduler, creates a consumer that starts at its floor, and returns that consumer's name.
    pub(super) async fn replace(&mut self) -> Result<String, BoxError> {
        let consumer = &self.partition.consumer;
        let _permit = consumer.replacement_permits.acquire().await?;
        let older = self.list_older().await?;

        self.load(&older).await?;
        let name = self.name(self.next_id);
        self.next_id.serial += 1;

        let checkpoint = self.partition.progress().scheduler.rewind();
        if let Err(error) = self.create(&name, &checkpoint).await {
            // It may exist all the same, and repeated attempts must not use up the stream's consumer limit.
            let _ = self.call("DELETE", &name, Value::Null).await;
            return Err(error.into());
        }

        self.delete(&older).await;
        Ok(name)
    }

    /// Lists the partition's consumers. Fails if a later owner has created one.
    async fn list_older(&mut self) -> Result<Vec<DurableId>, BoxError> {
        let PartitionContext { consumer, grant, .. } = self.partition;
        let names = consumer_names(&consumer.client, &consumer.settings.stream).await?;
        let ids = names.iter().filter_map(|name| DurableId::parse(name, &consumer.ring));
        let ids: Vec<_> = ids.filter(|(partition, _)| *partition == grant.partition).map(|(_, id)| id).collect();

        match ids.iter().filter(|id| id.ring == self.next_id.ring && **id >= self.next_id).max() {
            Some(id) if id.epoch > self.next_id.epoch => {
                return Err(format!("consumer {} belongs to a later owner", self.name(*id)).into());
            }
            Some(id) => self.next_id.serial = id.serial + 1,
            None => {}
        }

        // Checked after the listing, so that it cannot include a consumer of a ring that has replaced this one.
        if grant.is_current() { Ok(ids) } else { Err("this node's lease has lapsed".into()) }
    }

    /// Gives the scheduler the progress of the `older` consumers, or checks that its own progress still applies.
    async fn load(&mut self, older: &[DurableId]) -> Result<(), BoxError> {
        let consumer = &self.partition.consumer;
        let mut inherited = Checkpoint::default();

        if self.stream_created.is_none() {
            for id in older {
                inherited = inherited.union(&self.stored_checkpoint(*id).await?);
            }
        }

        let stream = StreamInfo::fetch(&consumer.client, &consumer.settings.stream).await?;
        stream.check_unchanged(&consumer.layout)?;

        // A replica's last sequence may be behind, which would look like a rollback.
        if stream.is_leaderless() {
            return Err(format!("stream {} has no leader", stream.name).into());
        }

        let scheduler = &mut self.partition.progress().scheduler;
        let last = stream.state("last_seq");
        match &self.stream_created {
            None => *scheduler = Scheduler::new(&inherited.truncated(last)),
            // Some servers change the creation time at a restart, but then the consumers remain.
            Some(created)
                if (older.is_empty() && created != stream.created()) || last < scheduler.checkpoint().through =>
            {
                return Err(StreamReplaced.into());
            }
            Some(_) => {}
        }

        self.acks_cumulatively = stream.keeps_acked_messages();
        consumer.keeps_acked_messages.store(self.acks_cumulatively, Ordering::Relaxed);
        self.stream_created = Some(stream.created().to_owned());

        Ok(())
    }

    /// The progress that a consumer has recorded.
    async fn stored_checkpoint(&self, id: DurableId) -> Result<Checkpoint, JetStreamError> {
        let PartitionContext { consumer, grant, .. } = self.partition;
        let info = self.call("INFO", &self.name(id), Value::Null).await?;
        let saved =
            info["config"]["metadata"][CHECKPOINT_KEY].as_str().and_then(|text| serde_json::from_str(text).ok());
        let saved: Checkpoint = saved.unwrap_or_default();
        let floor = info["ack_floor"]["stream_seq"].as_u64().unwrap_or_default();

        // When the stream removes a delivered message, the server acknowledges it, and with it any unfinished ones
        // before it. Only a floor at a message that still exists is certainly the owner's.
        if floor > saved.floor() && info["config"]["ack_policy"] == "all" {
            let subject = subject_at(&consumer.client, &consumer.settings.stream, floor).await?;
            if !subject.is_some_and(|subject| covers(&consumer.layout.filter(grant.partition), &subject)) {
                return Ok(saved);
            }
        }

        Ok(saved.union(&Checkpoint::at(floor)))
    }

    async fn create(&mut self, name: &str, checkpoint: &Checkpoint) -> Result<(), JetStreamError> {
        let mut config = json!({
            "durable_name": name,
            "filter_subject": self.partition.consumer.layout.filter(self.partition.grant.partition),
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": checkpoint.floor() + 1,
            "ack_policy": if self.acks_cumulatively { "all" } else { "explicit" },
            "ack_wait": ACK_WAIT_NANOS,
            "max_ack_pending": MAX_ACK_PENDING,
        });

        let mut created = self.write("create", config.clone(), checkpoint).await;
        if created.as_ref().is_err_and(|error| error.code == Some(MAX_ACK_PENDING_TOO_HIGH)) {
            // The server then applies its own limit.
            config["max_ack_pending"] = 0.into();
            created = self.write("create", config, checkpoint).await;
        }

        let mut created = created?;
        self.partition.progress().unread = created["num_pending"].as_u64().unwrap_or_default();
        self.config = Some(created["config"].take());

        Ok(())
    }

    async fn write(&self, action: &str, mut config: Value, checkpoint: &Checkpoint) -> Result<Value, JetStreamError> {
        config["metadata"][CHECKPOINT_KEY] = json!(checkpoint).to_string().into();
        let request =
            json!({ "stream_name": self.partition.consumer.settings.stream, "action": action, "config": config });
        self.call("CREATE", config["durable_name"].as_str().unwrap_or_default(), request).await
    }

    /// A consumer that remains is deleted by the next replacement.
    async fn delete(&self, older: &[DurableId]) {
        for id in older {
            if let Err(error) = self.call("DELETE", &self.name(*id), Value::Null).await
                && error.code != Some(CONSUMER_NOT_FOUND)
            {
                self.partition.warn("cannot delete an old consumer", &error.to_string());
            }
        }
    }

    /// The largest number of messages that the server allows in one pull request, if it has a limit.
    pub(super) fn max_batch(&self) -> Option<u64> {
        self.config.as_ref()?["max_batch"].as_u64().filter(|limit| *limit > 0)
    }

    /// Stores the scheduler's checkpoint for the next owner. Acknowledgements cannot do that: they are unconfirmed,
    /// and cover only the floor.
    pub(super) async fn save(&mut self) -> Result<(), BoxError> {
        // Without a consumer, nothing was handled.
        let Some(config) = self.config.clone() else { return Ok(()) };

        let checkpoint = self.partition.progress().scheduler.checkpoint();
        if self.write("update", config, &checkpoint).await.is_err() {
            self.replace().await?;
        }

        Ok(())
    }
}
