//! The requests of `nats-ring export` and `import`. Each method makes one round of calls, and the caller retries.

use std::time::Duration;

use bytes::Bytes;

use super::cache_client::CacheClient;
use super::decode::{decode_response, unexpected};
use crate::cache::model::content_type::ContentType;
use crate::cache::model::encoding::check_json;
use crate::cache::model::selector::Selector;
use crate::cache::model::tags;
use crate::cache::protocol::backup::{Census, ExportedEntry, Tenure};
use crate::cache::protocol::command::{CacheResponse, Command, ListCursor};
use crate::rpc::{CallError, Reply};
use crate::service::ServiceError;
use crate::types::{Epoch, NodeName, PartitionId, Version};

/// A part of a partition's entries.
pub(crate) struct ExportPage<'a> {
    pub(crate) tenure: Tenure,
    pub(crate) entries: Vec<ExportedEntry<'a>>,
    pub(crate) next: Option<ListCursor>,
}

impl<'a> ExportPage<'a> {
    pub(crate) fn decode(reply: &'a Reply) -> Result<Self, CallError> {
        match decode_response(reply)? {
            CacheResponse::Exported { tenure, entries, next } => Ok(Self { tenure, entries, next }),
            _ => Err(unexpected(reply)),
        }
    }
}

/// A valid value with its content type and tags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ImportedValue {
    pub(crate) value: Vec<u8>,
    /// In stored form, with the tags.
    pub(crate) content_type: Vec<u8>,
}

impl ImportedValue {
    /// `is_json_checked` says that the value is known to be valid JSON.
    pub(crate) fn new(
        value: Vec<u8>,
        content_type: &ContentType,
        tags: &[String],
        is_json_checked: bool,
    ) -> Result<Self, ServiceError> {
        if content_type.is_json() && !is_json_checked {
            check_json(&value)?;
        }

        let tags = tags::suffix(tags.iter().map(String::as_str))?;
        Ok(Self { value, content_type: [content_type.stored(), &tags].concat() })
    }
}

/// One entry of an import.
pub(crate) struct ImportedEntry<'a> {
    pub(crate) key: Bytes,
    pub(crate) value: &'a ImportedValue,
    pub(crate) ttl: Option<Duration>,
}

/// The write that has stored an imported entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ImportWrite {
    pub(crate) partition: PartitionId,
    pub(crate) version: Version,
}

pub(crate) struct CacheBackupClient(pub(crate) CacheClient);

impl CacheBackupClient {
    /// Summarises the entries with this prefix that were written up to the epoch `through`, by default all of them.
    /// Returns once the in-sync replicas have the partition's writes so far. Also returns the owner's name.
    pub(crate) async fn census(
        &self,
        partition: PartitionId,
        prefix: &[u8],
        through: Option<Epoch>,
    ) -> Result<(Census, NodeName), CallError> {
        let command = Command::Census { selector: Selector::Prefix(prefix), through };
        let reply = self.0.call_partition(partition, &command).await?;

        match decode_response(&reply)? {
            CacheResponse::Census(census) => Ok((census, reply.node.clone())),
            _ => Err(unexpected(&reply)),
        }
    }

    /// Returns an encoded [`ExportPage`].
    pub(crate) async fn export_page(
        &self,
        partition: PartitionId,
        prefix: &[u8],
        after: Option<ListCursor>,
        max_bytes: usize,
    ) -> Result<Reply, CallError> {
        let max_bytes = u32::try_from(max_bytes).unwrap_or(u32::MAX);
        self.0
            .call_partition(partition, &Command::Export { selector: Selector::Prefix(prefix), after, max_bytes })
            .await
    }

    /// Stores entries with one message per owner. A result is `None` if the key keeps what it has.
    pub(crate) async fn import(
        &self,
        entries: impl Iterator<Item = ImportedEntry<'_>>,
        overwrite: bool,
    ) -> Vec<Result<Option<ImportWrite>, CallError>> {
        let calls = entries.map(|ImportedEntry { key, value, ttl }| {
            let ImportedValue { value, content_type } = value;
            let ttl_ms = ttl.map(|ttl| (ttl.as_millis() as u64).max(1));

            self.0.batch_call(key, &Command::Import { value, content_type, ttl_ms, overwrite })
        });

        let decode = |reply: Reply| match decode_response(&reply)? {
            CacheResponse::Changed(version) => {
                Ok(version.map(|version| ImportWrite { partition: reply.partition, version }))
            }
            _ => Err(unexpected(&reply)),
        };

        self.0.call_all(calls.collect()).await.into_iter().map(|reply| decode(reply?)).collect()
    }
}
