//! The whole-cache operations of `selection`, with the parameters and responses of the JSON front ends.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::json;

use super::cache_client::CacheClient;
use super::selection::{HotKey, KeysPage, MAX_HOT_KEYS, MAX_PAGE_KEYS, Selection};
use crate::cache::model::encoding::{json_error_cause, non_object_cause, strip_bom};
use crate::cache::model::limits::bad_request;
use crate::cache::model::tags::{MAX_TAGS, split_tags};
use crate::rpc::CallError;
use crate::service::ServiceError;
use crate::types::{Consistency, ErrorCode, key_text};

/// Default number of keys per page.
const DEFAULT_PAGE_KEYS: usize = 1000;
/// Default number of hot keys.
const DEFAULT_HOT_KEYS: usize = 20;

/// A selection as JSON, or as the parameters of a URL.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SelectionParams {
    pub(crate) prefix: Option<String>,
    pub(crate) tag: Option<String>,
    #[serde(default)]
    pub(crate) all: bool,
    pub(crate) limit: Option<usize>,
    pub(crate) cursor: Option<String>,
    #[serde(default, deserialize_with = "deserialize_level")]
    pub(crate) consistency: Option<Consistency>,
}

/// Deserialises a consistency level from its name.
fn deserialize_level<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Consistency>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.map(|text| text.parse()).transpose().map_err(D::Error::custom)
}

/// Rejects an invalidation that was meant as a pattern or as a list of tags, and would remove nothing. Keys may contain
/// `*` and tags may contain commas, so the evidence is that only the other reading matches any entries.
async fn reject_pattern(client: &CacheClient, selection: &Selection) -> Result<(), CallError> {
    let (readings, advice): (Vec<_>, _) = match selection {
        Selection::Prefix(prefix) if prefix.ends_with(b"*") => (
            vec![Selection::Prefix(prefix.slice(..prefix.len() - 1))],
            "a prefix is not a pattern; omit the *, or use \"all\" for every entry",
        ),
        Selection::Tag(tag) if tag.contains(',') => (
            split_tags(tag).take(MAX_TAGS).map(|tag| Selection::Tag(tag.to_owned())).collect(),
            "a tag is not a list; send one request for each tag",
        ),
        _ => return Ok(()),
    };

    // If counting fails, the invalidation itself reports the cause, and reaches the partitions that it can.
    if !matches!(client.count(selection).await, Ok(0)) {
        return Ok(());
    }

    for reading in readings {
        if client.count(&reading).await.is_ok_and(|count| count > 0) {
            return Err(ServiceError::not_executed(
                ErrorCode::BadRequest,
                format!("no entry matches, because {advice}"),
            )
            .into());
        }
    }

    Ok(())
}

/// Advice for a prefix or tag that looks like a pattern or a list. It is no error, since keys and tags may contain any
/// of these characters.
pub(crate) fn pattern_hint(prefix: Option<&str>, tag: Option<&str>) -> Option<String> {
    // Within a key, `?` and `[` are usually part of a URL.
    let is_pattern = |text: &str| text.contains('*') || text.ends_with(['?', ']']);

    match (prefix, tag) {
        (Some(prefix), _) if is_pattern(prefix) => {
            let advice = match prefix.split(['*', '?', '[']).next().unwrap_or_default() {
                "" => "it matches only the start of a key".to_owned(),
                start => format!("use '{}' for all keys that start with that text", start.escape_debug()),
            };

            Some(format!("a prefix is literal text, not a pattern; {advice}"))
        }
        (_, Some(tag)) if is_pattern(tag) || tag.contains(',') => {
            Some("a tag is literal text, not a pattern or a list; send one request for each tag".to_owned())
        }
        _ => None,
    }
}

/// The names of the whole-cache operations in plain (JSON over NATS) requests.
pub(crate) const SELECTION_OPERATIONS: [&str; 4] = ["keys", "count", "invalidate", "hot"];

impl SelectionParams {
    /// Parses a JSON request body. An empty body sets no fields.
    pub(crate) fn parse(operation: &str, body: &[u8]) -> Result<Self, ServiceError> {
        if body.trim_ascii().is_empty() {
            return Ok(Self::default());
        }

        let body = strip_bom(body);
        let is_object = body.trim_ascii_start().starts_with(b"{");
        let parsed = if is_object {
            serde_json::from_slice(body).map_err(|error| json_error_cause(body, &error))
        } else {
            Err(non_object_cause(body))
        };

        parsed.map_err(|cause| {
            let fields = if operation == "hot" { "\"limit\"" } else { "\"prefix\", \"tag\" or \"all\"" };
            bad_request(format!("{operation}: expected a JSON object with {fields}: {cause}"))
        })
    }

    fn selection(&self) -> Result<Option<Selection>, ServiceError> {
        match (&self.prefix, &self.tag, self.all) {
            (None, None, false) => Ok(None),
            (None, None, true) => Ok(Some(Selection::All)),
            (Some(prefix), None, false) => Ok(Some(Selection::Prefix(prefix.clone().into()))),
            (None, Some(tag), false) => Ok(Some(Selection::Tag(tag.clone()))),
            _ => Err(bad_request("specify only one of \"prefix\", \"tag\" and \"all\"")),
        }
    }

    /// Executes the operation and returns its JSON response. Invalidation requires an explicit selection.
    pub(crate) async fn execute(self, client: &CacheClient, operation: &str) -> Result<serde_json::Value, CallError> {
        let mut response = self.run(client, operation).await?;

        // An invalidation does not learn how many entries it matched, and a later page may be empty despite matches.
        let may_match_nothing = match operation {
            "keys" => self.cursor.is_none() && response["keys"].as_array().is_some_and(Vec::is_empty),
            "count" => response["count"] == 0,
            _ => true,
        };
        if may_match_nothing && let Some(hint) = pattern_hint(self.prefix.as_deref(), self.tag.as_deref()) {
            response["hint"] = hint.into();
        }

        Ok(response)
    }

    async fn run(&self, client: &CacheClient, operation: &str) -> Result<serde_json::Value, CallError> {
        let selection = self.selection()?;

        // Each option's name, whether it was given, and whether this operation accepts it.
        let options = [
            ("limit", self.limit.is_some(), matches!(operation, "keys" | "hot")),
            ("cursor", self.cursor.is_some(), operation == "keys"),
            ("prefix, tag or all", selection.is_some(), operation != "hot"),
        ];

        if let Some((name, ..)) = options.into_iter().find(|(_, is_given, is_accepted)| *is_given && !is_accepted) {
            return Err(ServiceError::not_executed(
                ErrorCode::BadRequest,
                format!("{operation} does not accept \"{name}\""),
            )
            .into());
        }

        let client = &self.consistency.map_or_else(|| client.clone(), |level| client.clone().with_consistency(level));

        if operation == "invalidate" {
            let missing = || bad_request("invalidate: specify \"prefix\", \"tag\" or \"all\": true");
            let selection = selection.ok_or_else(missing)?;
            reject_pattern(client, &selection).await?;
            client.invalidate(&selection).await?;
            return Ok(json!({ "invalidated": true }));
        }

        let selection = selection.unwrap_or(Selection::All);

        if operation == "count" {
            return Ok(json!({ "count": client.count(&selection).await? }));
        }

        let (default, max) =
            if operation == "hot" { (DEFAULT_HOT_KEYS, MAX_HOT_KEYS) } else { (DEFAULT_PAGE_KEYS, MAX_PAGE_KEYS) };
        let limit = self.limit.unwrap_or(default);
        if !(1..=max).contains(&limit) {
            return Err(bad_request(format!("\"limit\": {limit} is outside 1 to {max}")).into());
        }

        if operation == "hot" {
            let hot = client.hot_keys(limit).await?;
            let to_json = |hot: &HotKey| {
                let key = key_text(&hot.key);
                json!({ "key": key, "per_second": hot.per_second, "node": hot.node })
            };

            return Ok(json!({ "keys": hot.iter().map(to_json).collect::<Vec<_>>() }));
        }

        let KeysPage { keys, cursor } = client.keys(&selection, self.cursor.as_deref(), limit).await?;

        // Only library users can create keys that are not UTF-8.
        let keys: Vec<_> = keys.iter().map(|key| key_text(key)).collect();
        Ok(json!({ "keys": keys, "cursor": cursor }))
    }
}
