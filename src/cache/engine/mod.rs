//! Executes commands on the partitions that this node holds.
//!
//! `CacheStore` owns the partitions and their memory. The commands are functions that take the store and a
//! `CommandContext`. A write is checked, applied and appended to the replication log under one hold of its partition's
//! lock, so replicas receive writes in version order. Nothing here sends a message. Start at `executor`.
//!
//! - State: `store`, `memory` (growth and eviction), `context` (the steps that all writes share).
//! - Dispatch: `execute`.
//! - Commands: `reads`, `writes`, `modify`, `ttl`, `load` (permits), `listing` (whole partitions), `backup`, `replica`.
//! - Databases that only other members have: `missing_stores`.
//! - Retries: `final_rejection`.
//! - Observation: `feed` (change feed), `hot_keys`, `journal`.

mod backup;
pub(super) mod context;
mod execute;
pub(super) mod executor;
pub(super) mod feed;
mod final_rejection;
mod hot_keys;
mod journal;
mod listing;
pub(super) mod load;
mod memory;
pub(super) mod missing_stores;
mod modify;
pub(super) mod ownership_room;
mod reads;
pub(super) mod replica;
pub(super) mod store;
pub(super) mod ttl;
pub(super) mod writes;
