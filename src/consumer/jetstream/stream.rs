//! Reads a stream's settings and state.

use std::time::{Duration, SystemTime};

use serde::Deserialize;
use serde_json::{Value, json};

use super::responses::{
    AccountInfo, ClusterInfo, Discard, Limit, OriginConfig, OriginState, Page, Retention, StreamConfig, StreamState,
    Timestamp, WithJson,
};
use crate::connect::{JetStreamError, ServerVersion, StreamClient};
use crate::consumer::error::ConsumerError;
use crate::consumer::layout::is_token;

/// Follows a command that creates a stream. A single server would reject the flag.
pub(in crate::consumer) const CLUSTER_ADVICE: &str = "on a cluster, add --replicas 3";
const STREAM_NOT_FOUND: u64 = 10059;
/// The size that a stream stores with each message besides its subject, at most.
const RECORD_OVERHEAD_BYTES: usize = 64;
/// On an older server, a purge of one of a consumer's filters moves it past the messages of its other filters.
const SAFE_PURGES_SINCE: ServerVersion = (2, 15, 0);

/// A stream's configuration and state.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamInfo {
    /// The name in the request. Empty in a list of streams.
    #[serde(skip)]
    pub(in crate::consumer) name: String,
    pub(in crate::consumer) config: WithJson<StreamConfig>,
    pub(in crate::consumer) state: StreamState,
    pub(in crate::consumer) created: Timestamp,
    /// When the server sent this information.
    pub(in crate::consumer) ts: Timestamp,
    cluster: Option<ClusterInfo>,
    mirror: Option<OriginState>,
    sources: Option<Vec<OriginState>>,
}

pub(in crate::consumer) fn check_stream_name(name: &str) -> Result<(), ConsumerError> {
    if is_token(name) && name.len() <= 255 && !name.contains(['/', '\\']) {
        return Ok(());
    }

    let problem = format!("'{:.64}' is not a stream name", name.escape_debug().to_string());
    Err(ConsumerError::unsuitable(problem, "use up to 255 bytes without spaces, dots, wildcards or slashes"))
}

/// Quotes the text for a shell, if necessary. No shell accepts a NUL, so text with one is only escaped.
pub(in crate::consumer) fn shell_word(text: &str) -> String {
    shlex::try_quote(text).map_or_else(|_| format!("{text:?}"), String::from)
}

impl StreamInfo {
    /// Sends `STREAM.INFO`.
    pub(crate) async fn query(client: &StreamClient, name: &str, request: Value) -> Result<Self, JetStreamError> {
        let info = client.query(&format!("STREAM.INFO.{name}"), request).await?;
        Ok(Self { name: name.to_owned(), ..info })
    }

    pub(in crate::consumer) async fn find(client: &StreamClient, name: &str) -> Result<Option<Self>, ConsumerError> {
        check_stream_name(name)?;

        match Self::query(client, name, Value::Null).await {
            Err(error) if error.code == Some(STREAM_NOT_FOUND) => Ok(None),
            result => Ok(Some(result?)),
        }
    }

    pub(in crate::consumer) async fn fetch(client: &StreamClient, name: &str) -> Result<Self, ConsumerError> {
        Self::find(client, name).await?.ok_or_else(|| {
            let command = format!("nats stream add {} --subjects SUBJECTS --max-bytes SIZE", shell_word(name));
            let remedy = format!("create it with: {command} --defaults; {CLUSTER_ADVICE}");

            ConsumerError::unsuitable(format!("there is no stream {name}"), remedy)
        })
    }

    /// The stream has no message up to this sequence.
    pub(in crate::consumer) fn removed_through(&self) -> u64 {
        self.state.first_seq.saturating_sub(1)
    }

    /// Whether the stream lacks any message after `sequence` that it once had.
    pub(in crate::consumer) fn may_have_removed_after(&self, sequence: u64) -> bool {
        self.removed_through() > sequence || (self.state.num_deleted > 0 && self.state.last_seq > sequence)
    }

    pub(in crate::consumer) fn has_size_limit(&self) -> bool {
        self.config.max_msgs.is_set() || self.config.max_bytes.is_set()
    }

    /// The limit at which the stream would discard old messages to store `count` more of this size.
    pub(in crate::consumer) fn limit_reached_by(&self, count: u64, bytes: usize) -> Option<&'static str> {
        let Self { config, state, .. } = self;
        let discards_old = config.discard != Discard::New;
        let discards_old_of_subject = !config.discard_new_per_subject;

        let most_per_subject = state.subjects.values().copied().max().unwrap_or_default();
        let subject_bytes = self.subjects().iter().map(|subject| subject.len()).max().unwrap_or_default();
        let bytes = (bytes + subject_bytes + RECORD_OVERHEAD_BYTES) as u64;

        let exceeds = |needed, limit: Limit| limit.get().is_some_and(|limit| needed > limit);
        let limits = [
            ("max_msgs", discards_old && exceeds(state.messages + count, config.max_msgs)),
            ("max_bytes", discards_old && exceeds(state.bytes + count * bytes, config.max_bytes)),
            (
                "max_msgs_per_subject",
                discards_old_of_subject && exceeds(most_per_subject + count, config.max_msgs_per_subject),
            ),
        ];

        limits.into_iter().find_map(|(setting, is_reached)| is_reached.then_some(setting))
    }

    /// Whether no purge can make a consumer with several filters lose messages.
    pub(in crate::consumer) fn supports_several_filters(&self) -> bool {
        self.config.metadata.is_hosted_on(SAFE_PURGES_SINCE) || self.config.deny_purge
    }

    /// Whether the ring's consumer may select more than the ring wants. A work queue would delete those messages. An
    /// interest stream would retain them, and at a limit they would displace wanted ones.
    pub(in crate::consumer) fn allows_wider_filter(&self) -> bool {
        self.keeps_acked_messages() || (self.has_interest_retention() && !self.has_size_limit())
    }

    pub(in crate::consumer) fn is_mirror(&self) -> bool {
        self.config.mirror.is_some()
    }

    /// Whether the stream can lose acknowledged messages when its server stops.
    pub(in crate::consumer) fn is_volatile(&self) -> bool {
        self.config.storage == "memory" || self.config.persist_mode == "async"
    }

    /// The server does not record why it removed a message, so this lists the possible causes.
    pub(in crate::consumer) fn removal_causes(&self) -> String {
        let mut causes = String::new();

        for (applies, cause) in [
            (self.config.max_age.is_set(), "the limit max_age, "),
            (self.config.max_msgs.is_set(), "the limit max_msgs, "),
            (self.config.max_bytes.is_set(), "the limit max_bytes, "),
            (self.config.max_msgs_per_subject.is_set(), "the limit max_msgs_per_subject, "),
            (self.config.allow_msg_ttl, "a TTL, "),
            (self.config.allow_rollup_hdrs, "a rollup, "),
            (self.config.allow_msg_schedules, "the end of a schedule, "),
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
        let Self { config, state, .. } = self;
        let is_nearly_full = |used, limit: Limit| limit.get().is_some_and(|limit| used >= limit - limit / 4);

        let is_full = is_nearly_full(state.messages, config.max_msgs) || is_nearly_full(state.bytes, config.max_bytes);
        let expires_at = config.max_age.get().map(|nanos| time + Duration::from_nanos(nanos));

        (is_full && config.discard == Discard::Old) || (expires_at.is_some() && expires_at <= self.ts.time())
    }

    /// Whether messages can be stored under other subjects than those that the stream accepts.
    pub(in crate::consumer) fn stores_other_subjects(&self) -> bool {
        self.origins().next().is_some() || self.config.subject_transform.is_some()
    }

    /// Whether it is a mirror that leaves gaps for the messages that it does not select.
    pub(in crate::consumer) fn is_partial_mirror(&self) -> bool {
        let Some(mirror) = &self.config.mirror else { return false };
        let transformed = mirror.subject_transforms.iter().map(|transform| &transform.src);

        transformed.chain(&mirror.filter_subject).any(|filter| !matches!(filter.as_str(), "" | ">"))
    }

    /// The state of each stream that this one mirrors or sources.
    pub(in crate::consumer) fn origin_states(&self) -> impl Iterator<Item = &OriginState> {
        self.sources.iter().flatten().chain(&self.mirror)
    }

    pub(in crate::consumer) fn has_interest_retention(&self) -> bool {
        self.config.retention == Retention::Interest
    }

    /// Whether deleting any consumer could make the server drop messages that no consumer wants yet. An interest stream
    /// has those after it was restored without its consumers, and they are older than the stream.
    pub(in crate::consumer) fn may_have_unclaimed_messages(&self) -> bool {
        let is_restored = self.state.consumer_count == 0 || self.state.first_ts.nanos() < self.created.nanos();
        self.has_interest_retention() && self.state.messages > 0 && is_restored
    }

    /// Whether the stream would delete the schedules before a consumer's start.
    pub(in crate::consumer) fn drops_unwanted_schedules(&self) -> bool {
        self.has_interest_retention() && self.config.allow_msg_schedules
    }

    pub(crate) fn subjects(&self) -> Vec<&str> {
        self.config.subjects.iter().map(String::as_str).collect()
    }

    /// The streams that this one mirrors or sources.
    pub(in crate::consumer) fn origins(&self) -> impl Iterator<Item = &OriginConfig> {
        self.config.sources.iter().flatten().chain(&self.config.mirror)
    }

    pub(in crate::consumer) fn is_work_queue(&self) -> bool {
        self.config.retention == Retention::WorkQueue
    }

    pub(in crate::consumer) fn keeps_acked_messages(&self) -> bool {
        self.config.retention == Retention::Limits
    }

    pub(super) fn is_in_cluster(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.name.is_some())
    }

    pub(in crate::consumer) fn is_leaderless(&self) -> bool {
        self.config.num_replicas > 1 && self.cluster.as_ref().is_none_or(|cluster| cluster.leader.is_none())
    }

    /// Whether the server deletes idle consumers, and with them a stopped ring's progress.
    pub(in crate::consumer) fn expires_consumers(&self) -> bool {
        self.config.consumer_limits.inactive_threshold.is_set()
    }

    /// The account's limit on the consumers of this stream.
    pub(in crate::consumer) async fn account_max_consumers(
        &self,
        client: &StreamClient,
    ) -> Result<Option<u64>, JetStreamError> {
        let account: AccountInfo = client.query("INFO", Value::Null).await?;
        let tier = account.tiers.get(&format!("R{}", self.config.num_replicas)).unwrap_or(&account);
        Ok(tier.limits.max_consumers.get())
    }
}

/// The names of the streams that store any subject of `pattern`.
pub(crate) async fn streams_storing(client: &StreamClient, pattern: &str) -> Result<Vec<String>, JetStreamError> {
    let page: Page<String> = client.query("STREAM.NAMES", json!({ "subject": pattern })).await?;
    Ok(page.items)
}

/// The name of the stream that stores messages on `subject`.
pub(in crate::consumer) async fn stream_storing(
    client: &StreamClient,
    subject: &str,
) -> Result<Option<String>, JetStreamError> {
    Ok(streams_storing(client, subject).await?.into_iter().next())
}
