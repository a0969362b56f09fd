//! Backing stores: databases or services behind the cache, each responsible for a key prefix.
//!
//! Only a partition's owner loads and writes its keys. A loaded value never replaces a newer write, and a write reaches
//! the database only after the replicas have it. Start at `backing_store`.
//!
//! - What applications provide: `backing_store` (settings and the loader), `writer`.
//! - State: `source` (one store's load queue and health), `state` (all of a node's stores).
//! - Tasks: `read_through` (loads entries before their requests execute), `flush` (sends pending writes).

pub(super) mod backing_store;
pub(super) mod flush;
pub(super) mod read_through;
pub(super) mod source;
pub(super) mod state;
pub(super) mod writer;
