//! Backing stores: databases or services behind the cache, each responsible for a key prefix.
//!
//! Only a partition's owner loads and writes its keys. A loaded value never replaces a newer write, and a write reaches
//! the database only after the replicas have it. Start at `backing_store`.
//!
//! - What applications provide: `backing_store` (settings and the loader), `writer`.
//! - State: `source` (one store's load queue and health), `state` (all of a node's stores), `releases` (partitions
//!   that are flushed before they are released), `turns` (the order of commands on a busy write-through key).
//! - Tasks: `read_through` (loads entries before their requests execute), `flush` (sends pending writes).
//! - Parts of a flush: `attempt` (sends one batch), `batching` (chooses its writes), `read_back` (checks what the
//!   database stored), `orphans` (decides when a write stops waiting for another row).
//! - Waiting for a flush: `waits` (requests and handoffs), `settled` (the wait itself).

mod attempt;
pub(super) mod backing_store;
mod batching;
pub(super) mod flush;
mod orphans;
mod read_back;
pub(super) mod read_through;
pub(super) mod releases;
mod settled;
pub(super) mod source;
pub(super) mod state;
pub(super) mod turns;
mod waits;
pub(super) mod writer;
