//! Consumes a stream whose subject transform assigns each message to a partition. Each owner reads its own partitions.
//!
//! `setup` prepares such a stream, and `suitability` checks one. `partition` is the task that runs one partition:
//! `durable` replaces its JetStream consumer, and `reader` reads from that. All partitions have the state in `shared`.
//! `identity` notices that the consumers are lost.

mod durable;
pub(super) mod identity;
pub(super) mod partition;
mod reader;
#[cfg(feature = "cli")]
pub(super) mod setup;
pub(super) mod shared;
mod suitability;
