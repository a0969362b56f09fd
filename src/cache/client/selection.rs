//! Operations on the whole cache: listing keys by page, counting, invalidation and hot keys.
//!
//! Each operation queries the partitions separately, with one message per owner, so it is not atomic across partitions.
//!
//! `selection_params` offers the same operations to the JSON front ends.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::cache_client::CacheClient;
use super::decode::{decode_response, unexpected};
use crate::cache::model::limits::{bad_request, check_key};
use crate::cache::model::selector::Selector;
use crate::cache::model::tags;
use crate::cache::protocol::command::{CacheResponse, Command, ListCursor};
use crate::rpc::{CallError, OneCall, PARTLY_APPLIED, Reply};
use crate::service::ServiceError;
use crate::types::{CollectByInsertion, ErrorCode, Executed, NodeName, PartitionId, SharedSort, Version};

/// Maximum number of keys per page.
pub(super) const MAX_PAGE_KEYS: usize = 10_000;
/// Maximum number of hot keys.
pub(super) const MAX_HOT_KEYS: usize = 1000;
/// Maximum partitions queried at once, when earlier ones did not fill the page.
const MAX_FAN_OUT: u16 = 64;

/// Selects the entries that an operation applies to.
///
/// ```no_run
/// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
/// use nats_ring::cache::Selection;
///
/// let sessions = cache.count(&Selection::Prefix("session:".into())).await?;
///
/// let tagged = cache.clone().with_tags(["catalogue"])?;
/// tagged.set("price:7".into(), "12.5".into(), None).await?;
/// cache.invalidate(&Selection::Tag("catalogue".to_owned())).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selection {
    /// All entries.
    All,
    /// Entries whose keys start with this prefix.
    Prefix(Bytes),
    /// Entries with this tag.
    Tag(String),
}

/// One page of a key listing, from [`CacheClient::keys`].
///
/// ```no_run
/// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
/// use nats_ring::cache::Selection;
///
/// let mut page = cache.keys(&Selection::All, None, 1000).await?;
/// let mut keys = page.keys;
/// while let Some(cursor) = page.cursor {
///     page = cache.keys(&Selection::All, Some(&cursor), 1000).await?;
///     keys.extend(page.keys);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysPage {
    /// The keys, in unspecified order.
    pub keys: Vec<Bytes>,
    /// Cursor for the next page; `None` on the last page.
    pub cursor: Option<String>,
}

/// A frequently requested key, from [`CacheClient::hot_keys`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HotKey {
    /// The key.
    pub key: Bytes,
    /// Approximate requests per second.
    pub per_second: u64,
    /// The key's owner.
    pub node: NodeName,
}

/// Where the next page starts. Callers see it as an opaque string.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Cursor {
    partition: u16,
    /// The position within the partition; `None` for its start.
    after: Option<ListCursor>,
}

impl Cursor {
    fn encode(&self) -> String {
        // Serialising integers into memory cannot fail.
        BASE64.encode(postcard::to_vec(self).unwrap_or_default())
    }

    fn decode(text: &str) -> Result<Self, ServiceError> {
        let cursor = BASE64.decode(text).ok().and_then(|bytes| postcard::from_bytes(&bytes).ok());
        cursor
            .ok_or_else(|| bad_request("field \"cursor\" is invalid; pass the cursor returned with the previous page"))
    }
}

impl Selection {
    fn check(&self) -> Result<(), ServiceError> {
        match self {
            Self::Prefix(prefix) if !prefix.is_empty() => check_key(prefix),
            Self::Tag(tag) => tags::check(tag.as_bytes()),
            _ => Ok(()),
        }
    }

    fn selector(&self) -> Selector<'_> {
        match self {
            Self::All => Selector::All,
            Self::Prefix(prefix) => Selector::Prefix(prefix),
            Self::Tag(tag) => Selector::Tag(tag.as_bytes()),
        }
    }
}

impl CacheClient {
    /// Lists a page of about `limit` keys, from `cursor` or from the start. `limit` is capped at 10,000, and a page
    /// can be longer or shorter. A key that exists throughout the listing is returned at least once, even if
    /// partitions move. A key that is added or removed meanwhile may or may not be.
    ///
    /// # Errors
    /// The errors of any routed call, or `bad_request` if the selection or cursor is invalid.
    pub async fn keys(&self, selection: &Selection, cursor: Option<&str>, limit: usize) -> Result<KeysPage, CallError> {
        selection.check()?;
        let start = cursor.map_or(Ok(Cursor { partition: 0, after: None }), Cursor::decode)?;
        let limit = limit.clamp(1, MAX_PAGE_KEYS);
        let partitions = self.require_partition_count()?;
        let mut keys = Vec::new();
        let mut position = start;
        let mut fan_out = 1;

        while position.partition < partitions {
            let remaining = u32::try_from(limit - keys.len()).unwrap_or(u32::MAX);
            let end = partitions.min(position.partition.saturating_add(fan_out));
            let list = |partition: u16| {
                let after = if partition == position.partition { position.after } else { None };
                (partition, Command::List { selector: selection.selector(), after, limit: remaining })
            };

            for (partition, reply) in self.query_partitions((position.partition..end).map(list)).await? {
                let CacheResponse::Listed { keys: found, next } = decode_response(&reply)? else {
                    return Err(unexpected(&reply));
                };

                keys.extend(found.iter().map(|key| reply.payload.slice_ref(key.0)));
                position = Cursor { partition: partition + u16::from(next.is_none()), after: next };

                if keys.len() >= limit && position.partition < partitions {
                    return Ok(KeysPage { keys, cursor: Some(position.encode()) });
                }

                if next.is_some() {
                    break;
                }
            }

            // The page is not full yet, so matches are sparse: query more partitions at once.
            fan_out = (fan_out * 4).min(MAX_FAN_OUT);
        }

        Ok(KeysPage { keys, cursor: None })
    }

    /// Counts the selected entries. Each partition is counted at the time it is queried.
    ///
    /// # Errors
    /// As [`CacheClient::keys`].
    pub async fn count(&self, selection: &Selection) -> Result<u64, CallError> {
        selection.check()?;
        let partitions = self.require_partition_count()?;
        let count = |partition| (partition, Command::Count(selection.selector()));
        let mut total = 0;

        for (_, reply) in self.query_partitions((0..partitions).map(count)).await? {
            let CacheResponse::Counted(count) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
            total += count;
        }

        Ok(total)
    }

    /// Invalidates the selected entries. In each partition, all matching entries written before the call disappear at
    /// once, however many there are. If some partitions cannot be reached, the call fails and can be repeated.
    ///
    /// # Errors
    /// As [`CacheClient::keys`], or `unavailable` while a node runs a release without invalidation. If other partitions
    /// may have applied the invalidation, the error is [`CallError::Unknown`].
    pub async fn invalidate(&self, selection: &Selection) -> Result<(), CallError> {
        selection.check()?;

        if matches!(selection, Selection::Prefix(prefix) if prefix.is_empty()) {
            // An empty prefix would match every entry, and is usually caused by an unset variable.
            return Err(bad_request("invalidate: the prefix is empty; use \"all\" to invalidate every entry").into());
        }

        let partitions = self.require_partition_count()?;

        // The empty key invalidates the whole near cache.
        let _near_guard = self.invalidate_near_on_drop(&Bytes::new());
        let invalidate = |partition| (partition, Command::Invalidate(selection.selector()));
        invalidation_result(
            self.query_each((0..partitions).map(invalidate)).await?.into_values().map(|reply| reply.map(drop)),
        )
    }

    /// Returns up to `limit` (at most 1,000) of the most requested keys, hottest first. Rates are sampled from the
    /// requests that reached the owners in the last few seconds, so reads served by a near cache or a replica are not
    /// counted.
    ///
    /// # Errors
    /// As [`CacheClient::keys`].
    pub async fn hot_keys(&self, limit: usize) -> Result<Vec<HotKey>, CallError> {
        let partitions = self.require_partition_count()?;
        let mut keys = Vec::new();
        for (_, reply) in self.query_partitions((0..partitions).map(|partition| (partition, Command::Hot))).await? {
            let CacheResponse::Hot(hot) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
            keys.extend(hot.iter().map(|hot| HotKey {
                key: reply.payload.slice_ref(hot.key.0),
                per_second: hot.per_second,
                node: reply.node.clone(),
            }));
        }

        keys.shared_sort_by(|a, b| b.per_second.cmp(&a.per_second).then_with(|| a.key.cmp(&b.key)));
        keys.truncate(limit.min(MAX_HOT_KEYS));
        Ok(keys)
    }

    /// Invalidates entries in one partition and returns the invalidation's version. For simulation, and for nodes that
    /// invalidate their own partitions.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) async fn invalidate_in(
        &self,
        partition: PartitionId,
        selection: &Selection,
    ) -> Result<Version, CallError> {
        let commands = std::iter::once((partition.get(), Command::Invalidate(selection.selector())));
        let replies = self.query_partitions(commands).await?;
        let reply = replies.values().next().ok_or_else(|| bad_request("no partition was queried"))?;
        let CacheResponse::Stored { version, .. } = decode_response(reply)? else { return Err(unexpected(reply)) };

        Ok(version)
    }

    fn require_partition_count(&self) -> Result<u16, CallError> {
        let unknown = || bad_request("this client does not know the ring's partition count");
        Ok(self.partition_count().ok_or_else(unknown)?.get())
    }

    /// Returns the replies by partition, or the first error.
    async fn query_partitions(
        &self,
        commands: impl Iterator<Item = (u16, Command<'_>)>,
    ) -> Result<BTreeMap<u16, Reply>, CallError> {
        self.query_each(commands).await?.into_iter().map(|(partition, reply)| Ok((partition, reply?))).collect()
    }

    /// The result of each partition. Fails only if nothing was sent.
    async fn query_each(
        &self,
        commands: impl Iterator<Item = (u16, Command<'_>)>,
    ) -> Result<BTreeMap<u16, Result<Reply, CallError>>, CallError> {
        let mut partitions = Vec::new();
        let mut calls = Vec::new();
        for (partition, command) in commands {
            let (payload, resend) = self.prepare_payload(&[], &command)?;
            let key = Bytes::new();
            let operation = command.name().to_owned();

            calls.push(OneCall { key, partition: Some(PartitionId::new(partition)), operation, payload, resend });
            partitions.push(partition);
        }

        let replies = self.call_many(calls).await.into_iter();
        Ok(partitions.into_iter().zip(replies).collect_by_insertion())
    }
}

/// Combines the results of all partitions, in order. An error may mean "not executed" only if every partition rejected
/// the invalidation. Otherwise the outcome is unknown.
fn invalidation_result(results: impl Iterator<Item = Result<(), CallError>>) -> Result<(), CallError> {
    let is_rejection = |error: &CallError| {
        ErrorCode::named(error.code()).is_some_and(|code| matches!(code.executed(), Executed::No | Executed::NotNow))
    };
    let mut first_error = None;
    let mut may_be_applied = false;
    for (result, number) in results.zip(0..) {
        may_be_applied |= !result.as_ref().is_err_and(is_rejection);
        first_error = first_error.or(result.err().map(|error| (PartitionId::new(number), error)));
    }

    let Some((partition, error)) = first_error else { return Ok(()) };
    if !may_be_applied {
        return Err(error);
    }

    let cause = match error {
        CallError::Unknown { reason, .. } => reason,
        error => ServiceError::from(error).cause().to_owned(),
    };
    Err(CallError::Unknown { partition, reason: format!("{PARTLY_APPLIED}: {cause}") })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_partly_applied_invalidation_has_an_unknown_outcome() {
        let partition = PartitionId::new(3);
        let reason = "no owner".to_owned();
        let unknown = CallError::Unknown { partition, reason: reason.clone() };

        let rejections = [
            CallError::Unavailable { partition, waited: std::time::Duration::from_secs(1), reason },
            ServiceError::not_executed(ErrorCode::Overloaded, "no owner; retry in a few seconds").into(),
            ServiceError::not_executed(ErrorCode::NotEnoughReplicas, "no owner").into(),
        ];

        for rejection in rejections {
            for other in [Ok(()), Err(unknown.clone())] {
                let error = invalidation_result([Err(rejection.clone()), other].into_iter()).unwrap_err();
                let text = error.to_string();
                assert_eq!(error.code(), "unknown");
                assert!(text.contains("some partitions and should be repeated") && text.contains("no owner"), "{text}");
                assert!(!text.contains("not executed") && !text.contains("nothing was"), "{text}");
            }

            let everywhere = [Err(rejection.clone()), Err(rejection.clone())];
            assert_eq!(invalidation_result(everywhere.into_iter()), Err(rejection));
        }

        let error = invalidation_result([Ok(()), Err(unknown)].into_iter()).unwrap_err();
        assert!(matches!(&error, CallError::Unknown { reason, .. } if reason.contains("should be repeated")));
        assert_eq!(invalidation_result([Ok(()), Ok(())].into_iter()), Ok(()));
    }
}
