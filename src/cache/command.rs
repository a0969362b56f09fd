//! What can be asked of the owner of a key, and what it answers. Both are the messages between nodes as well (`native`): their variants keep
//! their places, new ones come last. What each takes of whoever asks is in `table`.

use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};

use super::bans::Selector;
use super::compare::{EntrySummary, Group};
use super::condition::Condition;
use super::content_type::{self, is_json};
use super::json::check_json;
use super::limits::{Limits, MAX_PERMIT, bad_request, check_ttl};
use super::tags::{is_tagged, type_of};
use crate::service::ServiceError;
use crate::types::{Consistency, Decimal, Version};

/// What is asked of the owner. A `content_type` is empty for JSON.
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
    Touch {
        ttl_ms: u64,
        condition: Condition,
    },
    Persist {
        condition: Condition,
    },
    Inspect,
    /// Only where the entry is an integer; see [`Command::Add`].
    Increment {
        by: i64,
        ttl_ms: Option<u64>,
    },
    /// Answered as [`Command::Get`] where there is an entry, else as [`Command::Set`].
    GetOrSet {
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
        #[serde(serialize_with = "as_bytes")]
        content_type: &'a [u8],
        ttl_ms: Option<u64>,
    },
    // Releases up to 7d474df know those above.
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
    /// A JSON merge patch, RFC 7396. Of the content type only the tags count, for an entry that there was not before.
    Merge {
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
        #[serde(serialize_with = "as_bytes")]
        content_type: &'a [u8],
        ttl_ms: Option<u64>,
        condition: Condition,
    },
    Add {
        by: Decimal,
        ttl_ms: Option<u64>,
        /// For an entry that there was not before.
        new_ttl_ms: Option<u64>,
    },
    // Those below are asked of a partition, not of a key.
    List {
        #[serde(borrow)]
        selector: Selector<'a>,
        after: Option<Position>,
        limit: u32,
    },
    Count(#[serde(borrow)] Selector<'a>),
    Invalidate(#[serde(borrow)] Selector<'a>),
    // Of a key again.
    /// The entry, or the permit to load it.
    GetOrLoad {
        lasts_ms: u64,
        /// One that ends within that is to be loaded anew.
        refresh_ms: Option<u64>,
    },
    GiveUp {
        condition: Condition,
    },
    /// Of a partition: what was written since that place, for near caches.
    Changes {
        since: Option<Version>,
    },
    /// Of a partition: the keys that are asked for most.
    Hot,
    // Of a partition, by who holds a copy and compares it.
    /// One digest for each group of entries, as many as these bits tell apart.
    Digests {
        bits: u8,
    },
    /// The entries of a group, without their values.
    Summaries(Group),
    /// Entries whose keys have these hashes, as many as fit.
    Entries {
        keys: Vec<u64>,
    },
    /// Of a key again: who has the permit to load it found that there is none. For so long nobody is to look again.
    Missing {
        condition: Condition,
        ttl_ms: u64,
    },
    /// Gone from the cache, not from the database behind it.
    Evict {
        condition: Condition,
    },
    /// Of a partition, by who writes to the database behind the cache: up to there everything with this prefix is in it.
    Arrived {
        #[serde(serialize_with = "as_bytes")]
        prefix: &'a [u8],
        upto: Version,
    },
}

/// Where a page of keys ended: behind this hash of a key, in this listing of its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) hash: u64,
    pub(crate) listing: u64,
}

/// A key in a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Key<'a>(#[serde(serialize_with = "as_bytes")] pub(crate) &'a [u8]);

/// What the owner answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer<'a> {
    #[serde(borrow)]
    Got(Option<Found<'a>>),
    Stored {
        version: Version,
        /// There was none before.
        created: bool,
    },
    Deleted {
        existed: bool,
        version: Version,
    },
    /// To touch and persist: the version it has now, if there is an entry.
    Changed(Option<Version>),
    Inspected(Option<Seen<'a>>),
    Incremented {
        value: i64,
        version: Version,
    },
    // Releases up to 7d474df know those above.
    Exists(bool),
    /// What was there before this write.
    Replaced {
        #[serde(borrow)]
        old: Option<Found<'a>>,
        version: Version,
    },
    Sum {
        value: Decimal,
        version: Version,
    },
    Listed {
        #[serde(borrow)]
        keys: Vec<Key<'a>>,
        next: Option<Position>,
    },
    Counted(u64),
    /// Who asked is to load the entry, and to store it on condition of this version.
    Permitted {
        permit: Version,
        lasts_ms: u64,
        /// That is about to end.
        #[serde(borrow)]
        old: Option<Found<'a>>,
    },
    /// To [`Command::Changes`].
    Changes {
        /// The last write.
        upto: Version,
        /// Hashes of the keys that were written since; `None`: any may have been.
        keys: Option<Vec<u64>>,
        /// At which the ring reads where nothing is said.
        usual: Consistency,
    },
    #[serde(borrow)]
    Hot(Vec<Hot<'a>>),
    Digests(Vec<u64>),
    Summaries {
        entries: Vec<EntrySummary>,
        /// None had to make room: what is not among them was never stored, or deleted, or has ended.
        is_complete: bool,
    },
    /// A chunk of a snapshot.
    Entries {
        #[serde(serialize_with = "as_bytes")]
        chunk: &'a [u8],
    },
}

/// A key that is asked for often.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hot<'a> {
    #[serde(borrow)]
    pub(crate) key: Key<'a>,
    /// Requests a second, of those that reach its owner.
    pub(crate) per_second: u64,
}

impl<'a> Answer<'a> {
    /// As releases before and typed callers read it.
    pub(super) fn without_tags(&self) -> std::borrow::Cow<'_, Answer<'a>> {
        match self {
            Self::Inspected(Some(seen)) if is_tagged(seen.content_type) => {
                let seen = Seen { content_type: type_of(seen.content_type), ..seen.clone() };
                std::borrow::Cow::Owned(Self::Inspected(Some(seen)))
            }
            _ => std::borrow::Cow::Borrowed(self),
        }
    }

    /// How much of its message will be the value.
    pub(super) fn value_len(&self) -> usize {
        match self {
            Self::Got(Some(found))
            | Self::Replaced { old: Some(found), .. }
            | Self::Permitted { old: Some(found), .. } => found.value.len(),
            _ => 0,
        }
    }
}

/// An entry as it is answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Found<'a> {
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
pub(crate) struct Seen<'a> {
    pub(crate) bytes: u64,
    #[serde(serialize_with = "as_bytes")]
    pub(crate) content_type: &'a [u8],
    pub(crate) version: Version,
    pub(crate) age_ms: u64,
    pub(crate) remaining_ttl_ms: Option<u64>,
}

/// In one piece, not byte by byte.
pub(super) fn as_bytes<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bytes(bytes)
}

impl<'a> Command<'a> {
    /// As in its subject.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Set { .. } => "set",
            Self::Delete { .. } => "delete",
            Self::Touch { .. } => "touch",
            Self::Persist { .. } => "persist",
            Self::Inspect => "inspect",
            Self::Increment { .. } | Self::Add { .. } => "incr",
            Self::GetOrSet { .. } => "get-or-set",
            Self::Exists => "exists",
            Self::GetAndTouch { .. } => "get-and-touch",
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
        }
    }

    /// Whether it changes nothing.
    pub(super) fn reads(&self) -> bool {
        matches!(self, Self::Get | Self::Inspect | Self::Exists)
            || self.is_about_partition() && !matches!(self, Self::Invalidate(_) | Self::Arrived { .. })
    }

    /// Whether a database behind the cache is to have what it does. What was loaded under a permit comes from there.
    pub(super) fn is_written_behind(&self) -> bool {
        let stays =
            matches!(self, Self::Evict { .. } | Self::GetOrLoad { .. } | Self::GiveUp { .. } | Self::Missing { .. });
        !stays && !self.reads() && !self.is_about_partition() && !self.condition().names_a_permit()
    }

    /// Whether it is asked of a partition, not of a key.
    pub(super) fn is_about_partition(&self) -> bool {
        matches!(self, Self::List { .. } | Self::Count(_) | Self::Invalidate(_) | Self::Changes { .. } | Self::Hot)
            || matches!(self, Self::Arrived { .. })
            || self.compares()
    }

    /// Whether who holds a copy asks it of the owner, to compare.
    pub(super) fn compares(&self) -> bool {
        matches!(self, Self::Digests { .. } | Self::Summaries(_) | Self::Entries { .. })
    }

    /// Whether members of releases up to 0.1 would lose what it does.
    pub(super) fn needs_all_members(&self) -> bool {
        matches!(self, Self::Invalidate(_)) || self.value().is_some_and(|(_, stored)| is_tagged(stored))
    }

    /// Whether it comes to the same if it is executed again.
    pub(super) fn is_repeatable(&self) -> bool {
        self.reads() || matches!(self, Self::GetAndTouch { .. } | Self::Arrived { .. })
    }

    /// The same for an owner of a release that does not know it, where there is such.
    pub(super) fn for_older(&self) -> Option<Self> {
        match self {
            Self::Add { by, ttl_ms, new_ttl_ms: None } => by.to_i64().map(|by| Self::Increment { by, ttl_ms: *ttl_ms }),
            Self::Missing { condition, .. } => Some(Self::GiveUp { condition: condition.clone() }),
            _ => None,
        }
    }

    /// What must hold for it to be executed.
    pub(super) fn condition(&self) -> &Condition {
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

    /// Value and content type, where it brings them.
    pub(super) fn value(&self) -> Option<(&'a [u8], &'a [u8])> {
        match self {
            Self::Set { value, content_type, .. }
            | Self::GetOrSet { value, content_type, .. }
            | Self::GetAndSet { value, content_type, .. }
            | Self::Append { value, content_type, .. }
            | Self::Merge { value, content_type, .. } => Some((value, content_type)),
            _ => None,
        }
    }

    pub(super) fn ttls_ms(&self) -> [Option<u64>; 2] {
        match self {
            Self::Set { ttl_ms, .. }
            | Self::Increment { ttl_ms, .. }
            | Self::GetOrSet { ttl_ms, .. }
            | Self::GetAndSet { ttl_ms, .. }
            | Self::Append { ttl_ms, .. }
            | Self::Merge { ttl_ms, .. } => [*ttl_ms, None],
            Self::Touch { ttl_ms, .. } | Self::GetAndTouch { ttl_ms } => [Some(*ttl_ms), None],
            Self::Add { ttl_ms, new_ttl_ms, .. } => [*ttl_ms, *new_ttl_ms],
            Self::GetOrLoad { lasts_ms, .. } => [Some(*lasts_ms), None],
            Self::Missing { ttl_ms, .. } => [Some(*ttl_ms), None],
            _ => [None, None],
        }
    }

    /// Whether all it brings can be taken; `is_json_checked`: it is known that a value is the JSON it says it is.
    pub(super) fn check(&self, limits: &Limits, is_json_checked: bool) -> Result<(), ServiceError> {
        self.condition().check_size()?;
        for ttl_ms in self.ttls_ms().into_iter().flatten() {
            check_ttl(Duration::from_millis(ttl_ms))?;
        }
        if let Self::GetOrLoad { lasts_ms, .. } = self
            && Duration::from_millis(*lasts_ms) > MAX_PERMIT
        {
            let (given, most) = (Duration::from_millis(*lasts_ms).as_secs_f64(), MAX_PERMIT.as_secs());
            return Err(bad_request(format!("get-or-load: a permit can last at most {most} s, got {given} s")));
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
}
