//! Reads a stream's settings, and checks that a ring can consume all of its messages.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::error::ConsumerError;
use super::layout::{KeyPattern, SubjectLayout, covers, is_token};
use super::names::DurableId;
use crate::connect::{JetStreamError, StreamClient};
use crate::types::{PartitionCount, RingName, server_partition};

const STREAM_NOT_FOUND: u64 = 10059;
const MESSAGE_NOT_FOUND: u64 = 10037;
/// The limit that recent servers apply to a stream without one.
const DEFAULT_MAX_CONSUMERS: u64 = 1000;
/// Pages of consumer names overlap by this much, because deletions shift later names to earlier pages.
const PAGE_OVERLAP: usize = 256;

/// A stream's configuration and state. It stays JSON, so that an update preserves the settings of newer servers.
pub(super) struct StreamInfo {
    pub(super) name: String,
    info: Value,
}

pub(super) fn check_stream_name(name: &str) -> Result<(), ConsumerError> {
    if is_token(name) && name.len() <= 255 && !name.contains(['/', '\\']) {
        return Ok(());
    }

    let problem = format!("'{:.64}' is not a stream name", name.escape_debug().to_string());
    Err(ConsumerError::unsuitable(problem, "use up to 255 bytes without spaces, dots, wildcards or slashes"))
}

/// A partition has two consumers while it moves.
pub(super) fn consumers_needed(partitions: PartitionCount) -> u64 {
    2 * u64::from(partitions.get())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Quotes the text for a shell, if necessary.
fn shell_word(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

impl StreamInfo {
    pub(super) async fn find(client: &StreamClient, name: &str) -> Result<Option<Self>, ConsumerError> {
        check_stream_name(name)?;

        match client.call(&format!("STREAM.INFO.{name}"), Value::Null).await {
            Err(error) if error.code == Some(STREAM_NOT_FOUND) => Ok(None),
            result => Ok(Some(Self { name: name.to_owned(), info: result? })),
        }
    }

    pub(super) async fn fetch(client: &StreamClient, name: &str) -> Result<Self, ConsumerError> {
        Self::find(client, name).await?.ok_or_else(|| {
            let remedy = format!("create it with: nats stream add {}", shell_word(name));
            ConsumerError::unsuitable(format!("there is no stream {name}"), remedy)
        })
    }

    pub(super) fn config(&self) -> &Value {
        &self.info["config"]
    }

    pub(super) fn created(&self) -> &str {
        self.info["created"].as_str().unwrap_or_default()
    }

    /// A number of the stream's state, such as `messages`.
    pub(super) fn state(&self, field: &str) -> u64 {
        self.info["state"][field].as_u64().unwrap_or_default()
    }

    pub(super) fn subjects(&self) -> Vec<&str> {
        items(&self.config()["subjects"]).filter_map(Value::as_str).collect()
    }

    /// The streams that this one mirrors or sources.
    fn origins(&self) -> impl Iterator<Item = &Value> {
        items(&self.config()["sources"]).chain(self.config().get("mirror"))
    }

    pub(super) fn is_work_queue(&self) -> bool {
        self.config()["retention"] == "workqueue"
    }

    pub(super) fn keeps_acked_messages(&self) -> bool {
        self.config()["retention"] == "limits"
    }

    pub(super) fn is_leaderless(&self) -> bool {
        self.config()["num_replicas"].as_u64() > Some(1) && self.info["cluster"]["leader"].is_null()
    }

    /// Whether the server deletes idle consumers, and with them a stopped ring's progress.
    pub(super) fn expires_consumers(&self) -> bool {
        self.config()["consumer_limits"]["inactive_threshold"].as_u64() > Some(0)
    }

    pub(super) fn check_unchanged(&self, layout: &SubjectLayout) -> Result<(), String> {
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
            (self.state("messages") > 0, "holds messages, which a new subject transform would not partition"),
            (self.state("consumer_count") > 0, "has consumers, which rely on its current subjects"),
        ];

        obstacles.into_iter().find_map(|(applies, obstacle)| applies.then_some(obstacle))
    }

    /// The layout that all new messages get. The error completes the sentence "the stream …".
    pub(super) fn layout(&self) -> Result<SubjectLayout, String> {
        let own = self.config().get("subject_transform");
        let mut inputs = self.subjects();
        let transforms = Vec::from_iter(self.transforms());

        for origin in self.origins() {
            if items(&origin["subject_transforms"]).next().is_none() {
                inputs.push(origin["filter_subject"].as_str().unwrap_or(">"));
            }
        }

        let destination =
            transforms.first().and_then(|first| first["dest"].as_str()).ok_or("has no subject transform")?;
        if transforms.iter().any(|transform| transform["dest"] != destination) {
            return Err("has subject transforms with different destinations".to_owned());
        }

        let layout =
            SubjectLayout::parse(destination).map_err(|problem| format!("has a subject transform that {problem}"))?;
        let source = own.and_then(|own| own["src"].as_str()).unwrap_or_default();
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
        KeyPattern::of_destination(self.transforms().next()?["dest"].as_str()?)
    }

    fn transforms(&self) -> impl Iterator<Item = &Value> {
        let of_origins = self.origins().flat_map(|origin| items(&origin["subject_transforms"]));
        self.config().get("subject_transform").into_iter().chain(of_origins)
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

    /// Checks the retention, the transform and the stored messages.
    pub(super) async fn check(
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
        let request = json!({ "seq": self.state("first_seq").max(1), "next_by_subj": ">" });
        let Some(subject) = &find_subject(client, &self.name, request).await? else { return Ok(layout) };

        let filter = layout.filter(server_partition(layout.key(subject).as_bytes(), partitions));

        // JSON cannot carry a subject that is not UTF-8, so its hash is unknown.
        if covers(&filter, subject) || subject.contains(char::REPLACEMENT_CHARACTER) {
            return Ok(layout);
        }

        let problem = format!("holds messages from before its subject transform, such as {}", subject.escape_debug());
        let name = shell_word(&self.name);
        let remedy =
            format!("process them first, then delete them with: nats stream purge {name} --seq FIRST_PARTITIONED");

        Err(unsuitable(&problem, remedy))
    }

    /// The stream's own limit on consumers.
    pub(super) fn max_consumers(&self) -> Option<u64> {
        self.config()["max_consumers"].as_u64().filter(|limit| *limit > 0)
    }

    /// The account's limit on the consumers of this stream.
    pub(super) async fn account_max_consumers(&self, client: &StreamClient) -> Result<Option<u64>, JetStreamError> {
        let account = client.call("INFO", Value::Null).await?;
        let tier = account["tiers"].get(format!("R{}", self.config()["num_replicas"])).unwrap_or(&account);
        Ok(tier["limits"]["max_consumers"].as_u64().filter(|limit| *limit > 0))
    }

    pub(super) async fn check_consumer_limits(
        &self,
        client: &StreamClient,
        ring: &RingName,
        partitions: PartitionCount,
    ) -> Result<(), ConsumerError> {
        if self.expires_consumers() {
            let problem = format!("stream {} deletes inactive consumers, which hold the ring's progress", self.name);
            return Err(ConsumerError::unsuitable(
                problem,
                format!("to keep them, run: {}", self.prepare_command(partitions)),
            ));
        }

        let names = consumer_names(client, &self.name).await?;
        let others = names.iter().filter(|name| DurableId::parse(name, ring).is_none()).count() as u64;
        let needed = others + consumers_needed(partitions);

        if is_within_limit(needed, self.max_consumers(), self.account_max_consumers(client).await?)? {
            return Ok(());
        }

        let problem = format!("stream {} must allow {needed} consumers", self.name);
        Err(ConsumerError::unsuitable(
            problem,
            format!("to raise its limit, run: {}", self.prepare_command(partitions)),
        ))
    }
}

/// Whether a stream may have `needed` consumers. Fails if raising the stream's limit would not help.
pub(super) fn is_within_limit(
    needed: u64,
    of_stream: Option<u64>,
    of_account: Option<u64>,
) -> Result<bool, ConsumerError> {
    if let Some(limit) = of_account.filter(|limit| *limit < needed) {
        let problem = format!("the NATS account allows {limit} consumers per stream, and {needed} are needed");
        return Err(ConsumerError::unsuitable(problem, "raise the account's max_consumers, or use fewer --partitions"));
    }

    Ok(needed <= of_stream.or(of_account).unwrap_or(DEFAULT_MAX_CONSUMERS))
}

/// Checks that a stream stores the dead letters, and that they do not return to the consumed stream.
pub(super) async fn check_dead_letter(
    client: &StreamClient,
    consumed: &StreamInfo,
    subject: &str,
) -> Result<(), ConsumerError> {
    let found = client.call("STREAM.NAMES", json!({ "subject": subject })).await?;
    let Some(name) = found["streams"][0].as_str() else {
        let remedy = format!("to create one, run: nats stream add DEAD --subjects {} --defaults", shell_word(subject));
        return Err(ConsumerError::unsuitable(format!("no stream stores the dead-letter subject {subject}"), remedy));
    };

    if name == consumed.name || consumed.origins().any(|origin| origin["name"] == name) {
        let problem = format!("the dead-letter subject {subject} belongs to stream {name}, which this ring consumes");
        return Err(ConsumerError::unsuitable(problem, "use a subject of another stream"));
    }

    Ok(())
}

/// The stored subject of a message, or `None` if the stream has removed it.
pub(super) async fn subject_at(
    client: &StreamClient,
    stream: &str,
    sequence: u64,
) -> Result<Option<String>, JetStreamError> {
    find_subject(client, stream, json!({ "seq": sequence })).await
}

async fn find_subject(client: &StreamClient, stream: &str, request: Value) -> Result<Option<String>, JetStreamError> {
    match client.call(&format!("STREAM.MSG.GET.{stream}"), request).await {
        Err(error) if error.code == Some(MESSAGE_NOT_FOUND) => Ok(None),
        result => Ok(Some(result?["message"]["subject"].as_str().unwrap_or_default().to_owned())),
    }
}

/// Lists the stream's consumers, including every one that exists throughout the call.
pub(super) async fn consumer_names(client: &StreamClient, stream: &str) -> Result<BTreeSet<String>, JetStreamError> {
    let mut names = BTreeSet::<String>::new();
    let mut offset = 0;
    loop {
        let response = client.call(&format!("CONSUMER.NAMES.{stream}"), json!({ "offset": offset })).await?;
        let page: Vec<&str> = items(&response["consumers"]).filter_map(Value::as_str).collect();
        if names.last().is_some_and(|last| page.first().is_none_or(|first| *first > last.as_str())) {
            return Err("the list of consumers changed while it was read".to_owned().into());
        }

        names.extend(page.iter().map(|name| (*name).to_owned()));

        if (offset + page.len()) as u64 >= response["total"].as_u64().unwrap_or_default() || page.is_empty() {
            return Ok(names);
        }

        offset += page.len() - PAGE_OVERLAP.min(page.len() / 2);
    }
}
