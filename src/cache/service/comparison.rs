//! The owner's side of anti-entropy: serves digests, summaries and entries to a replica (see `repair`).

use bytes::Bytes;

use crate::cache::engine::store::CacheStore;
use crate::cache::model::limits::Limits;
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::native;
use crate::cache::protocol::summary::KeyGroup;
use crate::cache::storage::snapshot;
use crate::service::{Grant, ServiceError};
use crate::types::Process;

/// An anti-entropy command that owns its arguments, so that it can move to a blocking thread.
enum Comparison {
    Digests { bits: u8 },
    Summaries(KeyGroup),
    Entries { key_hashes: Vec<u64> },
}

/// Serves an anti-entropy command. Returns `None` for any other command.
pub(super) async fn serve_comparison(
    store: &CacheStore,
    process: &Process,
    limits: Limits,
    grant: &Grant,
    command: &Command<'_>,
) -> Option<Result<Bytes, ServiceError>> {
    let comparison = match command {
        Command::Digests { bits } => Comparison::Digests { bits: *bits },
        Command::Summaries(group) => Comparison::Summaries(*group),
        Command::Entries { keys } => Comparison::Entries { key_hashes: keys.clone() },
        _ => return None,
    };
    let partition = match store.owned(grant) {
        Ok(partition) => partition,
        Err(error) => return Some(Err(error)),
    };
    // Twice the value limit leaves room for the largest entry with its key and metadata.
    let (clock, max_bytes) = (store.clock().clone(), 2 * limits.max_value_bytes);
    let scan = move || match comparison {
        Comparison::Digests { bits } => {
            native::encode(&CacheResponse::Digests(partition.digests(bits, clock.now())), 0)
        }
        Comparison::Summaries(group) => {
            let (entries, is_complete) = partition.summaries(group, clock.now());
            native::encode(&CacheResponse::Summaries { entries, is_complete }, 0)
        }
        Comparison::Entries { key_hashes } => {
            let digests = partition.with_hashes(&key_hashes, clock.now());
            let chunk = snapshot::SnapshotWriter::for_entries(partition, digests, max_bytes, clock).next();
            let chunk = chunk.transpose().map_err(ServiceError::internal)?.unwrap_or_default();
            native::encode(&CacheResponse::Entries { chunk: &chunk }, chunk.len())
        }
    };
    // The scan is linear in the number of entries, so keep it off the async runtime.
    Some(process.run_blocking(scan).await.unwrap_or_else(|error| Err(ServiceError::internal(error))))
}
