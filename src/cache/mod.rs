//! The distributed cache: a [`CacheService`] on every node of the ring, and a [`CacheClient`] that reaches all of them.
//!
//! Each partition is one bounded map at its owner. The owner numbers its writes: a [`Version`] is epoch and number, a
//! total order over all owners a partition has had. Entries end by their time to live, on the owner's monotonic clock,
//! or make room when the node's memory bound is reached.
//!
//! # Layout
//! - `table`: every command, and what it takes; `command`: what is asked and answered; `execute`: done, in one place.
//! - `json`: the JSON of people and plain clients; `keyed`: the same with the key in the subject; `native`: the encoding between nodes;
//!   [`plain`]: what the first release had for that.
//! - `batch`: several commands at once; `selection`, `listing`, `bans`, `tags`: what is asked of all keys, and what says which are meant.
//! - `limits`, `content_type`, `condition`: what is accepted, what a value is, what must hold for a write.
//! - `item`, `log`, `deadlines`, `map`: an entry, the memory entries are kept in, which end next, and a partition's bounded map of them.
//! - `budget`, `partition`, `partitions`, `store`: the partitions held here, and the memory they share; `sharing`: with what is no entry.
//! - `get_or_set`, `modify`, `merge`, `lifetime`: what reads and writes in one.
//! - `once`: which writes were executed, by their names; `write`: what every write does once it is done.
//! - `backing`: what is behind the cache, and loads what it does not have; `load`, `permits`: of all who miss an entry, one loads it.
//!   `outbox`: what is on its way to a database.
//! - `near`: what a client keeps of what it read; `recent`: which keys were written last, for that.
//! - `hot`: which keys are asked for most; `vitals`: what alerts and the journal are told.
//! - `repair`: keeps copies the same as what their owners hold; `compare`: what the two compare.
//! - `sweeper`: takes out what has expired.
//! - `snapshot`: a partition's entries on their way to its next owner or to a copy; `change`: a write on its way to the copies;
//!   `copies`: taking both in. `levels`: how many copies must have a write.
//! - `service`: all of it behind the ring's [`Service`](crate::service::Service); `client`, `replies`: its callers' side.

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
pub(crate) use client::{answer_of, inspected};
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
