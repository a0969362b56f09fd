//! Journal queries, and their parsing from HTTP, NATS and command-line parameters.

use std::time::{Duration, SystemTime};

use serde_json::Value;

use super::entry::JournalEntry;
use crate::service::ServiceError;
use crate::types::{NodeName, PartitionId};

const EXPECTED_TYPE: &str = "an event type such as node.failed, or a group such as node";
const SINCE_DEFAULT: Duration = Duration::from_secs(3600);
const LIMIT_DEFAULT: usize = 1000;
/// Maximum number of entries per page.
pub(crate) const PAGE_ENTRIES_MAX: usize = 10_000;
/// The latest time that the server can represent, counted from 1970: nanoseconds in 63 bits.
const SINCE_MAX: Duration = Duration::from_nanos(i64::MAX as u64);

/// Selects journal entries, by default the first thousand of the last hour. An entry must match all filters.
///
/// ```
/// use std::time::{Duration, SystemTime};
///
/// use nats_ring::journal::JournalQuery;
///
/// let yesterday = SystemTime::now() - Duration::from_secs(24 * 60 * 60);
/// let failures = JournalQuery::default().since(yesterday).of_type("node.failed").limit(100);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct JournalQuery {
    pub(super) since: SystemTime,
    pub(super) until: Option<SystemTime>,
    kind: Option<String>,
    node: Option<NodeName>,
    partition: Option<PartitionId>,
    /// A key and its partition.
    key: Option<(String, PartitionId)>,
    pub(super) limit: usize,
    pub(super) cursor: Option<u64>,
}

impl Default for JournalQuery {
    fn default() -> Self {
        let since = ago(SINCE_DEFAULT);
        let limit = LIMIT_DEFAULT;
        Self { since, until: None, kind: None, node: None, partition: None, key: None, limit, cursor: None }
    }
}

impl JournalQuery {
    /// Selects entries from this time on, by the NATS server's clock.
    pub fn since(self, since: SystemTime) -> Self {
        Self { since: since.clamp(SystemTime::UNIX_EPOCH, SystemTime::UNIX_EPOCH + SINCE_MAX), ..self }
    }

    /// Selects entries up to this time.
    pub fn until(self, until: SystemTime) -> Self {
        Self { until: Some(until), ..self }
    }

    /// Selects one type, such as `node.failed`, or a category, such as `node`.
    pub fn of_type(self, kind: impl Into<String>) -> Self {
        Self { kind: Some(kind.into()), ..self }
    }

    /// Selects entries that involve this node.
    pub fn about_node(self, node: NodeName) -> Self {
        Self { node: Some(node), ..self }
    }

    /// Selects entries about this partition.
    pub fn about_partition(self, partition: PartitionId) -> Self {
        Self { partition: Some(partition), ..self }
    }

    /// Selects entries about this key or its partition, and invalidations that may have covered the key.
    pub fn about_key(self, key: impl Into<String>, partition: PartitionId) -> Self {
        Self { key: Some((key.into(), partition)), ..self }
    }

    /// Sets the page size, clamped to between 1 and 10,000.
    pub fn limit(self, limit: usize) -> Self {
        Self { limit: limit.clamp(1, PAGE_ENTRIES_MAX), ..self }
    }

    /// Continues after the page that returned this cursor.
    pub fn after(self, cursor: u64) -> Self {
        Self { cursor: Some(cursor), ..self }
    }

    /// The subject suffix that selects the requested types. It is a single filter, because with several the server
    /// scans all subjects for each message.
    pub(super) fn subject_filter(&self) -> Result<String, ServiceError> {
        let Some(kind) = &self.kind else { return Ok(">".to_owned()) };
        match kind {
            _ if is_word(kind) => Ok(format!("{kind}.*")),
            _ if is_event_type(kind) => Ok(kind.clone()),
            _ => Err(ServiceError::bad_request(format!("invalid type '{kind:.80}': expected {EXPECTED_TYPE}"))),
        }
    }

    /// Applies the filters that the server cannot: node, partition and key.
    pub(super) fn matches(&self, entry: &JournalEntry) -> bool {
        let text = |field: &str| entry.fields.get(field).and_then(Value::as_str);
        let involves_node = |node: &NodeName| {
            entry.node == *node || ["to", "from", "detected_by"].iter().any(|field| text(field) == Some(node.as_str()))
        };

        let involves_partition = |partition: PartitionId| {
            let listed = entry.fields.get("partitions").and_then(Value::as_array).into_iter().flatten();
            listed.chain(entry.fields.get("partition")).any(|value| *value == partition.get())
        };

        let involves_key = |(key, partition): &(String, PartitionId)| match text("key") {
            Some(value) => value == key,
            None if entry.kind == "cache.invalidated" => text("prefix").is_none_or(|prefix| key.starts_with(prefix)),
            None => involves_partition(*partition),
        };

        self.node.as_ref().is_none_or(involves_node)
            && self.partition.is_none_or(involves_partition)
            && self.key.as_ref().is_none_or(involves_key)
    }
}

/// Why the parameters of a query were rejected.
#[cfg(feature = "http")]
#[derive(Debug)]
pub(crate) enum ParameterError {
    Unknown { name: String },
    Invalid { name: String, text: String, expected: &'static str },
    UntilBeforeSince,
}

#[cfg(feature = "http")]
impl ParameterError {
    /// The message, with `prefix` before each parameter's name, such as `--` on the command line.
    pub(crate) fn describe(&self, prefix: &str) -> String {
        match self {
            Self::Unknown { name } => {
                let known = JournalQuery::PARAMETERS.map(|known| format!("{prefix}{known}")).join(", ");
                format!("unknown parameter \"{prefix}{name:.40}\"; expected one of: {known}")
            }
            Self::Invalid { name, text, expected } => {
                format!("invalid {prefix}{name} '{text:.80}': expected {expected}")
            }
            Self::UntilBeforeSince => {
                format!("{prefix}until is earlier than {prefix}since (default: 1h ago): give an earlier {prefix}since")
            }
        }
    }
}

#[cfg(feature = "http")]
impl From<ParameterError> for ServiceError {
    fn from(error: ParameterError) -> Self {
        Self::bad_request(error.describe(""))
    }
}

/// Parsing, for the front ends.
#[cfg(feature = "http")]
impl JournalQuery {
    /// The parameter names that `parse` accepts.
    pub(crate) const PARAMETERS: [&str; 8] = ["since", "until", "type", "node", "partition", "key", "limit", "cursor"];

    /// Parses name and value pairs. `partition_of` maps a key to its partition.
    pub(crate) fn parse(
        parameters: impl IntoIterator<Item = (String, String)>,
        partition_of: impl Fn(&str) -> PartitionId,
    ) -> Result<Self, ParameterError> {
        const EXPECTED_TIME: &str =
            "a duration before now, such as 30m or 2d, or a UTC timestamp, such as 2026-12-24T18:00:00Z";

        let query = parameters.into_iter().try_fold(Self::default(), |query, (name, text)| {
            let (query, expected) = match name.as_str() {
                "since" => (parse_time(&text).map(|since| query.since(since)), EXPECTED_TIME),
                "until" => (parse_time(&text).map(|until| query.until(until)), EXPECTED_TIME),
                "type" => (Some(query.of_type(&text)).filter(|query| query.subject_filter().is_ok()), EXPECTED_TYPE),
                "key" => return Ok(query.about_key(&text, partition_of(&text))),
                "node" => (NodeName::new(&text).ok().map(|node| query.about_node(node)), "a node name"),
                "partition" => {
                    (text.parse().ok().map(|id| query.about_partition(PartitionId::new(id))), "a partition number")
                }
                "limit" => (
                    text.parse().ok().filter(|n| (1..=PAGE_ENTRIES_MAX).contains(n)).map(|n| query.limit(n)),
                    "1 to 10000",
                ),
                "cursor" => (text.parse().ok().map(|cursor| query.after(cursor)), "the cursor from the previous page"),
                _ => return Err(ParameterError::Unknown { name }),
            };

            query.ok_or(ParameterError::Invalid { name, text, expected })
        })?;

        if query.cursor.is_none() && query.until.is_some_and(|until| until < query.since) {
            return Err(ParameterError::UntilBeforeSince);
        }

        Ok(query)
    }
}

#[cfg(feature = "http")]
fn parse_time(text: &str) -> Option<SystemTime> {
    humantime::parse_rfc3339_weak(text).ok().or_else(|| crate::types::parse_duration(text).ok().map(ago))
}

/// Whether `text` is a valid event type: two words joined by a dot.
pub(crate) fn is_event_type(text: &str) -> bool {
    text.split_once('.').is_some_and(|(first, second)| is_word(first) && is_word(second))
}

/// Whether `text` is one part of an event type. It cannot contain a subject wildcard or separator.
fn is_word(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
}

#[allow(clippy::disallowed_methods)] // The journal uses wall-clock time.
fn ago(duration: Duration) -> SystemTime {
    SystemTime::now().checked_sub(duration).unwrap_or(SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    fn parsed(name: &str, text: &str) -> Result<JournalQuery, ServiceError> {
        Ok(JournalQuery::parse([(name.to_owned(), text.to_owned())], |_| PartitionId::new(3))?)
    }

    #[test]
    fn entries_match_by_node_partition_or_key() {
        let replica_added = json!({ "type": "copy.added", "node": "a", "to": "b", "partition": 3 });
        let hook = json!({ "type": "hook.failed", "node": "a", "partitions": [4, 5] });
        let hit = json!({ "type": "cache.hit", "node": "c", "partition": 3, "key": "user:2" });
        let invalidation = json!({ "type": "cache.invalidated", "node": "c", "prefix": "user:" });
        let entries = [replica_added, hook, hit, invalidation]
            .map(|entry| serde_json::from_value::<JournalEntry>(entry).unwrap());
        let found = |name, text| entries.each_ref().map(|entry| parsed(name, text).unwrap().matches(entry));
        assert_eq!(found("node", "b"), [true, false, false, false]);
        assert_eq!(found("partition", "5"), [false, true, false, false]);
        assert_eq!(found("key", "user:2"), [true, false, true, true]);
        assert_eq!(found("key", "page:1"), [true, false, false, false]);
    }

    #[test]
    fn invalid_parameters_are_rejected_by_name() {
        let invalid =
            [("type", "node.*"), ("type", ""), ("since", "60"), ("limit", "0"), ("until", "2h"), ("from", "1h")];
        for (name, text) in invalid {
            assert!(parsed(name, text).unwrap_err().message.contains(name), "{name} {text}");
        }

        assert_eq!(
            parsed("since", "1970-01-01T00:01:00Z").unwrap().since,
            SystemTime::UNIX_EPOCH + Duration::from_secs(60)
        );
        assert_eq!(parsed("since", "5000y").unwrap().since, SystemTime::UNIX_EPOCH);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]
        #[test]
        fn no_text_widens_the_subject_or_panics(name in 0..8usize, text in "[a-z0-9.*> :TZé-]{0,24}") {
            if let Ok(query) = parsed(JournalQuery::PARAMETERS[name], &text) {
                prop_assert!(query.kind.is_none_or(|kind| !kind.contains([' ', '*', '>'])));
            }
        }
    }
}
