//! The types of the cache's client API: entries, and the reply to each operation.

use std::time::Duration;

use bytes::Bytes;

use super::content_type::ContentType;
use super::limits::checked_ttl_ms;
use crate::service::ServiceError;
use crate::types::{Decimal, NodeName, PartitionId, Version};

/// An entry of the cache, as returned in a [`GetReply`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheEntry {
    /// The value, exactly as stored.
    pub value: Bytes,
    /// The media type of the value.
    pub content_type: ContentType,
    /// Version of the last write to the entry.
    pub version: Version,
    /// Time since the value was written, as of the response.
    pub age: Duration,
    /// Remaining time to live, as of the response; `None` for no expiry.
    pub remaining_ttl: Option<Duration>,
}

/// An entry's metadata without its value, as returned in an [`InspectReply`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryInfo {
    /// Length of the value, in bytes.
    pub bytes: u64,
    /// The media type of the value.
    pub content_type: ContentType,
    /// Version of the last write to the entry.
    pub version: Version,
    /// Time since the value was written, as of the response.
    pub age: Duration,
    /// Remaining time to live, as of the response; `None` for no expiry.
    pub remaining_ttl: Option<Duration>,
}

/// A value to be stored, of any content type.
///
/// # Examples
/// ```no_run
/// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
/// use std::time::Duration;
/// use nats_ring::cache::{Condition, ContentType, NewEntry};
///
/// let page = NewEntry {
///     value: "<h1>Hello</h1>".into(),
///     content_type: ContentType::new("text/html")?,
///     ttl: Some(Duration::from_secs(60)),
/// };
/// cache.put("page:home".into(), page, Condition::NONE).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewEntry {
    /// The value. Must be valid JSON if the content type is JSON.
    pub value: Bytes,
    /// The media type of the value.
    pub content_type: ContentType,
    /// Time to live. With `None`, the entry gets the ring's default TTL, or never expires if there is no default.
    /// An append with `None` keeps the expiry of an existing entry.
    pub ttl: Option<Duration>,
}

impl NewEntry {
    pub(in crate::cache) fn ttl_ms(&self) -> Result<Option<u64>, ServiceError> {
        self.ttl.map(checked_ttl_ms).transpose()
    }
}

/// Reply to [`CacheClient::get`](crate::cache::CacheClient::get),
/// [`CacheClient::get_and_touch`](crate::cache::CacheClient::get_and_touch),
/// [`CacheClient::get_and_set`](crate::cache::CacheClient::get_and_set) and
/// [`CacheClient::take`](crate::cache::CacheClient::take).
///
/// # Examples
/// ```no_run
/// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
/// let reply = cache.get("user:1".into()).await?;
/// match reply.found {
///     Some(entry) => println!("{} bytes at version {}", entry.value.len(), entry.version),
///     None => println!("not found on {}", reply.node),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetReply {
    /// The node that responded.
    pub node: NodeName,
    /// The entry, if there is one.
    pub found: Option<CacheEntry>,
}

/// Reply to [`CacheClient::set`](crate::cache::CacheClient::set).
///
/// # Examples
/// ```no_run
/// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
/// let reply = cache.set("user:1".into(), r#""Alice""#.into(), None).await?;
/// let action = if reply.created { "created" } else { "replaced" };
/// println!("{action} at version {}", reply.version);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetReply {
    /// The node that stored the value.
    pub node: NodeName,
    /// Version of this write.
    pub version: Version,
    /// Whether there was no entry before.
    pub created: bool,
}

/// Reply to [`CacheClient::delete`](crate::cache::CacheClient::delete).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteReply {
    /// The node that executed the deletion.
    pub node: NodeName,
    /// Whether there was an entry.
    pub existed: bool,
    /// Version of this write.
    pub version: Version,
}

/// Reply to [`CacheClient::touch`](crate::cache::CacheClient::touch) and
/// [`CacheClient::persist`](crate::cache::CacheClient::persist).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeReply {
    /// The node that responded.
    pub node: NodeName,
    /// The entry's new version; `None` if there is no entry.
    pub version: Option<Version>,
}

/// Reply to [`CacheClient::inspect`](crate::cache::CacheClient::inspect).
///
/// # Examples
/// ```no_run
/// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
/// let reply = cache.inspect("user:1".into()).await?;
/// println!("{} owns partition {}", reply.node, reply.partition);
/// if let Some(info) = reply.found {
///     println!("{} bytes, expires in {:?}", info.bytes, info.remaining_ttl);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InspectReply {
    /// The node that responded, which is the owner.
    pub node: NodeName,
    /// The key's partition.
    pub partition: PartitionId,
    /// The entry, if there is one.
    pub found: Option<EntryInfo>,
}

/// Reply to [`CacheClient::increment`](crate::cache::CacheClient::increment).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncrementReply {
    /// The node that executed the write.
    pub node: NodeName,
    /// The entry's value after the addition.
    pub value: i64,
    /// Version of this write.
    pub version: Version,
}

/// Reply to [`CacheClient::add`](crate::cache::CacheClient::add).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddReply {
    /// The node that executed the write.
    pub node: NodeName,
    /// The entry's value after the addition.
    pub value: Decimal,
    /// Version of this write.
    pub version: Version,
}

/// Reply to [`CacheClient::get_or_set`](crate::cache::CacheClient::get_or_set).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GetOrSetReply {
    /// The node that responded.
    pub node: NodeName,
    /// The entry, as it was found or stored.
    pub entry: CacheEntry,
    /// Whether the key was missing and this call stored the value.
    pub stored: bool,
}

/// How long an entry stays fresh, if its backing store adds a `grace` period to each TTL.
pub(in crate::cache) fn fresh_for(age: Duration, remaining_ttl: Duration, grace: Duration) -> Duration {
    // A TTL within the grace period was set by a caller, and includes none.
    if age + remaining_ttl <= grace {
        return remaining_ttl;
    }

    remaining_ttl.saturating_sub(grace)
}
