//! Checks that a ring can read all messages of a stream by partition, and names the remedy if it cannot.

use crate::connect::{ServerVersion, StreamClient};
use crate::consumer::error::ConsumerError;
use crate::consumer::jetstream::consumers::{ConsumerApi, TOO_MANY_CONSUMERS};
use crate::consumer::jetstream::fitness::{StreamRole, check_possible};
use crate::consumer::jetstream::lookup::{LOOKUP_PREFIX, MessageLookup};
use crate::consumer::jetstream::names::DurableId;
use crate::consumer::jetstream::responses::TransformConfig;
use crate::consumer::jetstream::stream::{StreamInfo, shell_word};
use crate::consumer::layout::{KeyPattern, SubjectLayout};
use crate::types::{PartitionCount, RingName, covers, server_partition, unescape_bytes};

/// From this version on, a server limits the consumers of a stream that has no limit of its own.
const DEFAULT_LIMIT_SINCE: ServerVersion = (2, 15, 0);
/// That limit, unless the server's `default_max_consumers` changes it.
const DEFAULT_MAX_CONSUMERS: u64 = 1000;
/// Older servers cannot change a stream's `max_consumers`.
const LIMIT_UPDATES_SINCE: ServerVersion = (2, 12, 5);

/// The key in a stream's metadata by which `prepare-stream` tells new rings to read by partition.
pub(super) const PREPARED_KEY: &str = "nats-ring.prepared";

/// A partition has two consumers while it moves.
pub(super) fn consumers_needed(partitions: PartitionCount) -> u64 {
    2 * u64::from(partitions.get())
}

impl StreamInfo {
    pub(in crate::consumer) fn is_marked_prepared(&self) -> bool {
        self.config.metadata.get(PREPARED_KEY).is_some()
    }

    pub(in crate::consumer) fn check_unchanged(&self, layout: &SubjectLayout) -> Result<(), String> {
        let problem = match self.layout() {
            Ok(current) if current == *layout => return Ok(()),
            Ok(_) => "has another subject transform".to_owned(),
            Err(problem) => problem,
        };

        Err(format!("stream {} now {problem}; messages that it stores meanwhile may never be consumed", self.name))
    }

    /// Why a new transform must not be set on this stream, if it must not.
    pub(super) fn obstacle_to_update(&self) -> Option<&'static str> {
        let obstacles = [
            (self.is_work_queue(), "has work-queue retention"),
            (self.origins().next().is_some(), "copies another stream"),
            (self.config.republish.is_some(), "republishes messages, which a new subject transform would stop"),
            (self.has_other_transform(), "has a subject transform, which a new one would replace"),
            (self.state.messages > 0, "holds messages, which a new subject transform would not partition"),
            (self.state.consumer_count > 0, "has consumers, which rely on its current subjects"),
        ];

        obstacles.into_iter().find_map(|(applies, obstacle)| applies.then_some(obstacle))
    }

    fn has_other_transform(&self) -> bool {
        self.config.subject_transform.as_ref().is_some_and(|own| SubjectLayout::parse(&own.dest).is_err())
    }

    /// The layout that all new messages get. The error completes the sentence "the stream …".
    pub(in crate::consumer) fn layout(&self) -> Result<SubjectLayout, String> {
        let mut inputs = self.subjects();

        for origin in self.origins() {
            if origin.subject_transforms.is_empty() {
                inputs.push(origin.filter_subject.as_deref().unwrap_or(">"));
            }
        }

        let destination = &self.transforms().next().ok_or("has no subject transform")?.dest;
        if self.transforms().any(|transform| transform.dest != *destination) {
            return Err("has subject transforms with different destinations".to_owned());
        }

        let layout =
            SubjectLayout::parse(destination).map_err(|problem| format!("has a subject transform that {problem}"))?;
        let source = self.config.subject_transform.as_ref().map_or("", |own| &own.src);
        match inputs.iter().find(|input| !covers(source, input)) {
            Some(input) => Err(format!("accepts {input}, but its subject transform does not match all such subjects")),
            None => Ok(layout),
        }
    }

    /// The most likely position of the key, in the published subjects or in the stored ones.
    pub(super) fn guess_pattern(&self, in_stored_subjects: bool) -> Option<KeyPattern> {
        if in_stored_subjects && let Some(pattern) = self.transformed_pattern() {
            return Some(pattern);
        }

        KeyPattern::guess(self.subjects().first()?)
    }

    /// The stored subjects, if a transform changes them.
    pub(super) fn transformed_pattern(&self) -> Option<KeyPattern> {
        KeyPattern::of_destination(&self.transforms().next()?.dest)
    }

    fn transforms(&self) -> impl Iterator<Item = &TransformConfig> {
        let of_origins = self.origins().flat_map(|origin| &origin.subject_transforms);
        self.config.subject_transform.iter().chain(of_origins)
    }

    /// The command that partitions this stream, or a mirror of it.
    pub(super) fn remedy(&self, partitions: PartitionCount, pattern: Option<&KeyPattern>) -> String {
        let needs_mirror = self.obstacle_to_update().is_some();
        let guess = self.guess_pattern(needs_mirror);
        let pattern = shell_word(pattern.or(guess.as_ref()).map_or("SUBJECT.{key}", KeyPattern::as_str));
        let command = format!("{} --subject {pattern}", self.prepare_command(partitions));
        let mirror = shell_word(&format!("{}_BY_KEY", self.name));

        match needs_mirror {
            true => format!("consume a partitioned mirror instead; to create it, run: {command} --into {mirror}"),
            false => format!("to partition it, run: {command}"),
        }
    }

    fn prepare_command(&self, partitions: PartitionCount) -> String {
        format!("nats-ring prepare-stream {} --partitions {}", shell_word(&self.name), partitions.get())
    }

    async fn oldest_subject(&self, client: &StreamClient) -> Result<Option<String>, ConsumerError> {
        if self.state.messages == 0 {
            return Ok(None);
        }

        let lookup = MessageLookup { client, stream: self };
        match lookup.next_head(1).await {
            // The check of the consumer limit reports this, with its remedy.
            Err(error) if error.code == Some(TOO_MANY_CONSUMERS) => Ok(None),
            found => Ok(found?.map(|message| message.subject)),
        }
    }

    /// Checks the retention, the transform and the stored messages.
    pub(in crate::consumer) async fn check(
        &self,
        client: &StreamClient,
        partitions: PartitionCount,
    ) -> Result<SubjectLayout, ConsumerError> {
        let unsuitable =
            |problem: &str, remedy| ConsumerError::unsuitable(format!("stream {} {problem}", self.name), remedy);
        let remedy = self.remedy(partitions, None);

        if self.is_work_queue() {
            return Err(unsuitable("has work-queue retention, which cannot hand off a partition's consumer", remedy));
        }

        let layout = self.layout().map_err(|problem| unsuitable(&problem, remedy.clone()))?;
        if layout.partitions != usize::from(partitions.get()) {
            let problem = format!("has {} partitions, not {}", layout.partitions, partitions.get());
            return Err(unsuitable(&problem, format!("use --partitions {}, or {remedy}", layout.partitions)));
        }

        // A transform applies only to later messages, so the oldest one shows whether any were missed.
        let Some(subject) = &self.oldest_subject(client).await? else { return Ok(layout) };

        let filter = layout.filter(server_partition(&unescape_bytes(layout.key(subject)), partitions));

        // The server may have altered a subject that is not UTF-8, whose hash is then unknown.
        if covers(&filter, subject) || subject.contains(char::REPLACEMENT_CHARACTER) {
            return Ok(layout);
        }

        let problem = format!("holds messages from before its subject transform, such as {}", subject.escape_debug());
        let name = shell_word(&self.name);
        let remedy = format!(
            "add --message-key to read them too, or delete them with: nats stream purge {name} --seq FIRST_PARTITIONED"
        );

        Err(unsuitable(&problem, remedy))
    }

    pub(in crate::consumer) async fn check_consumer_limits(
        &self,
        client: &StreamClient,
        ring: &RingName,
        partitions: PartitionCount,
    ) -> Result<(), ConsumerError> {
        check_possible(self, &StreamRole::Partitioned(partitions))?;

        let names = ConsumerApi { client, stream: &self.name }.names().await?;
        let is_foreign = |name: &&String| DurableId::parse(name, ring).is_none() && !name.starts_with(LOOKUP_PREFIX);
        let others = names.iter().filter(is_foreign).count() as u64;
        let needed = others + consumers_needed(partitions);

        let of_account = self.account_max_consumers(client).await?;
        if is_within_limit(client, needed, self.config.max_consumers.get(), of_account)? {
            return Ok(());
        }

        check_limit_can_change(client, &self.name, needed)?;

        let problem = format!("stream {} must allow {needed} consumers", self.name);
        Err(ConsumerError::unsuitable(
            problem,
            format!("to raise its limit, run: {}", self.prepare_command(partitions)),
        ))
    }
}

/// Whether a stream may have `needed` consumers. Fails if raising the stream's limit would not help.
pub(super) fn is_within_limit(
    client: &StreamClient,
    needed: u64,
    of_stream: Option<u64>,
    of_account: Option<u64>,
) -> Result<bool, ConsumerError> {
    if let Some(limit) = of_account.filter(|limit| *limit < needed) {
        let problem = format!("the NATS account allows {limit} consumers per stream, and {needed} are needed");
        return Err(ConsumerError::unsuitable(problem, "raise the account's max_consumers, or use fewer --partitions"));
    }

    let default = client.server_is_at_least(DEFAULT_LIMIT_SINCE).then_some(DEFAULT_MAX_CONSUMERS);
    Ok(of_stream.or(of_account).or(default).is_none_or(|limit| needed <= limit))
}

/// Fails if the server cannot raise the consumer limit of an existing stream.
pub(super) fn check_limit_can_change(client: &StreamClient, stream: &str, needed: u64) -> Result<(), ConsumerError> {
    if client.server_is_at_least(LIMIT_UPDATES_SINCE) {
        return Ok(());
    }

    let problem = format!("stream {stream} must allow {needed} consumers, and this server cannot raise its limit");
    Err(ConsumerError::unsuitable(problem, "upgrade to nats-server 2.12.5, or add --message-key, which needs only one"))
}
