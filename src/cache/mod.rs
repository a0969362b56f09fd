//! The distributed cache: a [`CacheService`] on every node of the ring, and a [`CacheClient`] that reaches all of them.
//!
//! Each partition is a bounded map at its owner. The owner gives each write a [`Version`], an epoch and a sequence
//! number, which totally orders the partition's writes across owners. Entries expire by the owner's monotonic clock, or
//! are evicted when the node reaches its memory limit.
//!
//! To follow a request, read `client`, `command`, `service`, `execute` and `store`, in that order.
//!
//! # Layout
//! - Entry points: `service` (the ring's [`Service`](crate::service::Service)), `client` and `replies` (the typed API).
//! - Commands: `table` (names and arguments), `command` (requests and responses), `execute` (dispatch), `batch`.
//! - Encodings: `json`, `keyed` (key in the subject), `native` (between nodes), [`plain`] (the first release's API).
//! - Validation: `limits`, `content_type`, `condition` (preconditions), `meant` (misnamed options).
//! - Commands on many keys: `selection`, `listing`, `bans` (invalidation), `tags`.
//! - Storage: `item` (record format), `log` (memory segments), `deadlines` (expiry index), `map` (bounded map),
//!   `sweeper` (background expiry).
//! - Partitions and memory: `partition`, `partitions`, `store`, `budget`, `sharing` (memory reserved for other uses).
//! - Read-modify-write: `get_or_set`, `modify`, `merge`, `lifetime` (TTL changes).
//! - Write path: `once` (request deduplication), `write` (steps common to all writes).
//! - Loading: `load` and `permits` (single-flight loads), `backing` (backing stores), `outbox` (writes pending for a
//!   database).
//! - Near cache: `near`, `recent` (the owner's list of recently written keys).
//! - Replication: `snapshot` (full transfer), `change` (one write), `copies` (applying both), `levels` (consistency
//!   levels).
//! - Anti-entropy: `repair`, `compare`.
//! - Observation: `hot` (hot keys), `vitals` (input for alerts and the journal), `feed` and `watch` (change feed).

mod backing;
pub(crate) mod bans;
pub(crate) mod batch;
mod budget;
mod change;
mod client;
pub(crate) mod command;
mod compare;
mod condition;
pub(crate) mod content_type;
mod copies;
mod deadlines;
mod execute;
mod feed;
mod get_or_set;
mod hot;
mod item;
pub(crate) mod json;
mod keyed;
mod levels;
mod lifetime;
mod limits;
mod listing;
mod load;
mod log;
mod map;
pub(crate) mod meant;
pub(crate) mod merge;
mod modify;
mod native;
mod near;
pub(crate) mod number;
mod once;
mod outbox;
mod partition;
mod partitions;
mod permits;
pub mod plain;
mod prehashed;
mod recent;
mod refused;
mod repair;
mod replicated_map;
mod replies;
pub(crate) mod selection;
mod service;
mod sharing;
mod snapshot;
mod stats;
mod store;
mod sweeper;
pub(crate) mod table;
pub(crate) mod tags;
#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests;
mod vitals;
mod watch;
mod write;

pub use backing::{BackingStore, LoadStats, Loader, MAX_LOADED_AT_ONCE, Turn, WriteError, Writer, Written};
pub use batch::MAX_BATCH;
pub use client::CacheClient;
pub(crate) use client::{decode_inspect_reply, decode_response};
pub use condition::{Condition, MAX_VERSIONS, Matching, PRECONDITION_FAILED};
pub use content_type::{ContentType, MAX_CONTENT_TYPE_BYTES};
pub(crate) use limits::MAX_PERMIT;
pub use limits::{Limits, MAX_KEY_BYTES, MAX_TTL_SECONDS, MAX_VALUE_BYTES, check_key, check_ttl, ttl_from_seconds};
pub use load::LoadError;
pub(crate) use near::{NearListener, NearStats};
pub use repair::RepairStats;
pub use replicated_map::ReplicatedMap;
pub use replies::{
    AddReply, CacheEntry, ChangeReply, DeleteReply, EntryInfo, GetOrSetReply, GetReply, IncrementReply, InspectReply,
    NewEntry, SetReply,
};
pub use selection::{HotKey, KeysPage, Selection};
pub use service::{CacheConfig, CacheService, OPERATIONS};
pub use snapshot::SnapshotError;
pub use stats::{CacheStats, Held};
pub use tags::{MAX_TAG_BYTES, MAX_TAGS};
pub use watch::{EntryChange, EntryEvent, EntryWatch, Watched};

pub use crate::service::NOT_ENOUGH_REPLICAS;
pub use crate::types::{Version, VersionError};
