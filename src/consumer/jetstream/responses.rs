//! The parts of JetStream's responses that a ring reads, under the server's names.
//!
//! The server omits most fields that are zero or empty, so every field has a default.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::de::{DeserializeOwned, Error, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use crate::connect::{ServerVersion, parse_version};

/// Settings together with their JSON, so that an update preserves those that `T` lacks.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct WithJson<T> {
    decoded: T,
    json: Value,
}

impl<T> WithJson<T> {
    pub(crate) fn json(&self) -> &Value {
        &self.json
    }
}

impl WithJson<ConsumerConfig> {
    pub(crate) fn set_metadata(&mut self, key: &str, text: String) {
        self.json["metadata"][key] = text.as_str().into();
        self.decoded.metadata.0.insert(key.to_owned(), text.into());
    }
}

impl<T> Deref for WithJson<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.decoded
    }
}

impl<'de, T: DeserializeOwned + Default> Deserialize<'de> for WithJson<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Option::deserialize(deserializer)?.map_or(Value::Null, Settings::into_json);
        let decoded = null_as_default(&json).map_err(D::Error::custom)?;

        Ok(Self { decoded, json })
    }
}

/// Users choose the keys of the metadata. Unlike a `Value`, a `Map` gives none of its own keys a special meaning.
#[derive(Deserialize)]
struct Settings {
    metadata: Option<Map<String, Value>>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

impl Settings {
    fn into_json(self) -> Value {
        let metadata = self.metadata.map(|metadata| ("metadata".to_owned(), Value::Object(metadata)));

        self.others.into_iter().chain(metadata).collect()
    }
}

fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(deserializer: D) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// A count, a size or a number of nanoseconds. Zero and -1 both mean that there is none.
#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
pub(crate) struct Limit(Option<i64>);

impl Limit {
    pub(crate) fn get(self) -> Option<u64> {
        self.0.filter(|limit| *limit > 0).map(i64::unsigned_abs)
    }

    pub(crate) fn is_set(self) -> bool {
        self.get().is_some()
    }
}

/// A time in RFC 3339. The server sends the year 1 if there is none.
#[derive(Clone, Default, PartialEq, Deserialize)]
pub(crate) struct Timestamp(Option<String>);

impl Timestamp {
    pub(crate) fn text(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }

    pub(crate) fn time(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(self.text()).ok()
    }

    /// Since the Unix epoch. Zero if there is no time.
    pub(crate) fn nanos(&self) -> u64 {
        self.time().map_or(0, unix_nanos)
    }
}

pub(super) fn unix_nanos(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64
}

#[derive(Clone, Default, PartialEq, Deserialize)]
pub(crate) struct Metadata(#[serde(deserialize_with = "null_as_default")] Map<String, Value>);

impl Metadata {
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.as_str()
    }

    /// Whether the server that has described the stream or consumer has at least `version`. Behind a leaf node or in a
    /// cluster, that is not the connected server.
    pub(crate) fn is_hosted_on(&self, version: ServerVersion) -> bool {
        self.get("_nats.ver").and_then(parse_version) >= Some(version)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamConfig {
    pub(crate) name: String,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) subjects: Vec<String>,
    pub(crate) retention: Retention,
    pub(crate) discard: Discard,
    pub(crate) storage: String,
    pub(crate) persist_mode: String,
    pub(crate) num_replicas: u64,
    pub(crate) metadata: Metadata,

    pub(crate) max_age: Limit,
    pub(crate) max_bytes: Limit,
    pub(crate) max_consumers: Limit,
    pub(crate) max_msg_size: Limit,
    pub(crate) max_msgs: Limit,
    pub(crate) max_msgs_per_subject: Limit,
    pub(crate) duplicate_window: Limit,
    pub(crate) consumer_limits: WithJson<ConsumerLimits>,

    pub(crate) allow_msg_schedules: bool,
    pub(crate) allow_msg_ttl: bool,
    pub(crate) allow_rollup_hdrs: bool,
    #[cfg(feature = "cli")]
    pub(crate) deny_delete: bool,
    pub(crate) deny_purge: bool,
    pub(crate) discard_new_per_subject: bool,
    pub(crate) no_ack: bool,

    pub(crate) mirror: Option<OriginConfig>,
    pub(crate) sources: Option<Vec<OriginConfig>>,
    pub(crate) subject_transform: Option<TransformConfig>,
    pub(crate) republish: Option<TransformConfig>,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Retention {
    Limits,
    Interest,
    WorkQueue,
    #[default]
    #[serde(other)]
    Unknown,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Discard {
    Old,
    New,
    #[default]
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerLimits {
    pub(crate) inactive_threshold: Limit,
}

/// A stream that another one mirrors or sources.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct OriginConfig {
    pub(crate) name: String,
    pub(crate) filter_subject: Option<String>,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) subject_transforms: Vec<TransformConfig>,
    pub(crate) external: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct TransformConfig {
    pub(crate) src: String,
    pub(crate) dest: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StreamState {
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    pub(crate) first_seq: u64,
    pub(crate) first_ts: Timestamp,
    pub(crate) last_seq: u64,
    pub(crate) last_ts: Timestamp,
    pub(crate) consumer_count: u64,
    /// Counts only the removed messages after `first_seq`.
    pub(crate) num_deleted: u64,
    /// Their sequences, if the request has `deleted_details`.
    pub(crate) deleted: Option<Vec<u64>>,
    /// The number of messages of each subject that the request has selected with `subjects_filter`.
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) subjects: BTreeMap<String, u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct OriginState {
    pub(crate) name: String,
    pub(crate) lag: u64,
    pub(crate) error: Option<OriginError>,
}

#[derive(Deserialize)]
pub(crate) struct OriginError {
    pub(crate) description: Option<String>,
}

#[derive(Deserialize)]
pub(crate) struct ClusterInfo {
    /// A single server omits it.
    pub(crate) name: Option<String>,
    pub(crate) leader: Option<String>,
    pub(crate) replicas: Option<Vec<PeerInfo>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PeerInfo {
    pub(crate) name: String,
    pub(crate) current: bool,
    pub(crate) offline: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerInfo {
    pub(crate) stream_name: String,
    pub(crate) name: String,
    pub(crate) created: Timestamp,
    pub(crate) config: WithJson<ConsumerConfig>,
    pub(crate) delivered: SequenceInfo,
    pub(crate) ack_floor: SequenceInfo,
    pub(crate) num_ack_pending: u64,
    pub(crate) num_pending: u64,
    pub(crate) paused: bool,
    cluster: Option<ClusterInfo>,
    /// When the server sent this information.
    pub(crate) ts: Timestamp,
}

impl ConsumerInfo {
    /// `None` if the response has no configuration, as from some servers if a new consumer was deleted at once.
    pub(crate) fn described_config(&self) -> Option<&WithJson<ConsumerConfig>> {
        (!self.config.json.is_null()).then_some(&self.config)
    }

    /// The servers besides the leader. `None` unless the consumer is replicated.
    pub(crate) fn replicas(&self) -> Option<&[PeerInfo]> {
        self.cluster.as_ref()?.replicas.as_deref()
    }
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerConfig {
    pub(crate) name: String,
    pub(crate) ack_policy: String,
    pub(crate) filter_subject: Option<String>,
    pub(crate) filter_subjects: Option<Vec<String>>,
    pub(crate) inactive_threshold: Limit,
    pub(crate) max_ack_pending: Limit,
    pub(crate) max_batch: Limit,
    pub(crate) metadata: Metadata,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct SequenceInfo {
    pub(crate) consumer_seq: u64,
    pub(crate) stream_seq: u64,
    pub(crate) last_active: Timestamp,
}

/// One page of a list of streams or consumers, or of their names.
#[derive(Default, Deserialize)]
#[serde(default, bound = "T: DeserializeOwned + Default")]
pub(crate) struct Page<T> {
    #[serde(rename = "streams", alias = "consumers", deserialize_with = "null_as_default")]
    pub(crate) items: Vec<T>,
    /// The names of those that belong on this page, but have not responded to the cluster's leader.
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) missing: Vec<String>,
    pub(crate) total: usize,
}

impl<T> Page<T> {
    /// The server lists one whose replicas are all offline in both places.
    pub(crate) fn without_repeats(mut self, name_of: fn(&T) -> &str) -> Self {
        self.missing.retain(|name| self.items.iter().all(|item| name_of(item) != name));
        self
    }

    /// How much of `total` the page covers.
    pub(crate) fn listed(&self) -> usize {
        self.items.len() + self.missing.len()
    }
}

/// An account, or one of its tiers.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AccountInfo {
    pub(crate) limits: AccountLimits,
    #[serde(deserialize_with = "null_as_default")]
    pub(crate) tiers: BTreeMap<String, AccountInfo>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct AccountLimits {
    pub(crate) max_consumers: Limit,
}

#[derive(Deserialize)]
pub(crate) struct MessageResponse {
    pub(crate) message: Option<StoredMessage>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StoredMessage {
    pub(crate) subject: String,
    pub(crate) seq: u64,
    pub(crate) time: Timestamp,
    /// These two are in Base64.
    pub(crate) hdrs: Option<String>,
    pub(crate) data: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::super::stream::StreamInfo;
    use super::*;

    #[test]
    fn an_empty_stream_has_only_its_positive_limits_and_no_times() {
        let config = json!({ "retention": "workqueue", "discard": "future", "max_msgs": -1, "max_age": 0,
            "max_bytes": 1024, "num_replicas": 3, "consumer_limits": {}, "sealed": false });
        let state = json!({ "messages": 0, "first_ts": "0001-01-01T00:00:00Z", "last_ts": null, "subjects": null });

        let stream: StreamInfo = from_value(json!({ "config": config, "state": state, "cluster": {} })).unwrap();
        assert!(stream.is_work_queue() && stream.is_leaderless());

        let StreamInfo { config, state, .. } = stream;
        assert_eq!([config.max_msgs, config.max_age, config.max_bytes].map(Limit::get), [None, None, Some(1024)]);
        assert_eq!([state.first_ts.time(), state.last_ts.time()], [None, None]);
    }

    #[test]
    fn an_edited_configuration_keeps_its_other_settings() {
        let mut config = json!({ "name": "c", "max_ack_pending": -1, "max_waiting": 512, "future": null });
        let mut info: ConsumerInfo = from_value(json!({ "config": config })).unwrap();

        info.config.set_metadata("key", "text".to_owned());
        config["metadata"] = json!({ "key": "text" });

        assert_eq!(*info.config.json(), config);
        assert_eq!(info.config.metadata.get("key"), Some("text"));
    }

    #[test]
    fn a_creation_that_describes_no_consumer_has_no_configuration_to_update() {
        let has_config = |response| from_value::<ConsumerInfo>(response).unwrap().described_config().is_some();

        assert!(!has_config(json!({ "type": "io.nats.jetstream.api.v1.consumer_create_response" })));
        assert!(!has_config(json!({ "config": null })));
        assert!(has_config(json!({ "config": { "name": "c" } })));
    }

    #[test]
    fn a_page_counts_a_silent_and_an_offline_consumer_once_each() {
        let page = json!({ "consumers": [{ "name": "offline" }], "missing": ["offline", "silent"] });
        let page = from_value::<Page<ConsumerInfo>>(page).unwrap().without_repeats(|consumer| &consumer.name);

        assert_eq!((page.listed(), page.missing), (2, vec!["silent".to_owned()]));
    }

    #[test]
    fn a_page_lists_streams_or_consumers() {
        let names = |page| from_value::<Page<String>>(page).unwrap().items;

        assert!(names(json!({ "total": 0, "offset": 0, "limit": 1024, "streams": null })).is_empty());
        assert_eq!(names(json!({ "total": 1, "offset": 0, "limit": 1024, "consumers": ["c"] })), ["c"]);
    }

    #[test]
    fn metadata_with_the_key_that_serde_json_uses_internally_stays_text() {
        let config = json!({ "metadata": { "$serde_json::private::RawValue": "1" } });
        let info: ConsumerInfo = from_value(json!({ "config": config })).unwrap();

        assert_eq!(info.config.metadata.get("$serde_json::private::RawValue"), Some("1"));
        assert_eq!(*info.config.json(), config);
    }
}
