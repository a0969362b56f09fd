//! The distributed cache: a [`CacheService`] on every node of the ring, and a [`CacheClient`] that reaches all of them.
//!
//! Each partition is a bounded map at its owner. The owner gives each write a [`Version`], an epoch and a sequence
//! number, which totally orders the partition's writes across owners. Entries expire by the owner's monotonic clock, or
//! are evicted when the node reaches its memory limit.
//!
//! [`CacheNode`](crate::CacheNode) starts both with one call. [`ReplicatedMap`] is a typed view of the entries, and a
//! [`BackingStore`] puts a database behind them.
//!
//! # Layout
//! The source has seven sub-layers, each of which uses only earlier ones:
//!
//! 1. `model`: entries, limits and preconditions.
//! 2. `protocol`: commands, responses and their encodings.
//! 3. `storage`: the data of one partition, and its replication formats.
//! 4. `engine`: executes commands on the local partitions.
//! 5. `client`: [`CacheClient`], the near cache and watches.
//! 6. `backing`: loads from and writes to the databases behind the cache.
//! 7. `service`: [`CacheService`], which connects all of these to the ring.
//!
//! To follow a request, read `client::operations`, `protocol::command`, `service::request` and `engine::execute`, in
//! that order.

mod backing;
mod client;
mod engine;
mod model;
mod protocol;
mod service;
mod storage;
#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests;

pub use backing::backing_store::{BackingStore, Loader};
pub use backing::source::LoadStats;
pub use backing::writer::{WriteError, WriteFence, Writer, Written};
pub use client::cache_client::CacheClient;
pub use client::load::LoadError;
#[cfg(feature = "cli")]
pub(crate) use client::lock::acquire_lock;
pub use client::lock::{LockError, LockGuard, LockOptions};
pub use client::replicated_map::ReplicatedMap;
pub use client::selection::{HotKey, KeysPage, Selection};
pub use client::watch::{EntryChange, EntryEvent, EntryWatch, WatchFilter};
#[cfg(feature = "cli")]
pub(crate) use model::condition::PRECONDITION_FAILED;
pub use model::condition::{Condition, Matching};
pub use model::content_type::ContentType;
pub use model::limits::Limits;
#[cfg(feature = "cli")]
pub(crate) use model::limits::MAX_VALUE_BYTES;
#[cfg(feature = "http")]
pub(crate) use model::limits::{MAX_BATCH, MAX_KEY_BYTES, MAX_TTL_SECONDS, check_key};
pub use model::replies::{
    AddReply, CacheEntry, ChangeReply, DeleteReply, EntryInfo, GetOrSetReply, GetReply, IncrementReply, InspectReply,
    NewEntry, SetReply,
};
#[cfg(feature = "http")]
pub(crate) use model::tags::MAX_TAG_BYTES;
pub use service::cache_service::{CacheConfig, CacheService, OPERATIONS};
pub use service::repair::RepairStats;
pub use storage::stats::{CacheStats, EntryTotals};

pub use crate::types::{Version, VersionError};

// For the HTTP front end and the command line.
#[cfg(feature = "cli")]
pub(crate) use self::{
    client::backup::{CacheBackupClient, ExportPage, ImportWrite, ImportedEntry, ImportedValue},
    client::load::replace_loaded,
    protocol::backup::{Census, ExportedEntry, Tenure},
    protocol::database_keys::DatabaseKeys,
    service::export::export_entries,
};
#[cfg(feature = "http")]
pub(crate) use self::{
    client::decode::{decode_inspect_reply, decode_response},
    client::local::{after_local_attempt, fresh_ttl, get_local, put_local},
    client::near::NearListener,
    client::near::entries::NearStats,
    client::watch::WatchNotice,
    client::{batch, selection_params},
    model::limits::MAX_PERMIT,
    model::limits::{named_duration_from_text, named_ttl_from_text},
    model::{content_type, merge, number, tags},
    protocol::evictions::EvictionSummary,
    protocol::{command, fields, json, misnamed_fields, misspellings, plain, table},
};

/// Exported as `internals::cache`.
#[cfg(feature = "internals")]
pub(crate) mod for_tests {
    pub use crate::cache::model::limits::MAX_VALUE_BYTES;
}
