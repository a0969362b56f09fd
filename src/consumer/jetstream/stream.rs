//! Reads a stream's settings and state.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::connect::{JetStreamError, ServerVersion, StreamClient, parse_version};
use crate::consumer::error::ConsumerError;
use crate::consumer::layout::is_token;

const STREAM_NOT_FOUND: u64 = 10059;
/// The size that a stream stores with each message besides its subject, at most.
const RECORD_OVERHEAD_BYTES: usize = 64;
/// On an older server, a purge of one of a consumer's filters moves it past the messages of its other filters.
const SAFE_PURGES_SINCE: ServerVersion = (2, 15, 0);

/// A stream's configuration and state. It stays JSON, so that an update preserves the settings of newer servers.
pub(crate) struct StreamInfo {
    pub(in crate::consumer) name: String,
    info: Value,
}

pub(in crate::consumer) fn check_stream_name(name: &str) -> Result<(), ConsumerError> {
    if is_token(name) && name.len() <= 255 && !name.contains(['/', '\\']) {
        return Ok(());
    }

    let problem = format!("'{:.64}' is not a stream name", name.escape_debug().to_string());
    Err(ConsumerError::unsuitable(problem, "use up to 255 bytes without spaces, dots, wildcards or slashes"))
}

pub(in crate::consumer) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(in crate::consumer) fn parse_time(time: &Value) -> Option<SystemTime> {
    humantime::parse_rfc3339(time.as_str()?).ok()
}

pub(in crate::consumer) fn unix_nanos(time: Option<SystemTime>) -> u64 {
    let since_epoch = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since_epoch.unwrap_or_default().as_nanos() as u64
}

/// Whether the server that has described a stream or consumer with this configuration has at least `version`. Behind a
/// leaf node or in a cluster, that is not the connected server.
pub(in crate::consumer) fn is_hosted_on(config: &Value, version: ServerVersion) -> bool {
    config["metadata"]["_nats.ver"].as_str().and_then(parse_version) >= Some(version)
}

/// Quotes the text for a shell, if necessary.
pub(in crate::consumer) fn shell_word(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

impl StreamInfo {
    /// `info` is the response to `STREAM.INFO`.
    pub(crate) fn new(name: &str, info: Value) -> Self {
        Self { name: name.to_owned(), info }
    }

    pub(in crate::consumer) async fn find(client: &StreamClient, name: &str) -> Result<Option<Self>, ConsumerError> {
        check_stream_name(name)?;

        match client.call(&format!("STREAM.INFO.{name}"), Value::Null).await {
            Err(error) if error.code == Some(STREAM_NOT_FOUND) => Ok(None),
            result => Ok(Some(Self::new(name, result?))),
        }
    }

    pub(in crate::consumer) async fn fetch(client: &StreamClient, name: &str) -> Result<Self, ConsumerError> {
        Self::find(client, name).await?.ok_or_else(|| {
            let remedy = format!("create it with: nats stream add {}", shell_word(name));
            ConsumerError::unsuitable(format!("there is no stream {name}"), remedy)
        })
    }

    pub(in crate::consumer) fn config(&self) -> &Value {
        &self.info["config"]
    }

    pub(in crate::consumer) fn created(&self) -> &str {
        self.info["created"].as_str().unwrap_or_default()
    }

    pub(in crate::consumer) fn created_nanos(&self) -> u64 {
        unix_nanos(parse_time(&self.info["created"]))
    }

    /// A number of the stream's state, such as `messages`.
    pub(in crate::consumer) fn state(&self, field: &str) -> u64 {
        self.info["state"][field].as_u64().unwrap_or_default()
    }

    /// A time of the stream's state, such as `last_ts`, since the Unix epoch. Zero if it has none.
    pub(in crate::consumer) fn state_nanos(&self, field: &str) -> u64 {
        unix_nanos(parse_time(&self.info["state"][field]))
    }

    /// When the server sent this information.
    pub(in crate::consumer) fn server_time(&self) -> Option<SystemTime> {
        parse_time(&self.info["ts"])
    }

    /// The stream has no message up to this sequence.
    pub(in crate::consumer) fn removed_through(&self) -> u64 {
        self.state("first_seq").saturating_sub(1)
    }

    pub(in crate::consumer) fn has_limit(&self, setting: &str) -> bool {
        self.limit(setting).is_some()
    }

    pub(in crate::consumer) fn limit(&self, setting: &str) -> Option<u64> {
        self.config()[setting].as_u64().filter(|limit| *limit > 0)
    }

    /// Whether the stream lacks any message after `sequence` that it once had.
    pub(in crate::consumer) fn may_have_removed_after(&self, sequence: u64) -> bool {
        self.removed_through() > sequence || (self.state("num_deleted") > 0 && self.state("last_seq") > sequence)
    }

    /// The most messages of any one subject, among those that the request has selected with `subjects_filter`.
    fn most_per_subject(&self) -> u64 {
        let counts = self.info["state"]["subjects"].as_object().into_iter().flat_map(|subjects| subjects.values());
        counts.filter_map(Value::as_u64).max().unwrap_or_default()
    }

    pub(in crate::consumer) fn has_size_limit(&self) -> bool {
        self.has_limit("max_msgs") || self.has_limit("max_bytes")
    }

    /// The limit at which the stream would discard old messages to store `count` more of this size.
    pub(in crate::consumer) fn limit_reached_by(&self, count: u64, bytes: usize) -> Option<&'static str> {
        let discards_old = self.config()["discard"] != "new";
        let subject_bytes = self.subjects().iter().map(|subject| subject.len()).max().unwrap_or_default();
        let bytes = (bytes + subject_bytes + RECORD_OVERHEAD_BYTES) as u64;

        let limits = [
            ("max_msgs", discards_old, self.state("messages") + count),
            ("max_bytes", discards_old, self.state("bytes") + count * bytes),
            ("max_msgs_per_subject", self.config()["discard_new_per_subject"] != true, self.most_per_subject() + count),
        ];

        let is_exceeded = |setting, needed| self.limit(setting).is_some_and(|limit| needed > limit);
        limits
            .into_iter()
            .find_map(|(setting, discards, needed)| (discards && is_exceeded(setting, needed)).then_some(setting))
    }

    /// Whether no purge can make a consumer with several filters lose messages.
    pub(in crate::consumer) fn supports_several_filters(&self) -> bool {
        is_hosted_on(self.config(), SAFE_PURGES_SINCE) || self.config()["deny_purge"] == true
    }

    /// Whether the ring's consumer may select more than the ring wants. A work queue would delete those messages. An
    /// interest stream would retain them, and at a limit they would displace wanted ones.
    pub(in crate::consumer) fn allows_wider_filter(&self) -> bool {
        self.keeps_acked_messages() || (self.has_interest_retention() && !self.has_size_limit())
    }

    pub(in crate::consumer) fn is_mirror(&self) -> bool {
        self.config()["mirror"].is_object()
    }

    /// Whether the stream can lose acknowledged messages when its server stops.
    pub(in crate::consumer) fn is_volatile(&self) -> bool {
        self.config()["storage"] == "memory" || self.config()["persist_mode"] == "async"
    }

    /// The server does not record why it removed a message, so this lists the possible causes.
    pub(in crate::consumer) fn removal_causes(&self) -> String {
        let limits = ["max_age", "max_msgs", "max_bytes", "max_msgs_per_subject"];
        let limits = limits.iter().filter(|limit| self.has_limit(limit));
        let mut causes: String = limits.map(|limit| format!("the limit {limit}, ")).collect();

        for (applies, cause) in [
            (self.config()["allow_msg_ttl"] == true, "a TTL, "),
            (self.config()["allow_rollup_hdrs"] == true, "a rollup, "),
            (self.config()["allow_msg_schedules"] == true, "the end of a schedule, "),
            (self.is_mirror(), "the mirror's origin, "),
            (!self.keeps_acked_messages(), "the loss of the ring's consumer, "),
        ] {
            causes.extend(applies.then_some(cause));
        }

        format!("by {causes}a purge or a deletion")
    }

    /// Whether a limit may have removed messages that were stored after `time`: they can have expired, or the stream is
    /// nearly full.
    pub(in crate::consumer) fn may_have_discarded_since(&self, time: SystemTime) -> bool {
        let limit = |setting| self.limit(setting);
        let is_nearly_full = |used, setting| limit(setting).is_some_and(|limit| self.state(used) >= limit - limit / 4);

        let is_full = is_nearly_full("messages", "max_msgs") || is_nearly_full("bytes", "max_bytes");
        let expires_at = limit("max_age").map(|nanos| time + Duration::from_nanos(nanos));

        (is_full && self.config()["discard"] == "old") || (expires_at.is_some() && expires_at <= self.server_time())
    }

    /// Whether messages can be stored under other subjects than those that the stream accepts.
    pub(in crate::consumer) fn stores_other_subjects(&self) -> bool {
        self.origins().next().is_some() || self.config()["subject_transform"].is_object()
    }

    /// Whether it is a mirror that leaves gaps for the messages that it does not select.
    pub(in crate::consumer) fn is_partial_mirror(&self) -> bool {
        let mirror = &self.config()["mirror"];
        let is_partial = |filter: &Value| !matches!(filter.as_str(), None | Some("" | ">"));

        is_partial(&mirror["filter_subject"])
            || items(&mirror["subject_transforms"]).any(|each| is_partial(&each["src"]))
    }

    /// The state of each stream that this one mirrors or sources.
    pub(in crate::consumer) fn origin_states(&self) -> impl Iterator<Item = &Value> {
        items(&self.info["sources"]).chain(self.info.get("mirror"))
    }

    pub(in crate::consumer) fn has_interest_retention(&self) -> bool {
        self.config()["retention"] == "interest"
    }

    /// Whether deleting any consumer could make the server drop messages that no consumer wants yet. An interest stream
    /// has those after it was restored without its consumers, and they are older than the stream.
    pub(in crate::consumer) fn may_have_unclaimed_messages(&self) -> bool {
        let is_restored = self.state("consumer_count") == 0 || self.state_nanos("first_ts") < self.created_nanos();
        self.has_interest_retention() && self.state("messages") > 0 && is_restored
    }

    /// Whether the stream would delete the schedules before a consumer's start.
    pub(in crate::consumer) fn drops_unwanted_schedules(&self) -> bool {
        self.has_interest_retention() && self.config()["allow_msg_schedules"] == true
    }

    pub(crate) fn subjects(&self) -> Vec<&str> {
        items(&self.config()["subjects"]).filter_map(Value::as_str).collect()
    }

    /// The streams that this one mirrors or sources.
    pub(in crate::consumer) fn origins(&self) -> impl Iterator<Item = &Value> {
        items(&self.config()["sources"]).chain(self.config().get("mirror"))
    }

    pub(in crate::consumer) fn is_work_queue(&self) -> bool {
        self.config()["retention"] == "workqueue"
    }

    pub(in crate::consumer) fn keeps_acked_messages(&self) -> bool {
        self.config()["retention"] == "limits"
    }

    pub(in crate::consumer) fn is_leaderless(&self) -> bool {
        self.config()["num_replicas"].as_u64() > Some(1) && self.info["cluster"]["leader"].is_null()
    }

    /// Whether the server deletes idle consumers, and with them a stopped ring's progress.
    pub(in crate::consumer) fn expires_consumers(&self) -> bool {
        self.config()["consumer_limits"]["inactive_threshold"].as_u64() > Some(0)
    }

    /// The stream's own limit on consumers.
    pub(in crate::consumer) fn max_consumers(&self) -> Option<u64> {
        self.limit("max_consumers")
    }

    /// The account's limit on the consumers of this stream.
    pub(in crate::consumer) async fn account_max_consumers(
        &self,
        client: &StreamClient,
    ) -> Result<Option<u64>, JetStreamError> {
        let account = client.call("INFO", Value::Null).await?;
        let tier = account["tiers"].get(format!("R{}", self.config()["num_replicas"])).unwrap_or(&account);
        Ok(tier["limits"]["max_consumers"].as_u64().filter(|limit| *limit > 0))
    }
}

/// The name of the stream that stores messages on `subject`.
pub(in crate::consumer) async fn stream_storing(
    client: &StreamClient,
    subject: &str,
) -> Result<Option<String>, JetStreamError> {
    let found = client.call("STREAM.NAMES", json!({ "subject": subject })).await?;
    Ok(found["streams"][0].as_str().map(str::to_owned))
}
