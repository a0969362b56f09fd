//! The owner's side of anti-entropy: serves digests, summaries and entries to a replica (see `repair`), and
//! the keys that were read (see `retention`).

use bytes::Bytes;

use crate::cache::engine::store::CacheStore;
use crate::cache::model::limits::Limits;
use crate::cache::protocol::command::{CacheResponse, Command, WireKey};
use crate::cache::protocol::native;
use crate::cache::protocol::summary::{KeyGroup, ReadCursor};
use crate::cache::storage::snapshot::SnapshotWriter;
use crate::service::{Grant, ServiceError};
use crate::types::Process;

/// Maximum bytes of keys in one report of reads.
const READS_MAX_BYTES: usize = 64 * 1024;

/// An anti-entropy command that owns its arguments, so that it can move to a blocking thread.
enum Comparison {
    Digests { bits: u8 },
    Summaries(KeyGroup),
    Entries { key_hashes: Vec<u64> },
    Reads { period: u32 },
    Fetch { keys: Vec<Vec<u8>> },
}

/// Serves an anti-entropy command. Returns `None` for any other command.
pub(super) async fn serve_comparison(
    store: &CacheStore,
    process: &Process,
    limits: Limits,
    grant: &Grant,
    command: &Command<'_>,
) -> Option<Result<Bytes, ServiceError>> {
    let epoch = grant.epoch();
    let comparison = match command {
        Command::Digests { bits } => Comparison::Digests { bits: *bits },
        Command::Summaries(group) => Comparison::Summaries(*group),
        Command::Entries { keys } => Comparison::Entries { key_hashes: keys.clone() },
        Command::Reads { since } => {
            Comparison::Reads { period: since.filter(|cursor| cursor.epoch == epoch).map_or(0, |cursor| cursor.period) }
        }
        Command::Fetch { keys } => Comparison::Fetch { keys: keys.iter().map(|key| key.0.to_vec()).collect() },
        _ => return None,
    };

    let partition = match store.owned(grant) {
        Ok(partition) => partition,
        Err(error) => return Some(Err(error)),
    };

    // Twice the value limit leaves room for the largest entry with its key and metadata.
    let clock = store.clock().clone();
    let max_bytes = 2 * limits.max_value_bytes;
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
            encode_entries(SnapshotWriter::for_entries(partition, digests, max_bytes, clock))
        }
        Comparison::Reads { period } => {
            let (keys, period) = partition.read_since(period, READS_MAX_BYTES.min(limits.max_value_bytes), clock.now());
            let keys = keys.iter().map(|key| WireKey(key)).collect();
            native::encode(&CacheResponse::Reads { keys, next: ReadCursor { epoch, period } }, 0)
        }
        Comparison::Fetch { keys } => {
            let digests = partition.with_keys(&keys);
            encode_entries(SnapshotWriter::for_entries(partition, digests, max_bytes, clock))
        }
    };

    // The scan is linear in the number of entries, so keep it off the async runtime.
    let scanned = store.scan_threads.run(process, scan).await;
    Some(scanned.unwrap_or_else(|error| Err(ServiceError::internal(error))))
}

/// Encodes the writer's first chunk as a response.
fn encode_entries(mut writer: SnapshotWriter) -> Result<Bytes, ServiceError> {
    let chunk = writer.next().transpose().map_err(ServiceError::internal)?.unwrap_or_default();
    native::encode(&CacheResponse::Entries { chunk: &chunk }, chunk.len())
}
