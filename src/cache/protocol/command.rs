//! The commands that a key's owner executes, and their responses.
//!
//! Both enums are also the wire format between nodes (`native`), so variants must keep their order and new ones go
//! last. `table` lists the arguments of each command, and docs/reference/commands.md describes their effects.
//!
//! Most commands address a key. The others address a whole partition; see `Command::targets_partition`. For load
//! permits see `storage::permits`, and for the comparison of replicas (anti-entropy) see `summary`.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::backup::{Census, ExportedEntry, Tenure};
use super::summary::{EntrySummary, KeyGroup, ReadCursor};
use crate::cache::model::condition::Condition;
use crate::cache::model::content_type::{self, is_json};
use crate::cache::model::encoding::{as_bytes, check_json};
use crate::cache::model::item::Item;
use crate::cache::model::limits::{Limits, MAX_PERMIT, bad_request, check_ttl};
use crate::cache::model::selector::Selector;
use crate::cache::model::tags::{is_tagged, media_type_of};
use crate::service::ServiceError;
use crate::types::{Consistency, Decimal, Epoch, GET_AND_TOUCH, Time, Version};

/// A request to the owner. Each `content_type` is in stored form: empty for JSON, and followed by any tags.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Command<'a> {
    Get,
    Set {
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
        #[serde(serialize_with = "as_bytes")]
        content_type: &'a [u8],
        ttl_ms: Option<u64>,
        condition: Condition,
    },
    Delete {
        condition: Condition,
    },
    /// Sets the TTL, counted from now.
    Touch {
        ttl_ms: u64,
        condition: Condition,
    },
    /// Removes the TTL.
    Persist {
        condition: Condition,
    },
    Inspect,
    /// Adds to an entry that must be an integer. [`Command::Add`] also accepts decimals.
    Increment {
        by: i64,
        ttl_ms: Option<u64>,
    },
    /// Responds like [`Command::Get`] if the entry exists, otherwise like [`Command::Set`].
    GetOrSet {
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
        #[serde(serialize_with = "as_bytes")]
        content_type: &'a [u8],
        ttl_ms: Option<u64>,
    },
    // The oldest releases support only the variants above.
    Exists,
    GetAndTouch {
        ttl_ms: u64,
    },
    GetAndSet {
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
        #[serde(serialize_with = "as_bytes")]
        content_type: &'a [u8],
        ttl_ms: Option<u64>,
        condition: Condition,
    },
    /// Deletes the entry and returns it.
    Take {
        condition: Condition,
    },
    Append {
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
        #[serde(serialize_with = "as_bytes")]
        content_type: &'a [u8],
        ttl_ms: Option<u64>,
        condition: Condition,
    },
    /// A JSON merge patch (RFC 7396). Only the tags of `content_type` are used, and are added to the entry's.
    Merge {
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
        #[serde(serialize_with = "as_bytes")]
        content_type: &'a [u8],
        ttl_ms: Option<u64>,
        condition: Condition,
    },
    /// Adds to a number. A missing entry counts as 0.
    Add {
        by: Decimal,
        ttl_ms: Option<u64>,
        /// Applies only if the entry is created.
        new_ttl_ms: Option<u64>,
    },
    // Addressed to a partition.
    List {
        #[serde(borrow)]
        selector: Selector<'a>,
        after: Option<ListCursor>,
        limit: u32,
    },
    Count(#[serde(borrow)] Selector<'a>),
    Invalidate(#[serde(borrow)] Selector<'a>),
    // Addressed to a key.
    /// Returns the entry, or a permit to load it.
    GetOrLoad {
        /// How long the permit is valid.
        lasts_ms: u64,
        /// Reload an entry that expires within this time.
        refresh_ms: Option<u64>,
    },
    /// Releases the load permit that the condition names, without storing a value.
    GiveUp {
        condition: Condition,
    },
    // Addressed to a partition.
    /// Lists a partition's writes since this version, for near caches.
    Changes {
        since: Option<Version>,
    },
    /// Lists a partition's most requested keys.
    Hot,
    // Addressed to a partition, by a replica that compares itself with the owner.
    /// Returns one digest for each of the `2^bits` groups of entries.
    Digests {
        bits: u8,
    },
    /// The entries of a group, without their values.
    Summaries(KeyGroup),
    /// Returns the entries with these key hashes, as many as fit in a message.
    Entries {
        keys: Vec<u64>,
    },
    // Addressed to a key.
    /// The holder of a load permit found no value for the key. Suppresses further loads for `ttl_ms`.
    Missing {
        condition: Condition,
        ttl_ms: u64,
    },
    /// Removes the entry from the cache but not from the backing database.
    Evict {
        condition: Condition,
    },
    // Addressed to a partition.
    /// Reports a flush: the backing database has all of a partition's writes to this prefix, up to and including
    /// `upto`.
    Arrived {
        #[serde(serialize_with = "as_bytes")]
        prefix: &'a [u8],
        upto: Version,
    },
    // Addressed to a partition, by a replica that has evicted entries.
    /// Lists the keys read since the response that returned this cursor, or else all keys that were ever read.
    Reads {
        since: Option<ReadCursor>,
    },
    /// Returns the entries with these keys, as many as fit in a message.
    Fetch {
        #[serde(borrow)]
        keys: Vec<WireKey<'a>>,
    },
    // Addressed to a key.
    /// Like [`Command::Inspect`], but the content type in a native response keeps its tags.
    InspectWithTags,
    // Addressed to a partition, by an owner that is about to reject a write for lack of another row.
    /// Describes the partition's database writes up to this version, by default all of them.
    Backlog {
        upto: Option<Version>,
    },
    // Addressed to a key, by a replica that has served a read of it.
    /// Like [`Command::Exists`], but counts as a use of the entry, and neither loads nor renews it.
    MarkUsed,
    // Addressed to a partition, by an export or import.
    /// Summarises the entries that were written up to an epoch, by default all of them, and waits for the replicas.
    Census {
        #[serde(borrow)]
        selector: Selector<'a>,
        through: Option<Epoch>,
    },
    /// Like [`Command::List`], with whole entries.
    Export {
        #[serde(borrow)]
        selector: Selector<'a>,
        after: Option<ListCursor>,
        max_bytes: u32,
    },
    // Addressed to a key.
    /// Stores an entry in the cache alone, with exactly this TTL and these tags. Responds like [`Command::Touch`].
    Import {
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
        #[serde(serialize_with = "as_bytes")]
        content_type: &'a [u8],
        ttl_ms: Option<u64>,
        overwrite: bool,
    },
}

/// A pagination cursor: the last key hash returned, and the ID under which the owner has cached the sorted keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ListCursor {
    pub(crate) hash: u64,
    pub(crate) listing: u64,
}

/// A key in a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WireKey<'a>(#[serde(serialize_with = "as_bytes")] pub(crate) &'a [u8]);

/// The owner's response to a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CacheResponse<'a> {
    /// The entry that was read, if there is one.
    #[serde(borrow)]
    Got(Option<FoundEntry<'a>>),
    Stored {
        version: Version,
        /// The entry did not exist before.
        created: bool,
    },
    Deleted {
        existed: bool,
        version: Version,
    },
    /// Response to touch and persist: the entry's current version, if it exists.
    Changed(Option<Version>),
    Inspected(Option<EntryMetadata<'a>>),
    Incremented {
        value: i64,
        version: Version,
    },
    // The oldest releases support only the variants above.
    Exists(bool),
    /// Response to get-and-set and take: the previous entry, if there was one.
    Replaced {
        #[serde(borrow)]
        old: Option<FoundEntry<'a>>,
        version: Version,
    },
    /// Response to [`Command::Add`].
    Sum {
        value: Decimal,
        version: Version,
    },
    Listed {
        #[serde(borrow)]
        keys: Vec<WireKey<'a>>,
        next: Option<ListCursor>,
    },
    Counted(u64),
    /// The caller must load the entry and store it conditionally on the `permit` version.
    Permitted {
        permit: Version,
        lasts_ms: u64,
        /// The current entry, if it is about to expire.
        #[serde(borrow)]
        old: Option<FoundEntry<'a>>,
    },
    /// Response to [`Command::Changes`].
    Changes {
        /// The version of the last write.
        upto: Version,
        /// Hashes of the keys written since; `None` if any key may have been.
        keys: Option<Vec<u64>>,
        /// The ring's default consistency level.
        usual: Consistency,
    },
    #[serde(borrow)]
    Hot(Vec<HotKeyRate<'a>>),
    /// One digest per key group, in the order of the group numbers.
    Digests(Vec<u64>),
    Summaries {
        entries: Vec<EntrySummary>,
        /// Nothing was evicted, so an entry that is not listed was never stored, was deleted or has expired.
        is_complete: bool,
    },
    /// A chunk of a snapshot.
    Entries {
        #[serde(serialize_with = "as_bytes")]
        chunk: &'a [u8],
    },
    /// Response to [`Command::Reads`]: as many keys as fit in a message.
    Reads {
        #[serde(borrow)]
        keys: Vec<WireKey<'a>>,
        next: ReadCursor,
    },
    /// Response to [`Command::Add`] if the entry has a TTL. Sent natively as `Sum`, unless the request asks for
    /// the TTL.
    ExpiringSum {
        value: Decimal,
        version: Version,
        remaining_ttl_ms: u64,
    },
    Backlog(WriteBacklog),
    Census(Census),
    Exported {
        tenure: Tenure,
        #[serde(borrow)]
        entries: Vec<ExportedEntry<'a>>,
        next: Option<ListCursor>,
    },
}

/// The state of a partition's database writes up to a version. See `backing::orphans`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriteBacklog {
    pub(crate) upto: Version,
    /// The number of writes that are pending or were rejected.
    pub(crate) uncommitted: u64,
    /// The first pending write of every key was tried within this time, and lacked another row. `None` if one has yet
    /// to be tried, or is blocked.
    pub(crate) tried_within_ms: Option<u64>,
    /// A write that lacks another row delays a later write of its key.
    pub(crate) has_superseded: bool,
}

/// A frequently requested key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HotKeyRate<'a> {
    #[serde(borrow)]
    pub(crate) key: WireKey<'a>,
    /// Requests per second that reach the owner.
    pub(crate) per_second: u64,
}

impl<'a> CacheResponse<'a> {
    /// Strips the tags from the content type in an `inspect` response. Applied to native responses, because earlier
    /// releases and the Rust client expect a bare media type. Likewise strips the TTL from a sum.
    #[inline(always)]
    pub(in crate::cache) fn without_tags(&self) -> std::borrow::Cow<'_, CacheResponse<'a>> {
        match self {
            Self::Inspected(Some(metadata)) if is_tagged(metadata.content_type) => {
                let metadata = EntryMetadata { content_type: media_type_of(metadata.content_type), ..metadata.clone() };
                std::borrow::Cow::Owned(Self::Inspected(Some(metadata)))
            }
            &Self::ExpiringSum { value, version, .. } => std::borrow::Cow::Owned(Self::Sum { value, version }),
            _ => std::borrow::Cow::Borrowed(self),
        }
    }

    /// The length of the value in the response, if any.
    pub(in crate::cache) fn value_len(&self) -> usize {
        match self {
            Self::Got(Some(found))
            | Self::Replaced { old: Some(found), .. }
            | Self::Permitted { old: Some(found), .. } => found.value.len(),
            _ => 0,
        }
    }
}

/// An entry in a response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FoundEntry<'a> {
    #[serde(serialize_with = "as_bytes")]
    pub(crate) value: &'a [u8],
    #[serde(serialize_with = "as_bytes")]
    pub(crate) content_type: &'a [u8],
    pub(crate) version: Version,
    pub(crate) age_ms: u64,
    pub(crate) remaining_ttl_ms: Option<u64>,
}

/// An entry without its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryMetadata<'a> {
    pub(crate) bytes: u64,
    #[serde(serialize_with = "as_bytes")]
    pub(crate) content_type: &'a [u8],
    pub(crate) version: Version,
    pub(crate) age_ms: u64,
    pub(crate) remaining_ttl_ms: Option<u64>,
}

impl<'a> Command<'a> {
    /// The operation name used in the subject.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Set { .. } => "set",
            Self::Delete { .. } => "delete",
            Self::Touch { .. } => "touch",
            Self::Persist { .. } => "persist",
            Self::Inspect | Self::InspectWithTags => "inspect",
            Self::Increment { .. } | Self::Add { .. } => "incr",
            Self::GetOrSet { .. } => "get-or-set",
            Self::Exists | Self::MarkUsed => "exists",
            Self::GetAndTouch { .. } => GET_AND_TOUCH,
            Self::GetAndSet { .. } => "get-and-set",
            Self::Take { .. } => "take",
            Self::Append { .. } => "append",
            Self::Merge { .. } => "merge",
            Self::List { .. } => "list",
            Self::Count(_) => "count",
            Self::Invalidate(_) => "invalidate",
            Self::GetOrLoad { .. } => "get-or-load",
            Self::GiveUp { .. } | Self::Missing { .. } => "give-up",
            Self::Evict { .. } => "evict",
            Self::Arrived { .. } => "arrived",
            Self::Changes { .. } => "changes",
            Self::Hot => "hot",
            Self::Digests { .. } => "digests",
            Self::Summaries(_) => "summaries",
            Self::Entries { .. } => "entries",
            Self::Reads { .. } => "reads",
            Self::Fetch { .. } => "fetch",
            Self::Backlog { .. } => "backlog",
            Self::Census { .. } => "census",
            Self::Export { .. } => "export",
            Self::Import { .. } => "import",
        }
    }

    pub(in crate::cache) fn is_read_only(&self) -> bool {
        matches!(self, Self::Get | Self::Inspect | Self::InspectWithTags | Self::Exists | Self::MarkUsed)
            || self.targets_partition() && !matches!(self, Self::Invalidate(_) | Self::Arrived { .. })
    }

    /// Whether the effect must reach the backing database. A value stored under a load permit came from that database.
    pub(in crate::cache) fn needs_backing_write(&self) -> bool {
        let cache_only =
            matches!(self, Self::Evict { .. } | Self::GetOrLoad { .. } | Self::GiveUp { .. } | Self::Missing { .. })
                || matches!(self, Self::Import { .. });
        !cache_only && !self.is_read_only() && !self.targets_partition() && !self.condition().has_permit()
    }

    /// Whether the command addresses a partition instead of a key.
    pub(in crate::cache) fn targets_partition(&self) -> bool {
        matches!(self, Self::List { .. } | Self::Count(_) | Self::Invalidate(_) | Self::Changes { .. } | Self::Hot)
            || matches!(self, Self::Arrived { .. } | Self::Backlog { .. } | Self::Census { .. } | Self::Export { .. })
            || self.is_anti_entropy()
    }

    /// Whether a replica sends this command to compare itself with the owner.
    pub(in crate::cache) fn is_anti_entropy(&self) -> bool {
        matches!(self, Self::Digests { .. } | Self::Summaries(_) | Self::Entries { .. })
            || matches!(self, Self::Reads { .. } | Self::Fetch { .. })
    }

    /// Whether the command adds tags to an existing entry.
    pub(in crate::cache) fn adds_tags(&self) -> bool {
        matches!(self, Self::Append { content_type, .. } | Self::Merge { content_type, .. } if is_tagged(content_type))
    }

    /// Whether a retry may execute the command again, so that it needs no deduplication.
    pub(in crate::cache) fn is_idempotent(&self) -> bool {
        self.is_read_only() || matches!(self, Self::GetAndTouch { .. } | Self::Arrived { .. })
    }

    /// The command's precondition.
    pub(in crate::cache) fn condition(&self) -> &Condition {
        match self {
            Self::Set { condition, .. }
            | Self::Delete { condition }
            | Self::Touch { condition, .. }
            | Self::Persist { condition }
            | Self::GetAndSet { condition, .. }
            | Self::Take { condition }
            | Self::GiveUp { condition }
            | Self::Missing { condition, .. }
            | Self::Evict { condition }
            | Self::Append { condition, .. }
            | Self::Merge { condition, .. } => condition,
            _ => &Condition::NONE,
        }
    }

    /// The value and content type, if the command carries them.
    pub(in crate::cache) fn value(&self) -> Option<(&'a [u8], &'a [u8])> {
        match self {
            Self::Set { value, content_type, .. }
            | Self::GetOrSet { value, content_type, .. }
            | Self::GetAndSet { value, content_type, .. }
            | Self::Append { value, content_type, .. }
            | Self::Import { value, content_type, .. }
            | Self::Merge { value, content_type, .. } => Some((value, content_type)),
            _ => None,
        }
    }

    /// The durations that must be valid TTLs: the command's TTL or permit duration, then its TTL for new entries.
    pub(super) fn ttls_ms(&self) -> [Option<u64>; 2] {
        match self {
            Self::Set { ttl_ms, .. }
            | Self::Increment { ttl_ms, .. }
            | Self::GetOrSet { ttl_ms, .. }
            | Self::GetAndSet { ttl_ms, .. }
            | Self::Append { ttl_ms, .. }
            | Self::Import { ttl_ms, .. }
            | Self::Merge { ttl_ms, .. } => [*ttl_ms, None],
            Self::Touch { ttl_ms, .. } | Self::GetAndTouch { ttl_ms } => [Some(*ttl_ms), None],
            Self::Add { ttl_ms, new_ttl_ms, .. } => [*ttl_ms, *new_ttl_ms],
            Self::GetOrLoad { lasts_ms, .. } => [Some(*lasts_ms), None],
            Self::Missing { ttl_ms, .. } => [Some(*ttl_ms), None],
            _ => [None, None],
        }
    }

    /// Validates the arguments. `is_json_checked` skips the JSON validation of a value that was already checked.
    pub(in crate::cache) fn check(&self, limits: &Limits, is_json_checked: bool) -> Result<(), ServiceError> {
        self.condition().check_size()?;

        for ttl_ms in self.ttls_ms().into_iter().flatten() {
            check_ttl(Duration::from_millis(ttl_ms))?;
        }

        if let Self::GetOrLoad { lasts_ms, .. } = self
            && Duration::from_millis(*lasts_ms) > MAX_PERMIT
        {
            let requested_secs = Duration::from_millis(*lasts_ms).as_secs_f64();
            let max_secs = MAX_PERMIT.as_secs();
            return Err(bad_request(format!(
                "get-or-load: a permit can last at most {max_secs} s, got {requested_secs} s"
            )));
        }

        if self.name() == "give-up" && self.condition().if_match.is_none() {
            return Err(bad_request(
                "give-up: the permit is missing; pass it as if_version (JSON), --if-version (CLI) or If-Match (HTTP)",
            ));
        }

        let Some((value, content_type)) = self.value() else { return Ok(()) };

        content_type::check_stored(content_type)?;
        limits.check_value(value)?;

        if !is_json_checked && is_json(content_type) { check_json(value) } else { Ok(()) }
    }

    /// Whether the command needs the current entry, which must then first be loaded from the backing database, if the
    /// key has one. `Inspect` does not, because it reports only what is cached.
    pub(in crate::cache) fn needs_entry(&self) -> bool {
        match self {
            Self::Set { condition, .. } | Self::Delete { condition } => !condition.is_none() && !condition.has_permit(),
            Self::Inspect
            | Self::InspectWithTags
            | Self::MarkUsed
            | Self::Import { .. }
            | Self::Evict { .. }
            | Self::GetOrLoad { .. }
            | Self::GiveUp { .. }
            | Self::Missing { .. } => false,
            _ => !self.targets_partition(),
        }
    }

    /// Whether the command's result depends on the cached entry's value or metadata.
    pub(in crate::cache) fn observes_entry(&self) -> bool {
        self.needs_entry() || matches!(self, Self::Inspect | Self::InspectWithTags)
    }
}

/// Encodes a response in the requester's format. It is a callback, so that a response can borrow from a locked
/// partition.
pub(in crate::cache) type Encode<'e> = dyn Fn(&CacheResponse<'_>) -> Result<Bytes, ServiceError> + 'e;

/// Converts an entry for a response.
pub(in crate::cache) fn found_entry<'a>(item: &Item<'a>, now: Time) -> FoundEntry<'a> {
    let EntryMetadata { content_type, version, age_ms, remaining_ttl_ms, .. } = entry_metadata(item, now);
    FoundEntry { value: item.value, content_type: media_type_of(content_type), version, age_ms, remaining_ttl_ms }
}

pub(in crate::cache) fn entry_metadata<'a>(item: &Item<'a>, now: Time) -> EntryMetadata<'a> {
    // Round up, so that a live entry never reports a TTL of zero.
    let remaining_ttl_ms = item.remaining(now).map(|remaining| remaining.as_nanos().div_ceil(1_000_000) as u64);
    let Item { value, content_type, version, written, .. } = *item;
    let age_ms = written.age(now).as_millis() as u64;

    EntryMetadata { bytes: value.len() as u64, content_type, version, age_ms, remaining_ttl_ms }
}
