//! Lets the attempts of several messages share one request to a worker.
//!
//! A batch is only a transport: each message keeps its own attempt, which waits for the batch's response. The `batcher`
//! forms batches, and `size` decides how large they are, and so how many attempts `delivery` may start.

#[cfg(feature = "cli")]
pub(super) mod batcher;
#[cfg(all(feature = "cli", feature = "testing", feature = "guard-switches"))]
pub(super) mod simulated;
pub(super) mod size;

/// The error code of a message whose batch has failed. It says nothing about that message.
pub(super) const BATCH_FAILED: &str = "batch_failed";
