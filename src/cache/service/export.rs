//! Turns a local replica into entries that a client can write to a ring.

use std::time::Duration;

use bytes::Bytes;

use super::cache_service::CacheService;
use crate::cache::model::content_type::ContentType;
use crate::cache::model::replies::NewEntry;
use crate::cache::storage::snapshot;
use crate::service::{BoxError, Service};
use crate::types::PartitionId;

const CHUNK_BYTES: usize = 1024 * 1024;

/// The partition's unexpired entries in batches, each with its key, tags and remaining TTL.
pub(crate) fn export_entries(
    cache: &CacheService,
    partition: PartitionId,
) -> impl Iterator<Item = Result<Vec<(Bytes, NewEntry)>, BoxError>> {
    cache.copy_chunks(partition, CHUNK_BYTES).into_iter().flatten().map(|chunk| {
        let chunk = chunk?;
        let now = cache.now();
        let mut entries = Vec::new();

        if !snapshot::each_pending(&chunk, |_| {})? {
            snapshot::each_entry(&chunk, now, Duration::ZERO, |item| {
                let [key, value, content_type] = [item.key, item.value, item.content_type].map(Bytes::copy_from_slice);
                let ttl = item.remaining(now).map(|ttl| ttl.max(Duration::from_millis(1)));
                entries.push(
                    ContentType::from_stored(content_type)
                        .map(|content_type| (key, NewEntry { value, content_type, ttl })),
                );

                Ok(())
            })?;
        }

        Ok(entries.into_iter().collect::<Result<_, _>>()?)
    })
}
