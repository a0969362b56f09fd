//! Prepares a stream for a ring: plans the changes, and applies them on request.

use serde_json::{Value, json};

use super::suitability::{PREPARED_KEY, check_limit_can_change, consumers_needed, is_within_limit};
use crate::connect::{Connection, ServerVersion, StreamClient};
use crate::consumer::error::ConsumerError;
use crate::consumer::jetstream::responses::{Discard, Page};
use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::layout::{KeyPattern, SubjectLayout};
use crate::types::{PartitionCount, covers};

/// The settings that a mirror takes from its origin.
const MIRRORED_SETTINGS: [&str; 6] =
    ["storage", "num_replicas", "placement", "compression", "max_age", "allow_rollup_hdrs"];
/// The limits at which a mirror drops old messages. It takes them only from an origin that does the same.
const SIZE_LIMITS: [&str; 3] = ["max_bytes", "max_msgs", "max_msgs_per_subject"];
/// An older server's mirror does not acknowledge, so a restart loses the messages that its origin has sent and deleted.
const RELIABLE_MIRRORS_SINCE: ServerVersion = (2, 14, 0);

/// Describes how to partition an existing stream. This is `nats-ring prepare-stream`. A ring consumes any stream
/// without it; use it only if one node cannot read all messages.
#[derive(Debug, Clone)]
#[must_use]
pub(crate) struct StreamSetup {
    stream: String,
    partitions: Option<PartitionCount>,
    subject: Option<String>,
    mirror: Option<String>,
}

/// The changes that prepare a stream. See [`StreamSetup`] for an example.
#[must_use = "nothing changes until the plan is applied"]
pub(crate) struct StreamPlan {
    client: StreamClient,
    stream: String,
    partitions: PartitionCount,
    is_new: bool,
    config: Value,
    changes: Vec<String>,
    warnings: Vec<String>,
}

impl StreamSetup {
    /// Prepares the stream with this name.
    pub(crate) fn new(stream: impl Into<String>) -> Self {
        Self { stream: stream.into(), partitions: None, subject: None, mirror: None }
    }

    /// Number of partitions, which must equal the ring's. By default, a partitioned stream keeps its number, and any
    /// other gets 64.
    pub(crate) fn partitions(self, partitions: PartitionCount) -> Self {
        Self { partitions: Some(partitions), ..self }
    }

    /// The subjects to consume, with `{key}` for the key's token, such as `orders.*.{key}`. Required unless the stream
    /// has a single subject with a single `*`.
    pub(crate) fn subject(self, pattern: impl Into<String>) -> Self {
        Self { subject: Some(pattern.into()), ..self }
    }

    /// Leaves the stream's settings unchanged, and creates a partitioned mirror with this name. Required if the stream
    /// has messages or consumers.
    pub(crate) fn into_mirror(self, name: impl Into<String>) -> Self {
        Self { mirror: Some(name.into()), ..self }
    }

    /// Works out the changes without making any.
    ///
    /// # Errors
    /// [`ConsumerError`] if the stream cannot be read, or cannot be prepared as described.
    pub(crate) async fn plan(&self, nats: &Connection) -> Result<StreamPlan, ConsumerError> {
        let client = StreamClient::new(nats);
        let origin = StreamInfo::fetch(&client, &self.stream).await?;
        let stream = self.mirror.clone().unwrap_or_else(|| self.stream.clone());
        let target = StreamInfo::find(&client, &stream).await?;
        let layout = target.as_ref().and_then(|target| target.layout().ok());
        let current = layout.as_ref().and_then(|layout| PartitionCount::new(layout.partitions.try_into().ok()?));
        let partitions = self.partitions.or(current).unwrap_or(PartitionCount::DEFAULT);
        let config = target.as_ref().map_or_else(|| json!({ "name": stream }), |target| target.config.json().clone());
        let mut plan = StreamPlan {
            client,
            stream,
            partitions,
            is_new: target.is_none(),
            config,
            changes: Vec::new(),
            warnings: Vec::new(),
        };
        let pattern = self.pattern(&origin, partitions);
        let wanted =
            pattern.as_ref().ok().and_then(|pattern| SubjectLayout::parse(&pattern.destination(partitions)).ok());
        let is_partitioned = current == Some(partitions) && (self.subject.is_none() || layout == wanted);

        let mirrored = target.as_ref().and_then(|target| target.config.mirror.as_ref());
        let mirrors_origin = mirrored.is_some_and(|mirrored| mirrored.name == self.stream);

        match &target {
            None => plan.create_mirror(&origin, &pattern?)?,
            Some(_) if self.mirror.is_some() && !(is_partitioned && mirrors_origin) => {
                let problem = format!("stream {} already exists with other settings", plan.stream);
                return Err(ConsumerError::unsuitable(problem, "give --into another name"));
            }
            Some(target) if is_partitioned => {
                target.check(&plan.client, partitions).await?;

                if !target.is_marked_prepared() {
                    plan.changes.push(format!("let new rings read {} by partition", plan.stream));
                }
            }
            Some(target) => {
                plan.set_transform(target, &pattern?)?;
                reject_if_copied(&plan.client, &target.name).await?;
            }
        }

        plan.config["metadata"][PREPARED_KEY] = "true".into();

        let needed = target.as_ref().map_or(0, |target| target.state.consumer_count) + consumers_needed(partitions);
        let limit = target.as_ref().and_then(|target| target.config.max_consumers.get());
        if !is_within_limit(&plan.client, needed, limit, origin.account_max_consumers(&plan.client).await?)? {
            if !plan.is_new {
                check_limit_can_change(&plan.client, &plan.stream, needed)?;
            }

            plan.config["max_consumers"] = needed.into();
            plan.changes.push(format!("raise the consumer limit of {} to {needed}", plan.stream));
        }

        if target.is_some_and(|target| target.expires_consumers()) {
            plan.config["consumer_limits"]["inactive_threshold"] = 0.into();
            plan.changes.push(format!("stop {} from deleting inactive consumers", plan.stream));
        }

        Ok(plan)
    }

    fn pattern(&self, origin: &StreamInfo, partitions: PartitionCount) -> Result<KeyPattern, ConsumerError> {
        if let Some(text) = &self.subject {
            let problem = format!("invalid subject '{}'", text.escape_debug());
            let remedy = "mark exactly one token as the key, as in 'orders.*.{key}'";
            return KeyPattern::parse(text).ok_or_else(|| ConsumerError::unsuitable(problem, remedy));
        }

        let is_obvious = matches!(origin.subjects()[..], [subject] if subject.matches('*').count() == 1);
        let guessed = if is_obvious { origin.guess_pattern(self.mirror.is_some()) } else { None };

        guessed.ok_or_else(|| {
            let problem = format!("--subject must say which token in the subjects of {} is the key", origin.name);
            ConsumerError::unsuitable(problem, origin.remedy(partitions, None))
        })
    }
}

/// The consumers of mirrors and sourcing streams are hidden, but rely on the stored subjects like any other.
async fn reject_if_copied(client: &StreamClient, name: &str) -> Result<(), ConsumerError> {
    let mut offset = 0;

    loop {
        let page: Page<StreamInfo> = match client.query("STREAM.LIST", json!({ "offset": offset })).await {
            // This user may not list streams. The plan's warning then has to suffice.
            Err(error) if error.silence.is_some() => return Ok(()),
            page => page?,
        };

        let page = page.without_repeats(|stream| &stream.config.name);
        reject_copies_on(&page, name)?;

        offset += page.listed();
        if page.listed() == 0 || offset >= page.total {
            return Ok(());
        }
    }
}

fn reject_copies_on(page: &Page<StreamInfo>, name: &str) -> Result<(), ConsumerError> {
    if let Some(copy) = page.items.iter().find(|stream| stream.origins().any(|origin| origin.name == name)) {
        let problem = format!("stream {} copies {name}, and relies on its current subjects", json!(copy.config.name));
        return Err(ConsumerError::unsuitable(problem, "consume the stream as it is, or add --into"));
    }

    if let Some(silent) = page.missing.first() {
        let problem = format!("stream {} does not respond, and may be a copy of {name}", json!(silent));
        return Err(ConsumerError::JetStream(format!("{problem}: try again when it has a leader, or add --into")));
    }

    Ok(())
}

fn mismatch(stream: &StreamInfo, pattern: &KeyPattern, subjects: &str) -> ConsumerError {
    let problem = format!("'{}' does not match {subjects} of stream {}", pattern.as_str(), stream.name);
    ConsumerError::unsuitable(problem, "change --subject")
}

impl StreamPlan {
    fn create_mirror(&mut self, origin: &StreamInfo, pattern: &KeyPattern) -> Result<(), ConsumerError> {
        let source = pattern.source();
        let destination = pattern.destination(self.partitions);
        let transformed = origin.transformed_pattern().as_ref().map(KeyPattern::source);
        let stored = transformed.as_deref().map_or_else(|| origin.subjects(), |stored| vec![stored]);

        if !stored.is_empty() && !stored.iter().any(|subject| covers(subject, &source) || covers(&source, subject)) {
            return Err(mismatch(origin, pattern, &stored.join(", ")));
        }

        if !origin.keeps_acked_messages() && !self.client.server_is_at_least(RELIABLE_MIRRORS_SINCE) {
            let problem =
                format!("before nats-server 2.14, a mirror can lose the messages that {} deletes", origin.name);
            return Err(ConsumerError::unsuitable(problem, "consume the stream as it is, without prepare-stream"));
        }

        for subject in stored.iter().filter(|subject| !covers(&source, subject)) {
            self.warnings.push(format!("messages on {subject} that do not match {source} are never consumed"));
        }

        self.warnings.push(format!("if {} is recreated, its mirror must be recreated too", origin.name));

        let drops_old = origin.keeps_acked_messages() && origin.config.discard == Discard::Old;
        let mut settings = MIRRORED_SETTINGS.to_vec();
        if drops_old {
            settings.extend(SIZE_LIMITS);
        }

        for setting in settings {
            if let Some(value) = origin.config.json().get(setting) {
                self.config[setting] = value.clone();
            }
        }

        self.config["mirror"] =
            json!({ "name": origin.name, "subject_transforms": [{ "src": source, "dest": destination }] });
        self.changes.push(format!(
            "create {} as a mirror of {} that stores {source} as {destination}",
            self.stream, origin.name
        ));

        if !drops_old {
            self.changes.push(format!("leave {} without a size limit; it also keeps handled messages", self.stream));
        }

        if !origin.keeps_acked_messages() {
            self.changes.push(format!("let {} delete the mirrored messages, as it does for any consumer", origin.name));
        }

        Ok(())
    }

    fn set_transform(&mut self, stream: &StreamInfo, pattern: &KeyPattern) -> Result<(), ConsumerError> {
        if let Some(obstacle) = stream.obstacle_to_update() {
            let new_pattern = if stream.transformed_pattern().is_none() { Some(pattern) } else { None };
            let remedy = stream.remedy(self.partitions, new_pattern);
            return Err(ConsumerError::unsuitable(format!("stream {} {obstacle}", stream.name), remedy));
        }

        let source = pattern.source();
        let destination = pattern.destination(self.partitions);

        match stream.subjects()[..] {
            ref subjects if subjects.iter().all(|subject| covers(&source, subject)) => {}
            // Any other subject would be stored in no partition, and never be consumed.
            [subject] if covers(subject, &source) => {
                self.config["subjects"] = json!([source]);
                self.changes.push(format!("make {} accept only {source} instead of {subject}", stream.name));
                self.warnings.push(format!("publishing to any other subject of {subject} fails"));
            }
            ref subjects => {
                return Err(mismatch(stream, pattern, &format!("all the subjects ({})", subjects.join(", "))));
            }
        }

        self.config["subject_transform"] = json!({ "src": source, "dest": destination });
        self.changes.push(format!("make {} store {source} as {destination}", stream.name));

        let warnings = [
            "filters of consumers and sourcing streams, and get and purge by subject, need the new stored subjects",
            "publishers' Nats-Expected-Last-Subject-Sequence-Subject checks give wrong results",
            "an application that declares the stream fails, or removes the transform and strands later messages",
        ];
        self.warnings.extend(warnings.map(str::to_owned));

        Ok(())
    }

    /// The stream to consume once the plan is applied.
    pub(crate) fn stream(&self) -> &str {
        &self.stream
    }

    /// That stream's number of partitions.
    pub(crate) fn partitions(&self) -> PartitionCount {
        self.partitions
    }

    /// One sentence for each change. Empty if the stream is ready.
    pub(crate) fn changes(&self) -> &[String] {
        &self.changes
    }

    /// One sentence for each thing that the changes break.
    pub(crate) fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Makes all the changes in one request, and checks the result. It overwrites edits made since the plan.
    ///
    /// # Errors
    /// [`ConsumerError`] if JetStream rejects the changes, or if messages were published before they took effect.
    pub(crate) async fn apply(&self) -> Result<(), ConsumerError> {
        if !self.changes.is_empty() {
            let action = if self.is_new { "CREATE" } else { "UPDATE" };
            self.client.call(&format!("STREAM.{action}.{}", self.stream), self.config.clone()).await?;
        }

        StreamInfo::fetch(&self.client, &self.stream).await?.check(&self.client, self.partitions).await.map(drop)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_that_does_not_respond_may_be_a_copy() {
        let check =
            |missing| reject_copies_on(&serde_json::from_value(json!({ "missing": missing })).unwrap(), "ORDERS");

        assert!(check(json!(null)).is_ok());
        assert!(check(json!(["ARCHIVE"])).unwrap_err().to_string().contains(r#""ARCHIVE" does not respond"#));
    }
}
