//! The data of one partition, and the formats in which it is replicated.
//!
//! These structures execute no commands and do no I/O. One lock per partition protects all of its data, so its entries,
//! deduplication records and pending writes change together. Start at `partition`.
//!
//! - Entries: `bounded_map`, built on `entry_table` (eviction), `segment_log` (memory), `deadlines` (expiry) and
//!   `invalidations`. `prefetch` speeds up the lookups of several keys.
//! - Beside the entries: `dedup` (request IDs), `permits` (loads), `outbox` (database writes), `recent_writes` (for
//!   near caches).
//! - Per node: `partition_table`, `budget` (memory), `usage` (for a replay), `listing_cache`, `stats`.
//! - Replication: `change` (one write), `snapshot` (a whole partition), `digests` (anti-entropy).

pub(super) mod bounded_map;
pub(super) mod budget;
pub(super) mod change;
mod deadlines;
pub(super) mod dedup;
mod digests;
mod entry_table;
mod invalidations;
pub(super) mod listing_cache;
pub(super) mod outbox;
pub(super) mod partition;
pub(super) mod partition_table;
pub(super) mod permits;
pub(super) mod prefetch;
mod recent_writes;
mod segment_log;
pub(super) mod snapshot;
pub(super) mod stats;
pub(super) mod usage;
